"""Estimate the time and the memory that a candidate needs for training and scoring, and choose its batch size.

`Workload` is the middle layer of the planner's cost model: `ClipSampling` says how many clips of what size there are,
this class what each costs, and `Schedule` how many steps fit into the budget. An estimate is made in three steps:

1. `Workload.declared_costs` guesses unit costs, such as the seconds to train on one clip. It uses the costs that the
   candidate's author has declared, and the constants below.
2. Once the machine has been benchmarked, each unit cost is scaled by measured / declared of the most similar timing.
3. The other members multiply the unit costs by numbers of clips, windows or frames, as `Workload.step_s` does.

The unit costs are:

    training_s     the forward and backward pass of one clip
    forward_s      the forward pass of one window
    encoding_s     the frozen encoder's pass over one frame
    reading_s      reading one window from the video files
    loading_s      taking one clip from the cache, and augmenting it
    preparing_s    preprocessing one frame
    clip_gb        the memory for one clip in training
    weights_gb     the memory for the weights and the optimiser

A *clip* is an input in training, and a *window* is a clip on which a video is scored. Names that end in ``_s`` are
seconds. Times "of one core" refer to the reference core; see `Machine.slowness`.

`ClipSampling` provides the inputs (``data``, ``machine``, ``candidate``, and the user's ``fixed`` settings) and the
shape of a clip (``frames``, ``stride``, ``size``, ``patch``). ``frozen`` says that training uses only cached features.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from medvid.planning.batch_sizes import choose_default_batch
from medvid.planning.dataset_statistics import MAX_PREPARED_FRAMES
from medvid.planning.layout import ClipSampling
from medvid.planning.machine import BenchmarkTiming, correct_cost, find_bf16_speedup, find_nearest_timing

FORWARD_FRACTION = 0.33
"""The forward pass's fraction of the cost of a training step."""

FRAME_S = 0.002
"""Seconds of one core to open a frame."""

# Seconds of one core for a million pixels:
DECODE_S = 0.02
AUGMENT_S = 0.03
SCORE_S = 0.1
FURTHER_METRICS_S = 0.3  # only the test gets these slow metrics

KEY_FRAME_INTERVAL = 30
"""The number of frames that are decoded to seek to a random position in a compressed video."""

PREPARE_S = 0.007
"""Seconds of one core for a preprocessor to make one frame, with its optical flow."""

CLIP_S = 0.003
"""Seconds of one core to take a small clip from the cache of decoded frames."""

PATCH_S = 0.004
"""Seconds of one core to crop and augment the patch of a clip."""

CACHED_S = 0.004
"""Seconds of one core to read a million pixels of cached frames."""

_BOOKKEEPING_S = 0.002
"""The seconds in which one core logs a step."""

_RUN_SLOWDOWN = 1.05
"""A step of a run takes about this many times as long as one of a benchmark, which neither logs nor loads."""

_OVERHEAD_S = 0.005
"""A GPU's typical fixed time per micro-batch."""

_MAX_OVERHEAD_FRACTION = 0.9
"""The largest fraction of a timed micro-batch that counts as such overhead."""

USABLE_MEMORY_FRACTION = 0.7
"""The fraction of a device's memory that a step may fill."""

FIXED_GB = 1.5
"""The memory that libraries, weights and the optimiser take, whatever the batch size."""

_LIBRARIES_GB = 1.0
"""The part of `FIXED_GB` that does not depend on the network."""

TEACHER_WARM_UP_FRACTION = 0.25
"""For this fraction of the steps, the network sees only labelled clips. Then half of the clips are unlabelled."""

UNLABELLED_CLIP_REPEATS = 4
"""An unlabelled clip is sampled about this often. The number of clips to decode thus depends only on the steps."""

_BF16_BENCHMARK_FACTOR = 1.5
"""A CPU's benchmark computes for this many times as long if it also times bfloat16."""


