"""A summary of a model's training data and score, which is stored in its file and shown on its pages."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

MIN_SCORED_PATIENTS = 5
"""No score is stored for fewer patients. It would prove little, and reveal too much about each of them."""


def round_score(value: float) -> float:
    """Round to three decimals, but keep two digits of a small error, so that it still differs from its baseline's."""
    return float(f"{value:.2g}") if abs(value) < 0.01 else round(value, 3)


@dataclass(frozen=True, kw_only=True)
class Score:
    """A model's result in the first metric of its run.

    Attributes:
        metric: its name, such as ``dice``.
        is_higher_better: its direction.
        value: over all scored cases.
        baseline: the score of the best trivial predictor, such as a constant; None if the run has scored none.
        may_flatter: whether the run has found a flaw in its evaluation that may make the score too optimistic.
    """

    metric: str
    is_higher_better: bool
    value: float
    baseline: float | None
    may_flatter: bool

    @property
    def beats_baseline(self) -> bool:
        """Whether it is better than the baseline; true if there is none."""
        if self.baseline is None:
            return True
        return self.value > self.baseline if self.is_higher_better else self.value < self.baseline


@dataclass(frozen=True, kw_only=True)
class TrainingSummary:
    """The content of `ModelInfo.training_summary`. It holds only counts and scores, so it may be published.

    Attributes:
        videos: the number of training videos.
        patients: the number of training patients.
        split: the split that was scored: ``test``, ``val`` or ``train``.
        scored_patients: the number of patients in that split.
        score: None if they were too few, or the metric was undefined.
    """

    videos: int
    patients: int
    split: str
    scored_patients: int
    score: Score | None

    def to_dict(self) -> dict[str, Any]:
        """Return it as a model file holds it."""
        return asdict(self)

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> TrainingSummary | None:
        """Read it back; None if the file has none that can be understood."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(stored, TrainingSummary)
        return None
