"""The server of ``medvid-run serve``: a demo page for browsers, and an HTTP API for programs."""
