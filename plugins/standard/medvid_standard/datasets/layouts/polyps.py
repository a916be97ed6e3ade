"""The layouts of polyp videos: those of PNS-Net and Vivim (CVC-300, CVC-612, ASU-Mayo, Kvasir), and SUN-SEG.

Frames are in folders ``Frame``, masks in ``GT`` next to them, nested in one of two orders:

| order | as in |
| --- | --- |
| ``<video>/Frame/*.jpg`` with ``<video>/GT/*.png`` | ``Train/<video>`` of Vivim |
| ``Frame/<video>/*.jpg`` with ``GT/<video>/*.png`` | ``CVC-ClinicDB-612-Test``, ``CVC-ColonDB-300``, SUN-SEG |

Folders with the word ``Train`` in their name are for training. If there are any, everything else is for testing.

Two downloads need special handling:

- PNS-Net's folder ``IVPS-TrainSet`` holds single images: the stills of Kvasir, whose names begin with K, and copies of
  the frames of the training videos. The copies are excluded if those videos are there too.
- SUN-SEG names its clips ``case3_1``, ``case3_2`` and so on, after their polyp. Its test folders each contain ``Seen``,
  with further clips of the polyps used in training, and ``Unseen``. ``dataset.seen`` chooses one of the two.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

from medvid.faults import collect_data_errors
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.mask_pairing import pair_with_folder
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.same_name_patients import find_hospital

LAYOUT = "<video>/Frame/*.jpg with <video>/GT/*.png, or Frame/<video>/*.jpg with GT/<video>/*.png"
_PROBE_DEPTH = 4
_MAX_DEPTH = 7
_MAX_PROBED_FOLDERS = 20
_WEAK_LABEL_FILES = dict.fromkeys(("*Edge/*", "*Polygon/*", "*Scribble/*"), "the masks are those in GT")
_TRAINING = re.compile(r"(^|[-_ /])train", re.IGNORECASE)  # fits TrainDataset and IVPS-TrainSet
_SUN_CLIP = re.compile(r"case(?P<polyp>\d+)(_\d+)?", re.IGNORECASE)
_STILLS_FOLDER = re.compile(r"kvasir|IVPS-TrainSet$", re.IGNORECASE)
_COPIED_FRAME = re.compile(r"IVPS-TrainSet/[^K][^/]*$", re.IGNORECASE)  # any image there that is not Kvasir's


@dataclass(frozen=True, kw_only=True)
class PolypsConfig(MaskConfig):
    """Masks are 0 and 255, or any grey: anything not black is the polyp.

    Attributes:
        seen: test on SUN-SEG's clips of polyps that also occur in training, rather than on its clips of new polyps.
            Every clip then counts as a separate patient, so the result says nothing about new patients.
    """

    classes: tuple[str, ...] = ("polyp",)
    mask_nonzero: bool = True
    seen: bool = False


@dataclass(frozen=True)
class _Video:
    """One folder of frames, its folder of masks, and its name as a path relative to the root."""

    frames: Path
    masks: Path
    name: Path


def can_read(root: Path) -> bool:
    """Return whether a pair of folders ``Frame`` and ``GT`` exists; of many folders, only the first are searched."""
    return root.is_dir() and next(_find_pair_folders(root, _PROBE_DEPTH, _MAX_PROBED_FOLDERS), None) is not None


def _find_pair_folders(folder: Path, depth: int, max_subfolders: int | None = None) -> Iterator[Path]:
    """Yield the folders that contain ``GT`` and ``Frame``, or SUN-SEG's annotations without their frames."""
    if (folder / "GT").is_dir() and ((folder / "Frame").is_dir() or (folder / "Scribble").is_dir()):
        yield folder
    elif depth:
        for subfolder in list_folders(folder)[:max_subfolders]:
            yield from _find_pair_folders(subfolder, depth - 1, max_subfolders)


