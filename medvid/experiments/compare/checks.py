"""Check that finished runs can be compared, and say how they differ if they cannot.

Runs are comparable if they predict the same outputs, and were tested on the same cases with the same ground truth,
metrics and evaluation settings. A cross-validation counts as one run, whose ``training_runs`` are its folds. An
ordinary run is its own only training run.

Of a `FinishedRun`, the checks read ``record`` (its ``run.json``), ``data`` (the description of the data set in that
record, with *fingerprints*, which are hashes of the data), and ``rows`` (its table of results, by case id).
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.staleness.data import describe_other_key
from medvid.experiments.comparable import describe_output_specs
from medvid.own.fingerprints.checking import find_changed_metrics
from medvid.own.specs import shorten_name
from medvid.own.stored_fingerprints import list_differing_metrics
from medvid.runs.flaws import Flaw, read_flaws
from medvid.settings.parsing import quote_setting
from medvid_core.caller import spell_option
from medvid_core.errors import DataError
from medvid_core.tasks import task_of

_GROUND_TRUTH_PREFIXES = ("true/", "last/")
"""The columns of a case's results that come from its annotations, and not from the model, begin with these."""


def check_metrics_unchanged(runs: Sequence[FinishedRun]) -> None:
    """Raise a `DataError` if the code of a custom or plugin metric has changed since it scored a run."""
    training_runs = [training for run in runs for training in run.training_runs]
    for training in training_runs:
        fingerprints = training.record.get("fingerprints", {}).get("metrics", {})
        if changes := find_changed_metrics(fingerprints, training.info.outputs, allows_upgrade=True):
            raise DataError(
                f"{training.directory} was scored with other code: now {changes[0]}. {_suggest_scoring_again()}"
            )


def _suggest_scoring_again() -> str:
    return (
        f"To score a run with today's metric, give it to {spell_option('resume')}, or repeat its cross-validation. If "
        "that is its first metric, which chose the checkpoint, train it again."
    )


def check_comparable(runs: Sequence[FinishedRun]) -> None:
    """Raise a `DataError`, which names two runs and their difference, unless all were tested in the same way."""
    for run in runs[1:]:
        if difference := _describe_first_mismatch(runs[0], run):
            raise DataError(f"{runs[0].directory} and {run.directory} cannot be compared: {difference}")


def _describe_first_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe the first difference in how two runs were tested; "" if there is none."""
    if mismatch := _describe_fold_mismatch(first, second):
        return mismatch
    for fold, other_fold in zip(first.training_runs, second.training_runs, strict=True):
        if mismatch := _describe_setup_mismatch(fold, other_fold):
            return mismatch
        if mismatch := _describe_case_mismatch(fold, other_fold):
            return mismatch
        for name in list_differing_metrics(fold.record, other_fold.record):
            return (
                f"they were scored with different code for the metric {shorten_name(name)}. {_suggest_scoring_again()}"
            )
    return ""


def _describe_fold_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe how the folds of two cross-validations differ, and how to fix that; "" if they match."""
    cv_runs = [run for run in (first, second) if run.stored.kind == "cv"]
    if not cv_runs:
        return ""
    folds_setting = quote_setting("split.file", str(cv_runs[0].stored.folds_file))
    if len(cv_runs) == 1:
        cv_folder = cv_runs[0].directory
        return f"only {cv_folder} is a cross-validation. Cross-validate the other model with {folds_setting}."
    test_folds = [[set(names) for names in Folds.read(run.stored.folds_file).test] for run in cv_runs]
    if test_folds[0] != test_folds[1]:
        return (
            f"they have other folds. Cross-validate the second again, in another {spell_option('out')}, "
            f"with {folds_setting}."
        )
    shorter = min(cv_runs, key=lambda run: len(run.training_runs))
    if len(first.training_runs) != len(second.training_runs):
        trained = f"{len(shorter.training_runs)} of its {len(test_folds[0])} folds"
        return f"{shorter.directory} has trained only {trained}. Repeat its command without --max-folds."
    return ""


class _Condition(NamedTuple):
    """Something that must be equal in two runs: its name in the message, its value in each, and the advice."""

    name: str
    first_value: object
    second_value: object
    remedy: str = "Train both with the same"


