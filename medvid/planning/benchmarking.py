"""Benchmark the machine, so that the planner's cost estimates rest on measured times, and cache the timings.

The plan depends on the timings, but which network is worth timing depends on the plan. `run_benchmarks` therefore
iterates: it plans with the timings so far, times a few real steps of that plan, and plans again. It begins with a
modest plan, and ends when the chosen one has been timed, or when the time allowed for benchmarks has run out.

`measure_machine` wraps this loop in a cache on disk. A *load probe* is a fixed piece of work that shows how busy the
machine is at the moment. Cached timings are reused only if the probes take about as long as when they were stored.

With several processes, all of them benchmark together and take the slowest result, so that they make the same plan.
"""

import json
import math
import platform
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from accelerate import Accelerator

import medvid_core
from medvid.own.cost import describe_layers
from medvid.own.fingerprints import is_editable
from medvid.planning.budget import Schedule
from medvid.planning.machine import BenchmarkTiming, Machine, round_coarsely
from medvid.planning.request import PlanRequest
from medvid.settings.plan import Plan
from medvid.system.cache_folder import find_cache_root
from medvid.system.hashes import hash_value
from medvid_core.data.cases import Case
from medvid_core.errors import MedvidError
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, OutputSpec

_BENCHMARK_FRACTION = 1 / 20
_MIN_BENCHMARK_S = 20.0
"""Benchmarking may take this fraction of the budget, or this many seconds if that is more."""

_STEPS_FRACTION = {"cpu": 1 / 40, "gpu": 1 / 200}
"""The fraction of the budget for one benchmark's steps. A short run loses more by waiting than by a rough timing."""

_MAX_STEPS_S = 3.0
"""The absolute limit on the steps of one benchmark, in seconds."""

_CHOSEN_PLAN_DIVISOR = 5
_OTHER_PLAN_DIVISOR = 14
"""The time for all benchmarks is divided by these: for the plan that would be chosen now, and for any other."""

_FIRST_CORE_MINUTES = {"cpu": 3.0, "gpu": 1000.0}
"""The first benchmark times the plan for this many minutes of one core. Smaller steps say little about a GPU."""

_FIRST_STEPS_FRACTION = {"cpu": 0.0, "gpu": 0.2}
"""The fraction of the budget that slow first steps may count for. A GPU loads and chooses its kernels in each run."""

_PROBE_S = {"cpu": 0.5, "gpu": 0.15}
"""The duration of each load probe. With a GPU, the host's speed matters less."""

_REFERENCE_PROBE_S = 0.0038
"""The ``host_s`` that `probe_load` measures on the reference core, for which costs are declared."""

_LOAD_TOLERANCE = 0.12
"""Cached timings are reused if the load probes differ from those stored with them by less than this fraction."""

Timer = Callable[[Plan, Sequence[Case], float], Mapping[str, float]]
"""Runs real steps of a plan on a few cases for the given seconds, without side effects. All processes call it together.

It returns the costs of one process:

- per clip: ``training_s``, ``loading_s`` and ``clip_gb`` (infinite if the memory runs out);
- per window: ``reading_s`` and ``forward_s``;
- per frame: ``encoding_s`` and ``preparing_s``; for masks also ``scoring_s`` and ``testing_s``, the total time of a
  frame in a validation and in the test;
- per micro-batch: ``overhead_s``, the time that does not depend on its size, which is included in ``training_s``;
- once: ``weights_gb``, and ``compiling_s`` for the extra time of the first steps.

On a CPU with bfloat16, ``training_bf16_s`` and ``encoding_bf16_s`` repeat two costs in that precision. A GPU has only
the latter.
"""

PlanChooser = Callable[[Machine], tuple[Schedule, Plan]]
"""Returns what would be planned for a machine."""


MaxReducer = Callable[[Mapping[str, float]], Mapping[str, float]]
"""Returns the maximum of each value over all processes, which call it together."""


class _Benchmark(NamedTuple):
    """A plan to be timed, and the schedule from which it was built."""

    schedule: Schedule
    plan: Plan


class _MachineTimings(NamedTuple):
    """The load probes of a machine, with the timings that were made at that load and the seconds that they took."""

    load: dict[str, float]
    planning_s: float
    timings: tuple[BenchmarkTiming, ...]


