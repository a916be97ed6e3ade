"""Estimate the time and the memory that a candidate needs for training and scoring, and choose its batch size.

`Workload` is the middle layer of the planner's cost model: `ClipSampling` says how many clips of what size there are,
this class what each costs, and `Schedule` how many steps fit into the budget. An estimate is made in three steps:

1. `declare_costs` guesses unit costs. Its module lists them all; the main ones are ``training_s`` and ``clip_gb`` per
   clip, ``forward_s`` and ``reading_s`` per window, and ``encoding_s`` and ``preparing_s`` per frame.
2. `Workload.costs` scales each by the ratio of measured to declared cost in the most similar benchmark.
3. The other members multiply these costs by numbers of clips, windows or frames.

A *clip* is an input in training, and a *window* is a clip on which a video is scored. Names that end in ``_s`` are
seconds. These members are inherited::

    data, machine, candidate    the data set's statistics, the hardware, and the network with its recipe
    fixed                       the settings that the plan must not change, by key
    frames, size                the shape of a clip
    frozen                      whether training reads only the cached features of a frozen encoder
    read_fractions[split]       the fraction of all videos that is read for a split
    mean_windows[split]         the windows that are read per video
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from medvid.planning.batch_sizes import choose_default_batch
from medvid.planning.declared_costs import FIXED_GB, LIBRARIES_GB, SCORE_S, SLOW_METRICS_S, declare_costs
from medvid.planning.layout import ClipSampling
from medvid.planning.machine import BenchmarkTiming, correct_cost, find_bf16_speedup, find_nearest_timing

_MAX_OVERHEAD_FRACTION = 0.9
"""The largest fraction of a timed micro-batch that counts as such overhead."""

USABLE_MEMORY_FRACTION = 0.7
"""The fraction of a device's memory that a step may fill."""


class GpuOverhead(NamedTuple):
    """A GPU's fixed time per micro-batch: in seconds, and as a fraction of the micro-batch that was benchmarked."""

    seconds: float
    fraction: float


