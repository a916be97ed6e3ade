"""Every function that warns about results names a test that holds it to data where it should, and should not, warn."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("evaluation", "experiments", "prediction", "reports", "runs", "statistics")
WARNS = re.compile(r"^_?(warn_|doubt_|judge$)|_warnings$|list_\w*(cautions|doubts|breaks)$")

HERE = "tests/program/warnings"
TESTS = {
    f"{HERE}/test_slopes.py::test_the_examples_support_the_claim": ["measurement_warnings"],
    f"{HERE}/test_changes.py::test_harmless_changes_rarely_break_a_model": ["_list_breaks"],
    f"{HERE}/test_baselines.py::test_a_model_that_guesses_rarely_beats_the_constant": ["summary._judge", "doubt_lead"],
    f"{HERE}/test_exchanged.py::test_guesses_rarely_look_exchanged": ["warn_of_exchanged_classes"],
    f"{HERE}/test_chance.py::test_a_shortcut_is_no_accident_and_beats_guessing": ["shortcut_warnings"],
    f"{HERE}/test_chance.py::test_a_bias_of_a_measurement_is_no_accident": ["warn_of_measurements"],
    f"{HERE}/test_chance.py::test_a_p_value_that_cannot_fall_is_not_significant": ["_doubt_power"],
    f"{HERE}/test_facts.py::test_withheld_values_flatter_only_if_the_model_failed_and_there_is_a_mean": [
        "withheld_warnings"
    ],
    f"{HERE}/test_facts.py::test_fewer_than_half_are_found": ["summary.list_cautions"],
    f"{HERE}/test_facts.py::test_a_point_has_a_low_confidence": ["warn_of_points"],
    f"{HERE}/test_facts.py::test_a_forecast_lies_further_ahead_than_those_of_training": ["warn_of_horizon"],
    f"{HERE}/test_facts.py::test_most_of_a_timeline_is_doubtful_or_abnormal": ["segments.list_cautions"],
    "tests/program/evaluation/analysis/test_shortcuts.py::test_check_report_and_cv_warn_and_name_no_site": [
        "tables.list_warnings"
    ],
    "tests/program/evaluation/test_selection.py": ["selection._list_doubts"],
    "tests/program/experiments/compare/test_compare.py": ["compare._list_cautions", "compare._list_doubts"],
    "tests/program/experiments/cv/test_pooled.py::test_what_holds_for_all_folds_is_said_once": ["notes._list_cautions"],
    "tests/program/statistics/test_statistics.py::test_few_patients_are_said_to_be_few": [
        "doubt_few_patients",
        "_doubt_width",
    ],
    "tests/program/prediction/test_decisions.py": ["list_model_cautions"],
    "tests/program/prediction/adapting/test_reading.py::test_black_frames_are_named": ["unusable.list_cautions"],
    "tests/program/prediction/pooling/test_pooling.py": ["warn_of_pooling_choice", "warn_of_other_views"],
    "tests/integration/test_scores_of_phases.py::test_a_number_for_a_much_longer_video_gets_a_caution": [
        "warn_of_unused",
        "warn_of_length",
    ],
    "plugins/cnn_mamba/tests/test_phases.py": ["_warn_of_analysed_rates"],
    "plugins/two_stream/tests/test_assessing.py::test_a_model_without_a_rate_cautions_another_one": ["_warn_of_pace"],
}
"""The functions that each test holds. A name that is not unique has its module before it."""


def list_functions(file):
    return [node.name for node in ast.walk(ast.parse(file.read_text("utf-8"))) if isinstance(node, ast.FunctionDef)]


def test_every_warning_has_a_test():
    listed = {name for names in TESTS.values() for name in names}
    files = [file for package in PACKAGES for file in (ROOT / "medvid" / package).rglob("*.py")]
    warning = [(file.stem, name) for file in files for name in list_functions(file) if WARNS.search(name)]
    names = [name if name in listed else f"{module}.{name}" for module, name in warning]
    assert sorted(names) == sorted(listed), "Test a new warning with `simulated.rate`, and list it in TESTS."


def test_the_listed_tests_exist():
    for test in TESTS:
        file, _, name = test.partition("::")
        functions = list_functions(ROOT / file)
        assert name in functions if name else functions, test
