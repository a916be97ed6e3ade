"""Negative examples: clips in a folder ``healthy`` get empty masks, in any layout with masks of lesions.

Except in the layout ``paired``, the folder must lie at the top of the data. A folder ``normal`` counts too, if a class
has the name of a lesion.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.measuring.vocabulary import is_lesion_name, is_organ_name
from medvid_core.data.cases import Case, Index
from medvid_core.remarks import Remark, as_remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.datasets.folders import is_output_folder, list_folders
from medvid_standard.datasets.layouts.pairing import PairedFolder, list_cases, walk_pairs
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.matching import resolve_masks
from medvid_standard.datasets.name_words import has_mask_word
from medvid_standard.datasets.stills import DECISION_CODES

_HEALTHY_NOTE = (
    "Clips without masks in a folder called healthy or normal are assumed to have empty masks in all frames."
)
_ORGAN_ADVICE = (
    'That is wrong for an organ: rename the folder then. For a lesion, confirm it with "dataset.classes=[lesion]".'
)


def index_with_masks(
    listing: Listing, cases: Sequence[Case], mask_plan: MaskPlan | None, config: MaskConfig, *other_outputs: OutputSpec
) -> Index:
    """Finish a layout with mask files: settle the classes of the masks, add the healthy clips, and build the index."""
    cases, outputs = resolve_masks(cases, mask_plan, config)
    return listing.make_index(add_healthy(cases, outputs, listing), [*outputs, *other_outputs])


def add_healthy(cases: list[Case], outputs: Sequence[OutputSpec], listing: Listing) -> list[Case]:
    """Return the cases plus the clips of a folder ``healthy``, with empty masks.

    ``listing`` is updated: a healthy clip no longer counts as skipped or excluded, and an unreadable one is skipped.
    """
    mask_output = find_mask_output(outputs)
    if mask_output is None or not listing.root.is_dir():
        return cases
    folders = _find_healthy_folders(listing.root, cases, mask_output.classes)
    case_by_id = {case.case_id: case for case in cases}
    has_duplicate_ids = len(case_by_id) < len(cases)  # left for `make_index` to report
    if not folders or has_duplicate_ids:
        return cases

    healthy_listing = Listing(listing.root, listing.layout)  # separate, to avoid duplicate notes on cases.csv
    known_ids = [*case_by_id, *listing.skipped, *listing.excluded]
    healthy_cases = [case for case, _ in list_cases(healthy_listing, folders, stills=None, other_case_ids=known_ids)]
    for case in _adapt_to_data_set(healthy_cases, cases):
        listed_case = case_by_id.get(case.case_id, case)  # the layout may have listed the clip already
        case_by_id[case.case_id] = declare_healthy(listed_case, mask_output.classes)
        listing.skipped.pop(case.case_id, None)
        listing.excluded.pop(case.case_id, None)
    listing.skipped |= healthy_listing.skipped
    listing.unannotated -= healthy_listing.skipped.keys()
    return list(case_by_id.values())


def _find_healthy_folders(root: Path, cases: Sequence[Case], classes: tuple[str, ...]) -> list[PairedFolder]:
    """Return the folders ``healthy`` or ``normal`` and all folders below them, if their clips get empty masks."""
    candidates = [folder for folder in list_folders(root) if is_healthy(folder.name) and not is_output_folder(folder)]
    if any(map(is_organ_name, classes)):  # healthy people have organs too
        return []
    if any(has_mask_word(folder.name) for folder in candidates):  # with healthy_masks, the masks are given
        return []
    if not any(map(is_lesion_name, classes)):  # data sets of organs often have a folder "normal"
        candidates = [folder for folder in candidates if "healthy" in folder.name.lower()]

    annotated_paths = [Path(path) for case in cases if case.mask_count for path in case.streams["video"].paths[:1]]
    healthy_folders = []
    for candidate in candidates:
        holds_annotated_case = any(candidate in path.parents for path in annotated_paths)
        if holds_annotated_case:
            continue
        folders = list(walk_pairs(candidate))
        holds_mask_files = any(folder.masks or folder.mask_candidates for folder in folders)
        if not holds_mask_files:
            healthy_folders += folders
    return healthy_folders


def _adapt_to_data_set(healthy_cases: Sequence[Case], other_cases: Sequence[Case]) -> list[Case]:
    """Assign healthy clips to the patients of the other cases. If those have a fixed split, default to training."""
    patients_by_name: dict[str, set[str]] = {}
    for case in other_cases:
        name = case.group_id.rpartition("/")[2]  # "p7" for "benign/p7"
        patients_by_name.setdefault(name, set()).add(case.group_id)
    has_fixed_split = any(case.split for case in other_cases)

    adapted = []
    for case in healthy_cases:
        split = (case.split or "train") if has_fixed_split else None
        # Drop the notes on whether images are stills or frames: they refer to `dataset.stills`, which few layouts have.
        notes = tuple(note for note in case.notes if as_remark(note).code not in DECISION_CODES)
        adapted.append(replace(case, group_id=_find_patient(case, patients_by_name), split=split, notes=notes))
    return adapted


def _find_patient(case: Case, patients_by_name: Mapping[str, set[str]]) -> str:
    """Return the existing patient whose name a healthy clip or its folder has, or else the clip's own group.

    ``patients_by_name`` maps the last component of a group id to all group ids that end in it.
    """
    path_below_healthy = case.group_id.partition("/")[2]  # "p7/clip1" for "healthy/p7/clip1"
    name = path_below_healthy.partition("/")[0]
    matches = patients_by_name.get(name, set())
    return min(matches) if len(matches) == 1 else case.group_id


def declare_healthy(case: Case, classes: tuple[str, ...]) -> Case:
    """Return the case with empty masks in all frames, and a note about this assumption."""
    is_lesion_task = any(map(is_lesion_name, classes))
    note = Remark("note", _HEALTHY_NOTE) if is_lesion_task else f"{_HEALTHY_NOTE} {_ORGAN_ADVICE}"
    mask_plan = make_mask_plan(MaskConfig(classes=classes))
    return join_masks(replace(case, notes=(*case.notes, note)), [], mask_plan)
