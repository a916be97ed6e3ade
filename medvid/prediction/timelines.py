"""Build the `Timeline` of an output from its per-frame predictions, by run-length encoding.

- `make_timelines` handles frame classes, such as surgical phases: each run of frames of one class is a `Segment`.
- It also handles anomaly scores. The output's `AlarmRule` gives each frame the class alarm off or alarm on. A rule that
  would raise too many false alarms is not *armed*, and the segments are then the *moments*: one second around each of
  the highest scores.
- `make_lesion_timeline` has a segment for each lesion in the masks.

Frame indices here count the T frames that the model saw. A `FrameClock` maps them to the frames and seconds of the
original video. A `ScoredCase` holds a video's predicted arrays and its labels, by the name of the output.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from medvid.prediction.alarm_rule import HOLD_S, AlarmRule
from medvid.prediction.class_order import has_segments
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case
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

_ALARM_ON = 1
"""The index of the class ``abnormal``."""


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
    foreground_indices = {name: output.mask_classes.index(lesion.label) - 1 for name, lesion in lesions_by_name.items()}
    return Timeline(
        name="lesions",
        classes=foreground_indices,
        span=clock.make_segment("", slice(0, case.frames)).span,
        is_timed=clock.seconds is not None,
        segments=[
            Segment(
                label=name,
                start_frame=lesion.start_frame,
                end_frame=lesion.end_frame,
                start_s=lesion.start_s,
                end_s=lesion.end_s,
                confidence=lesion.confidence,
            )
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
        output = replace(output, classes=task_of(output).classes(output))  # the task names the two states of the alarm
        frame_classes, confidence = _classify_by_alarm(case.predicted[output.name], rule, clock)
        segments = _list_predicted_segments(output, frame_classes, confidence, order, clock)
        segments = _add_alarm_peaks(segments, frame_classes, case, output.name, clock)
    else:
        frame_classes, confidence = _classify_by_probability(case, output.name)
        segments = _list_predicted_segments(output, frame_classes, confidence, order, clock)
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
    if timeline.lists_moments:
        return _replace_segments_with_moments(timeline, case, output, clock)
    return timeline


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


def _list_predicted_segments(
    output: OutputSpec, frame_classes: Array, confidence: Floats, order: ClassOrder, clock: FrameClock
) -> list[Segment]:
    """Return a segment for each run in the frames' classes [T], and mark those that follow in an unusual order."""
    segments: list[Segment] = []
    for class_index, frames in _list_runs(frame_classes):
        label = output.classes[class_index]
        has_unusual_order = bool(segments) and order.is_unusual(segments[-1].label, label)
        segment = _make_scored_segment(label, frames, clock, confidence)
        segments.append(replace(segment, unusual_order=has_unusual_order))
    return segments


def _add_alarm_peaks(
    segments: Sequence[Segment], frame_classes: Array, case: ScoredCase, output: str, clock: FrameClock
) -> list[Segment]:
    """Return the segments with the peak of each alarm, and without confidences, since scores are not probabilities."""
    with_peaks = []
    for segment, (class_index, frames) in zip(segments, _list_runs(frame_classes), strict=True):
        peak = _locate_highest_peak(case, output, clock, frames) if class_index == _ALARM_ON else None
        with_peaks.append(replace(segment, confidence=None, peak=peak))
    return with_peaks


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
    if output.name not in case.true_frames:
        return []
    labels = np.nan_to_num(case.true_frames[output.name], nan=-1)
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
        near = np.flatnonzero(distances_s < HOLD_S / 2)  # a moment lasts as long as an alarm is held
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