def _describe_setup_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe how the outputs, data or evaluation settings of two runs differ; "" if they match."""
    key_note = _describe_pseudonym_keys(first, second)
    for name, first_value, second_value, remedy in _list_conditions(first, second):
        if first_value != second_value:
            return f"they differ in {name} ({first_value} and {second_value}). {remedy}.{key_note}"
    return ""


def _describe_pseudonym_keys(first: FinishedRun, second: FinishedRun) -> str:
    """Return a note if the cases were pseudonymised with different keys, which also changes the data's fingerprint."""
    if first.data.get("synthetic") or second.data.get("synthetic"):
        return ""
    return describe_other_key(first.record.get("key_fingerprint"), second.record.get("key_fingerprint"))


def _list_conditions(first: FinishedRun, second: FinishedRun) -> list[_Condition]:
    """Return all that must be equal in two runs, in the order in which differences are reported."""

    def read_both(name: str, read: Callable[[FinishedRun], object]) -> _Condition:
        return _Condition(name, read(first), read(second))

    resolution = read_both("evaluate.at", lambda run: run.settings.get("evaluate.at"))
    return [
        read_both("what they predict", lambda run: describe_output_specs(run.info.outputs)),
        read_both("the format of their records", lambda run: run.record.get("format")),
        _make_data_condition(first, second),
        read_both("the split they were scored on", lambda run: run.record.get("split")),
        read_both("what they count (study.pool)", lambda run: "studies" if run.info.pooling else "videos"),
        resolution._replace(remedy="Add evaluate.at=source to score both alike"),
        read_both("train.partial_classes", lambda run: sorted(run.settings.get("train.partial_classes") or ())),
        read_both("evaluate.model_labelled", lambda run: Flaw.MODEL_LABELLED in read_flaws(run.record)),
    ]


def _make_data_condition(first: FinishedRun, second: FinishedRun) -> _Condition:
    """Require the same data of two runs. If their test data are known to be identical, the rest may differ."""
    name = "the fingerprint of their data"
    first_test = first.data.get("test_fingerprint")
    second_test = second.data.get("test_fingerprint")
    if first_test and second_test:
        if first_test == second_test:
            return _Condition(name, first_test, second_test)
        name += ", and in their test cases or the annotations of these"
    return _Condition(name, str(first.data.get("fingerprint"))[:16], str(second.data.get("fingerprint"))[:16])


def _describe_case_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe how the test cases of two runs, or their labels, differ; "" if they match."""
    tested_by_one = set(first.test_ids) ^ set(second.test_ids)
    scored_by_one = first.rows.keys() ^ second.rows.keys()  # a test case may have been unusable
    unpaired_ids = sorted(tested_by_one or scored_by_one)
    if unpaired_ids:
        return (
            f"they were not scored on the same test cases ({len(unpaired_ids)} belong to only one of them, e.g. "
            f"{unpaired_ids[0]!r}). Train both with the same split."
        )
    descriptions = [_describe_label_mismatch(first, second, case_id) for case_id in sorted(first.rows)]
    if mismatches := [description for description in descriptions if description]:
        return (
            f"the ground truth of {len(mismatches)} of their {len(first.rows)} test cases is not the same, e.g. "
            f"{mismatches[0]}. Train both on the same labels."
        )
    return ""


def _describe_label_mismatch(first: FinishedRun, second: FinishedRun, case_id: str) -> str:
    """Describe the first difference in the ground truth of a case between two runs; "" if there is none."""
    for column, cell in first.rows[case_id].items():
        other_cell = second.rows[case_id].get(column)
        if column.startswith(_GROUND_TRUTH_PREFIXES) and cell != other_cell:
            return f"{column} of {case_id!r}: {cell or 'unknown'} and {other_cell or 'unknown'}"
    for output in first.info.outputs:
        if task_of(output).belongs_to == "frame":
            labels, other_labels = (run.scored[case_id].true_frames.get(output.name, ()) for run in (first, second))
            if not np.array_equal(labels, other_labels, equal_nan=True):
                return f"{output.name} of the frames of {case_id!r}"
    return ""
