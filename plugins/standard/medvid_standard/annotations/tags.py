"""Convert tags to video labels and frame labels: CVAT's tags, labelme's flags, and Label Studio's choices.

A `Tag` is a class name on a whole video, or on a range of its frames. Some tools can tag frames only, so unless
``dataset.tags`` decides it, the kind of label is inferred:

- If each video has its tags on a single frame, or on nearly all frames, they are *video labels*: "benign" on frame 0
  labels the whole video. With at most one per video they make a classification output, else a multilabel one.
- Otherwise they are *frame labels*: "systole" on frames 0 to 9 and "diastole" on 10 to 29 label these frames.

A tag whose ``frames`` are None is on the whole video. Label Studio's labels of the *timeline* and of the sound track
are first converted to video frames, by `timelines`. `NewData.get_current` describes the trained model if one is being
tested on these videos, and is None in training.

Functions with a ``notes`` parameter append to it what they assumed, for the user.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.timelines import VIDEO_RATE, detect_player_rate, to_video_frames
from medvid_standard.annotations.video_annotation import Tag
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.folders import sort_class_names
from medvid_standard.datasets.manifest_parts.events.marks import (
    MAX_SLIP_FRAMES,
    EventMark,
    join_marks,
)
from medvid_standard.datasets.manifest_parts.events.outputs import label_frames
from medvid_standard.datasets.manifest_parts.events.unmarked import MIN_COMPLETE_FRACTION, MarkedVideo
from medvid_standard.datasets.unused_settings import describe_unused

_TAGS_LABEL_VIDEO = Remark(
    "note",
    "The tags of each video stand on one frame or on all, so they are the label of the video. For labels of frames, "
    "set dataset.tags=frames.",
)


def add_labels(
    videos: Sequence[AnnotatedVideo], config: AnnotationsConfig, notes: list[Note]
) -> tuple[list[AnnotatedVideo], list[OutputSpec]]:
    """Return the videos with targets from their tags, and the model outputs for them; none if there are no tags.

    Raises:
        ConfigError: a setting does not fit the tags. DataError: the tags give nothing to learn, or do not fit a video.
    """
    tag_names = sort_class_names({tag.label for video in videos for tag in video.annotation.tags})
    _check_settings(config, tag_names)
    if config.tags == "none" or not tag_names:
        unused_setting = "labels" if config.tags == "none" else "tags"
        notes += describe_unused(config, "tags", unused_setting, "untagged", "unmarked", "timeline_fps")
        return list(videos), []
    config = _inherit_labels(videos, config)
    names = config.labels or tag_names

    tags_by_video = _select_tags(videos, names, config, notes)
    if _should_label_videos(tags_by_video, videos, config, notes):
        tags_by_video = [[Tag(tag.label) for tag in tags] for tags in tags_by_video]  # without their frames

    cases, outputs = _label_videos([video.case for video in videos], tags_by_video, names)
    frame_labels = {tag.label for tags in tags_by_video for tag in tags if tag.frames is not None}
    if frame_labels:
        untagged_class = [config.untagged] if config.untagged else []
        tagged_classes = [name for name in names if name and name in frame_labels]
        classes = tuple(dict.fromkeys(untagged_class + tagged_classes))
        cases, frame_outputs = _label_frames(cases, tags_by_video, videos, classes, config, notes)
        outputs += frame_outputs
    else:
        notes += describe_unused(config, "tags of frames", "untagged", "unmarked")
    return [replace(video, case=case) for video, case in zip(videos, cases, strict=True)], outputs


def _check_settings(config: AnnotationsConfig, tag_names: Sequence[str]) -> None:
    """Raise a `ConfigError` if ``dataset.tags`` is invalid, or ``dataset.labels`` names a tag that does not exist."""
    if config.tags not in ("", "video", "frames", "none"):
        raise ConfigError(f"dataset.tags={config.tags} must be video, frames or none.")
    if unknown := [name for name in config.labels if name not in (*tag_names, config.untagged)]:
        raise ConfigError(
            f"dataset.labels: the files have no tag {unknown[0]!r}, but {join_truncated(tag_names, 20) or 'none'}."
            f"{did_you_mean(unknown[0], tag_names)}"
        )


def _inherit_labels(videos: Sequence[AnnotatedVideo], config: AnnotationsConfig) -> AnnotationsConfig:
    """When a trained model is tested, take ``dataset.labels`` from its run if a video mixes these tags with others.

    The other tags then describe something else, such as quality.
    """
    new_data = NewData.get_current()
    trained_labels = set(new_data.run_settings.get("labels", ())) if new_data else set()
    if not new_data or not trained_labels:
        return config
    for video in videos:
        labels = {tag.label for tag in video.annotation.tags}
        has_trained_label = not labels.isdisjoint(trained_labels)
        has_other_label = not labels.issubset(trained_labels)
        if has_trained_label and has_other_label:
            return replace(config, **new_data.inherit("labels"))
    return config


def _select_tags(
    videos: Sequence[AnnotatedVideo], names: Sequence[str], config: AnnotationsConfig, notes: list[Note]
) -> list[list[Tag]]:
    """Return the tags of each video that have one of these names, with their ranges in video frames."""
    has_timeline_labels = any(
        tag.counts_player_frames and tag.label in names for video in videos for tag in video.annotation.tags
    )
    is_rate_set = config.timeline_fps >= 0
    default_fps = VIDEO_RATE
    if not has_timeline_labels:
        notes += describe_unused(config, "timeline labels", "timeline_fps")
    elif not is_rate_set and config.tags != "video":
        default_fps = detect_player_rate(videos, notes)
    return [
        [to_video_frames(tag, video.case, config, default_fps) for tag in video.annotation.tags if tag.label in names]
        for video in videos
    ]


def _should_label_videos(
    tags_by_video: Sequence[Sequence[Tag]],
    videos: Sequence[AnnotatedVideo],
    config: AnnotationsConfig,
    notes: list[Note],
) -> bool:
    """Whether all tags are video labels, even those that stand on frames: as configured, or else as inferred."""
    if config.tags:
        return config.tags == "video"
    has_setting_for_frames = config.untagged or config.unmarked == "background"
    if has_setting_for_frames:
        return False
    if not all(_are_video_labels(tags, video) for tags, video in zip(tags_by_video, videos, strict=True)):
        return False
    if any(tag.frames is not None for tags in tags_by_video for tag in tags):
        notes.append(_TAGS_LABEL_VIDEO)
    return True


def _are_video_labels(tags: Sequence[Tag], video: AnnotatedVideo) -> bool:
    """Whether all tags of a video are on the same single frame, or each is on nearly all frames that were shown."""
    frames_by_label: dict[str, set[int]] = {}
    for tag in tags:
        if tag.counts_player_frames or tag.seconds:
            return False
        if tag.frames is not None:
            frames_by_label.setdefault(tag.label, set()).update(tag.frames)
    tagged_frames = {frame for frames in frames_by_label.values() for frame in frames}
    if len(tagged_frames) <= 1:
        return True
    seen_frames = tagged_frames.union(video.annotation.list_seen_frames())
    # "Nearly all" may lack a few frames, but only a small fraction of them.
    min_frames = max(len(seen_frames) - MAX_SLIP_FRAMES, MIN_COMPLETE_FRACTION * len(seen_frames))
    return all(len(frames) >= min_frames for frames in frames_by_label.values())


def _label_videos(
    cases: list[Case], tags_by_video: Sequence[Sequence[Tag]], names: Sequence[str]
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases with their video labels, and the output for these; no output if there are none."""
    label_sets = [{tag.label for tag in tags if tag.frames is None} for tags in tags_by_video]
    used_names = set[str]().union(*label_sets)
    _reject_single_class(used_names)
    classes = tuple(name for name in dict.fromkeys(names) if name in used_names)
    if not classes:
        return cases, []
    new_data = NewData.get_current()
    is_model_multilabel = new_data and new_data.list_classes("multilabel")
    is_exclusive = all(len(labels) <= 1 for labels in label_sets) and not is_model_multilabel
    output = OutputSpec(name="label", task="classification" if is_exclusive else "multilabel", classes=classes)
    return [_label_video(case, labels, output) for case, labels in zip(cases, label_sets, strict=True)], [output]


