"""The six measurements. Each yields its results by name as soon as it has them."""

import argparse
import contextlib
import importlib.util
import os
import re
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

import medvid
from benchmarks.gpu import inputs, processes, runs
from benchmarks.gpu.processes import MeasurementError
from benchmarks.gpu.step_time import READY
from benchmarks.measuring import RIVALS
from benchmarks.rivals.varied_unet import read_videos, score

type Result = dict[str, Any]
type Results = Iterator[tuple[str, Result]]

POLL_S = 0.1
LOAD_WINDOW_S = 5

AS_PUBLISHED = "train.method=paper train.short_run=false"
SYSTEMS = {
    "vivim": f"masks.csv {AS_PUBLISHED}",
    "medivista-sam": f"masks.csv {AS_PUBLISHED}",
    "two-stream": f"labels.csv {AS_PUBLISHED} preprocess.person=background preprocess.mask=background "
    "preprocess.flow=dis",
    "cnn-mamba": "labels.csv preset=full",
}
"""The manifest and settings of each system. The substitutes in two-stream's preprocessor do not change its step."""

ONLY_STEPS = "--weights random train.epochs=1000 train.evaluate_every=1000 train.patience=0"


def copy_data(options: argparse.Namespace) -> Path:
    if options.camus is None:
        raise MeasurementError("it needs --camus")
    return inputs.copy_camus(options.camus, options.out / "camus")


def attempt(measure: Callable[..., Result], *arguments: Any) -> Result:
    """Return a result, or why there is none."""
    try:
        return measure(*arguments)
    except MeasurementError as error:
        return {"missing": str(error)}


def train_nnunet(options: argparse.Namespace, data: Path) -> Result:
    if options.nnunet_dice is not None:
        return {"dice": options.nnunet_dice, "seconds": options.nnunet_seconds}
    if options.nnunet is None and not importlib.util.find_spec("nnunetv2"):
        raise MeasurementError("nnunetv2 is not installed")
    log = options.out / "nnunet.log"
    script = [RIVALS / "nnunet_2d.py", "--gpu", options.nnunet_seconds, data / inputs.DEVELOPMENT, data / inputs.TEST]
    with processes.start_python(log, *script, python=options.nnunet or sys.executable) as process:
        processes.require_success(process, log)
    (dice,) = re.findall(rf"{inputs.TEST}: Dice ([\d.]+);", log.read_text("utf-8"))
    return {"dice": float(dice), "seconds": options.nnunet_seconds}


def score_run(run: medvid.StoredRun, data: Path) -> float:
    """Return the Dice of the test patients, computed by the function that scores nnU-Net."""
    predictor = medvid.Predictor.load(run)
    dice = []
    for frames, masks in read_videos(data / inputs.TEST, "L"):
        predicted = predictor(frames[..., 0].astype(np.uint8)).masks
        dice.append(list(score(torch.tensor(predicted), torch.tensor(masks), int(masks.max()) + 1)))
    return float(np.nanmean(np.nanmean(dice, 1)))


def time_whole_run(options: argparse.Namespace, data: Path, minutes: float) -> Result:
    folder = options.out / f"dice-{minutes:g}"
    run, arguments = runs.prepare_run(data, folder, minutes, options.settings)
    started = time.perf_counter()
    with processes.start_python(folder / "medvid.log", *arguments) as process:
        processes.require_success(process, folder / "medvid.log")
    return {"seconds": time.perf_counter() - started, "dice": score_run(run, data)}


def measure_dice(options: argparse.Namespace) -> Results:
    """Give medvid one budget after another, until it has the Dice of nnU-Net."""
    data = copy_data(options)
    rival = attempt(train_nnunet, options, data)
    yield "nnU-Net", rival
    for minutes in sorted(options.dice_minutes):
        result = attempt(time_whole_run, options, data, minutes)
        yield f"train.minutes={minutes:g}", result
        if result.get("dice", 0) >= rival.get("dice", np.inf):
            break


def add_rival_training(options: argparse.Namespace, run: medvid.StoredRun, cores: int) -> Result:
    result = runs.describe_training(run)
    script = ["-m", "benchmarks.gpu.rival_training", run.path, copy_data(options) / inputs.DEVELOPMENT]

    def train_rival() -> Result:
        return processes.run_python(run.path.with_name("rival.log"), *script, options.seconds, cores=cores)

    return result | {"rival": attempt(train_rival)}


