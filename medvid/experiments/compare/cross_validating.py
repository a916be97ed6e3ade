"""Cross-validate the rows of a comparison: every row and seed is an ordinary cross-validation on the same folds."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from medvid.evaluation.staleness import Inputs, check_result, check_video_files
from medvid.experiments.continuing import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.cv.cv import check_split, train_and_pool
from medvid.experiments.cv.folds import agree_on_folds, find_fold_runs
from medvid.experiments.cv.grid import Point
from medvid.experiments.cv.options import CvOptions, Search
from medvid.experiments.train_many import (
    CheckModel,
    Contender,
    check_rows,
    compose_first,
    compose_row,
    list_missing_metrics,
    list_seeds,
    runs_of,
)
from medvid.settings.parsing import as_word
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError
from medvid_core.runs.stored import StoredRun


def check_same_design(out: Path, folds: int | None) -> None:
    """Refuse to cross-validate in a folder that was begun on one split, and the reverse."""
    if folds is None and StoredRun.find(out, "*/seed*/fold*"):
        raise ConfigError(f"{out} holds cross-validations. Give the same --folds again, or choose another --out.")
    if folds is not None and StoredRun.find(out, "*/seed*"):
        raise ConfigError(f"{out} holds runs on a single split. Leave --folds out, or choose another --out.")


def cross_validate_rows(
    rows: Sequence[Contender],
    data: str | None,
    seeds: int,
    options: CvOptions,
    out: Path,
    progress: Progress,
    check_model: CheckModel,
) -> dict[str, list[Path]]:
    """Do what `train_rows` does, with a cross-validation on ``out/folds.json`` in place of each run."""
    numbers = list_seeds(rows, seeds)
    first = compose_first(rows, data)
    check_split(first)
    weights = next((row.settled.weights for row in rows if row.settled.weights), None)
    divided = agree_on_folds(out, replace(first, weights_file=weights), options.folds, progress)
    on_folds = as_word("split.file", str(StoredRun(out).folds_file.resolve()))

    def prepare(row: Contender, seed: int) -> Search:
        return Search(partial(compose_row, row, first, on_folds, f"seed={seed}"), [Point("", ())], row.settled)

    searches = [{runs_of(out, row.name) / f"seed{n}": prepare(row, n) for n in numbers} for row in rows]
    first_folds = [
        {folder / "fold0": search.compose_with("split.fold=0") for folder, search in of_row.items()}
        for of_row in searches
    ]
    configs = [restore_original_defaults(asked, lambda line: None) for asked in first_folds]
    missing_metrics = list_missing_metrics(configs, check_rows(rows, configs, check_model))
    configs = list(map(add_metrics, configs, missing_metrics, strict=True))
    for row, of_row in zip(rows, configs, strict=True):  # so that no row is trained before a later one is refused
        for directory, composed in of_row.items():
            check_result(directory, list_inputs(directory, composed, row.settled, divided.data, {}))
            for fold in find_fold_runs(directory.parent):  # these have learnt from the test cases of the first
                check_result(fold.path, Inputs(data=divided.data))
    check_video_files(out, divided.data.index.cases)
    jobs = [
        (row, folder, replace(search, further_metrics=metrics))
        for row, of_row, metrics in zip(rows, searches, missing_metrics, strict=True)
        for folder, search in of_row.items()
    ]
    jobs.sort(key=lambda job: not job[0].is_derived)
    for number, (row, folder, search) in enumerate(jobs, 1):
        progress.say(f"row      {number} of {len(jobs)}, {row.name} with seed {search.compose_with().config.seed}")
        train_and_pool(search, options, folder, progress)
    return {row.name: list(of_row) for row, of_row in zip(rows, searches, strict=True)}
