"""CardioBench's data sets and tasks, and how it names their rows.

In a manifest, keep the published names as ``case_id``, and add the view where rows have one, as in ``ES00015_A4C``.
CardioBench's confidence intervals differ from medvid's, because it resamples rows and not patients.
"""

import re
from dataclasses import dataclass

from medvid.measuring.vocabulary import term
from medvid_core.errors import DataError

VIEWS = ("A2C", "A3C", "A4C", "PSAX", "PLAX")
VIEW = "view"
FINDINGS = ("AS", "stemi", "rwma", "ASD", "PAH")
"""The binary tasks; all others but `VIEW` are numbers."""


@dataclass(frozen=True)
class Format:
    """The table of one task.

    Attributes:
        key: the column that names a row.
        rows: how many test rows CardioBench has, over all files; 0 if unknown.
        pattern: finds the key in a case id; by default, the name of the file.
        ending: of the key.
        of_studies: whether a row is a study or patient, not a video.
        views: those a row may have; empty if rows do not name theirs.
        by_view: whether each view has a file of its own instead of a column.
    """

    key: str
    rows: int = 0
    pattern: str = r"[^/]+$"
    ending: str = ""
    of_studies: bool = False
    views: tuple[str, ...] = ()
    by_view: bool = False

    def key_of(self, case_id: str) -> str:
        """Return the key of a case. DataError: its id does not hold one."""
        found = re.search(self.pattern, re.sub(r"\.(avi|mp4|png|nii|nii\.gz)$", "", case_id))
        if not found:
            raise DataError(f"The case id {case_id!r} holds no {self.key} ({self.pattern}). Keep the published names.")
        return found[0].replace("/", "_") + self.ending

    def view_of(self, case_id: str) -> str:
        """Return the view that a case id names, if the table needs it. DataError: it names none, or several."""
        found = {view_named(word) for word in re.split(r"[/_. -]", case_id) if not word.isdecimal()} & {*self.views}
        if self.views and len(found) != 1:
            raise DataError(
                f"The case id {case_id!r} must name one of the views {', '.join(self.views)}, as a folder or after an "
                "underscore. Set it in the column case_id of a manifest."
            )
        return "".join(found)


def view_named(name: str) -> str:
    """Return which of `VIEWS` a name stands for, at whatever level of the short axis; empty for none."""
    known = term(name, "view")
    view = known.name.partition("_")[0].upper() if known else ""
    return view if view in VIEWS else ""


_PATIENT = r"patient[0-9]+"

SETS = {
    "EchoNet-Dynamic": {"EF": Format("FileName", 1277), VIEW: Format("FileName")},
    "EchoNet-Pediatric": {
        "EF": Format("FileName", 658, ending=".avi", views=("A4C", "PSAX")),
        VIEW: Format("FileName", ending=".avi"),
    },
    "EchoNet-LVH": {
        task: Format("HashedFileName", rows)
        for task, rows in (("IVSd", 339), ("LVIDd", 340), ("LVPWd", 340), (VIEW, 0))
    },
    "CAMUS": {
        "EF": Format("patient_id", 50, _PATIENT, of_studies=True),
        VIEW: Format("unique_id", pattern=rf"{_PATIENT}/[24]CH$|[^/]+$"),
    },
    "TMED2": {
        "AS": Format("study_id", 119, r"[0-9]+s[0-9]+", of_studies=True),
        VIEW: Format("query_key", ending=".png"),
    },
    "HMCQU": {"stemi": Format("unique_id", 50, views=("A2C", "A4C")), VIEW: Format("unique_id")},
    "segRWMA": {
        "rwma": Format("patient_id", 48 + 52 + 56, _PATIENT, views=("A2C", "A3C", "A4C"), by_view=True),
        VIEW: Format("patient_view_id"),
    },
    "CardiacNet": {"ASD": Format("unique_id", 47), "PAH": Format("unique_id", 106), VIEW: Format("unique_id")},
}
"""Folder of a data set → folder of a task → its table."""
