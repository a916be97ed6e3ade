"""The tables of a comparison, as they are shown and as ``comparison.csv`` and ``.json`` store them.

Measurements and estimates are in separate tables, the estimate followed by its caveat.
"""

import math
import statistics
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, replace
from decimal import Decimal
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.uncertainty import OF_CLASSES
from medvid.evaluation.results import Row, metric_of, read_baselines
from medvid.experiments.compare.caption import mark_departure, write_caption
from medvid.experiments.compare.compare import Comparison, Entry
from medvid.experiments.compare.cost import Cost
from medvid.experiments.compare.differing import tabulate_settings
from medvid.experiments.compare.operations import ENERGY_CAVEAT
from medvid.experiments.showing import describe_data, say_once
from medvid.formatting import UNDEFINED, counted, in_brackets, metric_name, number
from medvid.reports.render.tables import Table
from medvid.reports.result_tables import (
    describe_cases,
    describe_doubts,
    flatten_values,
    format_p_value,
    format_value,
    name_with_arrow,
    tabulate_differences,
    tabulate_rows,
)
from medvid_core.tasks import task_of

CostColumns = Mapping[str, Callable[[Cost], float | None]]

OF_VIDEO: CostColumns = {
    "frames of the video": lambda cost: cost.video.frames,
    "frames/s": lambda cost: 1 / cost.video.seconds,
    "preprocessing per frame, ms": lambda cost: cost.video.preparing_s * 1e3,
    "GFLOP per frame": lambda cost: cost.gflop_per_frame,
    "peak memory, MiB": lambda cost: cost.memory.whole_video,
    "energy per frame, J": lambda cost: cost.video.joules,
}
"""Columns with counts and measurements of a whole video."""

MEASURED: CostColumns = {
    "parameters, M": lambda cost: cost.parameters / 1e6,
    "GFLOP per clip": lambda cost: cost.gflop_per_clip,
    "time per clip, ms": lambda cost: cost.latency_s * 1e3,
    "fastest, ms": lambda cost: cost.latency_min_s * 1e3,
    "95th percentile, ms": lambda cost: cost.latency_p95_s * 1e3,
    "clips/s": lambda cost: cost.clips_per_s,
    "at batch": lambda cost: cost.best_batch,
    "memory, MiB": lambda cost: cost.memory.model_and_clip,
    "energy per clip, J": lambda cost: cost.energy.joules_per_call,
    "above idle, J": lambda cost: cost.energy.joules_per_call_minus_idle,
}
"""Columns with counts and measurements of the network alone."""

ESTIMATED: CostColumns = {
    "mean spike rate, %": lambda cost: _mean_rate(cost),
    "MAC per clip, M": lambda cost: cost.estimate.macs / 1e6,
    "AC per clip, M": lambda cost: cost.estimate.acs / 1e6,
    "estimated energy per clip, µJ": lambda cost: cost.estimate.energy_j * 1e6,
    "estimated energy per frame of a video, µJ": lambda cost: cost.video.estimated_joules * 1e6,
}
"""Columns with estimates."""


def _mean_rate(cost: Cost) -> float | None:
    """Return the mean over layers that receive spikes, in percent; None if none does."""
    rates = cost.estimate.spike_rates.values()
    return 100 * statistics.fmean(rates) if rates else None


def format_quantity(value: float | None, absent: str = "n/a") -> str:
    """Return a measured quantity with three significant digits."""
    if value is None or math.isnan(value):
        return absent
    return f"{value:,.0f}" if abs(value) >= 1000 else format(Decimal(f"{value:.3g}"), ",f")


def list_tables(found: Comparison) -> list[Table]:
    """Return all tables that are not empty. The first is the one for a paper."""
    tables = [_tabulate_summary(found), _tabulate_results(found)]
    if compared := sum(bool(entry.differences) for entry in found.rows):
        correction = f", and with Holm's correction for {compared} models" if compared > 1 else ""
        lead = (
            f"Each model minus {found.reference}, on the same cases; 95 % interval over patients; p by permutation "
            f"over patients ({found.resamples} at most){correction}."
        )
        tables.append(tabulate_differences(found, found.main, f"Differences from {found.reference}", lead))
    if found.differing_settings:
        tables.append(tabulate_settings(found.differing_settings))
    if any(entry.trained.steps is not None for entry in found.rows):
        tables.append(_tabulate_training(found))
    if costs := {entry.label: entry.cost for entry in found.rows if entry.cost}:
        tables += _tabulate_costs(costs)
    return tables


