"""The ``evaluate`` command, for a run, a model file or a cross-validation.

On its original data, a cross-validation is scored fold by fold, and the folds are pooled. On any other cases, it is
scored as one model: the ensemble of its folds.

While an evaluation runs, its folder holds a *row cache* with the results of the cases scored so far, from which a
stopped evaluation resumes. The cache is removed at the end, so its presence also marks the evaluation as unfinished.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.breakdown import Breakdown, analyse_subgroups
from medvid.evaluation.analysis.finished import FinishedRun, read_finished
from medvid.evaluation.cache import FOLDER as ROW_CACHE_FOLDER
from medvid.evaluation.cache import remove_row_cache
from medvid.evaluation.config import check_settings
from medvid.evaluation.evaluator import score_model
from medvid.evaluation.evaluator.output import find_free_folder, require_free
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.selection import NoUnseenCasesError
from medvid.evaluation.staleness.inputs import CurrentData
from medvid.experiments.cv.folds import FoldedData
from medvid.experiments.cv.page import log_cv_result, write_cv
from medvid.experiments.cv.pooled import pool_folds
from medvid.reports.breakdown import describe_multiple_comparisons, format_breakdown, write_breakdowns
from medvid.reports.show import show_scored
from medvid.statistics.bootstrap import RESAMPLES
from medvid.system.console import open_console
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main, reserve_folder
from medvid.system.progress import Progress
from medvid.system.reuse import cache_indexing
from medvid_core.data.cases import Case, Index
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.models.build import get_model_info
from medvid_core.remarks import make_remarks
from medvid_core.runs.stored import StoredRun


@dataclass(frozen=True)
class EvaluationRequest:
    """The options of ``evaluate``. The fields are the arguments of `score_model`.

    Attributes:
        run_or_file: the folder of a run or cross-validation, or a model file.
        data: the name or path of a data set; None for the data of the run.
        split: the split to score; None for the default.
        out: the folder of the result; None for a folder inside the run.
        settings: ``key=value`` overrides of the evaluation settings.
        by: metadata columns by whose values the result is broken down into subgroups.
        numbered: whether the default folder gets a number if it is taken.
        precision: ``float32`` or ``bf16``.
    """

    run_or_file: Path
    data: str | None
    split: str | None
    out: Path | None
    settings: Sequence[str]
    by: Sequence[str] = ()
    numbered: bool = False
    precision: str = "float32"


@dataclass(frozen=True)
class _ScoredFold:
    """The fields of a fold's `Scored` that pooling needs. `Scored` holds the network, which must not stay in memory.

    Attributes:
        run: the fold's run, with the new scores.
        index: the data set as it was read.
        cases: the fold's test cases.
        rows: the result of each of these cases.
        columns: for each metadata column in ``--by``, its value in each row.
        mapping_notes: notes on how ``evaluate.map`` has mapped the classes.
    """

    run: FinishedRun
    index: Index
    cases: Sequence[Case]
    rows: Sequence[CaseRow]
    columns: dict[str, Sequence[str]]
    mapping_notes: Sequence[str]


@open_console("evaluate")
def evaluate_stored(request: EvaluationRequest) -> Path:
    """Score a run, a model file or a cross-validation, and return the folder of the result. Errors: `score_model`."""
    stored = StoredRun(request.run_or_file)
    if not _can_evaluate_folds(stored, request.split):
        return _evaluate_as_one_model(request)
    if request.data is not None:
        try:
            return _evaluate_as_one_model(request)
        except NoUnseenCasesError:
            pass  # the given data are those of the cross-validation itself
    return _evaluate_folds(stored, request)


def _can_evaluate_folds(stored: StoredRun, split: str | None) -> bool:
    """Return whether this is a cross-validation whose folds hold the requested cases as their test cases."""
    is_cross_validation = bool(stored.runs)
    if not is_cross_validation or split not in (None, "test"):
        return False
    # If the data set defines a test set, that is in no fold, and the ensemble of the folds is tested on it.
    return not Folds.read(stored.folds_file).held_out


def _evaluate_as_one_model(request: EvaluationRequest) -> Path:
    return score_model(**vars(request), show=show_scored).folder


def _evaluate_folds(cv: StoredRun, request: EvaluationRequest) -> Path:
    """Write an evaluation of each fold on its own test cases, and the files of a cross-validation for all of them."""
    check_settings(request.settings)
    runs = [read_finished(run.path) for run in cv.runs]
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    default_folder = cv / ("evaluation-folds-bf16" if request.precision == "bf16" else "evaluation-folds")
    folder = request.out or default_folder
    if request.numbered and not request.out:
        folder = broadcast_from_main(accelerator, lambda: find_free_folder(default_folder))
    with reserve_folder(accelerator, folder, check=require_free) as out, cache_indexing():
        broadcast_from_main(accelerator, lambda: _mark_unfinished(out))
        folds = []
        try:
            for fold_index, run in enumerate(runs):
                progress.say(f"fold     {fold_index + 1} of {len(runs)}: {run.directory}")
                folds.append(_score_fold(run, out / f"fold{fold_index}", request))
        finally:
            if accelerator.is_main_process and not any(out.glob("fold*")):  # it failed before anything was scored
                remove_row_cache(out)
        if accelerator.is_main_process:
            _write_pooled(cv, folds, out, progress)
            for finished_folder in (out, *(fold.run.tables.path for fold in folds)):
                remove_row_cache(finished_folder)
        accelerator.wait_for_everyone()
    return out


def _mark_unfinished(out: Path) -> None:
    """Mark the evaluation as unfinished, by creating its row caches and deleting the summaries of the folds."""
    (out / ROW_CACHE_FOLDER).mkdir(exist_ok=True)
    for fold in out.glob("fold*/"):
        (fold / ROW_CACHE_FOLDER).mkdir(exist_ok=True)
        for summary in list(fold.rglob(StoredRun.SUMMARY)):
            summary.unlink()


def _score_fold(run: FinishedRun, out: Path, request: EvaluationRequest) -> _ScoredFold:
    """Score the model of one fold on its own test cases, and write that evaluation to ``out``."""
    fold_request = replace(request, run_or_file=run.directory, split="test", out=out)
    scored = score_model(**vars(fold_request), show=show_scored, is_step=True)
    create_accelerator().wait_for_everyone()  # the main process writes the tables
    evaluated_run = run.with_scores(out)
    info = replace(evaluated_run.info, pooling=get_model_info(scored.model).pooling)
    assert scored.index is not None
    class_mapping = scored.scorer.class_mapping
    return _ScoredFold(
        run=replace(evaluated_run, info=info),
        index=scored.index,
        cases=scored.cases,
        rows=scored.rows,
        columns=dict(scored.columns),
        mapping_notes=class_mapping.record()["said"] if class_mapping else [],
    )


def _write_pooled(cv: StoredRun, folds: Sequence[_ScoredFold], out: Path, progress: Progress) -> None:
    """Pool the evaluated folds, write the files of a cross-validation to ``out``, and log the result."""
    progress.say("pooling  the test cases of all folds")
    runs = [fold.run for fold in folds]
    videos = tuple(video for fold in folds for case in fold.cases for video in case.videos)
    data = CurrentData(replace(folds[0].index, cases=videos), runs[0].info.outputs)
    cv_data = FoldedData(Folds.read(cv.folds_file), data=data)
    pooled = pool_folds(runs, cv_data, out, RESAMPLES, original_index=folds[0].index)
    breakdowns = [_break_down_folds(column, folds, pooled.joined) for column in folds[0].columns]
    mapping_notes = dict.fromkeys(note for fold in folds for note in fold.mapping_notes)
    notes = [
        *make_remarks("note", list(mapping_notes)),
        *pooled.notes,
        *make_remarks("note", describe_multiple_comparisons(breakdowns)),
    ]
    pooled = replace(pooled, breakdowns=breakdowns, notes=notes)
    write_breakdowns(out, breakdowns)
    write_cv(pooled)
    for breakdown in breakdowns:
        progress.say("\n".join(["", *format_breakdown(breakdown)]), stdout=True)
    log_cv_result(progress, pooled, cv.path)


def _break_down_folds(column: str, folds: Sequence[_ScoredFold], joined: FinishedRun) -> Breakdown:
    """Return the pooled result for each subgroup of cases that share a value in a metadata column."""
    values = [value for fold in folds for value in fold.columns[column]]
    rows = [row for fold in folds for row in fold.rows]
    metrics = build_metrics(list(joined.metrics), joined.info.outputs)
    return analyse_subgroups(column, values, rows, metrics, joined.metrics)