class _GpuOverhead(NamedTuple):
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
        candidate = self.candidate
        machine = self.machine
        # The time that one process's device takes, relative to the reference core.
        core_slowness = machine.slowness if machine.device == "cpu" else 1
        device_slowness = machine.processes / machine.speed * core_slowness
        frame_megapixels = math.prod(self.size) / 1e6
        training_megapixels = self.training_pixels / 1e6
        teacher_fraction = FORWARD_FRACTION / 2 if self.has_teacher else 0.0  # the teacher sees half of the clips
        costs = {
            "training_s": device_slowness * candidate.cost * (1 + teacher_fraction) * training_megapixels,
            "forward_s": device_slowness * candidate.cost * FORWARD_FRACTION * self.scoring_megapixels,
            "encoding_s": device_slowness * candidate.encoder_cost * frame_megapixels,
            "loading_s": machine.slowness * self._declared_loading_s,
            "reading_s": machine.slowness * self._declared_reading_s,
            "preparing_s": machine.slowness * PREPARE_S if self.data.is_preprocessed else 0.0,
            "clip_gb": candidate.memory * training_megapixels if self._needs_pixels else 0.0,
            "weights_gb": FIXED_GB - _LIBRARIES_GB,
        }
        return costs if machine.device == "cpu" else costs | self._declare_gpu_costs(costs)

    def _declare_gpu_costs(self, costs: dict[str, float]) -> dict[str, float]:
        """Return three more unit costs, which only a GPU's benchmark measures.

        They are the fixed time per micro-batch, and the time to score one frame without and with the slow metrics.
        """
        machine = self.machine
        frame_s = (costs["forward_s"] + costs["reading_s"]) / self.frames
        labelled_megapixels = math.prod(self.data.size) / 1e6 * self.data.labelled_frames / self.data.mean_length
        scoring_s = frame_s + machine.slowness * SCORE_S * labelled_megapixels
        testing_s = scoring_s + machine.slowness * FURTHER_METRICS_S * labelled_megapixels
        return {"overhead_s": _OVERHEAD_S, "scoring_s": scoring_s, "testing_s": testing_s}

    @property
    def _declared_loading_s(self) -> float:
        """The seconds to take a training clip from its cache, and to augment it."""
        if not self._needs_pixels:
            return FRAME_S
        if self.patch:
            return PATCH_S + CACHED_S * self.frames * (math.prod(self.size) / 1e6)
        return CLIP_S + AUGMENT_S * (self.training_pixels / 1e6)

    @property
    def _declared_reading_s(self) -> float:
        """The seconds to read a window from the files. A compressed video is opened once, and decodes the gaps too."""
        if not self.data.is_compressed:
            return self.frames * (FRAME_S + self._frame_decoding_s)
        # Skipped frames must be decoded too, but over a gap wider than the key frames' interval the decoder seeks.
        decoded_per_frame = self.stride * min(self.data.interval, KEY_FRAME_INTERVAL)
        return self.frames * (FRAME_S / 4 + self._frame_decoding_s * decoded_per_frame)

    @property
    def _frame_decoding_s(self) -> float:
        """The seconds to decode one frame: of the preprocessor's output if there is one, or else of the recording."""
        stored_size = self.size if self.data.is_preprocessed else self.data.size
        return DECODE_S * math.prod(stored_size) / 1e6

    @property
    def _needs_pixels(self) -> bool:
        """Whether a batch holds images or feature maps, and not just a small vector of cached features per frame."""
        return not self.frozen or self.data.level == "pixel"

    @cached_property
    def _costs(self) -> dict[str, float]:
        """The declared costs, corrected by the benchmark timings."""
        timings = self.machine.valid_timings
        network = self.candidate.summary
        return {name: correct_cost(timings, network, name, cost) for name, cost in self.declared_costs.items()}

    def _find_timing(self, name: str) -> BenchmarkTiming | None:
        """Return the timing that corrects a cost; None if that has not been measured."""
        return find_nearest_timing(
            self.machine.valid_timings, self.candidate.summary, name, self.declared_costs.get(name, 0)
        )

    @cached_property
    def _overhead(self) -> _GpuOverhead:
        """The GPU's fixed time per micro-batch; zero if it was not measured."""
        timing = self._find_timing("training_s")
        if timing is None:
            return _GpuOverhead(seconds=0.0, fraction=0.0)
        timed_s = timing.clips * timing.measured["training_s"]
        fraction = min(_MAX_OVERHEAD_FRACTION, timing.measured.get("overhead_s", 0.0) / timed_s)
        return _GpuOverhead(seconds=fraction * timed_s, fraction=fraction)

    @property
    def overhead_s(self) -> float:
        """The seconds that a GPU takes for a micro-batch however few its clips are; 0 if that was not measured."""
        return self._overhead.seconds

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
        return self._find_speedup("encoding") if self.candidate.encoder_cost else 1.0

    def _find_speedup(self, work: str) -> float:
        timings = self.machine.valid_timings if self.machine.bf16 else ()
        return find_bf16_speedup(timings, self.candidate.summary, work, self.declared_costs[f"{work}_s"])

    # The batch and its memory.

    @cached_property
    def batch_size(self) -> int:
        """The number of clips in a step. It can be divided evenly among the processes and their micro-batches."""
        micro_batches = self.machine.processes * self._get_fixed_count("train.accumulate", 1)
        # `batch_factor` may shrink a GPU's batch, but not below the size that a CPU would use.
        min_size = choose_default_batch(self, "cpu")
        target_size = max(min_size, self.batch_factor * choose_default_batch(self, self.machine.kind))
        clips_per_micro_batch = max(self._min_micro_batch, math.ceil(target_size / micro_batches))
        if not self._can_hold(clips_per_micro_batch):
            # `accumulate` will split it further, so make it a multiple of the smallest micro-batch.
            clips_per_micro_batch += clips_per_micro_batch % self._min_micro_batch
        return self._get_fixed_count("train.batch_size", micro_batches * clips_per_micro_batch)

    @cached_property
    def accumulate(self) -> int:
        """The gradient accumulation steps: the fewest that fit into memory, or else the most that are allowed."""
        # Only counts that divide the clips evenly, into micro-batches that are large enough, are possible.
        clips = self.batch_size / self.machine.processes
        max_count = int(clips) // self._min_micro_batch
        divisors = [count for count in range(1, max_count + 1) if int(clips) % count == 0] or [1]
        counts_that_fit = (count for count in divisors if self._can_hold(clips / count))
        return self._get_fixed_count("train.accumulate", next(counts_that_fit, divisors[-1]))

    @property
    def micro_batch_size(self) -> int:
        """The number of clips in a micro-batch."""
        return max(1, self.batch_size // (self.machine.processes * self.accumulate))

    @property
    def _min_micro_batch(self) -> int:
        """The fewest clips in a micro-batch: two, since batch normalisation needs more than one.

        A candidate without ``sides`` may have a single clip. It works at full resolution, so it cannot fall back on
        smaller frames if two clips do not fit. Our own such networks therefore use no batch normalisation.
        """
        return 2 if self.candidate.sides or self.fixed.get("train.method") else 1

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
        return max(FIXED_GB, _LIBRARIES_GB + self._costs["weights_gb"]) + clips * self._costs["clip_gb"]

    # The time to train.

    @property
    def budget_s(self) -> float:
        """The seconds that the run may take."""
        return 60 * self.machine.minutes

    @cached_property
    def epoch_steps(self) -> int:
        """The number of steps in an epoch."""
        sampling = self.fixed.get("clip.sampling")
        if sampling == "dense":
            clips_per_video = self.data.labelled_frames
        elif sampling == "all" or self.has_fixed_clips:
            clips_per_video = self._count_fixed_clips()
        else:
            clips_per_video = self._count_random_clips()
        if max_per_patient := self._get_fixed_count("clip.max_numerosity", 0):
            clips_per_video = min(clips_per_video, max_per_patient * self.data.patients / self.data.videos)
        if max_per_case := self._get_fixed_count("train.max_clips_per_case", 0):
            clips_per_video = min(clips_per_video, max_per_case)
        return math.ceil(self.training_videos * clips_per_video / self.batch_size)

    @cached_property
    def step_s(self) -> float:
        """The seconds of a training step.

        On a CPU, loading and computing add up. They also do with cached features, which are read without workers.
        Otherwise a GPU computes while workers load the next clips, so the slower of the two sets the pace.
        """
        machine = self.machine
        computing_s = self._costs["training_s"] / self.training_speedup / machine.processes
        loading_s = self._clip_loading_s / self._loaders
        slowdown = _RUN_SLOWDOWN if machine.timings else 1
        logging_s = _BOOKKEEPING_S * machine.slowness
        if machine.device == "cpu":
            return self.batch_size * (computing_s + loading_s) * slowdown + logging_s
        overhead = self._overhead
        device_s = self.batch_size * computing_s * (1 - overhead.fraction) + self.accumulate * overhead.seconds
        if self.frozen:
            return (device_s + self.batch_size * loading_s) * slowdown + logging_s
        return max(device_s, self.batch_size * loading_s, logging_s) * slowdown

    @property
    def _clip_loading_s(self) -> float:
        """The seconds in which one loader provides a clip. It must decode those that the cache of frames lacks."""
        if not self._needs_pixels:
            return self._costs["loading_s"]
        frames_decoded_to_seek = min(KEY_FRAME_INTERVAL, self.data.length // 2) if self.data.is_compressed else 0
        seeking_s = frames_decoded_to_seek * self._frame_decoding_s * self.machine.slowness
        return self._costs["loading_s"] + self._uncached_fraction * (self._costs["reading_s"] + seeking_s)

    @property
    def _uncached_fraction(self) -> float:
        """The fraction of the training clips that are missing from the cache of frames."""
        has_frame_cache = self._decoding_s != 0
        if not has_frame_cache:
            return 1
        # The labelled videos are cached, so only the first use of each unlabelled clip needs decoding.
        unlabelled_fraction = (1 - TEACHER_WARM_UP_FRACTION) / 2 if self.has_teacher else 0.0
        return unlabelled_fraction / UNLABELLED_CLIP_REPEATS

    @property
    def _decoding_s(self) -> float:
        """The seconds to decode all training videos once, into the cache of frames.

        It is 0 if training needs no frames, or if this would take over a quarter of the budget. Decoding is then
        counted in each step instead; see `_clip_loading_s`.
        """
        frames_per_window = self.frames * (self.stride if self.data.is_compressed else 1)
        windows_per_video = min(self.data.mean_length / frames_per_window, 2 * self.data.labelled_frames)
        num_windows = self.training_videos * windows_per_video
        decoding_s = num_windows * self._costs["reading_s"] / self._loaders
        fills_cache = self._needs_pixels and decoding_s < self.budget_s / 4
        return decoding_s if fills_cache else 0.0

    @cached_property
    def _loaders(self) -> int:
        """How many clips the run will load at once. Cached features are read without workers."""
        if self.frozen:
            return self.machine.processes
        pixels = self.micro_batch_size * self.frames * math.prod(self.size)
        workers = self.fixed.get("train.workers")
        return self.machine.count_loaders(pixels, workers if isinstance(workers, int) else None)

    @property
    def benchmark_s(self) -> float:
        """The seconds of the shortest benchmark: it builds the network, and does each kind of work a few times."""
        length = min(self.data.length, MAX_PREPARED_FRAMES) if self.data.level == "clip" else self.data.length
        preparing_s = len(self.data.benchmark_cases) * length * self._costs["preparing_s"]
        building_s = self.machine.slowness * (2 if self.candidate.encoder_cost else 1)
        computing_s = 3 * self.step_s + 2 * self._costs["forward_s"] + 4 * self._costs["encoding_s"]
        if self.machine.bf16 and self.machine.device == "cpu":
            computing_s *= _BF16_BENCHMARK_FACTOR
        return building_s + preparing_s + computing_s

    # The time to cache the features of a frozen encoder.

    @property
    def encoding_s(self) -> float:
        """The seconds to fill the cache of features. Of the training videos, only windows with a label are encoded."""
        return sum(map(self._estimate_encoding_s, self.read_fractions))

    def _estimate_encoding_s(self, split: str) -> float:
        """Return the seconds in which the frozen encoder caches the features of a split; 0 without such an encoder."""
        if not self.candidate.encoder_cost:
            return 0.0
        windows = self._mean_windows[split]
        encoder_s = self._encoder_s
        if split == "train":
            windows = self.count_encoded_clips(self._get_fixed_count("train.max_clips_per_case", 0))
            encoder_s /= self.encoding_speedup
        num_videos = self.read_fractions[split] * self.data.videos
        return num_videos * windows * (encoder_s + self.encoder_reading_s) / self.machine.processes

    @property
    def _encoder_s(self) -> float:
        """The seconds in which the frozen encoder of one process computes a window."""
        return self.encoded_frames * self._costs["encoding_s"]

    @property
    def encoded_frames(self) -> int:
        """The number of frames of a window that the frozen encoder sees."""
        return self.frames

    @property
    def encoder_reading_s(self) -> float:
        """The seconds to read the `encoded_frames` of a window from the files."""
        return self._costs["reading_s"]

    # The time to score videos. `Schedule` calls these.

    def _estimate_pass_s(self, fraction: float, split: str = "test") -> float:
        """Return the seconds to score a fraction of all videos once, with the windows of a split."""
        if self._find_timing("scoring_s"):  # a measured total per frame is better than a sum of estimates
            return self._count_frames(fraction) * self._costs["scoring_s"]
        window_s = self._costs["forward_s"] + self._costs["reading_s" if self._needs_pixels else "loading_s"]
        windows_s = fraction * self.data.videos * self._mean_windows[split] * window_s / self.machine.processes
        return windows_s + self._estimate_metrics_s(fraction, SCORE_S)

    def _estimate_further_metrics_s(self, fraction: float) -> float:
        """Return the seconds for the slow metrics, which only the test computes, on a fraction of all videos."""
        if self._find_timing("testing_s"):
            return self._count_frames(fraction) * max(0.0, self._costs["testing_s"] - self._costs["scoring_s"])
        return self._estimate_metrics_s(fraction, FURTHER_METRICS_S)

    def _estimate_metrics_s(self, fraction: float, megapixel_s: float) -> float:
        """Return the seconds for the metrics on a fraction of all videos. Only those of masks take any time."""
        if self.data.level != "pixel":
            return 0.0
        megapixels = fraction * self.data.videos * self.data.labelled_frames * math.prod(self.data.size) / 1e6
        return megapixels * megapixel_s * self.machine.slowness / self.machine.processes

    def _count_frames(self, fraction: float) -> float:
        """Return the number of frames per process in a fraction of all videos."""
        return fraction * self.data.videos * self.data.mean_length / self.machine.processes
