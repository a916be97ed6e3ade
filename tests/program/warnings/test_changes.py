"""A model is said to break under a change only if chance does not explain its loss."""

import math

import pytest

from medvid.evaluation.analysis.robustness import _compare_rows
from medvid.prediction.adapting.changes import PERTURBATIONS
from medvid.reports.robustness import describe_changes

from .simulated import Cohort, rate

SKILL = 0.6


def simulate(random, metric, count, skill_if_tilted):
    """Every change moves the errors of the cases a little, and one may lower the skill."""
    cohort = Cohort(random, metric, count)
    errors = cohort.draw_errors()
    usual = cohort.score(SKILL, errors)
    is_higher_better = cohort.directions[metric]

    def summarise(rows):
        return cohort.summarise(rows)[metric]

    if math.isnan(summarise(usual)):
        return ""
    changes = {}
    for name in ["tilted", *map(str, range(1, len(PERTURBATIONS)))]:
        rows = cohort.score(skill_if_tilted if name == "tilted" else SKILL, 0.9 * errors + 0.436 * cohort.draw_errors())
        changes[name] = _compare_rows(usual, rows, summarise, is_higher_better) | {"unanswered": 0}
    record = {"metric": metric, "higher_is_better": is_higher_better, "unchanged": summarise(usual), "changes": changes}
    record |= {"cases": len(usual), "patients": count, "after_preparation": False, "quality_estimate": {}}
    return describe_changes(record)


@pytest.mark.parametrize("count", [1, 2, 8])
@pytest.mark.parametrize("metric", ["dice", "hd95", "balanced-accuracy", "auroc", "mae"])
def test_harmless_changes_rarely_break_a_model(metric, count):
    assert rate(lambda random: "breaks" in simulate(random, metric, count, SKILL), 30) <= 0.1


@pytest.mark.parametrize(("metric", "count"), [("dice", 5), ("hd95", 5), ("balanced-accuracy", 30), ("mae", 24)])
def test_a_model_that_only_guesses_breaks(metric, count):
    assert rate(lambda random: "breaks on videos that are tilted" in simulate(random, metric, count, 0), 10) >= 0.9


@pytest.mark.parametrize("metric", ["dice", "hd95"])
def test_a_loss_in_one_patient_is_shown_without_a_claim_and_a_gain_is_no_loss(metric):
    assert rate(lambda random: simulate(random, metric, 1, -1).startswith("The score is worse on"), 10) == 1
    assert rate(lambda random: "tilted" in simulate(random, metric, 8, 1.5), 10) == 0
