"""What a run costs, and so the frame size and number of steps that the time budget pays for.

All estimates follow from the few `Schedule.declared_costs`, each corrected by the timings of the machine.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace
from functools import cached_property

from medvid_core.specs import Candidate, Settings
from medvid_standard._adapting.fitting import CHANGED_CLIPS, TURNED_CLIPS
from medvid_standard._adapting.matching import TURNS
from medvid_standard._teaching.suggestions import TIME_SHARE
from medvid_standard._teaching.teacher import PAIRED_BATCH, REPEATS, WARM_UP
from medvid_standard.planning._temporal import StageBudget, budget_stage
from medvid_standard.planning._timing import correct_cost
from medvid_standard.planning.detail import SCALES
from medvid_standard.planning.rules import (
    clip_shape,
    fit_whole_videos,
    frame_shape,
    is_for_detail,
)
from medvid_standard.planning.survey import MOST_PREPARED, SCALING, Machine, Survey

START_S = 15.0
"""Seconds of one core for the imports and the report."""

FORWARD = 0.33
"""Share of a training step's cost that is the forward pass."""

FRAME_S, DECODE_S, AUGMENT_S, SCORE_S = 0.002, 0.02, 0.03, 0.3
"""Seconds of one core: to open a frame; and per million pixels to decode, to augment, and to score masks."""

KEY_FRAME = 30
"""Frames that are decoded in vain to reach a random place in a compressed video."""

PREPARE_S = 0.007
"""Seconds of one core for a preprocessor to make one frame, with its optical flow."""

ALL_WINDOWS = 1000
"""So many windows cover any usual video, also one that is longer than those of training."""

MOST_WINDOWS = 4
"""If time is short, a network with a path for motion is scored on no more windows of a video than this."""

MOST_VALIDATIONS, MOST_PER_CASE = 5, 16
MOST_EPOCHS = {"pixel": 150, "frame": 60, "clip": 60}
"""Training ends after so many passes over all labels, whatever time is left."""

ENCODING = 0.75
"""The largest share of the budget that may go into filling the cache of features."""

ENCODING_BESIDE = 0.35
"""The same if a network for motion is trained beside the frozen encoder."""

LEAST_PASSES = 10
"""That network should see its clips this often, as far as twice its ``least_steps`` go."""

ALONE, FRAMES_ALONE = 0.1, 8
"""The share of the budget for scoring each frame alone, and the frames that then stand for a video with one label."""

_CHANGES, _MOST_CHANGED, _SCORINGS = 0.06, 24, 11
"""For scoring under changes: the share of the budget, the most cases, and how often each is scored."""

_VARIANTS, _MOST_VARIANTS = 0.5, 8
"""Augmented variants are added to the cache of features until that takes this share of the budget, up to so many."""

FRAMES_PER_BATCH = 512
"""A batch of whole videos has about this many frames."""

USABLE_MEMORY, FIXED_GB = 0.7, 1.5
"""The share of a device's memory that a step may fill, and what libraries, weights and the optimiser take of that."""

_LIBRARIES_GB = 1.0
"""The part of `FIXED_GB` that does not depend on the network."""

_BOOKKEEPING_S = 0.002
"""The seconds in which one core logs a step."""

_SUSTAINED = 1.1
"""A step of a run takes about so many times as long as one of a rehearsal, which neither logs nor changes its batch."""

_TAUGHT = 10
"""With unlabelled videos, training may go on for this many times the candidate's ``least_steps``."""

AMPLE = 3
"""Larger frames are worth their cost once training has this many times the candidate's ``least_steps``."""

LEAST_AREA = 150
"""Frames that patches are cut from are not shrunk so far that the smallest class covers fewer pixels than this."""

LEAST_CEILING, AMPLE_CEILING = 0.9, 0.95
"""The Dice that masks keep at a size: below the first it loses much detail, and from the second on little."""

CLIP_S = 0.003
"""Seconds of one core to take a small clip from the cache of decoded frames."""

PATCH_S, CACHED_S = 0.004, 0.004
"""Seconds of one core to cut and augment the patch of a clip; and per million pixels to read its cached frames."""

MOST_CLIP_PIXELS = 2**21
"""The pixels of the whole frames of a clip. Scoring holds several such clips, and with more it takes over 4 GB."""

