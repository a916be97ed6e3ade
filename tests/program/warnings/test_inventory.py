"""Every function that warns about results names a test that holds it to data where it should, and should not, warn."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("evaluation", "experiments", "measuring", "prediction", "reports", "runs", "statistics")
FILES = (
    *(file for package in PACKAGES for file in (ROOT / "medvid" / package).rglob("*.py")),
    *(ROOT / "medvid/fitting" / name for name in ("training_statistics.py", "quality_estimator.py", "thresholds.py")),
    *ROOT.glob("plugins/*/medvid_*/**/*.py"),
)
WARNS = re.compile(
    r"^_?(warn_|doubt_)|^_judge$|^[a-z]\w+_(warnings|obstacle)$|^caution$|list_\w*(cautions|caveats|doubts|breaks)$"
)

HERE = "tests/program/warnings"
ADAPTING = "tests/program/prediction/adapting"
MEASURING = "tests/program/measuring"
TESTS = {
    f"{HERE}/test_slopes.py::test_the_examples_support_the_claim": ["measurement_warnings"],
    f"{HERE}/test_changes.py::test_harmless_changes_rarely_break_a_model": ["_list_significant_harms"],
    f"{HERE}/test_baselines.py::test_a_model_that_guesses_rarely_beats_the_constant": [
        "compare_with_baselines",
        "describe_weak_lead",
    ],
    f"{HERE}/test_exchanged.py::test_guesses_rarely_look_exchanged": ["warn_of_exchanged_classes"],
    f"{HERE}/test_chance.py::test_a_shortcut_is_no_accident_and_beats_guessing": ["list_shortcut_warnings"],
    f"{HERE}/test_chance.py::test_a_bias_of_a_measurement_is_no_accident": ["warn_of_measurements"],
    f"{HERE}/test_chance.py::test_a_p_value_that_cannot_fall_is_not_significant": ["_warn_of_low_power"],
    f"{HERE}/test_facts.py::test_withheld_values_flatter_only_if_the_model_failed_and_there_is_a_mean": [
        "list_withheld_warnings"
    ],
    f"{HERE}/test_facts.py::test_fewer_than_half_are_found": ["list_result_warnings"],
    f"{HERE}/test_facts.py::test_a_point_has_a_low_confidence": ["warn_of_points"],
    f"{HERE}/test_facts.py::test_a_forecast_lies_further_ahead_than_those_of_training": ["warn_of_horizon"],
    f"{HERE}/test_facts.py::test_most_of_a_timeline_is_doubtful_or_abnormal": ["segments.list_cautions"],
    "tests/program/evaluation/analysis/test_shortcuts.py::test_check_report_and_cv_warn_and_name_no_site": [
        "tables.list_warnings"
    ],
    "tests/program/evaluation/test_selection.py": ["_describe_uncertain_matches"],
    "tests/program/experiments/compare/test_compare.py": ["remarks._list_warnings", "_list_row_warnings"],
    "tests/program/experiments/cv/test_pooled.py::test_what_holds_for_all_folds_is_said_once": ["_list_fold_warnings"],
    "tests/program/statistics/test_statistics.py::test_few_patients_are_said_to_be_few": [
        "warn_of_few_patients",
        "warn_if_few_patients",
    ],
    "tests/program/prediction/test_decisions.py": ["list_model_warnings"],
    "plugins/deploy/tests/test_export.py::test_the_script_decides_and_cautions_as_medvid_does": [
        "predict.list_cautions"
    ],
    "plugins/deploy/tests/test_publish.py": [
        "_list_training_caveats",
        "_list_evaluation_caveats",
        "_list_setting_caveats",
    ],
    f"{HERE}/test_inputs.py::test_dark_frames_are_not_called_black": ["list_input_warnings"],
    f"{HERE}/test_inputs.py::test_the_time_axis_may_be_the_last": ["_check_axes"],
    f"{HERE}/test_inputs.py::test_a_frame_rate_is_far_from_those_of_training": ["note_frame_rate_mismatch"],
    f"{HERE}/test_inputs.py::test_a_video_is_long_by_its_seconds": ["warn_of_length"],
    f"{HERE}/test_inputs.py::test_numbers_without_a_unit_are_doubted_if_their_size_is_another": [
        "_describe_unit_assumptions"
    ],
    f"{HERE}/test_inputs.py::test_videos_of_other_views_are_counted": ["warn_of_other_views"],
    f"{HERE}/test_inputs.py::test_the_videos_of_a_study_differ_in_their_label": ["warn_of_pooling_choice"],
    f"{ADAPTING}/test_reading.py::test_a_long_video_is_cautioned_until_all_of_it_is_seen": ["warn_of_unused"],
    f"{HERE}/test_masks.py": ["fit_quality_and_orientations"],
    f"{ADAPTING}/test_stretches.py::test_a_poor_model_is_called_unsure_only_if_it_is": ["assess_masks"],
    f"{ADAPTING}/test_seam.py::test_doubtful_masks_give_no_ejection_fraction": ["mask_quality.caution", "_find_fault"],
    f"{ADAPTING}/test_flicker.py": ["_judge_video"],
    f"{HERE}/test_heart.py::test_the_caution_of_a_heart_rate_fits_the_rhythm": ["heart._measure_rate"],
    f"{HERE}/test_heart.py::test_the_reason_names_the_flaw_of_the_masks": ["find_beat"],
    f"{HERE}/test_heart.py::test_a_low_frame_rate_is_not_blamed_on_the_heart": ["_are_undersampled"],
    f"{MEASURING}/test_gate.py::test_views": ["view_obstacle"],
    f"{MEASURING}/test_gate.py::test_a_round_ventricle_needs_a_stated_view": ["shape_obstacle"],
    f"{MEASURING}/test_gate.py::test_noise_neither_makes_nor_hides_a_partial_beat": ["beat_obstacle"],
    f"{MEASURING}/test_gate.py::test_several_beats_are_counted_with_their_spread": ["gate.list_caveats"],
    f"{MEASURING}/test_ill_hearts.py::test_an_unusual_ejection_fraction_is_kept_with_a_caution": ["readings.caution"],
    f"{MEASURING}/test_ill_hearts.py::test_long_axes_that_disagree_are_said": ["join_views"],
    f"{HERE}/test_chance.py::test_only_other_videos_are_unlike_the_training_videos": ["cautions.caution"],
    "tests/integration/test_label_positions.py": ["depends_on_position"],
    "tests/integration/test_alarms.py::test_the_stated_rate_holds_for_other_patients_who_differ": ["fit_alarm_curve"],
    "tests/integration/test_task_data.py": ["describe_in_sample_thresholds"],
    "tests/program/experiments/cv/test_pooled.py::test_what_was_left_out_and_noted_is_told": ["notes.list_notes"],
    "plugins/standard/tests/tools/explain/test_explain.py": ["list_map_warnings"],
    "plugins/standard/tests/annotations/test_meaning.py": ["_warn_of_hidden_shapes"],
    "plugins/clinic/tests/test_results.py": ["code_obstacle"],
    "plugins/two_stream/tests/test_cautions.py": ["_warn_of_others", "measure_walk"],
    "plugins/two_stream/tests/test_walk.py::test_what_is_no_walk_gets_its_reason_and_no_cadence": ["explain_no_walk"],
    "plugins/cnn_mamba/tests/test_phases.py": ["_warn_of_analysed_rates"],
    "plugins/two_stream/tests/test_assessing.py::test_a_model_without_a_rate_cautions_another_one": ["warn_of_pace"],
}
"""The functions that each test holds. A name that is not unique has its module before it.

