"""Divide the time budget of a run (``train.minutes``) between training and everything else.

`Schedule` is the last layer of the planner's cost model. `Workload`, its base class, estimates what one clip or one
pass over the videos costs; a schedule decides how much work the run can afford. `options` builds one schedule for
each candidate network, and compares them. The budget is spent in this order::

    start-up                 planning, imports, starting the GPU and the loader workers
    reading                  preprocessing, encoding (by a frozen encoder) and scoring the videos of all splits
    checks and later fits    each gets a fixed fraction of the budget; see `medvid.planning.allowances`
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

from medvid.planning import robustness_budget
from medvid.planning.allowances import count_allowed
from medvid.planning.dataset_statistics import MAX_PREPARED_FRAMES, DatasetStatistics
from medvid.planning.machine import CORE_SCALING_EXPONENT
from medvid.planning.stage_budget import StageBudget, plan_decoder, plan_temporal_stage
from medvid.planning.step_time import estimate_cache_filling_s, estimate_step_s
from medvid.planning.workload import Workload
from medvid.settings.loss_terms import parse_loss
from medvid_core.specs import Candidate, Settings

START_S = 8.0
"""Seconds of one core for the imports and the report."""

_GPU_START_S = 6.0
"""Further seconds of one core to start a GPU, and for the first steps of the run."""

_SPAWN_S = 4.0
"""Seconds of one core to spawn a loader worker. All start in parallel. The experimental feeder forks them instead."""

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


_MAX_NON_TRAINING_FRACTION = 0.95
"""If the work besides training takes more than this fraction of the budget, the run cannot finish in time."""

_TRAINING_DIVISOR = 6
_LATE_TRAINING_DIVISOR = 3
"""Training gets at least the budget divided by these: normally, and if the run cannot finish in time anyway."""

_TEST_PASSES = 2.5
"""The test costs as much as this many passes over its videos, since they are also scored for two baselines."""

_MAX_PREPROCESSING_CORES = 8
"""The number of cores from which more are not assumed to speed up preprocessing on a CPU."""


_BF16_BENCHMARK_FACTOR = 1.5
"""A CPU's benchmark computes for this many times as long if it also times bfloat16."""

