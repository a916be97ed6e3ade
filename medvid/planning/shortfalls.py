"""Tell the user where a plan falls short: what more patients or time would allow, and which limits will hurt the model.

An *option* is a candidate network that has been fitted to the data and the time budget. Its ``schedule`` holds the
estimates. Options are listed in the order in which the model's author prefers them.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from medvid.formatting import counted
from medvid.planning.budget import Schedule
from medvid.planning.options import LENGTH_SETTINGS, PlanOption
from medvid.planning.ranking import list_options, rank_options
from medvid.planning.request import PlanRequest
from medvid.planning.sizes import MIN_DICE_CEILING
from medvid_core.specs import Candidate

_MAX_UNREPORTED_OVERRUN = 1.2
"""The plan warns if it expects the run to take more than this many times the budget."""

_MAX_BUDGET_DOUBLINGS = 4
_MAX_BUDGET_DOUBLINGS_FOR_WEIGHTS = 10
"""How often the budget is doubled in search of a better network: normally, and to afford pretrained weights at all."""


class Outlook(NamedTuple):
    """What more patients or more time would allow.

    Attributes:
        network_remark: a sentence that is appended to the reason for the chosen network.
        notes: warnings that are shown below the plan.
    """

    network_remark: str = ""
    notes: tuple[str, ...] = ()


def describe_outlook(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: PlanOption, options: Sequence[PlanOption]
) -> Outlook:
    """Describe which better network more patients or more time would allow."""
    has_pretrained_option = any(option.is_pretrained and option.has_enough_patients for option in options)
    if has_pretrained_option and not chosen.is_pretrained:
        return Outlook(notes=_advise_budget_for_weights(request, candidates, chosen))
    remark = _describe_more_patients(chosen, options) or _describe_more_time(request, candidates, chosen)
    return Outlook(network_remark=remark)


def _advise_budget_for_weights(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: PlanOption
) -> tuple[str, ...]:
    """Return a note on the budget that a pretrained network needs; none if no such budget is found."""
    budget = f"train.minutes={chosen.schedule.machine.minutes:g}"
    for minutes, best in _plan_larger_budgets(request, candidates, chosen, _MAX_BUDGET_DOUBLINGS_FOR_WEIGHTS):
        if best.is_pretrained:
            problem = f"The budget {budget} is too small for a pretrained network on these data"
            return (f"{problem}: it needs about train.minutes={minutes}.",)
    return ()


def _describe_more_patients(chosen: PlanOption, options: Sequence[PlanOption]) -> str:
    """Name a network that the author prefers, and that only the number of patients rules out; or return ""."""
    for preferred in options[: options.index(chosen)]:
        if not preferred.has_enough_patients and preferred.schedule.is_affordable:
            candidate = preferred.schedule.candidate
            return f". With {candidate.least_patients} training patients it could be {candidate.summary}"
    return ""


def _describe_more_time(request: PlanRequest, candidates: Sequence[Candidate], chosen: PlanOption) -> str:
    """Name the next network that a larger budget would lead to; or return ""."""
    for minutes, best in _plan_larger_budgets(request, candidates, chosen, _MAX_BUDGET_DOUBLINGS):
        summary = best.schedule.candidate.summary
        loses_weights = chosen.is_pretrained and not best.is_pretrained
        if summary != chosen.schedule.candidate.summary and not loses_weights:
            return f". With train.minutes={minutes} it would be {summary}"
    return ""


def _plan_larger_budgets(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: PlanOption, num_doublings: int
) -> Iterator[tuple[int, PlanOption]]:
    """Yield the minutes and the best option for 1.5, 2, 3, 4, 6, 8, ... times the budget."""
    machine = chosen.schedule.machine
    for doublings, factor in itertools.product(range(num_doublings), (1.5, 2)):
        minutes = math.ceil(machine.minutes * factor * 2**doublings)
        options, _ = list_options(request, candidates, chosen.schedule.data, replace(machine, minutes=minutes))
        yield minutes, rank_options(options)[0]


def warn_of_limits(request: PlanRequest, chosen: PlanOption, options: Sequence[PlanOption]) -> Iterator[str]:
    """Yield notes if the frames, the memory or the budget are too small for a good model."""
    schedule = chosen.schedule
    budget = f"train.minutes={schedule.machine.minutes:g}"
    pretrained = [option.schedule for option in options if option.is_pretrained and option.has_enough_patients]
    if schedule.dice_ceiling < MIN_DICE_CEILING:
        yield (
            f"A class is too small or too thin for {schedule.size[0]} x {schedule.size[1]} pixels: at the resolution "
            f"of this network's output, the Dice is limited to {schedule.dice_ceiling:.2f}. Crop the videos to the "
            "structure, or set a larger clip.size."
        )
    if schedule.machine.benchmark_error:
        error = schedule.machine.benchmark_error
        yield f"The benchmark of a network has failed, so the run may not keep to {budget}: {error}"
    if not chosen.is_pretrained and pretrained and not any(other.fits_memory for other in pretrained):
        yield f"No pretrained network fits into {schedule.machine.memory_gb:.1f} GB, so expect a worse model."
    if not schedule.fits_memory and schedule.steps:
        yield (
            f"A step needs about {schedule.estimate_memory_gb(schedule.accumulate):.1f} GB, and may not fit into the "
            "memory. If it fails, set a smaller clip.size or fewer clip.frames."
        )
    has_fixed_length = bool(request.user_settings.keys() & LENGTH_SETTINGS)
    if not has_fixed_length:
        yield from _warn_of_budget(request, schedule)


def _warn_of_budget(request: PlanRequest, schedule: Schedule) -> Iterator[str]:
    """Yield notes if the budget allows too few steps, or if the run will clearly exceed it."""
    budget = f"train.minutes={schedule.machine.minutes:g}"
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
