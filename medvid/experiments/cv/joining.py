"""Merge the folds of a cross-validation into one run, which can be scored and compared like any other run.

Every case is tested in exactly one fold, so the per-case tables (``rows``) of the folds are simply concatenated. Three
things need more than that: metrics that choose their best threshold must use one threshold for all folds, each fold
has its own normalisation of regression targets, and the ``record`` (a run's ``run.json``) must describe all folds.
"""

import functools
import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from medvid.evaluation.analysis.case_results import build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun, read_finished
from medvid.evaluation.best_threshold import BestOfCurve, at_best_thresholds
from medvid.evaluation.results import average_rows, get_metric_name, read_baselines
from medvid.runs.flaws import Flaw, read_flaws
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.method import summarise_method
from medvid.statistics.bootstrap import RESAMPLES
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.metrics import ScoredCase
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec


@dataclass(frozen=True)
class JoinedFolds(FinishedRun):
    """A run that was tested on the cases of all its ``folds``. Its record and settings are those of the first."""

    folds: Sequence[FinishedRun]

    @property
    def training_runs(self) -> Sequence[FinishedRun]:
        """The folds."""
        return self.folds

    @property
    def test_ids(self) -> list[str]:
        """The ids of the test cases of all folds."""
        return [case_id for run in self.folds for case_id in run.test_ids]

    @functools.cached_property
    def scored(self) -> Mapping[str, ScoredCase]:
        """The predictions of all folds other than masks, by case id."""
        return {case_id: case for run in self.folds for case_id, case in run.scored.items()}


def join_folds(folds: Sequence[FinishedRun], out: Path) -> JoinedFolds:
    """Join the runs of the folds, given in their order from 0. The row of each case gains the column ``fold``.

    Raises:
        DataError: a table of curves is missing or damaged.
    """
    first = folds[0]
    outputs = tuple(map(_average_output, zip(*(run.info.outputs for run in folds), strict=True)))
    rows = {case_id: {"fold": str(fold), **row} for fold, run in enumerate(folds) for case_id, row in run.rows.items()}
    for case_id, scores in _score_at_one_threshold(folds).items():
        rows[case_id] |= {name: "" if np.isnan(score) else repr(score) for name, score in scores.items()}
    return JoinedFolds(
        directory=out,
        record=_join_records(folds),
        settings=first.settings,
        splits={},
        info=replace(first.info, outputs=outputs),
        rows=rows,
        folds=folds,
    )


def _join_records(folds: Sequence[FinishedRun]) -> Mapping[str, Any]:
    """Return the record of the first fold, with the deviations from the published method of all folds merged."""
    record = folds[0].record
    methods = [run.record.get("method", {}) for run in folds]
    if not all("epochs" in fold_method for fold_method in methods):
        return record
    method = methods[0] | {"epochs": [epochs for fold_method in methods for epochs in fold_method["epochs"]]}
    for key in ("differences", "without_origins"):
        method[key] = _join_differences([fold_method.get(key, ()) for fold_method in methods])
    return {**record, "method": method, "model": record["model"] | {"variant": summarise_method(method)}}


def _join_differences(differences_by_fold: Sequence[Sequence[str]]) -> list[str]:
    """Return each deviation from the method once. If folds lack it, or have other numbers in it, name the folds.

    For example, ``[["no flips", "1 epoch"], ["no flips", "3 epochs"]]`` gives
    ``["no flips", "in fold 0, 1 epoch; in fold 1, 3 epochs"]``.
    """
    texts_by_pattern: dict[str, dict[int, str]] = {}
    for fold, differences in enumerate(differences_by_fold):
        for difference in differences:
            is_common = all(difference in others for others in differences_by_fold)
            pattern = difference if is_common else re.sub(r"[\d.]+|s\b", "", difference)  # without numbers and plurals
            texts_by_pattern.setdefault(pattern, {})[fold] = difference
    joined_differences = []
    for pattern, texts_by_fold in texts_by_pattern.items():
        applies_to_all_folds = pattern in texts_by_fold.values() and len(texts_by_fold) == len(differences_by_fold)
        joined_differences.append(pattern if applies_to_all_folds else _name_folds(texts_by_fold))
    return joined_differences


def _name_folds(texts: Mapping[int, str]) -> str:
    return "; ".join(f"in fold {fold}, {text}" for fold, text in texts.items())


