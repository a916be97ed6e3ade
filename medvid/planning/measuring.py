"""Measure the machine for a plan: climb from the cheapest network to the one that is chosen, and keep the timings."""

import json
import math
import platform
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator

import medvid_core
from medvid.own.cost import describe_layers
from medvid.own.fingerprints import is_editable
from medvid.planning.budget import Schedule
from medvid.planning.machine import Machine, Timing, round_coarsely
from medvid.planning.request import PlanRequest
from medvid.settings.plan import Plan
from medvid.system.cache_folder import find_root
from medvid.system.hashes import hash_of
from medvid_core.data.cases import Case
from medvid_core.errors import MedvidError
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, OutputSpec

_SHARE, _LEAST_S = 1 / 20, 20.0
"""Measuring may take this share of the budget, or so many seconds if that is more."""

_STEPS_SHARE = {"cpu": 1 / 40, "gpu": 1 / 200}
"""The steps of one rehearsal take no more of the budget: a short run loses more by waiting than by a rough timing."""

_MOST_STEPS_S = 3.0
"""Nor do they take more seconds than these."""

_FIRST_CORE_MINUTES = {"cpu": 3.0, "gpu": 1000.0}
"""The first rehearsal is of the plan for so many minutes of one core. Smaller steps say little about a GPU."""

_FIRST_STEPS_SHARE = {"cpu": 0.0, "gpu": 0.2}
"""The share of the budget that pays for slow first steps. A GPU loads and chooses its kernels anew in each run."""

_PROBE_S = {"cpu": 0.5, "gpu": 0.15}
"""The seconds of each probe. Beside a GPU, the host's speed decides less."""

_USUAL_PROBE_S = 0.0038
"""What `probe_load` finds for the host on the core for which costs are declared."""

_SAME_LOAD = 0.12
"""Timings are used again if the probes differ from theirs by less than this share."""

Timer = Callable[[Plan, Sequence[Case], float], Mapping[str, float]]
"""Takes real steps of a plan on a few cases for so many seconds, and leaves no trace. All processes call it together.

It returns the costs of one process: ``training_s``, ``loading_s`` and ``clip_gb`` for a clip (infinite if the memory
runs out), ``reading_s`` and ``forward_s`` for a window, ``encoding_s`` and ``preparing_s`` for a frame, ``weights_gb``,
and ``compiling_s`` for what only the first steps have taken. On a CPU with bfloat16, ``training_bf16_s`` and
``encoding_bf16_s`` repeat two of them in that precision; a GPU has the latter alone. It adds ``overhead_s``, which a
micro-batch takes however few its clips are, and which is part of ``training_s``. For masks, it adds ``scoring_s`` and
``testing_s``: all that a frame takes in a validation, and in the test.
"""

Choose = Callable[[Machine], tuple[Schedule, Plan]]
"""Returns what would be planned for a machine."""


def measure_machine(
    request: PlanRequest, machine: Machine, choose: Choose, time_step: Timer, accelerator: Accelerator
) -> Machine:
    """Return the machine with its timings. All processes call this together, and the slowest decides."""
    began = time.monotonic()

    def agree(values: Mapping[str, float]) -> dict[str, float]:
        everyone = accelerator.gather_objects(values)
        return {name: max(each[name] for each in everyone if name in each) for name in set().union(*everyone)}

    layers = _describe_editable_networks(request, lambda: choose(machine)[0].data.outputs)
    load, known = agree(probe_load(accelerator.device)), None
    with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):  # such a file only saves time
        stored = read_json(_find_file(request, machine, accelerator.device, layers))
        if all(math.isclose(stored["load"][name], load[name], rel_tol=_SAME_LOAD) for name in load):
            is_same_plan = machine.device == "cpu" or stored["minutes"] == machine.minutes
            planning_s = float(stored["planning_s"]) if is_same_plan else machine.planning_s
            known = stored["load"], planning_s, tuple(map(_read_timing, stored["timings"]))
    load, planning_s, timings = accelerator.gather_objects(known or (load, machine.planning_s, machine.timings))[0]
    slowness = round_coarsely(load["host_s"] / _USUAL_PROBE_S)
    recalled = replace(machine, slowness=slowness, planning_s=planning_s, timings=timings)
    measured = climb(time_step, recalled, choose, lambda: time.monotonic() - began, agree)
    has_run_out = any("training_s" not in each.measured for each in measured.timings)  # another job may fill the GPU
    if measured.timings != timings and not has_run_out and accelerator.is_main_process:
        with suppress(MedvidError, OSError):
            path = _find_file(request, machine, accelerator.device, layers)
            path.parent.mkdir(parents=True, exist_ok=True)
            kept = {name: asdict(measured)[name] for name in ("minutes", "planning_s", "timings")}
            write_json(path, {"load": load, **kept})
    return measured


