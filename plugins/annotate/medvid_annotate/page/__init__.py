"""The browser page of ``annotate``. ``static`` holds its files, ``routes`` its HTTP API, and ``editor`` its logic."""