_MIN_EPOCHS_TO_ROUND_DOWN = 10
"""A smaller number of epochs is rounded up, and the last epoch is cut short, so that the budget is used."""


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
        candidate.least_steps       the fewest training steps with which the network is useful
        training_windows            the clips (*windows*) that are read of one training video
        read_fractions[split]       the fraction of all videos that is read for a split
        epoch_steps                 the steps of an epoch
        costs                       the unit costs; see `medvid.planning.declared_costs`
        estimate_pass_s(f)          the seconds to score the fraction f of all videos once
    """

    # What a plugin's schedule may do differently.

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

    # The time of one step, and of a benchmark.

    @cached_property
    def step_s(self) -> float:
        """The seconds of a training step."""
        return estimate_step_s(self)

    @property
    def benchmark_s(self) -> float:
        """The seconds of the shortest benchmark: it builds the network, and does each kind of work a few times."""
        length = min(self.data.length, MAX_PREPARED_FRAMES) if self.data.level == "clip" else self.data.length
        preparing_s = len(self.data.benchmark_cases) * length * self.costs["preparing_s"]
        building_s = self.machine.slowness * (2 if self.has_frozen_encoder else 1)
        computing_s = 3 * self.step_s + 2 * self.costs["forward_s"] + 4 * self.costs["encoding_s"]
        if self.machine.bf16 and self.machine.device == "cpu":
            computing_s *= _BF16_BENCHMARK_FACTOR
        return building_s + preparing_s + computing_s

    # Reading: preprocessing, encoding and scoring the splits.

    @property
    def num_validations(self) -> int:
        """How often the validation cases are scored."""
        if not self.val_fraction:
            return 0
        validation_s = self.estimate_pass_s(self.read_fractions["val"])
        return count_allowed(self, "validations", validation_s)

    @property
    def windows_s(self) -> float:
        """Seconds to encode and score the windows of the training videos."""
        return self.estimate_encoding_s("train") + self._estimate_scoring_s("train")

    @cached_property
    def scorings(self) -> dict[str, float]:
        """For each split, the number of passes over its videos.

        A linear probe needs one pass over the training videos, and one more over the validation videos.
        """
        if self.has_decoder:  # the baselines of such a network need no further pass over the test videos
            probe_passes = 1 if self.has_frozen_encoder else 0
            return {"train": probe_passes, "val": self.num_validations + 1, "test": 1}
        has_probe = self.has_frozen_encoder and not self.frozen and self.data.level == "clip"
        probe_passes = 1 if has_probe else 0
        return {"train": probe_passes, "val": self.num_validations + probe_passes, "test": _TEST_PASSES}

    def _estimate_scoring_s(self, split: str) -> float:
        """Return the seconds of all passes over a split. The test also computes the slow metrics."""
        fraction = self.read_fractions[split]
        test_metrics_s = self.estimate_slow_metrics_s(fraction) if split == "test" else 0.0
        return self.estimate_pass_s(self.scorings[split] * fraction, split) + test_metrics_s

    def estimate_reading_s(self, split: str) -> float:
        """Return the seconds to preprocess, encode and score a split: the work that grows with the data."""
        machine = self.machine
        frames = self.read_fractions[split] * self.data.videos * self.data.mean_length
        if machine.device == "cpu":
            parallel_speedup = min(machine.cores, _MAX_PREPROCESSING_CORES) ** CORE_SCALING_EXPONENT
        else:
            parallel_speedup = machine.processes
        preparing_s: float = self.costs["preparing_s"] * frames / parallel_speedup
        return preparing_s + self.estimate_encoding_s(split) + self._estimate_scoring_s(split)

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
    def num_variants(self) -> int:
        """The number of augmented copies of each training clip whose features are cached (``augment.variants``)."""
        return robustness_budget.count_variants(self)

    @property
    def num_perturbed_cases(self) -> int:
        """The number of test cases in the robustness check."""
        return robustness_budget.count_perturbed_cases(self)

    @property
    def num_single_frame_cases(self) -> int:
        """The number of test cases in the single-frame ablation."""
        return robustness_budget.count_single_frame_cases(self)

    @property
    def _robustness_check_s(self) -> float:
        return self.num_perturbed_cases * robustness_budget.estimate_perturbed_case_s(self)

    # The components that are fitted after the network.

    @cached_property
    def stage(self) -> StageBudget:
        """The budget of the temporal refinement stage; all zero if the network has none."""
        return plan_temporal_stage(self)

    @cached_property
    def decoder(self) -> StageBudget:
        """The budget of the network's temporal decoder; all zero if it has none."""
        return plan_decoder(self)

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
        start_s = machine.planning_s + (START_S + self._device_start_s) * machine.slowness
        single_frame_cases = min(self.num_single_frame_cases, self.test_videos)
        single_frame_s = single_frame_cases * robustness_budget.estimate_single_frame_case_s(self)
        variants_s = self.num_variants * robustness_budget.estimate_variant_s(self)
        robustness_s = variants_s + robustness_budget.estimate_appearance_fitting_s(self) + self._robustness_check_s
        checks_and_fits_s = single_frame_s + robustness_s + self.stage.seconds + self.decoder.seconds
        return start_s + estimate_cache_filling_s(self) + self.reading_s + checks_and_fits_s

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

    # Whether the candidate can be afforded.

    @property
    def is_affordable(self) -> bool:
        """Whether the candidate fits both the time budget (see `needed_minutes`) and the memory."""
        return self.needed_minutes <= self.machine.minutes and self.fits_memory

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

    # The length of training.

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
    def epochs(self) -> int:
        """The number of epochs, of which the last may be cut short."""
        exact_epochs = min(self.affordable_steps, self.useful_steps) / self.epoch_steps
        epochs = math.ceil(exact_epochs) if exact_epochs < _MIN_EPOCHS_TO_ROUND_DOWN else int(exact_epochs)
        return self.get_fixed_count("train.epochs", max(1, epochs))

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
        report_s = START_S * self.machine.slowness / 2 + self._robustness_check_s
        return {
            "budget_s": self.budget_s,
            "run_s": round(60 * self.minutes),
            "steps": self.steps,
            "step_s": self.step_s,
            "ending_s": round(self.stage.seconds + self.decoder.seconds + report_s + self._estimate_scoring_s("test")),
            "around_s": round(self.machine.planning_s + report_s),
            "warm_up_s": 0 if self.machine.device == "cpu" else round(2 * (START_S + estimate_cache_filling_s(self))),
        }
