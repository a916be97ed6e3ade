"""The data set ``annotations``: videos, and the files that an annotation tool has exported for them.

For example, with an export of CVAT, Label Studio, labelme, COCO, 3D Slicer or DICOM SEG::

    data/
      scan1.mp4
      scan2.mp4
      annotations.xml
      cases.csv          optional: the patient of each video; DICOM files name theirs

`videos.read_annotated_videos` finds the annotations of each video. This module turns them into an `Index`: the cases
with their targets, and the outputs that a model needs for them. Outlines become masks (`outlines`), tags become labels
of videos or frames (`tags`), and single points become landmarks (`landmarks`). Masks and labels may occur together;
landmarks exclude both. Frames without annotations are unlabelled.

When a trained model is tested on a new folder, `NewData.get_current` describes that model. Its outputs and some
settings of its training run then guide how the folder is read.

A `Listing` is passed along and filled: it collects the notes for the user and the excluded videos, and makes the index.
"""

import itertools
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_standard.annotations import outlines
from medvid_standard.annotations.config import MASK_SETTINGS, TAG_SETTINGS, AnnotationsConfig
from medvid_standard.annotations.files import iter_candidate_files
from medvid_standard.annotations.landmarks import WHAT_LANDMARKS_ARE, add_landmarks, name_landmarks
from medvid_standard.annotations.tags import add_labels
from medvid_standard.annotations.video_annotation import BACKGROUND, VideoAnnotation
from medvid_standard.annotations.video_listing import find_video_folder, holds_annotations, list_videos
from medvid_standard.annotations.videos import AnnotatedVideo, read_annotated_videos
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.layouts import class_folders
from medvid_standard.datasets.layouts.deeplabcut import NUM_PSEUDO_PATIENTS, SINGLE_RECORDING_WARNING, build_image_cases
from medvid_standard.datasets.layouts.healthy import add_healthy
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.case_table import apply_case_row, read_cases
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.unused_settings import describe_unused

LAYOUT = "videos or folders of frames, and the files that an annotation tool has exported for them"

_MAX_FILES_TO_PROBE = 1000
"""How many files `can_read` opens, upper folders first. It is limited because it is called for every data folder."""
_NOT_ANNOTATED_REASON = "no frame is annotated"
_UNUSABLE_SPLITS_NOTE = (
    "The folders train, valid and test are no splits, since a video or patient lies in two of them or in none."
)
_UNTRACKED_CLASSES_NOTE = (
    "Frames with an interpolated outline count as showing no class that is drawn only on other frames ({}): if it is "
    "visible there, draw it as a track too, or set dataset.interpolated=false."
)


def can_read(root: Path) -> bool:
    """Whether this is an annotation file, or a folder with one that has neither a manifest nor class folders."""
    if root.is_file():
        return _has_annotations(root)
    if not root.is_dir() or find_manifests(root) or not _has_annotations(root):
        return False
    # healthy/ may be a class, or the videos without objects. Both layouts then accept it, so that the user chooses.
    is_ambiguous = (root / "healthy").is_dir() and not NewData.get_current()
    return is_ambiguous or not class_folders.can_read(root)


def _has_annotations(root: Path) -> bool:
    paths = [root] if root.is_file() else itertools.islice(iter_candidate_files(root), _MAX_FILES_TO_PROBE)
    for path in paths:
        with suppress(DataError):
            if holds_annotations(path):
                return True
    return False


def can_read_class_folders(root: Path) -> bool:
    """Whether a folder has the layout ``class-folders``, which is decided here because it competes with this one.

    To test a trained classifier, less is needed: a single class, or a single clip of each.
    """
    if class_folders.can_read(root):
        return True
    new_data = NewData.get_current()
    is_classifier = bool(new_data and new_data.outputs and not new_data.list_classes("segmentation"))
    return is_classifier and any(class_folders.count_clips(root)) and not _has_annotations(root)


def index_class_folders(root: Path | None, config: class_folders.ClassFoldersConfig) -> Index:
    """Index the layout ``class-folders``, with a note if there are annotation files: the folders may be patients."""
    class_index = class_folders.index(root, config)
    if not root or not _has_annotations(root):
        return class_index
    text = "The folders are taken for classes; to learn from the annotation files, set dataset=annotations."
    return replace(class_index, notes=(*class_index.notes, Remark("finding", text)))


