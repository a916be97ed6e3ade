"""Divide the time budget: encoding and scoring are paid first, some checks get a share, and training gets the rest."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property

from medvid_standard._adapting.fitting import CHANGED_CLIPS, TURNED_CLIPS
from medvid_standard._adapting.matching import TURNS
from medvid_standard._teaching.suggestions import TIME_SHARE
from medvid_standard.planning._temporal import StageBudget, budget_stage
from medvid_standard.planning._workload import FRAME_S, Workload
from medvid_standard.planning.rules import is_for_detail
from medvid_standard.planning.survey import SCALING

START_S = 15.0
"""Seconds of one core for the imports and the report."""

MOST_VALIDATIONS = 5
MOST_EPOCHS = {"pixel": 150, "frame": 60, "clip": 60}
"""Training ends after so many passes over all labels, whatever time is left."""

_TAUGHT = 10
"""With unlabelled videos, training may go on for this many times the candidate's ``least_steps``."""

ALONE, FRAMES_ALONE = 0.1, 8
"""The share of the budget for scoring each frame alone, and the frames that then stand for a video with one label."""

_CHANGES, _MOST_CHANGED, _SCORINGS = 0.06, 24, 11
"""For scoring under changes: the share of the budget, the most cases, and how often each is scored."""

_VARIANTS, _MOST_VARIANTS = 0.5, 8
"""Augmented variants are added to the cache of features until that takes this share of the budget, up to so many."""


@dataclass(frozen=True, kw_only=True)
class Schedule(Workload):
    """A workload within the time budget."""

    @property
    def validations(self) -> int:
        """How often the validation cases are scored: for at most a twentieth of the budget, but at least once."""
        return max(1, min(MOST_VALIDATIONS, int(self.budget_s / 20 / self._scoring_s(self.val)))) if self.val else 0

    @property
    def windows_s(self) -> float:
        """Seconds to encode and score windows; the test cases are also scored for two baselines."""
        scored = self.validations * self.val + 2.5 * self.data.test
        if self.candidate.encoder_cost and not self.frozen and self.data.level == "clip":  # for a linear probe
            scored += 1 - self.data.test
        return self.encoding_s + self._scoring_s(scored)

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
        sees_other_frames = self.frames > 1 or self.stage.seconds > 0
        return affordable if sees_other_frames and self.data.test and affordable > 1 else 0

    @property
    def _fitting_s(self) -> float:
        """The seconds to segment turned and changed clips after training. No cache holds their features."""
        if self.data.level != "pixel":
            return 0.0
        clip_s = self._costs["forward_s"] + self._encoder_s
        turned = min(TURNED_CLIPS, self.training_videos) * (1 if self.data.shows_sectors else len(TURNS))
        return turned * clip_s + (min(CHANGED_CLIPS * clip_s, self.budget_s / 20) if self.val else 0.0)

    @property
    def stage(self) -> StageBudget:
        """The training of the network's temporal stage, if it has one. Only labelled frames are encoded already."""
        encoding_s = self._encoder_s * max(0.0, 1 - self.data.labelled / self.data.mean_length)
        frame_s = (2 * self._costs["forward_s"] + self._costs["reading_s"] + encoding_s) / self.frames
        return budget_stage(self.fixed, self.budget_s, frame_s, self.machine.slowness)

    @cached_property
    def other_s(self) -> float:
        """Seconds of all but the training steps."""
        machine = self.machine
        preparers = min(machine.cores, 8) ** SCALING if machine.device == "cpu" else machine.processes
        preparing = self._costs["preparing_s"] * self.data.videos * self.data.mean_length / preparers
        alone = min(self.cases_alone, self.data.test * self.data.videos) * self._alone_s
        start = machine.planning_s + START_S * machine.slowness
        suggesting = TIME_SHARE * self.budget_s if self.data.unlabelled_videos else 0.0
        robustness = self.variants * self._variant_s + self._fitting_s + self.changed_cases * self._changed_s
        afterwards = alone + robustness + self.stage.seconds + suggesting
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
    def needed_minutes(self) -> float:
        """The budget that pays for the steps which the candidate needs."""
        steps_s = self.candidate.least_steps * self.step_s
        training = self.least_minutes or min(self.other_s + steps_s, 3 * steps_s) / 60
        return max(self.encoding_s / self.candidate.encoder_share / 60, training)

    @property
    def least_minutes(self) -> float:
        """The budget that pays for `Candidate.least_passes`; 0 if the candidate states none."""
        least, passes = self.candidate.least_steps, self.candidate.least_passes
        steps = min(2 * least, max(least, passes * self.epoch_steps))
        return (self.other_s + steps * self.step_s) / 60 if passes else 0.0

    motion_minutes = least_minutes  # its released name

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
            "ending_s": round(self.stage.seconds + report_s + self._scoring_s(2.5 * self.data.test)),
            "around_s": round(self.machine.planning_s + report_s),
            "warm_up_s": 0 if self.machine.device == "cpu" else round(2 * (START_S + self._decoding_s)),
        }
