"""Decide whether outputs may show file names, which can contain a patient's name."""

import re
from collections.abc import Iterable, Sequence

from medvid.cohort.identifiers import list_identifying_cells
from medvid.cohort.pseudonymisation.case_parts import list_image_names
from medvid_core.data.cases import Case
from medvid_core.remarks import Remark, has_code

_NON_DICOM_EXTENSION = re.compile(r"\.(?!dcm|dicom|ima)[a-z]\w*$")
"""Matches the end of ``a.mp4``, but not that of ``a.dcm``, or of a UID such as ``1.2.840``."""

NAMED_IMAGES = Remark(
    "note", "The names of the images identify the patient, so predicted masks are named by number.", code="named_images"
)
"""The note of a case whose image files are named after the patient."""


def name_frames(case: Case) -> list[str]:
    """Return the names for a case's masks: those of its image files if they are unique and safe, else frame numbers."""
    names = [] if has_code(case.notes, NAMED_IMAGES.code) else list_image_names(case)
    return names if len({name.lower() for name in names}) == case.frames else number_frames(case.frames)


def number_frames(count: int) -> list[str]:
    """Return zero-padded frame numbers, the names of masks that are not named after images."""
    return [f"{frame:05d}" for frame in range(count)]


def may_name_files(videos: Sequence[Case], files: Iterable[str]) -> bool:
    """Whether a report may show the names of further files.

    It may if the case ids already show file names, and there is no sign of identifiers: no DICOM file, study UID or
    identifying column.
    """
    are_all_non_dicom = all(_NON_DICOM_EXTENSION.search(file.lower()) for file in files)
    return are_all_non_dicom and all(map(_is_openly_named_after_file, videos))


def _is_openly_named_after_file(video: Case) -> bool:
    """Whether a case's id is taken from its path, and it has neither a study UID nor an identifying column."""
    first_path = "".join(video.streams["video"].paths[:1])
    is_named_after_file = video.case_id.split("/")[0] in first_path
    return is_named_after_file and not (video.study_uid or list_identifying_cells(video))
