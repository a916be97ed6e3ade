"""CAMUS: apical two- and four-chamber echocardiograms from end diastole to end systole, with the left heart annotated.

```text
patient0001/patient0001_4CH_half_sequence.nii.gz       the clip, and …_2CH_…
patient0001/patient0001_4CH_half_sequence_gt.nii.gz    masks of all its frames (newer releases), or only
patient0001/patient0001_4CH_{ED,ES}_gt.nii.gz          those of two
patient0001/Info_4CH.cfg                               ED, ES, EF, Sex, Age, ImageQuality, FrameRate, …
subgroup_{training,validation,testing}.txt             one patient per line: fixes the split
```

Patients may lie in a folder ``database_nifti``, and the lists in ``database_split`` next to it, as published. Facts
that the files do not state:

- ED and ES of the ``cfg`` count frames from 1. Some clips run from end systole to end diastole.
- The single images ``…_ED.nii.gz`` and ``…_ES.nii.gz`` are frames of the clip and are not read.
- EF belongs to the patient, measured by the authors from both views: all cases of a patient share it.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_masks
from medvid_core.data.readers.formats import format_spec
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.echonet import EJECTION_FRACTION
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.written_masks import mark_nifti_predictions
from medvid_standard.datasets.tables import read_number
from medvid_standard.formats import nifti
from medvid_standard.tables import read_label_file

LAYOUT = "patient<number>/patient<number>_{2CH,4CH}_half_sequence.nii.gz with Info_{2CH,4CH}.cfg and …_gt.nii.gz"
VIEWS = ("2CH", "4CH")
MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo", "la"))

_OTHER_FORMULA = (
    "the ejection fraction of the cfg files has one long axis for both phases, and is about 8 points below the "
    "guideline's, which medvid measures. The metric ejection-fraction-camus follows the files"
)
_PATIENT = re.compile(r"patient\d+", re.IGNORECASE)
_SPLITS = {"subgroup_training.txt": "train", "subgroup_validation.txt": "val", "subgroup_testing.txt": "test"}
_VOLUMES = {"lvedv": "edv_ml", "edv": "edv_ml", "lvesv": "esv_ml", "esv": "esv_ml"}
_KEPT = {"sex": "sex", "age": "age", "imagequality": "image_quality", **_VOLUMES}


@dataclass(frozen=True, kw_only=True)
class CAMUSConfig:
    """Which clips are used.

    Attributes:
        views: views to use: ``2CH``, ``4CH`` or both.
    """

    views: tuple[str, ...] = VIEWS


def can_read(root: Path) -> bool:
    """Whether a patient has a half sequence of a view."""
    return root.is_dir() and any(
        _file(folder, f"{folder.name}_{view}_half_sequence") for folder in _patients(root) for view in VIEWS
    )


def hint(root: Path) -> str:
    """Return advice for the older release, whose patients lie in ``training`` and ``testing``."""
    is_older = any(any(root.glob(f"{above}patient*/patient*_[24]CH_*.mhd")) for above in ("", "*/"))
    return "This is the older release of CAMUS, in .mhd files. Download CAMUS_public, in NIfTI." if is_older else ""


def index(root: Path | None, config: CAMUSConfig) -> Index:
    """List the cases, one per view; the headers of clip and masks are opened. Group and study are the patient.

    Outputs: the mask of left ventricle, myocardium and left atrium, and the ejection fraction in percent. Metadata of a
    case: ``ed_frame`` and ``es_frame``, ``image_quality``, ``sex``, ``age``, ``edv_ml`` and ``esv_ml`` if given.

    Raises:
        DataError: if the folder is missing, holds no usable clip, or a patient is in two of the lists.
        ConfigError: if a view is unknown.
    """
    root = require_folder(root, LAYOUT)
    listing = Listing(root, LAYOUT)
    splits = _splits(root)
    cases = []
    for folder, view in _list_views(root, config):
        name = f"{folder.name}/{view}"
        if not any(folder.glob(f"{folder.name}_{view}_*")):
            continue
        if not any(folder.glob(f"{folder.name}_{view}_*_gt.nii*")):
            listing.unannotated.add(name)
        with listing.skipping(name):
            if splits and folder.name not in splits:
                raise DataError(f"the patient is in none of the lists {', '.join(_SPLITS)}")
            cases.append(mark_nifti_predictions(_case(folder, view, splits.get(folder.name))))
    outputs = [MASK] if any("mask" in case.streams for case in cases) else []
    if any(case.targets for case in cases):
        outputs.append(EJECTION_FRACTION)
        listing.notes.append(_OTHER_FORMULA)
    used = {case.case_id.replace("/", "_") for case in cases}
    unused = {f"{folder.name}_{view}" for folder in _patients(root) for view in VIEWS} - used  # skipped, or not chosen
    listing.left_out = dict.fromkeys((*unused, "*CH_E[DS].nii*", "*CH_E[DS]_gt.nii*"), "")  # clips hold these frames
    return listing.make_index(add_healthy(cases, outputs, listing), outputs)


def unlabelled(root: Path | None, config: CAMUSConfig) -> Index:
    """List the clips of all views to predict on: masks, ``cfg`` and lists of the split may be missing.

    Raises:
        DataError: if the folder is missing, holds no usable clip, or a patient is in two of the lists.
        ConfigError: if a view is unknown.
    """
    root = require_folder(root, LAYOUT)
    other_views = (f"*_{view}_*" for view in VIEWS if view not in config.views)
    listing = Listing(root, LAYOUT, left_out=dict.fromkeys(("*CH_E[DS].nii*", *other_views), ""))
    splits = _splits(root)
    cases = []
    for folder, view in _list_views(root, config):
        if _file(folder, f"{folder.name}_{view}_half_sequence"):
            with listing.skipping(f"{folder.name}/{view}"):
                cases.append(_clip(folder, view, splits.get(folder.name)))
    return listing.make_index(cases)


def _list_views(root: Path, config: CAMUSConfig) -> list[tuple[Path, str]]:
    """Return each patient's folder with each chosen view. ConfigError: CAMUS has no such view."""
    for view in config.views:
        if view not in VIEWS:
            raise ConfigError(
                f"dataset.views={list(config.views)}: CAMUS has the views {' and '.join(VIEWS)}, not {view!r}."
                f"{did_you_mean(view, VIEWS)}"
            )
    return [(folder, view) for folder in _patients(root) for view in config.views]


