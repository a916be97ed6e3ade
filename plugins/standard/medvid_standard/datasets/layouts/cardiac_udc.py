"""CardiacUDC: echocardiograms of several sites and views as NIfTI cines, with chambers annotated in some frames.

```text
Site_G_20/patient-1-4_image.nii.gz          hospital G, patient 1, view 4
Site_G_20/patient-1-4_label.nii.gz          its masks, in some frames
label_all_frame/normal-2-4_image.nii.gz     a clip with masks in every frame
```

Facts that the files do not state:

- ``Site_G_20`` is a folder of the hospital G. The same id in its views and folders counts as one patient, with several
  recordings; ``normal-1`` and ``patient-1`` are two people. ``Site_G_100`` writes ``patient1`` for ``patient-1``.
- Most clips of ``label_all_frame`` are also in a site's folder, with the same id and the text on the screen blanked.
  The copy with more labelled frames is used. The hospital of the remaining clips is unknown, so each is grouped with
  all clips that have its id, in either hospital.
- Label values 1 to 4 are left ventricle, left atrium, right atrium and right ventricle in view 4, the apical
  four-chamber view. Other views use the same values for other structures.
- Labels are chambers, or their outlines, which are filled here. Some unlabelled frames hold a stray mark.
- The download has two normal people, both in ``label_all_frame``. A model that tells them from the patients may have
  learned to recognise the ultrasound machine, or the text on its screen.

Terms, for the first file above: its *site* is the folder ``Site_G_20``, its *hospital* ``G``, and its *person*
``patient-1``, as the file name has it. Its *group*, which a split keeps together, is ``G/patient-1``.

Finding the labelled frames unpacks every label file once per run, about 0.2 s each.
"""

import itertools
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from medvid.system.file_names import natural_key
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.matching import label_outlined_frames
from medvid_standard.formats import nifti

LAYOUT = "Site_*/patient-<id>-<view>_image.nii.gz with …_label.nii.gz, and label_all_frame/ likewise"
DIAGNOSES = ("normal", "patient")
DIAGNOSIS = OutputSpec(name="diagnosis", task="classification", classes=DIAGNOSES)

_ALL_FRAMES = "label_all_frame"
_FOUR_CHAMBERS = ("background", "lv", "la", "ra", "rv")
_NAME = re.compile(r"(normal|patient)[-_ ]?0*(.+)[-_]([0-9]+)_image(\.nii|\.nii\.gz)", re.IGNORECASE)
"""Finds the diagnosis, the id and the view in ``patient-1-4_image.nii.gz``."""
_FOUR_CHAMBER_VIEW = 4
_MIN_FILLED_FRACTION = 0.4  # a label that encloses less of the area that it spans is an outline with a gap
_MIN_AREA_FRACTION = 0.001  # of the image area: even the outline of a single chamber covers more
_MAX_AREA_RATIO = 30  # a label that is this many times smaller than the clip's largest is a stray mark
_MIN_EQUAL_FRACTION = 0.99  # two copies of a recording agree in more than this fraction of their visible pixels


@dataclass(frozen=True, kw_only=True)
class CardiacUDCConfig:
    """Which clips are used, and how.

    Attributes:
        views: views to use; 4 is the apical four-chamber view.
        masks: whether to use the masks; without them, only the diagnosis is predicted.
        classes: names of the label values from 0 on. Required for views other than 4.
        empty_is_unlabelled: treat a frame with an empty mask as unlabelled, not as a frame that shows no chamber.
        fill_contours: fill the area that a mask encloses, because some masks are only outlines.
        held_out_site: the hospital (``G``) or folder (``G_20``) to test on. If empty, the split is random.
    """

    views: tuple[int, ...] = (4,)
    masks: bool = True
    classes: tuple[str, ...] = _FOUR_CHAMBERS
    empty_is_unlabelled: bool = True
    fill_contours: bool = True
    held_out_site: str = ""

    OF_FOLDER = frozenset(("held_out_site",))  # settings that describe one folder, and do not carry over to another


