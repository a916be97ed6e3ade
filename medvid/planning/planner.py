"""Make the plan: take the best candidate that data, time and downloads allow, and write down every choice.

`assess` surveys the data and times the machine. `make_plan` then chooses from what it has found. Neither downloads
anything: the caller fetches the weights of a plan and, if that fails, asks again with `PlanRequest.lacking`.
"""

import dataclasses
import itertools
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from medvid.formatting import counted
from medvid.planning.budget import Schedule
from medvid.planning.choices import write_down
from medvid.planning.machine import Machine
from medvid.planning.measuring import Timer, measure_machine
from medvid.planning.method import fit_method, require_method_files
from medvid.planning.options import LENGTHS, Option, list_options, rank_options
from medvid.planning.request import PlanRequest
from medvid.planning.sizes import LEAST_CEILING
from medvid.planning.suitable import list_suitable
from medvid.planning.survey import Survey, survey
from medvid.settings.plan import Plan
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid_core.plan import Choice
from medvid_core.specs import Candidate


def assess(request: PlanRequest, time_step: Timer) -> tuple[Sequence[Candidate], Survey, Machine]:
    """Return the candidates that suit a request, the data, and the timed machine. All processes call this together.

    Raises:
        ConfigError: the model has no candidate for these tasks.
        CheckpointError: a published method lacks a download.
    """
    began = time.monotonic()
    train = request.draft.config.train
    accelerator = create_accelerator(train.precision)
    data = survey(request.draft, request.tested, request.folds)
    machine = Machine.of(accelerator, train.minutes)
    surveying_s = request.indexing_s + time.monotonic() - began
    # This may call the network, and no plan pays for compiling.
    candidates = list_suitable(request, data, machine.is_experimental)
    require_method_files(request, candidates)
    if not _explain_estimates(request, machine):
        Progress(enabled=accelerator.is_main_process).say("timing   a few steps on this machine")
        choose = partial(plan_rehearsal, request, candidates, data)
        machine = measure_machine(request, replace(machine, planning_s=surveying_s), choose, time_step, accelerator)
    return candidates, data, machine