def _patients(root: Path) -> Iterator[Path]:
    """The folders of patients, in the root or one level deeper."""
    place = root / "database_nifti" if (root / "database_nifti").is_dir() else root
    return (folder for folder in list_folders(place) if _PATIENT.fullmatch(folder.name))


def _file(folder: Path, stem: str) -> Path | None:
    """The NIfTI file of this name, compressed or not."""
    paths = (folder / f"{stem}{end}" for end in format_spec("nifti").suffixes)
    return next((path for path in paths if path.is_file()), None)


def _splits(root: Path) -> dict[str, str]:
    """Patient → part of the data, from the lists; empty without lists.

    Raises:
        DataError: if a patient is in two lists.
    """
    places = [root, root / "database_split"]
    if root.name == "database_nifti":
        places.append(root.parent / "database_split")
    found: dict[str, str] = {}
    for name, part in _SPLITS.items():
        path = next((path for place in places if (path := place / name).is_file()), None)
        for patient in read_label_file(path).split() if path else ():
            if found.setdefault(patient, part) != part:
                raise DataError(f"{path}: {patient} is in the list for {found[patient]} too. Take it out of one.")
    return found


def _clip(folder: Path, view: str, split: str | None) -> Case:
    """One clip without its annotation, and with what its ``cfg`` says, if there is one.

    Raises:
        DataError: if the clip is missing or cannot be read.
    """
    stem = f"{folder.name}_{view}"
    path = _file(folder, f"{stem}_half_sequence")
    if path is None:
        raise DataError(hint(folder.parent) or f"there is no {stem}_half_sequence.nii.gz")
    info = nifti.probe(str(path))
    config = folder / f"Info_{view}.cfg"
    said = read_info(config) if config.is_file() else {}
    metadata = {_KEPT[key]: value for key, value in said.items() if key in _KEPT and value}
    if said.keys() >= {"ed", "es"}:
        metadata |= {f"{key}_frame": str(_frame(said, key, info.frames, config)) for key in ("ed", "es")}
    return info.case(
        case_id=f"{folder.name}/{view}",
        group_id=folder.name,
        study_id=folder.name,
        streams={"video": Source(reader="nifti", paths=(str(path),))},
        split=split,
        fps=read_number(said, "framerate", str(config)),
        view=view,
        metadata=metadata,
    )


