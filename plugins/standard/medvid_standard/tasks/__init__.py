"""The nine built-in tasks."""
