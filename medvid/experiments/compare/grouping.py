"""Group finished runs into the rows of a comparison, and check that they are comparable.

A row is one line of the comparison's table. It holds the runs of one model that differ only in their seed. Unless the
user names the rows, each is named after its model, and after the settings that distinguish it::

    run      model    optimizer.lr    seed    row
    runs/a   unet     0.001           0       unet (optimizer.lr=0.001)
    runs/b   unet     0.001           1       unet (optimizer.lr=0.001)
    runs/c   unet     0.01            0       unet (optimizer.lr=0.01)
    runs/d   vivim    0.001           0       vivim

Runs are comparable if they predict the same outputs, and were tested on the same cases with the same ground truth,
metrics and evaluation settings. A cross-validation counts as one run, whose ``training_runs`` are its folds. Those of
an ordinary run are only the run itself.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PureWindowsPath

import numpy as np

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.staleness.data import describe_other_key
from medvid.evaluation.staleness.training import identify_weights
from medvid.experiments.comparable import describe_output_specs
from medvid.experiments.cv.joining import read_run_or_folds
from medvid.formatting import counted
from medvid.own.fingerprints.checking import find_changed_metrics
from medvid.own.specs import shorten_name
from medvid.own.stored_fingerprints import list_differing_metrics
from medvid.runs.flaws import Flaw, read_flaws
from medvid.settings.parsing import quote_setting
from medvid.system.abandoned import LOCK, is_empty
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.tasks import task_of

_MAX_LABEL_LENGTH = 60
"""The most characters of distinguishing settings in a row's name. Beyond that, its folder distinguishes the row."""

NON_RECIPE_KEYS = (
    "seed",
    "dataset.root",
    "cache",
    "train.cache_gb",
    "train.workers",
    "split.keep_ids",
    "split.keep_folders",
    "split.same_ids",
    "train.trackers",
)
"""Runs that differ only in these settings are repetitions of each other."""


def read_groups(
    runs: Sequence[Path] | Mapping[str, Sequence[Path]], rescore: Callable[[FinishedRun], FinishedRun] = lambda run: run
) -> dict[str, list[FinishedRun]]:
    """Read the runs or cross-validations of each row, ``rescore`` each, and return them by row name.

    ``runs`` maps the name of each row to the folders of its seeds. Folders in a plain list, or under the empty name,
    are grouped into rows and named by their settings.

    Raises:
        DataError: a run has not finished, or the runs cannot be compared; the text says how they differ.
    """
    if not runs:
        raise ConfigError("There is nothing to compare. Name finished runs, or models with --models.")
    paths_by_name = runs if isinstance(runs, Mapping) else {"": runs}
    runs_by_name = {
        name: [read_run_or_folds(path) for path in _drop_empty_folders(paths)] for name, paths in paths_by_name.items()
    }
    runs_by_name = {name: [rescore(run) for run in named_runs] for name, named_runs in runs_by_name.items()}
    check_comparable([run for named_runs in runs_by_name.values() for run in named_runs])
    runs_by_row: dict[str, list[FinishedRun]] = {}
    for user_name, named_runs in runs_by_name.items():
        runs_by_model = group_seeds(named_runs)
        if user_name and len(runs_by_model) > 1:
            raise DataError(
                f"The runs of {user_name} differ in more than their seed: {join_truncated(list(runs_by_model))}. "
                "Give each a row."
            )
        for automatic_name, seed_runs in runs_by_model.items():
            row_name = user_name or automatic_name
            if row_name in runs_by_row:
                raise ConfigError(f"Two rows would be called {row_name}. Name each, as in NAME=RUN.")
            runs_by_row[row_name] = seed_runs
    return runs_by_row


def _drop_empty_folders(paths: Sequence[Path]) -> Sequence[Path]:
    """Drop the empty folders left by rejected commands, which ``runs/*`` also matches, unless nothing else remains."""
    return [path for path in paths if not _is_leftover_folder(path)] or paths


def _is_leftover_folder(path: Path) -> bool:
    """Return whether a folder holds only an empty lock file. The lock of a starting run contains its process."""
    lock = path / LOCK
    return lock.is_file() and is_empty(path) and not lock.stat().st_size


