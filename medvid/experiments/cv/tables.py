"""The tables of a cross-validation, as they are shown and as ``cv.csv`` and ``cv.json`` store them."""

import math
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.shortcuts.find import shortcut_warnings
from medvid.evaluation.analysis.withheld import withheld_warnings
from medvid.evaluation.decisions import ClassResult
from medvid.evaluation.results import read_baselines, read_row
from medvid.experiments.cv.pooled import FOLD_BASELINES, Confusion, CrossValidation, Fold
from medvid.experiments.showing import describe_data
from medvid.formatting import UNDEFINED, in_brackets, metric_name, number, with_deviation
from medvid.prediction.loading import combine_initial_weights
from medvid.reports.breakdown import tabulate_breakdown
from medvid.reports.measurements import measurement_tables, measurement_warnings
from medvid.reports.render.tables import Table
from medvid.reports.result_tables import (
    describe_cases,
    describe_doubts,
    flatten_values,
    name_with_arrow,
    tabulate_metrics,
    tabulate_rows,
)
from medvid.runs.records import read_validation_metric
from medvid.runs.weights import initial_weights
from medvid.statistics.intervals import deviation
from medvid_core.tasks import task_of


def list_warnings(found: CrossValidation) -> list[str]:
    """Return where the result may deceive."""
    return [
        *shortcut_warnings(found.shortcuts),
        *withheld_warnings(found.joined.rows.values()),
        *measurement_warnings(found.measurements),
    ]


def name_weights(found: CrossValidation) -> str:
    """Return the name of the weights that the folds started from."""
    starts = [initial_weights(run.info.weights, run.record) for run in found.joined.folds]
    return str(combine_initial_weights(starts)["name"])


def locate_run(found: CrossValidation, run: FinishedRun) -> str:
    """Return the folder of a fold's run or evaluation, within that of the cross-validation."""
    return run.tables.path.relative_to(found.joined.directory).as_posix()


def list_result_tables(found: CrossValidation) -> list[Table]:
    """Return the tables of the pooled result."""
    lead = (
        f"{describe_cases(found)}, each predicted by the model of the fold that had not seen it. Pooled: one value for "
        "all these cases together, in brackets its 95 % interval over patients, which does not include the effect of "
        "training again."
    )
    if found.per_patient.values:
        lead += " Per patient: the mean probability, number or value of a patient's cases; every patient counts once."
    lead = " ".join(filter(None, [lead, *(task_of(output).about_positive(output) for output in found.outputs)]))
    doubts = describe_doubts([row.values for row in found.rows], found.main)
    rivals = [_tabulate_rivals(found)] if found.rivals else []
    return [
        tabulate_metrics(found, found.main, "Results", lead, doubts),
        *rivals,
        *measurement_tables(found.measurements),
    ]


def list_detail_tables(found: CrossValidation) -> list[Table]:
    """Return the tables of classes, folds, the grid, the final model and the parts of the metrics."""
    tables = [_tabulate_classes(confusion) for confusion in found.confusions]
    tables += map(tabulate_breakdown, found.breakdowns)
    tables.append(_tabulate_folds(found))
    if found.grid:
        tables.append(_tabulate_grid(found))
    if final := found.final:
        lead = (
            "Trained on the cases of all folds, without validation; the last weights are kept. It has no result of its "
            "own."
        )
        row = [final.run, str(final.epochs), final.reason]
        tables.append(Table("Final model", ["run", "epochs", "why so many"], [row], lead))
    if parts := [name for name in found.names if name not in found.main and not found.is_redundant(name)]:
        tables.append(tabulate_metrics(found, parts, "Parts of the metrics", "By class, number or threshold."))
    return tables


def describe_unbeaten_rivals(found: CrossValidation) -> str:
    """Say which columns the model is not shown to beat; empty if there are none."""
    unbeaten = [
        f"'{rival.column}'" for rival in found.rivals if not rival.is_beaten(found.is_higher_better(rival.metric))
    ]
    return f"These data do not show that the model is better than {' or '.join(unbeaten)} alone." if unbeaten else ""


def _tabulate_rivals(found: CrossValidation) -> Table:
    rows = [
        [
            rival.column,
            name_with_arrow(found, rival.metric),
            in_brackets(rival.value.value, rival.value.low, rival.value.high),
            number(found.pooled[rival.metric].value),
            in_brackets(rival.lead.value, rival.lead.low, rival.lead.high),
        ]
        for rival in found.rivals
    ]
    head = ["column", "metric", "column alone", "model", "model minus column"]
    lead = "A column predicts each fold's test cases from the other cases. Pooled, with 95 % intervals over patients."
    return Table("Baselines that never see the video", head, rows, lead, describe_unbeaten_rivals(found))


def _tabulate_classes(confusion: Confusion) -> Table:
    columns: dict[str, Callable[[ClassResult], str]] = {
        "class": lambda result: result.name,
        "frames that contain it": lambda result: f"{result.frames:,}",
        f"true {confusion.unit}": lambda result: f"{result.count:,}",
        "precision": lambda result: number(result.precision),
        "recall": lambda result: number(result.recall),
        "specificity": lambda result: number(result.specificity),
        "F1": lambda result: number(result.f1),
        "AUROC": lambda result: number(result.auroc),
    }
    if all(math.isnan(result.auroc) for result in confusion.results):
        del columns["AUROC"]
    lead = "Pooled over folds; in each row the named class is positive."
    if confusion.unit == "pixels":
        lead += " All annotated pixels of all cases together: F1 is then the Dice of the whole data set."
    else:
        del columns["frames that contain it"]
    rows = [[format_cell(result) for format_cell in columns.values()] for result in confusion.results]
    return Table(f"Classes of {confusion.output.name}, {confusion.unit}", list(columns), rows, lead)


