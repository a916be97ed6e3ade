"""Divide the time budget of a run (``train.minutes``) between training and everything else.

`Schedule` is the last layer of the planner's cost model. `Workload`, its base class, estimates what one step or one
pass over the videos costs; a schedule decides how many of each the run can afford. `options` builds one schedule for
each candidate network, and compares them. The budget is spent in this order::

    start-up                 planning, imports, starting the GPU and the loader workers
    reading                  preprocessing, encoding (by a frozen encoder) and scoring the videos of all splits
    checks and later fits    each gets a fixed fraction of the budget; see `_ALLOWANCES`
    training                 the rest: affordable_steps = (budget_s - non_training_s) / step_s

The checks are the single-frame ablation and the robustness check on perturbed test videos. The later fits are the
temporal refinement stage and the decoder (see `medvid.fitting`). The test split is always scored in full, so time that
it needs beyond its fraction of the budget is *overtime*, which comes on top.

For example, with a budget of 10 minutes and 0.5 s per step::

    budget_s            600
    non_training_s      200     start-up, reading, checks and later fits
    affordable_steps    800     (600 - 200) / 0.5
    useful_steps        700     more would not improve the model
    steps               700     the smaller of the two, in whole epochs
    overtime_s           50
    minutes              10     (200 + 700 * 0.5 + 50) / 60, the estimated length of the run

Names that end in ``_s`` are seconds. Times "of one core" refer to the reference core; see `Machine.slowness`.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from medvid.fitting.layers.decoding.memory import FRAMES_PER_STEP
from medvid.fitting.layers.temporal_stage import CLIP_FRAMES, VALIDATION_CLIP_RATIO
from medvid.fitting.training_statistics import MAX_PERTURBED_CLIPS, MAX_REORIENTED_CLIPS
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import CORE_SCALING_EXPONENT
from medvid.planning.rules import is_for_detail
from medvid.planning.workload import FRAME_S, Workload
from medvid.prediction.adapting.orientation import TURNS
from medvid.settings.loss_terms import parse_loss
from medvid_core.specs import Candidate, Settings

START_S = 8.0
"""Seconds of one core for the imports and the report."""

_GPU_START_S = 6.0
"""Further seconds of one core to start a GPU, and for the first steps of the run."""

_SPAWN_S = 4.0
"""Seconds of one core to spawn a loader worker. All start in parallel. The experimental feeder forks them instead."""

MAX_VALIDATIONS = 5
MAX_EPOCHS = {"pixel": 150, "frame": 60, "clip": 60}
"""The maximum number of epochs for each label level, however much time is left."""

_LONG_RUN_FACTOR = 25
_LONG_RUN_EPOCHS = 5000
"""With fresh augmentation, masks and points keep improving for much longer, which only a GPU has the time for. There,
training may take this factor times the candidate's ``least_steps``, but at most this many epochs."""

_MAX_READING_FRACTION = 0.5
"""Preprocessing, encoding and scoring may take this fraction of the budget, or more if training does not need it."""

READING_FRACTIONS = {"train": 0.5, "val": 0.12, "test": 0.28}
"""If reading has to be limited, the initial fraction of the budget for each split. The test may take more."""

_MAX_WINDOWS_FRACTION = 0.25
"""The fraction of the budget that the windows of the training videos may take before fewer are read."""

_TEACHER_STEPS_FACTOR = 10
"""With unlabelled videos, training may go on for this many times the candidate's ``least_steps``."""

SINGLE_FRAME_FRACTION = 0.1
"""The fraction of the budget for the single-frame ablation, which scores test videos with each frame shown alone."""

SINGLE_FRAMES_PER_VIDEO = 8
"""The number of frames that this ablation scores of a video with a single label."""

_MAX_NON_TRAINING_FRACTION = 0.95
"""If the work besides training takes more than this fraction of the budget, the run cannot finish in time."""

_TRAINING_DIVISOR = 6
_LATE_TRAINING_DIVISOR = 3
"""Training gets at least the budget divided by these: normally, and if the run cannot finish in time anyway."""

_TEST_PASSES = 2.5
"""The test costs as much as this many passes over its videos, since they are also scored for two baselines."""

_MAX_PREPROCESSING_CORES = 8
"""The number of cores from which more are not assumed to speed up preprocessing on a CPU."""