def check_metrics_unchanged(runs: Sequence[FinishedRun]) -> None:
    """Raise a `DataError` if the code of a custom or plugin metric has changed since it scored a run."""
    for training in (training for run in runs for training in run.training_runs):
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
        if difference := next(filter(None, _describe_differences(runs[0], run)), ""):
            raise DataError(f"{runs[0].directory} and {run.directory} cannot be compared: {difference}")


def _describe_differences(run: FinishedRun, other_run: FinishedRun) -> Iterator[str]:
    """Yield the result of each check that two runs were tested in the same way: a message, or "" if it passes."""
    yield _describe_fold_mismatch(run, other_run)
    for fold, other_fold in zip(run.training_runs, other_run.training_runs, strict=True):
        yield _describe_setup_mismatch(fold, other_fold)
        yield _describe_case_mismatch(fold, other_fold)
        for name in list_differing_metrics(fold.record, other_fold.record):
            yield (
                f"they were scored with different code for the metric {shorten_name(name)}. {_suggest_scoring_again()}"
            )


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


def _describe_setup_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe how the outputs, data or evaluation settings of two runs differ; "" if they match.

    If the test cases are identical, the training data may differ.
    """
    test_fingerprints = [run.data.get("test_fingerprint") for run in (first, second)]
    has_test_fingerprints = all(test_fingerprints)
    has_same_test_data = has_test_fingerprints and test_fingerprints[0] == test_fingerprints[1]
    fingerprint_key = "test_fingerprint" if has_same_test_data else "fingerprint"
    cause = ", and in their test cases or the annotations of these" if has_test_fingerprints else ""
    # If cases are named by pseudonyms, another pseudonymisation key may be the true cause of other fingerprints.
    key_note = ""
    if not (first.data.get("synthetic") or second.data.get("synthetic")):
        key_note = describe_other_key(first.record.get("key_fingerprint"), second.record.get("key_fingerprint"))

    first_conditions = _list_test_conditions(first, fingerprint_key, cause)
    second_conditions = _list_test_conditions(second, fingerprint_key, cause)
    for condition, value in first_conditions.items():
        if value != second_conditions[condition]:
            is_scoring_setting = condition == "evaluate.at"
            remedy = "Add evaluate.at=source to score both alike" if is_scoring_setting else "Train both with the same"
            return f"they differ in {condition} ({value} and {second_conditions[condition]}). {remedy}.{key_note}"
    return ""


def _list_test_conditions(run: FinishedRun, fingerprint_key: str, cause: str) -> dict[str, object]:
    """Return what must be equal in two runs, by its phrase in the message. ``cause`` extends that of the data."""
    return {
        "what they predict": describe_output_specs(run.info.outputs),
        "the format of their records": run.record.get("format"),
        f"the fingerprint of their data{cause}": str(run.data.get(fingerprint_key))[:16],
        "the split they were scored on": run.record.get("split"),
        "what they count (study.pool)": "studies" if run.info.pooling else "videos",
        "evaluate.at": run.settings.get("evaluate.at"),
        "train.partial_classes": sorted(run.settings.get("train.partial_classes") or ()),
        "evaluate.model_labelled": Flaw.MODEL_LABELLED in read_flaws(run.record),
    }


def _describe_case_mismatch(first: FinishedRun, second: FinishedRun) -> str:
    """Describe how the test cases of two runs, or their labels, differ; "" if they match."""
    # Cases in the test split of only one run or, if there are none, cases that only one run could score.
    unpaired_ids = sorted(set(first.test_ids) ^ set(second.test_ids)) or sorted(first.rows.keys() ^ second.rows.keys())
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
        if column.startswith(("true/", "last/")) and cell != other_cell:
            return f"{column} of {case_id!r}: {cell or 'unknown'} and {other_cell or 'unknown'}"
    for output in first.info.outputs:
        if task_of(output).belongs_to == "frame":
            labels, other_labels = (run.scored[case_id].true_frames.get(output.name, ()) for run in (first, second))
            if not np.array_equal(labels, other_labels, equal_nan=True):
                return f"{output.name} of the frames of {case_id!r}"
    return ""


def group_seeds(runs: Sequence[FinishedRun]) -> dict[str, list[FinishedRun]]:
    """Group the runs that differ only in the seed, and return the groups by a unique name.

    Raises:
        DataError: two runs are identical in everything.
    """
    groups: list[list[FinishedRun]] = []
    for run in runs:
        group = next((group for group in groups if _is_repetition(group[0], run)), None)
        if group is None:
            groups.append([run])
        elif duplicate := next((other for other in group if other.seed == run.seed), None):
            raise DataError(
                f"{duplicate.directory} and {run.directory} are the same model with the same settings and seed: "
                "counting one run twice adds no information. Leave one out, or train with another seed."
            )
        else:
            group.append(run)
    return dict(zip(_name_models([group[0] for group in groups]), groups, strict=True))


def _list_differing_keys(runs: Sequence[FinishedRun]) -> list[str]:
    keys = sorted({key for run in runs for key in run.settings}.difference(NON_RECIPE_KEYS))
    return [key for key in keys if any(run.settings.get(key) != runs[0].settings.get(key) for run in runs)]


def _is_repetition(first: FinishedRun, second: FinishedRun) -> bool:
    """Return whether two runs have the same recipe, code, data and initial weights. The split file may have moved."""
    weights_and_data = {
        (identify_weights(run.record.get("begun_from")), run.data.get("fingerprint")) for run in (first, second)
    }
    first_splits = [training.splits for training in first.training_runs]
    second_splits = [training.splits for training in second.training_runs]
    ignored_keys = {"split.file"} if first_splits == second_splits else set()
    if len(weights_and_data) > 1 or not first.has_same_code_as(second):
        return False
    return ignored_keys.issuperset(_list_differing_keys([first, second]))


def _name_models(runs: Sequence[FinishedRun]) -> list[str]:
    """Return a unique name for each run: its model, with its data, settings or folder added where that is needed."""
    labels = []
    for run in runs:
        same_name_runs = [other for other in runs if other.model_name == run.model_name]
        distinctions = _describe_distinctions(same_name_runs)
        fits_in_label = 0 < max(map(len, distinctions.values())) <= _MAX_LABEL_LENGTH
        labels.append(f"{run.model_name} ({distinctions[run.directory]})" if fits_in_label else run.model_name)
    return _add_folders_to_duplicates(labels, [run.directory for run in runs])


def _add_folders_to_duplicates(labels: Sequence[str], folders: Sequence[Path]) -> list[str]:
    """Make equal labels unique with the end of their folders' paths, as in ``unet (monday/run)``.

    As few path components as possible are added, since the names go into a paper.
    """
    components_by_folder = [folder.resolve().parts for folder in folders]
    for depth in range(1, max(map(len, components_by_folder)) + 1):
        names = [
            f"{label} ({'/'.join(components[-depth:])})" if labels.count(label) > 1 else label
            for label, components in zip(labels, components_by_folder, strict=True)
        ]
        if len(set(names)) == len(names):
            break
    return names


def _describe_distinctions(runs: Sequence[FinishedRun]) -> dict[Path, str]:
    """Return, by folder, the settings in which some runs differ; for different data, the number of training cases."""
    keys = [key for key in _list_differing_keys(runs) if key not in ("model.name", "split.file")]
    case_counts = {run.directory: len(run.training_runs[0].splits["train"]) for run in runs}
    has_other_data = len({run.data.get("fingerprint") for run in runs}) > 1
    if has_other_data and (not keys or len(set(case_counts.values())) > 1):
        return {directory: counted(count, "training case") for directory, count in case_counts.items()}
    return {
        run.directory: ", ".join(f"{key}={hide_folders(str(run.settings.get(key)))}" for key in keys) for run in runs
    }


def hide_folders(value: str) -> str:
    """Return the value of a setting for publication: an absolute path is shortened to its file name."""
    path = PureWindowsPath(value)  # it splits at the separators of all systems
    return f"…/{path.name}" if path.root else value
