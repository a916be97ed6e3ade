"""Train the runs of a cross-validation, and reuse those that an earlier call has stored.

Each *grid point*, a combination of hyperparameters, is trained on each fold. Without a grid search, there is a single
point with an empty name. All stored runs are checked against the current settings and data before the first training
starts, because results with different inputs must not be pooled. A check has one of three outcomes:

- The run is new or up to date: its scores are *valid*.
- Only its evaluation is out of date: its scores are not valid, and its weights are scored again.
- It was trained with other settings or data: this is an error.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.evaluation.analysis.finished import FinishedRun, read_finished, read_settings
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.evaluation.staleness.video_files import check_video_files
from medvid.experiments.cv.folders import FINAL
from medvid.experiments.cv.folds import FoldedData
from medvid.experiments.cv.grid import GridPoint
from medvid.experiments.cv.options import CvOptions, GridSearch
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_one import LogFunction, log_reused_runs, train_or_resume
from medvid.runs.records import VALIDATED_WITH
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.parsing import format_override, quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.training.setup_checks import check_data
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, DataError
from medvid_core.runs.stored import StoredRun


class _FoldRun(NamedTuple):
    """One training of a cross-validation: a grid point on a fold."""

    point: GridPoint
    fold: int


@dataclass(frozen=True)
class FoldTrainer:
    """Configures, checks and trains the runs of one cross-validation.

    Where a method takes a ``fold``, None stands for the final model, which is trained on the cases of all folds.

    Attributes:
        search: the grid points, and the plan and initial weights that they share.
        options: the options of the command.
        out: the folder of the cross-validation.
        cv_data: the data set and its folds.
        log: receives each line of progress.
    """

    search: GridSearch
    options: CvOptions
    out: Path
    cv_data: FoldedData
    log: LogFunction

    @property
    def is_grid_search(self) -> bool:
        """Whether there are several grid points to choose from."""
        return len(self.search.points) > 1

    @property
    def fold_indices(self) -> range:
        """The folds to train."""
        return range(len(self.cv_data.folds.test))[: self.options.max_folds]

    def get_run_folder(self, point: GridPoint, fold: int) -> Path:
        """Return the folder of a fold's run."""
        return (self.out / "grid" / point.name if point.name else self.out) / f"fold{fold}"

    def resolve_config(self, point: GridPoint, *overrides: str) -> ResolvedConfig:
        """Return the configuration of a run on these folds."""
        folds_file = StoredRun(self.out).folds_file.resolve()
        return self.search.compose(point, *overrides, format_override("split.file", str(folds_file)))

    def check_reusable(self, directory: Path, resolved: ResolvedConfig, fold: int | None) -> bool:
        """Raise an error unless a stored run can be reused (see `check_result`), and return if its scores are valid."""
        splits = self.cv_data.folds.get_split_ids(fold)
        inputs = list_inputs(directory, resolved, self.search.plan_and_weights, self.cv_data.data, splits)
        is_ranked_in_grid = self.is_grid_search and fold is not None
        has_valid_scores = check_result(directory, replace(inputs, is_in_grid_search=is_ranked_in_grid))
        self._require_test_result(directory, fold)
        return has_valid_scores

    def check_cases(self, directory: Path, fold: int | None) -> None:
        """Raise a `DataError` if a stored run has other cases than its fold, or no test result."""
        check_result(directory, ResultInputs(data=self.cv_data.data, splits=self.cv_data.folds.get_split_ids(fold)))
        self._require_test_result(directory, fold)

    def train(
        self, directory: Path, resolved: ResolvedConfig, fold: int | None, name: str, has_valid_scores: bool
    ) -> None:
        """Call `train_or_resume`, and raise a `DataError` if none of the run's test cases could be scored."""
        train_or_resume(directory, resolved, self.search.plan_and_weights, name, self.log, has_valid_scores)
        create_accelerator().wait_for_everyone()  # the record is written by the main process
        self.check_cases(directory, fold)  # the files may have changed while earlier folds were trained

    def _require_test_result(self, directory: Path, fold: int | None) -> None:
        """Raise a `DataError` if the run of a fold has ended without scoring a test case."""
        if fold is None:  # the final model has no test cases
            return
        run = StoredRun(directory)
        has_ended = run.is_run and run.status == "done"
        if has_ended and run.record.get("split") != "test":
            raise DataError(
                f"Fold {fold} has no result: none of its {len(self.cv_data.folds.test[fold])} test cases can be used "
                f"(see 'skipped' in {run / run.RECORD}). Repair them, or remove them from the data and "
                f"choose another {spell_option('out')}."
            )