@dataclass(frozen=True)
class _ClipFile:
    """One clip, as described by its file name. ``diagnosis`` is "normal" or "patient", ``person`` like "normal-2"."""

    path: Path
    diagnosis: str
    person: str
    view: int

    @property
    def folder(self) -> str:
        return self.path.parent.name

    @property
    def name(self) -> str:
        """The case id, such as ``Site_G_20/patient-1-4``."""
        return f"{self.folder}/{self.path.name.rpartition('_')[0]}"

    @property
    def label_path(self) -> Path:
        return self.path.with_name(re.sub("_image(?=[^_]*$)", "_label", self.path.name, flags=re.IGNORECASE))


@dataclass(frozen=True)
class _Placement:
    """Where a clip belongs in the data set.

    Attributes:
        site: the clip's folder; for a copy in ``label_all_frame``, the folder of its original.
        group: the person with their hospital, if that is known.
        split: "test" for the held-out site, "train" for the others, and None if no site is held out.
    """

    site: str
    group: str
    split: str | None


def can_read(root: Path) -> bool:
    """Return whether a folder of a site, or of fully labelled clips, holds a clip."""
    return root.is_dir() and any(_list_clips(root))


def index(root: Path | None, config: CardiacUDCConfig) -> Index:
    """List the cases. The group of a case is the person, as in ``G/patient-1``; metadata: ``site``.

    Outputs: the mask of the chambers, and the diagnosis if there are both normal and diseased people.

    Raises:
        DataError: if the folder is missing or holds no usable clip.
        ConfigError: if a setting does not fit the data.
    """
    root = require_folder(root, LAYOUT)
    _check_classes(config)
    clips = _list_clips(root)
    originals = _find_originals(clips)  # copy in label_all_frame → the same recording in a site's folder
    placements = _place_clips(clips, originals, config.held_out_site)
    test_groups = {placement.group for placement in placements.values() if placement.split == "test"}
    selected = [clip for clip in clips if clip.view in config.views]
    has_diagnosis = {clip.diagnosis for clip in selected} == set(DIAGNOSES)

    listing = Listing(root, LAYOUT)
    case_by_clip: dict[_ClipFile, Case] = {}
    for clip in selected:
        placement = placements[clip]
        if placement.split == "train" and placement.group in test_groups:
            listing.excluded[clip.name] = f"the patient is also in the held-out site {config.held_out_site}"
            continue
        with listing.skip_on_error(clip.name):
            case_by_clip[clip] = _make_case(clip, placement, config, has_diagnosis)
    duplicates = _find_duplicates(case_by_clip, originals)
    listing.excluded |= {clip.name: reason for clip, reason in duplicates.items()}
    cases = [case for clip, case in case_by_clip.items() if clip not in duplicates]

    outputs = _list_outputs(cases, config, has_diagnosis)
    if not outputs and not config.masks:
        raise DataError(
            f"{root} holds only {selected[0].diagnosis if selected else 'no'} clips and dataset.masks is false: "
            "there is nothing to learn."
        )
    listing.unread_files |= _explain_unread_files(clips, config.views)
    return listing.make_index(add_healthy(cases, outputs, listing), outputs)


def _list_outputs(cases: Sequence[Case], config: CardiacUDCConfig, has_diagnosis: bool) -> list[OutputSpec]:
    outputs: list[OutputSpec] = []
    if any("mask" in case.streams for case in cases):
        outputs.append(OutputSpec(name="mask", task="segmentation", classes=tuple(config.classes)))
    if has_diagnosis:
        outputs.append(DIAGNOSIS)
    return outputs


def _explain_unread_files(clips: Sequence[_ClipFile], views: Sequence[int]) -> dict[str, str]:
    """Return a reason for each of the clips' files, in case it is not read. An empty one keeps it out of the report."""
    other_view_reason = "they show other views than dataset.views=[4]" if tuple(views) == (_FOUR_CHAMBER_VIEW,) else ""
    reason_by_file = {}
    for clip in clips:
        reason = "" if clip.view in views else other_view_reason
        reason_by_file[str(clip.path)] = reason
        reason_by_file[str(clip.label_path)] = reason
    return reason_by_file


