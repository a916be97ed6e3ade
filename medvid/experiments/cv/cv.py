"""Cross-validation: train on all folds but one, test on that one, and combine the results.

Every fold is an ordinary run. Its checkpoint is chosen on validation cases taken from the other folds, never on the
cases it is tested on; if several settings are tried, they are chosen on those validation cases too.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.evaluation.analysis.finished import FinishedRun, read_finished, read_settings
from medvid.evaluation.staleness import Inputs, check_result, check_video_files
from medvid.experiments.continuing import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.cv.folds import Divided, agree_on_folds, require_test_result
from medvid.experiments.cv.grid import Point, choose_point, score_point
from medvid.experiments.cv.options import CvOptions, Search, settle_search, usual_folder
from medvid.experiments.cv.page import say_result, write_cv
from medvid.experiments.cv.pooled import CrossValidation, Final, pool
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.train_many import Say, say_reused, train_or_resume
from medvid.formatting import counted
from medvid.runs.experiment import group_runs
from medvid.runs.records import VALIDATED_WITH, require_resumable
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.explanation import explain_settings
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import as_word, quoted_setting, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserved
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
"""The settings that decide which cases the data hold, and under which names. The stored folds list these names."""


@dataclass(frozen=True)
class _Job:
    """What all runs of a cross-validation share."""

    search: Search
    options: CvOptions
    out: Path
    divided: Divided
    say: Say

    @property
    def fold_numbers(self) -> range:
        """The folds to train."""
        return range(len(self.divided.folds.test))[: self.options.max_folds]

    def locate(self, point: Point, fold: int) -> Path:
        """Return the folder of a fold's run."""
        return (self.out / "grid" / point.name if point.name else self.out) / f"fold{fold}"

    def compose(self, point: Point, *words: str) -> ResolvedConfig:
        """Return the configuration of a run on these folds."""
        return self.search.compose(point, *words, as_word("split.file", str(StoredRun(self.out).folds_file.resolve())))

    def check(self, directory: Path, composed: ResolvedConfig, fold: int | None) -> bool:
        """Return `check_result` of the run of a fold, or with None, of the final model."""
        splits = self.divided.folds.ids(fold)
        inputs = list_inputs(directory, composed, self.search.settled, self.divided.data, splits)
        is_ranked = len(self.search.points) > 1 and fold is not None
        scores_hold = check_result(directory, replace(inputs, is_ranked=is_ranked))
        require_test_result(directory, self.divided, fold)
        return scores_hold

    def check_cases(self, directory: Path, fold: int | None) -> None:
        """Refuse a run that has other cases than its fold, or no result for them."""
        check_result(directory, Inputs(data=self.divided.data, splits=self.divided.folds.ids(fold)))
        require_test_result(directory, self.divided, fold)

    def train(self, directory: Path, composed: ResolvedConfig, fold: int | None, name: str, scores_hold: bool) -> None:
        """Do what `train_or_resume` does. DataError: none of the run's test cases could be scored."""
        train_or_resume(directory, composed, self.search.settled, name, self.say, scores_hold)
        create_accelerator().wait_for_everyone()  # the record is written by the main process
        self.check_cases(directory, fold)  # the files may have changed while earlier folds were trained


def cross_validate(request: TrainingRequest, options: CvOptions) -> Path:
    """Train and test on every fold, or resume where that was stopped; write the results, and return their folder.

    Settings with several values, such as ``optimizer.lr=1e-3,1e-4``, are searched over.

    Raises:
        ConfigError: settings that cannot be used, or existing runs with different settings. DataError: the cases cannot
            be divided, or the file of folds does not divide them.
    """
    search = settle_search(request, options)
    configs = [search.compose(point) for point in search.points]
    check_split(configs[0])
    _check_poolings({composed.config.study.pool for composed in configs}, options.final)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    folder = request.out or usual_folder(configs[0].model.name, configs[0].dataset.name)
    with reserved(accelerator, folder) as out, group_runs(out):
        if found := train_and_pool(search, options, out, progress):
            say_result(progress, found, out)
            track_result(configs[0].config.train.trackers, out, found.pooled, [found.joined])
    return out


