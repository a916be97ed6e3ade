"""Temporal segmentation results: per-frame classes as segments, in the frames and seconds of the original video.

`make_timelines` run-length encodes the class of each frame. At 2 frames a second, the classes ``A A A B B`` become:

    label   start_frame   end_frame   start_s   end_s
    A       0             2           0.0       1.5
    B       3             4           1.5       2.5

The segments of one output form a `Timeline`, which reports plot and ``segments.csv`` lists. A preprocessor may have
dropped frames, so a `FrameClock` maps the frames that the model saw back to the recording.

Anomaly detection has scores instead of classes. If its `AlarmRule` raises alarms (``is_armed``), the segments are the
periods in which the alarm is on or off. Otherwise they are the *moments*: one second around each of the highest scores.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from medvid.prediction.alarm_rule import HOLD_S, UNSUPPORTED, AlarmRule
from medvid.prediction.class_order import has_segments
from medvid.prediction.lesion_list import Lesion
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.models.training_videos import ClassOrder
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import LOCATION_SUFFIX, ScoredCase

MIN_FRAME_PROBABILITY = 0.6
"""A frame has low confidence if its predicted class has a lower probability than this."""

_MAX_LOW_CONFIDENCE_FRACTION = 0.25
"""A segment is ``doubtful`` if more than this fraction of it has low confidence. Some is normal at its borders."""

_MAX_MOMENTS = 10
"""If the alarm rule is not armed, up to this many of the most unusual moments are listed instead of alarms."""

_MIN_MOMENT_GAP_S = 5.0
"""The smallest time between the peaks of two listed moments."""

_MAX_ALARM_FRACTION = 0.9
"""A video gets a warning if the alarm is on for more than this fraction of it."""

_ALARM_ON = 1
"""The index of the class ``abnormal``."""

_ORDER_WARNING = "The classes follow each other in an order that no training video shows: check the marked segments."
_ALWAYS_ABNORMAL_WARNING = (
    "The video is unlike the normal ones from beginning to end. Another scanner or room can cause that, as well as a "
    "disease: compare it with a normal video from the same source."
)
_LOW_CONFIDENCE_WARNING = "The model is unsure of the class for most of the video: check the marked segments."


@dataclass(frozen=True, kw_only=True)
class Segment:
    """An interval of a recording with a constant class. Its times are None if the frame rate is unknown.

    Attributes:
        label: the name of the class.
        start_frame: its first frame in the recording, counted from 0.
        end_frame: its last frame.
        start_s: when it begins, in seconds from the first frame of the recording.
        end_s: when it ends, which is when the next frame begins.
        duration_s: the time between these two.
        confidence: the mean probability of the class over this time; None for anomalies, which have only scores.
        doubtful: whether that probability is below 0.6 for more than a quarter of the time.
        unusual_order: whether its class never follows that of the previous segment in the training labels.
        peak: for an alarm, its most abnormal frame, and the x and y of the anomaly, if the model localises it.
        score: for an ``unusual`` moment, its highest score.
    """

    label: str
    start_frame: int
    end_frame: int
    start_s: float | None = None
    end_s: float | None = None
    duration_s: float | None = None
    confidence: float | None = 1.0
    doubtful: bool = False
    unusual_order: bool = False
    peak: tuple[int, float, float] | None = None
    score: float | None = None

    @property
    def span(self) -> tuple[float, float]:
        """Where it begins and ends on a timeline: in seconds, or else in frames."""
        if self.start_s is None or self.end_s is None:
            return self.start_frame, self.end_frame + 1
        return self.start_s, self.end_s

    @property
    def length(self) -> float:
        """The length of its `span`."""
        return self.span[1] - self.span[0]


class FrameClock:
    """Maps the T frames of a case to the original recording: where each begins, and where the last one ends.

    Attributes:
        frames: as numbers of the recording's frames, [T+1]; see `Case.source_frames`.
        seconds: as times, [T+1]; None if the frame rate is unknown.
        positions: the seconds, or else the frames.
        assumed_seconds: the seconds, or else those at 25 frames a second.
    """

    def __init__(self, case: ScoredCase, num_frames: int, source_frames: Sequence[int] = ()) -> None:
        self.frames = np.append(source_frames, source_frames[-1] + 1) if source_frames else np.arange(num_frames + 1)
        self.seconds: Floats | None = None
        if num_frames > 1 and case.times_s is not None and len(case.times_s) == num_frames:
            # Times count from the recording's first frame. If the case begins later, they are kept as they are.
            begins_with_recording = self.frames[0] == 0
            times = case.times_s - (case.times_s[0] if begins_with_recording else 0)
            # The last frame is taken to last as long as the one before it.
            self.seconds = np.append(times, 2 * times[-1] - times[-2])
        elif case.fps > 0:
            self.seconds = np.arange(num_frames + 1) / case.fps
        self.positions: Array = self.frames if self.seconds is None else self.seconds
        self.assumed_seconds: Floats = np.arange(num_frames + 1) / DEFAULT_FPS if self.seconds is None else self.seconds

    @classmethod
    def from_case(cls, case: Case) -> FrameClock:
        """Return the clock of a video."""
        return cls(make_scored_case(case, (), {}), case.frames, case.source_frames)

    def make_segment(self, label: str, frames: slice) -> Segment:
        """Return some frames of the case as a segment."""
        first, stop = self.frames[[frames.start, frames.stop]].tolist()
        segment = Segment(label=label, start_frame=first, end_frame=max(first, stop - 1))
        if self.seconds is None:
            return segment
        start, end = self.seconds[[frames.start, frames.stop]].round(3).tolist()
        return replace(segment, start_s=start, end_s=end, duration_s=round(end - start, 3))


@dataclass(frozen=True, kw_only=True)
class Timeline:
    """The segments of one output for one video.

    The attributes say which kind of timeline it is:

        kind        marked by                              each segment is
        phases      nothing                                a run of frames of one class
        instants    ``is_instant``                         a single event; the background is omitted
        alarms      an ``alarm_rule`` that is armed        a period with the alarm on (``abnormal``) or off
        moments     an ``alarm_rule`` that is not armed    a peak of the anomaly score, the highest first
        lesions     ``lesions``                            the time in which a lesion is visible; these may overlap

    Attributes:
        name: the name of the output.
        classes: the index of each class, in their usual order.
        span: where the video begins and ends, like `Segment.span`.
        is_timed: whether spans are in seconds rather than frames.
        segments: the predicted segments.
        truth: the labelled segments; empty if there are no labels.
        doubts: the spans of the low-confidence frames.
        is_instant: whether the segments are events without a duration.
        alarm_rule: for anomalies, the rule that turns scores into alarms.
        lesions: for masks, the lesion of each segment by its label.
        is_still: whether these lesions lie in a single image, so that there is no time axis.
        is_measured: whether the segments come from a preprocessor rather than from the model.
    """

    name: str
    classes: Mapping[str, int]
    span: tuple[float, float]
    is_timed: bool
    segments: Sequence[Segment]
    truth: Sequence[Segment]
    doubts: Sequence[tuple[float, float]]
    is_instant: bool = False
    alarm_rule: AlarmRule | None = None
    lesions: Mapping[str, Lesion] = field(default_factory=dict)
    is_still: bool = False
    is_measured: bool = False

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Timeline:
        """Rebuild a timeline from the result of `dataclasses.asdict`."""
        segments: dict[str, Any] = {key: [Segment(**fields) for fields in data[key]] for key in ("segments", "truth")}
        rule = AlarmRule(**data["alarm_rule"]) if data.get("alarm_rule") else None
        lesions = {label: Lesion(**fields) for label, fields in data.get("lesions", {}).items()}
        return cls(**{**data, **segments, "alarm_rule": rule, "lesions": lesions})

    @property
    def lists_moments(self) -> bool:
        """Whether the segments are the most unusual moments, because no alarm is raised."""
        return self.alarm_rule is not None and not self.alarm_rule.is_armed

    @property
    def totals(self) -> dict[str, float]:
        """The total length and the number of each class's segments, as columns of ``predictions.csv``."""
        if self.lists_moments:
            return {}
        length_column = "duration_s" if self.is_timed else "frames"
        columns: dict[str, float] = {}
        for label in self.classes:
            lengths = [segment.length for segment in self.segments if segment.label == label]
            if not self.is_instant:
                columns[f"{length_column}/{self.name}/{label}"] = round(sum(lengths), 3)
            columns[f"count/{self.name}/{label}"] = len(lengths)
        return columns

    @property
    def alarm_columns(self) -> dict[str, Any]:
        """Whether an alarm was raised, and by which rule, as columns of ``predictions.csv``."""
        if self.alarm_rule is None:
            return {}
        if self.lists_moments:
            highest = {f"highest_score/{self.name}": segment.score for segment in self.segments[:1]}
            return highest | {f"withheld/alarm/{self.name}": UNSUPPORTED}
        return {
            f"alarm/{self.name}": "yes" if any(segment.label == "abnormal" for segment in self.segments) else "no",
            f"threshold/{self.name}": self.alarm_rule.threshold,
            f"false_alarms_per_hour/{self.name}": self.alarm_rule.false_alarms_per_hour,
        }

    def list_cautions(self) -> Iterator[str]:
        """Yield warnings: an unusual order, low confidence in over half of the video, or an alarm in over 90 %."""
        if any(segment.unusual_order for segment in self.segments):
            yield _ORDER_WARNING
        video_start, video_end = self.span
        video_length = video_end - video_start
        low_confidence_length = sum(end - start for start, end in self.doubts)
        if 2 * low_confidence_length > video_length:
            yield _LOW_CONFIDENCE_WARNING
        alarms = [segment for segment in self.segments if self.alarm_rule and segment.label == "abnormal"]
        alarm_length = sum(segment.length for segment in alarms)
        if alarm_length > _MAX_ALARM_FRACTION * video_length:
            yield _ALWAYS_ABNORMAL_WARNING

    def list_rows(self) -> Iterator[dict[str, Any]]:
        """Yield the rows of ``segments.csv``. ``as_predicted`` repeats the borders, so that edits can be detected."""
        for segment in self.segments:
            times = {name: getattr(segment, name) for name in ("start_s", "end_s", "duration_s") if self.is_timed}
            original = f"frames {segment.start_frame} to {segment.end_frame}"
            if self.is_timed:
                original += f" at {segment.start_s} to {segment.end_s} s"
            yield {
                "output": self.name,
                "class": segment.label,
                **times,
                "start_frame": segment.start_frame,
                "end_frame": segment.end_frame,
                "confidence": segment.confidence,
                **({"score": segment.score} if self.lists_moments else {}),
                "doubtful": "yes" if segment.doubtful else "no",
                "unusual_order": "yes" if segment.unusual_order else "no",
                "as_predicted": original,
            }


