"""Start planned runs on CAMUS as a user would, and read their speed from their logs."""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from benchmarks.gpu.processes import MeasurementError
from medvid import StoredRun

WARMUP_STEPS = 40
MARGIN_STEPS = 2
"""So many steps on either side of a validation do not count, because their losses may be logged late."""


def prepare_run(data: Path, folder: Path, minutes: float, settings: Sequence[str]) -> tuple[StoredRun, list[object]]:
    """Empty a folder, and return the run in it and the arguments for Python that train it with an empty cache."""
    shutil.rmtree(folder, ignore_errors=True)
    run = StoredRun(folder / "run")
    arguments = ["-m", "medvid", "--model", "vivim", "--data", data, "--yes", "--out", run.path]
    return run, [*arguments, f"train.minutes={minutes:g}", f"cache={folder / 'cache'}", *settings]


def list_step_times(log: Sequence[Mapping[str, Any]]) -> list[float]:
    """Return the seconds of each step after the warm-up, without those around a validation."""
    ended_at = {line["step"]: line["seconds"] for line in log if line["kind"] == "train"}
    validated = [line["step"] for line in log if line["kind"] == "evaluation"]
    excluded = {step + offset for step in validated for offset in range(1 - MARGIN_STEPS, 1 + MARGIN_STEPS)}
    steps = [step for step in ended_at if step > WARMUP_STEPS and step not in excluded]
    return [ended_at[step] - ended_at[step - 1] for step in steps]


def describe_training(run: StoredRun) -> dict[str, Any]:
    """Return what a run trains, and its frames a second, with and without its validations and checkpoints."""
    log = run.log
    step_times = list_step_times(log)
    if not step_times:
        raise MeasurementError(f"{run.path.parent.name} took too few steps between its validations")
    config = yaml.safe_load(run.config_file.read_text("utf-8"))
    batch_frames = config["train"]["batch_size"] * config["clip"]["frames"]
    ended_at = [line["seconds"] for line in log if line["kind"] == "train"][WARMUP_STEPS - 1 :]
    return {
        "encoder": config["model"]["encoder"],
        "parameters": run.record["model"]["parameters"],
        "size": config["clip"].get("patch") or config["clip"]["size"],
        "batch_frames": batch_frames,
        "precision": run.record["precision"],
        "last_step_at_s": ended_at[-1],
        "frames_per_s": batch_frames * len(step_times) / sum(step_times),
        "frames_per_s_with_validation": batch_frames * (len(ended_at) - 1) / (ended_at[-1] - ended_at[0]),
    }
