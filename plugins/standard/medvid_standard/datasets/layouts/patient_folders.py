"""Reject folders that look like one folder per class, but are one folder per patient.

Both have the form ``<folder>/<clip>``. The layout `class_folders` applies these checks unless the user or a trained
model names the classes.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.formats import dicom
from medvid_standard.formats.series import DICOM_READERS

MASKS_ADVICE = "To train on the masks, write a manifest with the columns file, mask and group_id."
_MAX_GRADES = 5


def reject_numbered_folders_with_masks(
    root: Path, folder_names: Collection[str], cases_per_folder: Iterable[Sequence[Case]], known_masks: Sequence[Path]
) -> None:
    """Raise `DataError` if folders such as ``case01`` and ``case02`` hold masks: they are then probably patients."""
    if not _are_numbered(folder_names):
        return
    masks = [*known_masks, *_find_masks_across_folders(cases_per_folder)]
    if masks:
        raise DataError(
            f"The folders in {root} are numbered and hold clips with masks ({format_examples(masks, root)}): they "
            f"look like patients, not like classes. {MASKS_ADVICE} If the folders are classes, name them with "
            "dataset.classes=[…]."
        )


def _are_numbered(names: Collection[str]) -> bool:
    """Return whether folder names differ only in a number, and are too many or too long to be grades.

    ``case01``, ``case02`` are numbered; ``grade0`` to ``grade3`` are not.
    """
    have_one_pattern = len({re.sub("[0-9]+", "#", name) for name in names}) == 1
    return have_one_pattern and (len(names) > _MAX_GRADES or all(re.search("[0-9]{2}", name) for name in names))


def _find_masks_across_folders(cases_per_folder: Iterable[Sequence[Case]]) -> list[Path]:
    """Return the clips that turn out to be masks when all subfolders of one folder are compared."""
    masks: list[Path] = []
    for cases in cases_per_folder:
        masks += find_masks_among([Path(case.streams["video"].paths[0]) for case in cases])
    return sorted(masks)


def format_examples(paths: Sequence[Path], root: Path) -> str:
    """Return the first few paths, relative to the root, for a message."""
    return join_truncated([path.relative_to(root).as_posix() for path in paths], 3)


def reject_hospital_export(root: Path, cases_per_folder: Iterable[Sequence[Case]]) -> None:
    """Raise `DataError` if the DICOM headers show that the folders are patients."""
    if _are_patients(cases_per_folder):
        raise DataError(
            f"Each folder in {root} holds the DICOM files of one patient: this looks like a hospital export, not like "
            "classes. List its cines with medvid-run data collect (from medvid-clinic). If the folders are classes, "
            "name them with dataset.classes=[…]."
        )


def _are_patients(cases_per_folder: Iterable[Sequence[Case]]) -> bool:
    """Return whether no folder holds more than one patient, and there are three patients or more."""
    all_patients: set[str] = set()
    for cases in cases_per_folder:
        videos = [case.streams["video"] for case in cases]
        patients = {dicom.probe(video.paths[0]).patient if video.reader in DICOM_READERS else "" for video in videos}
        if len(patients) > 1 or "" in patients:
            return False
        all_patients |= patients
    return len(all_patients) > 2
