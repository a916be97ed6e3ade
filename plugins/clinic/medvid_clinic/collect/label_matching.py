"""Match the join keys of the user's table of labels with those of the files in a hospital's DICOM export.

A *join key* is the hashed values of one or more columns, such as the accession number, or the patient and the date.
Spreadsheets strip leading zeros, so every key also has a *loose* form, which ignores case and leading zeros:

=========  ===============  =====================================  ===================================
table      export           result                                 if other rows have kept their zeros
=========  ===============  =====================================  ===================================
0123       0123             joined                                 joined
123        0123             joined, with a note                    not joined, with a note
123        0123 and 00123   an error: the row fits two patients    not joined, with a note
=========  ===============  =====================================  ===================================
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from medvid_clinic.collect.export_file import ExportFile
from medvid_clinic.collect.label_columns import (
    normalise_path,
)
from medvid_clinic.collect.labels import LOOSE_KINDS, JoinKey, LabelTable
from medvid_clinic.collect.records import LOOSE_PREFIX
from medvid_core.errors import DataError
from medvid_standard.tables import format_rows


class FileKeys(NamedTuple):
    """What identifies a file of the export: its exact join key, its loose key, and the pseudonym of its patient."""

    exact: JoinKey
    loose: JoinKey
    patient: str


def build_file_keys(file: ExportFile, labels: LabelTable) -> FileKeys:
    """Return the keys by which a file is matched with the rows of this table."""
    ids = {**file.record.ids, "study": file.study, "file": normalise_path(file.name)}
    loose_kinds = [LOOSE_PREFIX + kind if kind in LOOSE_KINDS else kind for kind in labels.join_columns]
    return FileKeys(
        exact=tuple(ids.get(kind, "") for kind in labels.join_columns),
        loose=tuple(ids.get(kind, "") for kind in loose_kinds),
        patient=file.patient_id,
    )


def match_keys(labels: LabelTable, file_keys: Sequence[FileKeys]) -> tuple[dict[JoinKey, list[JoinKey]], list[str]]:
    """Return the keys of the matching rows for each exact key of a file, and notes on loose matches.

    The *candidates* of a row are the files with the same loose key. The first rule that applies decides:

    1. It is an error if the candidates belong to several patients, unless the table's spelling is trusted or every
       candidate has a row of its own.
    2. A row whose exact key is in the export is joined to that key.
    3. A row is joined to its candidates if they belong to one patient and the table's spelling is not trusted.
    4. Any other row is not joined.

    Raises:
        DataError: rule 1.
    """
    complete_keys = {keys.exact: keys for keys in file_keys if all(keys.exact)}  # those without an empty value
    candidates_by_loose_key: dict[JoinKey, list[FileKeys]] = defaultdict(list)
    for keys in complete_keys.values():
        candidates_by_loose_key[keys.loose].append(keys)
    # If the table has kept leading zeros and some of its keys match exactly, a near match is probably another patient.
    is_spelling_trusted = labels.has_leading_zeros and any(row_key in complete_keys for row_key in labels.rows)

    row_keys_by_file_key: dict[JoinKey, list[JoinKey]] = defaultdict(list)
    joined_row_numbers = []
    unjoined_row_numbers = []
    for row_key, rows in labels.rows.items():
        loose_key = labels.loose_keys.get(row_key, row_key)
        candidates = candidates_by_loose_key.get(loose_key, [])
        num_patients = len({candidate.patient for candidate in candidates})
        has_row_per_candidate = all(candidate.exact in labels.rows for candidate in candidates)
        if num_patients > 1 and not is_spelling_trusted and not has_row_per_candidate:
            raise DataError(
                f"{labels.path}, row {rows[0].number} fits {num_patients} patients whose ids differ only in case or "
                "leading zeros. Export the table again with the ids as text, or join on another column with --on."
            )
        if row_key in complete_keys:
            row_keys_by_file_key[row_key].append(row_key)
        elif num_patients == 1 and not is_spelling_trusted:
            for candidate in candidates:
                row_keys_by_file_key[candidate.exact].append(row_key)
            joined_row_numbers += [row.number for row in rows]
        elif candidates:
            unjoined_row_numbers += [row.number for row in rows]
    return row_keys_by_file_key, _describe_loose_matches(joined_row_numbers, unjoined_row_numbers)


def _describe_loose_matches(joined_row_numbers: list[int], unjoined_row_numbers: list[int]) -> list[str]:
    """Return notes on the rows whose ids match only if case and leading zeros are ignored."""
    outcomes = (
        (joined_row_numbers, "they were joined"),
        (unjoined_row_numbers, "they were not joined, since other rows keep their zeros"),
    )
    return [
        f"Ids in {format_rows(rows)} of the table differ from the export's only in case or leading zeros: {outcome}."
        for rows, outcome in outcomes
        if rows
    ]
