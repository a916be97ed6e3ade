"""If all patients score alike, a share gets Wilson's interval over its patients, and any other value gets none."""

import math

import numpy as np
import pytest
from scipy import stats

from medvid.evaluation.analysis.case_results import CaseResults
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.metric_choice import build_metrics
from medvid.reports.summary.ablation import describe_frames_alone
from medvid.statistics.intervals import compute_wilson_interval
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

STATE = OutputSpec(name="state", task="classification", classes=("well", "ill"))
SIGNS = OutputSpec(name="signs", task="multilabel", classes=("a", "b"))
MASK = OutputSpec(name="mask", task="segmentation", classes=("polyp",), lesions=("polyp",))
NONE = pytest.approx((math.nan, math.nan), nan_ok=True)


def wilson(count, total):
    return pytest.approx(tuple(stats.binomtest(count, total).proportion_ci(method="wilson")))


def find_ends(cases, names, output):
    found = ModelScores(cases, build_metrics(names, (output,)), {}, 50).estimate_values()
    return {name: (value.low, value.high) for name, value in found.items()}


def classify(output, answers):
    """Return three cases for each patient, who is given as a prediction and a truth."""
    cases = []
    for patient, (predicted, true) in enumerate(answers):
        for clip in range(3):
            ids = {"case_id": f"{patient}/{clip}", "group_id": str(patient)}
            values = {
                "predicted": {output.name: np.array(predicted, float)},
                "true": {output.name: np.array(true, float)},
            }
            cases.append(CaseResults(**ids, rows=({},), scored=(ScoredCase(**ids, **values),)))
    return cases


def test_wilsons_ends_are_scipys():
    random = np.random.default_rng(0)
    for total in random.integers(1, 300, 30).tolist():
        for count in (0, int(random.integers(total)), total):
            low, high = compute_wilson_interval(count / total, total)
            assert (low, high) == wilson(count, total)
            assert 0 <= low <= count / total <= high <= 1


def test_each_share_of_a_perfect_classifier_counts_its_own_patients():
    cases = classify(STATE, [([0.1, 0.9], 1)] * 8 + [([0.9, 0.1], 0)] * 12)
    ends = find_ends(cases, ["accuracy", "recall", "precision", "auroc", "f1"], STATE)
    assert ends["accuracy"] == wilson(20, 20)
    assert ends["recall/ill"] == ends["precision/ill"] == wilson(8, 8)
    assert ends["recall/well"] == wilson(12, 12)
    assert [ends["auroc"], ends["f1/ill"], ends["recall"]] == [NONE] * 3
    scores = ModelScores(cases, build_metrics(["accuracy"], (STATE,)), {}, 50)
    lead = scores.estimate_differences(scores)["accuracy"]
    assert (lead.low, lead.high) == NONE


def test_nobody_counts_for_the_precision_of_a_class_that_is_never_predicted():
    ends = find_ends(classify(STATE, [([0.9, 0.1], 1)] * 8 + [([0.9, 0.1], 0)] * 12), ["recall", "precision"], STATE)
    assert ends["recall/ill"] == wilson(0, 8)
    assert ends["precision/ill"] == NONE


def test_labels_count_the_patients_who_have_them():
    cases = classify(SIGNS, [([0.9, 0.1], [1, 0])] * 9 + [([0.9, 0.9], [math.nan, 1])] * 11)
    ends = find_ends(cases, ["precision", "balanced-accuracy"], SIGNS)
    assert (ends["precision/a"], ends["precision/b"]) == (wilson(9, 9), wilson(11, 11))
    assert ends["balanced-accuracy/b"] == NONE


def test_lesions_and_empty_frames_count_patients():
    def make_row(name, count, total):
        return {name: count / total if total else math.nan, f"{name}/count": count, f"{name}/total": total}

    cases = []
    for number in range(20):
        lesions, empty_frames = (2, 0) if number < 8 else (0, 100)
        row = make_row("lesions-found", lesions, lesions) | make_row("empty-frames-marked", 0, empty_frames)
        row |= make_row("false-alarms-a-minute", 0, 1) | {"dice": 1.0}
        cases.append(CaseResults(str(number), str(number), (row,), (None,)))
    ends = find_ends(cases, ["lesions-found", "empty-frames-marked", "false-alarms-a-minute", "dice"], MASK)
    assert (ends["lesions-found"], ends["empty-frames-marked"]) == (wilson(8, 8), wilson(0, 12))
    assert [ends["false-alarms-a-minute"], ends["dice"]] == [NONE] * 2


@pytest.mark.parametrize(("patients", "verdict"), [(3, "These cases do not show"), (20, "The model relies on")])
def test_a_gain_that_enough_patients_share_needs_no_interval(patients, verdict):
    found = {"whole": 1, "alone": 0.5, "difference": 0.5, "low": None, "high": None, "higher_is_better": True}
    said = describe_frames_alone(found | {"cases": 20, "patients": patients, "metric": "accuracy"})
    assert said.startswith(verdict)
    assert said.endswith("(the same in all patients).")
