"""The planner's entry points: choose the best candidate that the data, the time and the downloads allow.

A *candidate* is a network with its training recipe, and an *option* is a candidate that has been fitted to the data and
the time budget. A run with ``preset=auto`` plans in these steps:

1. `assess` does the slow work: it computes the data set statistics, lists the candidates and benchmarks the machine.
2. `make_plan` ranks the options, and returns the settings of the best one with their reasons and any warnings.
3. The caller downloads the weights that the plan names; nothing in this module does. If that fails, it adds the error
   to `PlanRequest.download_errors`, calls `reassess`, and repeats step 2, which then skips those weights.
"""

import dataclasses
import time
from collections.abc import Sequence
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
from medvid.planning.options import LENGTH_SETTINGS, PlanOption
from medvid.planning.ranking import list_options, rank_options
from medvid.planning.request import PlanRequest
from medvid.planning.shortfalls import Outlook, describe_outlook, warn_of_limits
from medvid.planning.suitable import list_suitable
from medvid.planning.timing_cache import measure_machine
from medvid.settings.plan import Plan
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid_core.plan import Choice
from medvid_core.specs import Candidate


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
    will_benchmark = not _find_reason_not_to_benchmark(request, machine)
    if will_benchmark:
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
    chosen, download_notes = _find_available(request, rank_options(options))
    has_outlook = not download_notes and not request.draft.method
    outlook = describe_outlook(request, candidates, chosen, options) if has_outlook else Outlook()
    plan = build_plan(request, chosen, whole_frame_schedule, outlook.network_remark)
    unlabelled_notes = [
        f"{choice.reason}." for choice in chosen.extra_choices if choice.settings.get("train.unlabelled") is False
    ]
    return replace(
        plan,
        choices=(*plan.choices, _describe_timing(request, machine)),
        notes=(*download_notes, *unlabelled_notes, *outlook.notes, *warn_of_limits(request, chosen, options)),
        timings=_record_timings(request, chosen.schedule, machine),
    )


def _record_timings(request: PlanRequest, schedule: Schedule, machine: Machine) -> dict[str, object]:
    """Return the benchmark results for the run's record, and the expected pace if the budget sets the run's length."""
    if not machine.timings:
        return {}
    timings: dict[str, object] = {
        "slowness": machine.slowness,
        "rehearsals": [dataclasses.asdict(timing) for timing in machine.timings],
    }
    if not request.user_settings.keys() & LENGTH_SETTINGS:
        timings["expected"] = schedule.expected
    return timings


def plan_benchmark(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[Schedule, Plan]:
    """Return the best schedule and its plan for a benchmark. For speed, candidates inspect only one video."""
    user_settings = {
        key: value for key, value in request.user_settings.items() if (key, value) != ("train.batch_size", "auto")
    }
    request = replace(request, user_settings=user_settings)
    data = replace(data, training_cases=data.benchmark_cases[:1])
    options, whole_frame_schedule = _fit_all(request, candidates, data, machine)
    chosen, _ = _find_available(request, rank_options(options))
    if chosen.schedule.batch_factor < 1:  # a benchmark of the default batch also times the smaller ones
        chosen = replace(chosen, schedule=replace(chosen.schedule, batch_factor=1.0))
    plan = build_plan(request, chosen, whole_frame_schedule, network_remark="")
    # Drop the choice of bfloat16 for a CPU or for a frozen encoder: a float32 benchmark times both precisions itself.
    bf16_topic = "precision" if machine.device == "cpu" else "features"
    choices = tuple(choice for choice in plan.choices if choice.topic != bf16_topic)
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


def _find_reason_not_to_benchmark(request: PlanRequest, machine: Machine) -> str:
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
    if request.is_preview:
        return "a real run benchmarks this machine first, and may then choose other settings"
    return ""


def _describe_timing(request: PlanRequest, machine: Machine) -> Choice:
    if machine.timings:
        benchmarks = counted(len(machine.timings), "benchmark")
        return Choice("timing", f"the times follow from {benchmarks} on this machine")
    reason = _find_reason_not_to_benchmark(request, machine) or "no benchmark fitted into the time and the memory"
    return Choice("timing", f"the times are estimates: {reason}")