def _label_video(case: Case, tags: set[str], output: OutputSpec) -> Case:
    if not tags:
        return case
    if output.task == "classification":
        (label,) = tags
        return replace(case, targets={output.name: output.classes.index(label)})
    return replace(case, targets={output.name: tuple(float(name in tags) for name in output.classes)})


def _reject_single_class(used: set[str]) -> None:
    """Raise a `DataError` if only one class is used: training needs two, although a test does not."""
    if len(used) == 1 and not NewData.get_current():
        raise DataError(
            f"All tags and timeline labels are {min(used)!r}, and a label needs two classes. If the other frames are a "
            "class too, name it with dataset.untagged=NAME."
        )


def _label_frames(
    cases: Sequence[Case],
    tags_by_video: Sequence[Sequence[Tag]],
    videos: Sequence[AnnotatedVideo],
    classes: Sequence[str],
    config: AnnotationsConfig,
    notes: list[Note],
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases with their frame labels, and the outputs for these.

    The work is shared with tables of events: each video becomes a `MarkedVideo` of only the frames that the tool
    showed, `label_frames` makes targets for those, and all other frames get NaN.
    """
    shown_frames_by_video = [
        sorted({*video.annotation.list_seen_frames(), *(frame for tag in tags for frame in tag.frames or ())})
        for video, tags in zip(videos, tags_by_video, strict=True)
    ]
    marked_videos = [
        _mark_frames(case, tags, shown_frames, config)
        for case, tags, shown_frames in zip(cases, tags_by_video, shown_frames_by_video, strict=True)
    ]
    # Only the videos that some annotation file mentions get targets. `label_frames` fills them in, in place.
    exported_videos = [marked for marked, video in zip(marked_videos, videos, strict=True) if video.annotation.file]
    unmarked = "unknown" if config.untagged else config.unmarked  # what frames without a mark mean
    outputs = label_frames(exported_videos, classes, unmarked, notes)
    _reject_single_class({name for output in outputs for name in output.classes})

    labelled_cases = []
    for case, shown_frames, marked_video in zip(cases, shown_frames_by_video, marked_videos, strict=True):
        targets = {}
        for name, values in marked_video.targets.items():
            value_by_frame = dict(zip(shown_frames, values, strict=True))
            targets[name] = tuple(value_by_frame.get(frame, math.nan) for frame in range(case.frames))
        labelled_cases.append(replace(case, frame_targets=targets, notes=(*case.notes, *marked_video.notes)))
    return labelled_cases, outputs


def _mark_frames(case: Case, tags: Sequence[Tag], shown: Sequence[int], config: AnnotationsConfig) -> MarkedVideo:
    """Return a video of only the ``shown`` frames, in which each run of frames with the same tag is one `EventMark`."""
    labels_by_frame: dict[int, set[str]] = {}
    for tag in tags:
        for frame in tag.frames or ():
            labels_by_frame.setdefault(frame, set()).add(tag.label)
    # A video without any tag gets no marks, even with dataset.untagged.
    labels_if_untagged = {config.untagged} if config.untagged and labels_by_frame else set()
    marks = join_marks(
        EventMark(first=index, last=index, name=name, description=f"the tag at frame {frame}", kind="single")
        for index, frame in enumerate(shown)
        for name in labels_by_frame.get(frame, labels_if_untagged)
    )
    video = MarkedVideo(frames=len(shown), marks=marks, location=case.case_id, is_blank=not marks)
    overlaps = video.list_overlaps()
    if overlaps and not _may_overlap(tags, config):
        first, second = overlaps[0]
        raise DataError(
            f"Frame {shown[second.first]} of {case.case_id} has the tags {first.name!r} and {second.name!r}. Choose "
            "tags that exclude each other with dataset.labels=[…]. If they are actions that happen at once, set "
            "dataset.unmarked=background, without dataset.untagged."
        )
    return video


def _may_overlap(tags: Sequence[Tag], config: AnnotationsConfig) -> bool:
    """Whether a frame may have several tags, because they are actions that can happen at once."""
    if config.untagged:
        return False
    if config.unmarked == "auto":  # only the labels of a timeline or a sound track may
        return all(tag.counts_player_frames or tag.seconds for tag in tags if tag.frames)
    return config.unmarked == "background"
