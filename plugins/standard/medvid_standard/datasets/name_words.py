"""Split the names of files and folders into words, for heuristics such as recognising masks."""

import re

Words = tuple[str, ...]

MASK_WORD = re.compile(r"(gt|(ground[-_. ]?)?truth|mask|seg|segmentation|label|labelmap|ann|annotation)s?")


def split_words(name: str) -> Words:
    """Return the words and numbers of a name in lower case, without leading zeros."""
    spaced = re.sub(r"(?<=[a-z]{3})(?=[A-Z])", " ", name)
    return tuple(word.lstrip("0") or "0" for word in re.findall(r"ground[-_. ]truths?|\d+|[^\W\d_]+", spaced.lower()))


def has_mask_word(name: str) -> bool:
    """Return whether a word of a name means mask."""
    return any(map(MASK_WORD.fullmatch, split_words(name)))