_SCORINGS_PER_PERTURBED_CASE = 11
"""How often a test case is scored in the robustness check, which perturbs it to imitate other scanners."""

_STAGE_STEP_S = 0.05
"""The seconds in which a core trains the temporal stage for one step. More cores hardly help."""

_STAGE_SPEEDUPS = {"eager": 2, "replayed": 8}
"""The assumed speed-up of a CUDA GPU for that. If it replays CUDA graphs, the core only samples the examples."""

_DECODER_FRAME_S = 4e-5
"""The seconds that a core spends on one frame, to train a decoder's Mamba layer or to run its Markov chain."""

_DECODER_TRAININGS = 3
"""A decoder's Mamba layer is trained up to this often: twice to validate it, and once for the final model."""

_DECODER_COMPARISON_PASSES = 10
"""The assumed number of passes over the videos that it takes to compare the decoder's alternatives."""

_MIN_EPOCHS_TO_ROUND_DOWN = 10
"""A smaller number of epochs is rounded up, and the last epoch is cut short, so that the budget is used."""


class _Allowance(NamedTuple):
    """The limits on one kind of work, which is repeated as often as fits into its fraction of the budget."""

    budget_fraction: float
    min_count: int
    max_count: int


_ALLOWANCES = {
    "decoder": _Allowance(budget_fraction=0.04, min_count=50, max_count=400),
    "validations": _Allowance(budget_fraction=0.03, min_count=1, max_count=MAX_VALIDATIONS),
    "augment.variants": _Allowance(budget_fraction=0.5, min_count=0, max_count=8),
    "train.temporal_steps": _Allowance(budget_fraction=0.07, min_count=300, max_count=1500),
    "train.temporal_clips": _Allowance(budget_fraction=0.035, min_count=6, max_count=96),
    "evaluate.frames_alone": _Allowance(budget_fraction=SINGLE_FRAME_FRACTION, min_count=0, max_count=1_000_000),
    "evaluate.changed_cases": _Allowance(budget_fraction=0.04, min_count=0, max_count=24),
}
"""The allowance of each kind of work besides training.

A dotted key is the setting that holds the count, so a user can override it. ``decoder`` counts training steps, and
``validations`` counts passes over the validation split.
"""


