"""Report an error that user-defined code raises during a smoke test."""

from collections.abc import Iterator
from contextlib import contextmanager

from medvid.own.probing import (
    quote_error,
)
from medvid.system.gpu_errors import explain_gpu_error
from medvid_core.errors import ConfigError, MedvidError


@contextmanager
def explain_failure(subject: str, advice: str = "") -> Iterator[None]:
    """Wrap an error from user-defined code in a ConfigError that names where it arose; the original is its cause."""
    try:
        yield
    except Exception as error:
        if isinstance(error, MedvidError) or explain_gpu_error(error):
            raise
        details = "".join(f" {note}" for note in getattr(error, "__notes__", ()))
        raise ConfigError(f"{subject}: {quote_error(error)}.{details}{advice}") from error