def time_training(options: argparse.Namespace, cores: int) -> Result:
    """Stop a planned run once enough of its steps are timed."""
    if cores > len(os.sched_getaffinity(0)):
        raise MeasurementError(f"this machine has {len(os.sched_getaffinity(0))} cores")
    folder = options.out / f"training-{cores}"
    run, arguments = runs.prepare_run(copy_data(options), folder, options.minutes, options.settings)
    with processes.start_python(folder / "medvid.log", *arguments, cores=cores) as process:
        while process.poll() is None and sum(runs.list_step_times(run.log)) < 2 * options.seconds:
            time.sleep(0.5)
        if process.poll():
            raise processes.describe_failure(folder / "medvid.log")
    return add_rival_training(options, run, cores)


def measure_training(options: argparse.Namespace) -> Results:
    for cores in options.cores:
        whole_run = medvid.StoredRun(options.out / "busy" / "run")
        if "busy" in options.rows and whole_run.finished and cores == len(os.sched_getaffinity(0)):
            yield f"{cores} cores", attempt(add_rival_training, options, whole_run, cores)  # it is the same command
        else:
            yield f"{cores} cores", attempt(time_training, options, cores)


def can_sample_load() -> bool:
    return torch.cuda.is_available() and importlib.util.find_spec("pynvml") is not None


def measure_busy(options: argparse.Namespace) -> Results:
    """Sample the fraction of time in which a kernel runs, as NVML reports it, throughout a whole command."""
    if not can_sample_load():
        raise MeasurementError("it needs a CUDA GPU, and the package nvidia-ml-py")
    folder = options.out / "busy"
    run, arguments = runs.prepare_run(copy_data(options), folder, options.minutes, options.settings)
    torch.cuda.utilization()  # starts NVML
    started, loads = time.perf_counter(), {}
    with processes.start_python(folder / "medvid.log", *arguments) as process:
        while process.poll() is None:
            window = int((time.perf_counter() - started) / LOAD_WINDOW_S)
            loads.setdefault(window, []).append(torch.cuda.utilization())
            time.sleep(POLL_S)
        processes.require_success(process, folder / "medvid.log")
    yield (
        f"train.minutes={options.minutes:g}",
        {
            "seconds": time.perf_counter() - started,
            "percent": statistics.fmean(load for window in loads.values() for load in window),
            f"percent_by_{LOAD_WINDOW_S}_s": [round(statistics.fmean(window)) for window in loads.values()],
            "dice": run.record["results"]["dice"],
            "training": attempt(runs.describe_training, run),
        },
    )


def list_step_arguments(options: argparse.Namespace, system: str, folder: Path) -> list[object]:
    manifest, *settings = f"{SYSTEMS[system]} {ONLY_STEPS}".split()
    data = inputs.write_videos(options.out / "videos") / manifest
    run = ["--model", system, "--data", data, "--out", folder / "run", f"cache={folder / 'cache'}", *settings]
    return ["-m", "benchmarks.gpu.step_time", options.seconds, *run, *options.settings]


def measure_steps(options: argparse.Namespace) -> Results:
    """Set up a group of systems, and time each while the others wait."""
    groups = [options.systems] if options.together else [[system] for system in options.systems]
    for group in groups:
        with contextlib.ExitStack() as stack:
            started = {}
            for system in group:
                folder = options.out / f"steps-{system}"
                shutil.rmtree(folder, ignore_errors=True)
                log, arguments = folder / "medvid.log", list_step_arguments(options, system, folder)
                started[system] = stack.enter_context(processes.start_python(log, *arguments)), log
            for process, log in started.values():
                while process.poll() is None and READY not in log.read_text("utf-8", "replace"):
                    time.sleep(POLL_S)
            for system, (process, log) in started.items():
                process.stdin.close()
                result = attempt(processes.read_result, process, log)
                processes.end_group(process)
                yield system, result


def measure_prediction(options: argparse.Namespace) -> Results:
    trained = [options.run] if options.run else [*options.out.glob("busy/run"), *options.out.glob("dice-*/run")]
    finished = [run for run in trained if medvid.StoredRun(run).finished]
    if not finished:
        raise MeasurementError("it needs a finished run: measure the row busy or dice first, or give --run")
    script = ["-m", "benchmarks.gpu.prediction", finished[0], copy_data(options) / inputs.TEST, options.seconds / 2]
    yield from processes.run_python(options.out / "prediction.log", *script).items()


def measure_mamba(options: argparse.Namespace) -> Results:
    result = processes.run_python(options.out / "mamba.log", Path(__file__).with_name("mamba_layers.py"))
    yield "layers", result


ROWS = {
    "busy": measure_busy,
    "training": measure_training,
    "dice": measure_dice,
    "steps": measure_steps,
    "prediction": measure_prediction,
    "mamba": measure_mamba,
}
"""In the order of measuring: later rows use the runs of earlier ones."""
