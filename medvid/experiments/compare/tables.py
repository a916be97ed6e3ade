"""The tables of a comparison, both for display and as the content of ``comparison.csv`` and ``comparison.json``.

Each `TextTable` has a title, a ``lead`` (the text above it) and an ``after`` (the footnote). A `ComparisonRow` is one
model with its runs. The *headline* metric is the first, on which the comparison is judged, and the *reference* is the
first row, from which the differences of the others are taken. *Baselines* are trivial predictors, such as a constant.

The detailed tables of costs are in `cost_tables`.
"""

from dataclasses import asdict
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.uncertainty import PER_CLASS_METRICS
from medvid.evaluation.results import ResultRow, get_metric_name, read_baselines
from medvid.experiments.compare.caption import format_paper_label, list_caption_sentences
from medvid.experiments.compare.compare import ComparisonResults, ComparisonRow
from medvid.experiments.compare.cost_tables import (
    ESTIMATED_COLUMNS,
    MEASURED_COLUMNS,
    VIDEO_COLUMNS,
    drop_empty_columns,
    format_quantity,
    tabulate_costs,
)
from medvid.experiments.compare.differing import tabulate_settings
from medvid.experiments.compare.operations import ENERGY_CAVEAT
from medvid.experiments.presentation import describe_data, merge_row_phrases
from medvid.formatting import UNDEFINED, format_with_interval, metric_name, number
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import (
    describe_cases,
    describe_value_warnings,
    flatten_values,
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
    return tabulate_rows(
        comparison,
        comparison.top_level_names,
        "Results",
        "model",
        {"seeds": lambda row: str(len(row.runs))},
        lead,
        warnings,
    )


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
    columns["model"][: len(comparison.rows)] = map(format_paper_label, comparison.rows)  # the baselines follow these
    columns |= _list_detail_columns(comparison)
    columns |= _list_cost_columns(comparison)
    shown_values = [values for row in comparison.rows for values in (row.values, row.differences)]
    return TextTable(
        f"{metric_name(comparison.headline)} on {comparison.first_run.data_name}",
        list(columns),
        list(zip(*columns.values(), strict=True)),
        " ".join(list_caption_sentences(comparison)),
        describe_value_warnings(shown_values, [comparison.headline]),
    )


def _list_detail_columns(comparison: ComparisonResults) -> dict[str, list[str]]:
    """Return by heading the cells of a metric for each class, and then of the headline metric for further outputs."""
    headline_of_other_outputs = [
        metric
        for metric in comparison.top_level_names[1:]
        if get_metric_name(metric) == get_metric_name(comparison.headline)
    ]
    # Per-class values of the headline metric or, if it has none, of the first metric that has.
    candidates = map(comparison.list_class_values, (comparison.headline, *PER_CLASS_METRICS))
    metrics_by_class = next(filter(None, candidates), {})
    class_titles = {metric: _name_class_column(comparison, metric, label) for label, metric in metrics_by_class.items()}
    columns = {}
    for metric in (*class_titles, *headline_of_other_outputs):
        heading = name_with_arrow(comparison, metric, class_titles.get(metric, ""))
        columns[heading] = [number(row[metric].value) for row in comparison.rows_and_baselines]
    return columns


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
    parameters = row.cost.parameters if row.cost else row.trained.record.get("model", {}).get("parameters")
    video_costs = {name: VIDEO_COLUMNS[name](row.cost) for name in ("GFLOP per frame", "frames/s")} if row.cost else {}
    return video_costs if parameters is None else {"parameters, M": parameters / 1e6, **video_costs}


def _describe_training(run: FinishedRun) -> dict[str, Any]:
    """Return the published method of a run if it has one, its differences from that, and how long it was trained."""
    method = run.record.get("method") or {}
    return {
        "method": f"{method['name']} ({method['source']})" if method else "",
        "differences": method.get("without_origins", ()),
        "steps": run.steps,
        "minutes": run.record["seconds"] / 60 if "seconds" in run.record else None,
        "clip": (run.info.frames, *run.info.size),
    }


def _tabulate_training(comparison: ComparisonResults) -> TextTable:
    """Return the table of how each row's first run was trained: its published method, clip shape and duration."""
    trainings = {row.label: _describe_training(row.trained) for row in comparison.rows}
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
    differences = {label: training["differences"] for label, training in trainings.items() if training["method"]}
    sentences = merge_row_phrases(differences, "Every row that has one")
    footnote = " ".join(["Differences from the method.", *sentences]) if sentences else ""
    has_seeds_or_folds = any(len(row.runs) > 1 or len(row.runs[0].training_runs) > 1 for row in comparison.rows)
    lead = "These are the first runs. Other folds and seeds may differ in length." if has_seeds_or_folds else ""
    table = TextTable("Training", ["model", "published method", "clip", "steps", "minutes"], cells, lead, footnote)
    return drop_empty_columns(table, UNDEFINED)


def list_csv_lines(comparison: ComparisonResults) -> list[dict[str, Any]]:
    """Return a line with every number for each model and each trivial baseline."""
    baselines = [{"model": row.label, **_get_defined_values(comparison, row)} for row in comparison.baselines.values()]
    return [*(_flatten_row(comparison, row) for row in comparison.rows), *baselines]


def _flatten_row(comparison: ComparisonResults, row: ComparisonRow) -> dict[str, Any]:
    """Return the CSV line of a row. A metric has several columns, such as ``dice``, ``dice:p`` and ``dice:p_holm``."""
    training = _describe_training(row.trained)
    line: dict[str, Any] = {
        "model": row.name,
        "version": row.trained.info.version,
        "preset": row.trained.preset,
        "seeds": " ".join(str(run.seed) for run in row.runs),
        "no result": str(row.unbeaten_baseline or ""),
        "method": training["method"],
        "differences from the method": "; ".join(training["differences"]),
        "steps": training["steps"],
        "minutes": training["minutes"],
    }
    untrained = _read_untrained_scores(comparison, row)
    for name, value in row.values.items():
        line |= flatten_values(ResultRow(row.label, {name: value}))
        line |= {f"{name}:deviation_over_seeds": value.deviation, f"{name}:patients": value.patients}
        line[f"{name}:untrained"] = untrained.get(name)
    for name, difference in row.differences.items():
        line |= {
            f"{name}:difference": difference.difference,
            f"{name}:difference_low": difference.low,
            f"{name}:difference_high": difference.high,
            f"{name}:p": difference.p_value,
            f"{name}:p_holm": difference.p_holm,
        }
    if row.cost is not None:
        line |= {name: get_value(row.cost) for name, get_value in {**VIDEO_COLUMNS, **MEASURED_COLUMNS}.items()}
        line["energy source"] = row.cost.energy.source
        line |= {f"(estimated) {name}": get_value(row.cost) for name, get_value in ESTIMATED_COLUMNS.items()}
    return line


def _get_defined_values(comparison: ComparisonResults, baseline: ResultRow) -> dict[str, float]:
    return {name: baseline[name].value for name in comparison.names if baseline[name].is_defined}


def _read_untrained_scores(comparison: ComparisonResults, row: ComparisonRow) -> dict[str, float]:
    """Return the metrics of the row's network before training, if they were recorded."""
    untrained = read_baselines(row.runs[0].record).get("untrained")
    return _get_defined_values(comparison, untrained) if untrained else {}


def serialise_comparison(comparison: ComparisonResults) -> dict[str, Any]:
    """Return the content of ``comparison.json``."""
    return {
        "entries": [_serialise_row(comparison, row) for row in comparison.rows],
        "metrics": {name: comparison.is_higher_better(name) for name in comparison.names},
        "main": comparison.top_level_names,
        "baselines": {name: _get_defined_values(comparison, row) for name, row in comparison.baselines.items()},
        "tasks": list(dict.fromkeys(output.task for output in comparison.outputs)),
        "data": describe_data(comparison.first_run) | {"part": comparison.first_run.record.get("split")},
        "notes": list(map(str, comparison.notes)),
        "resamples": comparison.resamples,
        "reference": comparison.reference,
        "differing_settings": comparison.differing_settings,
        "energy_caveat": ENERGY_CAVEAT,
    }


def _serialise_row(comparison: ComparisonResults, row: ComparisonRow) -> dict[str, Any]:
    trained = row.trained
    return {
        "label": row.name,
        "model": trained.info.name,
        "version": trained.info.version,
        "preset": trained.preset,
        "runs": [str(run.directory) for run in row.runs],
        "seeds": [run.seed for run in row.runs],
        "values": {
            name: fields | {"deviation_over_seeds": row[name].deviation} for name, fields in row.to_dict().items()
        },
        "differences": {name: difference.to_dict() for name, difference in row.differences.items()},
        "untrained": _read_untrained_scores(comparison, row),
        "cost": asdict(row.cost) if row.cost else None,
        "variant": trained.variant,
        "training": _describe_training(trained),
        "no_result": str(row.unbeaten_baseline or ""),
    }
