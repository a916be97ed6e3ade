"""Measure medvid beside its rivals on one CUDA GPU, and print the table.

    python -m benchmarks.gpu --camus PATIENTS/camus-ends --out runs/gpu

The rows are:

  dice        the time of a whole command that reaches the Dice that nnU-Net has after three minutes of steps
  training    frames a second of a planned run, beside rivals/fast_unet.py on the same network, size and batch
  steps       a step of each published system in a real run, beside the time of its kernels
  busy        the fraction of a whole planned run in which the card works
  prediction  frames a second of Predictor, beside rivals/plain_prediction.py
  mamba       Mamba layers, beside mamba-ssm with causal-conv1d

It measures the experimental paths (MEDVID_EXPERIMENTAL_GPU=1), or with --plain the default ones. Each kind has its own
table. Results are kept in --out as JSON, with profiles and logs, so that rows of separate calls make one table.
Nothing else may use the card meanwhile. It needs Linux.
"""

import argparse
import importlib.metadata
import json
import os
import platform
import time
from pathlib import Path

import torch

from benchmarks.gpu.processes import MeasurementError
from benchmarks.gpu.report import format_report
from benchmarks.gpu.rows import ROWS, SYSTEMS
from benchmarks.measuring import say
from medvid.system.current_gpu import is_experimental_enabled

PACKAGES = ("medvid-core", "torch", "triton", "nnunetv2", "mamba-ssm", "causal-conv1d")
WHOLE_ROW = "all"


def describe_machine() -> str:
    card = torch.cuda.get_device_name() if torch.cuda.is_available() else "No GPU"
    versions = [f"Python {platform.python_version()}", f"CUDA {torch.version.cuda}"]
    for package in PACKAGES:
        installed = next(iter(importlib.metadata.distributions(name=package)), None)
        if installed:
            versions.append(f"{package} {installed.version}")
    paths = "with" if is_experimental_enabled() else "without"
    return f"{card}, {len(os.sched_getaffinity(0))} cores, {paths} the experimental paths; {', '.join(versions)}."


def read_results(file: Path) -> dict[str, dict]:
    return json.loads(file.read_text("utf-8")) if file.is_file() else {}


def measure_row(row: str, options: argparse.Namespace) -> None:
    """Add each result to the row's file at once. It replaces an earlier one of the same name."""
    file, started = options.out / f"{row}.json", time.perf_counter()
    results = read_results(file)
    results.pop(WHOLE_ROW, None)

    def store(name: str, result: dict) -> None:
        say(f"{row}, {name}, after {time.perf_counter() - started:.0f} s: {json.dumps(result)}")
        results[name] = result | {"machine": describe_machine()}
        file.write_text(json.dumps(results, indent=1), "utf-8")

    try:
        for name, result in ROWS[row](options):
            store(name, result)
    except MeasurementError as error:
        store(WHOLE_ROW, {"missing": str(error)})


def parse_options() -> argparse.Namespace:
    def absolute(text: str) -> Path:
        return Path(text).absolute()

    parser = argparse.ArgumentParser(
        "python -m benchmarks.gpu", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--out", type=absolute, required=True)
    add("--camus", type=absolute, help="what benchmarks/camus_ends.py has written")
    add("--rows", nargs="*", choices=ROWS, default=list(ROWS), help="measure only these; with none, print the table")
    add("--plain", action="store_true", help="do not set MEDVID_EXPERIMENTAL_GPU=1")
    add("--seconds", type=float, default=4, help="the length of a timing of steps or predictions (default: 4)")
    add("--minutes", type=float, default=5, help="busy, training: the run's budget (default: 5)")
    add("--cores", type=int, nargs="+", default=[16, 4], help="training: numbers of cores (default: 16 4)")
    add("--dice-minutes", type=float, nargs="+", default=[0.5, 1, 1.4, 3], help="dice: the budgets to try")
    add("--nnunet", type=absolute, metavar="PYTHON", help="dice: the Python that has nnunetv2 and timm")
    add("--nnunet-seconds", type=float, default=180, help="dice: the time of nnU-Net's steps (default: 180)")
    add("--nnunet-dice", type=float, help="dice: what nnU-Net has reached in that time on this card; it is not run")
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="steps: only these")
    add("--together", action="store_true", help="steps: set up all systems at once, if the card has room for them")
    add("--run", type=absolute, help="prediction: a run on CAMUS (default: one of the rows busy and dice)")
    add("--settings", nargs="+", default=[], metavar="KEY=VALUE", help="further settings of every run, for a trial")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    os.environ["MEDVID_EXPERIMENTAL_GPU"] = "0" if options.plain else "1"
    options.out /= "plain" if options.plain else "experimental"
    options.out.mkdir(parents=True, exist_ok=True)
    for row in ROWS:
        if row in options.rows:
            measure_row(row, options)
    print(format_report({row: read_results(options.out / f"{row}.json") for row in ROWS}))


if __name__ == "__main__":
    main()
