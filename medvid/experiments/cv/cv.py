"""K-fold cross-validation: train on all folds but one, test on that one, and pool the results.

Every fold is an ordinary run. Its checkpoint is chosen on validation cases taken from the other folds, never on its
test cases. In a grid search, each combination of hyperparameters (a *grid point*) is trained on every fold, and the
best is chosen on those validation cases too. The *final model* is optional: one more run, trained on all cases.

The output folder holds::

    folds.json                    the cases of each fold
    fold0/, fold1/, ...           the runs; in a grid search, grid/POINT/fold0/, ...
    final/                        the final model
    cv.json                       the pooled results, beside their tables and report

Repeating the command resumes it. Stored runs are checked against the current settings and data before anything is
trained, because results with different inputs must not be pooled.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.evaluation.analysis.finished import FinishedRun, read_finished, read_settings
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.evaluation.staleness.video_files import check_video_files
from medvid.experiments.cv.folds import FoldedData, load_or_create_folds, require_test_result
from medvid.experiments.cv.grid import GridPoint, choose_point, score_point
from medvid.experiments.cv.options import CvOptions, GridSearch, get_default_cv_folder, resolve_grid_search
from medvid.experiments.cv.page import log_cv_result, write_cv
from medvid.experiments.cv.pooled import CrossValidation, FinalModel, pool_folds
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_one import LogFunction, log_reused_runs, train_or_resume
from medvid.formatting import counted
from medvid.runs.experiment import group_runs
from medvid.runs.records import VALIDATED_WITH, require_resumable
from medvid.settings.config_file import read_config_file
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.explanation import explain_settings
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import format_override, quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid.training.setup import check_data
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import PoolingSpec

FINAL = "final"
"""Folder of the model trained on all cases."""

_CASE_ID_KEYS = ("split.keep_ids", "split.keep_folders", "dataset.stills", "dataset.accept_guesses")
"""The settings that determine which cases a data set has, and their ids. The stored folds list these ids."""


class _FoldRun(NamedTuple):
    """One training of a cross-validation: a grid point on a fold."""

    point: GridPoint
    fold: int


@dataclass(frozen=True)
class _FoldTrainer:
    """Configures, checks and trains the runs of one cross-validation. A ``fold`` of None means the final model."""

    search: GridSearch
    options: CvOptions
    out: Path
    cv_data: FoldedData
    log: LogFunction

    @property
    def fold_indices(self) -> range:
        """The folds to train."""
        return range(len(self.cv_data.folds.test))[: self.options.max_folds]

    def get_run_folder(self, point: GridPoint, fold: int) -> Path:
        """Return the folder of a fold's run."""
        return (self.out / "grid" / point.name if point.name else self.out) / f"fold{fold}"

    def resolve_config(self, point: GridPoint, *overrides: str) -> ResolvedConfig:
        """Return the configuration of a run on these folds."""
        return self.search.compose(
            point, *overrides, format_override("split.file", str(StoredRun(self.out).folds_file.resolve()))
        )

    def check(self, directory: Path, resolved: ResolvedConfig, fold: int | None) -> bool:
        """Check that a stored run can be reused, and return whether its scores are still valid.

        If they are not, its weights are scored again. See `check_result` for the errors.
        """
        splits = self.cv_data.folds.get_split_ids(fold)
        inputs = list_inputs(directory, resolved, self.search.plan_and_weights, self.cv_data.data, splits)
        is_ranked_in_grid = len(self.search.points) > 1 and fold is not None
        has_valid_scores = check_result(directory, replace(inputs, is_in_grid_search=is_ranked_in_grid))
        require_test_result(directory, self.cv_data, fold)
        return has_valid_scores

    def check_cases(self, directory: Path, fold: int | None) -> None:
        """Raise a `DataError` if a stored run has other cases than its fold, or no test result."""
        check_result(directory, ResultInputs(data=self.cv_data.data, splits=self.cv_data.folds.get_split_ids(fold)))
        require_test_result(directory, self.cv_data, fold)

    def train(
        self, directory: Path, resolved: ResolvedConfig, fold: int | None, name: str, has_valid_scores: bool
    ) -> None:
        """Call `train_or_resume`, and raise a `DataError` if none of the run's test cases could be scored."""
        train_or_resume(directory, resolved, self.search.plan_and_weights, name, self.log, has_valid_scores)
        create_accelerator().wait_for_everyone()  # the record is written by the main process
        self.check_cases(directory, fold)  # the files may have changed while earlier folds were trained


