"""K-fold cross-validation: train on all folds but one, test on that one, and pool the results.

Every fold is an ordinary run. Its checkpoint is chosen on validation cases taken from the other folds, never on its
test cases. In a grid search, the hyperparameters are chosen on those validation cases too.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.evaluation.analysis.finished import FinishedRun, read_finished, read_settings
from medvid.evaluation.staleness import ResultInputs, check_result, check_video_files
from medvid.experiments.cv.folds import FoldedData, load_or_create_folds, require_test_result
from medvid.experiments.cv.grid import GridPoint, choose_point, score_point
from medvid.experiments.cv.options import CvOptions, GridSearch, get_default_cv_folder, resolve_grid_search
from medvid.experiments.cv.page import log_cv_result, write_cv
from medvid.experiments.cv.pooled import CrossValidation, FinalModel, pool_folds
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_many import LogFunction, log_reused_runs, train_or_resume
from medvid.formatting import counted
from medvid.runs.experiment import group_runs
from medvid.runs.records import VALIDATED_WITH, require_resumable
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.explanation import explain_settings
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import format_override, quote_setting, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid.training.setup import check_data
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import PoolingSpec

FINAL = "final"
"""Folder of the model trained on all cases."""

_READING_KEYS = ("split.keep_ids", "split.keep_folders", "dataset.stills", "dataset.accept_guesses")
"""The settings that determine which cases a data set has, and their ids. The stored folds list these ids."""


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

    def locate(self, point: GridPoint, fold: int) -> Path:
        """Return the folder of a fold's run."""
        return (self.out / "grid" / point.name if point.name else self.out) / f"fold{fold}"

    def compose(self, point: GridPoint, *overrides: str) -> ResolvedConfig:
        """Return the configuration of a run on these folds."""
        return self.search.compose(
            point, *overrides, format_override("split.file", str(StoredRun(self.out).folds_file.resolve()))
        )

    def check(self, directory: Path, resolved: ResolvedConfig, fold: int | None) -> bool:
        """Return `check_result` of the run of a fold, or with None, of the final model."""
        splits = self.cv_data.folds.get_split_ids(fold)
        inputs = list_inputs(directory, resolved, self.search.plan_and_weights, self.cv_data.data, splits)
        is_ranked = len(self.search.points) > 1 and fold is not None
        has_valid_scores = check_result(directory, replace(inputs, is_ranked=is_ranked))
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
    initial_config = search.compose(first_point, *_list_stored_reading_overrides(out, search.compose(first_point)))
    cv_data = load_or_create_folds(
        out, replace(initial_config, weights_file=search.plan_and_weights.weights), options.folds, progress
    )
    trainer = _FoldTrainer(search, options, out, cv_data, progress.say)
    runs = _train_folds(trainer)
    grid = {point: score_point(point, runs[point]) for point in search.points}
    chosen = choose_point(grid)
    if len(grid) > 1:
        progress.say(f"chosen   {chosen.name}: validation {grid[chosen].metric} {grid[chosen].validation:.4f}")
    final = _train_final(trainer, chosen, runs[chosen])
    if not create_accelerator().is_main_process:
        return None
    progress.say("pooling  the test cases of all folds")
    result = pool_folds(runs[chosen], cv_data, out, options.resamples)
    result = replace(result, grid=list(grid.values()) if len(grid) > 1 else [], chosen=chosen.name, final=final)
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
            "split.test has no meaning here: every fold is the test part once. Say how many with --folds."
        )
    if resolved.config.split.fold is not None:
        raise ConfigError("split.fold has no meaning here: every fold is tested once. Leave it out.")


def _check_poolings(poolings: set[str], has_final: bool) -> None:
    """Reject a pooling method that is fitted on validation cases, if these also choose it or if there are none.

    Pooling combines the predictions for the videos of one study.
    """
    fitted = sorted(name for name in poolings - {"auto", "none"} if registry().get(PoolingSpec, name).fit)
    if fitted and len(poolings) > 1:
        raise ConfigError(
            f"study.pool={fitted[0]} is fitted on validation cases, so they cannot choose it. Give one value."
        )
    if fitted and has_final:
        raise ConfigError(
            f"study.pool={fitted[0]} needs validation cases, and the final model has none. Leave --final out, and "
            "predict with the folder of the cross-validation."
        )


