"""Convert tags to video labels and frame labels: CVAT's tags, labelme's flags, and Label Studio's choices.

A `Tag` is a class name on a whole video, or on a range of its frames. Some tools can tag frames only, so unless
``dataset.tags`` decides it, the kind of label is inferred:

- If each video has its tags on a single frame, or on nearly all frames, they are *video labels*: "benign" on frame 0
  labels the whole video. With at most one per video they make a classification output, else a multilabel one.
- Otherwise they are *frame labels*: "systole" on frames 0 to 9 and "diastole" on 10 to 29 label these frames.

Label Studio's *timeline* labels count the frames of its video player, whose rate need not be the video's, and its
labels of the sound track count seconds. Both are converted to video frames first.

Functions with a ``notes`` parameter append to it what they assumed, for the user.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median_low
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.video_annotation import Tag
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.folders import sort_class_names
from medvid_standard.datasets.manifest_parts.events.marks import (
    MAX_SLIP_FRAMES,
    EventMark,
    EventTrack,
    convert_track_to_marks,
    join_marks,
)
from medvid_standard.datasets.manifest_parts.events.outputs import label_frames
from medvid_standard.datasets.manifest_parts.events.spans import Span
from medvid_standard.datasets.manifest_parts.events.unmarked import MIN_COMPLETE_FRACTION, MarkedVideo
from medvid_standard.datasets.unused_settings import describe_unused

_TAGS_LABEL_VIDEO = Remark(
    "note",
    "The tags of each video stand on one frame or on all, so they are the label of the video. For labels of frames, "
    "set dataset.tags=frames.",
)
_UNKNOWN_PLAYER_RATE = Remark(
    "guess",
    "Label Studio counts the frames of a timeline at the frameRate of the labelling configuration, 24 by default, and "
    "does not export it. Give it with dataset.timeline_fps; the guess, 0, is each video's own rate.",
)
_DEFAULT_FPS = 24.0  # Label Studio's frameRate if the labelling configuration sets none
_TEMPLATE_FPS = 25.0  # that of its templates
_VIDEO_RATE = 0.0  # as a player rate: the player counted at each video's own rate
_ROUNDING_TOLERANCE = 1e-6  # keeps floating-point error from rounding a whole frame number up to the next


class _Timeline(NamedTuple):
    """Where the last timeline label of a video ends, in the player's frames, and the video's length and rate."""

    end: int
    num_frames: int
    fps: float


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
    if frame_labels := {tag.label for tags in tags_by_video for tag in tags if tag.frames is not None}:
        used_names = [name for name in names if name in frame_labels]
        classes = tuple(dict.fromkeys(filter(None, (config.untagged, *used_names))))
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
    if has_setting_for_frames or not all(map(_are_video_labels, tags_by_video, videos, strict=False)):
        return False
    if any(tag.frames is not None for tags in tags_by_video for tag in tags):
        notes.append(_TAGS_LABEL_VIDEO)
    return True


def _inherit_labels(videos: Sequence[AnnotatedVideo], config: AnnotationsConfig) -> AnnotationsConfig:
    """When a trained model is tested, take ``dataset.labels`` from its run if a video mixes these tags with others.

    The other tags then describe something else, such as quality.
    """
    new_data = NewData.get_current()
    if new_data and (trained_labels := set(new_data.run_settings.get("labels", ()))):
        label_sets = ({tag.label for tag in video.annotation.tags} for video in videos)
        if any(labels & trained_labels and labels - trained_labels for labels in label_sets):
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
    default_fps = _VIDEO_RATE
    if not has_timeline_labels:
        notes += describe_unused(config, "timeline labels", "timeline_fps")
    elif not is_rate_set and config.tags != "video":
        default_fps = _detect_player_rate(videos, notes)
    return [
        [_to_video_frames(tag, video.case, config, default_fps) for tag in video.annotation.tags if tag.label in names]
        for video in videos
    ]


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


def _detect_player_rate(videos: Sequence[AnnotatedVideo], notes: list[Note]) -> float:
    """Infer the player's frame rate for the timelines that do not reveal it; it may be `_VIDEO_RATE`.

    A rate fits if, within one frame, most timelines end with their video and none ends after it. For example, labels
    that end at frame 240 of a video of 10 s at 30 fps were counted at 24 fps.
    """
    timelines = _list_timelines_without_rate(videos)
    error_by_rate = {}
    for rate in (_VIDEO_RATE, _DEFAULT_FPS, _TEMPLATE_FPS):
        # By how many player frames each timeline ends after its video.
        overruns = [end - num_frames * (rate or fps) / fps for end, num_frames, fps in timelines]
        if overruns and max(overruns) <= 1 and median_low(overruns) > -1:
            error_by_rate[rate] = sum(map(abs, overruns))
    if error_by_rate:
        return min(error_by_rate, key=error_by_rate.__getitem__)
    if (new_data := NewData.get_current()) and new_data.run_settings.get("timeline_fps"):
        return float(new_data.inherit("timeline_fps")["timeline_fps"])
    would_default_move_a_label = any(timeline.end * abs(timeline.fps / _DEFAULT_FPS - 1) >= 1 for timeline in timelines)
    if would_default_move_a_label:
        notes.append(_UNKNOWN_PLAYER_RATE)
    return _VIDEO_RATE


def _list_timelines_without_rate(videos: Sequence[AnnotatedVideo]) -> list[_Timeline]:
    timelines = []
    for video in videos:
        ends = [
            tag.frames.stop
            for tag in video.annotation.tags
            if tag.frames and tag.counts_player_frames and not tag.player_fps
        ]
        if ends and video.case.fps:
            timelines.append(_Timeline(max(ends), video.case.frames, video.case.fps))
    return timelines


def _to_video_frames(tag: Tag, case: Case, config: AnnotationsConfig, default_fps: float) -> Tag:
    """Convert a tag's seconds or player frames to video frames. Label Studio's player may show one frame too many."""
    if tag.seconds:
        track = EventTrack([Span(*tag.seconds, tag.label, f"the label {tag.label!r} of the sound track")], "bout")
        (mark,) = convert_track_to_marks(track, CineInfo(case.frames, case.fps, times_s=case.times_s), case.case_id, [])
        return replace(tag, frames=range(mark.first, mark.last + 1))
    if tag.frames is None or not tag.counts_player_frames:
        return tag
    rate = config.timeline_fps if config.timeline_fps >= 0 else tag.player_fps or default_fps
    ratio = case.fps / rate if case.fps and rate else 1.0  # video frames per player frame
    start = math.ceil(tag.frames.start * ratio - _ROUNDING_TOLERANCE)
    stop = math.ceil(tag.frames.stop * ratio - _ROUNDING_TOLERANCE)
    if stop > case.frames + math.ceil(ratio):
        raise DataError(
            f"The timeline label {tag.label!r} ends with frame {tag.frames.stop}, but the video {case.case_id} has "
            f"{case.frames} frames. Give the frameRate of the labelling configuration with dataset.timeline_fps."
        )
    # The range keeps at least one frame, and stays within the video.
    return replace(tag, frames=range(min(start, case.frames - 1), min(max(stop, start + 1), case.frames)))


def _are_video_labels(tags: Sequence[Tag], video: AnnotatedVideo) -> bool:
    """Whether all tags of a video are on the same single frame, or each is on nearly all frames that were shown."""
    frames_by_label: dict[str, set[int]] = {}
    for tag in tags:
        if tag.counts_player_frames or tag.seconds:
            return False
        if tag.frames is not None:
            frames_by_label.setdefault(tag.label, set()).update(tag.frames)
    tagged_frames = set[int]().union(*frames_by_label.values())
    seen_frames = tagged_frames.union(video.annotation.list_seen_frames())
    min_frames = max(len(seen_frames) - MAX_SLIP_FRAMES, MIN_COMPLETE_FRACTION * len(seen_frames))
    return len(tagged_frames) <= 1 or all(len(frames) >= min_frames for frames in frames_by_label.values())


def _reject_single_class(used: set[str]) -> None:
    """Raise a `DataError` if only one class is used: training needs two, although a test does not."""
    if len(used) == 1 and not NewData.get_current():
        raise DataError(
            f"All tags and timeline labels are {min(used)!r}, and a label needs two classes. If the other frames are a "
            "class too, name it with dataset.untagged=NAME."
        )


def _label_video(case: Case, tags: set[str], output: OutputSpec) -> Case:
    if not tags:
        return case
    if output.task == "classification":
        return replace(case, targets={output.name: output.classes.index(min(tags))})
    return replace(case, targets={output.name: tuple(float(name in tags) for name in output.classes)})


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
    # `label_frames` fills in the `targets` and `notes` of these: the videos that some annotation file mentions.
    exported_videos = [marked for marked, video in zip(marked_videos, videos, strict=True) if video.annotation.file]
    outputs = label_frames(exported_videos, classes, "unknown" if config.untagged else config.unmarked, notes)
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
    untagged = {config.untagged} if config.untagged and labels_by_frame else set()
    marks = join_marks(
        EventMark(index, index, name, f"the tag at frame {frame}", "single")
        for index, frame in enumerate(shown)
        for name in labels_by_frame.get(frame, untagged)
    )
    video = MarkedVideo(len(shown), marks, case.case_id, is_blank=not marks)
    is_timeline = config.unmarked == "auto" and all(
        tag.counts_player_frames or tag.seconds for tag in tags if tag.frames
    )
    allows_overlaps = not config.untagged and (is_timeline or config.unmarked == "background")
    overlaps = video.list_overlaps()
    if overlaps and not allows_overlaps:
        first, second = overlaps[0]
        raise DataError(
            f"Frame {shown[second.first]} of {case.case_id} has the tags {first.name!r} and {second.name!r}. Choose "
            "tags that exclude each other with dataset.labels=[…]. If they are actions that happen at once, set "
            "dataset.unmarked=background, without dataset.untagged."
        )
    return video
