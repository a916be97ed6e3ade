"""Merge the folds of a cross-validation into one run, which can be scored and compared like any other run.

A `FinishedRun` is the folder of one training, read into memory. Its ``rows`` hold the scores of each test case as text,
and its ``record`` is its ``run.json``. Every case is tested in exactly one fold, so `join_folds` simply concatenates
the rows. Three things need more than that:

1. Each fold normalises regression targets in its own way. The normalisations are averaged.
2. Some metrics (`BestOfCurve`) are reported at their best threshold, which must be the same in all folds. For this,
   each run stores *curves*: the value of such a metric at every threshold, for each case.
3. The record lists how the training deviated from the published method. These lists are merged.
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
    folds_of_each_output = zip(*(run.info.outputs for run in folds), strict=True)
    outputs = tuple(map(_average_output, folds_of_each_output))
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
    all_describe_a_method = all("epochs" in fold_method for fold_method in methods)
    if not all_describe_a_method:
        return record
    method = methods[0] | {"epochs": [epochs for fold_method in methods for epochs in fold_method["epochs"]]}
    for key in ("differences", "without_origins"):  # the deviations with and without where each was set
        method[key] = _join_differences([fold_method.get(key, ()) for fold_method in methods])
    return {**record, "method": method, "model": record["model"] | {"variant": summarise_method(method)}}


def _join_differences(differences_by_fold: Sequence[Sequence[str]]) -> list[str]:
    """Return each deviation from the method once. If folds lack it, or have other numbers in it, name the folds.

    For example, ``[["no flips", "1 epoch"], ["no flips", "3 epochs"]]`` gives
    ``["no flips", "in fold 0, 1 epoch; in fold 1, 3 epochs"]``.
    """
    texts_by_pattern: dict[str, dict[int, str]] = {}  # {" epoch": {0: "1 epoch", 1: "3 epochs"}, …}
    for fold, differences in enumerate(differences_by_fold):
        for difference in differences:
            is_common = all(difference in others for others in differences_by_fold)
            pattern = difference if is_common else _remove_numbers_and_plurals(difference)
            texts_by_pattern.setdefault(pattern, {})[fold] = difference

    joined_differences = []
    for pattern, texts_by_fold in texts_by_pattern.items():
        is_verbatim = pattern in texts_by_fold.values()  # no number was removed from it
        is_in_every_fold = len(texts_by_fold) == len(differences_by_fold)
        joined_differences.append(pattern if is_verbatim and is_in_every_fold else _name_folds(texts_by_fold))
    return joined_differences


def _remove_numbers_and_plurals(text: str) -> str:
    """Return ``" epoch"`` for both ``"1 epoch"`` and ``"3 epochs"``."""
    return re.sub(r"[\d.]+|s\b", "", text)


def _name_folds(texts: Mapping[int, str]) -> str:
    return "; ".join(f"in fold {fold}, {text}" for fold, text in texts.items())


def read_run_or_folds(directory: Path) -> FinishedRun:
    """Read a finished run or cross-validation.

    Of a grid search, the folds with the chosen settings are read. A final model, trained on all folds, is never read.
    The record of a cross-validation has the pooled results, the mean baselines and the warnings of all its folds.

    Raises:
        MedvidError: it is neither, has not finished, or is damaged.
    """
    stored = StoredRun(directory)
    has_folds = not stored.is_run and bool(stored.runs)
    if not has_folds:
        return read_finished(directory)
    folds = [read_finished(run.path) for run in stored.runs]
    for key in SCORING_KEYS:
        if any(fold.settings[key] != folds[0].settings[key] for fold in folds):
            raise DataError(
                f"The folds of {directory} differ in {key}, as it was stopped while they were scored again. Repeat its "
                "command, which goes on from there."
            )
    pooled_results = {line["metric"]: line["value"] for line in stored.summary}
    return _join_with_results(folds, directory, pooled_results)


def replace_folds(joined: JoinedFolds, folds: Sequence[FinishedRun]) -> JoinedFolds:
    """Return a cross-validation from `read_run_or_folds` with re-evaluated folds, and new pooled results."""
    pooled = join_folds(folds, joined.directory)
    metrics = build_common_metrics([pooled, *folds])
    case_results = collect_case_results([pooled], metrics)
    scores = ModelScores(case_results, metrics, higher_is_better=pooled.metrics, resamples=RESAMPLES)
    pooled_results = {name: estimate.value for name, estimate in scores.estimate_values().items()}
    return _join_with_results(folds, joined.directory, pooled_results)


def _join_with_results(folds: Sequence[FinishedRun], directory: Path, results: Mapping[str, float]) -> JoinedFolds:
    """Join the folds, and give the joined record these pooled results, the mean baselines and all folds' warnings."""
    joined = join_folds(folds, directory)
    record = {**joined.record, "results": results, "baselines": _average_baselines(folds), "flaws": _join_flaws(folds)}
    return replace(joined, record=record)


def _average_baselines(folds: Sequence[FinishedRun]) -> dict[str, dict[str, float]]:
    """Return the mean scores of the baselines that every fold has, such as ``{"constant": {"dice": 0.62}}``."""
    baselines_by_fold = [read_baselines(run.record) for run in folds]
    mean_scores = {}
    for name in baselines_by_fold[0]:
        if all(name in baselines for baselines in baselines_by_fold):
            mean_scores[name] = average_rows(name, [baselines[name] for baselines in baselines_by_fold]).numbers
    return mean_scores


def _join_flaws(folds: Sequence[FinishedRun]) -> dict[str, list[str]]:
    """Return the warnings of all folds, such as those of data leakage, by their kind (`Flaw`)."""
    flaws = {flaw: notes for run in folds for flaw, notes in read_flaws(run.record).items()}
    flaws.pop(Flaw.UNTESTED_CLASSES, None)  # a class that one fold lacks is tested in another
    return flaws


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
    scores_by_case = {}
    curves = []
    for run in folds:
        curves_by_case = read_curves(run.tables.path)
        for case_id, row in run.rows.items():
            if case_id not in curves_by_case:
                curves_path = run.tables / StoredRun.CURVES
                raise DataError(f"{curves_path} lacks the case {case_id!r}. {run.stored.how_to_rescore}")
            columns = [name for name in row if get_metric_name(name) in metrics]
            scores_by_case[case_id] = {name: run.number(case_id, name) for name in columns}
            curves.append(curves_by_case[case_id])
    new_scores = at_best_thresholds(list(metrics.values()), list(scores_by_case.values()), curves)
    return dict(zip(scores_by_case, new_scores, strict=True))


def read_curves(directory: Path) -> dict[str, dict[str, Floats]]:
    """Return the curves in ``curves.csv``, each of shape [N], by case id and name.

    A line of the file has the cells ``case_id`` and ``curve`` (the name), and then one for each of the N thresholds.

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