def _list_stored_reading_overrides(out: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the stored values of the `_READING_KEYS` of the runs in a folder, as ``key=value`` overrides.

    Raises:
        DataError: the runs are too old to be resumed.
    """
    runs = [require_resumable(run) for run in StoredRun.find(out)]
    stored = read_config_file(runs[-1] / StoredRun.CONFIG) if runs else {}
    return [format_override(key, stored[key]) for key in _READING_KEYS if key in stored and key in resolved.settings]


def _train_folds(trainer: _FoldTrainer) -> dict[GridPoint, list[FinishedRun]]:
    """Train every grid point on every fold. All checks are made before the first run starts."""
    points = trainer.search.points
    if len(points) > 1 and not all(trainer.cv_data.folds.val[fold] for fold in trainer.fold_indices):
        raise ConfigError(
            "Settings are chosen by validation cases, and a fold has none. Give it some (a larger split.val, in "
            "another --out), or give one value each."
        )
    runs = {trainer.locate(point, fold): (point, fold) for point in points for fold in trainer.fold_indices}
    requested_configs = {
        directory: trainer.compose(point, f"split.fold={fold}") for directory, (point, fold) in runs.items()
    }
    configs = add_metrics(restore_original_defaults(requested_configs, trainer.log), trainer.search.extra_metrics)
    if len(points) > 1:
        _check_same_validation(configs)
    has_valid_scores = {}
    for directory, (_, fold) in runs.items():
        if configs[directory].config.train.batch_size == "auto":
            raise ConfigError("train.batch_size=auto would train each fold with another size. Give a number.")
        has_valid_scores[directory] = trainer.check(directory, configs[directory], fold)
        if fold == trainer.fold_indices[-1]:
            check_data(configs[directory])
    if trainer.options.final:
        trainer.check_cases(trainer.out / FINAL, None)
        check_data(trainer.compose(points[0]))
    check_video_files(trainer.out, trainer.cv_data.data.index.cases)
    log_reused_runs(has_valid_scores, trainer.log)

    for number, (directory, (point, fold)) in enumerate(runs.items(), 1):
        name = ", ".join(filter(None, (f"{number} of {len(runs)}", point.name, f"fold {fold}")))
        trainer.train(directory, configs[directory], fold, name, has_valid_scores[directory])
    return {point: [read_finished(trainer.locate(point, fold)) for fold in trainer.fold_indices] for point in points}


def _check_same_validation(configs: Mapping[Path, ResolvedConfig]) -> None:
    """Reject new runs of a grid search whose validation settings differ from those of the stored runs."""
    runs = list(map(StoredRun, configs))
    if all(run.is_run for run in runs):
        return
    for run in runs:
        if not run.is_run:
            continue
        validated_with = read_settings(run.path) | run.record.get(VALIDATED_WITH, {})
        for key in VALIDATION_KEYS:
            if validated_with[key] != configs[run.path].settings[key]:
                setting = quote_setting(key, validated_with[key])
                raise ConfigError(
                    f"{run} was validated with {setting}, and validation chooses among the "
                    f"points. Finish the grid with that setting, and change {key} afterwards."
                )


def _train_final(trainer: _FoldTrainer, point: GridPoint, folds: Sequence[FinishedRun]) -> FinalModel | None:
    """Train on all cases that are not held out, without validation: the last weights are kept.

    Without ``--final``, an earlier final model is reported if it is the one that would be trained now.
    """
    directory = trainer.out / FINAL
    is_requested = trainer.options.final
    if not is_requested and not StoredRun(directory).finished:
        return None
    final = _choose_epochs(folds, trainer.options.final_epochs)
    if not is_requested:
        stored_epochs = read_config_file(directory / StoredRun.CONFIG)["train.epochs"]
        if stored_epochs != final.epochs:
            final = FinalModel(FINAL, stored_epochs, "as --final-epochs said")
    requested_configs = {
        folds[0].directory: trainer.compose(point, "split.fold=0"),
        directory: trainer.compose(
            point, "train.patience=0", f"train.epochs={final.epochs}", *_list_fitted_overrides(folds)
        ),
    }
    try:
        # Changed defaults have already been logged for the folds.
        resolved = restore_original_defaults(requested_configs, lambda line: None)[directory]
        has_valid_scores = trainer.check(directory, resolved, None)
    except MedvidError as error:
        if is_requested:
            raise
        trainer.log(f"note     the final model is left out of the report: {error}")
        return None
    max_steps = resolved.config.train.max_steps
    if is_requested or not has_valid_scores:
        limit = "" if max_steps is None else f" or {counted(max_steps, 'step')}, whichever ends first"
        name = f"on all cases, for {counted(final.epochs, 'epoch')}{limit}"
        trainer.train(directory, resolved, None, name, has_valid_scores)
    log = StoredRun(directory).log
    epoch_by_step = {line["step"]: int(line["epoch"]) + 1 for line in log if line.get("kind") == "train"}
    if max_steps in epoch_by_step:
        return FinalModel(FINAL, epoch_by_step[max_steps], f"train.max_steps={max_steps} has ended it in this epoch")
    return final


def _choose_epochs(folds: Sequence[FinishedRun], requested_epochs: int | None) -> FinalModel:
    """Return the final model's number of epochs: the requested one, or else the folds' mean best epoch, rounded."""
    if requested_epochs is not None:
        return FinalModel(FINAL, requested_epochs, "as --final-epochs says")
    best_epochs = [run.best_epoch for run in folds if run.best_epoch is not None]
    if not best_epochs:
        return FinalModel(
            FINAL, int(folds[0].settings["train.epochs"]), "as in the folds, of which none has a best epoch"
        )
    missing = "" if len(best_epochs) == len(folds) else f"; {len(folds) - len(best_epochs)} fold(s) have none"
    reason = f"the mean of the best epochs of the folds ({', '.join(map(str, best_epochs))}{missing})"
    return FinalModel(FINAL, math.floor(statistics.fmean(best_epochs) + 0.5), reason)


def _list_fitted_overrides(folds: Sequence[FinishedRun]) -> list[str]:
    """Return overrides with the average of the values that the folds have fitted on their validation cases.

    The final model has no validation cases, so it cannot fit these values itself.
    """
    overrides = []
    motion_shares = [share for run in folds for share in run.record.get("motion_shares", ())]
    if motion_shares:
        overrides.append(f"train.motion_share={statistics.fmean(motion_shares):.2f}")
    video_shares = [run.record.get("video_shares", ()) for run in folds]
    if all(video_shares):
        means = (f"{statistics.fmean(fold_values):.2f}" for fold_values in zip(*video_shares, strict=True))
        overrides.append(f"train.video_shares=[{','.join(means)}]")
    for name in ("threshold", "level"):
        fitted_values = [run.info.lesions[name] for run in folds if run.info.lesions.get(name)]
        if fitted_values:
            overrides.append(f"train.lesion_{name}={statistics.median(fitted_values):g}")
    return overrides