def _check_classes(config: CardiacUDCConfig) -> None:
    """Raise `ConfigError` if the chamber names of view 4 would be applied to the labels of another view."""
    if config.masks and tuple(config.views) != (_FOUR_CHAMBER_VIEW,) and tuple(config.classes) == _FOUR_CHAMBERS:
        raise ConfigError(
            f"dataset.views={list(config.views)}: label values mean the chambers {', '.join(_FOUR_CHAMBERS[1:])} in "
            "view 4 only. Name what they mean here with dataset.classes=[background,…], or ignore the labels with "
            "dataset.masks=false."
        )


def _list_clips(root: Path) -> list[_ClipFile]:
    """List all clips, by folder and name in natural order."""
    clips = []
    for folder in list_folders(root):
        if folder.name.lower().startswith("site_") or folder.name.lower() == _ALL_FRAMES:
            for path in sorted(folder.iterdir(), key=lambda path: natural_key(path.name)):
                if match := _NAME.fullmatch(path.name):
                    diagnosis, person_id, view, _ = match.groups()
                    diagnosis = diagnosis.lower()
                    clips.append(_ClipFile(path, diagnosis, person=f"{diagnosis}-{person_id}", view=int(view)))
    return clips


def _find_hospital(site: str) -> str:
    """Return the hospital of a folder: ``G`` for ``Site_G_20``."""
    return re.sub("_[0-9]+$", "", site.upper().removeprefix("SITE_"))


def _place_clips(
    clips: Sequence[_ClipFile], originals: dict[_ClipFile, _ClipFile], held_out_site: str
) -> dict[_ClipFile, _Placement]:
    """Return the site, group and split of each clip. Raises `ConfigError` if the held-out site does not exist."""
    site_by_clip = {clip: originals.get(clip, clip).folder for clip in clips}
    people_without_hospital = {clip.person for clip, site in site_by_clip.items() if site.lower() == _ALL_FRAMES}
    held_out_folders = _find_held_out_folders(held_out_site, {clip.folder for clip in clips})
    placements = {}
    for clip, site in site_by_clip.items():
        group = clip.person if clip.person in people_without_hospital else f"{_find_hospital(site)}/{clip.person}"
        if not held_out_folders:
            split = None
        elif site in held_out_folders or clip.folder in held_out_folders:
            split = "test"
        else:
            split = "train"
        placements[clip] = _Placement(site, group, split)
    return placements


def _find_originals(clips: Sequence[_ClipFile]) -> dict[_ClipFile, _ClipFile]:
    """Map each clip of ``label_all_frame`` to the same recording in a site's folder, if there is one."""
    fully_labelled = [clip for clip in clips if clip.folder.lower() == _ALL_FRAMES]
    originals = {}
    for copy, clip in itertools.product(fully_labelled, clips):
        has_same_name = (copy.person, copy.view) == (clip.person, clip.view) and clip not in fully_labelled
        if has_same_name and _is_same_recording(copy.path, clip.path):
            originals[copy] = clip
    return originals


