"""Warnings about suspicious class names, such as misspellings. The classes are kept, since only the user can decide."""

import re
from collections import Counter
from collections.abc import Collection, Iterator

from medvid_core.errors import join_truncated
from medvid_standard.tables.spellings import is_placeholder, quote_spellings

_AUTOCONVERTED_DATE = re.compile(
    r"\d{4}-\d\d-\d\d( 00:00:00)?|\d\d?[./]\d\d?[./]\d{4}|\d\d?(-|\. ?)(Jan|Feb|M[aä]r|Mrz|Apr|Ma[yi]|Ju[nl]|Aug|Sep"
    r"|O[ck]t|Nov|De[cz])|(Jan|Feb|Mar|Apr|May|Ju[nl]|Aug|Sep|Oct|Nov|Dec)-\d\d"
)
_YES_NO_SYNONYMS = (
    ("yes", "y", "true", "1", "ja", "wahr", "oui", "vrai", "positive", "pos"),
    ("no", "n", "false", "0", "nein", "falsch", "non", "faux", "negative", "neg"),
)
_MISSING_VALUE_CODES = ("-1", "-9", "-99", "-999", "99", "999", "9999")
_MISSPELLING_RARITY = 4  # a misspelling is at least this many times rarer than the correct name
_MAX_NAME_LENGTH = 60


def warn_of_suspicious_classes(counts: Counter[str], configured: Collection[str]) -> Iterator[str]:
    """Yield a warning for each kind of suspicious class name, given the number of cells of each class."""
    names = sorted(name for name in counts if name not in configured)
    placeholders = [
        name for name in names if (len(name) > 2 and is_placeholder(name)) or _is_missing_value_code(name, counts)
    ]
    if placeholders:
        yield f"{quote_spellings(placeholders)} is treated as a class: empty these cells if the class is not known"
    if dates := [name for name in names if _AUTOCONVERTED_DATE.fullmatch(name)]:
        yield (
            f"{quote_spellings(dates)} looks like a date, which a spreadsheet makes of 1-2 or 3/4: "
            "format the column as text and enter it again"
        )
    synonyms = ([name for name in names if name.casefold() in words] for words in _YES_NO_SYNONYMS)
    similar_groups = [group for group in synonyms if len(group) > 1]
    similar_groups += _find_misspellings(names, counts)
    for name in names:
        without_question_mark = name.strip("?() ")
        if "?" in name and without_question_mark in counts:
            similar_groups.append([without_question_mark, name])
    if similar_groups:
        groups_text = join_truncated([quote_spellings(group) for group in similar_groups], 3)
        yield f"{groups_text} are treated as different classes: if they are one class, spell it one way"
    if class_lists := _find_class_lists(names):
        yield (
            f"{quote_spellings(class_lists)} is treated as one class: if a cell lists several, "
            "separate them with | and set dataset.multilabel=true"
        )


def _is_missing_value_code(name: str, classes: Collection[str]) -> bool:
    """Whether a class is a number such as -1 or 999 beside a scale that begins with 0 and does not reach it."""
    return name in _MISSING_VALUE_CODES and "0" in classes and len(classes) > 2 and str(int(name) - 1) not in classes


def _find_misspellings(names: Collection[str], counts: Counter[str]) -> list[list[str]]:
    """Return pairs of a class and a rare one that differs by one letter, or a transposition, inside a long word."""
    # Two names are that similar if deleting at most one letter from each makes them equal.
    commonest_by_variant: dict[str, str] = {}
    correct_by_misspelling: dict[str, str] = {}
    for name in sorted(names, key=lambda name: -counts[name]):
        text = name.casefold()
        words = re.finditer(r"[^\W\d_]{5,}", text) if len(text) < _MAX_NAME_LENGTH else ()
        deletions = (
            text[:index] + text[index + 1 :] for word in words for index in range(word.start() + 1, word.end())
        )
        for variant in (text, *deletions):
            commonest = commonest_by_variant.setdefault(variant, name)
            if counts[commonest] >= _MISSPELLING_RARITY * counts[name]:
                correct_by_misspelling[name] = commonest
    return [[correct, misspelling] for misspelling, correct in correct_by_misspelling.items()]


def _find_class_lists(names: Collection[str]) -> list[str]:
    """Return the class names that are lists of other classes, such as ``a;b`` or ``['a', 'b']``."""
    items_by_name = {name: [item.strip(" []{}'\"") for item in re.split("[,;|]", name)] for name in names}
    single_classes = {items[0] for items in items_by_name.values() if len(items) == 1}
    return [name for name, items in items_by_name.items() if len(items) > 1 and single_classes.issuperset(items)]
