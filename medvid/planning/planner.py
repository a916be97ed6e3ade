"""The planner's entry points: choose the best candidate that the data, the time and the downloads allow.

A *candidate* is a network with its training recipe, and an *option* is a candidate that has been fitted to the data and
the time budget. A run with ``preset=auto`` plans in these steps:

1. `assess` does the slow work: it computes the data set statistics, lists the candidates and benchmarks the machine.
2. `make_plan` ranks the options, and returns the settings of the best one with their reasons and any warnings.
3. The caller downloads the weights that the plan names; nothing in this module does. If that fails, it adds the error
   to `PlanRequest.download_errors`, calls `reassess`, and repeats step 2, which then skips those weights.
"""

import dataclasses
import itertools
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from medvid.formatting import counted
from medvid.hub.download import DownloadError
from medvid.planning.benchmarking import Timer
from medvid.planning.budget import Schedule
from medvid.planning.choices import build_plan
from medvid.planning.dataset_statistics import DatasetStatistics, compute_dataset_statistics
from medvid.planning.machine import Machine
from medvid.planning.method import fit_method, require_method_files
from medvid.planning.options import LENGTH_SETTINGS, PlanOption, list_options, rank_options
from medvid.planning.request import PlanRequest
from medvid.planning.sizes import MIN_DICE_CEILING
from medvid.planning.suitable import list_suitable
from medvid.planning.timing_cache import measure_machine
from medvid.settings.plan import Plan
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid_core.plan import Choice
from medvid_core.specs import Candidate

_MAX_UNREPORTED_OVERRUN = 1.2
"""The plan warns if it expects the run to take more than this many times the budget."""


def assess(request: PlanRequest, time_step: Timer) -> tuple[Sequence[Candidate], DatasetStatistics, Machine]:
    """Return the suitable candidates, the data set statistics and the benchmarked machine.

    All processes call this together.

    Raises:
        ConfigError: the model has no candidate for these tasks.
        CheckpointError: a published method lacks a download.
    """
    start_time = time.monotonic()
    train = request.draft.config.train
    accelerator = create_accelerator(train.precision)
    data = compute_dataset_statistics(request.draft, request.test_ids, request.folds)
    machine = Machine.detect(accelerator, train.minutes)
    statistics_s = request.indexing_s + time.monotonic() - start_time
    # Listing the candidates may run the user's network to estimate its cost. That is left out of `statistics_s`,
    # since it may compile kernels, which does not count towards the budget.
    candidates = list_suitable(request, data, machine.is_experimental)
    require_method_files(request, candidates)
    if not _explain_estimates(request, machine):
        Progress(enabled=accelerator.is_main_process).say("timing   a few steps on this machine")
        choose = partial(plan_benchmark, request, candidates, data)
        machine = measure_machine(request, replace(machine, planning_s=statistics_s), choose, time_step, accelerator)
    return candidates, data, machine


