"""Decide which candidate networks compete for a plan, and in which order they are tried.

An *option* is a candidate that has been fitted to the data and the time budget; its ``schedule`` holds the estimates.
The planner calls `list_options`, and then takes the first of `rank_options` whose weights are available.

An option is *affordable* if its minimum of training fits the budget and the memory. It *can keep the budget* if the
work besides training leaves any time at all.
"""

from collections.abc import Sequence
from typing import NamedTuple

from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.options import PlanOption, fit_option
from medvid.planning.rate import MAX_MOTION_GAP_S
from medvid.planning.request import PlanRequest
from medvid.planning.rules import is_for_detail
from medvid.planning.sizes import AMPLE_DICE_CEILING, MIN_DICE_CEILING
from medvid.planning.suitable import find_foreign_settings, find_given_backbone
from medvid_core.specs import Candidate

MAX_OVERRUN = 3
"""A faster network with random weights replaces a pretrained one that needs more than this many times the budget."""

_TOLERATED_ENCODER_SLOWDOWN = 1.5
"""If no option fits the budget for long recordings, a frozen encoder may take this many times the fastest's time."""


def list_options(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[list[PlanOption], Schedule]:
    """Return the options to choose from, and the best schedule for whole, downscaled frames.

    The options are the high-resolution ones if downscaling would lose the masks' detail, and otherwise the others.
    """
    fitted_options = [fit_option(request, data, machine, candidate, paper_settings={}) for candidate in candidates]
    options = [
        option
        for option in fitted_options
        if not any(option.schedule.is_outdone_by(other.schedule) for other in fitted_options)
    ]
    whole_frame_options = [option for option in options if not is_for_detail(option.schedule.candidate)] or options
    best_schedule = rank_options(whole_frame_options)[0].schedule
    detail_options = [option for option in options if _prefers_detail(request, option.schedule, best_schedule)]
    return detail_options or whole_frame_options, best_schedule


def _prefers_detail(request: PlanRequest, schedule: Schedule, whole_frame_schedule: Schedule) -> bool:
    """Whether to prefer a high-resolution schedule to the best one for whole, downscaled frames.

    Both are judged by their Dice ceiling: the Dice that the true masks keep at the resolution of the network's output.
    The downscaled frames must lose much, and this schedule must recover a clear part of that.
    """
    candidate = schedule.candidate
    if not is_for_detail(candidate) or _replaces_network(request, candidate):
        return False
    if candidate.patches and not schedule.patch:  # the user has set clip.patch=[]
        return False
    loses_detail = whole_frame_schedule.dice_ceiling < MIN_DICE_CEILING
    gain = schedule.dice_ceiling - whole_frame_schedule.dice_ceiling
    recovers_detail = gain >= AMPLE_DICE_CEILING - MIN_DICE_CEILING
    return loses_detail and recovers_detail and schedule.has_context


def _replaces_network(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the user's backbone or weights call for another architecture than the candidate's."""
    backbone = find_given_backbone(request) if candidate.patches else {}  # a patch may be too small for another one
    user_settings = {**find_foreign_settings(request, candidate), **backbone}
    return any(
        user_settings.get(key, value) != value for key, value in candidate.settings.items() if key.startswith("model.")
    )


def rank_options(options: Sequence[PlanOption]) -> list[PlanOption]:
    """Return the options in the order in which they are tried.

    1. Pretrained ones that fit the budget, in the model's order; those that were much reduced come last.
    2. Pretrained ones that nearly fit it, fastest first: too few steps from pretrained weights beat as few from random
       ones. Long recordings get pretrained weights however long that takes, since any network must decode them first.
    3. Those with random weights.
    """
    eligible = [option for option in options if option.has_enough_patients] or list(options[-1:])
    # An encoder that is both frozen and random cannot learn, so such options go last.
    frozen_random = [option for option in eligible if option.freezes_random_weights]
    able_to_learn = [option for option in eligible if not option.freezes_random_weights]
    if frozen_random and able_to_learn:
        return [*rank_options(able_to_learn), *frozen_random]

    has_long_recordings = all(_is_sampled_sparsely(option.schedule.data) for option in eligible)
    if has_long_recordings:
        ranked = _rank_for_long_recordings(eligible)
    else:
        eligible = _drop_without_training_time(eligible)
        ranked = _rank_within_budget(eligible, budget_minutes=options[0].schedule.machine.minutes)
    return ranked or [min(eligible, key=lambda option: option.schedule.needed_minutes)]


class _OptionGroups(NamedTuple):
    """The three groups of `rank_options`. Pretrained options that do not fit the memory are in none of them."""

    affordable: list[PlanOption]
    over_budget: list[PlanOption]
    from_scratch: list[PlanOption]


def _rank_within_budget(options: Sequence[PlanOption], budget_minutes: float) -> list[PlanOption]:
    """Rank the options, without the pretrained ones that exceed the budget by far."""
    groups = _group_options(options)
    tolerable = _keep_tolerable_overruns(groups.over_budget, groups.from_scratch, budget_minutes)
    return _sort_groups(groups._replace(over_budget=tolerable))


def _rank_for_long_recordings(options: Sequence[PlanOption]) -> list[PlanOption]:
    """Rank the options. If no pretrained one is affordable, the fast frozen encoders count as affordable."""
    groups = _group_options(options)
    affordable = groups.affordable or _keep_fast_frozen_encoders(groups.over_budget)
    return _sort_groups(groups._replace(affordable=affordable))


def _group_options(options: Sequence[PlanOption]) -> _OptionGroups:
    pretrained = [option for option in options if option.is_pretrained]
    unaffordable = [option for option in pretrained if not option.schedule.is_affordable]
    return _OptionGroups(
        affordable=[option for option in pretrained if option.schedule.is_affordable],
        over_budget=[option for option in unaffordable if option.schedule.fits_memory],
        from_scratch=[option for option in options if not option.is_pretrained],
    )


def _sort_groups(groups: _OptionGroups) -> list[PlanOption]:
    """Sort each group, and join them. Options that tie keep the model's order."""

    def get_minutes_if_over_budget(option: PlanOption) -> float:
        return 0 if option.schedule.is_affordable else option.schedule.needed_minutes

    return [
        *sorted(groups.affordable, key=lambda option: option.schedule.is_reduced),
        *sorted(groups.over_budget, key=lambda option: (option.schedule.needed_minutes, option.schedule.step_s)),
        *sorted(groups.from_scratch, key=get_minutes_if_over_budget),
    ]


def _is_sampled_sparsely(data: DatasetStatistics) -> bool:
    """Whether the recordings are so long that they are subsampled until consecutive frames show no motion."""
    return 0 < data.rate < 1 / MAX_MOTION_GAP_S


def _drop_without_training_time(options: list[PlanOption]) -> list[PlanOption]:
    """Drop the pretrained options that spend the whole budget on other work than training, unless all options do."""
    if not any(option.schedule.can_keep_budget for option in options):
        return options
    return [option for option in options if option.schedule.can_keep_budget or not option.is_pretrained]


def _keep_tolerable_overruns(
    over_budget: Sequence[PlanOption], from_scratch: Sequence[PlanOption], budget_minutes: float
) -> list[PlanOption]:
    """Keep the options that need at most `MAX_OVERRUN` times the budget, or no longer than training from scratch."""
    from_scratch_minutes = min((option.schedule.needed_minutes for option in from_scratch), default=0.0)
    max_minutes = max(from_scratch_minutes, MAX_OVERRUN * budget_minutes)
    return [
        option
        for option in over_budget
        if option.schedule.needed_minutes <= max_minutes and option.schedule.may_overrun
    ]


def _keep_fast_frozen_encoders(over_budget: Sequence[PlanOption]) -> list[PlanOption]:
    """Keep the options with a frozen encoder that are nearly as fast as the fastest of them.

    If decoding long recordings exceeds the budget anyway, a better encoder adds little to the time.
    """
    frozen = [option for option in over_budget if option.schedule.frozen]
    fastest_minutes = min((option.schedule.minutes for option in frozen), default=0.0)
    return [option for option in frozen if option.schedule.minutes <= _TOLERATED_ENCODER_SLOWDOWN * fastest_minutes]
