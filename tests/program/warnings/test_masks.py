"""The estimate of Dice, fitted on seeded patients, and the doubts that rest on it."""

from types import SimpleNamespace

import numpy as np
import pytest

from medvid.evaluation.analysis.quality_estimate import evaluate_quality_estimate
from medvid.fitting.clip_tester import ClipResult
from medvid.fitting.quality_estimator import fit_quality_and_orientations
from medvid.prediction.adapting.quality import estimate_dice
from medvid_core.models.training_videos import AppearanceStatistics, QualityFit


class SimulatedTrials:
    """A network that loses Dice as it grows uncertain, by ``slope`` in the logarithm, with scatter between patients."""

    default = QualityFit()

    def __init__(self, random, slope):
        self.random = random
        self.slope = slope

    def draw(self, difficulty):
        uncertainty = 0.05 * self.random.lognormal(0, 0.2) + difficulty
        dice = 0.9 * np.exp(-self.slope * (uncertainty - 0.05) + self.random.normal(0, 0.03))
        return ClipResult(np.array([uncertainty, 0, np.nan]), min(1, dice))

    def run(self, videos, changes=(), turn=""):
        return [self.draw(self.random.exponential(0.04) if changes else 0) for _ in videos]


@pytest.mark.parametrize("patients", [3, 12])
@pytest.mark.parametrize("slope", [2.5, 4, 6])
def test_the_fitted_estimate_doubts_bad_masks_of_new_patients_and_spares_good_ones(slope, patients):
    rows = []
    for seed in range(20):
        trials = SimulatedTrials(np.random.default_rng(seed), slope)
        videos = [SimpleNamespace(group_id=number) for number in range(patients)]
        fit = fit_quality_and_orientations(AppearanceStatistics(), trials, [], videos, 48).quality
        for difficulty in trials.random.exponential(0.05, 50):
            symptoms, dice = trials.draw(difficulty)
            estimate = estimate_dice(symptoms, fit)
            rows.append({"dice": dice, "estimated_dice": estimate, "doubtful": "yes" if estimate < fit.limit else "no"})
    check = evaluate_quality_estimate(rows)
    assert check["bad_cautioned"] > 0.95 * check["bad"] > 50
    assert check["good_cautioned"] < 0.05 * check["good"]
    assert abs(check["bias"]) < 0.02
    assert check["mean_absolute_error"] < 0.035