Those whose names match `WARNS` must be listed, and others may be.
"""

RANKINGS = {"fusion._estimate_uncertainty"}
"""These only order frames for a review. `benchmarks/review.py` measures them on real clips."""

PRESENTERS = {"log_warnings", "describe_value_warnings"}
"""These only show the warnings of other functions."""

INPUT_CHECKS = {
    "add_shared_mask_warnings",
    "add_order_warnings",
    "list_identity_warnings",
    "warn_of_suspicious_classes",
    "_warn_of_ignored_dates",
    "_warn_of_mixed_methods",
    "_warn_of_wrong_unit",
}
"""These warn about input files, not about results."""


def list_functions(file):
    return re.findall(r"^ *def (\w+)", file.read_text("utf-8"), re.MULTILINE)


def test_every_warning_has_a_test():
    listed = {name for names in TESTS.values() for name in names} | RANKINGS | PRESENTERS | INPUT_CHECKS
    names = []
    for file in FILES:
        for name in list_functions(file):
            if name in listed:
                names.append(name)
            elif WARNS.search(name) or f"{file.stem}.{name}" in listed:
                names.append(f"{file.stem}.{name}")
    assert sorted(names) == sorted(listed), "Test a new warning with `simulated.rate`, and list it in TESTS."


def test_the_listed_tests_exist():
    for test in TESTS:
        file, _, name = test.partition("::")
        functions = list_functions(ROOT / file)
        assert name in functions if name else functions, test
