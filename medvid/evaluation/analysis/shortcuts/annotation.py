"""Recognise columns that restate a label (a copy, a code for it, or a second reading), which are not shortcuts.

A site that supplied all the ill patients agrees with the label as closely as a copy does. So agreement alone is never
enough: the cells must spell out the label, or the column's name must suggest an annotation. For example, with the
label ``benign`` or ``malignant``:

| column | cells | restates the label |
| --- | --- | --- |
| ``remark`` | benign, malignant | yes: the cells are the class names |
| ``biopsy`` | B, M | yes, if they agree with the label: the name suggests an annotation |
| ``ward`` | 3, 7 | no, however well it agrees |
| ``biopsy_site`` | B, M | no: the name describes an origin |

A *shortcut* is a column of metadata that predicts the label, though it should not. An *output* is one thing that the
model predicts, and a *target* is its true value in a case. ``output.classes`` names its classes or, in a regression,
its numbers. The functions ``…_key`` normalise spellings: `name_key` ignores case and separators, `term_key` also
resolves synonyms, and `number_key` also drops a unit.

The cells of a column are texts, one per case; "" is an empty cell. "Bands" are ranges of a number, as when an
ejection fraction is divided into reduced and normal.
"""

import math
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence

import numpy as np

from medvid.evaluation.cells import read_numbers
from medvid.measuring.names import name_key, number_key, term_key
from medvid.measuring.vocabulary import find_term
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

_ANNOTATION_WORDS = {
    *("label", "class", "category", "target", "truth", "gt", "y", "annotation", "finding", "outcome", "result"),
    *("diagnosis", "diagnose", "dx", "grade", "grading", "score", "pathology", "histology", "histopathology", "biopsy"),
    *("reading", "reader", "rater", "grader", "observer", "annotator", "expert", "reviewer", "consensus", "opinion"),
}
"""A column with one of these words in its name may hold an annotation."""
_ORIGIN_WORDS = {
    *("site", "centre", "center", "hospital", "institution", "clinic", "source", "dataset"),
    *("scanner", "vendor", "manufacturer", "machine", "device", "probe", "operator"),
}
"""A column with one of these words in its name describes where a video comes from, whatever its cells hold."""

_CAMEL_CASE_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")  # is|Malignant
_LETTERS = re.compile(r"[^\W\d_]+")
_PLURAL_ENDING = re.compile(r"(?<=ss)es$|(?<=\w[^\Wsiu])s$")  # class|es and label|s, but not diagnosis or status

_BOOLEAN_CODES = dict.fromkeys(("yes", "y", "true"), "1") | dict.fromkeys(("no", "n", "false"), "0")
_TYPO_FRACTION = 0.1
"""The fraction of cells that may depart from a rule, since people type them."""

_MIN_CLASS_NAME_FRACTION = 1 - 2 * _TYPO_FRACTION
"""In a second reading, at least this fraction of the cells name classes of the output."""

_UNIT_FACTORS = (1, 0.1, 10, 0.01, 100, 0.001, 1000)
"""Conversion factors to try: between fractions and percent, and between metric units."""

_ROUNDING_TOLERANCE = 0.1
"""How far a rounded copy of a number may lie from it, in standard deviations."""

_REMEASUREMENT_TOLERANCE = 1.5
"""The same limit for a second measurement. It rejects a constant: for normally distributed targets, the 90th
percentile of the distance from their mean is 1.64 standard deviations."""


def find_annotation_columns(
    columns: Mapping[str, Sequence[str]], cases: Sequence[Case], outputs: Sequence[OutputSpec]
) -> set[str]:
    """Return the names of the columns that belong to the annotation.

    Args:
        columns: the cell of each case, as `medvid.evaluation.cells.unify_cells` gives them.
        cases: with their targets.
        outputs: what these targets mean.
    """
    annotation_columns = _find_columns_by_name(columns, cases, outputs)
    candidates = {
        name: cells for name, cells in columns.items() if name not in annotation_columns and not _is_origin_name(name)
    }
    for output in outputs:
        if output.task in ("regression", "classification", "ordinal", "multilabel"):
            annotation_columns |= _find_columns_by_content(candidates, cases, output)
    return annotation_columns