def unlabelled(root: Path | None, config: AnnotationsConfig) -> Index:
    """List every video, without reading annotations. Raises a `DataError` if there is none."""
    root = _require_root(root)
    video_index = list_videos(root, config.stills)
    listing = Listing(root, LAYOUT, dict(video_index.skipped))
    cases = listing.divide(_assign_patients(video_index.cases, listing))
    return replace(video_index, cases=tuple(cases), skipped=listing.skipped)


def index(root: Path | None, config: AnnotationsConfig) -> Index:
    """List the videos that have outlines, tags or landmarks; all annotation files are read, and every video's header.

    The first of these that applies decides what is learnt:

    1. landmarks, if ``dataset.landmarks`` or the trained model asks for them;
    2. landmarks, if the files have several kinds of points and nothing else to learn;
    3. masks, labels, or both.

    Raises:
        DataError: if a file is damaged or does not fit its video, or nothing was outlined.
        ConfigError: if a setting does not fit the files.
    """
    root = _require_root(root)
    new_data = NewData.get_current()
    if new_data:
        config = _inherit_settings(root, config, new_data)
    if config.mask_empty not in ("", "absent", "unlabelled", "unlabeled"):
        raise ConfigError(f"dataset.mask_empty={config.mask_empty} must be absent or unlabelled.")
    if config.landmarks or (new_data and new_data.list_classes("points")):
        return _index_requested_landmarks(root, config)

    listing = _start_listing(root)
    videos = read_annotated_videos(listing, config)
    has_outlines = any(shape.is_outline for video in videos for shape in video.annotation.shapes)
    has_frames_marked_empty = any(not shapes for video in videos for shapes in video.annotation.frames.values())
    has_masks = has_outlines or has_frames_marked_empty
    videos, tag_outputs = _add_labels_if_usable(videos, config, listing, has_masks)

    has_trained_outputs = new_data and new_data.outputs
    may_be_landmarks = not (has_outlines or tag_outputs or config.classes or has_trained_outputs)
    if may_be_landmarks and (landmark_index := _index_guessed_landmarks(root, config)):
        return landmark_index

    return _index_masks_and_labels(videos, tag_outputs, config, listing, has_masks=has_masks)


def _index_masks_and_labels(
    videos: Sequence[AnnotatedVideo],
    tag_outputs: list[OutputSpec],
    config: AnnotationsConfig,
    listing: Listing,
    *,
    has_masks: bool,
) -> Index:
    """Return the index of videos that already have their labels, with masks from their outlines."""
    has_tags_only = bool(tag_outputs) and not has_masks
    class_by_label = {} if has_tags_only else outlines.choose_classes(videos, config, listing)
    classes = (BACKGROUND, *dict.fromkeys(class_by_label.values()))
    cases = _list_annotated_cases(videos, class_by_label, classes, config, listing)
    if not class_by_label:
        listing.notes += describe_unused(config, "masks", *MASK_SETTINGS)
        return listing.make_index(cases, tag_outputs)
    is_binary = len(classes) <= 2  # then the output has one channel, and none for the background
    mask_output = OutputSpec(name="mask", task="segmentation", classes=classes[1:] if is_binary else classes)
    cases = add_healthy(cases, [mask_output], listing)  # the videos of a folder healthy/, which show no object
    return listing.make_index(cases, [mask_output, *tag_outputs])


def _add_labels_if_usable(
    videos: list[AnnotatedVideo], config: AnnotationsConfig, listing: Listing, has_masks: bool
) -> tuple[list[AnnotatedVideo], list[OutputSpec]]:
    """Call `add_labels`. Beside masks, unusable tags get a note instead of an error, unless a setting requests them."""
    try:
        return add_labels(videos, config, listing.notes)
    except DataError as error:
        wants_tags = config.tags or config.labels or config.untagged
        if wants_tags or not has_masks:
            raise
        listing.notes.append(Remark("finding", f"The tags are ignored. {error}"))
        return videos, []


