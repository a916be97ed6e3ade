"""Treat numbered folders of the same name as one patient, so that the patient's clips stay in one split.

*Namesakes* are such folders: ``benign/patient7`` and ``malignant/patient7``. The patient of a case is its ``group_id``.
If that comes from a folder, it is the folder's path below the root.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath

from medvid_core.data.cases import Case
from medvid_core.remarks import Remark
from medvid_standard.datasets.name_words import Words, split_words
from medvid_standard.datasets.stills import BY_NAME, VIDEO_WORD, Stills

_SAME_PATIENT_NOTE = Remark(
    "note", "Numbered folders of the same name are treated as one patient, whose clips all stay in one split."
)
_SEPARATE_PATIENTS_WARNING = (
    "Numbered folders of the same name are treated as different patients: if they are one patient, the result may be "
    "too optimistic."
)
_HOSPITAL = re.compile(r"(hospital|institution|site|centre|center)[-_ ]?([0-9]+|[a-z])", re.IGNORECASE)

_Namesakes = dict[int, PurePosixPath]
"""The cases in the folders of one name: the index of a case → its folder."""


def merge_same_name_patients(cases: Sequence[Case], root: Path, stills: Stills) -> list[Case]:
    """Give the cases in namesake folders one patient, and add a note about the decision.

    Namesakes stay separate patients, with a warning, in each of these situations:

    - The setting ``dataset.stills`` is ``by-name``.
    - There are more parent folders than names, as in ``anna/1``, ``ben/1``, ``carl/1``. Then the parents are the
      patients, and the numbered folders their visits.
    - They lie in different splits of a fixed split.
    - They lie in different hospitals: ``site_a/patient7`` and ``site_b/patient7``.
    """
    namesakes_by_name = _group_by_folder_name(cases, root)
    parents = {folder.parent for namesakes in namesakes_by_name.values() for folder in namesakes.values()}
    are_parents_patients = len(parents) > len(namesakes_by_name)
    may_merge = stills != BY_NAME and not are_parents_patients

    merged = list(cases)
    for namesakes in namesakes_by_name.values():
        folders = set(namesakes.values())
        if len(folders) <= 1:
            continue
        is_in_one_split = len({cases[index].split or "train" for index in namesakes}) == 1
        hospital_by_folder = {folder: find_hospital(folder.parent) for folder in folders}
        for index, folder in namesakes.items():
            case = cases[index]
            if may_merge and is_in_one_split:
                merged[index] = _assign_patient(case, folder, hospital_by_folder)
            else:
                merged[index] = replace(case, notes=(*case.notes, _SEPARATE_PATIENTS_WARNING))
    return merged


def _group_by_folder_name(cases: Sequence[Case], root: Path) -> dict[Words, _Namesakes]:
    """Group the cases that lie in numbered folders by the words of the folder's name: ("patient", "7")."""
    ids_of_folders = {case.group_id for case in cases if os.path.isdir(root / case.group_id)}
    folder_names = (Path(group_id).name for group_id in ids_of_folders)
    patient_names = {split_words(name) for name in folder_names if _may_name_patient(name)}

    namesakes_by_name: dict[Words, _Namesakes] = {}
    for index, case in enumerate(cases):
        is_patient_from_path = case.group_id in ids_of_folders or case.group_id == case.case_id
        if not is_patient_from_path:  # it comes from a table or a DICOM header, and is left as it is
            continue
        path = PurePosixPath(case.group_id)
        patient_folders = [folder for folder in (path, *path.parents) if split_words(folder.name) in patient_names]
        if patient_folders:
            outermost_folder = patient_folders[-1]
            namesakes = namesakes_by_name.setdefault(split_words(outermost_folder.name), {})
            namesakes[index] = outermost_folder
    return namesakes_by_name


def _may_name_patient(folder_name: str) -> bool:
    """Whether a name has a number, and no word for video: ``p7``, but not ``clip7``."""
    return bool(re.search("[0-9]", folder_name)) and not VIDEO_WORD.search(folder_name)


def _assign_patient(case: Case, folder: PurePosixPath, hospital_by_folder: dict[PurePosixPath, str]) -> Case:
    """Return the case with the first namesake of its ``folder`` in the same hospital as its patient.

    ``hospital_by_folder`` lists all namesakes. If the hospital of one is unknown, all count as one hospital.
    """
    all_folders = list(hospital_by_folder)
    folders_of_patient = all_folders
    are_hospitals_known = all(hospital_by_folder.values())
    if are_hospitals_known:
        folders_of_patient = [other for other in all_folders if hospital_by_folder[other] == hospital_by_folder[folder]]

    has_other_hospitals = len(folders_of_patient) < len(all_folders)
    id_in_stored_runs = str(min(all_folders)) if has_other_hospitals else ""  # older runs merged across hospitals
    note = _SAME_PATIENT_NOTE if len(folders_of_patient) > 1 else _SEPARATE_PATIENTS_WARNING
    return replace(
        case, group_id=str(min(folders_of_patient)), listed_group=id_in_stored_runs, notes=(*case.notes, note)
    )


def find_hospital(folder: PurePosixPath) -> str:
    """Return the component of a path that names a hospital, as ``site_A`` does; empty if there is none."""
    return next(filter(_HOSPITAL.fullmatch, folder.parts), "")
