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

- ED is end diastole, ES end systole, and EF the ejection fraction.
- ED and ES of the ``cfg`` count frames from 1. Some clips run from end systole to end diastole.
- The single images ``…_ED.nii.gz`` and ``…_ES.nii.gz`` are frames of the clip and are not read.
- EF belongs to the patient, measured by the authors from both views: all cases of a patient share it.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_masks
from medvid_core.data.readers.formats import get_format_spec
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.echonet import EJECTION_FRACTION
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.mask_provenance import mark_nifti_predictions
from medvid_standard.datasets.tables import read_number
from medvid_standard.formats import nifti
from medvid_standard.tables import read_label_file

LAYOUT = "patient<number>/patient<number>_{2CH,4CH}_half_sequence.nii.gz with Info_{2CH,4CH}.cfg and …_gt.nii.gz"
VIEWS = ("2CH", "4CH")
MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo", "la"))

_EF_FORMULA_NOTE = (
    "The ejection fraction in the cfg files uses one long axis for both phases, and is about 8 points below that of "
    "the guideline formula, which medvid uses. The metric ejection-fraction-camus follows the files."
)
_PATIENT = re.compile(r"patient\d+", re.IGNORECASE)
_SPLITS = {"subgroup_training.txt": "train", "subgroup_validation.txt": "val", "subgroup_testing.txt": "test"}
_VOLUMES = {"lvedv": "edv_ml", "edv": "edv_ml", "lvesv": "esv_ml", "esv": "esv_ml"}
_METADATA_KEYS = {"sex": "sex", "age": "age", "imagequality": "image_quality", **_VOLUMES}
"""A key of a ``cfg`` file, in lower case → its name in the metadata of a case."""


@dataclass(frozen=True, kw_only=True)
class CAMUSConfig:
    """Which clips are used.

    Attributes:
        views: views to use: ``2CH``, ``4CH`` or both.
    """

    views: tuple[str, ...] = VIEWS


class _View(NamedTuple):
    """One view of one patient, and the names of its files. The examples are for ``patient0001`` and ``4CH``."""

    folder: Path
    name: str

    @property
    def patient(self) -> str:
        return self.folder.name

    @property
    def case_id(self) -> str:
        return f"{self.patient}/{self.name}"

    @property
    def stem(self) -> str:
        """The start of the names of its images: ``patient0001_4CH``."""
        return f"{self.patient}_{self.name}"

    @property
    def cfg_path(self) -> Path:
        return self.folder / f"Info_{self.name}.cfg"

    def find_nifti(self, ending: str) -> Path | None:
        """Return ``patient0001_4CH_<ending>.nii``, compressed or not; None if there is no such file."""
        paths = (self.folder / f"{self.stem}_{ending}{suffix}" for suffix in get_format_spec("nifti").suffixes)
        return next((path for path in paths if path.is_file()), None)


class _Masks(NamedTuple):
    """The masks of a clip. ``labelled_frames`` is None if all frames have one."""

    source: Source
    labelled_frames: tuple[int, ...] | None