def _read_timing(stored: Mapping[str, Any]) -> Timing:
    timing = Timing(**stored)
    declared = (timing.declared[name.replace("_bf16", "")] for name in timing.measured)
    if min(declared) < 0 or timing.clips < 1 or not all(0 < cost < math.inf for cost in timing.measured.values()):
        raise ValueError("a cost is out of range")
    return timing


def climb(
    time_step: Timer,
    machine: Machine,
    choose: Choose,
    read_clock: Callable[[], float],
    agree: Callable[[Mapping[str, float]], Mapping[str, float]] = dict,
) -> Machine:
    """Rehearse what the timings so far would choose, until that has been rehearsed or the time is over.

    Args:
        time_step: rehearses a plan.
        machine: with the timings that are known.
        choose: makes the plans.
        read_clock: returns the seconds that measuring has taken so far.
        agree: combines the costs that the processes have measured.
    """
    budget_s = 60 * machine.minutes
    allowed_s = max(_LEAST_S, _SHARE * budget_s)
    before_s = 0.0 if machine.timings and machine.device == "cpu" else machine.planning_s
    most_s = min(_MOST_STEPS_S, _STEPS_SHARE[machine.kind] * budget_s)
    compiling_s = 0.0  # only the first run on a machine compiles, so a plan pays for little of that
    while True:
        rung = _find_next_rung(machine, choose)
        # All processes stop together, even if their hosts or their data lead them to different plans.
        end_s = read_clock() - compiling_s + rung[0].rehearsal_s if rung else math.inf
        spare_s = allowed_s - agree({"end_s": end_s})["end_s"]
        if rung is None or spare_s < 0:
            return machine
        schedule, plan = rung
        is_chosen = _identify(schedule) == _identify(choose(machine)[0])
        seconds = min(spare_s / 2, allowed_s / (5 if is_chosen else 14), most_s)
        try:
            costs = time_step(plan, schedule.data.typical, seconds)
            problem = "another process failed"
        except Exception as error:  # the run will meet it too, and can explain it better
            costs, problem = {"failed": 1.0}, str(error).partition("\n")[0].rstrip(".") or type(error).__name__
        if "failed" in (costs := dict(agree(costs))):
            if schedule.machine.precision == "no" or "train.precision" in schedule.fixed:
                is_cured = machine.half_problem and machine.valid_timings
                return replace(machine, problem=problem, half_problem=machine.half_problem if is_cured else "")
            machine = replace(machine, half_problem=problem)
            allowed_s += agree({"spent_s": read_clock()})["spent_s"]  # float32 gets its trials in any case
            continue
        compiling_s += costs.pop("compiling_s", 0.0)
        if math.isinf(costs["clip_gb"]):
            costs["clip_gb"] = machine.memory_gb / schedule.clips_at_once
            costs.pop("training_s", None)  # even if the lack has passed, so that these timings are not stored
        network, batch = _identify(schedule)
        measured = {name: round_coarsely(cost) for name, cost in sorted(costs.items())}
        timing = Timing(
            network=network,
            batch=batch,
            declared=schedule.declared_costs,
            measured=measured,
            clips=schedule.clips_at_once,
            precision=schedule.machine.precision,
        )
        spent_s = min(allowed_s, agree({"spent_s": read_clock()})["spent_s"] - compiling_s)
        planning_s = round_coarsely(before_s + spent_s + min(compiling_s, _FIRST_STEPS_SHARE[machine.kind] * budget_s))
        machine = replace(machine, timings=(*machine.timings, timing), planning_s=planning_s)


