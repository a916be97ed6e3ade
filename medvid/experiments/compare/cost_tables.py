"""The tables of what the compared models cost: time, memory, operations and energy.

Measured and estimated costs are in separate tables, and the estimates are followed by their limitations.
"""

import math
import statistics
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from decimal import Decimal

from medvid.experiments.compare.cost import Cost
from medvid.experiments.compare.operations import ENERGY_CAVEAT
from medvid.experiments.presentation import merge_row_phrases
from medvid.formatting import UNDEFINED, counted
from medvid.reports.render.tables import TextTable

CostColumns = Mapping[str, Callable[[Cost], float | None]]
"""For each column heading, the function that reads its value from a `Cost`."""

VIDEO_COLUMNS: CostColumns = {
    "frames of the video": lambda cost: cost.video.frames,
    "frames/s": lambda cost: 1 / cost.video.seconds,
    "preprocessing per frame, ms": lambda cost: cost.video.preparing_s * 1e3,
    "GFLOP per frame": lambda cost: cost.gflop_per_frame,
    "peak memory, MiB": lambda cost: cost.memory.whole_video,
    "energy per frame, J": lambda cost: cost.video.joules,
}
"""Columns with counts and measurements of a whole video."""

MEASURED_COLUMNS: CostColumns = {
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

ESTIMATED_COLUMNS: CostColumns = {
    "mean spike rate, %": lambda cost: _compute_mean_spike_rate(cost),
    "MAC per clip, M": lambda cost: cost.estimate.macs / 1e6,
    "AC per clip, M": lambda cost: cost.estimate.acs / 1e6,
    "estimated energy per clip, µJ": lambda cost: cost.estimate.energy_j * 1e6,
    "estimated energy per frame of a video, µJ": lambda cost: cost.video.estimated_joules * 1e6,
}
"""Columns with estimates for spiking networks."""


def _compute_mean_spike_rate(cost: Cost) -> float | None:
    """Return the mean spike rate over the layers that receive spikes, in percent; None if none does."""
    rates = cost.estimate.spike_rates.values()
    return 100 * statistics.fmean(rates) if rates else None


def format_quantity(value: float | None, absent: str = "n/a") -> str:
    """Return a measured quantity with three significant digits."""
    if value is None or math.isnan(value):
        return absent
    return f"{value:,.0f}" if abs(value) >= 1000 else format(Decimal(f"{value:.3g}"), ",f")


def tabulate_costs(costs: Mapping[str, Cost]) -> Iterator[TextTable]:
    """Yield the measured costs, given by the label of each row, and the estimated ones if a network spikes."""
    lead = (
        "One test video is predicted end to end, with empty caches: decoding, preprocessing, frozen encoders, every "
        "window, and any temporal stage or decoder. Operations are counted only in PyTorch's networks, "
        "and so exclude decoding and classical methods, such as DIS flow. Time includes these. Memory is that of "
        "the weights and of the tensors that are computed."
    )
    yield _tabulate_columns(costs, "Cost of a video", VIDEO_COLUMNS, lead=lead)
    lead = "The network alone, on one clip in memory, or several for clips/s. A multiply-add counts as two FLOP."
    conditions = merge_row_phrases({label: _describe_conditions(cost) for label, cost in costs.items()}, "All rows")
    yield _tabulate_columns(costs, "Cost, measured", MEASURED_COLUMNS, lead=lead, footnote=" ".join(conditions))
    yield from _tabulate_spiking(costs)


def _tabulate_spiking(costs: Mapping[str, Cost]) -> Iterator[TextTable]:
    """Yield the estimated energy of all rows and the spike rates of each spiking network, if there is one."""
    spike_rates = {label: cost.estimate.spike_rates for label, cost in costs.items() if cost.estimate.spike_rates}
    if not spike_rates:
        return
    silent_layer_counts = {label: list(rates.values()).count(0) for label, rates in spike_rates.items()}
    notes = [
        f"{label}: {counted(count, 'layer')} never received a spike."
        for label, count in silent_layer_counts.items()
        if count
    ]
    footnote = " ".join([*notes, ENERGY_CAVEAT])
    yield _tabulate_columns(costs, "Energy, estimated", ESTIMATED_COLUMNS, footnote=footnote, absent=UNDEFINED)
    for label, rates in spike_rates.items():
        rows = [[layer, format_quantity(100 * rate)] for layer, rate in rates.items()]
        lead = "For every layer that receives spikes, the fraction of its inputs that are 1, on one clip."
        yield TextTable(f"Spike rates of {label}", ["layer", "spike rate, %"], rows, lead)


def _tabulate_columns(
    costs: Mapping[str, Cost],
    title: str,
    columns: CostColumns,
    *,
    lead: str = "",
    footnote: str = "",
    absent: str = "n/a",
) -> TextTable:
    """Return a table with one row for each model. ``absent`` stands for a value that was not measured."""
    rows = [
        [label, *(format_quantity(get_value(cost), absent) for get_value in columns.values())]
        for label, cost in costs.items()
    ]
    return drop_empty_columns(TextTable(title, ["model", *columns], rows, lead, footnote), absent)


def drop_empty_columns(table: TextTable, absent: str) -> TextTable:
    """Return a table without the columns in which every row has the placeholder ``absent``."""
    kept_indices = [
        index for index in range(len(table.head)) if index == 0 or any(row[index] != absent for row in table.rows)
    ]
    head = [table.head[index] for index in kept_indices]
    return replace(table, head=head, rows=[[row[index] for index in kept_indices] for row in table.rows])


def _describe_conditions(cost: Cost) -> Iterator[str]:
    threads = counted(cost.threads, "thread")
    yield f"measured on {cost.device}, {threads}, {cost.precision}, torch {cost.versions['torch']}"
    if cost.was_busy:
        yield f"the machine was not idle when the command started (load average {cost.load_average:.1f})"
    scan = f", scan by {cost.scan}" if cost.scan else ""
    yield f"{counted(cost.frames, 'frame')} of {cost.size[0]} x {cost.size[1]} per clip{scan}"
    yield "; ".join(filter(None, (f"energy: {cost.energy.source}", cost.energy.note)))
