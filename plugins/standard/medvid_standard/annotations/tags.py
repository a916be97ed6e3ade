"""Convert tags to video labels and frame labels: CVAT's tags, labelme's flags, and Label Studio's choices.

A `Tag` is a class name on a whole video, or on a range of its frames. Some tools can tag frames only, so unless
``dataset.tags`` decides it, the kind of label is inferred:

- If each video has its tags on a single frame, or on nearly all frames, they are *video labels*: "benign" on frame 0
  labels the whole video. With at most one per video they make a classification output, else a multilabel one.
- Otherwise they are *frame labels*: "systole" on frames 0 to 9 and "diastole" on 10 to 29 label these frames.

A tag whose ``frames`` are None is on the whole video. Label Studio's labels of the *timeline* and of the sound track
are first converted to video frames, by `timelines`.

The *shown* frames of a video are those that the annotation tool displayed; only they can get a frame label. Two
settings say what a shown frame without a tag means:

- ``dataset.untagged=NAME``: the frame has the class NAME.
- Otherwise ``dataset.unmarked`` decides: nothing happens in the frame (``background``), its class is ``unknown``, or
  one of the two is inferred (``auto``).

`NewData.get_current` describes the trained model if one is being tested on these videos, and is None in training.
Functions with a ``notes`` parameter append to it what they assumed, for the user. `describe_unused` returns such notes
for settings that the user has changed although they have no effect.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.timelines import VIDEO_RATE, detect_player_rate, to_video_frames
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation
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


@dataclass(frozen=True)
class _TaggedVideo:
    """A video while its labels are made.

    Attributes:
        case: the video, with the targets made so far.
        annotation: what the annotation files say about the video.
        tags: the tags that become labels, with their ranges in video frames.
    """

    case: Case
    annotation: VideoAnnotation
    tags: Sequence[Tag]

    @property
    def video_labels(self) -> set[str]:
        return {tag.label for tag in self.tags if tag.frames is None}

    @property
    def frame_labels(self) -> set[str]:
        return {tag.label for tag in self.tags if tag.frames is not None}

    def list_shown_frames(self) -> list[int]:
        """Return the shown frames in order. A frame with a tag always counts as shown."""
        tagged_frames = {frame for tag in self.tags for frame in tag.frames or ()}
        return sorted(tagged_frames.union(self.annotation.list_seen_frames()))

    def extend_tags_to_whole_video(self) -> _TaggedVideo:
        return replace(self, tags=[Tag(tag.label, frames=None) for tag in self.tags])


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
        moot_setting = "labels" if config.tags == "none" else "tags"
        unused_settings = (moot_setting, "untagged", "unmarked", "timeline_fps")
        notes += describe_unused(config, "tags", *unused_settings)
        return list(videos), []
    config = _inherit_labels(videos, config)
    selected_names = config.labels or tag_names

    tagged = _select_tags(videos, selected_names, config, notes)
    if _should_label_videos(tagged, config, notes):
        tagged = [video.extend_tags_to_whole_video() for video in tagged]
    tagged, video_outputs = _add_video_targets(tagged, selected_names)
    tagged, frame_outputs = _add_frame_targets(tagged, selected_names, config, notes)

    labelled_videos = [replace(video, case=result.case) for video, result in zip(videos, tagged, strict=True)]
    return labelled_videos, video_outputs + frame_outputs


def _check_settings(config: AnnotationsConfig, tag_names: Sequence[str]) -> None:
    """Raise a `ConfigError` if ``dataset.tags`` is invalid, or ``dataset.labels`` names a tag that does not exist."""
    if config.tags not in ("", "video", "frames", "none"):
        raise ConfigError(f"dataset.tags={config.tags} must be video, frames or none.")
    unknown = [name for name in config.labels if name not in (*tag_names, config.untagged)]
    if unknown:
        raise ConfigError(
            f"dataset.labels: the files have no tag {unknown[0]!r}, but {join_truncated(tag_names, 20) or 'none'}."
            f"{did_you_mean(unknown[0], tag_names)}"
        )


def _inherit_labels(videos: Sequence[AnnotatedVideo], config: AnnotationsConfig) -> AnnotationsConfig:
    """When a trained model is tested, reuse its ``dataset.labels`` if a video has one of those tags and another tag.

    For example, the model has learned benign and malignant, and a video is tagged "benign" and "blurred". The second
    tag describes something else, and is left out.
    """
    new_data = NewData.get_current()
    if not new_data:
        return config
    trained_labels = set(new_data.run_settings.get("labels", ()))
    for video in videos:
        labels = {tag.label for tag in video.annotation.tags}
        has_trained_label = not labels.isdisjoint(trained_labels)
        has_other_label = not labels.issubset(trained_labels)
        if has_trained_label and has_other_label:
            return replace(config, **new_data.inherit("labels"))
    return config


def _select_tags(
    videos: Sequence[AnnotatedVideo], names: Sequence[str], config: AnnotationsConfig, notes: list[Note]
) -> list[_TaggedVideo]:
    """Return each video with the tags that have one of these names."""
    has_timeline_labels = any(
        tag.counts_player_frames and tag.label in names for video in videos for tag in video.annotation.tags
    )
    is_rate_set = config.timeline_fps >= 0
    default_fps = VIDEO_RATE  # stands for each video's own frame rate
    if not has_timeline_labels:
        notes += describe_unused(config, "timeline labels", "timeline_fps")
    elif not is_rate_set and config.tags != "video":
        default_fps = detect_player_rate(videos, notes)

    tagged_videos = []
    for video in videos:
        selected_tags = [tag for tag in video.annotation.tags if tag.label in names]
        tags = [to_video_frames(tag, video.case, config, default_fps) for tag in selected_tags]
        tagged_videos.append(_TaggedVideo(video.case, video.annotation, tags))
    return tagged_videos


def _should_label_videos(videos: Sequence[_TaggedVideo], config: AnnotationsConfig, notes: list[Note]) -> bool:
    """Whether all tags are video labels, even those that stand on frames: as configured, or else as inferred."""
    if config.tags:
        return config.tags == "video"
    has_setting_for_frames = config.untagged or config.unmarked == "background"
    if has_setting_for_frames:
        return False
    if not all(_are_video_labels(video) for video in videos):
        return False
    if any(video.frame_labels for video in videos):
        notes.append(_TAGS_LABEL_VIDEO)
    return True


def _are_video_labels(video: _TaggedVideo) -> bool:
    """Whether all tags of a video are on the same single frame, or each is on nearly all frames that were shown."""
    frames_by_label: dict[str, set[int]] = {}
    for tag in video.tags:
        if _is_on_timeline_or_sound_track(tag):
            return False
        if tag.frames is not None:
            frames_by_label.setdefault(tag.label, set()).update(tag.frames)
    tagged_frames = {frame for frames in frames_by_label.values() for frame in frames}
    if len(tagged_frames) <= 1:
        return True
    num_shown = len(video.list_shown_frames())
    # "Nearly all" may lack a few frames, but only a small fraction of them.
    min_frames = max(num_shown - MAX_SLIP_FRAMES, MIN_COMPLETE_FRACTION * num_shown)
    return all(len(frames) >= min_frames for frames in frames_by_label.values())


def _is_on_timeline_or_sound_track(tag: Tag) -> bool:
    return tag.counts_player_frames or bool(tag.seconds)


# -- Video labels


def _add_video_targets(videos: list[_TaggedVideo], names: Sequence[str]) -> tuple[list[_TaggedVideo], list[OutputSpec]]:
    """Return the videos with targets for their video labels, and the output for these; no output if there are none."""
    used_names = {label for video in videos for label in video.video_labels}
    _reject_single_class(used_names)
    classes = tuple(name for name in dict.fromkeys(names) if name in used_names)
    if not classes:
        return videos, []
    new_data = NewData.get_current()
    is_model_multilabel = new_data and new_data.list_classes("multilabel")
    is_exclusive = all(len(video.video_labels) <= 1 for video in videos) and not is_model_multilabel
    output = OutputSpec(name="label", task="classification" if is_exclusive else "multilabel", classes=classes)
    return [replace(video, case=_encode_video_labels(video, output)) for video in videos], [output]


def _encode_video_labels(video: _TaggedVideo, output: OutputSpec) -> Case:
    """Return the case with its target: a class index, or a multi-hot vector. A video without labels gets none."""
    labels = video.video_labels
    if not labels:
        return video.case
    if output.task == "classification":
        (label,) = labels
        return replace(video.case, targets={output.name: output.classes.index(label)})
    return replace(video.case, targets={output.name: tuple(float(name in labels) for name in output.classes)})


def _reject_single_class(used: set[str]) -> None:
    """Raise a `DataError` if only one class is used: training needs two, although a test does not."""
    if len(used) == 1 and not NewData.get_current():
        raise DataError(
            f"All tags and timeline labels are {min(used)!r}, and a label needs two classes. If the other frames are a "
            "class too, name it with dataset.untagged=NAME."
        )


# -- Frame labels


def _add_frame_targets(
    videos: list[_TaggedVideo], names: Sequence[str], config: AnnotationsConfig, notes: list[Note]
) -> tuple[list[_TaggedVideo], list[OutputSpec]]:
    """Return the videos with targets for their frame labels, and the outputs for these; none if there are none.

    The targets are made by `label_frames`, which also serves tables of events. It takes each video as a `MarkedVideo`:
    a number of frames, and *marks*, which are spans of frames with a class name.
    """
    used_names = {label for video in videos for label in video.frame_labels}
    if not used_names:
        notes += describe_unused(config, "tags of frames", "untagged", "unmarked")
        return videos, []
    untagged_class = [config.untagged] if config.untagged else []
    tagged_classes = [name for name in names if name and name in used_names]
    classes = tuple(dict.fromkeys(untagged_class + tagged_classes))

    pairs = [(video, _mark_shown_frames(video, config)) for video in videos]
    # Only the videos that some annotation file mentions get targets. `label_frames` fills them in, in place.
    mentioned_videos = [marked for video, marked in pairs if video.annotation.file]
    unmarked_meaning = "unknown" if config.untagged else config.unmarked
    outputs = label_frames(mentioned_videos, classes, unmarked_meaning, notes)
    _reject_single_class({name for output in outputs for name in output.classes})
    return [_copy_frame_targets(marked, video) for video, marked in pairs], outputs


def _copy_frame_targets(marked: MarkedVideo, video: _TaggedVideo) -> _TaggedVideo:
    """Return the video with the targets and notes of ``marked``. Frames that were not shown get NaN."""
    case = video.case
    shown_frames = video.list_shown_frames()
    targets = {}
    for name, values in marked.targets.items():
        value_by_frame = dict(zip(shown_frames, values, strict=True))
        targets[name] = tuple(value_by_frame.get(frame, math.nan) for frame in range(case.frames))
    return replace(video, case=replace(case, frame_targets=targets, notes=(*case.notes, *marked.notes)))


def _mark_shown_frames(video: _TaggedVideo, config: AnnotationsConfig) -> MarkedVideo:
    """Return a video of only the shown frames, in which successive frames with the same tag form one mark.

    If frames 0, 5 and 10 were shown, and 5 and 10 are tagged, the result has three frames and a mark from 1 to 2.
    """
    case = video.case
    shown = video.list_shown_frames()
    labels_by_frame: dict[int, set[str]] = {}
    for tag in video.tags:
        for frame in tag.frames or ():
            labels_by_frame.setdefault(frame, set()).add(tag.label)
    # A video without any tag gets no marks, even with dataset.untagged.
    labels_if_untagged = {config.untagged} if config.untagged and labels_by_frame else set()
    marks = join_marks(
        EventMark(first=index, last=index, name=name, description=f"the tag at frame {frame}", kind="single")
        for index, frame in enumerate(shown)
        for name in labels_by_frame.get(frame, labels_if_untagged)
    )
    marked = MarkedVideo(frames=len(shown), marks=marks, location=case.case_id, is_blank=not marks)
    overlaps = marked.list_overlaps()
    if overlaps and not _may_overlap(video.tags, config):
        first, second = overlaps[0]
        raise DataError(
            f"Frame {shown[second.first]} of {case.case_id} has the tags {first.name!r} and {second.name!r}. Choose "
            "tags that exclude each other with dataset.labels=[…]. If they are actions that happen at once, set "
            "dataset.unmarked=background, without dataset.untagged."
        )
    return marked


def _may_overlap(tags: Sequence[Tag], config: AnnotationsConfig) -> bool:
    """Whether a frame may have several tags, because they are actions that can happen at once."""
    if config.untagged:
        return False
    if config.unmarked == "auto":
        return all(_is_on_timeline_or_sound_track(tag) for tag in tags if tag.frames)
    return config.unmarked == "background"
