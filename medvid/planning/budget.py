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

A *pass* scores each video of a split once. A *linear probe* is a classifier that is fitted on frozen features, and
*cached variants* are augmented copies of the training clips, whose features are computed once.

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
"""A long run (see `Schedule.suits_long_runs`) may train for this many times the candidate's ``least_steps``."""

_LONG_RUN_EPOCHS = 5000
"""The maximum number of epochs of a long run."""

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
"""Training gets at least a sixth of the budget, however long the other work takes."""

_LATE_TRAINING_DIVISOR = 3
"""Training gets a third of the budget if the run cannot finish in time anyway."""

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
        has_frozen_encoder          whether the network has a frozen encoder, whose features are cached
        frozen                      whether training reads only these cached features, and no pixels
        data.level                  what one label belongs to: a ``pixel``, a ``frame``, or a ``clip`` (the video)
        candidate.least_steps       the fewest training steps with which the network is useful
        training_windows            the clips (*windows*) that are read of one training video
        read_fractions[split]       the fraction of all videos that is read for a split
        epoch_steps                 the steps of an epoch
        costs                       ``forward_s`` per window, ``preparing_s`` and ``encoding_s`` per frame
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
        has_video_labels = self.data.level == "clip"
        frames_per_case = min(self.data.length, MAX_PREPARED_FRAMES) if has_video_labels else self.data.length
        preparing_s = len(self.data.benchmark_cases) * frames_per_case * self.costs["preparing_s"]
        reference_building_s = 2 if self.has_frozen_encoder else 1
        building_s = self.machine.slowness * reference_building_s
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
        """For each split, the number of passes over its videos."""
        if self.has_decoder:
            return {
                "train": 1 if self.has_frozen_encoder else 0,  # for the linear probe
                "val": self.num_validations + 1,
                "test": 1,  # the baselines of such a network need no further pass
            }
        has_linear_probe = self.has_frozen_encoder and not self.frozen and self.data.level == "clip"
        probe_passes = 1 if has_linear_probe else 0  # it is fitted on one split, and judged on the other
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
    def _single_frame_ablation_s(self) -> float:
        num_cases = min(self.num_single_frame_cases, self.test_videos)
        return num_cases * robustness_budget.estimate_single_frame_case_s(self)

    @property
    def _robustness_s(self) -> float:
        """The seconds to make the model robust against other scanners, and to check that it is."""
        variants_s = self.num_variants * robustness_budget.estimate_variant_s(self)
        return variants_s + robustness_budget.estimate_appearance_fitting_s(self) + self._robustness_check_s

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
        checks_s = self._single_frame_ablation_s + self._robustness_s
        checks_and_fits_s = checks_s + self.stage.seconds + self.decoder.seconds
        return start_s + estimate_cache_filling_s(self) + self.reading_s + checks_and_fits_s

    @property
    def can_keep_budget(self) -> bool:
        """Whether encoding and scoring leave any time for training."""
        return self.non_training_s <= _MAX_NON_TRAINING_FRACTION * self.budget_s

    @property
    def affordable_steps(self) -> int:
        """The number of training steps that fit the budget. Training always gets a minimum part of it."""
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
        budgeted_encoding_s = self.encoding_s - self.overtime_s  # the test's overtime needs no budget
        encoding_minutes = budgeted_encoding_s / self.max_encoder_fraction / 60
        return max(encoding_minutes, self.training_minutes)

    @property
    def max_encoder_fraction(self) -> float:
        """The largest fraction of the budget that the frozen encoder may take."""
        return 0.75

    @property
    def training_minutes(self) -> float:
        """The budget, in minutes, with which `affordable_steps` would reach the candidate's ``least_steps``.

        Either of two budgets suffices: one that covers these steps and all other work, or one so large that a late
        run's minimum part for training (a third) covers the steps.
        """
        steps_s = self.candidate.least_steps * self.step_s
        punctual_budget_s = self.non_training_s + steps_s
        late_budget_s = _LATE_TRAINING_DIVISOR * steps_s
        return min(punctual_budget_s, late_budget_s) / 60

    # The length of training.

    @property
    def suits_long_runs(self) -> bool:
        """Whether training may go on for much longer than usual.

        With fresh augmentation in every epoch, masks and points keep improving for much longer. Only a GPU has the time
        for that, and it must have the experimental paths enabled.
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
        """The estimates with which `medvid.training.pace` compares the actual pace of the run."""
        report_s = START_S * self.machine.slowness / 2 + self._robustness_check_s
        after_last_step_s = self.stage.seconds + self.decoder.seconds + report_s + self._estimate_scoring_s("test")
        # The run's own clock starts after the planning, and stops before the report.
        off_the_clock_s = self.machine.planning_s + report_s
        # A GPU's first steps are slow, while its workers fill the frame cache.
        warm_up_s = 0 if self.machine.device == "cpu" else 2 * (START_S + estimate_cache_filling_s(self))
        return {
            "budget_s": self.budget_s,
            "run_s": round(60 * self.minutes),
            "steps": self.steps,
            "step_s": self.step_s,
            "ending_s": round(after_last_step_s),
            "around_s": round(off_the_clock_s),
            "warm_up_s": round(warm_up_s),
        }
