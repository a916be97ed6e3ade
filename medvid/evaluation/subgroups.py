"""Divide the scored cases by a column of the data, such as the hospital."""

import re
from collections.abc import Mapping, Sequence

from medvid.cohort.identity import keep_letters
from medvid.evaluation.cells import unify_cells
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, did_you_mean

MOST_PARTS = 40
"""A column with more distinct values cannot divide the cases."""

UNKNOWN = "(unknown)"
"""Shown for a case without a value."""

_SOURCE_COLUMNS = ("part", "split", "dataset", "testset", "site", "centre", "center", "hospital", "institution")


def values_by(column: str, cases: Sequence[Case], splits: Mapping[str, str]) -> list[str]:
    """Return every case's value in a column: metadata, view, split, group or stratum; `UNKNOWN` if it has none.

    Args:
        column: the name.
        cases: the cases.
        splits: case id → part of the data, for those whose part is not the data set's own.

    Raises:
        ConfigError: no case has it, or the cases have too many different values; the text says what is possible.
    """
    known = [_attributes(case, splits) for case in cases]
    names = sorted({name for attributes in known for name in attributes})
    alike = [name for name in names if keep_letters(name) == keep_letters(column)]
    column = alike[0] if len(alike) == 1 else column
    if column not in names:
        raise ConfigError(
            f"--by {column}: no case has it.{did_you_mean(column, names)} "
            f"The cases can be divided by: {', '.join(names)}."
        )
    cells = [attributes.get(column, "") for attributes in known]
    if column != "group":
        cells = unify_cells(cells)
    if keep_letters(column) == "age" and len(set(cells)) > 10:  # fewer may be bands already
        cells = list(map(_decade, cells))
    found = [cell or UNKNOWN for cell in cells]
    if (count := len(set(found))) > MOST_PARTS:
        raise ConfigError(
            f"--by {column}: the {len(cases)} cases have {count} different values; a division has {MOST_PARTS} at "
            "most. Add a column with a few bands to the manifest, and name that."
        )
    return found


def find_test_sets(column: str, scored: Sequence[Case], index: Index, parts: Mapping[str, str]) -> list[str]:
    """Return the values of a column that name a source of data, such as a hospital, which is held out as a whole."""
    if keep_letters(column) not in _SOURCE_COLUMNS:
        return []
    splits = {_attributes(case, parts).get("split") for case in scored} - {"train"}
    others = [own for case in index.cases if (own := _attributes(case, parts)).get("split") not in splits]
    elsewhere = [value for own in others for name, value in own.items() if keep_letters(name) == keep_letters(column)]
    values = sorted(set(values_by(column, scored, parts)) - {UNKNOWN})
    unified = unify_cells([*values, *elsewhere])
    shared = set(unified[len(values) :])
    return [value for value, usual in zip(values, unified, strict=False) if usual not in shared]


def _decade(age: str) -> str:
    """Return ``60-69`` for 63 years, and ``90+`` for 90 or more; anything but a number stays as it is."""
    if not (years := re.fullmatch(r"(\d{1,3})(?:[.,]\d*)? ?(?:y|yrs?|years?)?", age, re.IGNORECASE)):
        return age
    start = int(years[1]) // 10 * 10
    return f"{start}-{start + 9}" if start < 90 else "90+"


def _attributes(case: Case, splits: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes of a case that have a value."""
    own = {
        "view": case.view,
        "split": splits.get(case.videos[0].case_id, case.split or ""),
        "group": case.group_id,
        "stratum": case.stratum,
    }
    said = {name: value for name, value in own.items() if value}
    return {name: value for name, value in {**case.metadata, **said}.items() if value}