def cross_validate(request: TrainingRequest, options: CvOptions) -> Path:
    """Train and test on every fold, or resume where that was stopped; write the results, and return their folder.

    Settings with several values, such as ``optimizer.lr=1e-3,1e-4``, are searched over.

    Raises:
        ConfigError: settings that cannot be used, or existing runs with different settings.
        DataError: the cases cannot be divided into folds, or the file of folds does not match them.
    """
    search = resolve_grid_search(request, options)
    configs = [search.compose(point) for point in search.points]
    check_split(configs[0])
    _check_poolings({resolved.config.study.pool for resolved in configs}, options.final)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    folder = request.out or get_default_cv_folder(configs[0].model.name, configs[0].dataset.name)
    with reserve_folder(accelerator, folder) as out, group_runs(out):
        if result := train_and_pool(search, options, out, progress):
            log_cv_result(progress, result, out)
            track_result(configs[0].config.train.trackers, out, result.pooled, [result.joined])
    return out


def train_and_pool(search: GridSearch, options: CvOptions, out: Path, progress: Progress) -> CrossValidation | None:
    """Train the missing folds in the locked folder ``out``, and write the results. Other ranks than 0 return None."""
    first_point = search.points[0]
    case_id_overrides = _list_stored_case_id_overrides(out, search.compose(first_point))
    data_config = replace(search.compose(first_point, *case_id_overrides), weights_file=search.plan_and_weights.weights)
    cv_data = load_or_create_folds(out, data_config, options.folds, progress)

    trainer = _FoldTrainer(search, options, out, cv_data, progress.say)
    runs_by_point = _train_folds(trainer)
    scores_by_point = {point: score_point(point, runs_by_point[point]) for point in search.points}
    best_point = choose_point(scores_by_point)
    is_grid_search = len(scores_by_point) > 1
    if is_grid_search:
        best_score = scores_by_point[best_point]
        progress.say(f"chosen   {best_point.name}: validation {best_score.metric} {best_score.validation:.4f}")
    final_model = _train_final(trainer, best_point, runs_by_point[best_point])

    if not create_accelerator().is_main_process:
        return None
    progress.say("pooling  the test cases of all folds")
    result = pool_folds(runs_by_point[best_point], cv_data, out, options.resamples)
    grid_scores = list(scores_by_point.values()) if is_grid_search else []
    result = replace(result, grid=grid_scores, chosen=best_point.name, final=final_model)
    write_cv(result)
    return result


def explain(request: TrainingRequest, options: CvOptions) -> str:
    """Return every setting with its origin, one per line; for a grid, those of each point under its name."""
    search = resolve_grid_search(request, options)
    headings = {point: f"# {point.name}\n" if point.name else "" for point in search.points}
    return "\n".join(heading + explain_settings(search.compose(point)) for point, heading in headings.items())


def check_split(resolved: ResolvedConfig) -> None:
    """Raise a `ConfigError` for split settings that a cross-validation would ignore."""
    if resolved.origins.get("split.test") == COMMAND_LINE:
        raise ConfigError(
            "split.test has no meaning here: every fold is the test split once. "
            f"Say how many with {spell_option('folds')}."
        )
    if resolved.config.split.fold is not None:
        raise ConfigError("split.fold has no meaning here: every fold is tested once. Leave it out.")


def _check_poolings(poolings: set[str], has_final: bool) -> None:
    """Reject a pooling method that is fitted on validation cases, if these also choose it or if there are none.

    Pooling combines the predictions for the videos of one study.
    """
    fitted_poolings = sorted(name for name in poolings - {"auto", "none"} if registry().get(PoolingSpec, name).fit)
    if fitted_poolings and len(poolings) > 1:
        raise ConfigError(
            f"study.pool={fitted_poolings[0]} is fitted on validation cases, so they cannot choose it. Give one value."
        )
    if fitted_poolings and has_final:
        raise ConfigError(
            f"study.pool={fitted_poolings[0]} needs validation cases, and the final model has none. Leave --final "
            "out, and predict with the folder of the cross-validation."
        )


