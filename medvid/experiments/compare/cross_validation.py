"""Cross-validate the rows of a comparison: every row and seed is an ordinary cross-validation on the same folds."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from medvid.evaluation.staleness import ResultInputs, check_result, check_video_files
from medvid.experiments.cv.cv import check_split, train_and_pool
from medvid.experiments.cv.folds import find_fold_runs, load_or_create_folds
from medvid.experiments.cv.grid import GridPoint
from medvid.experiments.cv.options import CvOptions, GridSearch
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_many import (
    CheckModel,
    TrainingRow,
    check_rows,
    get_row_folder,
    list_missing_metrics,
    list_seeds,
    resolve_first_config,
    resolve_row_config,
)
from medvid.settings.parsing import format_override
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError
from medvid_core.runs.stored import StoredRun


def check_same_design(out: Path, folds: int | None) -> None:
    """Raise a `ConfigError` if ``out`` holds runs on a single split and folds are requested, or the reverse."""
    if folds is None and StoredRun.find(out, "*/seed*/fold*"):
        raise ConfigError(f"{out} holds cross-validations. Give the same --folds again, or choose another --out.")
    if folds is not None and StoredRun.find(out, "*/seed*"):
        raise ConfigError(f"{out} holds runs on a single split. Leave --folds out, or choose another --out.")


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
    weights = next((row.plan_and_weights.weights for row in rows if row.plan_and_weights.weights), None)
    cv_data = load_or_create_folds(out, replace(first_config, weights_file=weights), options.folds, progress)
    folds_override = format_override("split.file", str(StoredRun(out).folds_file.resolve()))

    def prepare(row: TrainingRow, seed: int) -> GridSearch:
        return GridSearch(
            partial(resolve_row_config, row, first_config, folds_override, f"seed={seed}"),
            [GridPoint("", ())],
            row.plan_and_weights,
        )

    searches = [
        {get_row_folder(out, row.name) / f"seed{seed}": prepare(row, seed) for seed in seed_values} for row in rows
    ]
    first_folds = [
        {folder / "fold0": search.compose_with("split.fold=0") for folder, search in row_searches.items()}
        for row_searches in searches
    ]
    configs = [restore_original_defaults(row_configs, lambda line: None) for row_configs in first_folds]
    missing_metrics = list_missing_metrics(configs, check_rows(rows, configs, check_model))
    configs = list(map(add_metrics, configs, missing_metrics, strict=True))

    # Check all existing results first, so that no row is trained before a later one is rejected.
    for row, row_configs in zip(rows, configs, strict=True):
        for directory, resolved in row_configs.items():
            check_result(directory, list_inputs(directory, resolved, row.plan_and_weights, cv_data.data, {}))
            for fold in find_fold_runs(directory.parent):  # these were trained on the test cases of the first fold
                check_result(fold.path, ResultInputs(data=cv_data.data))
    check_video_files(out, cv_data.data.index.cases)

    jobs = [
        (row, folder, replace(search, extra_metrics=metrics))
        for row, row_searches, metrics in zip(rows, searches, missing_metrics, strict=True)
        for folder, search in row_searches.items()
    ]
    jobs.sort(key=lambda job: not job[0].is_derived)  # derived models first
    for number, (row, folder, search) in enumerate(jobs, 1):
        progress.say(f"row      {number} of {len(jobs)}, {row.name} with seed {search.compose_with().config.seed}")
        train_and_pool(search, options, folder, progress)
    return {row.name: list(row_searches) for row, row_searches in zip(rows, searches, strict=True)}
