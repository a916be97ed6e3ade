"""Numeric codes for the reasons why a measurement is withheld, since the steps of a metric can pass on only numbers.

The code 0 stands for the empty reason: the measurement is not withheld.
"""

from medvid.measuring.reasons import Reason

_REASONS: tuple[str, ...] = ("", *Reason)


def encode_reason(reason: str) -> int:
    """Return the code of a reason."""
    return _REASONS.index(reason)


def decode_reason(code: float) -> str:
    """Return the reason of a code."""
    return _REASONS[int(code)]