def _list_annotated_cases(
    videos: Sequence[AnnotatedVideo],
    class_by_label: dict[str, str],
    classes: tuple[str, ...],
    config: AnnotationsConfig,
    listing: Listing,
) -> list[Case]:
    """Return the cases that have masks or labels, and record the others in ``listing`` as unannotated.

    ``class_by_label`` maps each label that becomes a mask to its class, and is empty if no masks are made.
    """
    cases = []
    untracked_classes = []
    makes_masks = bool(class_by_label)
    cases_with_patients = _assign_patients([video.case for video in videos], listing)
    for video, case in zip(videos, cases_with_patients, strict=True):
        annotation = _select_outlines(video.annotation, class_by_label, config, is_still=case.is_still)
        has_labels = case.targets or case.frame_targets
        if makes_masks and annotation.outlined_frames:
            cases.append(outlines.add_masks(case, annotation, classes))
            untracked_classes += [f"{label} in {case.case_id}" for label in outlines.list_untracked_classes(annotation)]
        elif has_labels:
            frames_with_masks = () if makes_masks else None  # None if the data set has no masks at all
            cases.append(replace(case, labelled=frames_with_masks, notes=(*case.notes, *annotation.notes)))
        else:
            listing.excluded[case.case_id] = (
                "only boxes or clicks were drawn" if annotation.frames else _NOT_ANNOTATED_REASON
            )
            listing.unannotated.add(case.case_id)
    if untracked_classes:
        listing.notes.append(Remark("guess", _UNTRACKED_CLASSES_NOTE.format(join_truncated(untracked_classes))))
    return cases


def _select_outlines(
    annotation: VideoAnnotation, class_by_label: dict[str, str], config: AnnotationsConfig, *, is_still: bool
) -> VideoAnnotation:
    """Return an annotation with the shapes and frames of which masks are made."""
    selected = outlines.drop_incomplete_outlines(annotation, class_by_label)
    selected = outlines.select_shapes(selected, class_by_label, config)
    is_unannotated_still = is_still and not annotation.frames
    if is_unannotated_still and config.mask_empty == "absent":  # with this setting, it shows no object
        return replace(selected, frames=dict.fromkeys(selected.list_seen_frames(), ()))
    return selected


def _index_requested_landmarks(root: Path, config: AnnotationsConfig) -> Index:
    """Index the videos that have landmarks. Raises a `DataError` if there are none."""
    listing = _start_listing(root)
    videos = read_annotated_videos(listing, replace(config, landmarks=True))
    name_by_label = name_landmarks(videos, is_requested=True, notes=listing.notes)
    if not name_by_label:
        sentences = [f"The annotations of {root} have no landmarks.", *map(str, listing.notes), WHAT_LANDMARKS_ARE]
        raise DataError(" ".join(sentences))
    cases = _list_landmark_cases(videos, name_by_label, config, listing)
    return listing.make_index(cases, [_make_landmark_output(name_by_label)])


def _index_guessed_landmarks(root: Path, config: AnnotationsConfig) -> Index | None:
    """Read the files again, and index their points as landmarks; None if there are fewer than two kinds."""
    listing = _start_listing(root)
    videos = read_annotated_videos(listing, replace(config, landmarks=True))
    name_by_label = name_landmarks(videos, is_requested=False, notes=listing.notes)
    if len(name_by_label) < 2:  # a single point is probably a prompt for segmentation
        return None
    cases = _list_landmark_cases(videos, name_by_label, config, listing)
    listing.inform("The points are read as landmarks; if they mark objects, make masks with medvid-run annotate.")
    return listing.make_index(cases, [_make_landmark_output(name_by_label)])


def _make_landmark_output(name_by_label: dict[str, str]) -> OutputSpec:
    return OutputSpec(name="points", task="points", classes=tuple(name_by_label.values()))


def _list_landmark_cases(
    videos: Sequence[AnnotatedVideo], name_by_label: dict[str, str], config: AnnotationsConfig, listing: Listing
) -> list[Case]:
    """Return the cases that have landmarks, and record the others in ``listing`` as unannotated."""
    if config.classes:
        raise ConfigError("dataset.classes chooses masks, but these points are read as landmarks. Leave it out.")
    listing.notes += describe_unused(config, "masks or tags", *MASK_SETTINGS, *TAG_SETTINGS)
    all_cases = [add_landmarks(video, name_by_label, config.interpolated) for video in videos]
    all_cases = _assign_patients(all_cases, listing)
    listing.excluded |= {case.case_id: _NOT_ANNOTATED_REASON for case in all_cases if not case.points}
    listing.unannotated.update(listing.excluded)
    cases = [case for case in all_cases if case.points]
    return _split_single_recording(cases[0], listing) if len(cases) == 1 else cases


def _split_single_recording(case: Case, listing: Listing) -> list[Case]:
    """Split a folder of frames into blocks, each a case, so that some can be held out; other videos stay whole."""
    video = case.streams["video"]
    points = case.points["points"]
    if video.reader != "frames" or len(points) < NUM_PSEUDO_PATIENTS:
        return [case]
    listing.notes += [SINGLE_RECORDING_WARNING, *case.notes]
    points_by_image = {Path(video.paths[frame]): frame_points for frame, frame_points in points.items()}
    return build_image_cases(case.case_id, case.group_id, points_by_image, NUM_PSEUDO_PATIENTS)


