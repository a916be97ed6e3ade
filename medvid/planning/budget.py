"""Divide the time budget: encoding and scoring are paid first, some checks get a share, and training gets the rest."""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from medvid.fitting.form import CHANGED_CLIPS, TURNED_CLIPS
from medvid.fitting.layers.decoding.memory import FRAMES_PER_STEP
from medvid.fitting.layers.temporal_stage import CLIP_FRAMES, JUDGING_SHARE
from medvid.planning.machine import SCALING
from medvid.planning.rules import is_for_detail
from medvid.planning.survey import Survey
from medvid.planning.workload import FRAME_S, Workload
from medvid.prediction.adapting.matching import TURNS
from medvid.settings.loss_terms import parse_loss
from medvid_core.specs import Candidate, Settings

START_S = 8.0
"""Seconds of one core for the imports and the report."""

_GPU_START_S = 6.0
"""Further seconds of one core to start a GPU, and for the first steps of the run."""

_SPAWN_S = 4.0
"""Seconds of one core to spawn a worker. All start together, each on its core. The experimental feeder forks them."""

MOST_VALIDATIONS = 5
MOST_EPOCHS = {"pixel": 150, "frame": 60, "clip": 60}
"""Training ends after so many passes over all labels, whatever time is left."""

_LONG_RUN_FACTOR, _LONG_RUN_EPOCHS = 25, 5000
"""Fresh augmentation keeps masks and points improving for much longer, which only a GPU has the time for. There,
training may go on for this many times the candidate's ``least_steps``, but for no more epochs than these."""

_MOST_READING = 0.5
"""Preparing, encoding and scoring may take this share of the budget, or whatever training has no use for."""

READING_SHARES = {"train": 0.5, "val": 0.12, "test": 0.28}
"""If reading has to be limited, the share of the budget that each part gets at first. A test may take more."""

_WINDOWS_SHARE = 0.25
"""The share of the budget that the windows of the training videos may take before fewer are read."""

_TAUGHT = 10
"""With unlabelled videos, training may go on for this many times the candidate's ``least_steps``."""

ALONE, FRAMES_ALONE = 0.1, 8
"""The share of the budget for scoring each frame alone, and the frames that then stand for a video with one label."""

_SCORINGS = 11
"""A test case is scored this often under changes."""

_STAGE_STEP_S = 0.05
"""The seconds in which a core trains the temporal stage for one step. More cores hardly help."""

_STAGE_GAINS = {"eager": 2, "replayed": 8}
"""How many times as fast a CUDA GPU is taken to be at that. If it replays the steps, the core only draws examples."""

_DECODER_FRAME_S = 4e-5
"""The seconds in which a core trains a decoder's Mamba on one frame, or runs its Markov chain there."""

_ALLOWANCES = {
    "decoder": (0.04, 50, 400),
    "validations": (0.03, 1, MOST_VALIDATIONS),
    "augment.variants": (0.5, 0, 8),
    "train.temporal_steps": (0.07, 300, 1500),
    "train.temporal_clips": (0.035, 6, 96),
    "evaluate.frames_alone": (ALONE, 0, 1_000_000),
    "evaluate.changed_cases": (0.04, 0, 24),
}
"""For each kind of work beside training: its share of the budget, and the least and the most times that it is done."""


