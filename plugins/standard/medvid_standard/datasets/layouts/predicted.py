"""The output folder of ``predict`` as a data set. Masks are pseudo-labels, unless they were corrected by hand since.

Predictions do not store the paths of their videos, since a path may identify a patient. They store a fingerprint of the
content instead. The videos are searched for at ``dataset.videos`` if that is set. Otherwise they are searched for at
the paths in ``paths.csv``, or by name in the folders next to the predictions.
"""

import glob
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid.cohort.recordings import video_fingerprint
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry
from medvid_core.remarks import Remark
from medvid_core.specs import resolve
from medvid_standard.datasets.clips import list_clips
from medvid_standard.datasets.folders import (
    find_labelled_frames,
    list_files,
    list_folders,
    pair_masks_with_frames,
    require_folder,
)
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.mask_numbers import pair_by_frame_number
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.model_masks import are_numbered, are_predicted
from medvid_standard.datasets.stills import divide_stills

LAYOUT = "what medvid-run predict wrote: a folder for each video, with masks/ and made.json"
_ONLY_IMAGES_NOTE = Remark(
    "note",
    "only the files in masks/ are read: to learn from corrections made in an annotation tool, put its export beside "
    "the videos, and train on their folder",
)
_UNRECORDED_WARNING = (
    "an earlier release predicted the masks, so corrections cannot be told: all count as model-labelled"
)


@dataclass(frozen=True, kw_only=True)
class PredictedConfig(MaskConfig):
    """The classes are the model's, and frames whose mask was deleted are unlabelled. See `MaskConfig`.

    Attributes:
        videos: the videos that were given to ``predict``, or a copy of them. If empty, they are searched for next to
            the predictions.
    """

    videos: str = ""

    OF_FOLDER = frozenset(("videos", "mask_sparse", "mask_empty"))


class _Prediction(NamedTuple):
    """The prediction for one video: its folder, case id, video fingerprint, and the model's foreground classes."""

    folder: Path
    name: str
    video: str
    objects: tuple[str, ...]


def can_read(root: Path) -> bool:
    """Return whether the folder holds predicted masks, and no videos or table of its own."""
    if not root.is_dir():
        return False
    folders = [folder for folder in list_folders(root) if not folder.name.startswith("_")]
    if not all((folder / "made.json").is_file() or is_healthy(folder.name) for folder in folders):
        return False
    return any((folder / "masks").is_dir() for folder in folders) and not (
        find_manifests(root) or list_clips(root, True)
    )