def _find_next_rung(machine: Machine, choose: Choose) -> tuple[Schedule, Plan] | None:
    """Return the next plan to rehearse; None if all that could change the choice has been timed."""
    # Other declared costs show that the videos or the user's network have changed since a timing was stored.
    timed = [(timing.network, timing.batch, timing.declared, timing.precision) for timing in machine.timings]
    for schedule, plan in _list_rungs(machine, choose):
        is_new = (*_identify(schedule), schedule.declared_costs, schedule.machine.precision) not in timed
        if is_new and schedule.fits_memory:
            return schedule, plan
    return None


def _list_rungs(machine: Machine, choose: Choose) -> Iterator[tuple[Schedule, Plan]]:
    """Yield the plans that need a timing. The first is a modest one, in case the machine is slow.

    Small steps leave much of a device idle, and so make larger ones look too slow. Unless that overhead is known, the
    plan for a longer time is tried too. On a CPU, it also finds the networks that only bfloat16 makes affordable.
    """
    if not machine.valid_timings:
        minutes = _FIRST_CORE_MINUTES[machine.kind] / machine.speed
        yield choose(replace(machine, minutes=min(minutes, machine.minutes) if machine.device == "cpu" else minutes))
        return
    schedule, plan = choose(machine)
    yield schedule, plan
    if not schedule.overhead_s:
        ahead = 4 if machine.device != "cpu" else 2 if machine.bf16 else 1.5
        yield choose(replace(machine, minutes=ahead * machine.minutes))
    is_compared = any(timing.precision == "no" for timing in machine.timings)
    if machine.precision == "fp16" and not is_compared and "train.precision" not in schedule.fixed:
        choices = tuple(choice for choice in plan.choices if choice.topic != "precision")
        in_float32 = tuple(replace(timing, precision="no") for timing in machine.timings)  # the best guess so far
        yield (
            replace(schedule, machine=replace(machine, fp16=False, timings=in_float32)),
            replace(plan, choices=choices),
        )


def _identify(schedule: Schedule) -> tuple[str, str]:
    sides = (schedule.clips_at_once, schedule.frames, *(schedule.patch or schedule.size))
    return schedule.candidate.summary, " x ".join(map(str, sides))


def probe_load(device: torch.device) -> dict[str, float]:
    """Time two fixed pieces of work, one on a core and one on the device. They take longer on a busy machine."""
    numbers, matrix = list(range(6000)), torch.ones((384, 384) if device.type == "cpu" else (2048, 2048), device=device)
    probes: dict[str, Callable[[], object]] = {
        "host_s": lambda: zlib.compress(json.dumps([number * number % 9973 for number in numbers]).encode()),
        "device_s": lambda: (matrix @ matrix).sum().item(),
    }
    load = {}
    for name, work in probes.items():
        work()
        began, repeats = time.perf_counter(), 0
        while (spent := time.perf_counter() - began) < _PROBE_S[
            "cpu" if device.type == "cpu" else "gpu"
        ] or not repeats:
            work()
            repeats += 1
        load[name] = spent / repeats
    return load


def _describe_editable_networks(request: PlanRequest, get_outputs: Callable[[], tuple[OutputSpec, ...]]) -> list[str]:
    """Return the layers of the networks that an edit can make slower, while they keep their names."""
    names = (request.draft.config.model.name, *(relative.model for relative in request.relatives))
    editable = [registry().get(ModelSpec, name) for name in names if is_editable("model", name)]
    return [describe_layers(model, request.draft, get_outputs()) for model in editable]


def _find_file(request: PlanRequest, machine: Machine, device: torch.device, layers: Sequence[str] = ()) -> Path:
    """Return the file for the timings of this machine, model, data and settings."""
    draft, card = request.draft, torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    settings = {key: value for key, value in draft.settings.items() if key not in ("seed", "train.minutes")}
    hardware = platform.node(), card, machine.processes, machine.cores, machine.count_loaders(), machine.bf16
    route = (machine.is_experimental,) if machine.device != "cpu" else ()  # replayed steps take other times
    models: list[object] = [(draft.model.name, draft.model.candidates)]
    for relative in request.relatives:
        spec = registry().get(ModelSpec, relative.model)
        models.append((relative, spec.candidates, spec.overrides))
    key = repr((hardware, *route, torch.__version__, medvid_core.__version__, settings, models, layers))
    return find_root(draft.config.cache) / "timings" / f"{hash_of(key)[:32]}.json"
