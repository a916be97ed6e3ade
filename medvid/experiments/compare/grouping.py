"""Read finished runs into the rows of a comparison, and refuse those that cannot be compared."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PureWindowsPath

import numpy as np

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.staleness import describe_other_key, identify_weights
from medvid.experiments.cv.joining import read_run_or_folds
from medvid.experiments.train_many import names_of
from medvid.formatting import counted
from medvid.own.fingerprints import find_changed_metrics
from medvid.own.specs import shorten_name
from medvid.own.stored_fingerprints import list_differing_metrics
from medvid.runs.flaws import Flaw, read_flaws
from medvid.settings.parsing import quoted_setting
from medvid.system.abandoned import LOCK, is_empty
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.tasks import task_of

_LONGEST_LABEL = 60

_SCORE_AGAIN = (
    "To score a run with today's metric, give it to --resume, or repeat its cross-validation. If that is its first "
    "metric, which chose the checkpoint, train it again."
)

NOT_OF_THE_RECIPE = (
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
    """Read the runs or cross-validations of each row, and ``rescore`` each.

    Those of a plain list, or under the empty name, are grouped and named by their settings.

    Raises:
        DataError: a run has not finished, or the runs cannot be compared; the text says how they differ.
    """
    if not runs:
        raise ConfigError("There is nothing to compare. Name finished runs, or models with --models.")
    named = runs if isinstance(runs, Mapping) else {"": runs}
    groups = {name: list(map(read_run_or_folds, _drop_empty_folders(paths))) for name, paths in named.items()}
    groups = {name: list(map(rescore, group)) for name, group in groups.items()}
    check_comparable([run for group in groups.values() for run in group])
    rows: dict[str, list[FinishedRun]] = {}
    for name, group in groups.items():
        kinds = group_seeds(group)
        if name and len(kinds) > 1:
            raise DataError(f"The runs of {name} differ in more than their seed: {few(list(kinds))}. Give each a row.")
        for label, repetitions in kinds.items():
            if (name or label) in rows:
                raise ConfigError(f"Two rows would be called {name or label}. Name each, as in NAME=RUN.")
            rows[name or label] = repetitions
    return rows


def _drop_empty_folders(paths: Sequence[Path]) -> Sequence[Path]:
    """Leave out the folders of refused commands, which ``runs/*`` also matches, unless there is nothing else."""
    return [path for path in paths if not _is_of_refused_command(path)] or paths


def _is_of_refused_command(path: Path) -> bool:
    """Whether a folder holds only a lock that names no process, unlike that of a run that is starting."""
    lock = path / LOCK
    return lock.is_file() and is_empty(path) and not lock.stat().st_size


def check_metrics_unchanged(runs: Sequence[FinishedRun]) -> None:
    """Raise a `DataError` if a metric that was given again, or a plugin's, has been edited since it scored a run."""
    for training in (training for run in runs for training in run.trainings):
        fingerprints = training.record.get("fingerprints", {}).get("metrics", {})
        if changes := find_changed_metrics(fingerprints, training.info.outputs, allows_upgrade=True):
            raise DataError(f"{training.directory} was scored with other code: now {changes[0]}. {_SCORE_AGAIN}")


def check_comparable(runs: Sequence[FinishedRun]) -> None:
    """Raise a `DataError`, which names two runs and what differs, unless all were tested alike."""
    for run in runs[1:]:
        if difference := next(filter(None, _describe_differences(runs[0], run)), ""):
            raise DataError(f"{runs[0].directory} and {run.directory} cannot be compared: {difference}")


def _describe_differences(one: FinishedRun, other: FinishedRun) -> Iterator[str]:
    """Yield how two runs or cross-validations were tested differently; empty texts for what they share."""
    yield _describe_other_folds(one, other)
    for fold, other_fold in zip(one.trainings, other.trainings, strict=True):
        yield _describe_other_terms(fold, other_fold)
        yield _describe_other_cases(fold, other_fold)
        for name in list_differing_metrics(fold.record, other_fold.record):
            yield f"they were scored with different code for the metric {shorten_name(name)}. {_SCORE_AGAIN}"


def _describe_other_folds(one: FinishedRun, other: FinishedRun) -> str:
    """Say how the folds of two cross-validations differ, and how to get the same."""
    crossed = [run for run in (one, other) if run.stored.kind == "cv"]
    if not crossed:
        return ""
    same_folds = quoted_setting("split.file", str(crossed[0].stored.folds_file))
    if len(crossed) == 1:
        return f"only {crossed[0].directory} is a cross-validation. Cross-validate the other model with {same_folds}."
    tests = [[set(names) for names in Folds.read(run.stored.folds_file).test] for run in crossed]
    if tests[0] != tests[1]:
        return f"they have other folds. Cross-validate the second again, in another --out, with {same_folds}."
    shorter = min(crossed, key=lambda run: len(run.trainings))
    if len(one.trainings) != len(other.trainings):
        trained = f"{len(shorter.trainings)} of its {len(tests[0])} folds"
        return f"{shorter.directory} has trained only {trained}. Repeat its command without --max-folds."
    return ""


def _describe_other_terms(one: FinishedRun, other: FinishedRun) -> str:
    """Say how the outputs, data or scoring of two runs differ. With the same test cases, their other data may."""
    tests = [run.data.get("test_fingerprint") for run in (one, other)]
    data_key = "test_fingerprint" if all(tests) and len(set(tests)) == 1 else "fingerprint"
    cause = ", and in their test cases or the annotations of these" if all(tests) else ""
    is_synthetic = one.data.get("synthetic") or other.data.get("synthetic")
    keys = "" if is_synthetic else describe_other_key(*(run.record.get("key_fingerprint") for run in (one, other)))

    def list_terms(run: FinishedRun) -> dict[str, object]:
        return {
            "what they predict": names_of(run.info.outputs),
            "the format of their records": run.record.get("format"),
            f"the fingerprint of their data{cause}": str(run.data.get(data_key))[:16],
            "the part of the data they were scored on": run.record.get("split"),
            "what they count (study.pool)": "studies" if run.info.pooling else "videos",
            "evaluate.at": run.settings.get("evaluate.at"),
            "train.partial_classes": sorted(run.settings.get("train.partial_classes") or ()),
            "evaluate.model_labelled": Flaw.MODEL_LABELLED in read_flaws(run.record),
        }

    of_other = list_terms(other)
    for term, value in list_terms(one).items():
        if value != of_other[term]:
            remedy = (
                "Add evaluate.at=source to score both alike" if term == "evaluate.at" else "Train both with the same"
            )
            return f"they differ in {term} ({value} and {of_other[term]}). {remedy}.{keys}"
    return ""


def _describe_other_cases(one: FinishedRun, other: FinishedRun) -> str:
    """Say how the test cases of two runs, or their labels, differ."""
    if unpaired := sorted(set(one.tested) ^ set(other.tested)) or sorted(one.rows.keys() ^ other.rows.keys()):
        return (
            f"they were not scored on the same test cases ({len(unpaired)} belong to only one of them, e.g. "
            f"{unpaired[0]!r}). Train both with the same split."
        )
    if differing := [text for case_id in sorted(one.rows) if (text := _describe_other_truth(one, other, case_id))]:
        return (
            f"the ground truth of {len(differing)} of their {len(one.rows)} test cases is not the same, e.g. "
            f"{differing[0]}. Train both on the same labels."
        )
    return ""


def _describe_other_truth(one: FinishedRun, other: FinishedRun, case_id: str) -> str:
    for column, cell in one.rows[case_id].items():
        other_cell = other.rows[case_id].get(column)
        if column.startswith(("true/", "last/")) and cell != other_cell:
            return f"{column} of {case_id!r}: {cell or 'unknown'} and {other_cell or 'unknown'}"
    for output in one.info.outputs:
        if task_of(output).belongs_to == "frame":
            labels, other_labels = (run.scored[case_id].true_frames.get(output.name, ()) for run in (one, other))
            if not np.array_equal(labels, other_labels, equal_nan=True):
                return f"{output.name} of the frames of {case_id!r}"
    return ""


def group_seeds(runs: Sequence[FinishedRun]) -> dict[str, list[FinishedRun]]:
    """Return the runs of each model by a name for it: runs that differ only in the seed share one.

    Raises:
        DataError: two runs are identical in everything.
    """
    groups: list[list[FinishedRun]] = []
    for run in runs:
        group = next((group for group in groups if _is_repetition(group[0], run)), None)
        if group is None:
            groups.append([run])
        elif twin := next((other for other in group if other.seed == run.seed), None):
            raise DataError(
                f"{twin.directory} and {run.directory} are the same model with the same settings and seed: "
                "counting one run twice adds no information. Leave one out, or train with another seed."
            )
        else:
            group.append(run)
    return dict(zip(_name_models([group[0] for group in groups]), groups, strict=True))


def _list_differing_keys(runs: Sequence[FinishedRun]) -> list[str]:
    keys = sorted({key for run in runs for key in run.settings}.difference(NOT_OF_THE_RECIPE))
    return [key for key in keys if any(run.settings.get(key) != runs[0].settings.get(key) for run in runs)]


def _is_repetition(one: FinishedRun, other: FinishedRun) -> bool:
    """Whether two runs have the same recipe, code, data and initial weights. The file of their split may have moved."""
    starts = {(identify_weights(run.record.get("begun_from")), run.data.get("fingerprint")) for run in (one, other)}
    splits = [[each.splits for each in run.trainings] for run in (one, other)]
    may_differ = {"split.file"} if splits[0] == splits[1] else set()
    return len(starts) == 1 and one.has_code_of(other) and may_differ.issuperset(_list_differing_keys([one, other]))


def _name_models(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the names of the runs' models. Equal ones are told apart by data or settings, or else by their folders."""
    labels = []
    for run in runs:
        namesakes = [other for other in runs if other.model_name == run.model_name]
        details = _tell_apart(namesakes)
        is_useful = 0 < max(map(len, details.values())) <= _LONGEST_LABEL
        labels.append(f"{run.model_name} ({details[run.directory]})" if is_useful else run.model_name)
    folders = [run.directory.resolve().parts for run in runs]
    for depth in range(1, max(map(len, folders)) + 1):  # as few as will do, since the names go into a paper
        pairs = zip(labels, folders, strict=True)
        names = [
            f"{label} ({'/'.join(parts[-depth:])})" if labels.count(label) > 1 else label for label, parts in pairs
        ]
        if len(set(names)) == len(names):
            break
    return names


def _tell_apart(runs: Sequence[FinishedRun]) -> dict[Path, str]:
    """Return, by folder, the settings in which some runs differ; for different data, the number of training cases."""
    keys = [key for key in _list_differing_keys(runs) if key not in ("model.name", "split.file")]
    cases = {run.directory: len(run.trainings[0].splits["train"]) for run in runs}
    has_other_data = len({run.data.get("fingerprint") for run in runs}) > 1
    if has_other_data and (not keys or len(set(cases.values())) > 1):
        return {directory: counted(count, "training case") for directory, count in cases.items()}
    return {
        run.directory: ", ".join(f"{key}={hide_folders(str(run.settings.get(key)))}" for key in keys) for run in runs
    }


def hide_folders(value: str) -> str:
    """Return the value of a setting as a paper may show it: an absolute path keeps only its last part."""
    path = PureWindowsPath(value)  # it splits at the separators of all systems
    return f"…/{path.name}" if path.root else value
