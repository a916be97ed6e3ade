"""Helpers of the NIfTI, NRRD and TIFF readers: errors for damaged files, and conversion to uint8 images or labels."""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from medvid.audience import for_commands, name_file
from medvid_core.arrays import Array
from medvid_core.errors import DataError, raise_if_unavailable

REMEDY = "Copy it again from its source, or leave it out."


@contextmanager
def report_damage(kind: str, path: str) -> Iterator[None]:
    """Turn any error raised inside into a `DataError` that names the file, which is of a kind such as ``NIfTI``."""
    subject = f"The {name_file(f'{kind} file', path)}"
    try:
        yield
    except DataError:
        raise
    except Exception as error:  # the libraries, gzip and zlib raise nearly anything on damaged data
        raise_if_unavailable(error, subject)
        message = str(error).replace(str(path), Path(path).name)  # a server could not hide a path that is cut off
        cause = " ".join(f"{type(error).__name__}: {message}".split())[:120]
        details = for_commands(f" ({cause})")
        raise DataError(
            f"{subject} cannot be read{details}: it is truncated, damaged or not a {kind} file. {REMEDY}"
        ) from error


def find_extremes(images: Iterable[Array], subject: str) -> tuple[float, float]:
    """Return the minimum and maximum finite value.

    Raises:
        DataError: all values are equal; the message begins with ``subject``.
    """
    low = math.inf
    high = -math.inf
    for image in images:
        if (finite := image[np.isfinite(image)]).size:
            low = min(low, float(finite.min()))
            high = max(high, float(finite.max()))
    if not low < high:
        raise DataError(f"{subject} shows nothing: it holds one value everywhere. {REMEDY}")
    return low, high


def scale_to_bytes(values: Array, black: float, white: float) -> Array:
    """Map values linearly to uint8; those that are not finite become black."""
    fractions = np.nan_to_num((values.astype(np.float64) - black) / (white - black), posinf=0, neginf=0)
    return np.asarray(np.round(255 * fractions), np.uint8)


def require_integers(values: Array, path: str) -> Array:
    """Return the values of a mask as integers. DataError: they are not, beyond the rounding of a stored scale."""
    if values.dtype.kind != "f":
        return values
    rounded: Array = np.rint(values)
    if not np.allclose(values, rounded, atol=1e-3):
        raise DataError(f"The mask {path} holds values that are not integers. Store class numbers.")
    return rounded.astype(np.int64)