def make_timelines(
    case: ScoredCase, outputs: Sequence[OutputSpec], orders: Mapping[str, ClassOrder], source_frames: Sequence[int] = ()
) -> list[Timeline]:
    """Return a timeline for each output with segments or alarms. Without a stored order, classes are as they occur."""
    return [
        _make_timeline(case, output, orders.get(output.name, ClassOrder()), source_frames)
        for output in outputs
        if has_segments(output) or AlarmRule.find(case.alarms, output.name)
    ]


def make_lesion_timeline(case: Case, output: OutputSpec, lesions: Sequence[Lesion]) -> Timeline:
    """Return a timeline with one class per lesion, in the colour of its mask."""
    clock = FrameClock.from_case(case)
    lesions_by_name = {lesion.name: lesion for lesion in lesions}
    copied_fields = ("start_frame", "end_frame", "start_s", "end_s", "confidence")
    return Timeline(
        name="lesions",
        classes={name: output.mask_classes.index(lesion.label) - 1 for name, lesion in lesions_by_name.items()},
        span=clock.make_segment("", slice(0, case.frames)).span,
        is_timed=clock.seconds is not None,
        segments=[
            Segment(label=name, **{key: getattr(lesion, key) for key in copied_fields})
            for name, lesion in lesions_by_name.items()
        ],
        truth=(),
        doubts=(),
        lesions=lesions_by_name,
        is_still=case.frames == 1,
    )