def _list_stored_case_id_overrides(out: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the stored values of the `_CASE_ID_KEYS` of the runs in a folder, as ``key=value`` overrides.

    Raises:
        DataError: the runs are too old to be resumed.
    """
    runs = [require_resumable(run) for run in StoredRun.find(out)]
    stored = read_config_file(runs[-1] / StoredRun.CONFIG) if runs else {}
    return [format_override(key, stored[key]) for key in _CASE_ID_KEYS if key in stored and key in resolved.settings]


def _train_folds(trainer: _FoldTrainer) -> dict[GridPoint, list[FinishedRun]]:
    """Train every grid point on every fold. All checks are made before the first run starts."""
    points = trainer.search.points
    is_grid_search = len(points) > 1
    if is_grid_search and not all(trainer.cv_data.folds.val[fold] for fold in trainer.fold_indices):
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
    configs = add_metrics(restore_original_defaults(requested_configs, trainer.log), trainer.search.extra_metrics)
    if is_grid_search:
        _check_same_validation(configs)
    has_valid_scores = _check_before_training(trainer, runs, configs)
    log_reused_runs(has_valid_scores, trainer.log)

    for number, (directory, run) in enumerate(runs.items(), 1):
        name = ", ".join(filter(None, (f"{number} of {len(runs)}", run.point.name, f"fold {run.fold}")))
        trainer.train(directory, configs[directory], run.fold, name, has_valid_scores[directory])
    return {
        point: [read_finished(trainer.get_run_folder(point, fold)) for fold in trainer.fold_indices] for point in points
    }


def _check_before_training(
    trainer: _FoldTrainer, runs: Mapping[Path, _FoldRun], configs: Mapping[Path, ResolvedConfig]
) -> dict[Path, bool]:
    """Check the stored runs and the data. Return, by the folder of each run, whether its scores are still valid."""
    has_valid_scores = {}
    for directory, run in runs.items():
        if configs[directory].config.train.batch_size == "auto":
            raise ConfigError("train.batch_size=auto would train each fold with another size. Give a number.")
        has_valid_scores[directory] = trainer.check(directory, configs[directory], run.fold)
        if run.fold == trainer.fold_indices[-1]:  # once per grid point
            check_data(configs[directory])
    if trainer.options.final:
        trainer.check_cases(trainer.out / FINAL, fold=None)
        check_data(trainer.resolve_config(trainer.search.points[0]))
    check_video_files(trainer.out, trainer.cv_data.data.index.cases)
    return has_valid_scores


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


def _train_final(trainer: _FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun]) -> FinalModel | None:
    """Train on all cases that are not held out, if ``--final`` is given. Without validation, the last weights are kept.

    Returns None if there is no final model to report.
    """
    if not trainer.options.final:
        return _reuse_final(trainer, point, fold_runs)
    final_model = _choose_epochs(fold_runs, trainer.options.final_epochs)
    directory = trainer.out / FINAL
    requested_configs = _list_final_configs(trainer, point, fold_runs, final_model.epochs)
    resolved = _restore_defaults_silently(requested_configs)[directory]
    has_valid_scores = trainer.check(directory, resolved, fold=None)
    name = _name_final_run(final_model.epochs, resolved.config.train.max_steps)
    trainer.train(directory, resolved, fold=None, name=name, has_valid_scores=has_valid_scores)
    return _describe_early_stop(directory, resolved.config.train.max_steps) or final_model


def _reuse_final(trainer: _FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun]) -> FinalModel | None:
    """Return the final model of an earlier call, if there is one and its settings and data still match; else None."""
    directory = trainer.out / FINAL
    if not StoredRun(directory).finished:
        return None
    final_model = _choose_epochs(fold_runs, trainer.options.final_epochs)
    stored_epochs = read_config_file(directory / StoredRun.CONFIG)["train.epochs"]
    if stored_epochs != final_model.epochs:
        final_model = FinalModel(FINAL, stored_epochs, "as --final-epochs said")
    requested_configs = _list_final_configs(trainer, point, fold_runs, final_model.epochs)
    try:
        resolved = _restore_defaults_silently(requested_configs)[directory]
        has_valid_scores = trainer.check(directory, resolved, fold=None)
    except MedvidError as error:
        trainer.log(f"note     The final model is excluded from the report. {error}")
        return None
    if not has_valid_scores:  # the run has finished, so it is only scored again
        name = _name_final_run(final_model.epochs, resolved.config.train.max_steps)
        trainer.train(directory, resolved, fold=None, name=name, has_valid_scores=False)
    return _describe_early_stop(directory, resolved.config.train.max_steps) or final_model


def _list_final_configs(
    trainer: _FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun], epochs: int
) -> dict[Path, ResolvedConfig]:
    """Return by folder the configs of the final model and of the first fold, whose stored defaults it must share."""
    first_fold_config = trainer.resolve_config(point, "split.fold=0")
    overrides = ["train.patience=0", f"train.epochs={epochs}", *_list_fitted_overrides(fold_runs)]
    return {fold_runs[0].directory: first_fold_config, trainer.out / FINAL: trainer.resolve_config(point, *overrides)}


def _restore_defaults_silently(configs: dict[Path, ResolvedConfig]) -> Mapping[Path, ResolvedConfig]:
    """Call `restore_original_defaults` without a log: changed defaults have already been logged for the folds."""
    return restore_original_defaults(configs, log=lambda line: None)


def _name_final_run(epochs: int, max_steps: int | None) -> str:
    limit = "" if max_steps is None else f" or {counted(max_steps, 'step')}, whichever ends first"
    return f"on all cases, for {counted(epochs, 'epoch')}{limit}"


def _describe_early_stop(directory: Path, max_steps: int | None) -> FinalModel | None:
    """Return the final model with its actual number of epochs if it has reached ``train.max_steps``; else None."""
    training_log = StoredRun(directory).log
    epoch_by_step = {line["step"]: int(line["epoch"]) + 1 for line in training_log if line.get("kind") == "train"}
    if max_steps not in epoch_by_step:
        return None
    return FinalModel(FINAL, epoch_by_step[max_steps], f"train.max_steps={max_steps} has ended it in this epoch")


def _choose_epochs(fold_runs: Sequence[FinishedRun], requested_epochs: int | None) -> FinalModel:
    """Return the final model's number of epochs: the requested one, or else the folds' mean best epoch, rounded."""
    if requested_epochs is not None:
        return FinalModel(FINAL, requested_epochs, "as --final-epochs says")
    best_epochs = [run.best_epoch for run in fold_runs if run.best_epoch is not None]
    if not best_epochs:
        fold_epochs = int(fold_runs[0].settings["train.epochs"])
        return FinalModel(FINAL, fold_epochs, "as in the folds, of which none has a best epoch")
    num_missing = len(fold_runs) - len(best_epochs)
    missing_text = f"; {num_missing} fold(s) have none" if num_missing else ""
    reason = f"the mean of the best epochs of the folds ({', '.join(map(str, best_epochs))}{missing_text})"
    mean_epochs = math.floor(statistics.fmean(best_epochs) + 0.5)  # halves are rounded up, which round() does not do
    return FinalModel(FINAL, mean_epochs, reason)


def _list_fitted_overrides(fold_runs: Sequence[FinishedRun]) -> list[str]:
    """Return overrides with the average of the values that the folds have fitted on their validation cases.

    The final model has no validation cases, so it cannot fit these values itself.
    """
    overrides = []
    motion_weights = [share for run in fold_runs for share in run.record.get("motion_shares", ())]
    if motion_weights:
        overrides.append(f"train.motion_share={statistics.fmean(motion_weights):.2f}")
    video_weights = [run.record.get("video_shares", ()) for run in fold_runs]
    if all(video_weights):
        means = (f"{statistics.fmean(fold_values):.2f}" for fold_values in zip(*video_weights, strict=True))
        overrides.append(f"train.video_shares=[{','.join(means)}]")
    for name in ("threshold", "level"):
        fitted_values = [run.info.lesions[name] for run in fold_runs if run.info.lesions.get(name)]
        if fitted_values:
            overrides.append(f"train.lesion_{name}={statistics.median(fitted_values):g}")
    return overrides