PATCHES_PER_BATCH = {"cpu": 12, "gpu": 32}
"""A patch shows little of its video. With fewer in a batch, the statistics of batch normalisation vary too much."""


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """A candidate at one frame size, with all that follows from it.

    Attributes:
        data: the survey.
        machine: device and time budget.
        candidate: the network.
        fixed: settings that are not the plan's to choose.
        val: share of the videos that validates.
        size: height and width of the network's frames.
        most_windows: on how many windows a video is scored at most.
        patch: height and width of the patches that training sees; empty for whole frames.
    """

    data: Survey
    machine: Machine
    candidate: Candidate
    fixed: Settings
    val: float
    size: tuple[int, int]
    most_windows: int = MOST_WINDOWS
    patch: tuple[int, ...] = ()

    def _given(self, key: str, otherwise: int) -> int:
        """Return a fixed count, or the plan's own; one that is no count is refused later, with its origin."""
        value = self.fixed.get(key)
        return value if isinstance(value, int) and value > 0 else otherwise

    @property
    def frozen(self) -> bool:
        """Whether training reads nothing but cached features."""
        return self.candidate.encoder_cost > 0 and not self.candidate.trained_side

    @property
    def reads_whole_videos(self) -> bool:
        """Whether a clip is meant to span a whole video."""
        return math.isinf(self.candidate.span_s)

    @property
    def has_fixed_clips(self) -> bool:
        """Whether every epoch sees the same clips, so that it finds their features in the cache."""
        return self.frozen or (self.reads_whole_videos and self.candidate.encoder_cost > 0)

    @property
    def has_teacher(self) -> bool:
        """Whether a teacher draws masks for unlabelled videos."""
        return self.fixed.get("train.unlabelled") is True and self.data.unlabelled_videos > 0

    @property
    def training_pixels(self) -> int:
        """The pixels of a clip in training."""
        return self.frames * (self.candidate.trained_side**2 or math.prod(self.patch or self.size))

    @property
    def training_videos(self) -> int:
        """The videos that are trained on."""
        return max(1, round(self.data.videos * (1 - self.data.test - self.val))) + self.data.unlabelled

    @cached_property
    def frames(self) -> int:
        """Length of a clip."""
        return self._given("clip.frames", clip_shape(self.data, self.candidate)[0])

    @cached_property
    def stride(self) -> int:
        """Stride of a clip."""
        return self._given("clip.stride", clip_shape(self.data, replace(self.candidate, frames=self.frames))[1])

    @property
    def ceiling(self) -> float:
        """The Dice that the masks keep at the resolution of the network's output; 1 if that was not measured."""
        if self.data.detail is None or self.data.prepared:
            return 1.0
        scale = math.sqrt(math.prod(self.size) / math.prod(self.data.size))
        return self.data.detail.interpolate_ceiling(scale / self.candidate.output_stride)

    @property
    def has_context(self) -> bool:
        """Whether training sees whole frames, or patches that are twice as wide as the thickest structure."""
        thickness = self.data.detail.thickness * math.sqrt(math.prod(self.size)) if self.data.detail else 0.0
        return not self.patch or min(self.patch) >= 2 * thickness

    @property
    def windows(self) -> int:
        """Windows that a video of the mean length is scored on."""
        return self._count_windows(self.data.mean_length)

    @cached_property
    def _mean_windows(self) -> float:
        return statistics.fmean(map(self._count_windows, self.data.lengths or (self.data.mean_length,)))

    def _count_windows(self, length: float) -> int:
        if self.data.level != "clip" or self.fixed.get("clip.windows") == 0:
            return math.ceil(length / self.frames)
        covering = math.ceil(length / (self.frames * self.stride))
        return min(covering, self._given("clip.windows", self.most_windows))

    @property
    def per_case(self) -> int:
        """Clips of a video in an epoch."""
        if self.has_fixed_clips:
            return min(self.windows, math.ceil(self.data.labelled))
        pieces = self.data.labelled / self.frames * math.prod(self.size) / math.prod(self.patch or self.size)
        usual = self.windows if self.data.level == "clip" else math.ceil(pieces)
        return self._given("clip.per_case", min(MOST_PER_CASE, usual))

    @cached_property
    def batch_size(self) -> int:
        """Clips of a step: few on a CPU, where more steps gain more than larger ones."""
        on_cpu = self.machine.device == "cpu"
        if self.reads_whole_videos:
            clips = min(16, max(4, FRAMES_PER_BATCH // self.frames))
        elif self.data.level == "clip" or (self.data.level == "frame" and not self.frozen):
            clips = (4 if self.frames > 16 else 8) if on_cpu and not self.frozen else 16
        elif not self.candidate.sides:  # a whole clip at full resolution is as much as a large batch of patches
            clips = 1 if on_cpu else 4
        elif self.patch:
            clips = PATCHES_PER_BATCH["cpu" if on_cpu else "gpu"]
        else:
            clips = max(2, round((4 if self.machine.speed < 4 else 8 if on_cpu else 32) / self.frames))
        parts = self.machine.processes * self._given("train.accumulate", 1)
        at_once, room = max(self._fewest_clips, math.ceil(clips / parts)), USABLE_MEMORY * self.machine.memory_gb
        if self.has_teacher and self._estimate_gb_for_clips(PAIRED_BATCH) <= room:
            at_once = max(at_once, PAIRED_BATCH)
        if self._estimate_gb_for_clips(at_once) > room:
            at_once += at_once % self._fewest_clips  # so that it can be divided into pairs
        return self._given("train.batch_size", parts * at_once)

    @property
    def _fewest_clips(self) -> int:
        """The smallest micro-batch. On a single clip, batch normalisation would remove what sets that clip apart.

        A network for whole clips at full resolution must cope with single ones, as it has no smaller size.
        """
        return 2 if self.candidate.sides else 1

    def estimate_memory_gb(self, accumulate: int) -> float:
        """Return the memory of a process that divides its share of the batch into so many micro-batches."""
        return self._estimate_gb_for_clips(self.batch_size / (self.machine.processes * accumulate))

    def _estimate_gb_for_clips(self, clips: float) -> float:
        return max(FIXED_GB, _LIBRARIES_GB + self._costs["weights_gb"]) + clips * self._costs["clip_gb"]

    @cached_property
    def accumulate(self) -> int:
        """The fewest micro-batches that fit into the device's memory; the most that are allowed if none do."""
        share, room = max(1, self.batch_size // self.machine.processes), USABLE_MEMORY * self.machine.memory_gb
        allowed = [n for n in range(1, share // self._fewest_clips + 1) if share % n == 0] or [1]
        fitting = (n for n in allowed if self.estimate_memory_gb(n) <= room)
        return self._given("train.accumulate", next(fitting, allowed[-1]))

    @property
    def clips_at_once(self) -> int:
        """The clips of a micro-batch."""
        return max(1, self.batch_size // (self.machine.processes * self.accumulate))

    @property
    def fits_memory(self) -> bool:
        """Whether a micro-batch fits into the device's memory."""
        return self.estimate_memory_gb(self.accumulate) <= USABLE_MEMORY * self.machine.memory_gb

    @cached_property
    def epoch_steps(self) -> int:
        """Steps of an epoch."""
        clips = self._count_fixed_clips() if self.has_fixed_clips else self.per_case
        return math.ceil(self.training_videos * clips / self.batch_size)

    def _count_fixed_clips(self) -> float:
        """Return the mean number of labelled windows of a video. Each video has as many as its own length needs."""
        is_sparse = self.data.level != "clip" and round(self.data.labelled) < round(self.data.mean_length)
        repeats = max(1, self.frames / self.training_videos) if is_sparse else 1  # see `clip.balance_positions`
        return repeats * statistics.fmean(
            min(self._count_windows(length), math.ceil(self.data.labelled))
            for length in self.data.lengths or (self.data.mean_length,)
        )

    @cached_property
    def declared_costs(self) -> dict[str, float]:
        """The first guess of what a rehearsal measures; see `PlanRequest.rehearse`."""
        candidate, machine, data = self.candidate, self.machine, self.data
        pace = machine.processes / machine.speed * (machine.slowness if machine.device == "cpu" else 1)
        trained, frame = self.training_pixels / 1e6, math.prod(self.size) / 1e6
        loading = PATCH_S + CACHED_S * self.frames * frame if self.patch else CLIP_S + AUGMENT_S * trained
        opening = FRAME_S / 4 if data.compressed else FRAME_S  # a video is one file for all frames
        reading = self.frames * (opening + self._decoded_frame_s * (self.stride if data.compressed else 1))
        return {
            "training_s": pace * candidate.cost * trained,
            "forward_s": pace * candidate.cost * FORWARD * (trained if candidate.trained_side else self.frames * frame),
            "encoding_s": pace * candidate.encoder_cost * frame,
            "loading_s": machine.slowness * (loading if self._needs_pixels else FRAME_S),
            "reading_s": machine.slowness * reading,
            "preparing_s": machine.slowness * PREPARE_S if data.prepared else 0.0,
            "clip_gb": candidate.memory * trained if self._needs_pixels else 0.0,
            "weights_gb": FIXED_GB - _LIBRARIES_GB,
        }

    @cached_property
    def _costs(self) -> dict[str, float]:
        timings, network = self.machine.timings, self.candidate.summary
        return {name: correct_cost(timings, network, name, cost) for name, cost in self.declared_costs.items()}

    @property
    def _needs_pixels(self) -> bool:
        """Whether a batch holds more than a few cached features of each frame."""
        return not self.frozen or self.data.level == "pixel"

    @property
    def _decoded_frame_s(self) -> float:
        return DECODE_S * math.prod(self.size if self.data.prepared else self.data.size) / 1e6

    @property
    def _encoder_s(self) -> float:
        """The seconds in which the frozen encoder of one process computes a window."""
        return math.ceil(self.frames / (self.candidate.encoder_stride or 1)) * self._costs["encoding_s"]

    @cached_property
    def _loaders(self) -> int:
        """How many clips the run will load at once. Cached features are read without workers."""
        if self.frozen:
            return self.machine.processes
        pixels, workers = self.clips_at_once * self.frames * math.prod(self.size), self.fixed.get("train.workers")
        return self.machine.count_loaders(pixels, workers if isinstance(workers, int) else None)

    @property
    def _decoding_s(self) -> float:
        """The seconds to decode all training videos into the cache of frames; 0 if steps decode their own clips."""
        span = self.frames * (self.stride if self.data.compressed else 1)
        windows = self.training_videos * min(self.data.mean_length / span, 2 * self.data.labelled)
        seconds = windows * self._costs["reading_s"] / self._loaders
        return seconds if self._needs_pixels and seconds < self.budget_s / 4 else 0.0

    @cached_property
    def step_s(self) -> float:
        """Seconds of a training step; a GPU computes while workers load the next clips."""
        machine, loading = self.machine, self._costs["loading_s"]
        in_vain = min(KEY_FRAME, self.data.length // 2) if self.data.compressed else 0
        decoding = self._costs["reading_s"] + in_vain * self._decoded_frame_s * machine.slowness
        unlabelled = (1 - WARM_UP) / 2 if self.has_teacher else 0.0  # the share of all clips of the run
        teaching = self._costs["forward_s"] * self.training_pixels / (self.frames * math.prod(self.size)) + loading
        if self._needs_pixels:
            loading += decoding * (unlabelled / REPEATS if self._decoding_s else 1)
        parts = (self._costs["training_s"] + unlabelled * teaching) / machine.processes, loading / self._loaders
        clip_s = sum(parts) if machine.device == "cpu" or self.frozen else max(parts)
        return self.batch_size * clip_s * (_SUSTAINED if machine.timings else 1) + _BOOKKEEPING_S * machine.slowness

    @property
    def rehearsal_s(self) -> float:
        """The seconds of the shortest rehearsal: it builds the network, and does each kind of work a few times."""
        length = min(self.data.length, MOST_PREPARED) if self.data.level == "clip" else self.data.length
        preparing = len(self.data.typical) * length * self._costs["preparing_s"]
        building = self.machine.slowness * (2 if self.candidate.encoder_cost else 1)
        return building + preparing + 3 * self.step_s + 2 * self._costs["forward_s"] + 4 * self._costs["encoding_s"]

    def _scoring_s(self, share: float) -> float:
        """Return the seconds to score a share of the videos once."""
        window = self._costs["forward_s"] + self._costs["reading_s" if self._needs_pixels else "loading_s"]
        masks = SCORE_S * self.data.labelled * math.prod(self.data.size) / 1e6 if self.data.level == "pixel" else 0.0
        video_s = self._mean_windows * window + masks * self.machine.slowness
        return share * self.data.videos * video_s / self.machine.processes

    @property
    def encoding_s(self) -> float:
        """Seconds to fill the cache of features."""
        if not self.candidate.encoder_cost:
            return 0.0
        scored = self.data.test + self.val  # of the other videos, only windows with a label are encoded
        trained = self._count_fixed_clips() if self.frozen else self._mean_windows
        windows = scored * self._mean_windows + (1 - scored) * trained
        reading = self._costs["reading_s"] / (1 if self.data.compressed else self.candidate.encoder_stride or 1)
        return self.data.videos * windows * (self._encoder_s + reading) / self.machine.processes

    @property
    def _variant_s(self) -> float:
        """The seconds to encode one augmented variant of all training clips."""
        return self.epoch_steps * self.batch_size * self._encoder_s / self.machine.processes

    @property
    def variants(self) -> int:
        """How many augmented variants of each training clip a frozen encoder for masks or points gets to see."""
        if not self.frozen or self.data.level != "pixel" or is_for_detail(self.candidate):
            return 0
        if self.fixed.get("clip.sampling") == "random" or self.fixed.get("augment.variants") == 0:
            return 0
        affordable = int((_VARIANTS * self.budget_s - self.encoding_s) / self._variant_s)
        return self._given("augment.variants", max(0, min(_MOST_VARIANTS, affordable)))

    @property
    def _changed_s(self) -> float:
        """The seconds to score one video under all changes. No cache holds their frames or features."""
        window = self._encoder_s + 2 * self._costs["reading_s"]
        preparing = self._costs["preparing_s"] * self.data.mean_length
        scoring = self._scoring_s(1 / self.data.videos) * self.machine.processes  # the main process does it alone
        return _SCORINGS * (scoring + self.windows * window + preparing)

    @property
    def changed_cases(self) -> int:
        """How many test cases are also scored under changes. A single one may take a tenth of the budget."""
        affordable = int(_CHANGES * self.budget_s / self._changed_s) or int(self._changed_s <= self.budget_s / 10)
        return min(affordable, _MOST_CHANGED, math.ceil(self.data.test * self.data.videos))

    @property
    def _fitting_s(self) -> float:
        """The seconds to segment turned and changed clips after training. No cache holds their features."""
        if self.data.level != "pixel":
            return 0.0
        clip_s = self._costs["forward_s"] + self._encoder_s
        turned = min(TURNED_CLIPS, self.training_videos) * (1 if self.data.shows_sectors else len(TURNS))
        return turned * clip_s + (min(CHANGED_CLIPS * clip_s, self.budget_s / 20) if self.val else 0.0)

    @property
    def _robustness_s(self) -> float:
        """The seconds for augmented variants, for fitting the estimate of quality, and for scoring under changes."""
        return self.variants * self._variant_s + self._fitting_s + self.changed_cases * self._changed_s

    @property
    def stage(self) -> StageBudget | None:
        """The training of the network's temporal stage, if it has one. Only labelled frames are encoded already."""
        encoding_s = self._encoder_s * max(0.0, 1 - self.data.labelled / self.data.mean_length)
        frame_s = (2 * self._costs["forward_s"] + self._costs["reading_s"] + encoding_s) / self.frames
        return budget_stage(self.fixed, self.budget_s, frame_s, self.machine.slowness)

    @property
    def _stage_s(self) -> float:
        return self.stage.seconds if self.stage else 0.0

    @property
    def sees_other_frames(self) -> bool:
        """Whether the answer for a frame may depend on other frames."""
        return self.frames > 1 or self.stage is not None

    @property
    def _alone_s(self) -> float:
        """The seconds to score one video with each frame shown alone."""
        if self.data.level != "clip":
            return self._scoring_s(1 / self.data.videos) + self._encoder_s + FRAME_S * self.data.mean_length
        network = self._costs["forward_s"] / self.frames + self._costs["encoding_s"]
        return FRAMES_ALONE * (network + FRAME_S) + self.windows * self._costs["reading_s"]

    @property
    def cases_alone(self) -> int:
        """How many test cases are also scored with each frame alone: all, as far as their share of the budget goes."""
        affordable = int(ALONE * self.budget_s / self._alone_s)
        return affordable if self.sees_other_frames and self.data.test and affordable > 1 else 0

    @property
    def budget_s(self) -> float:
        """Seconds that the run may take."""
        return 60 * self.machine.minutes

    @property
    def validations(self) -> int:
        """How often the validation cases are scored: for at most a twentieth of the budget, but at least once."""
        return max(1, min(MOST_VALIDATIONS, int(self.budget_s / 20 / self._scoring_s(self.val)))) if self.val else 0

    @property
    def windows_s(self) -> float:
        """Seconds to encode and score windows; the test cases are also scored for two baselines."""
        scored = self.validations * self.val + 2.5 * self.data.test
        if self.candidate.trained_side and self.data.level == "clip":  # the probe is fitted on whole windows
            scored += 1 - self.data.test
        return self.encoding_s + self._scoring_s(scored)

    @cached_property
    def other_s(self) -> float:
        """Seconds of all but the training steps."""
        machine = self.machine
        preparers = min(machine.cores, 8) ** SCALING if machine.device == "cpu" else machine.processes
        preparing = self._costs["preparing_s"] * self.data.videos * self.data.mean_length / preparers
        alone = min(self.cases_alone, self.data.test * self.data.videos) * self._alone_s
        start = machine.planning_s + START_S * machine.slowness
        suggesting = TIME_SHARE * self.budget_s if self.data.unlabelled_videos else 0.0
        afterwards = alone + self._robustness_s + self._stage_s + suggesting
        return start + preparing + self._decoding_s + self.windows_s + afterwards

    @property
    def can_keep_budget(self) -> bool:
        """Whether encoding and scoring leave any time for training."""
        return self.other_s <= 0.95 * self.budget_s

    @property
    def affordable_steps(self) -> int:
        """Steps that the budget pays for. Training gets a sixth of it at least, or a third if it cannot be kept."""
        least_s = self.budget_s / (6 if self.can_keep_budget else 3)
        return int(max(self.budget_s - self.other_s, least_s) / self.step_s)

    @property
    def motion_minutes(self) -> float:
        """The budget that leaves a network for motion enough steps beside a frozen encoder; 0 for other candidates."""
        least = self.candidate.least_steps
        steps = min(2 * least, max(least, LEAST_PASSES * self.epoch_steps))
        return (self.other_s + steps * self.step_s) / 60 if self.candidate.trained_side else 0.0

    @property
    def needed_minutes(self) -> float:
        """The budget that pays for the steps which the candidate needs."""
        if self.motion_minutes:
            return max(self.encoding_s / ENCODING_BESIDE / 60, self.motion_minutes)
        steps_s = self.candidate.least_steps * self.step_s
        return max(self.encoding_s / ENCODING, min(self.other_s + steps_s, 3 * steps_s)) / 60

    @property
    def useful_steps(self) -> int:
        """The steps after which training ends, whatever time is left."""
        least = self.candidate.least_steps * (_TAUGHT if self.has_teacher else 1)
        return max(least, MOST_EPOCHS[self.data.level] * self.epoch_steps)

    @property
    def affordable(self) -> bool:
        """Whether the budget pays for the candidate's features, and for the steps that it needs, within the memory."""
        return self.needed_minutes <= self.machine.minutes and self.fits_memory

    @property
    def epochs(self) -> int:
        """Passes over the training clips. Of few, the last may be cut short, so that the budget is used."""
        passes = min(self.affordable_steps, self.useful_steps) / self.epoch_steps
        return self._given("train.epochs", max(1, math.ceil(passes) if passes < 10 else int(passes)))

    @property
    def steps(self) -> int:
        """Steps of the run; the last epoch is cut short if the budget pays for no more."""
        whole = self.epochs * self.epoch_steps
        if isinstance(most := self.fixed.get("train.max_steps"), int):
            return min(whole, most)
        return whole if "train.epochs" in self.fixed else min(whole, max(1, self.affordable_steps))

    @property
    def minutes(self) -> float:
        """Estimated length of the whole run."""
        return (self.other_s + self.steps * self.step_s) / 60

    @property
    def expected(self) -> dict[str, float]:
        """What the run compares its pace with.

        ``ending_s`` follow the last step. ``around_s`` lie before its set-up and after its test. During ``warm_up_s``,
        workers fill the cache of frames.
        """
        report_s = START_S * self.machine.slowness / 2 + self.changed_cases * self._changed_s
        return {
            "budget_s": self.budget_s,
            "run_s": round(60 * self.minutes),
            "steps": self.steps,
            "step_s": self.step_s,
            "ending_s": round(self._stage_s + report_s + self._scoring_s(2.5 * self.data.test)),
            "around_s": round(self.machine.planning_s + report_s),
            "warm_up_s": 0 if self.machine.device == "cpu" else round(2 * (START_S + self._decoding_s)),
        }


def fitted(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Return the schedule at the best frame size, and the reason for that size.

    Args:
        draft: all but ``size`` and ``most_windows``.
        multiple: height and width must be multiples of this.
    """
    data, candidate, draft = draft.data, draft.candidate, replace(draft, most_windows=ALL_WINDOWS)
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    if is_for_detail(candidate):
        return _fit_patches(draft, multiple)
    sides = [side for side in candidate.sides if side**2 <= 1.1 * math.prod(data.size)] or candidate.sides[:1]
    sizes = [draft.size] if "clip.size" in draft.fixed else [frame_shape(data, candidate, s, multiple) for s in sides]
    if draft.reads_whole_videos:
        draft = _fit_length(replace(draft, size=sizes[0]))
    options = [replace(draft, size=size) for size in sizes]
    options = [_fewer_windows(each) for each in options]
    if len(candidate.sides) == 1:
        return options[0], f"the recipe is made for this size; {source}"
    # where decoding takes most of the time, small frames buy hardly any steps
    enough_steps = min(AMPLE * candidate.least_steps, options[0].useful_steps, 0.6 * options[0].affordable_steps)
    ample = [each for each in options if each.affordable and each.affordable_steps >= enough_steps]
    ample = [each for each in ample if each.windows == options[0].windows]  # seeing all comes before seeing it large
    best = ample[-1] if ample else options[0]
    larger = [each for each in options[options.index(best) + 1 :] if each.affordable]
    if best.ceiling < LEAST_CEILING and larger:
        finer = next((each for each in larger if each.ceiling >= LEAST_CEILING), larger[-1])
        loss = f"the network's output would leave their masks a Dice of {best.ceiling:.2f}"
        return finer, f"{source}, and at {best.size[0]} x {best.size[1]} {loss}"
    if math.prod(best.size) > 1.2 * math.prod(data.size):
        return best, f"{source}, and this network works on nothing smaller"
    if best is not options[-1] and not options[options.index(best) + 1].fits_memory:
        return best, f"{source}, but a larger size would not fit into the memory"
    if best is not options[-1]:
        return best, f"{source}, but a larger size would leave too few steps in the time budget"
    return best, source + ("" if len(sides) < len(candidate.sides) else ", and this network is not made for more")


def _fit_patches(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Choose the smallest frames that keep the masks' detail, and the largest patches that leave ample steps."""
    data, candidate, step = draft.data, draft.candidate, math.lcm(16, multiple)
    sizes = [
        (step * max(1, round(s * data.size[0] / step)), step * max(1, round(s * data.size[1] / step))) for s in SCALES
    ]
    sizes = [size for size in sizes if draft.frames * math.prod(size) <= MOST_CLIP_PIXELS] or sizes[:1]
    framed = [draft] if "clip.size" in draft.fixed else [replace(draft, size=size) for size in sizes]
    large_enough = [each for each in framed if (data.smallest or 1.0) * math.prod(each.size) >= LEAST_AREA]
    best = next((each for each in large_enough if each.ceiling >= AMPLE_CEILING), framed[-1])
    if candidate.patches and "clip.patch" not in draft.fixed:
        patches = [(min(side, best.size[0]), min(side, best.size[1])) for side in candidate.patches]
        options = [replace(best, patch=patch) for patch in patches]
        options = [each for each in options if each.has_context] or options[-1:]
        ample = [each for each in options if each.affordable_steps >= AMPLE * candidate.least_steps]
        best = ample[-1] if ample else options[0]
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    return best, f"{source}, and at this size their masks keep a Dice of {best.ceiling:.2f}"


def _fit_length(draft: Schedule) -> Schedule:
    """Read whole videos with as many frames as the budget pays for, but with enough to span them."""
    best, length = draft, max(draft.data.length, draft.data.long_length)
    while not best.affordable and "clip.frames" not in draft.fixed and best.frames > 1:
        frames, stride, _ = fit_whole_videos(draft.data, best.frames // 2)
        if frames * stride < length:
            break
        best = replace(best, candidate=replace(best.candidate, frames=frames))
    return best


def _fewer_windows(schedule: Schedule) -> Schedule:
    """Score fewer windows of each video while that takes more than half of the budget."""
    if schedule.candidate.trained_side:  # below a few windows, a network without an encoder does better
        return schedule if schedule.affordable else replace(schedule, most_windows=MOST_WINDOWS)
    fewer = schedule
    while fewer.data.level == "clip" and fewer.windows > 1 and "clip.windows" not in fewer.fixed:
        if fewer.windows_s <= fewer.budget_s / 2:
            break
        fewer = replace(fewer, most_windows=fewer.windows * 3 // 4)
    return fewer
