"""Learning from videos without masks: the mean teacher, and which of these videos are worth outlining."""
