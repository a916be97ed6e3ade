"""Fit each candidate to the data and the machine, and rank the resulting options.

A *candidate* is a network with its training recipe, as a model's author has declared it. An *option* is a candidate
whose frame rate, frame size, batch size and number of steps have been chosen for this data set and time budget.
"Fitting" here means making those choices with the cost model (`Schedule`); nothing is trained.

The planner calls `list_options`, and then takes the first of `rank_options` whose weights are available. One candidate
is fitted by nested functions, each of which may call the next several times with different settings::

    fit_option        chooses the frame rate
    _limit_reading    reads fewer cases or clips, if reading all would leave no time to train (``reading_limits.py``)
    _fit_teacher      decides on self-training with unlabelled videos (``self_training.py``)
    _fit_candidate    chooses the validation split and the frame size, and adds the candidate's own choices

Throughout, ``fixed`` holds the settings that the plan must not change. In rising priority, they come from a published
method, the candidate, the user's weights or backbone, and the user. A decision is tried by adding it to ``fixed``.
"""

import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from medvid.planning import rules
from medvid.planning.authors import FEW_PATIENTS, MIN_VALIDATION_PATIENTS, Outline, SpecialCandidate
from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.rate import MAX_MOTION_GAP_S, choose_rate, describe_rate
from medvid.planning.reading_limits import choose_limits, describe_limits
from medvid.planning.request import PlanRequest
from medvid.planning.rules import is_for_detail
from medvid.planning.self_training import choose_unlabelled
from medvid.planning.sizes import AMPLE_DICE_CEILING, MIN_DICE_CEILING, fit_frame_size
from medvid.planning.suitable import find_foreign_settings, find_given_backbone
from medvid_core.data.cases import Case
from medvid_core.plan import Choice
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, PoolingSpec, Settings, Weights, read_signature, resolve
from medvid_core.tasks import task_of

LENGTH_SETTINGS = {"train.epochs", "train.max_steps"}
"""If the user gives one of these settings, the budget does not decide when training ends."""

MAX_OVERRUN = 3
"""A faster network with random weights replaces a pretrained one that needs more than this many times the budget."""

READING_FACTORS = tuple(0.9**step for step in range(16))
"""The factors by which the time to read each split may be scaled, from 1 down to a fifth; see `choose_limits`."""

MIN_CASES = {"train": FEW_PATIENTS, "val": MIN_VALIDATION_PATIENTS}
LAST_RESORT_MIN_CASES = {"train": FEW_PATIENTS, "val": 2}
"""The minimum numbers of cases that are read whatever they cost: normally, and if that would rule out the network."""

_MIN_READING_SPEEDUP = 1.2
"""Limits on the data are set only if they make reading more than this many times as fast, or the network affordable."""

_TOLERATED_ENCODER_SLOWDOWN = 1.5
"""If no option fits the budget for long recordings, a frozen encoder may take this many times the fastest's time."""


@dataclass(frozen=True)
class PlanOption:
    """A candidate that has been fitted to the data and the machine.

    Attributes:
        schedule: its frame size, batch and division of the budget.
        size_reason: the reason for the frame size.
        validation: the choice of the validation split.
        extra_choices: further choices that apply only to this candidate.
    """

    schedule: Schedule
    size_reason: str
    validation: Choice
    extra_choices: tuple[Choice, ...] = ()

    @property
    def num_training_patients(self) -> int:
        """The number of training patients."""
        data = self.schedule.data
        return max(1, round(data.patients * (1 - data.test_fraction - self.schedule.val_fraction)))

    @property
    def has_enough_patients(self) -> bool:
        """Whether the candidate gets as many patients as it needs."""
        return self.num_training_patients >= self.schedule.candidate.least_patients

    @property
    def has_enough_time(self) -> bool:
        """Whether the budget suffices. Random weights are the last fallback, so too few steps do not rule them out."""
        schedule = self.schedule
        return schedule.can_keep_budget and (schedule.is_affordable or not schedule.candidate.weights)

    @property
    def freezes_random_weights(self) -> bool:
        """Whether the user's settings would keep an encoder without pretrained weights from learning."""
        candidate = self.schedule.candidate
        fixed = self.schedule.fixed
        is_frozen = fixed.get("model.frozen") is True or self.schedule.minimises_error(fixed)
        return is_frozen and not candidate.weights


