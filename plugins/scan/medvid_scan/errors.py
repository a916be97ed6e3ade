"""The exception of this package."""


class ScanError(ValueError):
    """The backend is unknown, not available or unsuitable, or the tokens cannot be divided as requested."""
