"""Seeded predictions for patients with several cases each, and how often a claim is made about them."""

from types import SimpleNamespace

import numpy as np

from medvid.evaluation.metric_choice import build_metrics, find_directions
from medvid_core import OutputSpec
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.metrics import CaseMetric, ScoredCase

MASK = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
LABEL = OutputSpec(name="label", task="classification", classes=("healthy", "ill"))
NUMBER = OutputSpec(name="ef", task="regression", classes=("ef",))
OUTPUT_OF = {"dice": MASK, "hd95": MASK, "mae": NUMBER, "rmse": NUMBER} | dict.fromkeys(
    ("accuracy", "balanced-accuracy", "auroc"), LABEL
)


def rate(is_claimed, seeds=100):
    """Return how often a claim is made, given a function that simulates a test from a random generator."""
    return np.mean([bool(is_claimed(np.random.default_rng(seed))) for seed in range(seeds)])


def draw_patients(random, count, most_cases=3):
    """Return the patient of each case, [N]."""
    return np.repeat(np.arange(count), random.integers(1, most_cases + 1, count))


def draw_noise(random, patients):
    """Return standard normal values [N] that are nearly the same in the cases of a patient."""
    return 0.95 * random.normal(size=patients.max() + 1)[patients] + 0.31 * random.normal(size=len(patients))


class Cohort:
    """Test cases, for which models of any skill are scored in one metric. A skill of 0 is guessing, 1 is very good."""

    def __init__(self, random, metric, count, outputs=None):
        self.random, self.name = random, metric
        self.outputs = outputs or (OUTPUT_OF[metric],)
        self.metrics = build_metrics([metric], self.outputs)
        self.directions = find_directions([metric])
        self.patients = draw_patients(random, count)
        self.truths = {output.name: random.normal(size=count)[self.patients] for output in self.outputs}

    def draw_errors(self):
        return draw_noise(self.random, self.patients)

    def score(self, skill, errors=None):
        """Return the rows of a model that makes these standard errors, or else new ones."""
        values = {output.name: self.draw_errors() if errors is None else errors for output in self.outputs}
        return [self._score_case(index, skill, values) for index in range(len(self.patients))]

    def _score_case(self, index, skill, errors):
        ids = {"case_id": f"c{index}", "group_id": f"p{self.patients[index]}"}
        row = CaseRow(**ids, scored_frames=1)
        if not isinstance(self.metrics[0], CaseMetric):
            overlap = 1 / (1 + np.exp(0.5 - 2.5 * skill + 0.6 * errors["mask"][index]))
            return CaseRow(row | {self.name: float(overlap if self.name == "dice" else 30 * (1 - overlap))})
        true, predicted = {}, {}
        for output in self.outputs:
            truth, error = self.truths[output.name][index], errors[output.name][index]
            if output.task == "regression":
                true[output.name] = np.array([50 + 12 * truth])
                predicted[output.name] = np.array([50 + 12 * skill * truth + 3 * error])
            else:
                true[output.name] = np.array(float(truth > 0))
                ill = 1 / (1 + np.exp(-2 * skill * np.sign(truth) - error))
                predicted[output.name] = np.array([1 - ill, ill])
        row.scored = ScoredCase(**ids, predicted=predicted, true=true)
        row |= self.metrics[0].per_case(row.scored)
        return row

    def summarise(self, rows):
        return summarise(rows, self.metrics)

    def as_scored(self, rows, **fields):
        """Return as much of a `Scored` as the analyses read."""
        scorer = SimpleNamespace(
            metrics=self.metrics, non_mask_outputs=[each for each in self.outputs if each is not MASK]
        )
        return SimpleNamespace(rows=rows, metrics=self.directions, scorer=scorer, **fields)