class StageBudget(NamedTuple):
    """The budget of a component that is trained after the network: the temporal stage or the decoder.

    Attributes:
        steps: its training steps, ``train.temporal_steps``.
        clips: the clips that it is trained on, ``train.temporal_clips``; 0 for a decoder.
        seconds: the estimated time of the whole fit.
    """

    steps: int
    clips: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Schedule(Workload):
    """A `Workload` together with the division of the time budget: the numbers of steps, validations and checks.

    It is immutable, so the planner tries alternatives with `dataclasses.replace`. A plugin may subclass it and override
    the public members; see `SpecialCandidate.schedule`. Members that return a constant here, such as `is_paced` or
    `is_reduced`, exist for that purpose.

    The formulas use these inherited members::

        data, machine, candidate    the data set's statistics, the hardware, and the network with its recipe
        fixed                       the settings that the plan must not change, by key
        frozen                      whether the encoder is frozen, so that its features are cached
        frames, windows             the frames of a clip, and the clips (*windows*) on which one video is scored
        read_fractions[split]       the fraction of all videos that is read for a split
        step_s, epoch_steps         the seconds of a training step, and the steps of an epoch
        _costs                      unit costs: ``forward_s`` per window, ``preparing_s`` and ``encoding_s`` per frame
        _encoder_s                  the seconds that the frozen encoder takes for one clip
        _estimate_pass_s(f)         the seconds to score the fraction f of all videos once
    """

    @classmethod
    def minimises_error(cls, fixed: Settings) -> bool:
        """Whether the anomaly score is a prediction error on frozen features, minimised on normal videos."""
        loss = fixed.get("loss.name")
        terms = parse_loss(loss) if loss else []
        return any(name == "normal-only" and weight > 0 for name, weight in terms)

    @classmethod
    def read_labels(cls, data: DatasetStatistics, fixed: Settings) -> DatasetStatistics:
        """Return the statistics with only those labels that the network is trained on."""
        return replace(data, anomaly_labels="none") if cls.minimises_error(fixed) else data

    @classmethod
    def is_paced(cls, data: DatasetStatistics, candidate: Candidate) -> bool:
        """Whether videos are always subsampled to the frame rate that just shows motion, however short they are."""
        return False

    def limit_windows(self) -> Schedule:
        """Return a schedule with few enough windows per training video to stay within their fraction of the budget."""
        schedule = self
        while schedule.training_windows > 1 and schedule.windows_s > _MAX_WINDOWS_FRACTION * self.budget_s:
            schedule = replace(schedule, max_windows=schedule.training_windows * 3 // 4)
        return schedule

    @property
    def is_reduced(self) -> bool:
        """Whether it was cut down so much to fit the budget that other affordable networks rank before it."""
        return False

    @property
    def may_overrun(self) -> bool:
        """Whether the network is still useful if the budget allows fewer steps than it needs."""
        return True

    def is_outdone_by(self, other: Schedule) -> bool:
        """Whether another schedule dominates this one, regardless of the order of their candidates."""
        return False

    def _count_allowed(self, name: str, unit_s: float, spent_s: float = 0.0) -> int:
        """Return how often a kind of work is done: as the user has set it, or as often as `_ALLOWANCES` permits.

        Args:
            name: a key of `_ALLOWANCES`.
            unit_s: the seconds to do the work once.
            spent_s: the seconds of its allowance that other work has already used.
        """
        allowance = _ALLOWANCES[name]
        fixed_count = self.fixed.get(name)
        affordable_count = int((allowance.budget_fraction * self.budget_s - spent_s) / unit_s)
        if isinstance(fixed_count, int) and fixed_count >= 0:
            return fixed_count
        return max(allowance.min_count, min(allowance.max_count, affordable_count))

    @property
    def _window_loading_s(self) -> float:
        """The seconds to load the frames of one window."""
        return self._costs["reading_s"]

    @property
    def _video_scoring_s(self) -> float:
        """The seconds to score one video of the mean length."""
        return self._estimate_pass_s(1 / self.data.videos)

    # Reading: preprocessing, encoding and scoring the splits.

    @property
    def num_validations(self) -> int:
        """How often the validation cases are scored."""
        if not self.val_fraction:
            return 0
        validation_s = self._estimate_pass_s(self.read_fractions["val"])
        return self._count_allowed("validations", validation_s)

    @property
    def windows_s(self) -> float:
        """Seconds to encode and score the windows of the training videos."""
        return self._estimate_encoding_s("train") + self._estimate_scoring_s("train")

    @cached_property
    def scorings(self) -> dict[str, float]:
        """For each split, the number of passes over its videos.

        A linear probe needs one pass over the training videos, and one more over the validation videos.
        """
        if self.has_decoder:  # the baselines of such a network need no further pass over the test videos
            probe_passes = 1 if self.candidate.encoder_cost else 0
            return {"train": probe_passes, "val": self.num_validations + 1, "test": 1}
        has_probe = self.candidate.encoder_cost > 0 and not self.frozen and self.data.level == "clip"
        probe_passes = 1 if has_probe else 0
        return {"train": probe_passes, "val": self.num_validations + probe_passes, "test": _TEST_PASSES}

    def _estimate_scoring_s(self, split: str) -> float:
        """Return the seconds of all passes over a split. The test also computes further metrics."""
        fraction = self.read_fractions[split]
        test_metrics_s = self._estimate_further_metrics_s(fraction) if split == "test" else 0.0
        return self._estimate_pass_s(self.scorings[split] * fraction, split) + test_metrics_s

    def estimate_reading_s(self, split: str) -> float:
        """Return the seconds to preprocess, encode and score a split: the work that grows with the data."""
        machine = self.machine
        frames = self.read_fractions[split] * self.data.videos * self.data.mean_length
        if machine.device == "cpu":
            parallel_speedup = min(machine.cores, _MAX_PREPROCESSING_CORES) ** CORE_SCALING_EXPONENT
        else:
            parallel_speedup = machine.processes
        preparing_s: float = self._costs["preparing_s"] * frames / parallel_speedup
        return preparing_s + self._estimate_encoding_s(split) + self._estimate_scoring_s(split)

    @property
    def reading_s(self) -> float:
        """The seconds of the budget that go into preprocessing, encoding and scoring all splits."""
        return sum(map(self.estimate_reading_s, self.read_fractions)) - self.overtime_s

    @property
    def overtime_s(self) -> float:
        """The seconds by which the test exceeds its fraction of the budget. They come on top of the budget."""
        return max(0.0, self.estimate_reading_s("test") - READING_FRACTIONS["test"] * self.budget_s)

    @property
    def reads_too_much(self) -> bool:
        """Whether reading takes so much of the budget that training falls short."""
        full_training_s = self.fixed.get("train.max_steps", self.useful_steps) * self.step_s
        exceeds_fraction = self.reading_s > _MAX_READING_FRACTION * self.budget_s
        return bool(exceeds_fraction and self.non_training_s + full_training_s > self.budget_s)

    # Cached augmentation, and the checks after training.

    @property
    def _variant_s(self) -> float:
        """The seconds to encode one augmented variant of all training clips."""
        return self.epoch_steps * self.batch_size * self._encoder_s / self.encoding_speedup / self.machine.processes

    @property
    def num_variants(self) -> int:
        """The number of augmented copies of each training clip whose features are cached (``augment.variants``).

        A frozen encoder runs only once on each clip, so these copies are the only augmentation that it sees.
        """
        # Variants are planned only for masks and points, and not at high resolution. Random clips do not repeat.
        can_vary = self.frozen and self.data.level == "pixel" and not is_for_detail(self.candidate)
        if not can_vary or self.fixed.get("clip.sampling") == "random":
            return 0
        return self._count_allowed("augment.variants", self._variant_s, self.encoding_s)

    @property
    def _perturbed_video_s(self) -> float:
        """The seconds to score one video under all perturbations, whose frames and features are not cached."""
        window_s = self._encoder_s + 2 * self._window_loading_s
        preparing_s = self._costs["preparing_s"] * self.data.mean_length
        # The main process scores these videos alone, so the time is not divided among the processes.
        scoring_s = self._video_scoring_s * self.machine.processes
        return _SCORINGS_PER_PERTURBED_CASE * (scoring_s + self.windows * window_s + preparing_s)

    @property
    def num_perturbed_cases(self) -> int:
        """The number of test cases in the robustness check, which scores them under perturbations.

        Even if the allowance suffices for none, one case is checked, unless it would take over a tenth of the budget.
        """
        count = self._count_allowed("evaluate.changed_cases", self._perturbed_video_s)
        is_one_case_tolerable = self._perturbed_video_s <= self.budget_s / 10
        if is_one_case_tolerable and "evaluate.changed_cases" not in self.fixed:
            count = max(1, count)
        return min(count, self.test_videos)

    @property
    def _single_frame_video_s(self) -> float:
        """The seconds to score one video with each frame shown alone."""
        if self.data.level == "clip":  # a video with one label is scored on only a few of its frames
            network_s = self._costs["forward_s"] / self.frames + self._costs["encoding_s"]
            return SINGLE_FRAMES_PER_VIDEO * (network_s + FRAME_S) + self.windows * self._window_loading_s
        has_cache = self.machine.device == "cpu" and self.fixed.get("train.cache_gb") != 0
        if self.frames == 1 and has_cache:  # the test has already cached the network's outputs
            saved_s = self._mean_windows["test"] * self._costs["forward_s"] / self.machine.processes
            return self._video_scoring_s - saved_s
        return self._video_scoring_s + self._encoder_s + FRAME_S * self.data.mean_length

    @property
    def num_single_frame_cases(self) -> int:
        """The number of test cases in the single-frame ablation: as many as its fraction of the budget allows."""
        if self.has_decoder and self.candidate.encoder_cost:  # its linear probe gives that score at no cost
            return 0
        if not (self.sees_other_frames and self.data.test_fraction):
            return 0
        count = self._count_allowed("evaluate.frames_alone", self._single_frame_video_s)
        # The plan skips the ablation if it could afford only one case.
        return count if count > 1 or "evaluate.frames_alone" in self.fixed else 0

    @property
    def _appearance_fitting_s(self) -> float:
        """The seconds for `medvid.fitting.training_statistics` to segment rotated and perturbed clips after training.

        The features of such clips are not cached, so a frozen encoder has to run on each.
        """
        if self.data.level != "pixel":
            return 0.0
        clip_s = self._costs["forward_s"] + self._encoder_s
        # Ultrasound sectors show which way is up, so only their mirror image is tried.
        num_orientations = 1 if self.data.shows_sectors else len(TURNS)
        num_rotated_clips = min(MAX_REORIENTED_CLIPS, self.training_videos) * num_orientations
        # Perturbed clips come from the validation split, and may take up to a twentieth of the budget.
        perturbed_s = min(MAX_PERTURBED_CLIPS * clip_s, self.budget_s / 20) if self.val_fraction else 0.0
        return num_rotated_clips * clip_s + perturbed_s

    # The components that are fitted after the network.

    @cached_property
    def stage(self) -> StageBudget:
        """The budget of the temporal refinement stage; all zero if the network has none."""
        if not self.has_temporal_stage:
            return StageBudget(steps=0, clips=0, seconds=0.0)
        step_s = self._stage_step_s
        clip_s = self._stage_clip_s
        steps = self._count_allowed("train.temporal_steps", step_s)
        clips = self._count_allowed("train.temporal_clips", clip_s)
        max_steps = self.fixed.get("train.max_steps")
        if isinstance(max_steps, int) and "train.temporal_steps" not in self.fixed:
            steps = min(steps, max_steps)
        return StageBudget(steps=steps, clips=clips, seconds=steps * step_s + min(steps, clips) * clip_s)

    @property
    def _stage_step_s(self) -> float:
        """The seconds of one training step of the temporal stage."""
        step_s = _STAGE_STEP_S * self.machine.slowness
        if self.machine.device == "cuda":
            step_s /= _STAGE_SPEEDUPS["replayed" if self.machine.is_experimental else "eager"]
        return step_s

    @property
    def _stage_clip_s(self) -> float:
        """The seconds to segment one training clip of the temporal stage, and its fraction of the validation clips.

        A frozen encoder has cached only the labelled frames that training has used, and must encode the others.
        """
        max_clips = self._get_fixed_count("train.max_clips_per_case", math.ceil(self.data.labelled_frames))
        cached_frames = min(self.data.labelled_frames, max_clips)
        uncached_fraction = max(0.0, 1 - cached_frames / self.data.mean_length)
        encoding_s = self._encoder_s / self.encoding_speedup * uncached_fraction
        frame_s = (self._costs["forward_s"] + self._window_loading_s + encoding_s) / self.frames
        return (1 + VALIDATION_CLIP_RATIO) * CLIP_FRAMES * frame_s

    @cached_property
    def decoder(self) -> StageBudget:
        """The budget of the network's temporal decoder; all zero if it has none."""
        if not self.has_decoder:
            return StageBudget(steps=0, clips=0, seconds=0.0)
        frame_s = _DECODER_FRAME_S * self.machine.slowness
        step_s = _DECODER_TRAININGS * frame_s * max(FRAMES_PER_STEP, self.data.mean_length)
        steps = self.fixed.get("train.temporal_steps", self._count_allowed("decoder", step_s)) or 0
        fractions = self.read_fractions
        # The alternatives are compared on all videos, or only on the validation videos if the encoder is trained.
        evaluated_fraction = sum(fractions.values()) if self.frozen else fractions["val"]
        comparing_s = (
            _DECODER_COMPARISON_PASSES * frame_s * evaluated_fraction * self.data.videos * self.data.mean_length
        )
        return StageBudget(steps=steps, clips=0, seconds=steps * step_s + comparing_s)

    # The totals, and the training steps for which they leave time.

    @property
    def _device_start_s(self) -> float:
        """The seconds of one core to start a GPU and its workers."""
        machine = self.machine
        if machine.device == "cpu":
            return 0.0
        forks_workers = machine.is_experimental and machine.device == "cuda"
        spawns_workers = not self.frozen and not forks_workers
        return _GPU_START_S + (_SPAWN_S if spawns_workers else 0.0)

    @cached_property
    def non_training_s(self) -> float:
        """The seconds of everything except the training steps."""
        machine = self.machine
        single_frame_s = min(self.num_single_frame_cases, self.test_videos) * self._single_frame_video_s
        start_s = machine.planning_s + (START_S + self._device_start_s) * machine.slowness
        robustness_s = (
            self.num_variants * self._variant_s
            + self._appearance_fitting_s
            + self.num_perturbed_cases * self._perturbed_video_s
        )
        afterwards_s = single_frame_s + robustness_s + self.stage.seconds + self.decoder.seconds
        return start_s + self._decoding_s + self.reading_s + afterwards_s

    @property
    def can_keep_budget(self) -> bool:
        """Whether encoding and scoring leave any time for training."""
        return self.non_training_s <= _MAX_NON_TRAINING_FRACTION * self.budget_s

    @property
    def affordable_steps(self) -> int:
        """The number of training steps that fit the budget.

        However long the other work takes, training gets at least a sixth of the budget. If the other work alone uses up
        the budget, so that the run will be late anyway, training gets a third.
        """
        min_training_s = self.budget_s / (_TRAINING_DIVISOR if self.can_keep_budget else _LATE_TRAINING_DIVISOR)
        return int(max(self.budget_s - self.non_training_s, min_training_s) / self.step_s)

    @property
    def needed_minutes(self) -> float:
        """The budget that is needed to compute the candidate's features, and to train it for its minimum of steps."""
        encoding_minutes = (self.encoding_s - self.overtime_s) / self.max_encoder_fraction / 60
        return max(encoding_minutes, self.training_minutes)

    @property
    def max_encoder_fraction(self) -> float:
        """The largest fraction of the budget that the frozen encoder may take."""
        return 0.75

    @property
    def training_minutes(self) -> float:
        """The budget, in minutes, with which `affordable_steps` would reach the candidate's ``least_steps``.

        It is at most three times the duration of those steps, since an overrun budget leaves training a third.
        """
        steps_s = self.candidate.least_steps * self.step_s
        return min(self.non_training_s + steps_s, _LATE_TRAINING_DIVISOR * steps_s) / 60

    @property
    def suits_long_runs(self) -> bool:
        """Whether training may go on for much longer than usual; see `_LONG_RUN_FACTOR`.

        That needs a GPU with the experimental paths enabled, masks or points, and fresh augmentation in every epoch.
        """
        return self.machine.is_experimental and self.data.level == "pixel" and not self.frozen

    @property
    def useful_steps(self) -> int:
        """The number of steps beyond which a plan does not train, even if the budget would allow more."""
        recipe_steps = self.candidate.least_steps * (_TEACHER_STEPS_FACTOR if self.has_teacher else 1)
        max_epoch_steps = MAX_EPOCHS[self.data.level] * self.epoch_steps
        if not self.suits_long_runs:
            return max(recipe_steps, max_epoch_steps)
        long_run_steps = min(_LONG_RUN_FACTOR * self.candidate.least_steps, _LONG_RUN_EPOCHS * self.epoch_steps)
        return max(recipe_steps, long_run_steps, max_epoch_steps)

    @property
    def is_affordable(self) -> bool:
        """Whether the candidate fits both the time budget (see `needed_minutes`) and the memory."""
        return self.needed_minutes <= self.machine.minutes and self.fits_memory

    @property
    def epochs(self) -> int:
        """The number of epochs, of which the last may be cut short."""
        exact_epochs = min(self.affordable_steps, self.useful_steps) / self.epoch_steps
        epochs = math.ceil(exact_epochs) if exact_epochs < _MIN_EPOCHS_TO_ROUND_DOWN else int(exact_epochs)
        return self._get_fixed_count("train.epochs", max(1, epochs))

    @property
    def steps(self) -> int:
        """The number of training steps. The last epoch is cut short if the budget ends."""
        full_epoch_steps = self.epochs * self.epoch_steps
        max_steps = self.fixed.get("train.max_steps")
        if isinstance(max_steps, int):
            return min(full_epoch_steps, max_steps)
        if "train.epochs" in self.fixed:
            return full_epoch_steps
        return min(full_epoch_steps, max(1, self.affordable_steps))

    @property
    def minutes(self) -> float:
        """Estimated length of the whole run."""
        return (self.non_training_s + self.overtime_s + self.steps * self.step_s) / 60

    @property
    def expected(self) -> dict[str, float]:
        """The estimates with which the run compares its actual pace.

        ``ending_s`` is the time after the last step. ``around_s`` is the time before the set-up and after the test.
        During ``warm_up_s``, the workers fill the frame cache.
        """
        report_s = START_S * self.machine.slowness / 2 + self.num_perturbed_cases * self._perturbed_video_s
        return {
            "budget_s": self.budget_s,
            "run_s": round(60 * self.minutes),
            "steps": self.steps,
            "step_s": self.step_s,
            "ending_s": round(self.stage.seconds + self.decoder.seconds + report_s + self._estimate_scoring_s("test")),
            "around_s": round(self.machine.planning_s + report_s),
            "warm_up_s": 0 if self.machine.device == "cpu" else round(2 * (START_S + self._decoding_s)),
        }