def train_and_pool(search: Search, options: CvOptions, out: Path, progress: Progress) -> CrossValidation | None:
    """Train the folds that a reserved folder lacks, and write the results. Only the main process returns them."""
    first = search.points[0]
    as_begun = search.compose(first, *_recall_reading(out, search.compose(first)))
    divided = agree_on_folds(out, replace(as_begun, weights_file=search.settled.weights), options.folds, progress)
    job = _Job(search, options, out, divided, progress.say)
    runs = _train_folds(job)
    grid = {point: score_point(point, runs[point]) for point in search.points}
    chosen = choose_point(grid)
    if len(grid) > 1:
        progress.say(f"chosen   {chosen.name}: validation {grid[chosen].metric} {grid[chosen].validation:.4f}")
    final = _train_final(job, chosen, runs[chosen])
    if not create_accelerator().is_main_process:
        return None
    progress.say("pooling  the test cases of all folds")
    found = pool(runs[chosen], divided, out, options.resamples)
    found = replace(found, grid=list(grid.values()) if len(grid) > 1 else [], chosen=chosen.name, final=final)
    write_cv(found)
    return found


def explain(request: TrainingRequest, options: CvOptions) -> str:
    """Return every setting with its origin, one per line; for a grid, those of each point under its name."""
    search = settle_search(request, options)
    headings = {point: f"# {point.name}\n" if point.name else "" for point in search.points}
    return "\n".join(heading + explain_settings(search.compose(point)) for point, heading in headings.items())


def check_split(composed: ResolvedConfig) -> None:
    """Refuse settings of the split that would be ignored."""
    if composed.origins.get("split.test") == COMMAND_LINE:
        raise ConfigError(
            "split.test has no meaning here: every fold is the test part once. Say how many with --folds."
        )
    if composed.config.split.fold is not None:
        raise ConfigError("split.fold has no meaning here: every fold is tested once. Leave it out.")


def _check_poolings(poolings: set[str], has_final: bool) -> None:
    """Refuse a pooling that is fitted on validation cases where these must choose it, or where there are none."""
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


def _recall_reading(out: Path, composed: ResolvedConfig) -> list[str]:
    """Return, as words, the `_READING_KEYS` of the runs in a folder. DataError: they are too old to be joined."""
    runs = [require_resumable(run) for run in StoredRun.find(out)]
    stored = read_config_file(runs[-1] / StoredRun.CONFIG) if runs else {}
    return [as_word(key, stored[key]) for key in _READING_KEYS if key in stored and key in composed.settings]


def _train_folds(job: _Job) -> dict[Point, list[FinishedRun]]:
    """Train every point on every fold. Whatever must be refused is refused before the first run starts."""
    points = job.search.points
    if len(points) > 1 and not all(job.divided.folds.val[fold] for fold in job.fold_numbers):
        raise ConfigError(
            "Settings are chosen by validation cases, and a fold has none. Give it some (a larger split.val, in "
            "another --out), or give one value each."
        )
    runs = {job.locate(point, fold): (point, fold) for point in points for fold in job.fold_numbers}
    asked = {directory: job.compose(point, f"split.fold={fold}") for directory, (point, fold) in runs.items()}
    configs = add_metrics(restore_original_defaults(asked, job.say), job.search.further_metrics)
    if len(points) > 1:
        _check_validated_alike(configs)
    scores_hold = {}
    for directory, (_, fold) in runs.items():
        if configs[directory].config.train.batch_size == "auto":
            raise ConfigError("train.batch_size=auto would train each fold with another size. Give a number.")
        scores_hold[directory] = job.check(directory, configs[directory], fold)
        if fold == job.fold_numbers[-1]:
            check_data(configs[directory])
    if job.options.final:
        job.check_cases(job.out / FINAL, None)
        check_data(job.compose(points[0]))
    check_video_files(job.out, job.divided.data.index.cases)
    say_reused(scores_hold, job.say)

    for number, (directory, (point, fold)) in enumerate(runs.items(), 1):
        name = ", ".join(filter(None, (f"{number} of {len(runs)}", point.name, f"fold {fold}")))
        job.train(directory, configs[directory], fold, name, scores_hold[directory])
    return {point: [read_finished(job.locate(point, fold)) for fold in job.fold_numbers] for point in points}


