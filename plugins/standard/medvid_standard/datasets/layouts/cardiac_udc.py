"""CardiacUDC: echocardiograms of several sites and views as NIfTI cines, with chambers annotated in some frames.

``Site_*/patient-<id>-<view>_image.nii.gz`` with ``…_label.nii.gz``, and ``label_all_frame/{patient,normal}-<id>-4_…``,
whose clips are labelled in every frame. Facts that the files do not state:

- ``Site_G_20`` is a folder of the hospital G. The same id in its views and folders counts as one patient, with several
  recordings; ``normal-1`` and ``patient-1`` are two people. ``Site_G_100`` writes ``patient1`` for ``patient-1``.
- Most clips of ``label_all_frame`` are also in a site's folder, with the same id and the text on the screen blanked.
  The copy with more labelled frames is used. Any other clip may be of either hospital, and joins all with its id.
- Label values 1 to 4 are left ventricle, left atrium, right atrium and right ventricle in view 4, the apical
  four-chamber view. Other views use the same values for other structures.
- Labels are chambers, or their outlines, which are filled here. Some unlabelled frames hold a stray mark.
- The download has two normal people, both in ``label_all_frame``. A model that tells them from the patients may have
  learnt the machine, or the text on its screen.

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
KINDS = ("normal", "patient")
DIAGNOSIS = OutputSpec(name="diagnosis", task="classification", classes=KINDS)

_ALL_FRAMES = "label_all_frame"
_FOUR_CHAMBERS = ("background", "lv", "la", "ra", "rv")
_NAME = re.compile(r"(normal|patient)[-_ ]?0*(.+)[-_]([0-9]+)_image(\.nii|\.nii\.gz)", re.IGNORECASE)
_LEAST_FILLED = 0.4  # of the area that a label spans: less is an outline with a gap
_LEAST_SHARE = 0.001  # of the picture: even the outline of a single chamber covers more
_MOST_RATIO = 30  # of the largest label of a clip to its smallest: what is smaller still is a stray mark


@dataclass(frozen=True, kw_only=True)
class CardiacUDCConfig:
    """Which clips are used, and how.

    Attributes:
        views: views to use; 4 is the apical four-chamber view.
        masks: whether to use the masks; without them, only the diagnosis is predicted.
        classes: names of the label values from 0 on. Required for views other than 4.
        empty_is_unlabelled: treat a frame with an empty mask as unlabelled, not as a frame that shows no chamber.
        fill_contours: fill the area that a mask encloses, because some masks are only outlines.
        held_out_site: the hospital (``G``) or folder (``G_20``) to test on. Empty: medvid draws the split.
    """

    views: tuple[int, ...] = (4,)
    masks: bool = True
    classes: tuple[str, ...] = _FOUR_CHAMBERS
    empty_is_unlabelled: bool = True
    fill_contours: bool = True
    held_out_site: str = ""

    OF_FOLDER = frozenset(("held_out_site",))


@dataclass(frozen=True)
class _Clip:
    """One clip, identified by its names."""

    path: Path
    kind: str
    person: str
    view: int

    @property
    def folder(self) -> str:
        return self.path.parent.name

    @property
    def name(self) -> str:
        return f"{self.folder}/{self.path.name.rpartition('_')[0]}"

    @property
    def label(self) -> Path:
        return self.path.with_name(re.sub("_image(?=[^_]*$)", "_label", self.path.name, flags=re.IGNORECASE))


def can_read(root: Path) -> bool:
    """Whether a folder of a site, or of fully labelled clips, holds a clip."""
    return root.is_dir() and any(_clips(root))


def index(root: Path | None, config: CardiacUDCConfig) -> Index:
    """List the cases. The group of a case is the person, as in ``G/patient-1``; metadata: ``site``.

    Outputs: the mask of the chambers, and the diagnosis if there are both normal and diseased people.

    Raises:
        DataError: if the folder is missing or holds no usable clip.
        ConfigError: if a setting does not fit the data.
    """
    root = require_folder(root, LAYOUT)
    _check_classes(config)
    clips = _clips(root)
    originals = _find_originals(clips)
    sites = {clip: originals.get(clip, clip).folder for clip in clips}
    patients = _name_patients(sites)
    held_out = _held_out(config.held_out_site, {clip.folder for clip in clips})
    tested = {clip for clip in clips if sites[clip] in held_out or clip.folder in held_out}
    listing = Listing(root, LAYOUT)
    used = [clip for clip in clips if clip.view in config.views]
    away = {patients[clip] for clip in tested}
    diagnosis = {clip.kind for clip in used} == set(KINDS)
    found: dict[_Clip, Case] = {}
    for clip in used:
        if patients[clip] in away and clip not in tested:
            listing.unwanted[clip.name] = f"the patient is also in the held-out site {config.held_out_site}"
            continue
        split = ("test" if clip in tested else "train") if held_out else None
        with listing.skipping(clip.name):
            found[clip] = _case(clip, patients[clip], sites[clip], split, config, diagnosis)
    cases = _without_repeats(found, originals, listing.unwanted)
    outputs: list[OutputSpec] = []
    if any("mask" in case.streams for case in cases):
        outputs.append(OutputSpec(name="mask", task="segmentation", classes=tuple(config.classes)))
    if diagnosis:
        outputs.append(DIAGNOSIS)
    if not outputs and not config.masks:
        raise DataError(
            f"{root} holds only {used[0].kind if used else 'no'} clips and dataset.masks is false: "
            "there is nothing to learn."
        )
    other_view = "they show other views than dataset.views=[4]" if tuple(config.views) == (4,) else ""
    for clip in clips:
        listing.left_out |= dict.fromkeys(map(str, (clip.path, clip.label)), "" if clip in used else other_view)
    return listing.make_index(add_healthy(cases, outputs, listing), outputs)


def _check_classes(config: CardiacUDCConfig) -> None:
    """Refuse to use the names of the chambers in view 4 for structures of other views."""
    if config.masks and tuple(config.views) != (4,) and tuple(config.classes) == _FOUR_CHAMBERS:
        raise ConfigError(
            f"dataset.views={list(config.views)}: label values mean the chambers {', '.join(_FOUR_CHAMBERS[1:])} in "
            "view 4 only. Name what they mean here with dataset.classes=[background,…], or leave labels out with "
            "dataset.masks=false."
        )


def _clips(root: Path) -> list[_Clip]:
    """All clips, by folder and name in natural order."""
    found = []
    for folder in list_folders(root):
        if folder.name.lower().startswith("site_") or folder.name.lower() == _ALL_FRAMES:
            for path in sorted(folder.iterdir(), key=lambda path: natural_key(path.name)):
                if match := _NAME.fullmatch(path.name):
                    kind = match[1].lower()
                    found.append(_Clip(path, kind, f"{kind}-{match[2]}", int(match[3])))
    return found


def _find_hospital(site: str) -> str:
    """Return the hospital of a folder: ``G`` for ``Site_G_20``."""
    return re.sub("_[0-9]+$", "", site.upper().removeprefix("SITE_"))


def _name_patients(sites: dict[_Clip, str]) -> dict[_Clip, str]:
    """Return the patient of each clip, given its site. An id whose hospital is unknown in one clip is one in all."""
    unplaced = {clip.person for clip, site in sites.items() if site.lower() == _ALL_FRAMES}
    patients = {clip: f"{_find_hospital(site)}/{clip.person}" for clip, site in sites.items()}
    return patients | {clip: clip.person for clip in sites if clip.person in unplaced}


def _find_originals(clips: Sequence[_Clip]) -> dict[_Clip, _Clip]:
    """Map each clip of ``label_all_frame`` to the same recording in a site's folder, if there is one."""
    dense = [clip for clip in clips if clip.folder.lower() == _ALL_FRAMES]
    originals = {}
    for copy, clip in itertools.product(dense, clips):
        is_namesake = (copy.person, copy.view) == (clip.person, clip.view) and clip not in dense
        if is_namesake and _is_same_recording(copy.path, clip.path):
            originals[copy] = clip
    return originals


