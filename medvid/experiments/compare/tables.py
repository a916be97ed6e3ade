"""The tables that display a comparison of models. The first one, for a paper, looks like this::

    model                 Dice ↑                   difference               p      Dice, lv ↑   parameters, M
    unet                  0.900 (0.880 to 0.920)                                   0.930        7.8
    vivim                 0.912 (0.890 to 0.930)   0.012 (0.002 to 0.022)   0.02   0.940        59
    constant prediction   0.620                                                    0.700

A *row* (`ComparisonRow`) is one model, with one run for each seed. The first row is the *reference*, from which the
differences are taken. *Baselines* are trivial predictors, and follow the rows. The *headline* metric is the first, on
which the comparison is judged. ``top_level_names`` are the metrics without their sub-values, such as ``dice/lv``.

A `TextTable` takes a title, the column names, the cells, a ``lead`` (the text above it) and an ``after`` (the
footnote). The detailed tables of costs are in `cost_tables`.
"""

from collections.abc import Callable

from medvid.evaluation.analysis.uncertainty import PER_CLASS_METRICS
from medvid.evaluation.results import get_metric_name
from medvid.experiments.compare.caption import format_paper_label, list_caption_sentences
from medvid.experiments.compare.cost_tables import (
    VIDEO_COLUMNS,
    drop_empty_columns,
    format_quantity,
    tabulate_costs,
)
from medvid.experiments.compare.differing import tabulate_settings
from medvid.experiments.compare.result_files import describe_training
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.experiments.presentation import merge_row_phrases
from medvid.formatting import UNDEFINED, format_with_interval, metric_name, number
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import (
    describe_cases,
    describe_value_warnings,
    format_p_value,
    format_value,
    name_with_arrow,
    tabulate_differences,
    tabulate_rows,
)
from medvid_core.tasks import task_of


def list_tables(comparison: ComparisonResults) -> list[TextTable]:
    """Return all tables that are not empty. The first is the one for a paper."""
    tables = [_tabulate_summary(comparison), _tabulate_results(comparison)]
    if any(row.differences for row in comparison.rows):
        tables.append(_tabulate_differences_from_reference(comparison))
    if comparison.differing_settings:
        tables.append(tabulate_settings(comparison.differing_settings))
    if any(row.trained.steps is not None for row in comparison.rows):
        tables.append(_tabulate_training(comparison))
    if costs := {row.label: row.cost for row in comparison.rows if row.cost}:
        tables += tabulate_costs(costs)
    return tables


def _tabulate_differences_from_reference(comparison: ComparisonResults) -> TextTable:
    num_compared = sum(bool(row.differences) for row in comparison.rows)
    correction = f", and with Holm's correction for {num_compared} models" if num_compared > 1 else ""
    lead = (
        f"Each model minus {comparison.reference}, on the same cases; 95 % interval over patients; p by "
        f"permutation over patients ({comparison.resamples} at most){correction}."
    )
    title = f"Differences from {comparison.reference}"
    return tabulate_differences(comparison, comparison.top_level_names, title, lead)


def _tabulate_results(comparison: ComparisonResults) -> TextTable:
    run = comparison.first_run
    test_set = "pooled test folds" if comparison.folds else f"{run.record.get('split')} split"
    lead = f"{describe_cases(comparison)}, {test_set} of {run.data_name}. In brackets the 95 % interval over patients."
    if any(len(row.runs) > 1 for row in comparison.rows):
        lead += (
            " Several seeds: the mean, ± the standard deviation over seeds. Intervals and tests describe how "
            "these networks would do on other patients; the ± describes the effect of another seed."
        )
    warnings = describe_value_warnings([row.values for row in comparison.rows], comparison.top_level_names)
    extra_columns: dict[str, Callable[[ComparisonRow], str]] = {"seeds": lambda row: str(len(row.runs))}
    return tabulate_rows(comparison, comparison.top_level_names, "Results", "model", extra_columns, lead, warnings)


def tabulate_headline(comparison: ComparisonResults) -> TextTable:
    """Return the console table: the headline metric of every row, with its difference from the reference."""
    columns = _list_headline_columns(comparison)
    legend = f"{describe_cases(comparison)} of {comparison.first_run.data_name}; in brackets the 95 % interval."
    if "difference" in columns:
        correction = "; p is corrected for their number" if len(comparison.rows) > 2 else ""
        legend += f" Differences are from {comparison.reference}{correction}."
    return TextTable("Result", list(columns), list(zip(*columns.values(), strict=True)), after=legend)


def _list_headline_columns(comparison: ComparisonResults) -> dict[str, list[str]]:
    """Return the cells of the rows and baselines by column: the name, the headline metric, and its difference."""
    metric = comparison.headline
    rows = comparison.rows_and_baselines
    differences = [row.differences.get(metric) for row in rows]
    columns = {
        "model": [row.label for row in rows],
        name_with_arrow(comparison, metric): [format_value(row[metric]) for row in rows],
    }
    if any(differences):
        columns["difference"] = [
            format_with_interval(difference.difference, difference.low, difference.high) if difference else ""
            for difference in differences
        ]
        columns["p"] = [format_p_value(difference.p_holm) if difference else "" for difference in differences]
    return columns