def read_run_or_folds(directory: Path) -> FinishedRun:
    """Read a finished run or cross-validation. For a grid search, read the chosen point; never the final model.

    The record of a cross-validation has the pooled results, the mean baselines and the warnings of all its folds.

    Raises:
        MedvidError: it is neither, has not finished, or is damaged.
    """
    stored = StoredRun(directory)
    if stored.is_run or not stored.runs:
        return read_finished(directory)
    folds = [read_finished(run.path) for run in stored.runs]
    for key in SCORING_KEYS:
        if any(fold.settings[key] != folds[0].settings[key] for fold in folds):
            raise DataError(
                f"The folds of {directory} differ in {key}, as it was stopped while they were scored again. Repeat its "
                "command, which goes on from there."
            )
    return _join_with_results(folds, directory, {row["metric"]: row["value"] for row in stored.summary})


def replace_folds(joined: JoinedFolds, folds: Sequence[FinishedRun]) -> JoinedFolds:
    """Return a cross-validation from `read_run_or_folds` with re-evaluated folds, and new pooled results."""
    pooled = join_folds(folds, joined.directory)
    metrics = build_common_metrics([pooled, *folds])
    values = ModelScores(collect_case_results([pooled], metrics), metrics, pooled.metrics, RESAMPLES).estimate_values()
    return _join_with_results(folds, joined.directory, {name: value.value for name, value in values.items()})


def _join_with_results(folds: Sequence[FinishedRun], directory: Path, results: Mapping[str, float]) -> JoinedFolds:
    """Join the folds, and give the joined record these pooled results, the mean baselines and all folds' warnings."""
    joined = join_folds(folds, directory)
    baselines = [read_baselines(run.record) for run in folds]
    common = [name for name in baselines[0] if all(name in fold_baselines for fold_baselines in baselines)]
    record: dict[str, Any] = {
        **joined.record,
        "results": results,
        "baselines": {
            name: average_rows(name, [fold_baselines[name] for fold_baselines in baselines]).numbers for name in common
        },
        "flaws": {flaw: notes for run in folds for flaw, notes in read_flaws(run.record).items()},
    }
    record["flaws"].pop(Flaw.UNTESTED_CLASSES, None)  # a class that one fold lacks is tested in another
    return replace(joined, record=record)


def _average_output(outputs: Sequence[OutputSpec]) -> OutputSpec:
    """Return an output whose centre and scale, which each fold takes from its training cases, are means over folds.

    Some metrics need the centre to decide which values count as low.
    """
    center = tuple(map(statistics.fmean, zip(*(output.center for output in outputs), strict=True)))
    scale = tuple(map(statistics.fmean, zip(*(output.scale for output in outputs), strict=True)))
    return replace(outputs[0], center=center, scale=scale)


def _score_at_one_threshold(folds: Sequence[FinishedRun]) -> dict[str, dict[str, float]]:
    """Return each case's `BestOfCurve` metrics at the threshold that is best for the cases of all folds."""
    metrics = {metric.name: metric for metric in build_common_metrics(folds) if isinstance(metric, BestOfCurve)}
    if not metrics:
        return {}
    scores = {}
    curves = []
    for run in folds:
        curves_by_case = read_curves(run.tables.path)
        for case_id, row in run.rows.items():
            if case_id not in curves_by_case:
                curves_path = run.tables / StoredRun.CURVES
                raise DataError(f"{curves_path} lacks the case {case_id!r}. {run.stored.how_to_rescore}")
            scores[case_id] = {name: run.number(case_id, name) for name in row if get_metric_name(name) in metrics}
            curves.append(curves_by_case[case_id])
    return dict(zip(scores, at_best_thresholds(list(metrics.values()), list(scores.values()), curves), strict=True))


def read_curves(directory: Path) -> dict[str, dict[str, Floats]]:
    """Return the curves in ``curves.csv``, each of shape [N], by case id and name.

    Raises:
        DataError: the file is missing or damaged.
    """
    run = StoredRun(directory)
    curves: dict[str, dict[str, Floats]] = {}
    try:
        for line in run.table(run.CURVES):
            values = [float(cell) for name, cell in line.items() if name not in ("case_id", "curve") and cell]
            curves.setdefault(line["case_id"], {})[line["curve"]] = np.array(values)
    except (KeyError, TypeError, ValueError) as error:
        raise DataError(f"{run / run.CURVES} is damaged: {error}. {run.how_to_rescore}") from error
    return curves
