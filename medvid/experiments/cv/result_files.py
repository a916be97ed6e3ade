"""The content of ``cv.csv`` and ``cv.json``.

*Pooled* results are computed once over the test cases of all folds. Of a `CrossValidation`, ``folds.rows`` has the
results of each trained fold, ``joined`` is these folds merged into one run, and ``division`` assigns the cases to
folds. A run's ``record`` is its ``run.json``.
"""

from dataclasses import asdict
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import read_baselines, read_row
from medvid.experiments.cv.confusions import Confusion
from medvid.experiments.cv.pooled import FOLD_BASELINES, CrossValidation, FoldResult
from medvid.experiments.cv.tables import list_warnings, locate_run, name_weights
from medvid.experiments.presentation import describe_data
from medvid.reports.result_tables import (
    flatten_values,
)
from medvid_core.tasks import task_of


def list_csv_lines(result: CrossValidation) -> list[dict[str, Any]]:
    """Return a line for each fold, then pooled, per patient, and mean and standard deviation over folds."""
    lines = []
    for fold in result.folds.rows:
        recorded = read_row(label="", scores=fold.run.record.get("results") or {})
        # The intervals are those of the cross-validation, and the values those that the fold's own run has stored.
        scores = flatten_values(fold) | {name: recorded[name].value for name in result.names}
        lines.append({"of": fold.label, **_describe_fold(result, fold.run), **scores})
    for row in (result.pooled, result.per_patient):
        if row.values:
            lines.append({"of": row.label, "cases": result.cases, "patients": result.patients, **flatten_values(row)})
    lines.append({"of": "mean over folds", **{name: result.over_folds[name].value for name in result.names}})
    lines.append({"of": "deviation over folds", **{name: result.over_folds[name].deviation for name in result.names}})
    return lines


def _describe_fold(result: CrossValidation, run: FinishedRun) -> dict[str, Any]:
    return {
        "run": locate_run(result, run),
        "cases": len(run.rows),
        "patients": run.patients,
        "best_epoch": run.best_epoch,
        "validation": run.best_validation_score,
    }


def serialise_cv(result: CrossValidation) -> dict[str, Any]:
    """Return the content of ``cv.json``."""
    joined = result.joined
    means = {name: result.over_folds[name] for name in result.names}
    return {
        "model": joined.info.name,
        "version": joined.info.version,
        "preset": joined.preset,
        "data": describe_data(joined) | {"held_out": len(result.division.held_out)},
        "outputs": list(map(asdict, result.outputs)),
        "folds": [{"fold": index, **_serialise_fold(result, fold)} for index, fold in enumerate(result.folds.rows)],
        "of": len(result.division.test),
        "imbalance": result.division.imbalance,
        "metrics": {name: result.is_higher_better(name) for name in result.names},
        "main": result.top_level_names,
        "pooled": result.pooled.to_dict(),
        "per_patient": result.per_patient.to_dict(),
        "runs": [locate_run(result, run) for run in joined.folds],
        "notes": list(map(str, result.notes)),
        "resamples": result.resamples,
        "grid": list(map(asdict, result.grid)),
        "chosen": result.chosen,
        "final": asdict(result.final) if result.final else None,
        "weights": name_weights(result),
        "measurements": list(map(asdict, result.measurements)),
        "shortcuts": list(map(asdict, result.shortcuts)),
        "rivals": [
            asdict(rival) | {"value": rival.value.to_dict(), "lead": rival.lead.to_dict()} for rival in result.rivals
        ],
        "variant": joined.variant,
        "method": joined.record.get("method", {}),
        "warnings": list_warnings(result),
        "over_folds": {name: {"mean": mean.value, "deviation": mean.deviation} for name, mean in means.items()},
        "classes": list(map(_serialise_confusion, result.confusions)),
    }


def _serialise_fold(result: CrossValidation, fold: FoldResult) -> dict[str, Any]:
    record = fold.run.record
    baselines = {name: row.numbers for name, row in read_baselines(record).items() if name in FOLD_BASELINES}
    return {
        **_describe_fold(result, fold.run),
        "values": record.get("results") or {},
        "intervals": fold.to_dict(),
        "constant": baselines.pop("constant", {}),
        "baselines": baselines,
        "live": record.get("live") or {},
    }


def _serialise_confusion(confusion: Confusion) -> dict[str, Any]:
    return {
        "output": confusion.output.name,
        "counted": confusion.unit,
        "classes": confusion.names,
        "positive": task_of(confusion.output).about_positive(confusion.output),
        "confusion": None if confusion.counts is None else confusion.counts.tolist(),
        "results": list(map(asdict, confusion.results)),
    }
