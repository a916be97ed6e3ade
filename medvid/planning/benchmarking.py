"""Benchmark the machine, so that the planner's cost estimates rest on measured times.

The plan depends on the timings, but which network is worth timing depends on the plan. `run_benchmarks` therefore
iterates: it plans with the timings so far, times a few real steps of that plan, and plans again. It begins with a
modest plan, and ends when the chosen one has been timed, or when the time allowed for benchmarks has run out.

Terms:
    budget: the time that the user allows for the whole run, ``machine.minutes``.
    schedule: a network with its clip size, micro-batch size and estimated costs. A *plan* is the resulting settings.
    declared cost: an estimate of time or memory from before any benchmark. A *timing* holds the measured ones.
    precision: ``fp16``, ``bf16``, or ``no`` for float32.

With several processes, all of them benchmark together and take the slowest result, so that they make the same plan.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from medvid.planning.budget import Schedule
from medvid.planning.machine import BenchmarkTiming, Machine, round_coarsely
from medvid.settings.plan import Plan
from medvid_core.data.cases import Case

_BENCHMARK_FRACTION = 1 / 20
_MIN_BENCHMARK_S = 20.0
"""Benchmarking may take this fraction of the budget, or this many seconds if that is more."""

_STEPS_FRACTION = {"cpu": 1 / 40, "gpu": 1 / 200}
"""The fraction of the budget for one benchmark's steps. A short run loses more by waiting than by a rough timing."""

_MAX_STEPS_S = 3.0
"""The absolute limit on the steps of one benchmark, in seconds."""

_CPU_BUDGET_FACTOR = 1.5
_BF16_CPU_BUDGET_FACTOR = 2
_GPU_BUDGET_FACTOR = 4
"""To time larger steps than those of the chosen plan, the plan for this multiple of the budget is benchmarked."""

_CHOSEN_PLAN_DIVISOR = 5
_OTHER_PLAN_DIVISOR = 14
"""The time for all benchmarks is divided by these: for the plan that would be chosen now, and for any other."""

_FIRST_CORE_MINUTES = {"cpu": 3.0, "gpu": 1000.0}
"""The first benchmark times the plan for this many minutes of one core. Smaller steps say little about a GPU."""

_MAX_COMPILING_FRACTION = {"cpu": 0.0, "gpu": 0.2}
"""At most this fraction of the budget is set aside for compiling. A GPU loads and chooses its kernels in each run."""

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


@dataclass
class _TimeAccount:
    """The seconds that benchmarking may take, and how many of them count as planning time.

    Attributes:
        allowed_s: the limit for all benchmarks together. Compiling kernels does not use it up.
        earlier_planning_s: the planning time before the first benchmark.
        max_compiling_s: at most this much compiling counts as planning time.
        compiling_s: the time spent compiling so far.
    """

    allowed_s: float
    earlier_planning_s: float
    max_compiling_s: float
    compiling_s: float = 0.0

    @classmethod
    def from_machine(cls, machine: Machine) -> _TimeAccount:
        budget_s = 60 * machine.minutes
        # With cached timings, a CPU's ``planning_s`` is that of an earlier run, and is not counted again.
        is_from_earlier_run = bool(machine.timings) and machine.device == "cpu"
        return cls(
            allowed_s=max(_MIN_BENCHMARK_S, _BENCHMARK_FRACTION * budget_s),
            earlier_planning_s=0.0 if is_from_earlier_run else machine.planning_s,
            max_compiling_s=_MAX_COMPILING_FRACTION[machine.kind] * budget_s,
        )

    def compute_planning_s(self, elapsed_s: float) -> float:
        """Return the time that the plan must subtract from its budget, after ``elapsed_s`` of benchmarking."""
        benchmarking_s = min(self.allowed_s, elapsed_s - self.compiling_s)
        counted_compiling_s = min(self.compiling_s, self.max_compiling_s)
        return round_coarsely(self.earlier_planning_s + benchmarking_s + counted_compiling_s)


def run_benchmarks(
    time_step: Timer,
    machine: Machine,
    choose: PlanChooser,
    read_clock: Callable[[], float],
    reduce_max: MaxReducer = dict,
) -> Machine:
    """Benchmark the plan that the timings so far lead to, and repeat until it is already timed or time runs out.

    The time spent is added to the machine's ``planning_s``, which the plan subtracts from its budget.

    Args:
        time_step: benchmarks a plan.
        machine: the machine, with any timings that are already known.
        choose: makes the plan for a machine.
        read_clock: returns the seconds that benchmarking has taken so far.
        reduce_max: combines the values of all processes. The default, for a single process, only copies them.
    """
    account = _TimeAccount.from_machine(machine)
    while True:
        # 1. Stop if nothing is left to time, or no time is left. A process without a benchmark reports an infinite
        # end, so that all processes stop together, even if their hosts or their data lead them to different plans.
        benchmark = _find_next_benchmark(machine, choose)
        end_s = math.inf
        if benchmark is not None:
            shortest_benchmark_s = benchmark.schedule.benchmark_s
            end_s = read_clock() - account.compiling_s + shortest_benchmark_s
        spare_s = account.allowed_s - reduce_max({"end_s": end_s})["end_s"]
        if benchmark is None or spare_s < 0:
            return machine

        # 2. Time some steps. After an error in half precision, the next plan uses float32 and gets the full time again.
        seconds = min(spare_s / 2, _choose_duration_s(benchmark.schedule, machine, choose, account.allowed_s))
        costs, error = _run_benchmark(time_step, benchmark, seconds, reduce_max)
        if error and not _can_retry_in_float32(benchmark.schedule):
            return _record_failure(machine, error)
        elapsed_s = reduce_max({"spent_s": read_clock()})["spent_s"]
        if error:
            machine = replace(machine, half_precision_error=error)
            account.allowed_s += elapsed_s
            continue

        # 3. Record the timing, on which the next plan rests.
        account.compiling_s += costs.pop("compiling_s", 0.0)
        timing = _make_timing(benchmark.schedule, costs, machine.memory_gb)
        planning_s = account.compute_planning_s(elapsed_s)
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
        message = "another process failed"  # used only if one has
    except Exception as error:  # the run will raise it too, and can explain it better
        local_costs = {"failed": 1.0}
        message = str(error).partition("\n")[0].rstrip(".") or type(error).__name__
    costs = dict(reduce_max(local_costs))
    has_any_process_failed = "failed" in costs
    return costs, (message if has_any_process_failed else "")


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
    is_overhead_known = bool(schedule.overhead_s)
    if not is_overhead_known:
        cpu_factor = _BF16_CPU_BUDGET_FACTOR if machine.bf16 else _CPU_BUDGET_FACTOR
        budget_factor = cpu_factor if machine.device == "cpu" else _GPU_BUDGET_FACTOR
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