def _case(folder: Path, view: str, split: str | None) -> Case:
    """One clip with its annotation.

    Raises:
        DataError: if a file is missing, cannot be read, or does not belong to the others.
    """
    clip = _clip(folder, view, split)
    config = folder / f"Info_{view}.cfg"
    said = read_info(config)
    ed, es = (_frame(said, key, clip.frames, config) for key in ("ed", "es"))
    if ed == es:
        raise DataError(f"{config}: ED and ES are the same frame, {ed + 1}")
    stem = f"{folder.name}_{view}"
    mask, labelled = _mask(folder, stem, Path(clip.streams["video"].paths[0]), (ed, es))
    ef = read_number({"EF": said.get("ef", said.get("lvef", ""))}, "EF", str(config))
    if ef is None and mask is None:
        raise DataError(f"there are no masks {stem}_…_gt.nii.gz, and {config.name} holds no EF")
    return replace(
        clip,
        streams=clip.streams if mask is None else {**clip.streams, "mask": mask},
        labelled=labelled,
        targets={} if ef is None else {EJECTION_FRACTION.name: ef},
    )


def read_info(path: Path) -> dict[str, str]:
    """Return the settings of an ``Info_*.cfg``, lines ``key: value`` or ``key = value``, keys in lower case.

    Raises:
        DataError: if the file is missing.
    """
    if not path.is_file():
        raise DataError(f"there is no {path.name}, which says what the frames are")
    pairs = [re.split("[:=]", line, maxsplit=1) for line in read_label_file(path).splitlines()]
    return {pair[0].strip().lower(): pair[1].strip() for pair in pairs if len(pair) == 2}


def _frame(said: dict[str, str], key: str, frames: int, path: Path) -> int:
    """The frame number, from 0, of an entry that counts from 1.

    Raises:
        DataError: if the entry is missing, or not a frame of the clip.
    """
    text = said.get(key, "")
    if not re.fullmatch("[0-9]{1,9}", text) or not 1 <= int(text) <= frames:
        raise DataError(f"{path}: {key.upper()} is {text!r}; it must be a frame of the clip, 1 to {frames}")
    return int(text) - 1


def _mask(folder: Path, stem: str, clip: Path, ends: tuple[int, int]) -> tuple[Source | None, tuple[int, ...] | None]:
    """The masks of a clip, and the frames they belong to; None for all.

    Args:
        folder: of the patient.
        stem: of the file names.
        clip: the file of the clip.
        ends: end diastole and end systole.

    Raises:
        DataError: if one of the two masks is missing, or they do not fit the clip.
    """
    values = tuple(range(len(MASK.classes)))
    drawn = _file(folder, f"{stem}_half_sequence_gt")
    if drawn is not None:
        nifti.require_fit(str(drawn), str(clip), nifti.probe(str(clip)).frames)
        return Source(reader="nifti", paths=(str(drawn), str(clip)), values=values), None
    pair = {phase: _file(folder, f"{stem}_{phase}_gt") for phase in ("ED", "ES")}
    there = [path for path in pair.values() if path is not None]
    if not there:
        return None, None
    if len(there) == 1:
        missing = next(phase for phase, path in pair.items() if path is None)
        raise DataError(f"there is {there[0].name}, but no {stem}_{missing}_gt.nii.gz")
    for path in there:
        nifti.require_fit(str(path), str(clip), 1)
    paths = (*map(str, there), str(clip))
    return Source(reader=f"{__name__}:read_ends", paths=paths, values=values, options=ends), tuple(sorted(ends))


def read_ends(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks of end diastole and end systole, [T,H,W]; a source names their frames, their files and the clip.

    Raises:
        DataError: if a file cannot be read.
    """
    *drawn, clip = source.paths
    files = dict(zip(source.options, drawn, strict=True))
    ends = (replace(source, reader="nifti", paths=(files[frame], clip), options=None) for frame in frames)
    return np.concatenate([read_masks(end, [0]) for end in ends])
