"""Train the *final model* of a cross-validation: one more run, on the cases of all folds, with the chosen settings.

This run has no validation cases. So it keeps its last weights, and takes from the folds what they have chosen on their
validation cases: the number of epochs, and fitted values such as thresholds.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.cv.folders import FINAL
from medvid.experiments.cv.grid import GridPoint
from medvid.experiments.cv.pooled import FinalModel
from medvid.experiments.cv.trainer import FoldTrainer
from medvid.experiments.resuming import restore_original_defaults
from medvid.formatting import counted
from medvid.settings.config_file import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.errors import MedvidError
from medvid_core.runs.stored import StoredRun


def train_final(trainer: FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun]) -> FinalModel:
    """Train or resume the final model with the hyperparameters of ``point``, whose folds are ``fold_runs``."""
    directory = trainer.out / FINAL
    planned = _choose_epochs(fold_runs, trainer.options.final_epochs)
    configs = _list_final_configs(trainer, point, fold_runs, planned.epochs)
    resolved = _restore_defaults_silently(configs)[directory]
    has_valid_scores = trainer.check_reusable(directory, resolved, fold=None)
    name = _name_final_run(planned.epochs, resolved.config.train.max_steps)
    trainer.train(directory, resolved, fold=None, name=name, has_valid_scores=has_valid_scores)
    return _correct_epochs(planned, directory, resolved.config.train.max_steps)


def reuse_final(trainer: FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun]) -> FinalModel | None:
    """Return the final model of an earlier call, if there is one and its settings and data still match; else None."""
    directory = trainer.out / FINAL
    if not StoredRun(directory).finished:
        return None
    planned = _choose_epochs(fold_runs, trainer.options.final_epochs)
    stored_epochs = read_config_file(directory / StoredRun.CONFIG)["train.epochs"]
    if stored_epochs != planned.epochs:
        planned = FinalModel(FINAL, stored_epochs, "as --final-epochs said")
    configs = _list_final_configs(trainer, point, fold_runs, planned.epochs)
    try:
        resolved = _restore_defaults_silently(configs)[directory]
        has_valid_scores = trainer.check_reusable(directory, resolved, fold=None)
    except MedvidError as error:
        trainer.log(f"note     The final model is excluded from the report. {error}")
        return None
    if not has_valid_scores:  # the run has finished, so it is only scored again
        name = _name_final_run(planned.epochs, resolved.config.train.max_steps)
        trainer.train(directory, resolved, fold=None, name=name, has_valid_scores=False)
    return _correct_epochs(planned, directory, resolved.config.train.max_steps)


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


def _list_final_configs(
    trainer: FoldTrainer, point: GridPoint, fold_runs: Sequence[FinishedRun], epochs: int
) -> dict[Path, ResolvedConfig]:
    """Return by folder the configs of the final model and of the first fold, whose stored defaults it must share."""
    first_fold_config = trainer.resolve_config(point, "split.fold=0")
    overrides = ["train.patience=0", f"train.epochs={epochs}", *_list_fitted_overrides(fold_runs)]
    return {fold_runs[0].directory: first_fold_config, trainer.out / FINAL: trainer.resolve_config(point, *overrides)}


def _list_fitted_overrides(fold_runs: Sequence[FinishedRun]) -> list[str]:
    """Return overrides with the average of the values that the folds have fitted on their validation cases.

    The final model has no validation cases, so it cannot fit these values itself.
    """
    overrides = []
    # The weight of the motion network in the prediction.
    motion_weights = [share for run in fold_runs for share in run.record.get("motion_shares", ())]
    if motion_weights:
        overrides.append(f"train.motion_share={statistics.fmean(motion_weights):.2f}")
    # For each regression output, the weight of the network's prediction against the baseline.
    video_weights = [run.record.get("video_shares", ()) for run in fold_runs]
    if all(video_weights):
        means = (f"{statistics.fmean(fold_values):.2f}" for fold_values in zip(*video_weights, strict=True))
        overrides.append(f"train.video_shares=[{','.join(means)}]")
    # The peak probabilities that a lesion, and each of its connected components, must reach.
    for name in ("threshold", "level"):
        fitted_values = [run.info.lesions[name] for run in fold_runs if run.info.lesions.get(name)]
        if fitted_values:
            overrides.append(f"train.lesion_{name}={statistics.median(fitted_values):g}")
    return overrides


def _restore_defaults_silently(configs: dict[Path, ResolvedConfig]) -> Mapping[Path, ResolvedConfig]:
    """Call `restore_original_defaults` without a log: changed defaults have already been logged for the folds."""
    return restore_original_defaults(configs, log=lambda line: None)


def _name_final_run(epochs: int, max_steps: int | None) -> str:
    limit = "" if max_steps is None else f" or {counted(max_steps, 'step')}, whichever ends first"
    return f"on all cases, for {counted(epochs, 'epoch')}{limit}"


def _correct_epochs(planned: FinalModel, directory: Path, max_steps: int | None) -> FinalModel:
    """Return the final model as planned or, if ``train.max_steps`` has ended its run, with the epoch it ended in."""
    training_log = StoredRun(directory).log
    epoch_by_step = {line["step"]: int(line["epoch"]) + 1 for line in training_log if line.get("kind") == "train"}
    has_reached_max_steps = max_steps in epoch_by_step
    if not has_reached_max_steps:
        return planned
    return FinalModel(FINAL, epoch_by_step[max_steps], f"train.max_steps={max_steps} has ended it in this epoch")