def _find_columns_by_name(names: Iterable[str], cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> set[str]:
    """Return the columns that have the name of a target, of a class, or of a measurement made in the video."""
    target_names = [name for output in outputs for name in (output.name, *output.classes)]
    # A forecast, such as next_ef, is meant to use the earlier values of its target, ef.
    target_names += {name.removeprefix("next_") for case in cases for name in case.history}
    target_keys = set(map(number_key, target_names))  # normalised names, without a unit
    return {name for name in names if number_key(name) in target_keys or _is_measurement_name(name)}


def _find_columns_by_content(
    columns: Mapping[str, Sequence[str]], cases: Sequence[Case], output: OutputSpec
) -> set[str]:
    """Return the columns whose cells restate an output's targets, in the cases where both are known."""
    num_targets = len(output.classes) if output.task in ("regression", "multilabel") else 1
    values_by_case = [case.targets.get(output.name, np.nan) for case in cases]
    targets = np.array([np.broadcast_to(values, num_targets) for values in values_by_case], float)  # NaN if unknown
    is_labelled = ~np.isnan(targets).all(1)
    restating_columns = set()
    for name, cells in columns.items():
        known_indices = [index for index, cell in enumerate(cells) if cell and is_labelled[index]]
        if not known_indices:
            continue
        known_cells = [cells[index] for index in known_indices]
        has_annotation_name = _is_annotation_name(name, output)
        if output.task == "regression":
            restates = _restates_numbers(known_cells, targets[known_indices], has_annotation_name)
        else:
            restates = _restates_classes(known_cells, targets[known_indices], output, has_annotation_name)
        if restates:
            restating_columns.add(name)
    return restating_columns


def _split_words(name: str) -> list[str]:
    """Return the words of ``Reader2_labels`` or ``isMalignant``, in lower case and in the singular."""
    spaced_name = _CAMEL_CASE_BOUNDARY.sub(" ", name)
    return [_PLURAL_ENDING.sub("", word) for word in _LETTERS.findall(spaced_name.casefold())]


def _is_origin_name(name: str) -> bool:
    """Whether a column's name says that it describes where a video comes from, as ``biopsy_site`` does."""
    return not _ORIGIN_WORDS.isdisjoint(_split_words(name))


def _is_measurement_name(name: str) -> bool:
    """Whether a column is something that annotators read from the video, such as the volumes behind an EF."""
    is_phase_frame = name_key(name) in ("edframe", "esframe")  # end diastole and end systole
    return is_phase_frame or find_term(number_key(name), "number") is not None


def _is_annotation_name(name: str, output: OutputSpec) -> bool:
    """Whether a column's name holds a word for an annotation, or the name of the output or of one of its classes."""
    words = set(map(term_key, _split_words(name)))
    if any(_mentions_target(words, target_name) for target_name in (output.name, *output.classes)):
        return True
    return not _ANNOTATION_WORDS.isdisjoint(words)


def _mentions_target(column_words: set[str], target_name: str) -> bool:
    """Whether the words of a column's name contain the name of a target, as one term or word by word."""
    if number_key(target_name) in column_words:
        return True
    target_words = set(map(term_key, _split_words(target_name)))
    contains_all_words = bool(target_words) and target_words <= column_words
    return contains_all_words and not _is_generic_class_name(target_name)


def _is_generic_class_name(name: str) -> bool:
    """Return whether a class name is so generic that any column might use it: a number, a letter, yes or no."""
    return sum(map(str.isalpha, _normalise_class(name))) < 2


def _normalise_class(text: str) -> str:
    """Return a key that all spellings of a class share; yes and true become 1, no and false 0."""
    key = term_key(text)
    return _BOOLEAN_CODES.get(key, key)


def _restates_classes(cells: Sequence[str], targets: Floats, output: OutputSpec, has_annotation_name: bool) -> bool:
    """Whether cells [N] restate classes [N,1] or the labels [N,K] of a multilabel task.

    They do if they are (1) an exact copy, (2) a second reading in the same classes, or (3) a code or a score for them.
    """
    class_keys = list(map(_normalise_class, output.classes))
    if output.task == "multilabel":
        true_classes = [frozenset(class_keys[index] for index in np.flatnonzero(row == 1)) for row in targets]
    else:
        true_classes = [frozenset([class_keys[int(index)]]) for index in targets[:, 0]]
    classes_by_cell = {cell: _read_classes(cell, class_keys) for cell in set(cells)}
    cell_classes = [classes_by_cell[cell] for cell in cells]

    # 1. An exact copy.
    if cell_classes == true_classes:
        return True

    # 2. A second reading. Any column might hold generic class names, such as 0 and 1; then its name must fit too.
    has_specific_classes = not all(map(_is_generic_class_name, output.classes))
    if _is_second_reading(cell_classes, class_keys) and (has_annotation_name or has_specific_classes):
        return True

    # 3. A code or a score.
    return has_annotation_name and _encodes_classes(cells, true_classes)


def _is_second_reading(cell_classes: Sequence[frozenset[str]], class_keys: Sequence[str]) -> bool:
    """Whether most cells name classes of the output, though not always the true ones, and not all name the same."""
    valid_readings = [reading for reading in cell_classes if reading.issubset(class_keys)]
    return len(set(valid_readings)) > 1 and len(valid_readings) >= _MIN_CLASS_NAME_FRACTION * len(cell_classes)


def _encodes_classes(cells: Sequence[str], true_classes: Sequence[frozenset[str]]) -> bool:
    """Whether cells are a score from which the classes were thresholded, or a finer or coarser code for them."""
    numbers = read_numbers(cells)
    if numbers is not None and _are_bands(true_classes, numbers):
        return True
    if not _are_categories(cells, numbers):
        return False
    return _determines(cells, true_classes) or _determines(true_classes, cells)


def _are_categories(cells: Sequence[str], numbers: Floats | None) -> bool:
    """Whether cells are texts, or numbers that recur. Numbers that differ in every case would determine anything."""
    if numbers is None:
        return True
    max_distinct_values = math.sqrt(len(cells)) + 1
    return len(set(cells)) <= max_distinct_values


def _read_classes(cell: str, keys: Sequence[str]) -> frozenset[str]:
    """Return the keys of the class, or the several classes, that a cell would name."""
    tokens = [cell] if _normalise_class(cell) in keys else re.split("[|,;]", cell)
    return frozenset(_normalise_class(token.strip()) for token in tokens if token.strip())


def _restates_numbers(cells: Sequence[str], targets: Floats, has_annotation_name: bool) -> bool:
    """Whether cells [N] restate one of the targets [N,K]: rounded, in another unit, measured again, or in bands."""
    numbers = read_numbers(cells)  # None if the cells are not numeric
    may_be_bands = has_annotation_name and _are_categories(cells, numbers)
    tolerance = _REMEASUREMENT_TOLERANCE if has_annotation_name else _ROUNDING_TOLERANCE
    for target in targets.T:
        known_indices = np.flatnonzero(~np.isnan(target))
        if len(known_indices) < 2:
            continue
        true = target[known_indices]
        if may_be_bands and _are_bands([cells[index] for index in known_indices.tolist()], true):
            return True
        if numbers is not None and _compute_copy_error(numbers[known_indices], true) <= tolerance * true.std():
            return True
    return False


def _compute_copy_error(numbers: Floats, true: Floats) -> float:
    """Return the absolute error that only typos exceed, for the unit conversion that fits best."""
    errors_by_unit = [np.abs(factor * numbers - true) for factor in _UNIT_FACTORS]
    return float(min(np.quantile(errors, 1 - _TYPO_FRACTION) for errors in errors_by_unit))


def _determines(first: Sequence[Hashable], second: Sequence[Hashable]) -> bool:
    """Return whether each value of the first column implies one value of the second, apart from typos.

    Two ways to guess the second column are compared: a lookup table, which maps each value of the first column to its
    most frequent partner, and a constant. The table may make at most `_TYPO_FRACTION` of the constant's errors.
    """
    majority_counts: dict[Hashable, int] = {}  # for each value of the first column, the table's correct guesses
    for (value, _), count in Counter(zip(first, second, strict=True)).items():
        majority_counts[value] = max(count, majority_counts.get(value, 0))
    num_errors_of_table = len(second) - sum(majority_counts.values())
    num_errors_of_constant = len(second) - max(Counter(second).values())
    return num_errors_of_table <= _TYPO_FRACTION * num_errors_of_constant


def _are_bands(categories: Iterable[Hashable], numbers: Floats) -> bool:
    """Return whether categories [N] result from thresholding numbers [N], apart from typos.

    If they do, sorting the cases by their number gives the same sequence of categories as sorting them by the mean
    number of their category. For example, low at 30, 35 and high at 55, 60 give low, low, high, high both ways. With
    low at 30, 55 and high at 35, 60, sorting by number gives low, high, low, high.
    """
    category_of_case = list(categories)
    index_by_category = {category: index for index, category in enumerate(dict.fromkeys(category_of_case))}
    band_indices = np.array([index_by_category[category] for category in category_of_case])
    band_means = np.bincount(band_indices, weights=numbers) / np.bincount(band_indices)
    sorted_by_number = band_indices[np.argsort(numbers, kind="stable")]
    order_by_band_mean = np.lexsort((band_indices, band_means[band_indices]))  # the index breaks ties between bands
    sorted_by_band_mean = band_indices[order_by_band_mean]
    return _determines(sorted_by_band_mean.tolist(), sorted_by_number.tolist())
