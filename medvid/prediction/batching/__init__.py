"""Fill a GPU: with the windows of a long video, or with those of several short ones."""
