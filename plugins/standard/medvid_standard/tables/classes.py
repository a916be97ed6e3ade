"""Clean the class names in a column, and warn of suspicious ones, such as misspellings.

Suspicious classes are kept, since only the user can decide. *Configured* names are those that the user has listed in a
setting; they are neither changed nor suspected.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from medvid.measuring.names import is_missing_value, normalise_characters
from medvid_core.errors import join_truncated
from medvid_standard.tables.numbers import strip_decimal_zeros
from medvid_standard.tables.spellings import is_placeholder, quote_spellings

_AUTOCONVERTED_DATE = re.compile(  # 2021-01-02, 1/2/2021, 2-Jan or Jan-02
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
_LONG_WORD = re.compile(r"[^\W\d_]{5,}")  # five letters or more


def find_class_placeholders(texts: set[str], configured_names: set[str]) -> set[str]:
    """Return the texts in a column of classes that mean "unknown"."""
    possible_classes = {text for text in texts if text.isalpha() and len(text) == 2}  # such as ND
    if any(text.startswith("+") for text in texts):
        possible_classes.add("-")  # the opposite of +
    return {text for text in texts - configured_names - possible_classes if is_missing_value(text)}


def normalise_numeric_classes(class_by_text: Mapping[str, str], configured_names: set[str]) -> dict[str, str]:
    """Return text → class, with classes that are numbers in their plain form. Configured names stay as they are.

    A typographic minus becomes ``-``, so that the classes are ordered by value. ``1.0`` becomes ``1`` if all classes
    are integers, or if ``1`` is configured.
    """
    normalised = dict(class_by_text)
    for text, name in class_by_text.items():
        is_negative_number = re.fullmatch(r"-[\d.]+", normalise_characters(name))
        if is_negative_number and name not in configured_names:
            normalised[text] = normalise_characters(name)
    short_name_by_text = {text: strip_decimal_zeros(name) for text, name in normalised.items() if name}
    are_all_integers = all(name.lstrip("+-").isdecimal() for name in short_name_by_text.values())
    for text, short_name in short_name_by_text.items():
        if normalised[text] in configured_names:
            continue
        if are_all_integers or short_name in configured_names:
            normalised[text] = short_name
    return normalised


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
    if similar_groups := _group_similar_names(names, counts):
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


def _group_similar_names(names: Collection[str], counts: Counter[str]) -> list[list[str]]:
    """Return the groups of names that may be one class: ``yes`` and ``y``, misspellings, ``mild`` and ``mild?``."""
    synonyms = ([name for name in names if name.casefold() in words] for words in _YES_NO_SYNONYMS)
    groups = [group for group in synonyms if len(group) > 1]
    groups += _find_misspellings(names, counts)
    for name in names:
        without_question_mark = name.strip("?() ")
        if "?" in name and without_question_mark in counts:
            groups.append([without_question_mark, name])
    return groups


def _find_misspellings(names: Collection[str], counts: Counter[str]) -> list[list[str]]:
    """Return pairs of a class and a rare one that differs by one letter, or a transposition, inside a long word."""
    # Two names are that similar if deleting at most one letter from each makes them equal.
    commonest_by_variant: dict[str, str] = {}
    correct_by_misspelling: dict[str, str] = {}
    for name in sorted(names, key=lambda name: -counts[name]):
        for variant in _iter_variants(name.casefold()):
            commonest = commonest_by_variant.setdefault(variant, name)
            if counts[commonest] >= _MISSPELLING_RARITY * counts[name]:
                correct_by_misspelling[name] = commonest
    return [[correct, misspelling] for misspelling, correct in correct_by_misspelling.items()]


def _iter_variants(text: str) -> Iterator[str]:
    """Yield a text, and then the text without each letter of its long words in turn. First letters stay."""
    yield text
    if len(text) >= _MAX_NAME_LENGTH:
        return
    for word in _LONG_WORD.finditer(text):
        for index in range(word.start() + 1, word.end()):
            yield text[:index] + text[index + 1 :]


def _find_class_lists(names: Collection[str]) -> list[str]:
    """Return the class names that are lists of other classes, such as ``a;b`` or ``['a', 'b']``."""
    items_by_name = {name: [item.strip(" []{}'\"") for item in re.split("[,;|]", name)] for name in names}
    single_classes = {items[0] for items in items_by_name.values() if len(items) == 1}
    return [name for name, items in items_by_name.items() if len(items) > 1 and single_classes.issuperset(items)]
