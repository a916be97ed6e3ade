"""The tables that display the results of a cross-validation.

Terms:
    pooled: computed once over the test cases of all folds.
    shortcut: a metadata column, such as the scanner, that predicts the label without the video.
    rival: such a column, scored as a baseline.
    grid: the combinations of hyperparameters that were tried; each is a *point*.
    top-level name: a metric such as ``dice``, as opposed to a sub-value such as ``dice/lv``.

Of a `CrossValidation`, ``folds.rows`` has the results of each trained fold, ``joined`` is these folds merged into one
run, and ``division`` assigns the cases to folds. A `TextTable` takes a title, the column names, the cells, a ``lead``
(the text above it) and an ``after`` (the footnote).
"""

import math
from collections.abc import Callable

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.shortcuts.find import list_shortcut_warnings
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.evaluation.decisions import ClassResult
from medvid.experiments.cv.confusions import Confusion
from medvid.experiments.cv.pooled import CrossValidation, FinalModel, FoldResult
from medvid.formatting import UNDEFINED, format_with_deviation, format_with_interval, metric_name, number
from medvid.prediction.loading import combine_initial_weights
from medvid.reports.breakdown import tabulate_breakdown
from medvid.reports.measurements import measurement_tables, measurement_warnings
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import (
    describe_cases,
    describe_value_warnings,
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
    for output in result.outputs:
        which_class_is_positive = task_of(output).about_positive(output)  # a sentence, or empty
        if which_class_is_positive:
            lead += f" {which_class_is_positive}"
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
    if result.final:
        tables.append(_tabulate_final_model(result.final))
    sub_values = [name for name in result.names if name not in result.top_level_names and not result.is_redundant(name)]
    if sub_values:
        lead = "The metrics by class, number or threshold."
        tables.append(tabulate_metrics(result, sub_values, "Parts of the metrics", lead))
    return tables


def _tabulate_final_model(final: FinalModel) -> TextTable:
    lead = (
        "Trained on the cases of all folds, without validation; the last weights are kept. It has no result of its own."
    )
    row = [final.run, str(final.epochs), final.reason]
    return TextTable("Final model", ["run", "epochs", "reason for this number"], [row], lead)


def describe_unbeaten_rivals(result: CrossValidation) -> str:
    """Return a sentence naming the metadata columns that the model is not shown to beat; empty if there are none."""
    unbeaten = [
        f"'{rival.column}'" for rival in result.rivals if not rival.is_beaten(result.is_higher_better(rival.metric))
    ]
    return f"These data do not show that the model is better than {' or '.join(unbeaten)} alone." if unbeaten else ""


def _tabulate_rivals(result: CrossValidation) -> TextTable:
    """Return the table that compares the model with baselines that predict from one metadata column ("rivals")."""
    rows = []
    for rival in result.rivals:
        column_alone = rival.value
        model_minus_column = rival.lead
        rows.append(
            [
                rival.column,
                name_with_arrow(result, rival.metric),
                format_with_interval(column_alone.value, column_alone.low, column_alone.high),
                number(result.pooled[rival.metric].value),
                format_with_interval(model_minus_column.value, model_minus_column.low, model_minus_column.high),
            ]
        )
    head = ["column", "metric", "column alone", "model", "model minus column"]
    lead = "A column predicts each fold's test cases from the other cases. Pooled, with 95 % intervals over patients."
    return TextTable("Baselines that never see the video", head, rows, lead, describe_unbeaten_rivals(result))


def _tabulate_classes(confusion: Confusion) -> TextTable:
    """Return a line for each class of an output. ``confusion.unit`` says what is counted, such as pixels."""
    columns: dict[str, Callable[[ClassResult], str]] = {
        "class": lambda scores: scores.name,
        "frames that contain it": lambda scores: f"{scores.frames:,}",
        f"true {confusion.unit}": lambda scores: f"{scores.count:,}",
        "precision": lambda scores: number(scores.precision),
        "recall": lambda scores: number(scores.recall),
        "specificity": lambda scores: number(scores.specificity),
        "F1": lambda scores: number(scores.f1),
        "AUROC": lambda scores: number(scores.auroc),
    }
    if all(math.isnan(scores.auroc) for scores in confusion.results):
        del columns["AUROC"]
    lead = "Pooled over folds; in each row the named class is positive."
    if confusion.unit == "pixels":
        lead += " All annotated pixels of all cases together: F1 is then the Dice of the whole data set."
    else:
        del columns["frames that contain it"]
    rows = [[format_cell(scores) for format_cell in columns.values()] for scores in confusion.results]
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
