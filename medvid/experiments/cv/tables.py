"""The tables of a cross-validation, both for display and as the content of ``cv.csv`` and ``cv.json``.

Each `TextTable` has a title, a ``lead`` (the text above it) and an ``after`` (the footnote). *Pooled* results are
computed once over the test cases of all folds. A *shortcut* is a metadata column, such as the scanner, that predicts
the label without the video; a *rival* is such a column scored as a baseline.
"""

import math
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.shortcuts.find import list_shortcut_warnings
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.evaluation.decisions import ClassResult
from medvid.evaluation.results import read_baselines, read_row
from medvid.experiments.cv.confusions import Confusion
from medvid.experiments.cv.pooled import FOLD_BASELINES, CrossValidation, FoldResult
from medvid.experiments.presentation import describe_data
from medvid.formatting import UNDEFINED, format_with_deviation, format_with_interval, metric_name, number
from medvid.prediction.loading import combine_initial_weights
from medvid.reports.breakdown import tabulate_breakdown
from medvid.reports.measurements import measurement_tables, measurement_warnings
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import (
    describe_cases,
    describe_value_warnings,
    flatten_values,
    name_with_arrow,
    tabulate_metrics,
    tabulate_rows,
)
from medvid.runs.records import read_validation_metric
from medvid.runs.weights import read_initial_weights
from medvid.statistics.intervals import sample_std
from medvid_core.tasks import task_of


def list_warnings(result: CrossValidation) -> list[str]:
    """Return the warnings about shortcuts in the metadata, withheld predictions, and biased measurements."""
    return [
        *list_shortcut_warnings(result.shortcuts),
        *list_withheld_warnings(result.joined.rows.values()),
        *measurement_warnings(result.measurements),
    ]


def name_weights(result: CrossValidation) -> str:
    """Return the name of the weights that the folds started from."""
    fold_weights = [read_initial_weights(run.info.weights, run.record) for run in result.joined.folds]
    return str(combine_initial_weights(fold_weights)["name"])


def locate_run(result: CrossValidation, run: FinishedRun) -> str:
    """Return the folder of a fold's run or evaluation, within that of the cross-validation."""
    return run.tables.path.relative_to(result.joined.directory).as_posix()


def list_result_tables(result: CrossValidation) -> list[TextTable]:
    """Return the tables of the pooled result."""
    lead = (
        f"{describe_cases(result)}, each predicted by the model of the fold that had not seen it. Pooled: one value "
        "for all these cases together, in brackets its 95 % interval over patients, which does not include the effect "
        "of training again."
    )
    if result.per_patient.values:
        lead += " Per patient: the mean probability, number or value of a patient's cases; every patient counts once."
    lead = " ".join(filter(None, [lead, *(task_of(output).about_positive(output) for output in result.outputs)]))
    warnings = describe_value_warnings([row.values for row in result.rows], result.top_level_names)
    rivals = [_tabulate_rivals(result)] if result.rivals else []
    return [
        tabulate_metrics(result, result.top_level_names, "Results", lead, warnings),
        *rivals,
        *measurement_tables(result.measurements),
    ]


def list_detail_tables(result: CrossValidation) -> list[TextTable]:
    """Return the tables of classes, subgroups, folds, the grid, the final model, and the metrics' detailed values."""
    tables = [_tabulate_classes(confusion) for confusion in result.confusions]
    tables += map(tabulate_breakdown, result.breakdowns)
    tables.append(_tabulate_folds(result))
    if result.grid:
        tables.append(_tabulate_grid(result))
    if final := result.final:
        lead = (
            "Trained on the cases of all folds, without validation; the last weights are kept. It has no result of its "
            "own."
        )
        row = [final.run, str(final.epochs), final.reason]
        tables.append(TextTable("Final model", ["run", "epochs", "reason for this number"], [row], lead))
    if detail_metrics := [
        name for name in result.names if name not in result.top_level_names and not result.is_redundant(name)
    ]:
        tables.append(
            tabulate_metrics(
                result, detail_metrics, "Parts of the metrics", "The metrics by class, number or threshold."
            )
        )
    return tables