class StageBudget(NamedTuple):
    """The values of ``train.temporal_steps`` and ``train.temporal_clips``, and the seconds that they take."""

    steps: int
    clips: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Schedule(Workload):
    """A workload within the time budget. A plugin may override its public members; see `SpecialCandidate.schedule`."""

    @classmethod
    def minimises_error(cls, fixed: Settings) -> bool:
        """Whether the anomaly score is an error in frozen features, which training makes small on normal videos."""
        loss = fixed.get("loss.name")
        terms = parse_loss(loss) if loss else []
        return any(name == "normal-only" and weight > 0 for name, weight in terms)

    @classmethod
    def read_labels(cls, data: Survey, fixed: Settings) -> Survey:
        """Return the data with only those labels that the network learns from."""
        return replace(data, anomaly_labels="none") if cls.minimises_error(fixed) else data

    @classmethod
    def is_paced(cls, data: Survey, candidate: Candidate) -> bool:
        """Whether the network takes no more frames a second than show motion, however short the videos are."""
        return False

    def limit_windows(self) -> Schedule:
        """Read fewer windows of each training video while these take more than their share of the budget."""
        schedule = self
        while schedule.training_windows > 1 and schedule.windows_s > _WINDOWS_SHARE * self.budget_s:
            schedule = replace(schedule, most_windows=schedule.training_windows * 3 // 4)
        return schedule

    @property
    def is_reduced(self) -> bool:
        """Whether it has given up so much that other affordable networks go first."""
        return False

    @property
    def may_overrun(self) -> bool:
        """Whether the network is still of use if the budget pays for fewer steps than it needs."""
        return True

    def is_outdone_by(self, other: Schedule) -> bool:
        """Whether another schedule makes this one pointless, whatever the order of their candidates."""
        return False

    def _allow(self, name: str, each_s: float, spent_s: float = 0.0) -> int:
        """Return how often a kind of work is done: as the user has set it, or as often as its share pays for."""
        share, least, most = _ALLOWANCES[name]
        given, affordable = self.fixed.get(name), int((share * self.budget_s - spent_s) / each_s)
        return given if isinstance(given, int) and given >= 0 else max(least, min(most, affordable))

    @property
    def validations(self) -> int:
        """How often the validation cases are scored."""
        return self._allow("validations", self._scoring_s(self.read_shares["val"])) if self.val else 0

    @property
    def windows_s(self) -> float:
        """Seconds to encode and score the windows of the training videos."""
        return self._estimate_encoding_s("train") + self._estimate_scoring_s("train")

    @cached_property
    def scorings(self) -> dict[str, float]:
        """How often each part is scored. The test cases are also scored for two baselines."""
        if self.has_decoder:  # only its probe needs the training videos, and its baselines read none
            return {"train": 1 if self.candidate.encoder_cost else 0, "val": self.validations + 1, "test": 1}
        has_probe = self.candidate.encoder_cost > 0 and not self.frozen and self.data.level == "clip"
        return {"train": has_probe, "val": self.validations + has_probe, "test": 2.5}

    def _estimate_scoring_s(self, part: str) -> float:
        share = self.read_shares[part]
        further_s = self._estimate_further_metrics_s(share) if part == "test" else 0.0
        return self._scoring_s(self.scorings[part] * share, part) + further_s

    def estimate_reading_s(self, part: str) -> float:
        """Return the seconds to prepare, encode and score a part: the work that grows with the data."""
        machine = self.machine
        frames = self.read_shares[part] * self.data.videos * self.data.mean_length
        preparers = min(machine.cores, 8) ** SCALING if machine.device == "cpu" else machine.processes
        preparing_s = self._costs["preparing_s"] * frames / preparers
        return preparing_s + self._estimate_encoding_s(part) + self._estimate_scoring_s(part)

    @property
    def reading_s(self) -> float:
        """The seconds of the budget that go into preparing, encoding and scoring all parts."""
        return sum(map(self.estimate_reading_s, self.read_shares)) - self.overtime_s

    @property
    def overtime_s(self) -> float:
        """The seconds by which the test exceeds its share. They come on top of the budget."""
        return max(0.0, self.estimate_reading_s("test") - READING_SHARES["test"] * self.budget_s)

    @property
    def reads_too_much(self) -> bool:
        """Whether reading takes so much of the budget that training falls short."""
        wanted_s = self.fixed.get("train.max_steps", self.useful_steps) * self.step_s
        return bool(self.reading_s > _MOST_READING * self.budget_s and self.other_s + wanted_s > self.budget_s)

    @property
    def _variant_s(self) -> float:
        """The seconds to encode one augmented variant of all training clips."""
        return self.epoch_steps * self.batch_size * self._encoder_s / self.encoding_gain / self.machine.processes

    @property
    def variants(self) -> int:
        """How many augmented variants of each training clip a frozen encoder for masks or points gets to see."""
        can_vary = self.frozen and self.data.level == "pixel" and not is_for_detail(self.candidate)
        if not can_vary or self.fixed.get("clip.sampling") == "random":
            return 0
        return self._allow("augment.variants", self._variant_s, self.encoding_s)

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
        count = self._allow("evaluate.changed_cases", self._changed_s)
        if "evaluate.changed_cases" not in self.fixed and self._changed_s <= self.budget_s / 10:
            count = max(1, count)
        return min(count, self.test_videos)

    @property
    def _alone_s(self) -> float:
        """The seconds to score one video with each frame shown alone."""
        if self.data.level != "clip":
            scoring_s = self._scoring_s(1 / self.data.videos)
            has_cache = self.machine.device == "cpu" and self.fixed.get("train.cache_gb") != 0
            if self.frames == 1 and has_cache:  # the test has left the network's outputs there
                return scoring_s - self._mean_windows["test"] * self._costs["forward_s"] / self.machine.processes
            return scoring_s + self._encoder_s + FRAME_S * self.data.mean_length
        network = self._costs["forward_s"] / self.frames + self._costs["encoding_s"]
        return FRAMES_ALONE * (network + FRAME_S) + self.windows * self._costs["reading_s"]

    @property
    def cases_alone(self) -> int:
        """How many test cases are also scored with each frame alone: all, as far as their share of the budget goes."""
        if self.has_decoder and self.candidate.encoder_cost:  # its probe gives that score for nothing
            return 0
        count = self._allow("evaluate.frames_alone", self._alone_s) if self.sees_other_frames and self.data.test else 0
        return count if count > 1 or "evaluate.frames_alone" in self.fixed else 0

    @property
    def _fitting_s(self) -> float:
        """The seconds to segment turned and changed clips after training. No cache holds their features."""
        if self.data.level != "pixel":
            return 0.0
        clip_s = self._costs["forward_s"] + self._encoder_s
        turned = min(TURNED_CLIPS, self.training_videos) * (1 if self.data.shows_sectors else len(TURNS))
        return turned * clip_s + (min(CHANGED_CLIPS * clip_s, self.budget_s / 20) if self.val else 0.0)

    @cached_property
    def stage(self) -> StageBudget:
        """The training of the network's temporal stage; all zero if it has none."""
        if not self.has_temporal_stage:
            return StageBudget(0, 0, 0.0)
        cached_frames = min(self.data.labelled, self._given("train.max_clips_per_case", math.ceil(self.data.labelled)))
        encoding_s = self._encoder_s / self.encoding_gain * max(0.0, 1 - cached_frames / self.data.mean_length)
        frame_s = (self._costs["forward_s"] + self._costs["reading_s"] + encoding_s) / self.frames
        clip_s = (1 + JUDGING_SHARE) * CLIP_FRAMES * frame_s
        step_s = _STAGE_STEP_S * self.machine.slowness
        if self.machine.device == "cuda":
            step_s /= _STAGE_GAINS["replayed" if self.machine.is_experimental else "eager"]
        steps, clips = self._allow("train.temporal_steps", step_s), self._allow("train.temporal_clips", clip_s)
        if isinstance(most := self.fixed.get("train.max_steps"), int) and "train.temporal_steps" not in self.fixed:
            steps = min(steps, most)
        return StageBudget(steps, clips, steps * step_s + min(steps, clips) * clip_s)

    @cached_property
    def decoder(self) -> StageBudget:
        """The fitting of the network's decoder, in which Mamba is trained up to three times; zero if it has none."""
        if not self.has_decoder:
            return StageBudget(0, 0, 0.0)
        frame_s = _DECODER_FRAME_S * self.machine.slowness
        step_s = 3 * frame_s * max(FRAMES_PER_STEP, self.data.mean_length)
        steps = self.fixed.get("train.temporal_steps", self._allow("decoder", step_s))
        shares = self.read_shares
        judged = sum(shares.values()) if self.frozen else shares["val"]  # a trained network is judged on these alone
        comparing_s = 10 * frame_s * judged * self.data.videos * self.data.mean_length
        return StageBudget(steps or 0, 0, (steps or 0) * step_s + comparing_s)

    @property
    def _device_start_s(self) -> float:
        """The seconds of one core to start a GPU and its workers."""
        machine = self.machine
        if machine.device == "cpu":
            return 0.0
        is_spawning = not (self.frozen or (machine.is_experimental and machine.device == "cuda"))
        return _GPU_START_S + (_SPAWN_S if is_spawning else 0.0)

    @cached_property
    def other_s(self) -> float:
        """Seconds of all but the training steps."""
        machine = self.machine
        alone = min(self.cases_alone, self.test_videos) * self._alone_s
        start = machine.planning_s + (START_S + self._device_start_s) * machine.slowness
        robustness = self.variants * self._variant_s + self._fitting_s + self.changed_cases * self._changed_s
        afterwards = alone + robustness + self.stage.seconds + self.decoder.seconds
        return start + self._decoding_s + self.reading_s + afterwards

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
    def needed_minutes(self) -> float:
        """The budget that pays for the candidate's features, and for the steps which it needs."""
        return max((self.encoding_s - self.overtime_s) / self.encoder_share / 60, self.training_minutes)

    @property
    def encoder_share(self) -> float:
        """The largest share of the budget that may go into the frozen encoder."""
        return 0.75

    @property
    def training_minutes(self) -> float:
        """The budget that pays for the steps which the candidate needs."""
        steps_s = self.candidate.least_steps * self.step_s
        return min(self.other_s + steps_s, 3 * steps_s) / 60

    @property
    def suits_long_runs(self) -> bool:
        """Whether an experimental plan lets a GPU learn masks or points from freshly augmented clips."""
        return self.machine.is_experimental and self.data.level == "pixel" and not self.frozen

    @property
    def useful_steps(self) -> int:
        """The steps after which training ends, whatever time is left."""
        least = self.candidate.least_steps * (_TAUGHT if self.has_teacher else 1)
        if self.suits_long_runs:
            least = max(least, min(_LONG_RUN_FACTOR * self.candidate.least_steps, _LONG_RUN_EPOCHS * self.epoch_steps))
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
        return (self.other_s + self.overtime_s + self.steps * self.step_s) / 60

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
            "ending_s": round(self.stage.seconds + self.decoder.seconds + report_s + self._estimate_scoring_s("test")),
            "around_s": round(self.machine.planning_s + report_s),
            "warm_up_s": 0 if self.machine.device == "cpu" else round(2 * (START_S + self._decoding_s)),
        }
