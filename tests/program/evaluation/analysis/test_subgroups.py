"""Subgroups: the gap to all others, and no number for too few patients."""

import numpy as np
import pytest
from scipy import stats
from sklearn.metrics import roc_auc_score

from medvid import create_metric
from medvid.evaluation.analysis.breakdown import ALL, analyse_subgroups
from medvid.evaluation.subgroups import find_test_sets, get_subgroup_values
from medvid.reports.breakdown import describe_multiple_comparisons, list_breakdown_rows, tabulate_breakdown
from medvid_core import OutputSpec
from medvid_core.data.cases import Case, Index
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.tasks.scored_case import ScoredCase


def of_dice(sites, patients, dice, test_sets=()):
    rows = [
        CaseRow({"case_id": str(k), "group_id": str(patient), "scored_frames": 1, "dice": float(value)})
        for k, (patient, value) in enumerate(zip(patients, dice, strict=True))
    ]
    metric = create_metric("dice", [OutputSpec(name="mask", task="segmentation", classes=("lv",))])
    return analyse_subgroups("site", list(sites), rows, [metric], {"dice": True}, 1000, test_sets)


@pytest.mark.slow
@pytest.mark.parametrize("size", [40, 400])  # patients are drawn singly, and in bundles
def test_the_largest_gap_comes_last_with_an_interval_like_welchs(size):
    dice = np.random.default_rng(0).normal([[0.6], [0.8], [0.7]], 0.05, (3, size)) - [[0.1], [0], [0]]
    found = of_dice(np.repeat(list("abc"), size), range(3 * size), dice.ravel())
    assert [part.label for part in found.rows] == [ALL, "c", "b", "a"]
    gap, (low, high) = (
        found.rows[-1].gaps["dice"],
        stats.ttest_ind(dice[0], dice[1:].ravel(), equal_var=False).confidence_interval(),
    )
    assert gap.value == pytest.approx(dice[0].mean() - dice[1:].mean())
    assert (gap.low, gap.high) == pytest.approx((low, high), abs=0.12 * (high - low))


def test_a_patient_on_both_sides_is_drawn_with_both():
    own = np.linspace(0.2, 0.8, 12)
    gap = of_dice("a" * 12 + "b" * 12, [*range(12)] * 2, [*own + 0.01, *own]).rows[1].gaps["dice"]
    assert gap.value == pytest.approx(0.01)
    assert np.isnan([gap.low, gap.high]).all()  # every draw gives the same gap


def test_patients_count_and_no_gap_gives_a_small_group_away():
    found = of_dice("a" * 18 + "b" * 10, [*range(9), *range(19)], np.linspace(0, 1, 28))
    _, small, large = list_breakdown_rows(found)
    assert small == {"site": "a", "cases": 18, "patients": 9, "too_few": True}
    assert ("dice" in large, "dice:gap" in large) == (True, False)
    assert "there are fewer than 10 patients (a)" in tabulate_breakdown(found).after
    assert describe_multiple_comparisons([found, found])[0].startswith("4 groups looked at, 0 compared")


def test_a_test_set_is_scored_however_small_with_a_caution_and_without_a_gap():
    found = of_dice("a" + "b" * 3 + "c" * 3 + "d" * 10, range(17), [0.2, 0.4, 0.5, 0.9, *[0.7] * 13], ["a", "b"])
    rows = {row["site"]: row for row in list_breakdown_rows(found)}
    assert [rows[site].get("dice") for site in "abcd"] == pytest.approx([0.2, 0.6, None, 0.7])
    assert [site for site, row in rows.items() if "caution" in row] == ["a", "b"]
    assert not any("dice:gap" in row for row in rows.values())
    assert "its score says little about other patients (a, b)" in tabulate_breakdown(found).after


@pytest.mark.parametrize(
    ("column", "expected"), [("part", ["B", "C"]), ("Hospital", ["B", "C"]), ("sex", []), ("vendor", [])]
)
def test_only_a_source_that_is_held_out_as_a_whole_is_a_test_set(column, expected):
    parts = [("train", "a"), ("test", "A"), ("test", "B"), ("test", "C"), ("test", "")]
    cases = [
        Case(case_id=str(number), group_id=str(number), frames=1, streams={}, split=split, metadata={column: value})
        for number, (split, value) in enumerate(parts)
    ]
    for scored in (cases[1:], cases):
        assert find_test_sets(column.lower(), scored, Index(cases=tuple(cases), outputs=()), {}) == expected


def test_five_of_either_class():
    y = np.array([[k < x, k < z] for x, z in ((5, 4), (4, 8), (7, 6)) for k in range(12)], float)
    p, rows = np.random.default_rng(0).random(y.shape), []
    for k in range(36):
        rows.append(CaseRow({"case_id": str(k), "group_id": str(k), "scored_frames": 1}))
        rows[k].scored = ScoredCase(case_id=str(k), group_id=str(k), predicted={"y": p[k]}, true={"y": y[k]})
    metric = create_metric("auroc", [OutputSpec(name="y", task="multilabel", classes=("x", "z"))])
    found = {
        row["site"]: row
        for row in list_breakdown_rows(
            analyse_subgroups("site", sorted("abc" * 12), rows, [metric], {"auroc": True}, 50)
        )
    }
    assert found["b"] == {"site": "b", "cases": 12, "patients": 12, "too_few": True}
    assert (found["a"]["positive/y/x"], [name for name in found["a"] if "/z" in name]) == (5, [])
    assert found["c"]["auroc:gap"] == pytest.approx(roc_auc_score(y[24:], p[24:]) - roc_auc_score(y[:24], p[:24]))


def test_ages_are_grouped_by_decade():
    ages = ["0.5", "69.9", "101", "90+", *map(str, range(20, 70))]
    cases = [Case(case_id=age, group_id=age, frames=1, streams={}, metadata={"age": age}) for age in ages]
    assert get_subgroup_values("age", cases, {})[:5] == ["0-9", "60-69", "90+", "90+", "20-29"]
    assert get_subgroup_values("age", cases[4:7], {}) == ["20", "21", "22"]