def reassess(
    request: PlanRequest, time_step: Timer, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[Sequence[Candidate], DatasetStatistics, Machine]:
    """Benchmark the network that replaces one whose weights could not be downloaded. All processes call this together.

    On a CPU, the timings of one network tell enough about another.
    """
    if machine.device != "cpu" and machine.timings:
        choose = partial(plan_benchmark, request, candidates, data)
        accelerator = create_accelerator(request.draft.config.train.precision)
        machine = measure_machine(request, machine, choose, time_step, accelerator)
    return candidates, data, machine


def make_plan(request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine) -> Plan:
    """Return the plan for the results of `assess`. Candidates whose weights could not be downloaded are skipped.

    Raises:
        CheckpointError: the weights could not be downloaded, and every candidate needs some.
    """
    options, whole_frame_schedule = _fit_all(request, candidates, data, machine)
    chosen, notes = _find_available(request, rank_options(options))
    has_outlook = not notes and not request.draft.method
    outlook, advice = _describe_outlook(request, candidates, chosen, options) if has_outlook else ("", ())
    plan = build_plan(request, chosen, whole_frame_schedule, outlook)
    schedule = chosen.schedule
    unlabelled_notes = [
        f"{choice.reason}." for choice in chosen.extra_choices if choice.settings.get("train.unlabelled") is False
    ]
    timings: dict[str, object] = {}
    if machine.timings:
        timings = {"slowness": machine.slowness, "rehearsals": [*map(dataclasses.asdict, machine.timings)]}
        if not request.user_settings.keys() & LENGTH_SETTINGS:
            timings["expected"] = schedule.expected
    return replace(
        plan,
        choices=(*plan.choices, _describe_timing(request, machine)),
        notes=(*notes, *unlabelled_notes, *advice, *_warn_of_limits(request, chosen, options)),
        timings=timings,
    )


def plan_benchmark(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[Schedule, Plan]:
    """Return the best schedule and its plan for a benchmark. For speed, candidates inspect only one video."""
    user_settings = {
        key: value for key, value in request.user_settings.items() if (key, value) != ("train.batch_size", "auto")
    }
    request = replace(request, user_settings=user_settings)
    options, whole_frame_schedule = _fit_all(
        request, candidates, replace(data, training_cases=data.benchmark_cases[:1]), machine
    )
    chosen = _find_available(request, rank_options(options))[0]
    if chosen.schedule.batch_factor < 1:  # a benchmark of the default batch also times the smaller ones
        chosen = replace(chosen, schedule=replace(chosen.schedule, batch_factor=1.0))
    plan = build_plan(request, chosen, whole_frame_schedule, "")
    # Drop the choice of bfloat16 for a CPU or for a frozen encoder: a float32 benchmark times both precisions itself.
    timed_both_ways = "precision" if machine.device == "cpu" else "features"
    choices = tuple(choice for choice in plan.choices if choice.topic != timed_both_ways)
    return chosen.schedule, replace(plan, choices=choices)


def _fit_all(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[list[PlanOption], Schedule]:
    """Return the result of `list_options`, or the single option of a published method."""
    if request.draft.method is None:
        return list_options(request, candidates, data, machine)
    option = fit_method(request, candidates, data, machine)
    return [option], option.schedule


def _find_available(request: PlanRequest, ranked: Sequence[PlanOption]) -> tuple[PlanOption, list[str]]:
    """Return the first option whose weights are available, and a note on each set of weights that was skipped."""
    require_method_files(request, [ranked[0].schedule.candidate])
    download_errors = request.download_errors
    skip_notes: dict[str, str] = {}
    for option in ranked:
        name = option.schedule.candidate.weights
        if name not in download_errors:
            return option, list(skip_notes.values())
        error = download_errors[name]
        reason = error.stored_text if isinstance(error, DownloadError) else str(error)
        skip_notes[name] = f"The weights {name} are not available, so expect a worse model. {reason}"
    raise download_errors[ranked[0].schedule.candidate.weights]


def _explain_estimates(request: PlanRequest, machine: Machine) -> str:
    """Return why this machine is not benchmarked; empty if it is."""
    train = request.draft.config.train
    if train.measure is False:
        return "train.measure=false"
    has_fixed_length = bool(request.user_settings.keys() & LENGTH_SETTINGS)
    is_timing_requested = train.measure is not None or train.minutes is not None
    if has_fixed_length and not is_timing_requested and machine.device == "cpu":
        return "you have set the length of training"
    if train.shard and machine.processes > 1:
        return "a sharded network cannot be timed on one device"
    return "a real run benchmarks this machine first, and may then choose other settings" if request.is_preview else ""


def _describe_timing(request: PlanRequest, machine: Machine) -> Choice:
    if machine.timings:
        benchmarks = counted(len(machine.timings), "benchmark")
        return Choice("timing", f"the times follow from {benchmarks} on this machine")
    reason = _explain_estimates(request, machine) or "no benchmark fitted into the time and the memory"
    return Choice("timing", f"the times are estimates: {reason}")


def _describe_outlook(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: PlanOption, options: Sequence[PlanOption]
) -> tuple[str, tuple[str, ...]]:
    """Describe which better network more patients or more time would allow.

    Returns:
        A sentence for the choice of the network, and notes. There is a note instead of the sentence if only the budget
        prevents a pretrained network.
    """
    data = chosen.schedule.data
    machine = chosen.schedule.machine
    current = chosen.schedule.candidate
    has_pretrained_option = any(option.schedule.candidate.weights and option.has_enough_patients for option in options)
    lacks_weights = not current.weights and has_pretrained_option
    # Is there a candidate that the model's author prefers, and that only the number of patients rules out?
    for better in options[: options.index(chosen)]:
        if not lacks_weights and not better.has_enough_patients and better.schedule.is_affordable:
            other = better.schedule.candidate
            return f". With {other.least_patients} training patients it could be {other.summary}", ()
    # Plan again with 1.5, 2, 3, 4, 6, 8, ... times the budget, until another network comes first.
    num_doublings = 10 if lacks_weights else 4
    for doublings, factor in itertools.product(range(num_doublings), (1.5, 2)):
        longer = replace(machine, minutes=math.ceil(machine.minutes * factor * 2**doublings))
        other = rank_options(list_options(request, candidates, data, longer)[0])[0].schedule.candidate
        if lacks_weights and other.weights:
            problem = (
                f"The budget train.minutes={machine.minutes:g} is too small for a pretrained network on these data"
            )
            return "", (f"{problem}: it needs about train.minutes={longer.minutes}.",)
        loses_weights = current.weights and not other.weights
        if not lacks_weights and other.summary != current.summary and not loses_weights:
            return f". With train.minutes={longer.minutes} it would be {other.summary}", ()
    return "", ()


def _warn_of_limits(request: PlanRequest, chosen: PlanOption, options: Sequence[PlanOption]) -> Iterator[str]:
    """Yield notes if the frames, the memory or the budget are too small for a good model."""
    schedule = chosen.schedule
    budget = f"train.minutes={schedule.machine.minutes:g}"
    pretrained = [
        option.schedule for option in options if option.schedule.candidate.weights and option.has_enough_patients
    ]
    if schedule.dice_ceiling < MIN_DICE_CEILING:
        yield (
            f"A class is too small or too thin for {schedule.size[0]} x {schedule.size[1]} pixels: at the resolution "
            f"of this network's output, the Dice is limited to {schedule.dice_ceiling:.2f}. Crop the videos to the "
            "structure, or set a larger clip.size."
        )
    if schedule.machine.benchmark_error:
        error = schedule.machine.benchmark_error
        yield f"The benchmark of a network has failed, so the run may not keep to {budget}: {error}"
    if not schedule.candidate.weights and pretrained and not any(other.fits_memory for other in pretrained):
        yield f"No pretrained network fits into {schedule.machine.memory_gb:.1f} GB, so expect a worse model."
    if not schedule.fits_memory and schedule.steps:
        yield (
            f"A step needs about {schedule.estimate_memory_gb(schedule.accumulate):.1f} GB, and may not fit into the "
            "memory. If it fails, set a smaller clip.size or fewer clip.frames."
        )
    if request.user_settings.keys() & LENGTH_SETTINGS:
        return
    lacks_steps = schedule.steps < schedule.candidate.least_steps and not schedule.is_affordable
    if lacks_steps and "train.max_steps" not in schedule.fixed:
        yield (
            f"The budget {budget} allows {counted(schedule.steps, 'step')}, and this network needs about "
            f"{schedule.candidate.least_steps}. Raise train.minutes to give it more."
        )
    if schedule.minutes > _MAX_UNREPORTED_OVERRUN * schedule.machine.minutes:
        test_minutes = schedule.estimate_reading_s("test") / 60
        num_test_cases = len(request.test_ids) or schedule.test_videos  # the latter is only an estimate
        test_phrase = f" Scoring all {num_test_cases:,} test cases takes {max(1, test_minutes):.0f} min of that."
        yield (
            f"Reading, encoding and scoring make this run take about {schedule.minutes:.0f} min, despite {budget}."
            + (test_phrase if schedule.overtime_s else "")
        )