@dataclass(frozen=True, kw_only=True)
class Workload(ClipSampling):
    """A clip layout with its time and memory costs on a machine.

    Attributes:
        batch_factor: the factor on a GPU's default batch size.
    """

    batch_factor: float = 1.0

    # The unit costs: as declared, and as corrected by the benchmark.

    @cached_property
    def declared_costs(self) -> dict[str, float]:
        """The unit costs before any benchmark, for one process."""
        return declare_costs(self)

    @cached_property
    def costs(self) -> dict[str, float]:
        """The declared costs, corrected by the benchmark timings."""
        timings = self.machine.valid_timings
        network = self.candidate.summary
        return {name: correct_cost(timings, network, name, cost) for name, cost in self.declared_costs.items()}

    def find_timing(self, name: str) -> BenchmarkTiming | None:
        """Return the timing that corrects a cost; None if that has not been measured."""
        return find_nearest_timing(
            self.machine.valid_timings, self.candidate.summary, name, self.declared_costs.get(name, 0)
        )

    @cached_property
    def gpu_overhead(self) -> GpuOverhead:
        """The GPU's fixed time per micro-batch; zero if it was not measured."""
        timing = self.find_timing("training_s")
        if timing is None:
            return GpuOverhead(seconds=0.0, fraction=0.0)
        micro_batch_s = timing.clips * timing.measured["training_s"]
        fraction = min(_MAX_OVERHEAD_FRACTION, timing.measured.get("overhead_s", 0.0) / micro_batch_s)
        return GpuOverhead(seconds=fraction * micro_batch_s, fraction=fraction)

    @property
    def overhead_s(self) -> float:
        """The seconds that a GPU takes for a micro-batch however few its clips are; 0 if that was not measured."""
        return self.gpu_overhead.seconds

    @cached_property
    def training_speedup(self) -> float:
        """The speed-up of training steps on a CPU from the plan's use of bfloat16; 1 if it is not used."""
        return 1.0 if "train.precision" in self.fixed else self._find_speedup("training")

    @cached_property
    def encoding_speedup(self) -> float:
        """The speed-up of the frozen encoder on training videos from bfloat16; 1 if that is not used.

        Test videos are encoded in float32. In a cross-validation each video is both trained on and tested, so it would
        have to be encoded twice, and bfloat16 is not used.
        """
        is_disabled = "no" in (self.fixed.get("train.precision"), self.fixed.get("train.feature_precision"))
        if is_disabled or self.data.is_cross_validated:
            return 1.0
        return self._find_speedup("encoding") if self.has_frozen_encoder else 1.0

    def _find_speedup(self, work: str) -> float:
        """Return the measured speed-up of bfloat16 for ``training`` or ``encoding``; 1 if there is none."""
        timings = self.machine.valid_timings if self.machine.bf16 else ()
        return find_bf16_speedup(timings, self.candidate.summary, work, self.declared_costs[f"{work}_s"])

    # The batch and its memory.

    @cached_property
    def batch_size(self) -> int:
        """The number of clips in a step. It can be divided evenly among the processes and their micro-batches."""
        micro_batches = self.machine.processes * self.get_fixed_count("train.accumulate", 1)
        # `batch_factor` may shrink a GPU's batch, but not below the size that a CPU would use.
        min_size = choose_default_batch(self, "cpu")
        target_size = max(min_size, self.batch_factor * choose_default_batch(self, self.machine.kind))
        clips_per_micro_batch = max(self._min_micro_batch, math.ceil(target_size / micro_batches))
        if not self._can_hold(clips_per_micro_batch):
            # `accumulate` will split it further, so make it a multiple of the smallest micro-batch.
            clips_per_micro_batch += clips_per_micro_batch % self._min_micro_batch
        return self.get_fixed_count("train.batch_size", micro_batches * clips_per_micro_batch)

    @cached_property
    def accumulate(self) -> int:
        """The gradient accumulation steps: the fewest that fit into memory, or else the most that are allowed."""
        return self.get_fixed_count("train.accumulate", self._choose_accumulation())

    def _choose_accumulation(self) -> int:
        """Divide the clips of one process evenly: 12 clips may become 1, 2, 3, 4 or 6 micro-batches of at least 2."""
        clips = self.batch_size / self.machine.processes
        max_count = int(clips) // self._min_micro_batch
        possible_counts = [count for count in range(1, max_count + 1) if int(clips) % count == 0] or [1]
        for count in possible_counts:
            if self._can_hold(clips / count):
                return count
        return possible_counts[-1]

    @property
    def micro_batch_size(self) -> int:
        """The number of clips in a micro-batch."""
        return max(1, self.batch_size // (self.machine.processes * self.accumulate))

    @property
    def _min_micro_batch(self) -> int:
        """The fewest clips in a micro-batch: two, since batch normalisation needs more than one.

        A network that works at full resolution cannot fall back on smaller frames if two clips do not fit. Our own such
        networks therefore use no batch normalisation, and may get a single clip.
        """
        works_at_full_resolution = not self.candidate.sides
        is_published_method = bool(self.fixed.get("train.method"))
        return 1 if works_at_full_resolution and not is_published_method else 2

    @property
    def fits_memory(self) -> bool:
        """Whether a micro-batch fits into the device's memory."""
        return self._can_hold(self.batch_size / (self.machine.processes * self.accumulate))

    def estimate_memory_gb(self, accumulate: int) -> float:
        """Return the memory of a process that divides its part of the batch into ``accumulate`` micro-batches."""
        return self._estimate_gb_for_clips(self.batch_size / (self.machine.processes * accumulate))

    def _can_hold(self, clips: float) -> bool:
        """Whether a micro-batch of so many clips fits into the device's memory."""
        return self._estimate_gb_for_clips(clips) <= USABLE_MEMORY_FRACTION * self.machine.memory_gb

    def _estimate_gb_for_clips(self, clips: float) -> float:
        return max(FIXED_GB, LIBRARIES_GB + self.costs["weights_gb"]) + clips * self.costs["clip_gb"]

    # The inputs of the time to train; see `medvid.planning.step_time`.

    @property
    def budget_s(self) -> float:
        """The seconds that the run may take."""
        return 60 * self.machine.minutes

    @cached_property
    def epoch_steps(self) -> int:
        """The number of steps in an epoch."""
        return math.ceil(self.training_videos * self.mean_epoch_clips / self.batch_size)

    @cached_property
    def num_loaders(self) -> int:
        """How many clips the run will load at once. Cached features are read without workers."""
        if self.frozen:
            return self.machine.processes
        pixels = self.micro_batch_size * self.frames * math.prod(self.size)
        workers = self.fixed.get("train.workers")
        return self.machine.count_loaders(pixels, workers if isinstance(workers, int) else None)

    # The time to cache the features of a frozen encoder.

    @property
    def encoding_s(self) -> float:
        """The seconds to fill the cache of features. Of the training videos, only windows with a label are encoded."""
        return sum(map(self.estimate_encoding_s, self.read_fractions))

    def estimate_encoding_s(self, split: str) -> float:
        """Return the seconds in which the frozen encoder caches the features of a split; 0 without such an encoder."""
        if not self.has_frozen_encoder:
            return 0.0
        windows = self.mean_windows[split]
        encoder_s = self.window_encoding_s
        if split == "train":
            windows = self.count_encoded_clips(self.get_fixed_count("train.max_clips_per_case", default=0))
            encoder_s /= self.encoding_speedup
        num_videos = self.read_fractions[split] * self.data.videos
        return num_videos * windows * (encoder_s + self.encoder_reading_s) / self.machine.processes

    @property
    def window_encoding_s(self) -> float:
        """The seconds in which the frozen encoder of one process computes a window."""
        return self.encoded_frames * self.costs["encoding_s"]

    @property
    def encoded_frames(self) -> int:
        """The number of frames of a window that the frozen encoder sees."""
        return self.frames

    @property
    def encoder_reading_s(self) -> float:
        """The seconds to read the `encoded_frames` of a window from the files."""
        return self.costs["reading_s"]

    # The time to score videos.

    @property
    def video_scoring_s(self) -> float:
        """The seconds to score one video of the mean length."""
        return self.estimate_pass_s(1 / self.data.videos)

    def estimate_pass_s(self, fraction: float, split: str = "test") -> float:
        """Return the seconds to score a fraction of all videos once, with the windows of a split."""
        if self.find_timing("scoring_s"):  # a measured total per frame is better than a sum of estimates
            return self._count_frames(fraction) * self.costs["scoring_s"]
        window_s = self.costs["forward_s"] + self.costs["reading_s" if self.needs_pixels else "loading_s"]
        windows_s = fraction * self.data.videos * self.mean_windows[split] * window_s / self.machine.processes
        return windows_s + self._estimate_metrics_s(fraction, SCORE_S)

    def estimate_slow_metrics_s(self, fraction: float) -> float:
        """Return the seconds for the slow metrics, which only the test computes, on a fraction of all videos."""
        if self.find_timing("testing_s"):
            return self._count_frames(fraction) * max(0.0, self.costs["testing_s"] - self.costs["scoring_s"])
        return self._estimate_metrics_s(fraction, SLOW_METRICS_S)

    def _estimate_metrics_s(self, fraction: float, megapixel_s: float) -> float:
        """Return the seconds for the metrics on a fraction of all videos. Only those of masks take any time."""
        if self.data.level != "pixel":
            return 0.0
        megapixels = fraction * self.data.videos * self.data.labelled_frames * math.prod(self.data.size) / 1e6
        return megapixels * megapixel_s * self.machine.slowness / self.machine.processes

    def _count_frames(self, fraction: float) -> float:
        """Return the number of frames per process in a fraction of all videos."""
        return fraction * self.data.videos * self.data.mean_length / self.machine.processes
