"""Measure the machine for the planner: run the benchmarks of `medvid.planning.benchmarking`, with a cache on disk.

A *load probe* is a fixed piece of work that shows how busy the machine is at the moment. Cached timings are reused only
if the probes take about as long as when the timings were stored. A cache file holds::

    {"load": {"host_s": 0.004, "device_s": 0.001},    the seconds of the two probes
     "minutes": 15.0,                                 the time budget of the run
     "planning_s": 12.3,                              how long planning took
     "timings": [{"network": …, "batch": …}, …]}      each a `BenchmarkTiming`
"""

import json
import math
import platform
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from accelerate import Accelerator

import medvid_core
from medvid.own.cost import describe_layers
from medvid.own.fingerprints.single import is_editable
from medvid.planning.benchmarking import PlanChooser, Timer, run_benchmarks
from medvid.planning.machine import BenchmarkTiming, Machine, round_coarsely
from medvid.planning.request import PlanRequest
from medvid.system.cache_folder import find_cache_root
from medvid.system.hashes import hash_value
from medvid_core.errors import MedvidError
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, OutputSpec

_PROBE_S = {"cpu": 0.5, "gpu": 0.15}
"""The duration of each load probe. With a GPU, the host's speed matters less."""

_REFERENCE_PROBE_S = 0.0038
"""The ``host_s`` that `probe_load` measures on the reference core, for which costs are declared."""

_LOAD_TOLERANCE = 0.12
"""Cached timings are reused if the load probes differ from those stored with them by less than this fraction."""


class _MachineTimings(NamedTuple):
    """The load probes of a machine, with the timings that were made at that load and the seconds that they took."""

    load: dict[str, float]
    planning_s: float
    timings: tuple[BenchmarkTiming, ...]


def measure_machine(
    request: PlanRequest, machine: Machine, choose: PlanChooser, time_step: Timer, accelerator: Accelerator
) -> Machine:
    """Return the machine with its timings. All processes call this together, and the slowest decides.

    Args:
        request: the model, data and settings, for which the timings are cached.
        machine: the hardware and the time budget.
        choose: makes the plan for a machine.
        time_step: benchmarks a plan.
        accelerator: the processes, and the device of each.
    """
    start_time = time.monotonic()

    def read_clock() -> float:
        return time.monotonic() - start_time

    def find_outputs() -> tuple[OutputSpec, ...]:
        schedule, _ = choose(machine)
        return schedule.data.outputs

    reduce_max = partial(_reduce_max, accelerator)
    layers = _describe_editable_networks(request, find_outputs)
    get_cache_path = partial(_get_cache_path, request, machine, accelerator.device, layers)

    # 1. Start from the cached timings, if they were made at the present load.
    present_load = reduce_max(probe_load(accelerator.device))
    known = _MachineTimings(present_load, machine.planning_s, machine.timings)
    # A missing or damaged cache file is ignored, since it only saves time.
    with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):
        known = _read_cache(get_cache_path(), machine, present_load) or known
    # Every process adopts the main process's values, since the others may have found another cache file, or none.
    known = _MachineTimings(*accelerator.gather_objects(tuple(known))[0])
    slowness = round_coarsely(known.load["host_s"] / _REFERENCE_PROBE_S)
    with_known_timings = replace(machine, slowness=slowness, planning_s=known.planning_s, timings=known.timings)

    # 2. Benchmark what is still missing.
    measured = run_benchmarks(time_step, with_known_timings, choose, read_clock, reduce_max)

    # 3. Cache the result, unless a benchmark ran out of memory: another job may have filled the GPU for the moment.
    ran_out_of_memory = any("training_s" not in timing.measured for timing in measured.timings)
    if measured.timings != known.timings and not ran_out_of_memory and accelerator.is_main_process:
        with suppress(MedvidError, OSError):
            _write_cache(get_cache_path(), measured, known.load)
    return measured


def _reduce_max(accelerator: Accelerator, values: Mapping[str, float]) -> dict[str, float]:
    """Return the maximum of each value over all processes."""
    all_values = accelerator.gather_objects(values)
    return {
        name: max(process_values[name] for process_values in all_values if name in process_values)
        for name in set().union(*all_values)
    }


