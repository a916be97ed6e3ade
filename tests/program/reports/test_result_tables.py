"""One record of results gives the tables of a run, of folds and of models, in every format."""

import math

import pytest

from medvid.evaluation.results import MetricValue, ResultRow, average_rows, read_results
from medvid.reports.render.latex import as_latex
from medvid.reports.render.tables import as_plain_text
from medvid.reports.result_tables import flatten_values, tabulate_metrics, tabulate_overview, tabulate_rows
from medvid_core.specs import OutputSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "wall"))
RECORD = {
    "results": {"hd95": 4.0, "dice/lv": 0.9, "dice/wall": 0.7, "dice": 0.8},
    "intervals": {"dice": [0.75, 0.85]},
    "baselines": {"constant": {"dice": 0.5, "hd95": None}, "untrained": {"dice": 0.1}, "position": {}},
}
RESULTS = read_results(RECORD, {"dice": True, "hd95": False}, [MASK], ["ann", "ann", "bo"])


def test_a_stored_run_is_a_row_beside_its_baselines():
    assert (RESULTS.cases, RESULTS.patients) == (3, 2)
    assert RESULTS.top_level_names == ["dice", "hd95"]
    assert RESULTS.list_class_values("dice") == {"lv": "dice/lv", "wall": "dice/wall"}
    assert list(RESULTS.baselines) == ["untrained", "constant"]
    assert RESULTS.strongest_baseline.label == "constant prediction"
    assert RESULTS.beats(RESULTS.rows[0], RESULTS.strongest_baseline)
    assert not RESULTS.beats(RESULTS.rows[0], ResultRow("undefined", {}))


def test_a_metric_of_several_outputs_has_a_main_value_for_each():
    outputs = [OutputSpec(name=name, task="regression", classes=(name,)) for name in ("ef", "age")]
    record = {"results": {"mae/ef": 5, "mae/age": 9}, "baselines": {"constant": {"mae/ef": 8}, "trend": {"mae/ef": 6}}}
    results = read_results(record, {"mae": False}, outputs, [])
    assert results.top_level_names == ["mae/ef", "mae/age"]
    assert results.strongest_baseline is results.baselines["trend"]


def test_rows_can_have_a_column_for_each_class():
    table = tabulate_rows(RESULTS, ["dice", *RESULTS.list_class_values("dice").values()], "Results")
    assert table.head == ["model", "Dice ↑", "Dice, lv ↑", "Dice, wall ↑"]
    assert table.rows[0] == ["model", "0.800 (0.750 to 0.850)", "0.900", "0.700"]
    assert table.rows[2] == ["constant prediction", "0.500", "–", "–"]
    assert "\\begin{tabular}{lrrr}" in as_latex([table])
    assert "constant prediction & 0.500 & -- & -- \\\\\n\\bottomrule" in as_latex([table])


def test_metrics_can_be_the_lines():
    table = tabulate_metrics(RESULTS, RESULTS.top_level_names, "Results")
    assert table.head == ["metric", "model", "untrained network", "constant prediction"]
    assert table.rows[1] == ["HD95 ↓", "4.000", "–", "–"]


def test_the_overview_on_a_terminal():
    table = tabulate_overview(RESULTS, {"dice": "Dice", "hd95": "[HD95]"}, {"hd95": 1})
    assert as_plain_text(table, 80).splitlines() == [
        "3 cases of 2 patients  result   95 % interval  baseline",
        "Dice                    0.800  0.750 to 0.850     0.500",
        "[HD95]                    4.0               -         -",
    ]


def test_rows_are_averaged_where_they_are_defined():
    mean = average_rows(
        "mean", [ResultRow("fold", {"dice": MetricValue(dice), "hd95": MetricValue()}) for dice in (0.6, math.nan, 0.8)]
    )
    assert (mean["dice"].value, mean["dice"].deviation) == pytest.approx((0.7, 0.1 * math.sqrt(2)))
    assert not mean["hd95"].is_defined


def test_a_line_of_a_csv_file_has_both_ends():
    cells = flatten_values(RESULTS.rows[0])
    assert (cells["dice"], cells["dice:low"], cells["dice:high"]) == (0.8, 0.75, 0.85)
