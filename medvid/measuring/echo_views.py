"""Identify the echocardiographic view of a video, and decide whether the method of discs applies to it.

The method needs an apical view: four-chamber (``a4c``), two-chamber (``a2c``) or three-chamber (``a3c``). A function
named ``…_obstacle`` returns a `Reason`, or an empty string if nothing is wrong.
"""

import re
from collections.abc import Iterable

import numpy as np

from medvid.measuring.reasons import Reason
from medvid.measuring.vocabulary import find_term
from medvid_core.data.cases import Case
from medvid_core.data.readers import SUBSAMPLED_READER

APICAL_VIEWS = ("a4c", "a2c", "a3c")
MIN_ELONGATION = 1.3
"""Where the view is unknown, a ventricle must be this much longer than wide, as the mean of both ends of the beat.

All of 349 apical views of CAMUS are; about nine in ten short-axis slices of Sunnybrook are not.
"""

_NOT_APICAL = re.compile(
    r"short|sax|ps?lax|sternal|subcostal|subxiph|esophag|gastric|inflow|outflow|m.?mode|(5|five).?ch|a5c|ap5"
    r"|(?<![a-z])(sa|ivc|rv|rv[io]t|t[eo]e|[pc]w|other)(?![a-z])",
    re.IGNORECASE,
)
"""Matches views to which the method of discs does not apply, such as ``PLAX``, ``subcostal``, ``TEE`` and ``A5C``.

``RV`` is among them, because a view that is focused on the right ventricle cuts off the left.
"""


def get_view(case: Case) -> str:
    """Return the vocabulary's name for the view that the data set states, or else the file.

    It is ``other`` for a non-apical view that the vocabulary lacks, and empty if the view is unknown.
    """
    for stated in (case.view, case.shows):  # the data set's statement, then the file's
        if entry := find_term(stated, "view") or find_term(f"a{stated}", "view"):  # 4C is A4C
            return entry.name
        if _NOT_APICAL.search(stated):
            return "other"
    return ""


def view_obstacle(case: Case) -> str:
    """Return why the apical formulas do not apply, judging by the metadata alone; empty if they may apply."""
    if case.modality not in ("", "US"):
        return Reason.MODALITY
    if case.shows in Case.MODES:  # such as M-mode
        return Reason.MODE
    if get_view(case) not in ("", *APICAL_VIEWS):
        return Reason.VIEW
    if case.has_changing_scale:
        return Reason.RESCALED
    if not case.source_frames:  # it has every frame of the recording
        return ""
    return Reason.SUBSAMPLED if _is_subsampled(case) else Reason.PREPARED


def _is_subsampled(case: Case) -> bool:
    """Whether a case that lacks frames reads the others from the recording, and not from a preprocessor's output."""
    video = case.streams.get("video")
    return video is not None and video.reader in (SUBSAMPLED_READER, "frames")


def shape_obstacle(elongations: Iterable[float]) -> str:
    """Return `Reason.ROUND` if a ventricle is too round for an apical view; else empty.

    ``elongations`` holds its `measure_elongation` at end diastole and at end systole.
    """
    return Reason.ROUND if np.mean(list(elongations)) < MIN_ELONGATION else ""


def code_obstacle(case: Case) -> str:
    """Return why values get no standard DICOM codes, which assert an A4C or A2C ultrasound view; empty if they do."""
    if case.modality != "US":
        return Reason.MODALITY
    if obstacle := view_obstacle(case):
        return obstacle
    view = get_view(case)
    if not view:
        return Reason.NO_VIEW
    return Reason.NO_CODE if view == "a3c" else ""
