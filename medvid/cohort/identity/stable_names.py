"""Name cases and patients independently of the secret key, so that every user gets the same splits.

A pseudonym depends on the user's secret key. A *stable name* replaces it, and is never shown::

    id                                        stable name
    of a case or patient, not a pseudonym     the id itself
    of a case, a pseudonym                    the hash of its video (``Case.recording``), which shards keep too
    the same, if that hash is unknown         its position in the list: ~000000000007
    of a patient, a pseudonym                 ~ and the smallest stable name of the patient's cases
"""

from collections.abc import Sequence

from medvid.cohort.identifiers import has_dicom_header, list_identifying_cells
from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.data.cases import Case


def may_depend_on_key(cases: Sequence[Case]) -> bool:
    """Whether some ids may be pseudonyms, which depend on the user's secret key.

    In data without DICOM headers or identifying columns, an id that looks like a pseudonym is an ordinary id.
    """
    if not any(is_pseudonym(case.case_id) or is_pseudonym(case.group_id) for case in cases):
        return False
    videos = (video for case in cases for video in (case, *case.clips))
    return any(video.study_uid or has_dicom_header(video) or list_identifying_cells(video) for video in videos)


def name_cases_stably(cases: Sequence[Case]) -> list[str]:
    """Return a stable name for each case."""
    if not may_depend_on_key(cases):
        return [case.case_id for case in cases]
    return [_name_case_stably(case, position) for position, case in enumerate(cases)]


def _name_case_stably(case: Case, position: int) -> str:
    if not is_pseudonym(case.case_id):
        return case.case_id
    return case.recording or f"~{position:012d}"


def name_groups_stably(cases: Sequence[Case]) -> list[str]:
    """Return each case's group name. A pseudonym is replaced by the smallest stable name of the patient's cases."""
    if not may_depend_on_key(cases):
        return [case.group_id for case in cases]
    smallest_names: dict[str, str] = {}
    for case, name in zip(cases, name_cases_stably(cases), strict=True):
        smallest_names[case.group_id] = min(name, smallest_names.get(case.group_id, name))
    return ["~" + smallest_names[case.group_id] if is_pseudonym(case.group_id) else case.group_id for case in cases]
