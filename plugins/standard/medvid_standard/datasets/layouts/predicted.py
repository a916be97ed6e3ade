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

The module `predicted_videos` finds the videos again, by their fingerprints. A mask file records that a model made it,
and the model's classes. *Legacy* masks, from early releases, record neither.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import DataError, join_truncated
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.remarks import Remark
from medvid_standard.datasets.clips import list_clips
from medvid_standard.datasets.folders import list_files, list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.layouts.predicted_videos import PredictionFolder, find_videos
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_pairing import find_labelled_frames, pair_masks_with_frames
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.mask_numbers import pair_by_frame_number
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.prediction_traces import are_numbered, are_predicted

LAYOUT = "what medvid-run predict wrote: a folder for each video, with masks/ and made.json"
_ONLY_IMAGES_NOTE = Remark(
    "note",
    "Only the files in masks/ are read: to train on corrections made in an annotation tool, put its export beside the "
    "videos, and train on their folder.",
)
_LEGACY_MASKS_WARNING = (
    "An earlier release predicted the masks, so manual corrections cannot be detected: all count as model-labelled."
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
    videos = find_videos(root, predictions, config.videos)
    if predictions and not videos:
        location = f"in {config.videos}" if config.videos else "beside it"
        raise DataError(
            f"The videos of the {counted(len(predictions), 'prediction')} in {root} were not found {location}: "
            f"{join_truncated([prediction.case_id for prediction in predictions])}. Name what was given to predict "
            "with dataset.videos=PATH; converted copies do not count."
        )
    mask_paths = {prediction.case_id: list_files(prediction.folder / "masks", SUFFIXES) for prediction in predictions}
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


def _read_prediction(folder: Path) -> PredictionFolder:
    table_path = folder / "prediction.csv"
    rows = list(read_rows(table_path)) if table_path.is_file() else []
    first_row = rows[0] if rows else {}
    classes = tuple(column.removeprefix("pixels/") for column in first_row if column.startswith("pixels/"))
    fingerprint = str(read_json(folder / "made.json").get("video", ""))
    return PredictionFolder(folder, first_row.get("case_id") or folder.name, fingerprint, classes)


def _apply_default_classes(config: PredictedConfig, foreground_classes: tuple[str, ...]) -> PredictedConfig:
    """Return the settings with these classes, unless there are none or the user has defined the classes."""
    if not foreground_classes or config.classes or config.mask_nonzero:
        return config
    is_binary = len(foreground_classes) == 1
    return replace(config, classes=foreground_classes if is_binary else ("background", *foreground_classes))


def _make_case(
    prediction: PredictionFolder, video: Case, mask_paths: Sequence[Path], mask_plan: MaskPlan, is_legacy: bool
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