def _make_timeline(case: ScoredCase, output: OutputSpec, order: ClassOrder, source_frames: Sequence[int]) -> Timeline:
    """Run-length encode one output's predictions and labels. For anomalies, the classes are alarm off and alarm on."""
    clock = FrameClock(case, len(case.predicted[output.name]), source_frames)
    rule = AlarmRule.find(case.alarms, output.name)
    if rule:
        output = replace(output, classes=task_of(output).classes(output))
        frame_classes, confidence = _classify_by_alarm(case.predicted[output.name], rule, clock)
    else:
        frame_classes, confidence = _classify_by_probability(case, output.name)

    segments: list[Segment] = []
    for class_index, frames in _list_runs(frame_classes):
        label = output.classes[class_index]
        has_unusual_order = bool(segments) and order.is_unusual(segments[-1].label, label)
        segment = replace(_make_scored_segment(label, frames, clock, confidence), unusual_order=has_unusual_order)
        if rule:
            peak = _locate_highest_peak(case, output.name, clock, frames) if class_index == _ALARM_ON else None
            segment = replace(segment, confidence=None, peak=peak)
        segments.append(segment)
    truth = _list_true_segments(case, output, clock)

    # Classes are listed in the order from training, then in the order in which they occur here, then the rest.
    occurring_names = [segment.label for segment in (*truth, *segments)]
    names = (*order.classes, *occurring_names, *output.classes)
    is_instant = task_of(output).is_instant
    shown_classes = output.classes[1:] if is_instant else output.classes  # class 0 of instants is the background
    timeline = Timeline(
        name=output.name,
        classes={name: output.classes.index(name) for name in names if name in shown_classes},
        span=(segments[0].span[0], segments[-1].span[1]),
        is_timed=clock.seconds is not None,
        segments=[segment for segment in segments if segment.label in shown_classes],
        truth=[segment for segment in truth if segment.label in shown_classes],
        is_instant=is_instant,
        alarm_rule=rule,
        doubts=_list_low_confidence_spans(confidence, clock),
    )
    return _replace_segments_with_moments(timeline, case, output, clock) if timeline.lists_moments else timeline


