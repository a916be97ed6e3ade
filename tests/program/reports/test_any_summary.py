"""Whatever the scores of a finished run are, it gets its report."""

import math
import random

import pytest

from medvid.reports.html import rewrite_report
from medvid.reports.rundata.reading import read_run

METRICS = {"dice": True, "lesions-found": True, "empty-frames-marked": False, "specificity": True, "hd95": False}
COLUMNS = [*METRICS, "dice/lv", "specificity/wall", "lesions-found/count", "empty-frames-marked/total"]
VALUES = (0.0, 1.0, 0.5, 2.0, 57.0, -3.0, 1e-300, 1e300, math.inf, -math.inf, math.nan)


def draw_column(rng, count):
    """Return values that are all equal, equal where they are not missing, ordinary, or extreme."""
    value = rng.choice(VALUES)
    draws = (lambda: value, lambda: rng.choice((value, math.nan)), rng.random, lambda: rng.choice(VALUES))
    draw = rng.choice(draws)
    return [draw() for _ in range(count)]


def set_scores(run_files, columns):
    count = len(next(iter(columns.values())))
    described = [{"case_id": f"c{n}", "group_id": f"p{n}", "frames": 9, "scored_frames": 9} for n in range(count)]
    run_files.rows = [row | {name: values[n] for name, values in columns.items()} for n, row in enumerate(described)]
    means = {name: sum(values) / count for name, values in columns.items()}
    results = {name: mean if math.isfinite(mean) else None for name, mean in means.items()}
    run_files.record.update(status="done", metrics=METRICS, results=results)
    run_files.log = []


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 20))])
def test_equal_missing_and_extreme_scores_give_a_report(run_files, seed):
    rng = random.Random(seed)
    count = rng.choice((1, 2, 4, 9))
    set_scores(run_files, {name: draw_column(rng, count) for name in COLUMNS})
    assert "c0" in rewrite_report(run_files.write()).read_text("utf-8")


def test_only_a_proportion_gets_wilsons_interval(run_files):
    set_scores(run_files, {name: [0.5] * 4 for name in COLUMNS})
    values = read_run(run_files.write()).results.rows[0]
    for name in ("lesions-found", "specificity/wall"):
        assert (values[name].low, values[name].high) == pytest.approx((0.15, 0.85), abs=0.001)
    assert math.isnan(values["lesions-found/count"].low)
