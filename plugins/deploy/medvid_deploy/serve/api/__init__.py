"""The HTTP API of ``medvid-run serve``."""
