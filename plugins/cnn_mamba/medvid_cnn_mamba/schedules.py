"""Run-time estimates for networks with two paths and for memory banks; see `SpecialCandidate.schedule`.

A `Schedule` is the planner's estimate of the clips, steps and time of one candidate. These subclasses override the
quantities that differ for this plugin's candidates.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property

from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid_cnn_mamba.candidates.base import CnnCandidate
from medvid_core.specs import Candidate, Settings


@dataclass(frozen=True, kw_only=True)
class CnnSchedule(Schedule):
    """The schedule of a `CnnCandidate`, which may train a motion network in addition to a frozen encoder."""

    candidate: CnnCandidate

    @classmethod
    def is_paced(cls, data: DatasetStatistics, candidate: Candidate) -> bool:
        """Return whether to cap the frame rate at what shows motion: if candidate and data both have segments."""
        return isinstance(candidate, CnnCandidate) and bool(candidate.segments and data.segments_s)

    @property
    def frozen(self) -> bool:
        """Whether training reads only cached features. That is not so with a motion network, which reads pixels."""
        return super().frozen and not self.candidate.trained_side

    @property
    def training_pixels(self) -> int:
        """The number of pixels in a training clip. A motion network has its own frame size."""
        if self.candidate.trained_side:
            return self.frames * self.candidate.trained_side**2
        return super().training_pixels

    @property
    def scoring_megapixels(self) -> float:
        """The megapixels per window that the trained layers process in evaluation."""
        return self.training_pixels / 1e6 if self.candidate.trained_side else super().scoring_megapixels

    @property
    def overlap(self) -> int | None:
        """The overlap of windows, in frames. Instants need one, as an event near a window's end lacks later context."""
        return self.frames // 4 if self.candidate.segments == "instants" else None

    @property
    def encoded_frames(self) -> int:
        """The number of frames per window that the frozen encoder processes."""
        return math.ceil(self.frames / (self.candidate.encoder_stride or 1))

    @property
    def encoder_reading_s(self) -> float:
        """The seconds to read the encoder's frames. In a compressed video, the skipped frames must be decoded too."""
        stride = 1 if self.data.is_compressed else self.candidate.encoder_stride or 1
        return super().encoder_reading_s / stride

    @property
    def max_encoder_fraction(self) -> float:
        """The largest fraction of the budget that may be spent on the frozen encoder."""
        return self.candidate.max_encoder_fraction or super().max_encoder_fraction

    @property
    def training_minutes(self) -> float:
        """The budget, in minutes, for the minimum steps and passes that the candidate needs."""
        if not self.candidate.min_passes:
            return super().training_minutes
        min_steps = self.candidate.least_steps
        steps_for_passes = self.candidate.min_passes * self.epoch_steps
        steps = min(2 * min_steps, max(min_steps, steps_for_passes))
        return (self.non_training_s + steps * self.step_s) / 60

    @property
    def may_overrun(self) -> bool:
        """Whether the candidate stays eligible over budget: if it has ``min_passes``, the budget must allow them."""
        return not self.candidate.min_passes or self.training_minutes <= self.machine.minutes

    def limit_windows(self) -> Schedule:
        """Return a schedule that scores all windows if that is affordable, else the candidate's ``min_windows``."""
        if not self.candidate.min_windows:
            return super().limit_windows()
        return self if self.is_affordable else replace(self, max_windows=self.candidate.min_windows)

    @property
    def is_reduced(self) -> bool:
        """Whether the number of windows has been reduced to the candidate's minimum."""
        return self.max_windows == self.candidate.min_windows

    def is_outdone_by(self, other: Schedule) -> bool:
        """Return whether ``other`` trains the same network on more videos, by encoding fewer frames of each."""
        if not isinstance(other, CnnSchedule):
            return False
        dense = self.candidate
        sparse = other.candidate
        is_same_network = (sparse.weights, sparse.trained_side) == (dense.weights, dense.trained_side)
        has_more_videos = other.training_videos > self.training_videos
        is_sparser = 0 < dense.encoder_stride < sparse.encoder_stride
        return is_same_network and is_sparser and has_more_videos and other.is_affordable


@dataclass(frozen=True, kw_only=True)
class MemorySchedule(CnnSchedule):
    """The schedule of a memory bank of normal videos, which is filled with features instead of being trained."""

    @classmethod
    def minimises_error(cls, fixed: Settings) -> bool:
        """Return False: a memory bank minimises no error, although it shares its loss's name with networks that do."""
        return False

    @classmethod
    def read_labels(cls, data: DatasetStatistics, fixed: Settings) -> DatasetStatistics:
        """Return the dataset statistics with frame labels treated as video labels, which are all that a bank uses."""
        return replace(data, anomaly_labels="videos") if data.anomaly_labels == "frames" else data

    @classmethod
    def is_paced(cls, data: DatasetStatistics, candidate: Candidate) -> bool:
        """Return True: a memory bank always samples frames at a rate that shows motion."""
        return True

    def shape_clip(self, most_frames: int) -> tuple[int, int, str]:
        """Return the default clip shape. A memory bank can use a video's label without a clip that spans the video."""
        unlabelled_data = replace(self.data, anomaly_labels="none")
        return CnnSchedule.shape_clip(replace(self, data=unlabelled_data), most_frames)

    @property
    def reads_only_its_clips(self) -> bool:
        """False, because a memory bank reads whole videos."""
        return False

    @cached_property
    def encoding_speedup(self) -> float:
        """No speed-up from half precision: the features are compared with a threshold, so they stay in float32."""
        return 1.0

    @cached_property
    def scorings(self) -> dict[str, float]:
        """The passes over each split. Training videos get two: to fill the bank, and with their patient held out."""
        return {"train": 2, "val": 2, "test": 1}
