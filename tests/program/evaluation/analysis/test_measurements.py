"""The slope of predicted on true, its interval over patients, and the error by range."""

import math

import numpy as np
import pytest

from medvid.evaluation.analysis.measurements import analyse_measurement, analyse_measurements
from medvid.reports.measurements import measurement_tables, measurement_warnings
from medvid_core import OutputSpec

EF = OutputSpec(name="ef", task="regression", classes=("ef",))


def test_a_flat_model_without_bias_is_exposed(assert_mentions):
    true = np.arange(1.0, 101)
    rows = [{"group_id": f"p{t}", "true/ef": str(t), "predicted/ef": str(25.25 + t / 2)} for t in true]
    (found,) = analyse_measurements([*rows, {"group_id": "q", "true/ef": "", "predicted/ef": "3"}], [EF])
    assert (found.overall.cases, found.overall.bias, found.slope) == pytest.approx((100, 0, 0.5))
    assert [(part.low, part.high) for part in found.ranges] == [(1, 10), (11, 30), (31, 70), (71, 90), (91, 100)]
    assert [part.bias for part in found.ranges] == pytest.approx([22.5, 15, 0, -15, -22.5])
    (warning,) = measurement_warnings([found])
    assert "pulled to the mean" in warning
    assert_mentions(warning, "5.5", "predicted as 28", "95.5", "73")
    assert measurement_tables([found])[1].rows[0][-1] == "22.50"


def test_the_interval_counts_patients_and_holds_the_truth():
    """Twenty patients of five nearly equal clips: taking clips as independent would cover about six times in ten."""
    patients, covered, alarms = np.repeat(np.arange(20), 5), 0, 0
    for seed in range(400):
        random = np.random.default_rng(seed)
        true = random.normal(50, 12, 20)[patients]
        found = analyse_measurement(
            "ef", true, true + random.normal(0, 6, 20)[patients] + random.normal(0, 1, 100), patients
        )
        covered += found.low < 1 < found.high
        alarms += bool(found.distortion)
    assert 0.92 <= covered / 400 <= 0.98
    assert alarms / 400 <= 0.04


def test_few_patients_or_constant_truth_give_no_verdict():
    few = analyse_measurement("ef", np.array([20.0, 40, 60]), np.array([39.0, 40, 41]), np.arange(3))
    assert (few.slope, math.isnan(few.low), few.distortion, few.ranges) == (pytest.approx(0.05), True, "", ())
    assert analyse_measurements([{"case_id": n, "true/ef": 50.0, "predicted/ef": n} for n in range(9)], [EF]) == []
    assert analyse_measurements([], [EF]) == []