def measure_machine(
    request: PlanRequest, machine: Machine, choose: PlanChooser, time_step: Timer, accelerator: Accelerator
) -> Machine:
    """Return the machine with its timings. All processes call this together, and the slowest decides."""
    start_time = time.monotonic()

    reduce_max = partial(_reduce_max, accelerator)
    layers = _describe_editable_networks(request, lambda: choose(machine)[0].data.outputs)
    get_cache_path = partial(_get_cache_path, request, machine, accelerator.device, layers)
    load = reduce_max(probe_load(accelerator.device))
    known = _MachineTimings(load, machine.planning_s, machine.timings)
    # A missing or damaged cache file is ignored, since it only saves time.
    with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):
        known = _read_cache(get_cache_path(), machine, load) or known
    # Every process adopts the main process's values, since the others may have found another cache file, or none.
    load, planning_s, timings = accelerator.gather_objects(tuple(known))[0]
    slowness = round_coarsely(load["host_s"] / _REFERENCE_PROBE_S)
    with_cached_timings = replace(machine, slowness=slowness, planning_s=planning_s, timings=timings)
    measured = run_benchmarks(time_step, with_cached_timings, choose, lambda: time.monotonic() - start_time, reduce_max)
    # A benchmark that ran out of memory is not cached, since another job may have filled the GPU for the moment.
    ran_out_of_memory = any("training_s" not in timing.measured for timing in measured.timings)
    if measured.timings != timings and not ran_out_of_memory and accelerator.is_main_process:
        with suppress(MedvidError, OSError):
            _write_cache(get_cache_path(), measured, load)
    return measured


def _reduce_max(accelerator: Accelerator, values: Mapping[str, float]) -> dict[str, float]:
    """Return the maximum of each value over all processes."""
    all_values = accelerator.gather_objects(values)
    return {
        name: max(process_values[name] for process_values in all_values if name in process_values)
        for name in set().union(*all_values)
    }


def _read_cache(path: Path, machine: Machine, load: Mapping[str, float]) -> _MachineTimings | None:
    """Return the cached measurements; None if the machine's load was different when they were made."""
    stored = read_json(path)
    if not all(math.isclose(stored["load"][name], load[name], rel_tol=_LOAD_TOLERANCE) for name in load):
        return None
    is_same_plan = machine.device == "cpu" or stored["minutes"] == machine.minutes
    planning_s = float(stored["planning_s"]) if is_same_plan else machine.planning_s
    return _MachineTimings(stored["load"], planning_s, tuple(map(_read_timing, stored["timings"])))