def probe_load(device: torch.device) -> dict[str, float]:
    """Time two fixed pieces of work, one on a core and one on the device. They take longer on a busy machine."""
    numbers = list(range(6000))
    matrix = torch.ones((384, 384) if device.type == "cpu" else (2048, 2048), device=device)
    duration_s = _PROBE_S["cpu" if device.type == "cpu" else "gpu"]

    def work_on_host() -> object:
        return zlib.compress(json.dumps([number * number % 9973 for number in numbers]).encode())

    def work_on_device() -> object:
        return (matrix @ matrix).sum().item()

    return {"host_s": _time_work(work_on_host, duration_s), "device_s": _time_work(work_on_device, duration_s)}


def _time_work(work: Callable[[], object], duration_s: float) -> float:
    """Repeat some work for ``duration_s``, and at least once. Return the mean seconds of one repeat."""
    work()  # warm-up
    start_time = time.perf_counter()
    repeats = 0
    while True:
        spent_s = time.perf_counter() - start_time
        if repeats and spent_s >= duration_s:
            return spent_s / repeats
        work()
        repeats += 1


def _read_cache(path: Path, machine: Machine, load: Mapping[str, float]) -> _MachineTimings | None:
    """Return the cached measurements; None if the machine's load was different when they were made."""
    stored = read_json(path)
    if not all(math.isclose(stored["load"][name], load[name], rel_tol=_LOAD_TOLERANCE) for name in load):
        return None
    # The plan subtracts ``planning_s`` from its budget. A GPU reuses the stored value only for the same budget.
    reuses_planning_time = machine.device == "cpu" or stored["minutes"] == machine.minutes
    planning_s = float(stored["planning_s"]) if reuses_planning_time else machine.planning_s
    return _MachineTimings(stored["load"], planning_s, tuple(map(_read_timing, stored["timings"])))


def _read_timing(stored: Mapping[str, Any]) -> BenchmarkTiming:
    """Return a timing from its cached record. A damaged record raises a KeyError, TypeError or ValueError."""
    timing = BenchmarkTiming(**stored)
    # A cost in bfloat16, such as ``training_bf16_s``, is declared under its plain name, ``training_s``.
    declared_costs = (timing.declared[name.replace("_bf16", "")] for name in timing.measured)
    if min(declared_costs) < 0 or timing.clips < 1:
        raise ValueError("a cost is out of range")
    if not all(0 < cost < math.inf for cost in timing.measured.values()):
        raise ValueError("a cost is out of range")
    return timing


def _write_cache(path: Path, machine: Machine, load: Mapping[str, float]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    timings = tuple(map(asdict, machine.timings))
    write_json(path, {"load": load, "minutes": machine.minutes, "planning_s": machine.planning_s, "timings": timings})


def _describe_editable_networks(request: PlanRequest, get_outputs: Callable[[], tuple[OutputSpec, ...]]) -> list[str]:
    """Describe the layers of networks whose source is editable, so that an edit invalidates their cached timings."""
    names = (request.draft.config.model.name, *(relative.model for relative in request.relatives))
    editable = [registry().get(ModelSpec, name) for name in names if is_editable("model", name)]
    return [describe_layers(model, request.draft, get_outputs()) for model in editable]


def _get_cache_path(request: PlanRequest, machine: Machine, device: torch.device, layers: Sequence[str] = ()) -> Path:
    """Return the cache file for the timings of this machine, model, data and settings."""
    draft = request.draft
    device_name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    settings = {key: value for key, value in draft.settings.items() if key not in ("seed", "train.minutes")}
    hardware = platform.node(), device_name, machine.processes, machine.cores, machine.count_loaders(), machine.bf16
    gpu_mode = (machine.is_experimental,) if machine.device != "cpu" else ()  # the experimental paths change timings
    models: list[object] = [(draft.model.name, draft.model.candidates)]
    for relative in request.relatives:
        spec = registry().get(ModelSpec, relative.model)
        models.append((relative, spec.candidates, spec.overrides))
    key = repr((hardware, *gpu_mode, torch.__version__, medvid_core.__version__, settings, models, layers))
    return find_cache_root(draft.config.cache) / "timings" / f"{hash_value(key)[:32]}.json"