def _is_same_recording(*paths: Path) -> bool:
    """Return whether two cines have the same size, and the same middle frame wherever neither is blanked."""
    try:
        if len({nifti.read_geometry(str(path)).shape for path in paths}) > 1:
            return False
        first, second = (nifti.read_values(str(path), [nifti.probe(str(path)).frames // 2], None) for path in paths)
    except DataError:  # reported when the clip is listed
        return False
    visible = (first != 0) & (second != 0)
    num_equal = np.count_nonzero(first[visible] == second[visible])
    return bool(num_equal > _MIN_EQUAL_FRACTION * np.count_nonzero(visible))


def _find_held_out_folders(site_name: str, sites: set[str]) -> set[str]:
    """Return the folders of the test set: all of a hospital, or one that is named with or without ``Site_``."""
    name = site_name.upper().removeprefix("SITE_")
    folders = {site for site in sites if name in (site.upper().removeprefix("SITE_"), _find_hospital(site))}
    if site_name and not folders:
        raise ConfigError(
            f"dataset.held_out_site={site_name}: there is no such site.{did_you_mean(site_name, sites)} "
            f"Sites here: {', '.join(sorted(sites))}."
        )
    return folders


def _find_duplicates(
    case_by_clip: dict[_ClipFile, Case], originals: dict[_ClipFile, _ClipFile]
) -> dict[_ClipFile, str]:
    """Of each recording that is there twice, return the file with fewer labelled frames, and the reason to drop it."""
    duplicates = {}
    for copy, original in originals.items():
        if copy in case_by_clip and original in case_by_clip:
            dropped, kept = sorted((original, copy), key=lambda clip: case_by_clip[clip].mask_count)
            duplicates[dropped] = f"the same clip is in {kept.folder}, with as many labelled frames or more"
    return duplicates


def _make_case(clip: _ClipFile, placement: _Placement, config: CardiacUDCConfig, has_diagnosis: bool) -> Case:
    """Return one clip as a case.

    Raises:
        DataError: if a file cannot be read, or the clip has no annotation.
    """
    path = str(clip.path)
    info = nifti.probe(path)
    case = info.case(
        case_id=clip.name,
        group_id=placement.group,
        listed_group=clip.person,
        streams={"video": Source(reader="nifti", paths=(path,))},
        split=placement.split,
        stratum=clip.diagnosis,
        view=str(clip.view),
        targets={DIAGNOSIS.name: DIAGNOSES.index(clip.diagnosis)} if has_diagnosis else {},
        metadata={"site": placement.site},
    )
    if config.masks and clip.label_path.is_file():
        case = _add_masks(case, clip, config)
    if not has_diagnosis and not case.mask_count:
        raise DataError("no frame is labelled" if clip.label_path.is_file() else f"there is no {clip.label_path.name}")
    return case


def _add_masks(case: Case, clip: _ClipFile, config: CardiacUDCConfig) -> Case:
    """Return a case with its labels.

    Raises:
        DataError: if they do not fit the clip, or hold a value that is no class.
    """
    label = str(clip.label_path)
    cine = str(clip.path)
    nifti.require_matching_mask(label, cine, case.frames)
    source = Source(reader="nifti", paths=(label, cine), values=tuple(range(len(config.classes))))
    annotated_frames = nifti.list_annotated_frames(label, cine)
    pixel_counts = np.count_nonzero(read_masks(source, annotated_frames), axis=(1, 2))
    area_by_frame = dict(zip(annotated_frames, pixel_counts.tolist(), strict=True))
    if config.empty_is_unlabelled:
        image_area = math.prod(nifti.size(cine))
        largest_area = max(area_by_frame.values(), default=0)
        min_area = max(_MIN_AREA_FRACTION * image_area, largest_area / _MAX_AREA_RATIO)
        frames_with_stray_mark = [frame for frame, area in area_by_frame.items() if area < min_area]
        case = label_outlined_frames(case, area_by_frame, frames_with_stray_mark)
    if config.fill_contours:
        source = replace(source, reader=f"{__name__}:read_filled")
    return replace(case, streams={**case.streams, "mask": source})


def read_filled(source: Source, frames: Sequence[int]) -> Array:
    """Read labels uint8 [T,H,W] as `read_masks` does, with background enclosed by a label assigned to that label."""
    return np.stack([fill_contours(mask) for mask in read_masks(replace(source, reader="nifti"), frames)])


def fill_contours(mask: Array) -> Array:
    """Return a mask uint8 [H,W] in which background enclosed by a label has that label, also if an outline has gaps."""
    from scipy import ndimage

    filled = mask.copy()
    for value, box in enumerate(ndimage.find_objects(mask), start=1):
        if box is None:  # this value does not occur
            continue
        label_pixels = mask[box] == value
        enclosed = ndimage.binary_fill_holes(label_pixels)
        spanned = _fill_rows(label_pixels) | _fill_rows(label_pixels.T).T  # between label pixels of a row or column
        has_gap = enclosed.sum() < _MIN_FILLED_FRACTION * spanned.sum()
        interior = spanned if has_gap else enclosed
        is_background = mask[box] == 0
        filled[box][interior & is_background] = value
    return filled


def _fill_rows(pixels: Array) -> Array:
    """Return bool [H,W] in which each row is true from its first to its last true pixel."""
    is_after_first = np.maximum.accumulate(pixels, axis=1)
    is_before_last = np.maximum.accumulate(pixels[:, ::-1], axis=1)[:, ::-1]
    return np.asarray(is_after_first & is_before_last)