def _tabulate_results(found: Comparison) -> Table:
    run = found.first_run
    tested = "pooled test folds" if found.folds else f"{run.record.get('split')} part"
    lead = f"{describe_cases(found)}, {tested} of {run.data_name}. In brackets the 95 % interval over patients."
    if any(len(entry.runs) > 1 for entry in found.rows):
        lead += (
            " Several seeds: the mean, ± the standard deviation over seeds. Intervals and tests describe how "
            "these networks would do on other patients; the ± describes the effect of another seed."
        )
    doubts = describe_doubts([entry.values for entry in found.rows], found.main)
    return tabulate_rows(found, found.main, "Results", "model", {"seeds": lambda row: str(len(row.runs))}, lead, doubts)


def tabulate_headline(found: Comparison) -> Table:
    """Return the first metric of every row, with its difference from the reference, for the console."""
    columns = _list_headline_columns(found)
    legend = f"{describe_cases(found)} of {found.first_run.data_name}; in brackets the 95 % interval."
    if "difference" in columns:
        correction = "; p is corrected for their number" if len(found.rows) > 2 else ""
        legend += f" Differences are from {found.reference}{correction}."
    return Table("Result", list(columns), list(zip(*columns.values(), strict=True)), after=legend)


def _list_headline_columns(found: Comparison) -> dict[str, list[str]]:
    """Return the cells of the rows and baselines by column: the name, the first metric, and its difference."""
    name = found.headline
    rows = found.rows_and_baselines
    differences = [row.differences.get(name) for row in rows]
    columns = {
        "model": [row.label for row in rows],
        name_with_arrow(found, name): [format_value(row[name]) for row in rows],
    }
    if any(differences):
        columns["difference"] = [
            in_brackets(each.difference, each.low, each.high) if each else "" for each in differences
        ]
        columns["p"] = [format_p_value(each.p_holm) if each else "" for each in differences]
    return columns


def _tabulate_summary(found: Comparison) -> Table:
    """Return the table for a paper: the first metric with its difference and its classes, and the cost."""
    columns = _list_headline_columns(found)
    columns["model"][: len(found.rows)] = map(mark_departure, found.rows)
    of_outputs = [name for name in found.main[1:] if metric_of(name) == metric_of(found.headline)]
    of_classes = next(filter(None, map(found.list_class_parts, (found.headline, *OF_CLASSES))), {})
    titles = {name: _name_class_column(found, name, label) for label, name in of_classes.items()}
    for name in (*titles, *of_outputs):
        heading = name_with_arrow(found, name, titles.get(name, ""))
        columns[heading] = [number(row[name].value) for row in found.rows_and_baselines]
    costs = [_summarise_cost(entry) for entry in found.rows]
    for heading in dict.fromkeys(heading for cost in costs for heading in cost):
        columns[heading] = [format_quantity(cost.get(heading)) for cost in costs] + [""] * len(found.baselines)
    shown = [each for entry in found.rows for each in (entry.values, entry.differences)]
    return Table(
        f"{metric_name(found.headline)} on {found.first_run.data_name}",
        list(columns),
        list(zip(*columns.values(), strict=True)),
        " ".join(write_caption(found)),
        describe_doubts(shown, [found.headline]),
    )


def _name_class_column(found: Comparison, name: str, label: str) -> str:
    """Return the title of a class's value. Among exclusive classes, a part of balanced accuracy is a sensitivity."""
    is_exclusive = any(task_of(output).exclusive for output in found.first_run.info.outputs if label in output.classes)
    return f"Sensitivity, {label}" if is_exclusive and metric_of(name) == "balanced-accuracy" else metric_name(name)


