"""Detect different spellings of one name, placeholders for missing values, and spreadsheet errors."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable

from medvid.measuring.names import id_key, is_missing_value, name_key, normalise_characters

_ERROR = re.compile(
    r"#{3,}|#[^\W\d_][\w/¡¿ .]{1,16}[!?]|#[¡¿].{1,16}[!?]|Err: ?\d{3}|#(NV|N/[ABDV]|N\.[AD]\.?|NB|Н/Д|SAKNAS|BRAK|YOK)"
    r"|#(ERROR|GETTING_DATA|Error|Deleted)"
)
_PLACEHOLDER_WORDS = re.compile(
    r"unknown|unk|missing|tbd|todo|pending|unbekannt|inconnu|not (available|applicable|known|done|measured|recorded)"
    r"|ditt?o|idem|same as above|as above"
)


def is_spreadsheet_error(text: str) -> bool:
    """Whether a cell holds a spreadsheet's error, in any language: ``#DIV/0!``, ``#NV``, ``Err:502``, ``####``."""
    return bool(_ERROR.fullmatch(text))


def is_placeholder(text: str) -> bool:
    """Whether a cell holds a sign or a word for a missing value; such a word may also be the name of a class."""
    return is_missing_value(text) or bool(_PLACEHOLDER_WORDS.fullmatch(text.lower()))


def loose_key(text: str) -> str:
    """Return a key that is equal for ids that may be the same: ``P-01``, ``P01``, ``p1``; ``1,001`` and ``1001``."""
    if re.fullmatch(r"\d{1,3}([,.' ]\d{3})+", normalise_characters(text)):
        text = re.sub(r"\D", "", text)
    return " ".join(token.lstrip("0") or "0" for token in re.findall(r"\d+|[^\W\d_]+", id_key(text))) or text


def group_spellings(texts: Iterable[str], key: Callable[[str], str] = name_key) -> list[list[str]]:
    """Return the spellings of each name that has several, the commonest first."""
    counts = Counter(texts)
    groups: dict[str, list[str]] = {}

    def rank(text: str) -> tuple[bool, int, int]:
        return text.endswith(".0"), -counts[text], len(text)

    for text in sorted(counts, key=rank):
        groups.setdefault(key(text), []).append(text)
    return [group for group in groups.values() if len(group) > 1]


def quote_spellings(group: Iterable[str]) -> str:
    """Return spellings for a message; those that look alike are written with escapes."""
    names = [name[:60] for name in group]
    look_alike = len({unicodedata.normalize("NFC", name) for name in names}) < len(names)
    return " and ".join(map(ascii if look_alike else repr, names[:4]))