def _check_validated_alike(configs: Mapping[Path, ResolvedConfig]) -> None:
    """Refuse to train further runs of a grid whose validation could not be compared with that of the stored ones."""
    runs = list(map(StoredRun, configs))
    if all(run.is_run for run in runs):
        return
    for run in (run for run in runs if run.is_run):
        validated_with = read_settings(run.path) | run.record.get(VALIDATED_WITH, {})
        for key in VALIDATION_KEYS:
            if validated_with[key] != configs[run.path].settings[key]:
                setting = quoted_setting(key, validated_with[key])
                raise ConfigError(
                    f"{run} was validated with {setting}, and validation chooses among the "
                    f"points. Finish the grid with that setting, and change {key} afterwards."
                )


def _train_final(job: _Job, point: Point, folds: Sequence[FinishedRun]) -> Final | None:
    """Train on all cases that are not held out, without validation: the last weights are kept.

    Without ``--final``, an earlier final model is reported if it is the one that would be trained now.
    """
    directory = job.out / FINAL
    is_wanted = job.options.final
    if not is_wanted and not StoredRun(directory).finished:
        return None
    final = _choose_epochs(folds, job.options.final_epochs)
    if not is_wanted and (epochs := read_config_file(directory / StoredRun.CONFIG)["train.epochs"]) != final.epochs:
        final = Final(FINAL, epochs, "as --final-epochs said")
    asked = {
        folds[0].directory: job.compose(point, "split.fold=0"),
        directory: job.compose(point, "train.patience=0", f"train.epochs={final.epochs}", *_carry_fitted(folds)),
    }
    try:
        composed = restore_original_defaults(asked, lambda line: None)[directory]  # the folds have said it
        scores_hold = job.check(directory, composed, None)
    except MedvidError as error:
        if is_wanted:
            raise
        job.say(f"note     the final model is left out of the report: {error}")
        return None
    most_steps = composed.config.train.max_steps
    if is_wanted or not scores_hold:
        limit = "" if most_steps is None else f" or {counted(most_steps, 'step')}, whichever ends first"
        name = f"on all cases, for {counted(final.epochs, 'epoch')}{limit}"
        job.train(directory, composed, None, name, scores_hold)
    epochs = {line["step"]: int(line["epoch"]) + 1 for line in StoredRun(directory).log if line.get("kind") == "train"}
    if most_steps in epochs:
        return Final(FINAL, epochs[most_steps], f"train.max_steps={most_steps} has ended it in this epoch")
    return final


def _choose_epochs(folds: Sequence[FinishedRun], wanted: int | None) -> Final:
    if wanted is not None:
        return Final(FINAL, wanted, "as --final-epochs says")
    best = [run.best_epoch for run in folds if run.best_epoch is not None]
    if not best:
        return Final(FINAL, int(folds[0].settings["train.epochs"]), "as in the folds, of which none has a best epoch")
    missing = "" if len(best) == len(folds) else f"; {len(folds) - len(best)} fold(s) have none"
    reason = f"the mean of the best epochs of the folds ({', '.join(map(str, best))}{missing})"
    return Final(FINAL, math.floor(statistics.fmean(best) + 0.5), reason)


def _carry_fitted(folds: Sequence[FinishedRun]) -> list[str]:
    """Return, as words, what the folds have fitted on their validation cases: the final model has none."""
    words = []
    if motion_shares := [share for run in folds for share in run.record.get("motion_shares", ())]:
        words.append(f"train.motion_share={statistics.fmean(motion_shares):.2f}")
    if all(video_shares := [run.record.get("video_shares", ()) for run in folds]):
        means = (f"{statistics.fmean(each):.2f}" for each in zip(*video_shares, strict=True))
        words.append(f"train.video_shares=[{','.join(means)}]")
    for name in ("threshold", "level"):
        if fitted := [value for run in folds if (value := run.info.lesions.get(name))]:
            words.append(f"train.lesion_{name}={statistics.median(fitted):g}")
    return words
