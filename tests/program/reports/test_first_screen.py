"""A report begins with the result for each class, and folds the rest away."""

import re

import numpy as np
import pytest

from medvid.reports.html import write_report
from medvid.reports.overview import tabulate_first_screen
from medvid.reports.rundata.reading import read_run
from medvid.reports.summary.ablation import describe_frames_alone


def unfolded(run_files, drawn):
    page = write_report(read_run(run_files.write()).with_predictions([], [np.diag(drawn)])).read_text("utf-8")
    return " ".join(re.sub("<[^>]*>", " ", page.partition("<body>")[2].partition("<details>")[0]).split())


@pytest.mark.slow
def test_each_class_has_its_name_and_its_interval(run_files):
    run_files.record["results"] |= {"dice/lv": 0.83, "dice/wall": 0.77}
    run_files.record["baselines"]["constant"] |= {"dice/lv": 0.6, "dice/wall": 0.4}
    text = unfolded(run_files, [9, 9, 9])
    assert "of 8 patients result 95 % interval baseline Dice 0.800 0.712 to 0.888 0.500" in text
    assert "Baseline: best constant map." in text
    assert "Left ventricle (lv): Dice 0.830 0.742 to 0.918 0.600" in text
    assert "case-3" not in text


def test_one_patient_gets_no_column_of_intervals(run_files):
    run_files.rows = [row | {"group_id": "one"} for row in run_files.rows]
    run_files.record.pop("intervals", None)
    table = tabulate_first_screen(read_run(run_files.write()))
    assert table.head == ["8 cases of 1 patient", "result", "baseline"]
    assert table.after == "Baseline: best constant map."


def test_without_baselines_there_is_no_column_for_them(run_files):
    run_files.record["baselines"] = {}
    assert "baseline" not in tabulate_first_screen(read_run(run_files.write())).head


def test_the_headline_leaves_out_a_class_that_never_occurs(run_files):
    values = {"dice": 0.53, "dice/lv": 0.06, "dice/wall": 1.0}
    run_files.rows = [row | values for row in run_files.rows]
    run_files.record |= {"results": values, "baselines": {"constant": {**values, "dice/lv": 0.1, "dice/wall": 0.0}}}
    text = unfolded(run_files, [9, 9, 0])
    assert "Result 0.060 mean Dice" in text
    assert "No scored case shows wall" in text
    assert "does not beat the best constant map (0.100)" in text
    assert "0.53" not in text


@pytest.mark.parametrize(
    ("low", "high", "verdict"),
    [
        (0.03, 0.1, "The model relies on other frames"),
        (0.0002, 0.001, "The other frames make hardly any difference"),
        (-0.1, -0.03, "The model does better without"),
        (-0.02, 0.1, "These cases do not show"),
    ],
)
def test_the_verdict_on_other_frames_weighs_size_and_certainty(low, high, verdict):
    difference = (low + high) / 2
    found = {"whole": 0.9, "alone": 0.9 - difference, "difference": difference, "low": low, "high": high}
    assert describe_frames_alone(found | {"higher_is_better": True, "cases": 70, "metric": "dice"}).startswith(verdict)
