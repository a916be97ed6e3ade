"""Group finished runs into the rows of a comparison, and name the rows.

A row is one line of the comparison's table. It holds the runs of one model that differ only in their seed. Unless the
user names the rows, each is named after its model, and after the settings that distinguish it::

    run      model    optimizer.lr    seed    row
    runs/a   unet     0.001           0       unet (optimizer.lr=0.001)
    runs/b   unet     0.001           1       unet (optimizer.lr=0.001)
    runs/c   unet     0.01            0       unet (optimizer.lr=0.01)
    runs/d   vivim    0.001           0       vivim

A cross-validation counts as one run, whose ``training_runs`` are its folds. An ordinary run is its own only training
run. A run's *recipe* is its settings, without those that cannot affect the model, such as paths, and without the seed.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path, PureWindowsPath

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.staleness.training import identify_weights
from medvid.experiments.compare.checks import check_comparable
from medvid.experiments.cv.joining import read_run_or_folds
from medvid.formatting import counted
from medvid.system.abandoned import LOCK, is_empty
from medvid_core.errors import ConfigError, DataError, join_truncated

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
    """Return whether a folder holds only an empty lock file. A starting run writes its process into that file."""
    lock = path / LOCK
    return lock.is_file() and is_empty(path) and not lock.stat().st_size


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
    """Return whether two runs have the same initial weights, data, code and recipe."""
    if identify_weights(first.record.get("begun_from")) != identify_weights(second.record.get("begun_from")):
        return False
    if first.data.get("fingerprint") != second.data.get("fingerprint"):
        return False
    if not first.has_same_code_as(second):
        return False
    differing_keys = set(_list_differing_keys([first, second]))
    first_splits = [training.splits for training in first.training_runs]
    second_splits = [training.splits for training in second.training_runs]
    if first_splits == second_splits:
        differing_keys.discard("split.file")  # the file has only moved
    return not differing_keys


def _name_models(runs: Sequence[FinishedRun]) -> list[str]:
    """Return a unique name for each run: its model, with its data, settings or folder added where that is needed."""
    labels = []
    for run in runs:
        same_name_runs = [other for other in runs if other.model_name == run.model_name]
        distinctions = _describe_distinctions(same_name_runs)
        has_distinctions = any(distinctions.values())
        are_short = all(len(text) <= _MAX_LABEL_LENGTH for text in distinctions.values())
        if has_distinctions and are_short:
            labels.append(f"{run.model_name} ({distinctions[run.directory]})")
        else:
            labels.append(run.model_name)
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
    """Return, by folder, what sets each run apart from the others: ``optimizer.lr=0.01``, or ``40 training cases``."""
    keys = [key for key in _list_differing_keys(runs) if key not in ("model.name", "split.file")]
    case_counts = {run.directory: len(run.training_runs[0].splits["train"]) for run in runs}
    has_other_data = len({run.data.get("fingerprint") for run in runs}) > 1
    has_other_case_counts = len(set(case_counts.values())) > 1
    if has_other_data and (has_other_case_counts or not keys):
        return {directory: counted(count, "training case") for directory, count in case_counts.items()}
    return {
        run.directory: ", ".join(f"{key}={hide_folders(str(run.settings.get(key)))}" for key in keys) for run in runs
    }


def hide_folders(value: str) -> str:
    """Return the value of a setting for publication: an absolute path is shortened to its file name."""
    path = PureWindowsPath(value)  # it splits at the separators of all systems
    return f"…/{path.name}" if path.root else value
