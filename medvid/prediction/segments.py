"""Temporal segmentation results: per-frame classes as segments, in the frames and seconds of the original video.

`medvid.prediction.timelines` builds them. At 2 frames a second, the frame classes ``A A A B B`` become:

    label   start_frame   end_frame   start_s   end_s
    A       0             2           0.0       1.5
    B       3             4           1.5       2.5

The segments of one output form a `Timeline`, which reports plot and ``segments.csv`` lists. A preprocessor may have
dropped frames, so a `FrameClock` maps the frames that the model saw back to the recording.

Anomaly detection has scores instead of classes. If its `AlarmRule` raises alarms (``is_armed``), the segments are the
periods in which the alarm is on or off. Otherwise they are the *moments*: one second around each of the highest scores.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from medvid.prediction.alarm_rule import UNSUPPORTED, AlarmRule
from medvid.prediction.lesion_list import Lesion
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.tasks.scored_case import ScoredCase

_MAX_ALARM_FRACTION = 0.9
"""A video gets a warning if the alarm is on for more than this fraction of it."""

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
        self.seconds = _find_frame_borders_s(case, num_frames, begins_with_recording=self.frames[0] == 0)
        self.positions: Array = self.frames if self.seconds is None else self.seconds
        self.assumed_seconds: Floats = np.arange(num_frames + 1) / DEFAULT_FPS if self.seconds is None else self.seconds

    @classmethod
    def from_case(cls, case: Case) -> FrameClock:
        """Return the clock of a video."""
        return cls(make_scored_case(case, outputs=(), predicted={}), case.frames, case.source_frames)

    def make_segment(self, label: str, frames: slice) -> Segment:
        """Return some frames of the case as a segment."""
        first, stop = self.frames[[frames.start, frames.stop]].tolist()
        segment = Segment(label=label, start_frame=first, end_frame=max(first, stop - 1))
        if self.seconds is None:
            return segment
        start, end = self.seconds[[frames.start, frames.stop]].round(3).tolist()
        return replace(segment, start_s=start, end_s=end, duration_s=round(end - start, 3))


def _find_frame_borders_s(case: ScoredCase, num_frames: int, begins_with_recording: bool) -> Floats | None:
    """Return when each frame begins and the last one ends, [T+1]: by time stamps, else by frame rate, else None."""
    if num_frames > 1 and case.times_s is not None and len(case.times_s) == num_frames:
        # Times count from the recording's first frame. If the case begins later, they are kept as they are.
        origin_s = case.times_s[0] if begins_with_recording else 0
        times = case.times_s - origin_s
        end_s = 2 * times[-1] - times[-2]  # the last frame is taken to last as long as the one before it
        return np.append(times, end_s)
    if case.fps > 0:
        return np.arange(num_frames + 1) / case.fps
    return None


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
            columns: dict[str, Any] = {}
            if self.segments:  # the highest moment comes first
                columns[f"highest_score/{self.name}"] = self.segments[0].score
            columns[f"withheld/alarm/{self.name}"] = UNSUPPORTED  # the reason why no alarm is raised
            return columns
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
            row: dict[str, Any] = {"output": self.name, "class": segment.label}
            borders = f"frames {segment.start_frame} to {segment.end_frame}"
            if self.is_timed:
                row |= {"start_s": segment.start_s, "end_s": segment.end_s, "duration_s": segment.duration_s}
                borders += f" at {segment.start_s} to {segment.end_s} s"
            row["start_frame"] = segment.start_frame
            row["end_frame"] = segment.end_frame
            row["confidence"] = segment.confidence
            if self.lists_moments:
                row["score"] = segment.score
            row["doubtful"] = "yes" if segment.doubtful else "no"
            row["unusual_order"] = "yes" if segment.unusual_order else "no"
            row["as_predicted"] = borders
            yield row
