"""Cross-validate the rows of a comparison: every row and seed is an ordinary cross-validation on the same folds.

A row is one model with its settings. For two rows and one seed, the output folder holds::

    folds.json
    unet/seed0/fold0/, unet/seed0/fold1/, ...
    vivim/seed0/fold0/, vivim/seed0/fold1/, ...
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.evaluation.staleness.video_files import check_video_files
from medvid.experiments.comparable import list_missing_metrics
from medvid.experiments.cv.cv import check_split, train_and_pool
from medvid.experiments.cv.folders import find_fold_runs
from medvid.experiments.cv.folds import FoldedData, load_or_create_folds
from medvid.experiments.cv.grid import GridPoint
from medvid.experiments.cv.options import CvOptions, GridSearch
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_many import (
    CheckModel,
    TrainingRow,
    check_rows,
    get_row_folder,
    list_seeds,
    resolve_first_config,
    resolve_row_config,
)
from medvid.settings.parsing import format_override
from medvid.settings.resolved import ResolvedConfig
from medvid.system.progress import Progress
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError
from medvid_core.runs.stored import StoredRun


class _CrossValidationJob(NamedTuple):
    """The cross-validation of one row with one seed."""

    row: TrainingRow
    folder: Path
    search: GridSearch


def check_same_design(out: Path, folds: int | None) -> None:
    """Raise a `ConfigError` if ``out`` holds runs on a single split and folds are requested, or the reverse."""
    if folds is None and StoredRun.find(out, "*/seed*/fold*"):
        raise ConfigError(
            f"{out} holds cross-validations. Give the same {spell_option('folds')} again, "
            f"or choose another {spell_option('out')}."
        )
    if folds is not None and StoredRun.find(out, "*/seed*"):
        raise ConfigError(
            f"{out} holds runs on a single split. Leave {spell_option('folds')} out, "
            f"or choose another {spell_option('out')}."
        )


def cross_validate_rows(
    rows: Sequence[TrainingRow],
    data: str | None,
    seeds: int,
    options: CvOptions,
    out: Path,
    progress: Progress,
    check_model: CheckModel,
) -> dict[str, list[Path]]:
    """Cross-validate every row with every seed on ``out/folds.json``, and return the folders by row name.

    This is the counterpart of `train_rows`, with a cross-validation in place of each run.
    """
    seed_values = list_seeds(rows, seeds)
    first_config = resolve_first_config(rows, data)
    check_split(first_config)
    initial_weights = next((row.plan_and_weights.weights for row in rows if row.plan_and_weights.weights), None)
    cv_data = load_or_create_folds(out, replace(first_config, weights_file=initial_weights), options.folds, progress)
    folds_override = format_override("split.file", str(StoredRun(out).folds_file.resolve()))

    def build_search(row: TrainingRow, seed: int) -> GridSearch:
        """Return the form in which a cross-validation takes its settings: a grid, here with a single point."""
        resolve = partial(resolve_row_config, row, first_config, folds_override, f"seed={seed}")
        return GridSearch(resolve, [GridPoint("", ())], row.plan_and_weights)

    # The following lists have one item per row, which is a mapping with one entry per seed.
    searches = [
        {get_row_folder(out, row.name) / f"seed{seed}": build_search(row, seed) for seed in seed_values} for row in rows
    ]
    # A row is checked through the config of its first fold.
    requested_configs = [
        {folder / "fold0": search.compose_with("split.fold=0") for folder, search in row_searches.items()}
        for row_searches in searches
    ]
    configs = [restore_original_defaults(row_configs, log=lambda line: None) for row_configs in requested_configs]
    outputs = check_rows(rows, configs, check_model)
    missing_metrics = list_missing_metrics(configs, outputs)
    configs = [add_metrics(row_configs, names) for row_configs, names in zip(configs, missing_metrics, strict=True)]

    # Check all existing results first, so that no row is trained before a later one is rejected.
    for row, row_configs in zip(rows, configs, strict=True):
        _check_stored_folds(row, row_configs, cv_data)
    check_video_files(out, cv_data.data.index.cases)

    jobs = [
        _CrossValidationJob(row, folder, replace(search, extra_metrics=metrics))
        for row, row_searches, metrics in zip(rows, searches, missing_metrics, strict=True)
        for folder, search in row_searches.items()
    ]
    jobs.sort(key=lambda job: not job.row.is_derived)  # derived models first
    for number, job in enumerate(jobs, 1):
        seed = job.search.compose_with().config.seed
        progress.say(f"row      {number} of {len(jobs)}, {job.row.name} with seed {seed}")
        train_and_pool(job.search, options, job.folder, progress)
    return {row.name: list(row_searches) for row, row_searches in zip(rows, searches, strict=True)}


def _check_stored_folds(
    row: TrainingRow, first_fold_configs: Mapping[Path, ResolvedConfig], cv_data: FoldedData
) -> None:
    """Raise an error if the stored folds of a row were trained with other settings, weights or data."""
    for first_fold, resolved in first_fold_configs.items():
        check_result(first_fold, list_inputs(first_fold, resolved, row.plan_and_weights, cv_data.data, splits={}))
        for fold in find_fold_runs(first_fold.parent):  # the other folds were trained on the test cases of the first
            check_result(fold.path, ResultInputs(data=cv_data.data))
