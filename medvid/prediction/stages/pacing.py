"""Pipeline steps for temporal subsampling: select the frames that the model analyses, at its frame rate.

Two settings of a model thin out a video:

- ``clip.rate`` is a number of frames per second. At a rate of 5, every sixth frame of a 30 fps video is kept.
- ``clip.stride`` is the distance between the frames of a window. With a stride of 2, the network sees two interleaved
  sequences, called *passes*: the frames 0, 2, 4, … and the frames 1, 3, 5, ….

`Subsampler` applies only the rate, since a recording's windows handle the stride. `LiveSubsampler` applies both.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from statistics import median_low

import numpy as np

from medvid.media.subsampling import FrameSubsampling, count_ticks
from medvid.prediction.adapting.matching import STRIDE_STEP, match_stride
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.stages.adapting import note_adapted_stream
from medvid.prediction.stages.base import LiveFrame, PipelineStep, RecordedVideo, RemarkCallback
from medvid_core.models.build import get_model_info
from medvid_core.models.info import DEFAULT_FPS, ModelInfo
from medvid_core.remarks import Remark
from medvid_core.tasks import task_of

_FPS_UPDATE_COUNTS = (1, 2, 4, 8, 16, 32, 64)
"""The frame rate is estimated after this many frame intervals: at once, and again later, since time stamps jitter."""


@dataclass(frozen=True)
class Subsampler(PipelineStep[RecordedVideo]):
    """Selects the analysed frames of a recording. The next step chooses its normalisation from all frames first."""

    info: ModelInfo | None

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield the recording with its `RecordedVideo.subsampling`."""
        assumed_fps = self.info.assumed_fps if self.info else DEFAULT_FPS
        yield replace(frames, subsampling=FrameSubsampling.choose(frames.video, frames.windows.clip.rate, assumed_fps))


class LiveSubsampler(PipelineStep[LiveFrame]):
    """Subsamples a stream, and assigns its frames to passes. With a stride s, pass p has the frames p, p + s, ….

    Attributes:
        stride: the number of passes. A temporal stage follows all frames in one.
        makes_one_pass: whether the frames of all other passes are skipped.
        skipped: the number of frames that were not passed on.
    """

    def __init__(self, capabilities: Capabilities, adapts: bool, report: RemarkCallback) -> None:
        info = get_model_info(capabilities.model)
        self._info = info
        self._report = report
        # Test-time normalisation may adjust the stride to the stream's frame rate.
        self._matches_stride = adapts and not info.form.is_unfinished and capabilities.temporal_stage is None
        self._has_reported_stride = False
        # The first time stamps, for `_measure_fps`. The next three attributes are the state of `_assign_kept_index`.
        self._times_s: list[float] = []
        self._first_s = 0.0
        self._latest_tick = math.nan
        self._kept_count = 0
        self.stride = info.stride if capabilities.temporal_stage is None else 1
        is_of_whole_video = all(task_of(output).belongs_to == "clip" for output in info.outputs)
        self.makes_one_pass = bool(info.rate) or is_of_whole_video or capabilities.revises_predictions
        self.skipped = 0

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with the number of its pass, unless it is skipped."""
        if self._matches_stride and (fps := frames.fps or self._measure_fps(frames.time_s)):
            self.stride = match_stride(self._info, fps)
            if self.stride != self._info.stride and not self._has_reported_stride:
                self._has_reported_stride = True
                self._report(note_adapted_stream(STRIDE_STEP))
        index = self._assign_kept_index(frames) if self._info.rate else frames.number
        if index is None or (self.makes_one_pass and index % self.stride):
            self.skipped += 1
        else:
            yield replace(frames, pass_number=index % self.stride)

    def _measure_fps(self, time_s: float | None) -> float | None:
        """Take in the time of the next frame, and return the rate if there is a new estimate. Pauses do not count."""
        if time_s is None or len(self._times_s) > _FPS_UPDATE_COUNTS[-1]:
            return None
        self._times_s.append(time_s)
        steps_s = np.diff(self._times_s)
        if len(steps_s) not in _FPS_UPDATE_COUNTS:
            return None
        median_s = median_low(steps_s)
        if not median_s > 0:  # also if it is NaN
            return None
        is_regular = (steps_s >= 0) & (steps_s < 3 * median_s)  # a longer interval is a pause
        return round(float(1 / steps_s[is_regular].mean()), 6)

    def _assign_kept_index(self, frame: LiveFrame) -> int | None:
        """Return the frame's index among those that `FrameSubsampling` keeps; None if it is dropped.

        A tick is one period of the model's frame rate, and the first frame of each tick is kept.
        """
        if frame.time_s is None and not frame.number:
            assumed = f"{self._info.assumed_fps:.3g} fps"
            self._report(Remark("note", f"The frames have no times, and are taken to be recorded at {assumed}."))
        time_s = frame.time_s
        if time_s is None or math.isnan(time_s):
            time_s = self._first_s + frame.number / self._info.assumed_fps
        if not self._kept_count:
            self._first_s = time_s
        tick = float(count_ticks(time_s - self._first_s, self._info.rate))
        if tick == self._latest_tick:
            return None
        self._latest_tick = tick
        self._kept_count += 1
        return self._kept_count - 1