def index(root: Path | None, config: PolypsConfig) -> Index:
    """List the cases; no file is opened.

    The group of a SUN-SEG clip is its polyp (``case3_1`` and ``case3_2`` show the same one), else the case.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    mask_plan = make_mask_plan(config)
    videos = [video for folder in _find_pair_folders(root, _MAX_DEPTH) for video in _list_videos(folder, root)]
    has_fixed_split = any(_TRAINING.search(video.name.as_posix()) for video in videos)
    listing = Listing(root, LAYOUT, unread_files=dict(_WEAK_LABEL_FILES))
    unwanted_subset = "unseen" if config.seen else "seen"
    cases: list[Case] = []
    with collect_data_errors() as checked:
        for video in videos:
            name = video.name.as_posix()
            if unwanted_subset in (component.lower() for component in video.name.parts):
                negation = "not " if config.seen else ""
                listing.excluded[name] = f"the polyps were {negation}used in training"
                continue
            frames = listing.list_frames(name, video.frames, video.masks)
            if not frames:
                continue
            split = None
            if has_fixed_split:
                split = "train" if _TRAINING.search(name) else "test"
            with checked():
                video_cases = _make_cases(video, frames, split, mask_plan)
                cases += [_assign_group(case, is_each_clip_a_patient=config.seen) for case in video_cases]
    listing.excluded |= dict.fromkeys(_find_repeated_stills(cases), "they repeat the frames of the training videos")
    wanted_cases = [case for case in cases if case.case_id not in listing.excluded]
    return index_with_masks(listing, wanted_cases, mask_plan, config)


def _find_repeated_stills(cases: list[Case]) -> list[str]:
    """Return the ids of the stills in ``IVPS-TrainSet`` that are video frames, if the training videos are there too."""
    training_videos = (case for case in cases if case.split == "train" and case.frames > 1)
    has_source_videos = any(not _SUN_CLIP.search(video.case_id) for video in training_videos)  # SUN-SEG is not copied
    if not has_source_videos:
        return []
    return [case.case_id for case in cases if _COPIED_FRAME.search(case.case_id)]


def _list_videos(folder: Path, root: Path) -> list[_Video]:
    """List the videos in ``Frame``: one per subfolder, or the folder itself if it has no subfolders."""
    if not (folder / "Frame").is_dir():
        raise DataError(f"{folder} has no folder Frame. Add the SUN database's frames with SUN-SEG's reorganize.py.")
    subfolders = list_folders(folder / "Frame")
    if not subfolders:
        return [_Video(folder / "Frame", folder / "GT", folder.relative_to(root))]
    return [_Video(video, folder / "GT" / video.name, folder.relative_to(root) / video.name) for video in subfolders]


def _make_cases(video: _Video, frames: list[Path], split: str | None, mask_plan: MaskPlan) -> list[Case]:
    """Return one case for a video, or one per annotated image for a folder of stills."""
    name = video.name.as_posix() if video.name.parts else video.frames.parent.name
    paths = pair_with_folder(frames, video.masks)
    if _STILLS_FOLDER.search(name):
        annotated = [(frame, mask) for frame, mask in zip(frames, paths, strict=True) if mask]
        return [mask_plan.make_case(f"{name}/{frame.stem}", [frame], (mask,), split) for frame, mask in annotated]
    return [mask_plan.make_case(name, frames, paths, split)]


def _assign_group(case: Case, is_each_clip_a_patient: bool) -> Case:
    """Return the case with its subset of the data as metadata, and with its polyp or video as the group."""
    subset, _, name = case.case_id.rpartition("/")
    case = replace(case, metadata={"part": subset})
    sun_clip = _SUN_CLIP.fullmatch(name)
    if sun_clip and not is_each_clip_a_patient:
        polyp = f"case{sun_clip['polyp']}"
        hospital = find_hospital(PurePosixPath(subset))
        if hospital:  # each hospital numbers its own patients
            return replace(case, group_id=f"{hospital}/{polyp}", listed_group=polyp)
        return replace(case, group_id=polyp)
    if _COPIED_FRAME.search(case.case_id):
        source_video = case.case_id.rstrip("0123456789")  # the digits at the end are the number of the frame
        return replace(case, group_id=source_video)
    return case
