"""CardioBench's data sets and tasks, and how it names their rows.

CardioBench is a benchmark for echocardiography. It matches a table of predictions to its ground truth by a key column,
whose name and spelling differ between data sets. A `TableFormat` derives that key from medvid's case id. For example,
``A4C/x-y-z`` of EchoNet-Pediatric becomes the key ``x-y-z.avi`` and the view ``A4C``.

In a manifest, keep the published names as ``case_id``, and add the view where rows have one, as in ``ES00015_A4C``.
CardioBench's confidence intervals differ from medvid's, because it resamples rows and not patients.
"""

import re
from dataclasses import dataclass

from medvid.measuring.vocabulary import find_term
from medvid_core.errors import DataError

VIEWS = ("A2C", "A3C", "A4C", "PSAX", "PLAX")
VIEW = "view"
FINDINGS = ("AS", "stemi", "rwma", "ASD", "PAH")
"""The binary tasks; all others but `VIEW` are numbers."""


@dataclass(frozen=True)
class TableFormat:
    """The layout of the prediction table for one task.

    Attributes:
        key: the column that identifies a row.
        num_test_rows: the number of test rows in CardioBench, over all files; 0 if unknown.
        pattern: a regular expression that finds the key in a case id; by default, the file name.
        key_suffix: text that is appended to the key, such as ``.avi``.
        is_per_study: whether a row is a study or patient, not a video.
        views: the views that a row may have; empty if rows have no view.
        has_file_per_view: whether each view has a separate file instead of a column.
    """

    key: str
    num_test_rows: int = 0
    pattern: str = r"[^/]+$"
    key_suffix: str = ""
    is_per_study: bool = False
    views: tuple[str, ...] = ()
    has_file_per_view: bool = False

    def extract_key(self, case_id: str) -> str:
        """Return the key of a case. DataError: its id does not hold one."""
        match = re.search(self.pattern, re.sub(r"\.(avi|mp4|png|nii|nii\.gz)$", "", case_id))
        if not match:
            raise DataError(f"The case id {case_id!r} holds no {self.key} ({self.pattern}). Keep the published names.")
        return match[0].replace("/", "_") + self.key_suffix

    def extract_view(self, case_id: str) -> str:
        """Return the view that a case id names, if the table needs it. DataError: it names none, or several."""
        views = {parse_view(word) for word in re.split(r"[/_. -]", case_id) if not word.isdecimal()} & {*self.views}
        if self.views and len(views) != 1:
            raise DataError(
                f"The case id {case_id!r} must name one of the views {', '.join(self.views)}, as a folder or after an "
                "underscore. Set it in the column case_id of a manifest."
            )
        return "".join(views)


def parse_view(name: str) -> str:
    """Return the member of `VIEWS` that a name means, or an empty string. All short-axis levels count as PSAX."""
    view_term = find_term(name, "view")
    view = view_term.name.partition("_")[0].upper() if view_term else ""
    return view if view in VIEWS else ""


_PATIENT_PATTERN = r"patient[0-9]+"

TABLE_FORMATS = {
    "EchoNet-Dynamic": {"EF": TableFormat("FileName", 1277), VIEW: TableFormat("FileName")},
    "EchoNet-Pediatric": {
        "EF": TableFormat("FileName", 658, key_suffix=".avi", views=("A4C", "PSAX")),
        VIEW: TableFormat("FileName", key_suffix=".avi"),
    },
    "EchoNet-LVH": {
        task: TableFormat("HashedFileName", rows)
        for task, rows in (("IVSd", 339), ("LVIDd", 340), ("LVPWd", 340), (VIEW, 0))
    },
    "CAMUS": {
        "EF": TableFormat("patient_id", 50, _PATIENT_PATTERN, is_per_study=True),
        VIEW: TableFormat("unique_id", pattern=rf"{_PATIENT_PATTERN}/[24]CH$|[^/]+$"),
    },
    "TMED2": {
        "AS": TableFormat("study_id", 119, r"[0-9]+s[0-9]+", is_per_study=True),
        VIEW: TableFormat("query_key", key_suffix=".png"),
    },
    "HMCQU": {"stemi": TableFormat("unique_id", 50, views=("A2C", "A4C")), VIEW: TableFormat("unique_id")},
    "segRWMA": {
        "rwma": TableFormat(
            "patient_id", 48 + 52 + 56, _PATIENT_PATTERN, views=("A2C", "A3C", "A4C"), has_file_per_view=True
        ),
        VIEW: TableFormat("patient_view_id"),
    },
    "CardiacNet": {
        "ASD": TableFormat("unique_id", 47),
        "PAH": TableFormat("unique_id", 106),
        VIEW: TableFormat("unique_id"),
    },
}
"""Folder of a data set → folder of a task → its table."""