def can_read(root: Path) -> bool:
    """Return whether a patient has a half sequence of a view."""
    return root.is_dir() and any(
        _View(folder, name).find_nifti("half_sequence") for folder in _list_patient_folders(root) for name in VIEWS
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
    splits = _read_splits(root)
    cases = []
    for view in _list_views(root, config):
        if not any(view.folder.glob(f"{view.stem}_*")):  # the patient lacks this view
            continue
        if not any(view.folder.glob(f"{view.stem}_*_gt.nii*")):
            listing.unannotated.add(view.case_id)
        with listing.skip_on_error(view.case_id):
            if splits and view.patient not in splits:
                raise DataError(f"the patient is in none of the lists {', '.join(_SPLITS)}")
            case = _read_annotated_case(view, splits.get(view.patient))
            cases.append(mark_nifti_predictions(case))
    outputs = [MASK] if any("mask" in case.streams for case in cases) else []
    if any(case.targets for case in cases):
        outputs.append(EJECTION_FRACTION)
        listing.notes.append(_EF_FORMULA_NOTE)
    listing.unread_files = _list_expected_unread_files(root, cases)
    return listing.make_index(add_healthy(cases, outputs, listing), outputs)


def _list_expected_unread_files(root: Path, cases: Sequence[Case]) -> dict[str, str]:
    """Return the files that are not read and need no report, each with an empty reason."""
    listed_stems = {case.case_id.replace("/", "_") for case in cases}
    all_stems = {f"{folder.name}_{view}" for folder in _list_patient_folders(root) for view in VIEWS}
    unlisted_stems = all_stems - listed_stems  # skipped, or not chosen
    single_frame_patterns = ("*CH_E[DS].nii*", "*CH_E[DS]_gt.nii*")  # the clips hold these frames too
    return dict.fromkeys((*unlisted_stems, *single_frame_patterns), "")


def unlabelled(root: Path | None, config: CAMUSConfig) -> Index:
    """List the clips of all views to predict on: masks, ``cfg`` and lists of the split may be missing.

    Raises:
        DataError: if the folder is missing, holds no usable clip, or a patient is in two of the lists.
        ConfigError: if a view is unknown.
    """
    root = require_folder(root, LAYOUT)
    other_views = (f"*_{view}_*" for view in VIEWS if view not in config.views)
    listing = Listing(root, LAYOUT, unread_files=dict.fromkeys(("*CH_E[DS].nii*", *other_views), ""))
    splits = _read_splits(root)
    cases = []
    for view in _list_views(root, config):
        if view.find_nifti("half_sequence"):
            with listing.skip_on_error(view.case_id):
                cases.append(_read_clip(view, splits.get(view.patient)))
    return listing.make_index(cases)


def _list_views(root: Path, config: CAMUSConfig) -> list[_View]:
    """Return the chosen views of all patients. Raises `ConfigError` for an unknown view."""
    for view in config.views:
        if view not in VIEWS:
            raise ConfigError(
                f"dataset.views={list(config.views)}: CAMUS has the views {' and '.join(VIEWS)}, not {view!r}."
                f"{did_you_mean(view, VIEWS)}"
            )
    return [_View(folder, view) for folder in _list_patient_folders(root) for view in config.views]


def _list_patient_folders(root: Path) -> Iterator[Path]:
    """Yield the patient folders, which are in the root or in ``database_nifti``."""
    parent = root / "database_nifti" if (root / "database_nifti").is_dir() else root
    return (folder for folder in list_folders(parent) if _PATIENT.fullmatch(folder.name))


def _read_splits(root: Path) -> dict[str, str]:
    """Return the split of each patient, from the ``subgroup_*.txt`` lists; empty without lists.

    Raises:
        DataError: if a patient is in two lists.
    """
    folders = [root, root / "database_split"]
    if root.name == "database_nifti":
        folders.append(root.parent / "database_split")
    splits: dict[str, str] = {}
    for name, split in _SPLITS.items():
        candidates = (folder / name for folder in folders)
        path = next(filter(Path.is_file, candidates), None)
        if path is None:
            continue
        for patient in read_label_file(path).split():
            if splits.setdefault(patient, split) != split:
                raise DataError(f"{path}: {patient} is in the list for {splits[patient]} too. Remove it from one.")
    return splits


def _read_clip(view: _View, split: str | None) -> Case:
    """Return a clip without its annotation, with the metadata of its ``cfg`` file if there is one.

    Raises:
        DataError: if the clip is missing or cannot be read.
    """
    path = view.find_nifti("half_sequence")
    if path is None:
        raise DataError(hint(view.folder.parent) or f"there is no {view.stem}_half_sequence.nii.gz")
    header = nifti.probe(str(path))
    entries = read_info(view.cfg_path) if view.cfg_path.is_file() else {}
    metadata = {_METADATA_KEYS[key]: value for key, value in entries.items() if key in _METADATA_KEYS and value}
    if "ed" in entries and "es" in entries:
        metadata["ed_frame"] = str(_parse_frame_index(entries, "ed", header.frames, view.cfg_path))
        metadata["es_frame"] = str(_parse_frame_index(entries, "es", header.frames, view.cfg_path))
    return header.case(
        case_id=view.case_id,
        group_id=view.patient,
        study_id=view.patient,
        streams={"video": Source(reader="nifti", paths=(str(path),))},
        split=split,
        fps=read_number(entries, "framerate", str(view.cfg_path)),
        view=view.name,
        metadata=metadata,
    )


def _read_annotated_case(view: _View, split: str | None) -> Case:
    """Return a clip with its masks and ejection fraction.

    Raises:
        DataError: if a file is missing, cannot be read, or does not belong to the others.
    """
    clip = _read_clip(view, split)
    cfg_path = view.cfg_path
    entries = read_info(cfg_path)
    ed = _parse_frame_index(entries, "ed", clip.frames, cfg_path)
    es = _parse_frame_index(entries, "es", clip.frames, cfg_path)
    if ed == es:
        raise DataError(f"{cfg_path}: ED and ES are the same frame, {ed + 1}")
    clip_path = Path(clip.streams["video"].paths[0])
    masks = _find_masks(view, clip_path, phase_frames=(ed, es))
    ef_text = entries.get("ef", entries.get("lvef", ""))
    ef = read_number({"EF": ef_text}, "EF", str(cfg_path))
    if ef is None and masks is None:
        raise DataError(f"there are no masks {view.stem}_…_gt.nii.gz, and {cfg_path.name} holds no EF")
    targets = {} if ef is None else {EJECTION_FRACTION.name: ef}
    if masks is None:
        return replace(clip, labelled=None, targets=targets)
    streams = {**clip.streams, "mask": masks.source}
    return replace(clip, streams=streams, labelled=masks.labelled_frames, targets=targets)


def read_info(path: Path) -> dict[str, str]:
    """Return the settings of an ``Info_*.cfg``, lines ``key: value`` or ``key = value``, keys in lower case.

    Raises:
        DataError: if the file is missing.
    """
    if not path.is_file():
        raise DataError(f"there is no {path.name}, which names the end-diastolic and end-systolic frames")
    pairs = [re.split("[:=]", line, maxsplit=1) for line in read_label_file(path).splitlines()]
    return {pair[0].strip().lower(): pair[1].strip() for pair in pairs if len(pair) == 2}


def _parse_frame_index(entries: dict[str, str], key: str, num_frames: int, path: Path) -> int:
    """Return the 0-based frame index of a ``cfg`` entry, which is 1-based.

    Raises:
        DataError: if the entry is missing, or not a frame of the clip.
    """
    text = entries.get(key, "")
    if not re.fullmatch("[0-9]{1,9}", text) or not 1 <= int(text) <= num_frames:
        raise DataError(f"{path}: {key.upper()} is {text!r}; it must be a frame of the clip, 1 to {num_frames}")
    return int(text) - 1


def _find_masks(view: _View, clip: Path, phase_frames: tuple[int, int]) -> _Masks | None:
    """Return the masks of all frames, or else those of ED and ES, whose indices are ``phase_frames``, or else None.

    Raises:
        DataError: if one of the two masks is missing, or they do not fit the clip.
    """
    label_values = tuple(range(len(MASK.classes)))
    sequence_masks = view.find_nifti("half_sequence_gt")
    if sequence_masks is not None:
        nifti.require_matching_mask(str(sequence_masks), str(clip), nifti.probe(str(clip)).frames)
        source = Source(reader="nifti", paths=(str(sequence_masks), str(clip)), values=label_values)
        return _Masks(source, labelled_frames=None)

    phase_files = {phase: view.find_nifti(f"{phase}_gt") for phase in ("ED", "ES")}
    existing = [path for path in phase_files.values() if path is not None]
    if not existing:
        return None
    if len(existing) == 1:
        missing = next(phase for phase, path in phase_files.items() if path is None)
        raise DataError(f"there is {existing[0].name}, but no {view.stem}_{missing}_gt.nii.gz")
    for path in existing:
        nifti.require_matching_mask(str(path), str(clip), 1)  # each holds one frame
    paths = (*map(str, existing), str(clip))
    source = Source(reader=f"{__name__}:read_ends", paths=paths, values=label_values, options=phase_frames)
    return _Masks(source, labelled_frames=tuple(sorted(phase_frames)))


def read_ends(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks of end diastole and end systole, [T,H,W].

    ``source.options`` holds the two frame indices, and ``source.paths`` their mask files, followed by the clip.

    Raises:
        DataError: if a file cannot be read.
    """
    *mask_files, clip = source.paths
    files = dict(zip(source.options, mask_files, strict=True))
    frame_sources = (replace(source, reader="nifti", paths=(files[frame], clip), options=None) for frame in frames)
    return np.concatenate([read_masks(frame_source, [0]) for frame_source in frame_sources])
