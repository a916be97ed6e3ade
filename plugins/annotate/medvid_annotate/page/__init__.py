"""The page of ``annotate``: ``routes`` answers the browser's files in ``static``; ``editor`` does the work."""