def _summarise_cost(entry: Entry) -> dict[str, float | None]:
    """Return the costs that papers print. If none was measured, the record of the run still has the parameters."""
    parameters = entry.cost.parameters if entry.cost else entry.trained.record.get("model", {}).get("parameters")
    of_video = {name: OF_VIDEO[name](entry.cost) for name in ("GFLOP per frame", "frames/s")} if entry.cost else {}
    return of_video if parameters is None else {"parameters, M": parameters / 1e6, **of_video}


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


def _tabulate_training(found: Comparison) -> Table:
    trainings = {entry.label: _describe_training(entry.trained) for entry in found.rows}
    rows = [
        [
            label,
            training["method"] or UNDEFINED,
            " x ".join(map(str, training["clip"])),
            format_quantity(training["steps"]),
            format_quantity(training["minutes"]),
        ]
        for label, training in trainings.items()
    ]
    differences = {label: each["differences"] for label, each in trainings.items() if each["method"]}
    sentences = say_once(differences, "Every row that has one")
    after = " ".join(["Differences from the method.", *sentences]) if sentences else ""
    has_several = any(len(entry.runs) > 1 or entry.runs[0].trainings[1:] for entry in found.rows)
    lead = "These are the first runs. Other folds and seeds may differ in length." if has_several else ""
    table = Table("Training", ["model", "published method", "clip", "steps", "minutes"], rows, lead, after)
    return _drop_empty_columns(table, UNDEFINED)


def _drop_empty_columns(table: Table, absent: str) -> Table:
    """Return a table without the columns in which every row has the placeholder ``absent``."""
    kept = [index for index in range(len(table.head)) if index == 0 or any(row[index] != absent for row in table.rows)]
    head = [table.head[index] for index in kept]
    return replace(table, head=head, rows=[[row[index] for index in kept] for row in table.rows])


def _tabulate_costs(costs: Mapping[str, Cost]) -> Iterator[Table]:
    """Yield the measured costs of the rows and, if a network spikes, the estimated ones."""

    def tabulate(title: str, columns: CostColumns, lead: str, after: str, absent: str = "n/a") -> Table:
        rows = [
            [label, *(format_quantity(of(cost), absent) for of in columns.values())] for label, cost in costs.items()
        ]
        return _drop_empty_columns(Table(title, ["model", *columns], rows, lead, after), absent)

    lead = (
        "One test video as prediction takes it, with empty caches: decoding, preprocessing, frozen encoders, every "
        "window, and any temporal stage or decoder. Operations are counted only in PyTorch's networks, "
        "and so leave out decoding and classical methods, such as DIS flow. Time includes these. Memory is that of "
        "the weights and of the tensors that are computed."
    )
    yield tabulate("Cost of a video", OF_VIDEO, lead, "")
    lead = "The network alone, on one clip in memory, or several for clips/s. A multiply-add counts as two FLOP."
    conditions = say_once({label: _describe_conditions(cost) for label, cost in costs.items()}, "All rows")
    yield tabulate("Cost, measured", MEASURED, lead, " ".join(conditions))

    spike_rates = {label: cost.estimate.spike_rates for label, cost in costs.items() if cost.estimate.spike_rates}
    if not spike_rates:
        return
    silent = {label: list(rates.values()).count(0) for label, rates in spike_rates.items()}
    remarks = [
        f"{label}: {counted(count, 'layer')} never received a spike." for label, count in silent.items() if count
    ]
    yield tabulate("Energy, estimated", ESTIMATED, "", " ".join([*remarks, ENERGY_CAVEAT]), UNDEFINED)
    for label, rates in spike_rates.items():
        rows = [[layer, format_quantity(100 * rate)] for layer, rate in rates.items()]
        lead = "For every layer that receives spikes, the share of its inputs that are 1, on one clip."
        yield Table(f"Spike rates of {label}", ["layer", "spike rate, %"], rows, lead)


