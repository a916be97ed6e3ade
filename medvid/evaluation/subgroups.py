"""Divide the scored cases by a column of the data, such as the hospital."""

import re
from collections.abc import Mapping, Sequence

from medvid.cohort.identity.patient_ids import keep_alphanumeric
from medvid.evaluation.cells import unify_cells
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, did_you_mean

MAX_SUBGROUPS = 40
"""A column with more distinct values than this cannot define subgroups."""

UNKNOWN = "(unknown)"
"""Shown for a case without a value."""

_SOURCE_COLUMNS = ("part", "split", "dataset", "testset", "site", "centre", "center", "hospital", "institution")
"""Columns that name where data come from. Each of their values may be a test set of its own."""


def get_subgroup_values(column: str, cases: Sequence[Case], splits: Mapping[str, str]) -> list[str]:
    """Return every case's value in a column: metadata, view, split, group or stratum; `UNKNOWN` if it has none.

    Args:
        column: the name.
        cases: the cases.
        splits: case id → split, where it overrides the split that the data set defines.

    Raises:
        ConfigError: no case has it, or the cases have too many different values; the text says what is possible.
    """
    case_attributes = [_collect_attributes(case, splits) for case in cases]
    names = sorted({name for attributes in case_attributes for name in attributes})
    similar_names = [name for name in names if keep_alphanumeric(name) == keep_alphanumeric(column)]
    column = similar_names[0] if len(similar_names) == 1 else column
    if column not in names:
        raise ConfigError(
            f"{spell_option('by')} {column}: no case has it.{did_you_mean(column, names)} "
            f"The cases can be divided by: {', '.join(names)}."
        )
    cells = [attributes.get(column, "") for attributes in case_attributes]
    if column != "group":
        cells = unify_cells(cells)
    if keep_alphanumeric(column) == "age" and len(set(cells)) > 10:  # fewer may be bands already
        cells = list(map(_bin_age, cells))
    values = [cell or UNKNOWN for cell in cells]
    if (count := len(set(values))) > MAX_SUBGROUPS:
        raise ConfigError(
            f"{spell_option('by')} {column}: the {len(cases)} cases have {count} different values, but at most "
            f"{MAX_SUBGROUPS} subgroups are allowed. Add a column with a few bands to the manifest, and name that."
        )
    return values


def find_test_sets(column: str, scored: Sequence[Case], index: Index, splits: Mapping[str, str]) -> list[str]:
    """Return the values of a column that name a source of data, such as a hospital, which is held out as a whole.

    If the hospitals A and B are scored, and A also occurs among the training cases, the result is ``["B"]``.
    """
    if keep_alphanumeric(column) not in _SOURCE_COLUMNS:
        return []
    scored_splits = {_collect_attributes(case, splits).get("split") for case in scored} - {"train"}
    other_values = []  # the column's values in the splits that are not scored
    for case in index.cases:
        attributes = _collect_attributes(case, splits)
        if attributes.get("split") not in scored_splits:
            other_values += [
                value for name, value in attributes.items() if keep_alphanumeric(name) == keep_alphanumeric(column)
            ]
    values = sorted(set(get_subgroup_values(column, scored, splits)) - {UNKNOWN})
    spellings = unify_cells([*values, *other_values])  # one spelling for each value, across both lists
    other_spellings = set(spellings[len(values) :])
    return [value for value, spelling in zip(values, spellings, strict=False) if spelling not in other_spellings]


def _bin_age(age: str) -> str:
    """Return ``60-69`` for 63 years, and ``90+`` for 90 or more; anything but a number stays as it is."""
    if not (years := re.fullmatch(r"(\d{1,3})(?:[.,]\d*)? ?(?:y|yrs?|years?)?", age, re.IGNORECASE)):
        return age
    start = int(years[1]) // 10 * 10
    return f"{start}-{start + 9}" if start < 90 else "90+"


def _collect_attributes(case: Case, splits: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes of a case that have a value."""
    built_in = {
        "view": case.view,
        "split": splits.get(case.videos[0].case_id, case.split or ""),
        "group": case.group_id,
        "stratum": case.stratum,
    }
    attributes = {**case.metadata, **{name: value for name, value in built_in.items() if value}}
    return {name: value for name, value in attributes.items() if value}