def list_options(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> tuple[list[PlanOption], Schedule]:
    """Return the options to choose from, and the best schedule for whole, downscaled frames.

    The options are the high-resolution ones if downscaling would lose the masks' detail, and otherwise the others.
    """
    fitted_options = [fit_option(request, data, machine, candidate, {}) for candidate in candidates]
    options = [
        option
        for option in fitted_options
        if not any(option.schedule.is_outdone_by(other.schedule) for other in fitted_options)
    ]
    whole_frame_options = [option for option in options if not is_for_detail(option.schedule.candidate)] or options
    best_schedule = rank_options(whole_frame_options)[0].schedule
    detail_options = [option for option in options if _prefers_detail(request, option.schedule, best_schedule)]
    return detail_options or whole_frame_options, best_schedule


def _find_schedule_class(candidate: Candidate) -> type[Schedule]:
    return resolve(candidate.schedule) if isinstance(candidate, SpecialCandidate) and candidate.schedule else Schedule


def fit_option(
    request: PlanRequest, data: DatasetStatistics, machine: Machine, candidate: Candidate, paper_settings: Settings
) -> PlanOption:
    """Fit a candidate at the analysis frame rate that suits the data, and limit the data it reads to the budget.

    ``paper_settings`` are the settings of a published method, which the plan must not change.
    """
    fixed = {**paper_settings, **candidate.settings}
    fixed.pop("train.batch_size", None)  # the workload rounds it up for the machine
    # `find_foreign_settings` gives the network settings that the user's own weights or backbone require.
    fixed |= {**find_foreign_settings(request, candidate), **request.user_settings}
    schedule_class = _find_schedule_class(candidate)
    subsampled = choose_rate(schedule_class.read_labels(data, fixed), fixed, schedule_class.is_paced(data, candidate))
    fit = partial(_fit_teacher, request, subsampled, machine, candidate)
    option = fit(fixed)
    has_fixed_length = bool(request.user_settings.keys() & LENGTH_SETTINGS)
    if not has_fixed_length:  # with a fixed length of training, reading less would gain no steps
        option = _limit_reading(option, lambda limits: fit({**fixed, **limits}))
    if not subsampled.rate or "clip.rate" in fixed:
        return option
    return replace(option, extra_choices=(describe_rate(subsampled), *option.extra_choices))


def _limit_reading(unlimited: PlanOption, fit: Callable[[Settings], PlanOption]) -> PlanOption:
    """Return the option that reads as much data as still leaves the candidate time to train.

    Args:
        unlimited: the option that reads all data. It is returned if it fits the budget, or if limits would save little.
        fit: fits the candidate again with further settings, such as ``train.max_train_cases``.
    """

    def fit_with_limits(factor: float, min_cases: dict[str, int] = MIN_CASES) -> PlanOption:
        limits = choose_limits(unlimited.schedule, factor, min_cases)
        if not limits:
            return unlimited
        option = fit(limits)
        return replace(option, extra_choices=(*option.extra_choices, describe_limits(unlimited.schedule, limits)))

    if unlimited.has_enough_time and not unlimited.schedule.reads_too_much:
        return unlimited

    # Try the tightest limits first, to learn whether limits can make the option fit the budget at all.
    *factors, smallest_factor = READING_FACTORS
    can_fit_budget = fit_with_limits(smallest_factor).has_enough_time
    if not can_fit_budget:
        last_resort = fit_with_limits(smallest_factor, LAST_RESORT_MIN_CASES)
        if last_resort.has_enough_time:
            return last_resort

    def is_tight_enough(factor: float) -> bool:
        option = fit_with_limits(factor)
        return not option.schedule.reads_too_much and option.has_enough_time == can_fit_budget

    # A binary search finds the mildest limits that are tight enough. If none are, it ends at the smallest factor.
    factor_index = bisect.bisect_left(factors, True, key=is_tight_enough)
    limited = fit_with_limits(READING_FACTORS[factor_index])
    saves_little = unlimited.schedule.reading_s <= _MIN_READING_SPEEDUP * limited.schedule.reading_s
    changes_affordability = unlimited.has_enough_time != limited.has_enough_time
    return unlimited if saves_little and not changes_affordability else limited


def _fit_teacher(
    request: PlanRequest, data: DatasetStatistics, machine: Machine, candidate: Candidate, fixed: Settings
) -> PlanOption:
    """Fit a candidate with a teacher (self-training on unlabelled videos) if that is likely to help, else without."""
    fit = partial(_fit_candidate, request, data, machine, candidate)
    if not data.num_unlabelled_videos:
        return fit(fixed)
    with_teacher = fit({**fixed, "train.unlabelled": True})
    choice = choose_unlabelled(with_teacher.schedule, with_teacher.num_training_patients, request.draft)
    option = with_teacher if choice.settings["train.unlabelled"] else fit(fixed)
    return replace(option, extra_choices=(*option.extra_choices, choice))


def _fit_candidate(
    request: PlanRequest, data: DatasetStatistics, machine: Machine, candidate: Candidate, fixed: Settings
) -> PlanOption:
    """Choose the validation split and the frame size, then add the candidate's own choices and fit it again.

    A candidate makes such choices in the function that `Candidate.inspect` names, if that takes an `Outline`.
    """
    needs_validation = data.is_val_predefined or _needs_validation(request, data, fixed)
    validation = _choose_default_validation(data, fixed, needs_validation)
    option = _fit_size(request, data, machine, candidate, fixed, validation)
    makes_own_choices = bool(candidate.inspect) and not inspects_videos(candidate)
    if not makes_own_choices:
        return option

    candidate_choices = []
    for choice in resolve(candidate.inspect)(_make_outline(request, option)):
        if choice.topic != "validation":
            candidate_choices.append(omit_fixed(choice, fixed, request.user_settings))
        elif not needs_validation:
            validation = choice
    chosen_settings = {key: value for choice in candidate_choices for key, value in choice.settings.items()}
    option = _fit_size(request, data, machine, candidate, {**fixed, **chosen_settings}, validation)
    return replace(option, extra_choices=tuple(candidate_choices))


def _choose_default_validation(data: DatasetStatistics, fixed: Settings, needs_validation: bool) -> Choice:
    """Choose the validation split by the general rules. Unless it is needed, a candidate may replace this choice."""
    shrinks = bool(fixed.get("train.shrink", rules.has_numbers(data))) and fixed.get("train.max_steps") != 0
    calibrates = str(fixed.get("train.calibrate")).lower() == "true"
    # Alarm thresholds are fitted on validation videos. This is not part of `needs_validation`, because a candidate may
    # set them in another way.
    sets_alarms = any(task_of(output).alarms for output in data.outputs)
    return rules.choose_validation(data, needs_validation or sets_alarms, calibrates, shrinks)


def _fit_size(
    request: PlanRequest,
    data: DatasetStatistics,
    machine: Machine,
    candidate: Candidate,
    fixed: Settings,
    validation: Choice,
) -> PlanOption:
    """Return the candidate's option at the best frame size, for the given validation split."""
    clip = request.draft.config.clip
    val_fraction = validation.settings.get("split.val", data.val_fraction)
    # Unless the size is fixed, (1, 1) is a placeholder that `fit_frame_size` replaces.
    size = clip.size if "clip.size" in request.user_settings else fixed.get("clip.size", (1, 1))
    schedule_class = _find_schedule_class(candidate)
    draft = schedule_class(
        data=data,
        machine=machine,
        candidate=candidate,
        fixed=fixed,
        val_fraction=val_fraction,
        size=(size[0], size[1]),
        patch=clip.patch,
    )
    schedule, size_reason = fit_frame_size(draft, request.draft.model.clip.multiple)
    return PlanOption(schedule, size_reason, validation)


def inspects_videos(candidate: Candidate) -> bool:
    """Whether a candidate's function takes the training cases and the settings, instead of an outline."""
    return bool(candidate.inspect) and list(read_signature(resolve(candidate.inspect)).parameters) != ["outline"]


def choose_from_videos(
    candidate: Candidate, cases: Sequence[Case], settings: Settings, **optional_arguments: object
) -> Choice | None:
    """Return the choice that a candidate makes by inspecting the videos; None if it does not inspect them.

    Its function gets only those of the ``optional_arguments`` that it has a parameter for.
    """
    if not inspects_videos(candidate):
        return None
    choose: Callable[..., Choice | None] = resolve(candidate.inspect)
    accepted = {name: value for name, value in optional_arguments.items() if name in read_signature(choose).parameters}
    return choose(cases, settings, **accepted)


def list_downloads(candidates: Sequence[Candidate], settings: Settings) -> list[Weights]:
    """Return the files that candidates need to inspect the videos; see `SpecialCandidate.downloads`."""
    references = dict.fromkeys(
        candidate.downloads for candidate in candidates if isinstance(candidate, SpecialCandidate)
    )
    return [weights for reference in references if reference and (weights := resolve(reference)(settings))]


def _make_outline(request: PlanRequest, option: PlanOption) -> Outline:
    schedule = option.schedule
    # The user's settings are taken from the draft, which already contains them.
    fixed = {key: value for key, value in schedule.fixed.items() if key not in request.user_settings}
    clips = {f"clip.{name}": getattr(schedule, name) for name in ("size", "frames", "stride", "patch")}
    settings = request.draft.settings | fixed | clips
    return Outline(
        data=schedule.data, patients=option.num_training_patients, settings=settings, fixed=frozenset(schedule.fixed)
    )


def stops_early(request: PlanRequest, fixed: Settings) -> bool:
    """Whether training uses early stopping. A short run may turn off the paper's setting, but not the user's."""
    is_off = "train.patience" not in request.user_settings and fixed.get("train.patience") == 0
    return request.draft.config.train.patience > 0 and not is_off


def _needs_validation(request: PlanRequest, data: DatasetStatistics, fixed: Settings) -> bool:
    """Whether a validation split is required: by the user, a search, a fitted pooling or the lack of test cases.

    Without test cases, the validation score is the run's result. That counts only if there would be at least two
    validation patients, since a single one gives no usable score, and is worth more in training.
    """
    pooling = request.draft.config.study.pool
    has_fitted_pooling = pooling not in ("auto", "none") and bool(registry().get(PoolingSpec, pooling).fit)
    is_requested = "split.val" in request.user_settings or stops_early(request, fixed) or request.is_search
    replaces_test = not data.test_fraction and round(data.val_fraction * data.patients) > 1
    return is_requested or has_fitted_pooling or replaces_test


def _prefers_detail(request: PlanRequest, schedule: Schedule, whole_frame_schedule: Schedule) -> bool:
    """Whether to prefer a high-resolution schedule to the best one for whole, downscaled frames.

    Both are judged by their Dice ceiling: the Dice that the true masks keep at the resolution of the network's output.
    The downscaled frames must lose much, and this schedule must recover a clear part of that.
    """
    candidate = schedule.candidate
    if not rules.is_for_detail(candidate) or _replaces_network(request, candidate):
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
    pretrained = [option for option in options if option.schedule.candidate.weights]
    unaffordable = [option for option in pretrained if not option.schedule.is_affordable]
    return _OptionGroups(
        affordable=[option for option in pretrained if option.schedule.is_affordable],
        over_budget=[option for option in unaffordable if option.schedule.fits_memory],
        from_scratch=[option for option in options if not option.schedule.candidate.weights],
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
    return [option for option in options if option.schedule.can_keep_budget or not option.schedule.candidate.weights]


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


def omit_fixed(choice: Choice, fixed: Settings, user_settings: Settings) -> Choice:
    """Remove the fixed settings from a choice, and mention in its reason those that the user has set."""
    user_keys = [key for key in choice.settings if key in user_settings or f"{key}.name" in user_settings]
    settings = {key: value for key, value in choice.settings.items() if key not in fixed and key not in user_keys}
    if choice.settings and not settings:
        recipe_origin = "the method" if fixed.get("train.method") else "the network"
        origin = "you" if user_keys else recipe_origin
        return Choice(choice.topic, f"{', '.join(choice.settings)} as set by {origin}")
    suffix = f" (but you set {', '.join(user_keys)})" if user_keys else ""
    return Choice(choice.topic, choice.reason + suffix, settings)