def _classify_by_probability(case: ScoredCase, output: str) -> tuple[Array, Floats]:
    """Return each frame's likeliest class, after class weighting, and its unweighted probability; both [T]."""
    classes = case.get_weighted(output).argmax(1)
    return classes, _select_confidence(case.predicted[output], classes)


def _classify_by_alarm(scores: Floats, rule: AlarmRule, clock: FrameClock) -> tuple[Array, Floats]:
    """Return each frame's class (0: alarm off, 1: on) and its confidence (1, or 0 without a score); both [T]."""
    is_on, _ = rule.apply(scores, clock.assumed_seconds[:-1])
    is_off = ~is_on & ~np.isnan(scores)
    one_hot = np.stack([is_off, is_on], axis=1)
    classes = one_hot.argmax(1)
    return classes, _select_confidence(one_hot, classes)


def _select_confidence(probabilities: Array, classes: Array) -> Floats:
    """Return from probabilities [T,K] that of each frame's class, [T]; 0 where it is undefined."""
    confidence: Floats = np.nan_to_num(probabilities[np.arange(len(classes)), classes])
    return confidence


def _make_scored_segment(label: str, frames: slice, clock: FrameClock, confidence: Floats) -> Segment:
    """Return some frames as a segment with their mean confidence, given that of every frame of the video."""
    # Frames may be unevenly spaced, so the means weight each frame by its duration.
    durations = np.diff(clock.positions[frames.start : frames.stop + 1]).clip(1e-9)
    mean_confidence = np.average(confidence[frames], weights=durations)
    low_confidence_fraction = np.average(confidence[frames] < MIN_FRAME_PROBABILITY, weights=durations)
    return replace(
        clock.make_segment(label, frames),
        confidence=round(float(mean_confidence), 2),
        doubtful=bool(low_confidence_fraction > _MAX_LOW_CONFIDENCE_FRACTION),
    )


