"""The provenance of a run, as (name, value) pairs for its report. The records of older runs may lack any entry."""

import json
from collections.abc import Mapping
from typing import Any

from medvid.formatting import as_float, counted, duration
from medvid.reports.rundata import RunData
from medvid.runs.weights import read_initial_weights
from medvid_core.errors import shell_quote

Facts = list[tuple[str, object]]

_PRECISION_NAMES = {"no": "float32", "bf16": "bfloat16 and float32, mixed", "fp16": "float16 and float32, mixed"}
_SPLIT_NAMES = {"train": "training", "val": "validation", "test": "test"}


def describe_training(run: RunData) -> list[str]:
    """Return short phrases on the tasks, initial weights, model size, data and training time."""
    model = _get_section(run, "model")
    data = _get_section(run, "dataset")
    phrases = [f"{output.name}: {output.task.replace('_', ' ')}" for output in run.outputs if run.non_mask_outputs]
    if preset := run.record.get("preset"):
        phrases.append(f"preset {preset}")
    phrases.append(f"weights: {read_initial_weights(run.record.get('weights'), run.record)['name']}")
    if num_parameters := model.get("parameters"):
        phrases.append(
            f"{num_parameters / 1e6:.2f} M parameters"
            if num_parameters >= 1e5
            else f"{num_parameters / 1e3:.1f} k parameters"
        )
    if counts := {split: count for split, count in (data.get("cases") or {}).items() if count}:
        cases = " + ".join(f"{count} {_SPLIT_NAMES.get(split, split)}" for split, count in counts.items())
        phrases.append(f"{cases} {'videos' if run.record.get('studies') else 'cases'}")
    if omitted := data.get("omitted"):
        read_counts = " + ".join(str(count - omitted[split]) for split, count in counts.items())
        phrases.append(f"of which the run has read {read_counts}")
    if unlabelled := data.get("unlabelled"):
        phrases.append(counted(unlabelled["videos"], "unlabelled video"))
    if steps := [line["step"] for line in run.log if line.get("kind") == "train"]:
        phrases.append(f"{counted(int(max(steps)), 'step')} in {duration(as_float(run.record.get('seconds')))}")
    if variant := model.get("variant"):
        phrases.append(variant)
    return phrases


def list_origin(run: RunData) -> Facts:
    """Return the command, initial weights, data, time and memory of a run."""
    record = run.record
    model = _get_section(run, "model")
    data = _get_section(run, "dataset")
    weights = _get_section(run, "weights")
    scan = _get_section(run, "scan")
    command = record.get("command")
    memory_mib = as_float(record.get("peak_memory_mib"))
    return [
        ("command", " ".join(map(shell_quote, command)) if isinstance(command, list) else command),
        ("model", f"{model.get('name', '')} {model.get('version', '')}".strip()),
        ("started from", weights.get("name")),
        ("terms of those weights", weights.get("terms")),
        ("weights kept from", _describe_kept_step(_get_section(run, "best"))),
        ("data", " at ".join(str(data[key]) for key in ("name", "root") if data.get(key))),
        ("data fingerprint", str(data.get("fingerprint", ""))[:16]),
        ("training time", duration(record["seconds"]) if record.get("seconds") is not None else ""),
        ("peak memory", f"{memory_mib / 1024:.2f} GiB" if memory_mib >= 0 else ""),
        ("selective scan", f"{scan['backend']}: {scan['reason']}" if "reason" in scan else ""),
        ("precision", _PRECISION_NAMES.get(str(record.get("precision")), record.get("precision"))),
        *((key, record.get(key)) for key in ("seed", "started", "directory")),
    ]


def _describe_kept_step(best: Mapping[str, Any]) -> str:
    """Name the step whose weights were kept. A run that was never validated records step 0 without a value."""
    if best.get("step") is None:
        return ""
    if best["step"] == 0 and best.get("value") is None:
        return "the last step"
    return f"step {best['step']}"


def list_plan(run: RunData) -> Facts:
    """Return each choice of the automatic plan with its reason."""
    return [(choice["topic"], choice["reason"]) for choice in _get_section(run, "plan").get("choices", ())]


def list_details(run: RunData) -> dict[str, Facts]:
    """Return the long lists (origins of settings, versions, hardware, skipped cases and splits), by title."""
    groups = {
        "Where each setting came from": _get_section(run, "origins"),
        "Versions": {**_get_section(run, "versions"), **_get_section(run, "plugins")},
        "Hardware": _get_section(run, "hardware"),
        "Excluded cases": _get_section(run, "dataset").get("skipped") or {},
        "Which case is in which split": {split: ", ".join(ids) for split, ids in run.splits.items()},
    }
    return {title: [(name, _as_text(value)) for name, value in group.items()] for title, group in groups.items()}


def _get_section(run: RunData, key: str) -> Mapping[str, Any]:
    group = run.record.get(key)
    return group if isinstance(group, Mapping) else {}


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, default=str)
