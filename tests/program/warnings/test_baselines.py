"""A model is said to beat a baseline, or to rely on other frames, only if chance does not explain its lead."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from medvid.evaluation.analysis import uncertainty
from medvid.evaluation.analysis.shortcuts.baselines import _bootstrap_comparison
from medvid.evaluation.gather import ResampledCases
from medvid.reports.rundata import RunData
from medvid.reports.summary.ablation import describe_frames_alone
from medvid.reports.summary.verdict import compare_with_baselines
from medvid.runs.training_summary import Score, round_score
from medvid_core.evaluation.scoring import CaseRow

from .simulated import NUMBER, Cohort, rate

SLOW = pytest.mark.slow


@pytest.fixture(autouse=True)
def few_resamples(monkeypatch):
    monkeypatch.setattr(uncertainty, "RESAMPLES", 100)


def simulate_run(random, metric, count, skill, outputs=None):
    cohort = Cohort(random, metric, count, outputs)
    rows = cohort.score(skill)
    record = {
        "dataset": {"outputs": [output.to_dict() for output in cohort.outputs]},
        "metrics": cohort.directions,
        "results": cohort.summarise(rows),
        "intervals": uncertainty.estimate_intervals(cohort.as_scored(rows)),
        "baselines": {"constant": cohort.summarise(cohort.score(0, np.zeros(len(rows))))},
    }
    return RunData(Path(), record, rows=rows)


def is_praised(run):
    """Whether the report claims a win. The console, cv and compare then give no caution, and otherwise they do."""
    is_claimed = compare_with_baselines(run).claim.startswith("The model beats")
    results = run.results
    if baseline := results.strongest_baseline:
        assert bool(results.describe_weak_lead(results.rows[0], baseline)) != is_claimed
    return is_claimed


@pytest.mark.parametrize("count", [1, 2, 5, 20])
@pytest.mark.parametrize("metric", ["dice", "hd95", "mae", pytest.param("auroc", marks=SLOW)])
def test_a_model_that_guesses_rarely_beats_the_constant(metric, count):
    assert rate(lambda random: is_praised(simulate_run(random, metric, count, 0)), 40) <= 0.1


@pytest.mark.parametrize("metric", ["dice", "hd95", "mae", "auroc", "balanced-accuracy"])
def test_a_good_model_beats_it(metric):
    assert rate(lambda random: is_praised(simulate_run(random, metric, 20, 0.8)), 10) >= 0.9


def test_the_mean_over_several_outputs_has_an_interval_too():
    run = simulate_run(np.random.default_rng(0), "mae", 20, 0.8, (NUMBER, replace(NUMBER, name="edv")))
    result = run.results.rows[0]["mae"]
    assert result.low < result.value < result.high


@pytest.mark.parametrize(
    ("baselines", "words"),
    [
        ({"constant": 0.75}, "The model scores better than the best constant map (0.750), but on these cases that may"),
        ({"constant": 0.75, "untrained": 0.1}, "may be chance. It does beat the untrained network (0.100)."),
        ({"constant": 0.8 - 1e-9}, "does not beat the best constant map (0.800). A predictor that never looks"),
        ({"constant": 0.1, "untrained": 0.9, "single-frames": 0.9}, "Training has not helped"),
    ],
)
def test_the_verdict_names_each_baseline_for_what_it_is(baselines, words):
    record = {"metrics": {"dice": True}, "results": {"dice": 0.8}, "intervals": {"dice": (0.7, 0.9)}}
    verdict = compare_with_baselines(
        RunData(Path(), record | {"baselines": {key: {"dice": v} for key, v in baselines.items()}})
    )
    assert words in verdict.claim + verdict.explanation


def test_a_small_error_still_beats_its_baseline_in_the_model_file():
    value, baseline = round_score(0.00012), round_score(0.00041)
    assert Score(metric="mae", is_higher_better=False, value=value, baseline=baseline, may_flatter=False).beats_baseline


@pytest.mark.parametrize(("skill", "seeds", "least", "most"), [(0.4, 30, 0, 0.1), (1, 10, 0.9, 1)])
def test_a_column_counts_as_beaten_only_by_a_better_model(skill, seeds, least, most):
    def is_beaten(random):
        cohort = Cohort(random, "mae", 20)
        model, column = (ResampledCases([row.scored for row in cohort.score(each)]) for each in (skill, 0.4))
        return _bootstrap_comparison("site", model, column, cohort.metrics[0], "mae", 100).is_beaten(
            is_higher_better=False
        )

    assert least <= rate(is_beaten, seeds) <= most


def simulate_frames_alone(random, metric, count, skill_alone):
    cohort = Cohort(random, metric, count)
    found = uncertainty.compare_frames_alone(
        cohort.as_scored(cohort.score(0.8), single_frame_rows=cohort.score(skill_alone))
    )
    return describe_frames_alone(found) if found else ""


@pytest.mark.parametrize("count", [1, 3, pytest.param(8, marks=SLOW)])
@pytest.mark.parametrize("metric", ["dice", "hd95", "rmse"])
def test_frames_that_make_no_difference_are_rarely_said_to(metric, count):
    assert rate(lambda random: simulate_frames_alone(random, metric, count, 0.8).startswith("The model"), 40) <= 0.1


@pytest.mark.parametrize("metric", ["dice", "hd95", "rmse"])
@pytest.mark.parametrize(("skill", "claim"), [(0, "relies on other frames"), (2, "does better without")])
def test_frames_that_make_a_difference_are_said_to(metric, skill, claim):
    if metric == "rmse" and skill > 1:  # a number can overshoot
        claim = "relies on other frames"
    assert rate(lambda random: claim in simulate_frames_alone(random, metric, 20, skill), 5) == 1


def test_both_scores_are_of_the_cases_that_give_the_difference():
    cohort = Cohort(np.random.default_rng(0), "hd95", 1)

    def list_rows(*values):
        return [CaseRow(case_id=str(n), group_id=str(n), scored_frames=1, hd95=v) for n, v in enumerate(values)]

    whole = list_rows(2.0, 3.0, 90.0)
    found = uncertainty.compare_frames_alone(cohort.as_scored(whole, single_frame_rows=list_rows(4.0, 6.0, math.nan)))
    assert (found["cases"], found["whole"], found["alone"], found["difference"]) == (2, 2.5, 5, -2.5)
    assert not uncertainty.compare_frames_alone(cohort.as_scored(whole, single_frame_rows=list_rows(*[math.nan] * 3)))