def _tabulate_summary(comparison: ComparisonResults) -> TextTable:
    """Return the table for a paper: the headline metric with its difference and per-class values, and the cost."""
    columns = _list_headline_columns(comparison)
    baseline_labels = [baseline.label for baseline in comparison.baselines.values()]
    columns["model"] = [*map(format_paper_label, comparison.rows), *baseline_labels]
    columns |= _list_detail_columns(comparison)
    columns |= _list_cost_columns(comparison)
    shown_values = [values for row in comparison.rows for values in (row.values, row.differences)]
    return TextTable(
        f"{metric_name(comparison.headline)} on {comparison.first_run.data_name}",
        head=list(columns),
        rows=list(zip(*columns.values(), strict=True)),
        lead=" ".join(list_caption_sentences(comparison)),
        after=describe_value_warnings(shown_values, [comparison.headline]),
    )


def _list_detail_columns(comparison: ComparisonResults) -> dict[str, list[str]]:
    """Return by heading the cells of a metric for each class, and then of the headline metric for further outputs."""
    headline_of_other_outputs = [
        metric
        for metric in comparison.top_level_names[1:]
        if get_metric_name(metric) == get_metric_name(comparison.headline)
    ]
    metrics_by_class = _choose_per_class_metrics(comparison)
    class_titles = {metric: _name_class_column(comparison, metric, label) for label, metric in metrics_by_class.items()}
    columns = {}
    for metric in (*class_titles, *headline_of_other_outputs):
        heading = name_with_arrow(comparison, metric, class_titles.get(metric, ""))
        columns[heading] = [number(row[metric].value) for row in comparison.rows_and_baselines]
    return columns


def _choose_per_class_metrics(comparison: ComparisonResults) -> dict[str, str]:
    """Return e.g. ``{"lv": "dice/lv"}``: for the headline metric or else for the first one that has class values."""
    for metric in (comparison.headline, *PER_CLASS_METRICS):
        metrics_by_class = comparison.list_class_values(metric)
        if metrics_by_class:
            return metrics_by_class
    return {}


def _list_cost_columns(comparison: ComparisonResults) -> dict[str, list[str]]:
    """Return by heading the cells of the costs that a paper reports. Those of the baselines are empty."""
    costs = [_summarise_cost(row) for row in comparison.rows]
    headings = dict.fromkeys(heading for cost in costs for heading in cost)
    baseline_cells = [""] * len(comparison.baselines)
    return {heading: [format_quantity(cost.get(heading)) for cost in costs] + baseline_cells for heading in headings}


def _name_class_column(comparison: ComparisonResults, metric: str, label: str) -> str:
    """Return the heading of a per-class column. For exclusive classes, per-class balanced accuracy is sensitivity."""
    outputs = comparison.first_run.info.outputs
    is_exclusive = any(task_of(output).exclusive for output in outputs if label in output.classes)
    if is_exclusive and get_metric_name(metric) == "balanced-accuracy":
        return f"Sensitivity, {label}"
    return metric_name(metric)


def _summarise_cost(row: ComparisonRow) -> dict[str, float | None]:
    """Return the costs that papers usually report. If none was measured, return only the parameter count."""
    num_parameters = row.cost.parameters if row.cost else row.trained.record.get("model", {}).get("parameters")
    costs: dict[str, float | None] = {}
    if num_parameters is not None:
        costs["parameters, M"] = num_parameters / 1e6
    if row.cost:
        for heading in ("GFLOP per frame", "frames/s"):
            read_cost = VIDEO_COLUMNS[heading]
            costs[heading] = read_cost(row.cost)
    return costs


def _tabulate_training(comparison: ComparisonResults) -> TextTable:
    """Return the table of how each row's first run was trained: its published method, clip shape and duration."""
    trainings = {row.label: describe_training(row.trained) for row in comparison.rows}
    cells = [
        [
            label,
            training["method"] or UNDEFINED,
            " x ".join(map(str, training["clip"])),
            format_quantity(training["steps"]),
            format_quantity(training["minutes"]),
        ]
        for label, training in trainings.items()
    ]
    deviations = {label: training["differences"] for label, training in trainings.items() if training["method"]}
    sentences = merge_row_phrases(deviations, "Every row that has one")
    footnote = " ".join(["Differences from the method.", *sentences]) if sentences else ""
    has_seeds_or_folds = any(len(row.runs) > 1 or len(row.runs[0].training_runs) > 1 for row in comparison.rows)
    lead = "These are the first runs. Other folds and seeds may differ in length." if has_seeds_or_folds else ""
    table = TextTable("Training", ["model", "published method", "clip", "steps", "minutes"], cells, lead, footnote)
    return drop_empty_columns(table, UNDEFINED)