def describe_unbeaten_rivals(result: CrossValidation) -> str:
    """Return a sentence naming the metadata columns that the model is not shown to beat; empty if there are none."""
    unbeaten = [
        f"'{rival.column}'" for rival in result.rivals if not rival.is_beaten(result.is_higher_better(rival.metric))
    ]
    return f"These data do not show that the model is better than {' or '.join(unbeaten)} alone." if unbeaten else ""


def _tabulate_rivals(result: CrossValidation) -> TextTable:
    """Return the table that compares the model with baselines that predict from one metadata column ("rivals")."""
    rows = [
        [
            rival.column,
            name_with_arrow(result, rival.metric),
            format_with_interval(rival.value.value, rival.value.low, rival.value.high),
            number(result.pooled[rival.metric].value),
            format_with_interval(rival.lead.value, rival.lead.low, rival.lead.high),
        ]
        for rival in result.rivals
    ]
    head = ["column", "metric", "column alone", "model", "model minus column"]
    lead = "A column predicts each fold's test cases from the other cases. Pooled, with 95 % intervals over patients."
    return TextTable("Baselines that never see the video", head, rows, lead, describe_unbeaten_rivals(result))


def _tabulate_classes(confusion: Confusion) -> TextTable:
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
    return TextTable(f"Classes of {confusion.output.name}, {confusion.unit}", list(columns), rows, lead)


def _tabulate_folds(result: CrossValidation) -> TextTable:
    columns: dict[str, Callable[[FoldResult], str]] = {
        "test cases": lambda fold: str(len(fold.run.rows)),
        "patients": lambda fold: str(fold.run.patients),
        "best epoch": lambda fold: str(fold.run.best_epoch or UNDEFINED),
        "validation": lambda fold: number(fold.run.best_validation_score),
    }
    lead = "Test cases of each fold, in brackets the 95 % interval over its patients, which is rough if they are few. "
    if any(fold.run.best_epoch for fold in result.folds.rows):
        validation_metric = read_validation_metric(result.joined.record)
        lead += (
            f"The epoch was chosen by {metric_name(validation_metric)} on validation cases taken from the other "
            "folds; it is shown next to the epoch and is not a result."
        )
    else:
        lead += "In no fold did validation cases choose an epoch."
    imbalance = result.division.imbalance
    after = "" if math.isnan(imbalance) else f"Imbalance of the folds: {number(imbalance)} (0: all alike)."
    return tabulate_rows(result.folds, result.top_level_names, "Folds", "fold", columns, lead, after)


def _tabulate_grid(result: CrossValidation) -> TextTable:
    metric = metric_name(result.grid[0].metric)
    rows = [
        [
            " ".join(point.settings) + (" (chosen)" if point.name == result.chosen else ""),
            format_with_deviation(point.validation, sample_std(point.of_folds)),
            *map(number, point.of_folds),
        ]
        for point in result.grid
    ]
    lead = (
        f"The chosen point has the {'highest' if result.grid[0].higher_is_better else 'lowest'} mean over folds of "
        f"{metric} on the validation cases (± SD). The test cases of the folds had no part in the choice; the results "
        "above are those of the chosen point on these test cases."
    )
    after = (
        "The validation cases of one fold are test cases of another, so a choice among very many points may "
        "still fit these data somewhat too well; a held-out test set, or other data, avoids that."
    )
    head = ["settings", f"validation {metric}, mean", *(fold.label for fold in result.folds.rows)]
    return TextTable("Grid", head, rows, lead, after)


def list_csv_lines(result: CrossValidation) -> list[dict[str, Any]]:
    """Return a line for each fold, then pooled, per patient, and mean and standard deviation over folds."""
    lines = []
    for fold in result.folds.rows:
        recorded = read_row("", fold.run.record.get("results") or {})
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
        "folds": [{"fold": number, **_serialise_fold(result, fold)} for number, fold in enumerate(result.folds.rows)],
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
