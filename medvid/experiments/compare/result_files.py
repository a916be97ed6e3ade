"""The content of ``comparison.csv`` and ``comparison.json``.

A *row* (`ComparisonRow`) is one model, with one run for each seed; ``row.trained`` is the first of its trainings.
``row.differences`` are taken from the first row, the reference. *Baselines* are trivial predictors, such as a constant.
"""

from dataclasses import asdict
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import ResultRow, read_baselines
from medvid.experiments.compare.cost_tables import (
    ESTIMATED_COLUMNS,
    MEASURED_COLUMNS,
    VIDEO_COLUMNS,
)
from medvid.experiments.compare.operations import ENERGY_CAVEAT
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.experiments.presentation import describe_data
from medvid.reports.result_tables import (
    flatten_values,
)


def list_csv_lines(comparison: ComparisonResults) -> list[dict[str, Any]]:
    """Return a line with every number for each model and each trivial baseline."""
    baselines = [{"model": row.label, **_get_defined_values(comparison, row)} for row in comparison.baselines.values()]
    return [*(_flatten_row(comparison, row) for row in comparison.rows), *baselines]


def _flatten_row(comparison: ComparisonResults, row: ComparisonRow) -> dict[str, Any]:
    """Return the CSV line of a row. A metric has several columns, such as ``dice``, ``dice:p`` and ``dice:p_holm``."""
    training = describe_training(row.trained)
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
        "training": describe_training(trained),
        "no_result": str(row.unbeaten_baseline or ""),
    }


def describe_training(run: FinishedRun) -> dict[str, Any]:
    """Return the published method of a run if it has one, its differences from that, and how long it was trained."""
    method = run.record.get("method") or {}
    return {
        "method": f"{method['name']} ({method['source']})" if method else "",
        "differences": method.get("without_origins", ()),
        "steps": run.steps,
        "minutes": run.record["seconds"] / 60 if "seconds" in run.record else None,
        "clip": (run.info.frames, *run.info.size),
    }
