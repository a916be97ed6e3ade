"""Warnings that state a fact appear exactly where it holds."""

import math
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.prediction import forecasts
from medvid.prediction.cautions import note_pretraining_overlap, warn_of_points
from medvid.prediction.segments import Timeline
from medvid.reports.ranking import list_worst
from medvid.reports.rundata import RunData
from medvid.reports.summary import list_result_warnings
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.inference.running import CONFIDENCE_SUFFIX


@pytest.mark.parametrize("is_higher_better", [False, True])
def test_no_case_is_among_the_worst_if_none_went_better(is_higher_better):
    for seed in range(100):
        random = np.random.default_rng(seed)
        merits = random.choice([1, 1, 1, 0.5, 0, math.nan], random.integers(1, 12))
        values = (merits if is_higher_better else 1 - merits).tolist()
        rows = [CaseRow(case_id=str(number), scored_frames=1, x=value) for number, value in enumerate(values)]
        worst = [merits[int(name)] for name in list_worst(rows, "x", is_higher_better, 5)]
        known = sorted(merits[~np.isnan(merits)])
        assert worst == known[: len(worst)]
        assert all(merit < known[-1] for merit in worst)
        assert bool(worst) == (len(set(known)) > 1)


def make_row(true, predicted, reason=""):
    cells = {"ejection-fraction/true": true, "ejection-fraction/predicted": predicted}
    return cells | {"withheld/ejection-fraction": reason}


MEASURED = make_row(55, 50)
FAILED = make_row(55, math.nan, "predicted EF: the value is impossible")
BADLY_DRAWN = make_row(math.nan, 50, "annotated EF: the value is impossible")
NOT_DRAWN = make_row(math.nan, math.nan)


@pytest.mark.parametrize(
    ("rows", "count", "flatters"),
    [
        ([MEASURED, NOT_DRAWN], 0, False),
        ([MEASURED, FAILED, FAILED], 2, True),
        ([MEASURED, BADLY_DRAWN], 1, False),
        ([FAILED, FAILED], 2, False),
        ([FAILED, NOT_DRAWN], 1, False),
    ],
)
def test_withheld_values_flatter_only_if_the_model_failed_and_there_is_a_mean(rows, count, flatters):
    text = " ".join(list_withheld_warnings(rows))
    assert f"values of {count} of {len(rows)} cases" in text if count else not text
    assert ("looks better" in text) == flatters


@pytest.mark.parametrize("things", ["events", "lesions"])
@pytest.mark.parametrize(("share", "is_said"), [(0, True), (0.49, True), (0.5, False), (1, False), (None, False)])
def test_fewer_than_half_are_found(things, share, is_said):
    record = {"metrics": {f"{things}-found": True}, "results": {f"{things}-found": share}}
    assert (f"fewer than half of the {things}" in " ".join(list_result_warnings(RunData(Path(), record)))) == is_said


@pytest.mark.parametrize(("lowest", "is_said"), [(0.2, True), (0.5, False)])
def test_a_point_has_a_low_confidence(lowest, is_said):
    predicted = {"points": np.zeros((2, 1, 2)), f"points{CONFIDENCE_SUFFIX}": np.array([[0.9], [lowest]])}
    assert bool(warn_of_points(predicted)) == is_said


@pytest.mark.parametrize(("days", "is_said"), [(30, False), (400, False), (800, True)])
def test_a_forecast_lies_further_ahead_than_those_of_training(monkeypatch, days, is_said):
    info = SimpleNamespace(shrinkage={"ef": {"forecast": {"longest_days": 400}}})
    monkeypatch.setattr(forecasts, "get_model_info", lambda model: info)
    case = SimpleNamespace(history={"ef": [(0, 60), (86_400, 55)]}, visit_time=86_400 * (1 + days))
    scored = SimpleNamespace(last={"ef": 55}, predicted={"ef": [50]})
    assert bool(list(forecasts.warn_of_horizon(None, case, scored))) == is_said


@pytest.mark.parametrize(("dataset", "is_said"), [("camus", True), ("echonet", False), ("manifest", False)])
def test_published_weights_know_a_data_set(dataset, is_said):
    info = SimpleNamespace(weights={"name": "echo", "datasets": "camus echonet-dynamic"})
    assert bool(note_pretraining_overlap(info, dataset)) == is_said


@pytest.mark.parametrize(
    ("doubts", "abnormal_s", "words"),
    [([(0, 2), (6, 9)], 9, ""), ([(0, 2), (6, 10)], 0, "unsure of the class"), ([], 9.5, "from beginning to end")],
)
def test_most_of_a_timeline_is_doubtful_or_abnormal(doubts, abnormal_s, words):
    segment = SimpleNamespace(label="abnormal", length=abnormal_s, unusual_order=False)
    timeline = SimpleNamespace(segments=[segment], doubts=doubts, span=(0, 10), alarm_rule=object())
    assert [words in caution for caution in Timeline.list_cautions(timeline)] == [True] * bool(words)