def list_prompted_videos(root: Path, config: AnnotationsConfig, skipped: dict[str, str]) -> list[AnnotatedVideo]:
    """Return every video with the shapes that the settings select, including boxes and clicks. Raises as `index`."""
    listing = Listing(root.absolute(), LAYOUT, skipped)
    whole_videos = read_annotated_videos(listing, config)
    videos = [recording for video in whole_videos for recording in _divide_video(video, listing)]
    declared_labels = videos[0].annotation.classes if videos else ()
    requested_classes = outlines.map_requested_labels(config, declared_labels, used_labels=declared_labels)
    class_by_label = requested_classes or {label: label for label in declared_labels}
    classes = tuple(dict.fromkeys(class_by_label.values()))
    config = replace(config, interpolated=True)
    prompted_videos = []
    for video in videos:
        annotation = outlines.select_shapes(video.annotation, class_by_label, config)
        prompted_videos.append(replace(video, annotation=replace(annotation, classes=classes)))
    return prompted_videos


def _divide_video(video: AnnotatedVideo, listing: Listing) -> list[AnnotatedVideo]:
    """Split a folder of frames into its recordings, each with its shapes; other videos stay whole."""
    cases = listing.divide([video.case])
    if len(cases) == 1:
        return [video]
    frame_by_path = {path: frame for frame, path in enumerate(video.case.streams["video"].paths)}
    recordings = []
    for case in cases:
        frames = [frame_by_path[path] for path in case.streams["video"].paths]
        recordings.append(replace(video, case=case, annotation=video.annotation.select_frames(frames)))
    return recordings


def _require_root(root: Path | None) -> Path:
    return (root if root and root.is_file() else require_folder(root, LAYOUT)).absolute()


def _start_listing(root: Path) -> Listing:
    """Return a listing in which annotation files, and the images saved with them, are not reported as unused."""
    files = iter_candidate_files(root if root.is_dir() else root.parent)
    unreported_paths = [str(file).removesuffix(".json") for file in files]
    return Listing(root, LAYOUT, unread_files=dict.fromkeys(unreported_paths, ""))  # an empty reason is not shown


def _inherit_settings(root: Path, config: AnnotationsConfig, new_data: NewData) -> AnnotationsConfig:
    """Return the config with those settings of the training run that also apply to the new data."""
    run_settings = new_data.run_settings
    inherited_settings = []
    annotation_path = (root / run_settings.get("annotations", "")).resolve()
    if annotation_path.exists() and annotation_path.is_relative_to(root.resolve()):  # the new data have it too
        inherited_settings.append("annotations")
    if run_settings.get("mask_nonzero") and len(config.classes) < 2:
        inherited_settings.append("mask_nonzero")
    if run_settings.get("mask_empty") == "absent":
        inherited_settings.append("mask_empty")
    config = replace(config, **new_data.inherit(*inherited_settings))

    # mask_nonzero merges all labels into one class. If nothing names that class, it is the model's only one.
    model_classes = new_data.list_classes("segmentation")
    lacks_class_name = config.mask_nonzero and not config.classes and not new_data.mapped_names
    return replace(config, classes=model_classes) if lacks_class_name and len(model_classes) == 1 else config


def _assign_patients(cases: Sequence[Case], listing: Listing) -> list[Case]:
    """Apply ``cases.csv`` to the cases. Their splits are kept only if all have one and no patient is in two."""
    folder = listing.root if listing.root.is_dir() else find_video_folder(listing.root)
    table = read_cases(folder, [*(case.case_id for case in cases), *listing.skipped], listing.notes)
    assigned_cases = [apply_case_row(case, table.get(case.case_id, {})) for case in cases]
    splits = {case.split for case in assigned_cases}
    patients = {case.group_id for case in assigned_cases}
    has_patient_in_two_splits = len({(case.group_id, case.split) for case in assigned_cases}) > len(patients)
    has_complete_splits = "train" in splits and len(splits) > 1 and None not in splits
    if has_complete_splits and not has_patient_in_two_splits:
        return assigned_cases
    if len(splits) > 1:
        listing.notes.append(Remark("finding", _UNUSABLE_SPLITS_NOTE))
    return [replace(case, split=None) for case in assigned_cases]
