"""Parse hand-typed metadata columns, so that no result depends on how a value is spelled."""

import math
import re
from collections import Counter
from collections.abc import Sequence

import numpy as np

from medvid.measuring.names import is_missing_value, name_key, normalise_characters
from medvid_core.arrays import Floats

_NUMBER = re.compile(r"([-+]?(?:\d+[.,]?\d*|[.,]\d+)(?:e[-+]?\d+)?) ?([^\d.,]*)")
_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2},\d{3}")


def unify_cells(cells: Sequence[str]) -> list[str]:
    """Replace each cell by the commonest spelling of its value. Missing-value markers such as ``?`` become empty."""
    counts = Counter(cell.strip() for cell in cells)
    has_plus = any(text.startswith("+") for text in counts)
    spelling_by_key: dict[str, str] = {}
    canonical = {}
    for text in sorted(counts, key=lambda text: (text.endswith((".0", ",0")), -counts[text], len(text), text)):
        # "-" is a real value if the column also has "+", and two letters such as ND may be an abbreviation.
        is_value = (text == "-" and has_plus) or (len(text) == 2 and text.isalpha())
        if is_missing_value(text) and not is_value:
            canonical[text] = ""
        else:
            canonical[text] = spelling_by_key.setdefault(_normalise_cell(text), text)
    return [canonical[cell.strip()] for cell in cells]


def _normalise_cell(text: str) -> str:
    """Return a key that all spellings of a value share. Unlike in class names, ``2.5`` and ``2.50`` are equal."""
    key = name_key(text)
    return key.rstrip("0").rstrip(".") if re.fullmatch(r"-?\d+\.\d+", key) else key


def read_numbers(cells: Sequence[str]) -> Floats | None:
    """Return a column as numbers [N], NaN where it is empty; None unless it holds numbers of one unit.

    A comma is the decimal mark, unless every comma of the column may separate thousands, as in ``1,250``.
    """
    digits = {}
    units = set()
    for text in set(cells) - {""}:
        if not (number := _NUMBER.fullmatch(normalise_characters(text).lower())):
            return None
        digits[text] = number[1]
        units.add(number[2])
    if not digits or len(units - {""}) > 1:
        return None
    has_thousands = all(_THOUSANDS.fullmatch(text) for text in digits.values() if "," in text)
    values = {cell: float(text.replace(",", "" if has_thousands else ".")) for cell, text in digits.items()}
    numbers = np.array([values.get(cell, math.nan) for cell in cells])
    return numbers if not np.isinf(numbers).any() else None