def _write_cache(path: Path, machine: Machine, load: Mapping[str, float]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    timings = tuple(map(asdict, machine.timings))
    write_json(path, {"load": load, "minutes": machine.minutes, "planning_s": machine.planning_s, "timings": timings})


def _read_timing(stored: Mapping[str, Any]) -> BenchmarkTiming:
    """Return a timing from its cached record. A damaged record raises a KeyError, TypeError or ValueError."""
    timing = BenchmarkTiming(**stored)
    declared = (timing.declared[name.replace("_bf16", "")] for name in timing.measured)
    if min(declared) < 0 or timing.clips < 1 or not all(0 < cost < math.inf for cost in timing.measured.values()):
        raise ValueError("a cost is out of range")
    return timing


def run_benchmarks(
    time_step: Timer,
    machine: Machine,
    choose: PlanChooser,
    read_clock: Callable[[], float],
    reduce_max: MaxReducer = dict,
) -> Machine:
    """Benchmark the plan that the timings so far lead to, and repeat until it is already timed or time runs out.

    The time spent is added to the machine's ``planning_s``, which the plan subtracts from its budget. Compiling
    kernels is counted apart: it does not use up the time for benchmarks, and only a limited part of it is added.

    Args:
        time_step: benchmarks a plan.
        machine: the machine, with any timings that are already known.
        choose: makes the plan for a machine.
        read_clock: returns the seconds that benchmarking has taken so far.
        reduce_max: combines the values of all processes.
    """
    budget_s = 60 * machine.minutes
    allowed_s = max(_MIN_BENCHMARK_S, _BENCHMARK_FRACTION * budget_s)
    # The planning time before this call. A CPU's cached value is that of an earlier run, and is not counted again.
    earlier_planning_s = 0.0 if machine.timings and machine.device == "cpu" else machine.planning_s
    compiling_s = 0.0
    while True:
        benchmark = _find_next_benchmark(machine, choose)
        # All processes stop together, even if their hosts or their data lead them to different plans.
        end_s = read_clock() - compiling_s + benchmark.schedule.benchmark_s if benchmark else math.inf
        spare_s = allowed_s - reduce_max({"end_s": end_s})["end_s"]
        if benchmark is None or spare_s < 0:
            return machine

        seconds = min(spare_s / 2, _choose_duration_s(benchmark.schedule, machine, choose, allowed_s))
        costs, error = _run_benchmark(time_step, benchmark, seconds, reduce_max)
        if error and not _can_retry_in_float32(benchmark.schedule):
            return _record_failure(machine, error)
        elapsed_s = reduce_max({"spent_s": read_clock()})["spent_s"]
        if error:  # recording it makes the next plan use float32, which gets the full time again
            machine = replace(machine, half_precision_error=error)
            allowed_s += elapsed_s
            continue

        compiling_s += costs.pop("compiling_s", 0.0)
        timing = _make_timing(benchmark.schedule, costs, machine.memory_gb)
        benchmarking_s = min(allowed_s, elapsed_s - compiling_s)
        counted_compiling_s = min(compiling_s, _FIRST_STEPS_FRACTION[machine.kind] * budget_s)
        planning_s = round_coarsely(earlier_planning_s + benchmarking_s + counted_compiling_s)
        machine = replace(machine, timings=(*machine.timings, timing), planning_s=planning_s)


def _choose_duration_s(schedule: Schedule, machine: Machine, choose: PlanChooser, allowed_s: float) -> float:
    """Return for how long a schedule's steps are timed: longer if it is the one that would be chosen now."""
    chosen_schedule, _ = choose(machine)
    is_chosen = _get_benchmark_key(schedule) == _get_benchmark_key(chosen_schedule)
    divisor = _CHOSEN_PLAN_DIVISOR if is_chosen else _OTHER_PLAN_DIVISOR
    budget_s = 60 * machine.minutes
    return min(allowed_s / divisor, _MAX_STEPS_S, _STEPS_FRACTION[machine.kind] * budget_s)


def _run_benchmark(
    time_step: Timer, benchmark: _Benchmark, seconds: float, reduce_max: MaxReducer
) -> tuple[dict[str, float], str]:
    """Return the highest costs of all processes, and an error message, which is empty unless a process has failed."""
    try:
        local_costs = time_step(benchmark.plan, benchmark.schedule.data.benchmark_cases, seconds)
        message = "another process failed"
    except Exception as error:  # the run will raise it too, and can explain it better
        local_costs = {"failed": 1.0}
        message = str(error).partition("\n")[0].rstrip(".") or type(error).__name__
    costs = dict(reduce_max(local_costs))
    return costs, message if "failed" in costs else ""


def _can_retry_in_float32(schedule: Schedule) -> bool:
    """Whether the benchmark used half precision by the plan's choice, and not by the user's."""
    return schedule.machine.precision != "no" and "train.precision" not in schedule.fixed


def _record_failure(machine: Machine, error: str) -> Machine:
    """Record an error that ends benchmarking. An earlier one is blamed on half precision only if float32 has worked."""
    works_in_float32 = bool(machine.valid_timings)
    return replace(
        machine, benchmark_error=error, half_precision_error=machine.half_precision_error if works_in_float32 else ""
    )


def _make_timing(schedule: Schedule, costs: Mapping[str, float], memory_gb: float) -> BenchmarkTiming:
    """Return the timing of a schedule. It lacks ``training_s`` if the device's ``memory_gb`` did not suffice."""
    costs = dict(costs)
    if math.isinf(costs["clip_gb"]):  # all that is known is that this micro-batch needs at least the whole memory
        costs["clip_gb"] = memory_gb / schedule.micro_batch_size
        costs.pop("training_s", None)
    network, batch = _get_benchmark_key(schedule)
    return BenchmarkTiming(
        network=network,
        batch=batch,
        declared=schedule.declared_costs,
        measured={name: round_coarsely(cost) for name, cost in sorted(costs.items())},
        clips=schedule.micro_batch_size,
        precision=schedule.machine.precision,
    )


def _find_next_benchmark(machine: Machine, choose: PlanChooser) -> _Benchmark | None:
    """Return the next plan to benchmark; None if everything that could change the choice has been timed."""
    for schedule, plan in _list_benchmarks(machine, choose):
        if not any(_is_timing_of(timing, schedule) for timing in machine.timings) and schedule.fits_memory:
            return _Benchmark(schedule, plan)
    return None


def _is_timing_of(timing: BenchmarkTiming, schedule: Schedule) -> bool:
    """Whether a timing is valid for a schedule. Other declared costs show that the videos or the network differ."""
    return (
        (timing.network, timing.batch) == _get_benchmark_key(schedule)
        and timing.declared == schedule.declared_costs
        and timing.precision == schedule.machine.precision
    )


def _list_benchmarks(machine: Machine, choose: PlanChooser) -> Iterator[tuple[Schedule, Plan]]:
    """Yield the plans that need a timing. The first is a modest one, in case the machine is slow.

    Small steps leave much of a device idle, and so make larger ones look too slow. Unless that overhead is known, the
    plan for a longer time is tried too. On a CPU, it also finds the networks that only bfloat16 makes affordable.
    """
    if not machine.valid_timings:
        minutes = _FIRST_CORE_MINUTES[machine.kind] / machine.speed
        first_minutes = min(minutes, machine.minutes) if machine.device == "cpu" else minutes
        yield choose(replace(machine, minutes=first_minutes))
        return
    schedule, plan = choose(machine)
    yield schedule, plan
    if not schedule.overhead_s:
        cpu_factor = 2 if machine.bf16 else 1.5
        budget_factor = cpu_factor if machine.device == "cpu" else 4
        yield choose(replace(machine, minutes=budget_factor * machine.minutes))
    # Some GPUs are slower in fp16 than in float32, so the same plan is timed once in float32 for comparison.
    is_compared = any(timing.precision == "no" for timing in machine.timings)
    if machine.precision == "fp16" and not is_compared and "train.precision" not in schedule.fixed:
        yield _convert_to_float32(schedule, plan, machine)


def _convert_to_float32(schedule: Schedule, plan: Plan, machine: Machine) -> tuple[Schedule, Plan]:
    """Return the same schedule and plan without half precision. The fp16 timings serve as the first estimate."""
    choices = tuple(choice for choice in plan.choices if choice.topic != "precision")
    timings = tuple(replace(timing, precision="no") for timing in machine.timings)
    float32_machine = replace(machine, fp16=False, timings=timings)
    return replace(schedule, machine=float32_machine), replace(plan, choices=choices)


def _get_benchmark_key(schedule: Schedule) -> tuple[str, str]:
    """Return the network's summary, and the shape of a micro-batch as text: clips x frames x height x width."""
    sides = (schedule.micro_batch_size, schedule.frames, *(schedule.patch or schedule.size))
    return schedule.candidate.summary, " x ".join(map(str, sides))


def probe_load(device: torch.device) -> dict[str, float]:
    """Time two fixed pieces of work, one on a core and one on the device. They take longer on a busy machine."""
    numbers = list(range(6000))
    matrix = torch.ones((384, 384) if device.type == "cpu" else (2048, 2048), device=device)
    duration_s = _PROBE_S["cpu" if device.type == "cpu" else "gpu"]
    probes: dict[str, Callable[[], object]] = {
        "host_s": lambda: zlib.compress(json.dumps([number * number % 9973 for number in numbers]).encode()),
        "device_s": lambda: (matrix @ matrix).sum().item(),
    }
    load = {}
    for name, work in probes.items():
        work()
        start_time = time.perf_counter()
        repeats = 0
        while (spent := time.perf_counter() - start_time) < duration_s or not repeats:
            work()
            repeats += 1
        load[name] = spent / repeats
    return load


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
    gpu_mode = (machine.is_experimental,) if machine.device != "cpu" else ()  # replayed steps take other times
    models: list[object] = [(draft.model.name, draft.model.candidates)]
    for relative in request.relatives:
        spec = registry().get(ModelSpec, relative.model)
        models.append((relative, spec.candidates, spec.overrides))
    key = repr((hardware, *gpu_mode, torch.__version__, medvid_core.__version__, settings, models, layers))
    return find_cache_root(draft.config.cache) / "timings" / f"{hash_value(key)[:32]}.json"
