"""Convert tags to video labels and frame labels: CVAT's tags, labelme's flags, and Label Studio's choices."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import median_low

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.drawings import Tag
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.folders import sort_class_names
from medvid_standard.datasets.manifest_parts.events.marks import (
    SLACK_FRAMES,
    Mark,
    Track,
    convert_track_to_marks,
    join_marks,
)
from medvid_standard.datasets.manifest_parts.events.outputs import label_frames
from medvid_standard.datasets.manifest_parts.events.spans import Span
from medvid_standard.datasets.manifest_parts.events.unmarked import NEARLY_ALL, MarkedVideo
from medvid_standard.datasets.unused_settings import describe_unused

_TAGS_LABEL_VIDEO = Remark(
    "note",
    "the tags of each video stand on one frame or on all, so they are the label of the video. For labels of frames, "
    "set dataset.tags=frames",
)
_UNKNOWN_PLAYER_RATE = Remark(
    "guess",
    "Label Studio counts the frames of a timeline at the frameRate of the labelling configuration, 24 by default, and "
    "does not export it. Give it with dataset.timeline_fps; the guess, 0, is each video's own rate",
)
_DEFAULT_FPS = 24.0  # Label Studio's frameRate if the labelling configuration sets none
_TEMPLATE_FPS = 25.0  # that of its templates


def add_labels(
    videos: Sequence[AnnotatedVideo], config: AnnotationsConfig, notes: list[Note]
) -> tuple[list[AnnotatedVideo], list[OutputSpec]]:
    """Return the videos with targets from their tags, and the model outputs for them; none if there are no tags.

    Raises:
        ConfigError: a setting does not fit the tags. DataError: the tags give nothing to learn, or do not fit a video.
    """
    if config.tags not in ("", "video", "frames", "none"):
        raise ConfigError(f"dataset.tags={config.tags} must be video, frames or none.")
    tag_names = sort_class_names({tag.label for video in videos for tag in video.drawing.tags})
    if unknown := [name for name in config.labels if name not in (*tag_names, config.untagged)]:
        raise ConfigError(
            f"dataset.labels: the files have no tag {unknown[0]!r}, but {join_truncated(tag_names, 20) or 'none'}."
            f"{did_you_mean(unknown[0], tag_names)}"
        )
    if config.tags == "none" or not tag_names:
        unused = "labels" if config.tags == "none" else "tags"
        notes += describe_unused(config, "tags", unused, "untagged", "unmarked", "timeline_fps")
        return list(videos), []
    new_data = NewData.get_current()
    if new_data and (trained_labels := set(new_data.of_run.get("labels", ()))):
        label_sets = ({tag.label for tag in video.drawing.tags} for video in videos)
        # Further tags beside the trained ones describe something else, such as quality.
        if any(labels & trained_labels and labels - trained_labels for labels in label_sets):
            config = replace(config, **new_data.inherit("labels"))
    names = config.labels or tag_names

    default_fps = 0.0
    if not any(tag.by_player and tag.label in names for video in videos for tag in video.drawing.tags):
        notes += describe_unused(config, "timeline labels", "timeline_fps")
    elif config.timeline_fps < 0 and config.tags != "video":
        default_fps = _detect_player_rate(videos, notes)
    tags_by_video = [
        [_to_video_frames(tag, video.case, config, default_fps) for tag in video.drawing.tags if tag.label in names]
        for video in videos
    ]
    is_scope_set = config.tags or config.untagged or config.unmarked == "background"
    are_video_labels = not is_scope_set and all(map(_are_video_labels, tags_by_video, videos, strict=False))
    if are_video_labels and any(tag.frames is not None for tags in tags_by_video for tag in tags):
        notes.append(_TAGS_LABEL_VIDEO)
    if are_video_labels or config.tags == "video":
        tags_by_video = [[Tag(tag.label) for tag in tags] for tags in tags_by_video]

    cases = [video.case for video in videos]
    outputs = []
    video_labels = [{tag.label for tag in tags if tag.frames is None} for tags in tags_by_video]
    if classes := _list_classes(names, set[str]().union(*video_labels)):
        has_single_labels = all(len(labels) <= 1 for labels in video_labels)
        is_exclusive = has_single_labels and not (new_data and new_data.list_classes("multilabel"))
        outputs.append(
            OutputSpec(name="label", task="classification" if is_exclusive else "multilabel", classes=classes)
        )
        cases = [_label_video(case, labels, outputs[0]) for case, labels in zip(cases, video_labels, strict=True)]
    if frame_labels := {tag.label for tags in tags_by_video for tag in tags if tag.frames is not None}:
        used_names = [name for name in names if name in frame_labels]
        classes = tuple(dict.fromkeys(filter(None, (config.untagged, *used_names))))
        cases, frame_outputs = _label_frames(cases, tags_by_video, videos, classes, config, notes)
        outputs += frame_outputs
    else:
        notes += describe_unused(config, "tags of frames", "untagged", "unmarked")
    return [replace(video, case=case) for video, case in zip(videos, cases, strict=True)], outputs


def _detect_player_rate(videos: Sequence[AnnotatedVideo], notes: list[Note]) -> float:
    """Infer the player's rate for timelines without one: at it, most end with their video, and none after it.

    0 stands for each video's own frame rate.
    """
    timelines = []
    for video in videos:
        ends = [tag.frames.stop for tag in video.drawing.tags if tag.frames and tag.by_player and not tag.player_fps]
        if ends and video.case.fps:
            timelines.append((max(ends), video.case.frames, video.case.fps))
    errors = {}
    for rate in (0.0, _DEFAULT_FPS, _TEMPLATE_FPS):
        overruns = [end - frames * (rate or fps) / fps for end, frames, fps in timelines]
        if overruns and max(overruns) <= 1 and median_low(overruns) > -1:
            errors[rate] = sum(map(abs, overruns))
    if errors:
        return min(errors, key=errors.__getitem__)
    if (new_data := NewData.get_current()) and new_data.of_run.get("timeline_fps"):
        return float(new_data.inherit("timeline_fps")["timeline_fps"])
    if any(end * abs(fps / _DEFAULT_FPS - 1) >= 1 for end, _, fps in timelines):  # the default would move a label
        notes.append(_UNKNOWN_PLAYER_RATE)
    return 0.0


def _to_video_frames(tag: Tag, case: Case, config: AnnotationsConfig, default_fps: float) -> Tag:
    """Convert a tag's seconds or player frames to video frames. Label Studio's player may show one frame too many."""
    if tag.seconds:
        track = Track([Span(*tag.seconds, tag.label, f"the label {tag.label!r} of the sound track")], "bout")
        (mark,) = convert_track_to_marks(track, CineInfo(case.frames, case.fps, times_s=case.times_s), case.case_id, [])
        return replace(tag, frames=range(mark.first, mark.last + 1))
    if tag.frames is None or not tag.by_player:
        return tag
    rate = config.timeline_fps if config.timeline_fps >= 0 else tag.player_fps or default_fps
    ratio = case.fps / rate if case.fps and rate else 1.0
    start, stop = (math.ceil(frame * ratio - 1e-6) for frame in (tag.frames.start, tag.frames.stop))
    if stop > case.frames + math.ceil(ratio):
        raise DataError(
            f"The timeline label {tag.label!r} ends with frame {tag.frames.stop}, but the video {case.case_id} has "
            f"{case.frames} frames. Give the frameRate of the labelling configuration with dataset.timeline_fps."
        )
    return replace(tag, frames=range(min(start, case.frames - 1), min(max(stop, start + 1), case.frames)))


def _are_video_labels(tags: Sequence[Tag], video: AnnotatedVideo) -> bool:
    """Whether all tags of a video are on the same single frame, or each is on nearly all frames that were shown."""
    frames: dict[str, set[int]] = {}
    for tag in tags:
        if tag.by_player or tag.seconds:
            return False
        if tag.frames is not None:
            frames.setdefault(tag.label, set()).update(tag.frames)
    tagged = set[int]().union(*frames.values())
    seen = tagged.union(video.drawing.list_seen_frames())
    min_frames = max(len(seen) - SLACK_FRAMES, NEARLY_ALL * len(seen))
    return len(tagged) <= 1 or all(len(tagged_frames) >= min_frames for tagged_frames in frames.values())


def _list_classes(order: Iterable[str], used: set[str]) -> tuple[str, ...]:
    """Return the used names in order. DataError: there is only one, and a classifier needs two."""
    if len(used) == 1 and not NewData.get_current():
        raise DataError(
            f"All tags and timeline labels are {min(used)!r}, and a label needs two classes. If the other frames are a "
            "class too, name it with dataset.untagged=NAME."
        )
    return tuple(name for name in dict.fromkeys(order) if name in used)


def _label_video(case: Case, tags: set[str], output: OutputSpec) -> Case:
    if not tags:
        return case
    if output.task == "classification":
        return replace(case, targets={output.name: output.classes.index(min(tags))})
    return replace(case, targets={output.name: tuple(float(name in tags) for name in output.classes)})


def _label_frames(
    cases: Sequence[Case],
    tags: Sequence[Sequence[Tag]],
    videos: Sequence[AnnotatedVideo],
    classes: Sequence[str],
    config: AnnotationsConfig,
    notes: list[Note],
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases with the labels of the frames that the tool has shown, and the outputs."""
    shown = [
        sorted({*video.drawing.list_seen_frames(), *(frame for tag in video_tags for frame in tag.frames or ())})
        for video, video_tags in zip(videos, tags, strict=True)
    ]
    marked_videos = [
        _mark_frames(case, video_tags, frames, config)
        for case, video_tags, frames in zip(cases, tags, shown, strict=True)
    ]
    exported = [marked for marked, video in zip(marked_videos, videos, strict=True) if video.drawing.file]
    outputs = label_frames(exported, classes, "unknown" if config.untagged else config.unmarked, notes)
    _list_classes(classes, {name for output in outputs for name in output.classes})  # raises for a single class
    labelled = []
    for case, frames, marked in zip(cases, shown, marked_videos, strict=True):
        targets = {}
        for name, values in marked.targets.items():
            value_by_frame = dict(zip(frames, values, strict=True))
            targets[name] = tuple(value_by_frame.get(frame, math.nan) for frame in range(case.frames))
        labelled.append(replace(case, frame_targets=targets, notes=(*case.notes, *marked.notes)))
    return labelled, outputs


def _mark_frames(case: Case, tags: Sequence[Tag], shown: Sequence[int], config: AnnotationsConfig) -> MarkedVideo:
    """Return the tags as marks on a video that consists of the shown frames."""
    labels_by_frame: dict[int, set[str]] = {}
    for tag in tags:
        for frame in tag.frames or ():
            labels_by_frame.setdefault(frame, set()).add(tag.label)
    untagged = {config.untagged} if config.untagged and labels_by_frame else set()
    marks = join_marks(
        Mark(index, index, name, f"the tag at frame {frame}", "single")
        for index, frame in enumerate(shown)
        for name in labels_by_frame.get(frame, untagged)
    )
    video = MarkedVideo(len(shown), marks, case.case_id, is_blank=not marks)
    is_timeline = config.unmarked == "auto" and all(tag.by_player or tag.seconds for tag in tags if tag.frames)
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