def _list_true_segments(case: ScoredCase, output: OutputSpec, clock: FrameClock) -> list[Segment]:
    """Run-length encode the labels. Frames without a label get the class -1, and form no segment."""
    labels = np.nan_to_num(case.true_frames.get(output.name, np.full(1, np.nan)), nan=-1)
    return [clock.make_segment(output.classes[index], frames) for index, frames in _list_runs(labels) if index >= 0]


def _list_low_confidence_spans(confidence: Floats, clock: FrameClock) -> list[tuple[float, float]]:
    runs = _list_runs(confidence < MIN_FRAME_PROBABILITY)
    return [clock.make_segment("", frames).span for is_low, frames in runs if is_low]


def _replace_segments_with_moments(
    timeline: Timeline, case: ScoredCase, output: OutputSpec, clock: FrameClock
) -> Timeline:
    """Return a timeline whose predicted segments are the most unusual moments, in a class of their own."""
    true_classes = {segment.label: timeline.classes[segment.label] for segment in timeline.truth}
    classes = true_classes | {"unusual": len(output.classes)}
    return replace(timeline, classes=classes, segments=list(_find_moments(case, output.name, clock)))


def _find_moments(case: ScoredCase, output: str, clock: FrameClock) -> Iterator[Segment]:
    """Yield a one-second segment around each of the highest peaks of the anomaly score, the highest first."""
    scores = case.predicted[output].copy()
    times_s = clock.assumed_seconds[:-1]
    for _ in range(_MAX_MOMENTS):
        if np.isnan(scores).all():
            return
        frame = int(np.nanargmax(scores))
        distances_s = np.abs(times_s - times_s[frame])
        near = np.flatnonzero(distances_s < HOLD_S / 2)
        segment = clock.make_segment("unusual", slice(near[0], near[-1] + 1))
        peak = _locate_peak(case, output, clock, frame)
        yield replace(segment, confidence=None, peak=peak, score=float(f"{scores[frame]:.4g}"))
        scores[distances_s < _MIN_MOMENT_GAP_S] = np.nan


def _locate_highest_peak(
    case: ScoredCase, output: str, clock: FrameClock, frames: slice
) -> tuple[int, float, float] | None:
    """Return `_locate_peak` for the frame with the highest anomaly score among these."""
    peak_frame = frames.start + int(np.nanargmax(case.predicted[output][frames]))
    return _locate_peak(case, output, clock, peak_frame)


def _locate_peak(case: ScoredCase, output: str, clock: FrameClock, frame: int) -> tuple[int, float, float] | None:
    """Return the original frame number and the x and y of an anomaly; None if the model does not localise it."""
    positions = case.predicted.get(output + LOCATION_SUFFIX)
    if positions is None:
        return None
    x, y = positions[frame].round(1).tolist()
    return int(clock.frames[frame]), x, y


def _list_runs(values: Array) -> list[tuple[int, slice]]:
    """Run-length encode values [T]: return the value and the slice of each run."""
    borders = [0, *(np.flatnonzero(np.diff(values)) + 1).tolist(), len(values)]
    return [(int(values[first]), slice(first, stop)) for first, stop in itertools.pairwise(borders)]
