"""Read the output folder of ``predict`` as a data set, in order to train on predicted or corrected masks.

```text
videos/a.mp4                the input of predict
predictions/                the root of this data set
    paths.csv               optional: case id → path of its video
    a/masks/*.png           pseudo-labels, unless they were corrected by hand since
    a/made.json             "video": the fingerprint of a.mp4
    a/prediction.csv        the case id, and a column pixels/<class> for each foreground class
```

The result is a case ``a`` with the frames of ``a.mp4`` and the masks in ``a/masks``.

The main task is to find the videos again. A prediction does not store the path of its video, which may identify a
patient, but a *fingerprint*: a hash of the content. So candidate videos are listed, and their fingerprints compared.
Candidates come from the setting ``dataset.videos``. Without it, they come from ``paths.csv``, or are looked up by
name in the folders next to the predictions.
"""

import glob
import re
from collections.abc import Iterator, Sequence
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
    "only the files in masks/ are read: to train on corrections made in an annotation tool, put its export beside "
    "the videos, and train on their folder",
)
_LEGACY_MASKS_WARNING = (
    "an earlier release predicted the masks, so manual corrections cannot be detected: all count as model-labelled"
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
    """The description of the prediction for one video. The fingerprint is empty if none was stored."""

    folder: Path
    case_id: str
    fingerprint: str
    foreground_classes: tuple[str, ...]


def can_read(root: Path) -> bool:
    """Return whether the folder holds predicted masks, and no videos or table of its own."""
    if not root.is_dir():
        return False
    folders = [folder for folder in list_folders(root) if not folder.name.startswith("_")]
    if not all((folder / "made.json").is_file() or is_healthy(folder.name) for folder in folders):
        return False
    if not any((folder / "masks").is_dir() for folder in folders):
        return False
    return not find_manifests(root) and not list_clips(root, volumes=True)


# Ignore the model that is being evaluated, if any: the predictions define their own classes, and their videos must be
# listed in the same way whichever model is used.
@NewData.read_as(None)
def index(root: Path | None, config: PredictedConfig) -> Index:
    """List a case for each prediction whose video is found. The case has the patient and the split of its video.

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
            f"{join_truncated([prediction.case_id for prediction in predictions])}. Name what was given to predict "
            "with dataset.videos=PATH; converted copies do not count."
        )
    mask_paths = {prediction.case_id: list_files(prediction.folder / "masks", SUFFIXES) for prediction in predictions}
    # Mask files record that a model made them, and its classes. *Legacy* masks, from early releases, record neither.
    legacy_classes = {
        prediction.case_id: prediction.foreground_classes
        for prediction in predictions
        if mask_paths[prediction.case_id] and not are_predicted(mask_paths[prediction.case_id])
    }
    config = _apply_default_classes(config, next(iter(legacy_classes.values()), ()))
    mask_plan = make_mask_plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    for prediction in predictions:
        case_id = prediction.case_id
        if case_id not in videos:
            listing.skipped[case_id] = "its video was not found: name the videos with dataset.videos=PATH"
        elif not mask_paths[case_id]:
            listing.skip_unannotated(case_id, "it has no mask")
        else:
            is_legacy = case_id in legacy_classes
            cases.append(_make_case(prediction, videos[case_id], mask_paths[case_id], mask_plan, is_legacy))
    if not any(case.split == "train" for case in cases):  # as when only a test set was predicted
        cases = [replace(case, split=None) for case in cases]
    has_annotation_tool_files = any(list_files(prediction.folder, (".xml", ".nrrd")) for prediction in predictions)
    if has_annotation_tool_files:
        listing.notes.append(_ONLY_IMAGES_NOTE)
    return index_with_masks(listing, cases, mask_plan, config)


def _read_prediction(folder: Path) -> _Prediction:
    table_path = folder / "prediction.csv"
    rows = list(read_rows(table_path)) if table_path.is_file() else []
    first_row = rows[0] if rows else {}
    classes = tuple(column.removeprefix("pixels/") for column in first_row if column.startswith("pixels/"))
    fingerprint = str(read_json(folder / "made.json").get("video", ""))
    return _Prediction(folder, first_row.get("case_id") or folder.name, fingerprint, classes)


def _apply_default_classes(config: PredictedConfig, foreground_classes: tuple[str, ...]) -> PredictedConfig:
    """Return the settings with these classes, unless there are none or the user has defined the classes."""
    if not foreground_classes or config.classes or config.mask_nonzero:
        return config
    is_binary = len(foreground_classes) == 1
    return replace(config, classes=foreground_classes if is_binary else ("background", *foreground_classes))


def _make_case(
    prediction: _Prediction, video: Case, mask_paths: Sequence[Path], mask_plan: MaskPlan, is_legacy: bool
) -> Case:
    """Return a video with its predicted masks, and without any annotation of its own."""
    mask_per_frame = _pair_masks(video, mask_paths, prediction.folder)
    mask_source = mask_plan.source("frames", mask_per_frame)
    has_patient = video.group_id != video.case_id
    case = replace(
        drop_masks(video),
        case_id=prediction.case_id,
        group_id=video.group_id if has_patient else prediction.case_id,
        targets={},
        frame_targets={},
        points={},
        labelled=find_labelled_frames(mask_per_frame),
    )
    if is_legacy:  # corrected masks cannot be distinguished from predicted ones, so all count as predicted
        if len(mask_plan.classes) == 1:
            mask_source = replace(mask_source, values=(), nonzero=True)
        frames_with_mask = tuple(frame for frame, path in enumerate(mask_per_frame) if path)
        case = replace(case, model_labelled=frames_with_mask, notes=(*case.notes, _LEGACY_MASKS_WARNING))
    return replace(case, streams={**case.streams, "mask": mask_source})


def _pair_masks(video: Case, mask_paths: Sequence[Path], prediction_folder: Path) -> tuple[str, ...]:
    """Return the path of each frame's mask, or "". Masks are named after the frames' image files, or by frame index."""
    source = video.streams["video"]
    image_paths = [Path(path) for path in source.paths] if source.reader == "frames" else []
    has_unique_image_names = len({path.stem.lower() for path in image_paths}) == video.frames
    if has_unique_image_names and not are_numbered(mask_paths[0], video.frames):
        return pair_masks_with_frames(image_paths, mask_paths, str(prediction_folder / "masks"), sparse=True)
    mask_per_frame, _ = pair_by_frame_number(mask_paths, video.frames, prediction_folder, sparse=True, first=0)
    return mask_per_frame


def _find_videos(root: Path, predictions: Sequence[_Prediction], videos_setting: str) -> dict[str, Case]:
    """Return, by case id, the video of each prediction whose video can be found."""
    matcher = _VideoMatcher(predictions)
    if videos_setting:
        matcher.search(_resolve_videos_path(root, videos_setting))
    else:
        _search_nearby(root, matcher)
    return matcher.videos


class _VideoMatcher:
    """A search for the videos of predictions, by fingerprint.

    Attributes:
        predictions: the predictions whose videos are wanted.
        videos: case id of a prediction → its video, for those found so far.
    """

    def __init__(self, predictions: Sequence[_Prediction]) -> None:
        self.predictions = predictions
        self.videos: dict[str, Case] = {}

    @property
    def is_complete(self) -> bool:
        """Whether every prediction has its video."""
        return len(self.videos) == len(self.predictions)

    def search(self, path: Path, ignored_errors: tuple[type[Exception], ...] = ()) -> None:
        """Compare the videos at a path with the predictions, until all are found. See `_list_candidate_videos`."""
        for candidates in _list_candidate_videos(path, ignored_errors):
            self._match(candidates)
            if self.is_complete:
                return

    def _match(self, candidates: Sequence[Case]) -> None:
        """Give each prediction the candidate with its fingerprint. Among copies, the one with its id is preferred."""
        by_fingerprint: dict[str, list[Case]] = {}
        for candidate in candidates:
            by_fingerprint.setdefault(video_fingerprint(candidate), []).append(candidate)
        for prediction in self.predictions:
            copies = by_fingerprint.get(prediction.fingerprint)
            if prediction.fingerprint and copies:
                video = next((copy for copy in copies if copy.case_id == prediction.case_id), copies[0])
                self.videos.setdefault(prediction.case_id, video)


def _resolve_videos_path(root: Path, videos_setting: str) -> Path:
    """Return the path of ``dataset.videos``, which may also be relative to the folder that holds the predictions."""
    setting_path = Path(videos_setting).expanduser()
    location = next((path for path in (setting_path, root.parent / setting_path) if path.exists()), None)
    if location is None or location.resolve() == root.resolve():
        raise DataError(f"dataset.videos={videos_setting} names no videos. Give the path that was given to predict.")
    return location.resolve()


def _list_candidate_videos(path: Path, ignored_errors: tuple[type[Exception], ...]) -> Iterator[Sequence[Case]]:
    """Yield one list of videos for each way in which ``predict`` may have read a path, until an error is ignored.

    A fingerprint depends on how files were grouped into videos, so each grouping must be tried. Earlier releases
    never divided a folder of frames into several recordings, which `keep_folders` reproduces.
    """
    with suppress(*ignored_errors):
        yield from _list_with_each_layout(path)
        with keep_folders():
            undivided_listings = list(_list_with_each_layout(path))
        yield from undivided_listings


def _list_with_each_layout(path: Path) -> Iterator[Sequence[Case]]:
    """Yield the videos at a path as each matching data set lists them, and then as plain videos and as stills."""
    for spec in find_matching_datasets(registry(), path):
        is_this_layout = spec.index == f"{__name__}:index"
        if not is_this_layout:
            with suppress(ConfigError, DataError):
                _, root, config = resolve_dataset_config(registry(), str(path), [f"dataset={spec.name}"])
                list_cases = resolve(spec.unlabelled or spec.index)
                yield list_cases(root, config).cases
    nested_options = (False, True) if path.is_dir() else (False,)
    for nested in nested_options:
        with suppress(DataError):
            yield list_videos_at(path, nested).cases
            yield list_videos_at(path, nested, divide=lambda media: divide_stills(media, path, stills=True)).cases


def _search_nearby(root: Path, matcher: _VideoMatcher) -> None:
    """Let the matcher search the likely paths of each prediction's video, until that video is found."""
    table_path = root / "paths.csv"
    rows = read_rows(table_path) if table_path.is_file() else ()
    recorded_paths = {row.get("case_id"): row.get("path") or "" for row in rows}
    parent = root.resolve().parent
    siblings = [folder for folder in list_folders(parent) if folder != root.resolve()]
    searched_paths: set[Path] = set()
    for prediction in matcher.predictions:
        if recorded_path := recorded_paths.get(prediction.case_id):
            likely_paths = _list_enclosing_folders(recorded_path)
        else:
            likely_paths = _find_by_name(prediction.case_id, parent, siblings)
        for path in likely_paths:
            if prediction.case_id in matcher.videos:
                break
            if path not in searched_paths:
                searched_paths.add(path)
                matcher.search(path, ignored_errors=(OSError,))
            if matcher.is_complete:
                return


def _list_enclosing_folders(recorded_path: str) -> Iterator[Path]:
    """Yield the two folders above an entry of ``paths.csv``, if it exists. A DICOM cine may span several folders."""
    file = Path(recorded_path)
    if not file.exists():  # the entry may end with the label of a cine: "scan.dcm (slice-03)"
        file = Path(re.sub(r" \([^()]*\)$", "", recorded_path))
    if file.exists():
        yield file.parent
        yield file.parent.parent


def _find_by_name(case_id: str, parent: Path, siblings: Sequence[Path]) -> Iterator[Path]:
    """Yield the paths next to the predictions that may hold a video, judging by the start of its case id.

    For the id ``a/b``, these are each sibling folder that contains ``a`` or ``a.*``, and then ``a`` and ``a.*`` in
    the parent folder itself.
    """
    first_component = next(iter(PurePosixPath(case_id).parts), "")
    if first_component in ("", "/", ".."):
        return
    pattern = glob.escape(first_component)
    for folder in (*siblings, parent):
        with suppress(OSError):  # we may lack the permission to read a sibling
            matches = [*folder.glob(pattern), *folder.glob(f"{pattern}.*")]
            if folder == parent:
                yield from matches
            elif matches:
                yield folder