def train_folds(trainer: FoldTrainer) -> dict[GridPoint, list[FinishedRun]]:
    """Train every grid point on every fold. All checks are made before the first run starts."""
    points = trainer.search.points
    if trainer.is_grid_search and not all(trainer.cv_data.folds.val[fold] for fold in trainer.fold_indices):
        raise ConfigError(
            "Settings are chosen by validation cases, and a fold has none. Give it some (a larger split.val, in "
            f"another {spell_option('out')}), or give one value each."
        )
    runs = {
        trainer.get_run_folder(point, fold): _FoldRun(point, fold) for point in points for fold in trainer.fold_indices
    }
    requested_configs = {
        directory: trainer.resolve_config(run.point, f"split.fold={run.fold}") for directory, run in runs.items()
    }
    # If a default has changed since the first run started, all runs keep its old value.
    restored_configs = restore_original_defaults(requested_configs, trainer.log)
    configs = add_metrics(restored_configs, trainer.search.extra_metrics)
    if trainer.is_grid_search:
        _check_same_validation(configs)
    has_valid_scores = _check_before_training(trainer, runs, configs)
    log_reused_runs(has_valid_scores, trainer.log)

    for number, (directory, run) in enumerate(runs.items(), 1):
        point_text = f"{run.point.name}, " if run.point.name else ""
        name = f"{number} of {len(runs)}, {point_text}fold {run.fold}"
        trainer.train(directory, configs[directory], run.fold, name, has_valid_scores[directory])
    return {
        point: [read_finished(trainer.get_run_folder(point, fold)) for fold in trainer.fold_indices] for point in points
    }


def _check_same_validation(configs: Mapping[Path, ResolvedConfig]) -> None:
    """Reject new runs of a grid search whose validation settings differ from those of the stored runs."""
    stored_runs = [run for run in map(StoredRun, configs) if run.is_run]
    has_new_runs = len(stored_runs) < len(configs)
    if not has_new_runs:
        return
    for run in stored_runs:
        validated_with = read_settings(run.path) | run.record.get(VALIDATED_WITH, {})
        for key in VALIDATION_KEYS:
            if validated_with[key] != configs[run.path].settings[key]:
                setting = quote_setting(key, validated_with[key])
                raise ConfigError(
                    f"{run} was validated with {setting}, and validation chooses among the "
                    f"points. Finish the grid with that setting, and change {key} afterwards."
                )


def _check_before_training(
    trainer: FoldTrainer, runs: Mapping[Path, _FoldRun], configs: Mapping[Path, ResolvedConfig]
) -> dict[Path, bool]:
    """Check the stored runs and the data. Return, by the folder of each run, whether its scores are still valid."""
    has_valid_scores = {}
    for directory, run in runs.items():
        if configs[directory].config.train.batch_size == "auto":
            raise ConfigError("train.batch_size=auto would train each fold with another size. Give a number.")
        has_valid_scores[directory] = trainer.check_reusable(directory, configs[directory], run.fold)
        if run.fold == trainer.fold_indices[-1]:  # once per grid point
            check_data(configs[directory])
    if trainer.options.final:
        trainer.check_cases(trainer.out / FINAL, fold=None)
        check_data(trainer.resolve_config(trainer.search.points[0]))
    check_video_files(trainer.out, trainer.cv_data.data.index.cases)
    return has_valid_scores