def _describe_conditions(cost: Cost) -> Iterator[str]:
    threads = counted(cost.threads, "thread")
    yield f"measured on {cost.device}, {threads}, {cost.precision}, torch {cost.versions['torch']}"
    if cost.was_busy:
        yield f"the machine was not idle when the command started (load average {cost.load_average:.1f})"
    scan = f", scan by {cost.scan}" if cost.scan else ""
    yield f"{counted(cost.frames, 'frame')} of {cost.size[0]} x {cost.size[1]} per clip{scan}"
    yield "; ".join(filter(None, (f"energy: {cost.energy.source}", cost.energy.note)))


def list_csv_lines(found: Comparison) -> list[dict[str, Any]]:
    """Return a line with every number for each model and each trivial baseline."""
    baselines = [{"model": row.label, **_keep_defined(found, row)} for row in found.baselines.values()]
    return [*(_flatten_entry(found, entry) for entry in found.rows), *baselines]


def _flatten_entry(found: Comparison, entry: Entry) -> dict[str, Any]:
    training = _describe_training(entry.trained)
    line: dict[str, Any] = {
        "model": entry.name,
        "version": entry.trained.info.version,
        "preset": entry.trained.preset,
        "seeds": " ".join(str(run.seed) for run in entry.runs),
        "no result": str(entry.defeat or ""),
        "method": training["method"],
        "differences from the method": "; ".join(training["differences"]),
        "steps": training["steps"],
        "minutes": training["minutes"],
    }
    untrained = _read_untrained(found, entry)
    for name, value in entry.values.items():
        line |= flatten_values(Row(entry.label, {name: value}))
        line |= {f"{name}:deviation_over_seeds": value.deviation, f"{name}:patients": value.patients}
        line[f"{name}:untrained"] = untrained.get(name)
    for name, each in entry.differences.items():
        line |= {f"{name}:difference": each.difference, f"{name}:difference_low": each.low}
        line |= {f"{name}:difference_high": each.high, f"{name}:p": each.p_value, f"{name}:p_holm": each.p_holm}
    if entry.cost is not None:
        line |= {name: of(entry.cost) for name, of in {**OF_VIDEO, **MEASURED}.items()}
        line["energy source"] = entry.cost.energy.source
        line |= {f"(estimated) {name}": of(entry.cost) for name, of in ESTIMATED.items()}
    return line


def _keep_defined(found: Comparison, baseline: Row) -> dict[str, float]:
    return {name: baseline[name].value for name in found.names if baseline[name].is_defined}


def _read_untrained(found: Comparison, entry: Entry) -> dict[str, float]:
    untrained = read_baselines(entry.runs[0].record).get("untrained")
    return _keep_defined(found, untrained) if untrained else {}


def as_data(found: Comparison) -> dict[str, Any]:
    """Return the content of ``comparison.json``."""
    return {
        "entries": [_store_entry(found, entry) for entry in found.rows],
        "metrics": {name: found.is_higher_better(name) for name in found.names},
        "main": found.main,
        "baselines": {name: _keep_defined(found, row) for name, row in found.baselines.items()},
        "tasks": list(dict.fromkeys(output.task for output in found.outputs)),
        "data": describe_data(found.first_run) | {"part": found.first_run.record.get("split")},
        "notes": list(map(str, found.notes)),
        "resamples": found.resamples,
        "reference": found.reference,
        "differing_settings": found.differing_settings,
        "energy_caveat": ENERGY_CAVEAT,
    }


def _store_entry(found: Comparison, entry: Entry) -> dict[str, Any]:
    trained = entry.trained
    return {
        "label": entry.name,
        "model": trained.info.name,
        "version": trained.info.version,
        "preset": trained.preset,
        "runs": [str(run.directory) for run in entry.runs],
        "seeds": [run.seed for run in entry.runs],
        "values": {
            name: each | {"deviation_over_seeds": entry[name].deviation} for name, each in entry.to_dict().items()
        },
        "differences": {name: difference.to_dict() for name, difference in entry.differences.items()},
        "untrained": _read_untrained(found, entry),
        "cost": asdict(entry.cost) if entry.cost else None,
        "variant": trained.variant,
        "training": _describe_training(trained),
        "no_result": str(entry.defeat or ""),
    }
