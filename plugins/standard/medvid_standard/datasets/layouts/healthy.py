"""Read the clips of a folder ``healthy``, in any layout with masks of lesions, as clips that show none.

Except in the layout ``paired``, the folder must lie at the top of the data. ``normal`` counts too, if a class is named
as a lesion.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.measuring.vocabulary import names_lesion, names_organ
from medvid_core.data.cases import Case, Index
from medvid_core.remarks import Remark, as_remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of
from medvid_standard.datasets.folders import is_result, list_folders
from medvid_standard.datasets.layouts.pairing import PairedFolder, list_cases, walk_pairs
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, plan
from medvid_standard.datasets.masks.matching import settle
from medvid_standard.datasets.name_words import has_mask_word
from medvid_standard.datasets.stills import DECISIONS

_HEALTHY = "clips without masks in a folder called healthy or normal are taken to show no class in any frame"
_IF_ORGAN = (
    'That is wrong for an organ: rename the folder then. For a lesion, confirm it with "dataset.classes=[lesion]"'
)


def index_with_masks(
    listing: Listing, cases: Sequence[Case], masks: MaskPlan | None, config: MaskConfig, *others: OutputSpec
) -> Index:
    """Return the index of cases with mask files: check these with `settle`, and add the healthy clips."""
    cases, outputs = settle(cases, masks, config)
    return listing.make_index(add_healthy(cases, outputs, listing), [*outputs, *others])


def _find_healthy_folders(root: Path, cases: Sequence[Case], classes: tuple[str, ...]) -> list[PairedFolder]:
    """Return the folders, with those below them, whose clips show none of these classes.

    Nothing may have been drawn in them. Data of organs often have a folder ``normal``, so that name counts only beside
    a class that is named as a lesion.
    """
    named = [each for each in list_folders(root) if is_healthy(each.name) and not is_result(each)]
    if any(map(names_organ, classes)) or any(has_mask_word(each.name) for each in named):
        return []
    if not any(map(names_lesion, classes)):
        named = [each for each in named if "healthy" in each.name.lower()]
    drawn = [Path(path) for case in cases if case.mask_count for path in case.streams["video"].paths[:1]]
    found = []
    for top in named:
        if not any(top in path.parents for path in drawn):
            folders = list(walk_pairs(top))
            found += [] if any(folder.masks or folder.offered for folder in folders) else folders
    return found


def add_healthy(cases: list[Case], outputs: Sequence[OutputSpec], listing: Listing) -> list[Case]:
    """Beside masks of lesions, add the clips of a folder ``healthy`` to the cases. A fixed test set stays as it is."""
    masks = masks_of(outputs)
    if masks is None or not listing.root.is_dir():
        return cases
    folders = _find_healthy_folders(listing.root, cases, masks.classes)
    known = {case.case_id: case for case in cases}
    if not folders or len(known) < len(cases):  # `make_index` refuses a name that stands for two clips
        return cases
    patients: dict[str, set[str]] = {}
    for case in cases:
        patients.setdefault(case.group_id.rpartition("/")[2], set()).add(case.group_id)
    is_divided = any(case.split for case in cases)
    healthy = Listing(listing.root, listing.layout)  # apart, or the notes on cases.csv would come twice
    for case, _ in list_cases(healthy, folders, None, others=[*known, *listing.skipped, *listing.unwanted]):
        split = (case.split or "train") if is_divided else None
        # These remarks name a setting that few layouts have.
        notes = tuple(note for note in case.notes if as_remark(note).code not in DECISIONS)
        found = replace(case, group_id=_find_patient(case, patients), split=split, notes=notes)
        known[case.case_id] = declare_healthy(known.get(case.case_id, found), masks.classes)
        listing.skipped.pop(case.case_id, None)
        listing.unwanted.pop(case.case_id, None)
    listing.skipped |= healthy.skipped
    listing.unannotated -= healthy.skipped.keys()
    return list(known.values())


def _find_patient(case: Case, patients: Mapping[str, set[str]]) -> str:
    """Return the patient after whom a healthy clip or its folder is named, given the patients by their own names."""
    namesakes = patients.get(case.group_id.partition("/")[2].partition("/")[0], set())
    return min(namesakes) if len(namesakes) == 1 else case.group_id


def declare_healthy(case: Case, classes: tuple[str, ...]) -> Case:
    """Return a case whose masks are all empty, with a remark that says so."""
    note = Remark("note", _HEALTHY) if any(map(names_lesion, classes)) else f"{_HEALTHY}. {_IF_ORGAN}"
    return join_masks(replace(case, notes=(*case.notes, note)), [], plan(MaskConfig(classes=classes)))
