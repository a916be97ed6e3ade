"""Fit a candidate network to the data, the machine and the time budget.

A *candidate* is a network with its training recipe, as a model's author has declared it. An *option* is a candidate
whose frame rate, frame size, batch size and number of steps have been chosen for this data set and time budget.
"Fitting" here means making those choices with the cost model (`Schedule`); nothing is trained.

Each of these functions makes one decision, and may call the next several times to try different settings::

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
from medvid.planning.rate import choose_rate, describe_rate
from medvid.planning.reading_limits import choose_limits, describe_limits
from medvid.planning.request import PlanRequest
from medvid.planning.self_training import choose_unlabelled
from medvid.planning.sizes import fit_frame_size
from medvid.planning.suitable import find_foreign_settings
from medvid_core.data.cases import Case
from medvid_core.plan import Choice
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, PoolingSpec, Settings, Weights, read_signature, resolve
from medvid_core.tasks import task_of

LENGTH_SETTINGS = {"train.epochs", "train.max_steps"}
"""If the user gives one of these settings, the budget does not decide when training ends."""


READING_FACTORS = tuple(0.9**step for step in range(16))
"""The factors by which the time to read each split may be scaled, from 1 down to a fifth; see `choose_limits`."""

MIN_CASES = {"train": FEW_PATIENTS, "val": MIN_VALIDATION_PATIENTS}
LAST_RESORT_MIN_CASES = {"train": FEW_PATIENTS, "val": 2}
"""The minimum numbers of cases that are read whatever they cost: normally, and if that would rule out the network."""

_MIN_READING_SPEEDUP = 1.2
"""Limits on the data are set only if they make reading more than this many times as fast, or the network affordable."""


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
    def is_pretrained(self) -> bool:
        """Whether the candidate starts from pretrained weights."""
        return bool(self.schedule.candidate.weights)

    @property
    def has_enough_patients(self) -> bool:
        """Whether the candidate gets as many patients as it needs."""
        return self.num_training_patients >= self.schedule.candidate.least_patients

    @property
    def has_enough_time(self) -> bool:
        """Whether the budget suffices. Random weights are the last fallback, so too few steps do not rule them out."""
        schedule = self.schedule
        return schedule.can_keep_budget and (schedule.is_affordable or not self.is_pretrained)

    @property
    def freezes_random_weights(self) -> bool:
        """Whether the user's settings would keep an encoder without pretrained weights from learning."""
        fixed = self.schedule.fixed
        is_frozen = fixed.get("model.frozen") is True or self.schedule.minimises_error(fixed)
        return is_frozen and not self.is_pretrained


class _Inputs(NamedTuple):
    """What stays the same while settings are tried for one candidate."""

    request: PlanRequest
    data: DatasetStatistics
    machine: Machine
    candidate: Candidate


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
    data_as_trained = schedule_class.read_labels(data, fixed)
    subsampled = choose_rate(data_as_trained, fixed, is_paced=schedule_class.is_paced(data, candidate))
    inputs = _Inputs(request, subsampled, machine, candidate)
    option = _fit_teacher(inputs, fixed)
    has_fixed_length = bool(request.user_settings.keys() & LENGTH_SETTINGS)
    if not has_fixed_length:  # with a fixed length of training, reading less would gain no steps
        option = _limit_reading(inputs, fixed, unlimited=option)
    has_planned_rate = bool(subsampled.rate) and "clip.rate" not in fixed
    if not has_planned_rate:
        return option
    return replace(option, extra_choices=(describe_rate(subsampled), *option.extra_choices))


def _limit_reading(inputs: _Inputs, fixed: Settings, unlimited: PlanOption) -> PlanOption:
    """Return the option that reads as much data as still leaves the candidate time to train.

    ``unlimited`` is the option that reads all data. It is returned if it fits the budget, or if limits save little.
    """
    if unlimited.has_enough_time and not unlimited.schedule.reads_too_much:
        return unlimited
    fit_with_limits = partial(_fit_with_limits, inputs, fixed, unlimited)

    # Try the tightest limits first, to learn whether limits can make the option fit the budget at all.
    *milder_factors, smallest_factor = READING_FACTORS
    can_fit_budget = fit_with_limits(smallest_factor, MIN_CASES).has_enough_time
    if not can_fit_budget:
        last_resort = fit_with_limits(smallest_factor, LAST_RESORT_MIN_CASES)
        if last_resort.has_enough_time:
            return last_resort

    def is_tight_enough(factor: float) -> bool:
        option = fit_with_limits(factor, MIN_CASES)
        return not option.schedule.reads_too_much and option.has_enough_time == can_fit_budget

    # A binary search finds the mildest limits that are tight enough. If none are, it ends at the smallest factor.
    factor_index = bisect.bisect_left(milder_factors, True, key=is_tight_enough)
    limited = fit_with_limits(READING_FACTORS[factor_index], MIN_CASES)
    saves_little = unlimited.schedule.reading_s <= _MIN_READING_SPEEDUP * limited.schedule.reading_s
    changes_affordability = unlimited.has_enough_time != limited.has_enough_time
    return unlimited if saves_little and not changes_affordability else limited