def _is_same_recording(*paths: Path) -> bool:
    """Whether two cines have the same size, and the same middle frame wherever neither is blanked."""
    try:
        if len({nifti.layout(str(path)).shape for path in paths}) > 1:
            return False
        one, other = (nifti.read_values(str(path), [nifti.probe(str(path)).frames // 2], None) for path in paths)
    except DataError:  # listing the clip reports it
        return False
    shown = (one != 0) & (other != 0)
    return bool(np.count_nonzero(one[shown] == other[shown]) > 0.99 * np.count_nonzero(shown))


def _held_out(wanted: str, sites: set[str]) -> set[str]:
    """The folders of the test set: those of a hospital, or one named with or without ``Site_``; empty for none."""
    name = wanted.upper().removeprefix("SITE_")
    found = {site for site in sites if name in (site.upper().removeprefix("SITE_"), _find_hospital(site))}
    if wanted and not found:
        raise ConfigError(
            f"dataset.held_out_site={wanted}: there is no such site.{did_you_mean(wanted, sites)} "
            f"Sites here: {', '.join(sorted(sites))}."
        )
    return found


def _without_repeats(found: dict[_Clip, Case], originals: dict[_Clip, _Clip], unwanted: dict[str, str]) -> list[Case]:
    """The cases; of duplicates, the one with more labelled frames."""
    used = dict(found)
    for copy, original in originals.items():
        if copy in found and original in found:
            fewer, more = sorted((original, copy), key=lambda clip: found[clip].mask_count)
            unwanted[fewer.name] = f"the same clip is in {more.folder}, with as many labelled frames or more"
            used.pop(fewer, None)
    return list(used.values())


def _case(clip: _Clip, patient: str, site: str, split: str | None, config: CardiacUDCConfig, diagnosis: bool) -> Case:
    """One clip.

    Raises:
        DataError: if a file cannot be read, or the clip has no annotation.
    """
    path = str(clip.path)
    info = nifti.probe(path)
    case = info.case(
        case_id=clip.name,
        group_id=patient,
        listed_group=clip.person,
        streams={"video": Source(reader="nifti", paths=(path,))},
        split=split,
        stratum=clip.kind,
        view=str(clip.view),
        targets={DIAGNOSIS.name: KINDS.index(clip.kind)} if diagnosis else {},
        metadata={"site": site},
    )
    if config.masks and clip.label.is_file():
        case = _add_masks(case, clip, config)
    if not diagnosis and not case.mask_count:
        raise DataError("no frame is labelled" if clip.label.is_file() else f"there is no {clip.label.name}")
    return case


def _add_masks(case: Case, clip: _Clip, config: CardiacUDCConfig) -> Case:
    """Return a case with its labels.

    Raises:
        DataError: if they do not fit the clip, or hold a value that is no class.
    """
    label = str(clip.label)
    cine = str(clip.path)
    nifti.require_fit(label, cine, case.frames)
    source = Source(reader="nifti", paths=(label, cine), values=tuple(range(len(config.classes))))
    drawn = nifti.drawn_frames(label, cine)
    areas = dict(zip(drawn, np.count_nonzero(read_masks(source, drawn), (1, 2)).tolist(), strict=True))
    if config.empty_is_unlabelled:
        least = max(_LEAST_SHARE * math.prod(nifti.size(cine)), max(areas.values(), default=0) / _MOST_RATIO)
        case = label_outlined_frames(case, areas, [frame for frame, area in areas.items() if area < least])
    source = replace(source, reader=f"{__name__}:read_filled") if config.fill_contours else source
    return replace(case, streams={**case.streams, "mask": source})


def read_filled(source: Source, frames: Sequence[int]) -> Array:
    """Read labels uint8 [T,H,W] as `read_masks` does, with background enclosed by a label assigned to that label."""
    return np.stack([fill_contours(mask) for mask in read_masks(replace(source, reader="nifti"), frames)])


def fill_contours(mask: Array) -> Array:
    """Return a mask uint8 [H,W] in which background enclosed by a label has that label, also if an outline has gaps."""
    from scipy import ndimage

    out = mask.copy()
    for value, box in enumerate(ndimage.find_objects(mask), start=1):
        if box is not None:
            drawn = mask[box] == value
            inside = ndimage.binary_fill_holes(drawn)
            between = _find_between(drawn) | _find_between(drawn.T).T
            is_open = inside.sum() < _LEAST_FILLED * between.sum()
            out[box][(between if is_open else inside) & (mask[box] == 0)] = value
    return out


def _find_between(drawn: Array) -> Array:
    """Return the pixels from the first to the last drawn one of each row, bool [H,W]."""
    return np.asarray(np.maximum.accumulate(drawn, 1) & np.maximum.accumulate(drawn[:, ::-1], 1)[:, ::-1])