def _tabulate_folds(found: CrossValidation) -> Table:
    columns: dict[str, Callable[[Fold], str]] = {
        "test cases": lambda fold: str(len(fold.run.rows)),
        "patients": lambda fold: str(fold.run.patients),
        "best epoch": lambda fold: str(fold.run.best_epoch or UNDEFINED),
        "validation": lambda fold: number(fold.run.best_validation),
    }
    lead = "Test cases of each fold, in brackets the 95 % interval over its patients, which is rough if they are few. "
    if any(fold.run.best_epoch for fold in found.folds.rows):
        chooser = read_validation_metric(found.joined.record)
        lead += (
            f"The epoch was chosen by {metric_name(chooser)} on validation cases taken from the other "
            "folds; it is shown next to the epoch and is not a result."
        )
    else:
        lead += "In no fold did validation cases choose an epoch."
    imbalance = found.division.imbalance
    after = "" if math.isnan(imbalance) else f"Imbalance of the folds: {number(imbalance)} (0: all alike)."
    return tabulate_rows(found.folds, found.main, "Folds", "fold", columns, lead, after)


def _tabulate_grid(found: CrossValidation) -> Table:
    metric = metric_name(found.grid[0].metric)
    rows = [
        [
            " ".join(point.settings) + (" (chosen)" if point.name == found.chosen else ""),
            with_deviation(point.validation, deviation(point.of_folds)),
            *map(number, point.of_folds),
        ]
        for point in found.grid
    ]
    lead = (
        f"The chosen point has the {'highest' if found.grid[0].higher_is_better else 'lowest'} mean over folds of "
        f"{metric} on the validation cases (± SD). The test cases of the folds had no part in the choice; the results "
        "above are those of the chosen point on these test cases."
    )
    after = (
        "The validation cases of one fold are test cases of another, so a choice among very many points may "
        "still fit these data somewhat too well; a held-out test set, or other data, avoids that."
    )
    head = ["settings", f"validation {metric}, mean", *(fold.label for fold in found.folds.rows)]
    return Table("Grid", head, rows, lead, after)


def list_csv_lines(found: CrossValidation) -> list[dict[str, Any]]:
    """Return a line for each fold, then pooled, per patient, and mean and standard deviation over folds."""
    lines = []
    for fold in found.folds.rows:
        recorded = read_row("", fold.run.record.get("results") or {})
        scores = flatten_values(fold) | {name: recorded[name].value for name in found.names}
        lines.append({"of": fold.label, **_describe_fold(found, fold.run), **scores})
    for row in (found.pooled, found.per_patient):
        if row.values:
            lines.append({"of": row.label, "cases": found.cases, "patients": found.patients, **flatten_values(row)})
    lines.append({"of": "mean over folds", **{name: found.over_folds[name].value for name in found.names}})
    lines.append({"of": "deviation over folds", **{name: found.over_folds[name].deviation for name in found.names}})
    return lines


def _describe_fold(found: CrossValidation, run: FinishedRun) -> dict[str, Any]:
    return {
        "run": locate_run(found, run),
        "cases": len(run.rows),
        "patients": run.patients,
        "best_epoch": run.best_epoch,
        "validation": run.best_validation,
    }


def as_data(found: CrossValidation) -> dict[str, Any]:
    """Return the content of ``cv.json``."""
    joined = found.joined
    means = {name: found.over_folds[name] for name in found.names}
    return {
        "model": joined.info.name,
        "version": joined.info.version,
        "preset": joined.preset,
        "data": describe_data(joined) | {"held_out": len(found.division.held_out)},
        "outputs": list(map(asdict, found.outputs)),
        "folds": [{"fold": number, **_store_fold(found, fold)} for number, fold in enumerate(found.folds.rows)],
        "of": len(found.division.test),
        "imbalance": found.division.imbalance,
        "metrics": {name: found.is_higher_better(name) for name in found.names},
        "main": found.main,
        "pooled": found.pooled.to_dict(),
        "per_patient": found.per_patient.to_dict(),
        "runs": [locate_run(found, run) for run in joined.folds],
        "notes": list(map(str, found.notes)),
        "resamples": found.resamples,
        "grid": list(map(asdict, found.grid)),
        "chosen": found.chosen,
        "final": asdict(found.final) if found.final else None,
        "weights": name_weights(found),
        "measurements": list(map(asdict, found.measurements)),
        "shortcuts": list(map(asdict, found.shortcuts)),
        "rivals": [
            asdict(each) | {"value": each.value.to_dict(), "lead": each.lead.to_dict()} for each in found.rivals
        ],
        "variant": joined.variant,
        "method": joined.record.get("method", {}),
        "warnings": list_warnings(found),
        "over_folds": {name: {"mean": mean.value, "deviation": mean.deviation} for name, mean in means.items()},
        "classes": list(map(_store_confusion, found.confusions)),
    }


def _store_fold(found: CrossValidation, fold: Fold) -> dict[str, Any]:
    record = fold.run.record
    baselines = {name: row.numbers for name, row in read_baselines(record).items() if name in FOLD_BASELINES}
    return {
        **_describe_fold(found, fold.run),
        "values": record.get("results") or {},
        "intervals": fold.to_dict(),
        "constant": baselines.pop("constant", {}),
        "baselines": baselines,
        "live": record.get("live") or {},
    }


def _store_confusion(confusion: Confusion) -> dict[str, Any]:
    return {
        "output": confusion.output.name,
        "counted": confusion.unit,
        "classes": confusion.names,
        "positive": task_of(confusion.output).about_positive(confusion.output),
        "confusion": None if confusion.counts is None else confusion.counts.tolist(),
        "results": list(map(asdict, confusion.results)),
    }