def _fit_with_limits(
    inputs: _Inputs, fixed: Settings, unlimited: PlanOption, factor: float, min_cases: dict[str, int]
) -> PlanOption:
    """Fit the candidate again with limits, such as ``train.max_train_cases``, for one of the `READING_FACTORS`."""
    limits = choose_limits(unlimited.schedule, factor, min_cases)
    if not limits:
        return unlimited
    option = _fit_teacher(inputs, {**fixed, **limits})
    return replace(option, extra_choices=(*option.extra_choices, describe_limits(unlimited.schedule, limits)))


def _fit_teacher(inputs: _Inputs, fixed: Settings) -> PlanOption:
    """Fit a candidate with a teacher (self-training on unlabelled videos) if that is likely to help, else without."""
    if not inputs.data.num_unlabelled_videos:
        return _fit_candidate(inputs, fixed)
    with_teacher = _fit_candidate(inputs, {**fixed, "train.unlabelled": True})
    choice = choose_unlabelled(with_teacher.schedule, with_teacher.num_training_patients, inputs.request.draft)
    option = with_teacher if choice.settings["train.unlabelled"] else _fit_candidate(inputs, fixed)
    return replace(option, extra_choices=(*option.extra_choices, choice))


def _fit_candidate(inputs: _Inputs, fixed: Settings) -> PlanOption:
    """Choose the validation split and the frame size, then add the candidate's own choices and fit it again.

    A candidate makes such choices in the function that `Candidate.inspect` names, if that takes an `Outline`.
    """
    request, data, _, candidate = inputs
    needs_validation = data.is_val_predefined or _needs_validation(request, data, fixed)
    validation = _choose_default_validation(data, fixed, needs_validation)
    option = _fit_size(inputs, fixed, validation)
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
    option = _fit_size(inputs, {**fixed, **chosen_settings}, validation)
    return replace(option, extra_choices=tuple(candidate_choices))


def _choose_default_validation(data: DatasetStatistics, fixed: Settings, needs_validation: bool) -> Choice:
    """Choose the validation split by the general rules. Unless it is needed, a candidate may replace this choice."""
    shrinks = bool(fixed.get("train.shrink", rules.has_numbers(data))) and fixed.get("train.max_steps") != 0
    calibrates = str(fixed.get("train.calibrate")).lower() == "true"
    # Alarm thresholds are fitted on validation videos. This is not part of `needs_validation`, because a candidate may
    # set them in another way.
    sets_alarms = any(task_of(output).alarms for output in data.outputs)
    return rules.choose_validation(data, needs_validation or sets_alarms, calibrates, shrinks)


def _fit_size(inputs: _Inputs, fixed: Settings, validation: Choice) -> PlanOption:
    """Return the candidate's option at the best frame size, for the given validation split."""
    request, data, machine, candidate = inputs
    clip = request.draft.config.clip
    val_fraction = validation.settings.get("split.val", data.val_fraction)
    # Unless the size is fixed, (1, 1) is a placeholder that `fit_frame_size` replaces.
    size = clip.size if "clip.size" in request.user_settings else fixed.get("clip.size", (1, 1))
    schedule_class = _find_schedule_class(candidate)
    unsized = schedule_class(
        data=data,
        machine=machine,
        candidate=candidate,
        fixed=fixed,
        val_fraction=val_fraction,
        size=(size[0], size[1]),
        patch=clip.patch,
    )
    schedule, size_reason = fit_frame_size(unsized, request.draft.model.clip.multiple)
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


def omit_fixed(choice: Choice, fixed: Settings, user_settings: Settings) -> Choice:
    """Remove the fixed settings from a choice, and mention in its reason those that the user has set."""
    user_keys = [key for key in choice.settings if key in user_settings or f"{key}.name" in user_settings]
    remaining = {key: value for key, value in choice.settings.items() if key not in fixed and key not in user_keys}
    is_wholly_fixed = bool(choice.settings) and not remaining
    if not is_wholly_fixed:
        suffix = f" (but you set {', '.join(user_keys)})" if user_keys else ""
        return Choice(choice.topic, choice.reason + suffix, remaining)
    if user_keys:
        origin = "you"
    elif fixed.get("train.method"):
        origin = "the method"
    else:
        origin = "the network"
    return Choice(choice.topic, f"{', '.join(choice.settings)} as set by {origin}")
