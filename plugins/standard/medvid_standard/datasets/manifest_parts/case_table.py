"""Read ``cases.csv``, an optional table of each case's patient and stratum, for layouts without a manifest."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from glob import escape
from pathlib import Path

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Note
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.tables import read_table, respell_path
from medvid_standard.tables import TableColumn


def read_cases(root: Path, cases: Sequence[str], notes: list[Note]) -> dict[str, dict[str, str]]:
    """Return the rows of ``cases.csv`` by case id; empty if there is no such file.

    Raises:
        DataError: it names a case that does not exist.
    """
    path = root / "cases.csv"
    if not path.is_file():
        return {}
    row_by_case = {}
    rows = read_table(path, ("case_id",), optional=("group_id", "stratum"), notes=notes)
    group_ids = {number: row["group_id"] for number, row in rows if row.get("group_id")}
    patients = TableColumn(path, "group_id", group_ids, notes).ids("patient")
    for number, row in rows:
        name = respell_path(root, row["case_id"])
        if name not in cases and not (is_healthy(name.partition("/")[0]) and any(root.glob(f"{escape(name)}*"))):
            suggestion = did_you_mean(
                name.rpartition(".")[0] or name, cases
            )  # a video's case is named without its suffix
            raise DataError(
                f"{path}, row {number}: there is no case {name!r}.{suggestion} Correct the row, or add the case."
            )
        row_by_case[name] = row | {"group_id": patients.get(number, "")}
    return row_by_case


def apply_case_row(case: Case, row: Mapping[str, str]) -> Case:
    """Return a case with the patient, the stratum and the further columns of its row."""
    metadata = {column: cell for column, cell in row.items() if column not in ("case_id", "group_id", "stratum")}
    patient = row.get("group_id") or case.group_id
    return replace(case, group_id=patient, stratum=row.get("stratum", ""), metadata={**case.metadata, **metadata})