@NewData.read_as(None)  # the predictions name their classes, and their videos are found as before
def index(root: Path | None, config: PredictedConfig) -> Index:
    """List the predictions whose videos are found. Patients are those of the videos.

    Raises:
        DataError: there are no predicted masks, no video is found, or masks do not match their frames.
        ConfigError: class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    predictions = [_read_prediction(folder) for folder in list_folders(root) if (folder / "masks").is_dir()]
    videos = _find_videos(root, predictions, config.videos)
    if predictions and not videos:
        location = f"in {config.videos}" if config.videos else "beside it"
        raise DataError(
            f"The videos of the {counted(len(predictions), 'prediction')} in {root} were not found {location}: "
            f"{join_truncated([prediction.name for prediction in predictions])}. Name what was given to predict with "
            "dataset.videos=PATH; converted copies do not count."
        )
    files = {prediction.name: list_files(prediction.folder / "masks", SUFFIXES) for prediction in predictions}
    # The masks of early releases do not record that a model made them. Their classes come from prediction.csv.
    unrecorded = {
        prediction.name: prediction.objects
        for prediction in predictions
        if files[prediction.name] and not are_predicted(files[prediction.name])
    }
    objects = next(iter(unrecorded.values()), ())
    if objects and not (config.classes or config.mask_nonzero):
        config = replace(config, classes=objects if len(objects) == 1 else ("background", *objects))
    mask_plan = make_mask_plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    for prediction in predictions:
        if prediction.name not in videos:
            listing.skipped[prediction.name] = "its video was not found: name the videos with dataset.videos=PATH"
        elif not files[prediction.name]:
            listing.skip_unannotated(prediction.name, "it has no mask")
        else:
            cases.append(
                _make_case(
                    prediction,
                    videos[prediction.name],
                    files[prediction.name],
                    mask_plan,
                    prediction.name in unrecorded,
                )
            )
    if not any(case.split == "train" for case in cases):  # as when only a test set was predicted
        cases = [replace(case, split=None) for case in cases]
    if any(list_files(prediction.folder, (".xml", ".nrrd")) for prediction in predictions):
        listing.notes.append(_ONLY_IMAGES_NOTE)
    return index_with_masks(listing, cases, mask_plan, config)


def _read_prediction(folder: Path) -> _Prediction:
    table = folder / "prediction.csv"
    row = next(iter(list(read_rows(table))), {}) if table.is_file() else {}
    objects = tuple(column.removeprefix("pixels/") for column in row if column.startswith("pixels/"))
    video = str(read_json(folder / "made.json").get("video", ""))
    return _Prediction(folder, row.get("case_id") or folder.name, video, objects)


def _make_case(
    prediction: _Prediction, video: Case, files: Sequence[Path], mask_plan: MaskPlan, is_unrecorded: bool
) -> Case:
    """Return a video with its predicted masks, and without any annotation of its own."""
    frames = video.streams["video"]
    names = [Path(path) for path in frames.paths] if frames.reader == "frames" else []
    if len({path.stem.lower() for path in names}) == video.frames and not are_numbered(files[0], video.frames):
        paths = pair_masks_with_frames(names, files, str(prediction.folder / "masks"), sparse=True)
    else:
        paths, _ = pair_by_frame_number(files, video.frames, prediction.folder, sparse=True, first=0)
    source = mask_plan.source("frames", paths)
    case = replace(
        drop_masks(video),
        case_id=prediction.name,
        group_id=prediction.name if video.group_id == video.case_id else video.group_id,
        targets={},
        frame_targets={},
        points={},
        labelled=find_labelled_frames(paths),
    )
    if is_unrecorded:
        source = replace(source, values=(), nonzero=True) if len(mask_plan.classes) == 1 else source
        by_model = tuple(frame for frame, path in enumerate(paths) if path)
        case = replace(case, model_labelled=by_model, notes=(*case.notes, _UNRECORDED_WARNING))
    return replace(case, streams={**case.streams, "mask": source})


def _find_videos(root: Path, predictions: Sequence[_Prediction], videos_setting: str) -> dict[str, Case]:
    """Return, by case id, the video of each prediction that has one."""
    videos: dict[str, Case] = {}
    if videos_setting:
        candidates = _list_videos_at(_resolve_videos_path(root, videos_setting))
    else:
        candidates = _search_nearby(root, predictions, videos)
    for cases in candidates:
        by_content: dict[str, list[Case]] = {}
        for case in cases:
            by_content.setdefault(video_fingerprint(case), []).append(case)
        for prediction in predictions:
            matches = by_content.get(prediction.video)
            if prediction.name not in videos and prediction.video and matches:
                videos[prediction.name] = next(
                    (case for case in matches if case.case_id == prediction.name), matches[0]
                )
        if len(videos) == len(predictions):
            break
    return videos


def _resolve_videos_path(root: Path, videos_setting: str) -> Path:
    """Return the path of ``dataset.videos``, which may also be relative to the folder that holds the predictions."""
    setting_path = Path(videos_setting).expanduser()
    location = next((path for path in (setting_path, root.parent / setting_path) if path.exists()), None)
    if location is None or location.resolve() == root.resolve():
        raise DataError(f"dataset.videos={videos_setting} names no videos. Give the path that was given to predict.")
    return location.resolve()


def _list_videos_at(path: Path) -> Iterator[Sequence[Case]]:
    """Yield the videos at a path in each way that ``predict`` may have read them, also in earlier releases."""
    yield from _list_in_each_way(path)
    with keep_folders():
        undivided = list(_list_in_each_way(path))
    yield from undivided


def _list_in_each_way(path: Path) -> Iterator[Sequence[Case]]:
    """Yield the videos at a path as each matching layout lists them, and then as loose files."""
    for spec in find_matching_datasets(registry(), path):
        if spec.index != f"{__name__}:index":
            with suppress(ConfigError, DataError):
                _, root, config = resolve_dataset_config(registry(), str(path), [f"dataset={spec.name}"])
                yield resolve(spec.unlabelled or spec.index)(root, config).cases
    for nested in (False, True) if path.is_dir() else (False,):
        with suppress(DataError):
            yield list_videos_at(path, nested).cases
            yield list_videos_at(path, nested, divide=lambda media: divide_stills(media, path, stills=True)).cases


def _search_nearby(
    root: Path, predictions: Sequence[_Prediction], located: Mapping[str, Case]
) -> Iterator[Sequence[Case]]:
    """Yield the videos at each candidate path of each prediction.

    The caller adds to ``located`` while it iterates, which ends the search for those predictions.
    """
    table = root / "paths.csv"
    parent = root.resolve().parent
    recorded_paths = {row.get("case_id"): row.get("path") or "" for row in read_rows(table)} if table.is_file() else {}
    siblings = [folder for folder in list_folders(parent) if folder != root.resolve()]
    visited: set[Path] = set()
    for prediction in predictions:
        for path in _list_candidate_paths(prediction.name, recorded_paths.get(prediction.name, ""), parent, siblings):
            if prediction.name in located:
                break
            if path not in visited:
                visited.add(path)
                with suppress(OSError):
                    yield from _list_videos_at(path)


def _list_candidate_paths(name: str, recorded_path: str, parent: Path, siblings: Sequence[Path]) -> Iterator[Path]:
    """Yield the files and folders that may hold a video, given its case id and its entry in ``paths.csv``."""
    if recorded_path:
        # The entry may end with the label of a cine, in parentheses.
        file = Path(recorded_path if Path(recorded_path).exists() else re.sub(r" \([^()]*\)$", "", recorded_path))
        if file.exists():
            yield file.parent
            yield file.parent.parent  # a cine may span several folders
        return
    first_component = next(iter(PurePosixPath(name).parts), "")
    if first_component in ("", "/", ".."):
        return
    pattern = glob.escape(first_component)
    for folder in (*siblings, parent):
        with suppress(OSError):  # we may lack the permission to read a sibling
            matches = [*folder.glob(pattern), *folder.glob(f"{pattern}.*")]
            if matches:
                yield from matches if folder == parent else [folder]