def reassess(
    request: PlanRequest, time_step: Timer, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[Sequence[Candidate], Survey, Machine]:
    """Time the network that takes the place of one whose weights are lacking. All processes call this together.

    On a CPU, the timings of one network tell enough about another.
    """
    if machine.device != "cpu" and machine.timings:
        choose = partial(plan_rehearsal, request, candidates, data)
        accelerator = create_accelerator(request.draft.config.train.precision)
        machine = measure_machine(request, machine, choose, time_step, accelerator)
    return candidates, data, machine


def make_plan(request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine) -> Plan:
    """Return the plan for what `assess` has found. It passes over the weights that the request knows to be lacking.

    Raises:
        CheckpointError: the weights are lacking, and no candidate does without.
    """
    options, coarse = _fit_all(request, candidates, data, machine)
    chosen, notes = _find_available(request, rank_options(options))
    has_outlook = not notes and not request.draft.method
    outlook, advice = _describe_outlook(request, candidates, chosen, options) if has_outlook else ("", ())
    plan, schedule = write_down(request, chosen, coarse, outlook), chosen.schedule
    unused = [choice.reason for choice in chosen.own if choice.settings.get("train.unlabelled") is False]
    timings: dict[str, object] = {}
    if machine.timings:
        timings = {"slowness": machine.slowness, "rehearsals": [*map(dataclasses.asdict, machine.timings)]}
        timings |= {} if request.given.keys() & LENGTHS else {"expected": schedule.expected}
    return replace(
        plan,
        choices=(*plan.choices, _describe_timing(request, machine)),
        notes=(*notes, *unused, *advice, *_warn_of_limits(request, chosen, options)),
        timings=timings,
    )


def plan_rehearsal(
    request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[Schedule, Plan]:
    """Return the best schedule and its settings for a rehearsal, quickly."""
    given = {key: value for key, value in request.given.items() if (key, value) != ("train.batch_size", "auto")}
    request = replace(request, given=given)
    options, coarse = _fit_all(request, candidates, replace(data, training=data.typical[:1]), machine)
    chosen = _find_available(request, rank_options(options))[0]
    if chosen.schedule.batch_factor < 1:  # a rehearsal of the usual batch times the smaller ones too
        chosen = replace(chosen, schedule=replace(chosen.schedule, batch_factor=1.0))
    plan = write_down(request, chosen, coarse, "")
    timed_both_ways = "precision" if machine.device == "cpu" else "features"  # by a rehearsal in float32
    choices = tuple(choice for choice in plan.choices if choice.topic != timed_both_ways)
    return chosen.schedule, replace(plan, choices=choices)


def _fit_all(
    request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[list[Option], Schedule]:
    """Return what `list_options` does. A published method has a single option."""
    if request.draft.method is None:
        return list_options(request, candidates, data, machine)
    option = fit_method(request, candidates, data, machine)
    return [option], option.schedule


def _find_available(request: PlanRequest, ranked: Sequence[Option]) -> tuple[Option, list[str]]:
    """Return the first option whose weights are not lacking, and a note on the weights that are passed over."""
    require_method_files(request, [ranked[0].schedule.candidate])
    lacking = request.lacking
    passed: dict[str, str] = {}
    for option in ranked:
        name = option.schedule.candidate.weights
        if name not in lacking:
            return option, list(passed.values())
        passed[name] = f"could not get the weights {name}, so expect a worse model. {lacking[name]}"
    raise lacking[ranked[0].schedule.candidate.weights]


def _explain_estimates(request: PlanRequest, machine: Machine) -> str:
    """Say why this machine is not timed; empty if it is."""
    train = request.draft.config.train
    if train.measure is False:
        return "train.measure=false"
    if train.measure is None and train.minutes is None and machine.device == "cpu" and request.given.keys() & LENGTHS:
        return "you have set the length of training"
    if train.shard and machine.processes > 1:
        return "a sharded network cannot be timed on one device"
    return "a run times this machine first, and may then choose otherwise" if request.is_preview else ""


def _describe_timing(request: PlanRequest, machine: Machine) -> Choice:
    if machine.timings:
        return Choice("timing", f"the times follow from {counted(len(machine.timings), 'trial')} on this machine")
    reason = _explain_estimates(request, machine) or "no trial could be made within the time and the memory"
    return Choice("timing", f"the times are estimates: {reason}")


def _describe_outlook(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: Option, options: Sequence[Option]
) -> tuple[str, tuple[str, ...]]:
    """Say which other network more patients would allow, or more time would bring.

    Returns:
        A sentence for the choice of the network, or else a note if only the time keeps it from being pretrained.
    """
    data, machine, own = chosen.schedule.data, chosen.schedule.machine, chosen.schedule.candidate
    lacks_weights = not own.weights and any(each.schedule.candidate.weights and each.has_patients for each in options)
    for better in options[: options.index(chosen)]:
        if not lacks_weights and not better.has_patients and better.schedule.affordable:
            other = better.schedule.candidate
            return f". With {other.least_patients} training patients it could be {other.summary}", ()
    for doublings, factor in itertools.product(range(10 if lacks_weights else 4), (1.5, 2)):
        longer = replace(machine, minutes=math.ceil(machine.minutes * factor * 2**doublings))
        other = rank_options(list_options(request, candidates, data, longer)[0])[0].schedule.candidate
        if lacks_weights and other.weights:
            problem = f"train.minutes={machine.minutes:g} is too little for a pretrained network on these data"
            return "", (f"{problem}: it needs about train.minutes={longer.minutes}",)
        if not lacks_weights and other.summary != own.summary and (other.weights or not own.weights):
            return f". With train.minutes={longer.minutes} it would be {other.summary}", ()
    return "", ()


def _warn_of_limits(request: PlanRequest, chosen: Option, options: Sequence[Option]) -> Iterator[str]:
    """Yield notes if the frames, the memory or the budget are too small for a good model."""
    schedule = chosen.schedule
    budget = f"train.minutes={schedule.machine.minutes:g}"
    pretrained = [each.schedule for each in options if each.schedule.candidate.weights and each.has_patients]
    if schedule.ceiling < LEAST_CEILING:
        yield (
            f"a class is too small or too thin for {schedule.size[0]} x {schedule.size[1]} pixels: at the resolution "
            f"of this network's output, its masks keep a Dice of {schedule.ceiling:.2f}. Crop the videos to the "
            "structure, or set a larger clip.size"
        )
    if schedule.machine.problem:
        yield f"a trial of a network has failed, so the run may not keep to {budget}: {schedule.machine.problem}"
    if not schedule.candidate.weights and pretrained and not any(each.fits_memory for each in pretrained):
        yield f"no pretrained network fits into {schedule.machine.memory_gb:.1f} GB, so expect a worse model"
    if not schedule.fits_memory and schedule.steps:
        yield (
            f"a step needs about {schedule.estimate_memory_gb(schedule.accumulate):.1f} GB, and may not fit into the "
            "memory. If it fails, set a smaller clip.size or fewer clip.frames"
        )
    if request.given.keys() & LENGTHS:
        return
    if (
        schedule.steps < schedule.candidate.least_steps
        and "train.max_steps" not in schedule.fixed
        and not schedule.affordable
    ):
        yield (
            f"the budget {budget} allows {counted(schedule.steps, 'step')}, and this network needs about "
            f"{schedule.candidate.least_steps}: give it more with train.minutes"
        )
    if schedule.minutes > 1.2 * schedule.machine.minutes:
        test_minutes = schedule.estimate_reading_s("test") / 60
        tested = len(request.tested) or schedule.test_videos  # whole patients seldom give exactly the wanted share
        test = f". Scoring all {tested:,} test cases takes {max(1, test_minutes):.0f} min of that"
        yield (
            f"reading, encoding and scoring make this run take about {schedule.minutes:.0f} min, despite {budget}"
            + (test if schedule.overtime_s else "")
        )
