"""Fit each candidate to the data and the machine, and put the results in order."""

import bisect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from medvid.formatting import counted
from medvid.planning import rules
from medvid.planning.authors import FEW_PATIENTS, HANDFUL, Outline, SpecialCandidate
from medvid.planning.budget import READING_SHARES, Schedule
from medvid.planning.machine import Machine
from medvid.planning.rate import WIDEST_MOTION_S, choose_rate, describe_rate
from medvid.planning.request import PlanRequest
from medvid.planning.rules import is_for_detail
from medvid.planning.sizes import AMPLE_CEILING, LEAST_CEILING, fitted
from medvid.planning.suitable import find_foreign_settings, find_given_backbone
from medvid.planning.survey import Survey
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case
from medvid_core.plan import Choice
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, PoolingSpec, Settings, Weights, read_signature, resolve
from medvid_core.tasks import task_of

LENGTHS = {"train.epochs", "train.max_steps"}
"""If the user gives one of these settings, the budget does not decide when training ends."""

MOST_OVERRUN = 3
"""A pretrained network gives way to a quicker, random one if it needs more than this many times the budget."""

FACTORS = tuple(0.9**step for step in range(16))
"""The factors on `READING_SHARES` from which a plan chooses, down to a fifth."""

FEWEST_CASES = {"train": FEW_PATIENTS, "val": HANDFUL}
LAST_RESORT = {"train": FEW_PATIENTS, "val": 2}
"""The cases that are read whatever they cost: usually, and if that would rule out the network."""

_LEAST_SAVING = 1 / 3
"""A smaller saving is not worth an incomplete validation."""

_CLIPS_KEY = "train.max_clips_per_case"

_ENOUGH_PATIENTS = 20
"""With so many labelled patients, the steps are better spent on their masks."""

_LEAST_STEPS = 500
"""In a shorter run, the teacher begins with poor masks, and the network learns their errors."""

_DECAY = 0.99
"""The decay of the teacher's moving average. A network with a frozen encoder is too large to average in every step."""


@dataclass(frozen=True)
class Option:
    """A candidate, fitted to the data and the machine; ``own`` are the choices that it has made itself."""

    schedule: Schedule
    why_size: str
    validation: Choice
    own: tuple[Choice, ...] = ()

    @property
    def patients(self) -> int:
        """The patients that it would train on."""
        data = self.schedule.data
        return max(1, round(data.patients * (1 - data.test - self.schedule.val)))

    @property
    def has_patients(self) -> bool:
        """Whether the candidate gets as many patients as it needs."""
        return self.patients >= self.schedule.candidate.least_patients

    @property
    def keeps_network(self) -> bool:
        """Whether the time suffices for it. With random weights, too few steps lead to no other network."""
        schedule = self.schedule
        return schedule.can_keep_budget and (schedule.affordable or not schedule.candidate.weights)

    @property
    def freezes_random_weights(self) -> bool:
        """Whether the user's settings would keep an encoder without pretrained weights from learning."""
        candidate, fixed = self.schedule.candidate, self.schedule.fixed
        is_frozen = fixed.get("model.frozen") is True or self.schedule.minimises_error(fixed)
        return is_frozen and not candidate.weights


def list_options(
    request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[list[Option], Schedule]:
    """Return the options for detail if the usual ones lose that, else the usual ones; and the best of the latter."""
    options = [fit_option(request, data, machine, candidate, {}) for candidate in candidates]
    options = [each for each in options if not any(each.schedule.is_outdone_by(other.schedule) for other in options)]
    on_frames = [each for each in options if not rules.is_for_detail(each.schedule.candidate)] or options
    coarse = rank_options(on_frames)[0].schedule
    return [each for each in options if _prefers_detail(request, each.schedule, coarse)] or on_frames, coarse


def _find_schedule_class(candidate: Candidate) -> type[Schedule]:
    return resolve(candidate.schedule) if isinstance(candidate, SpecialCandidate) and candidate.schedule else Schedule


def fit_option(request: PlanRequest, data: Survey, machine: Machine, candidate: Candidate, kept: Settings) -> Option:
    """Fit a candidate at the rate of analysis that the data call for, and limit what it reads to the budget.

    ``kept`` holds the settings of a published method that the plan must leave alone.
    """
    fixed = {**kept, **candidate.settings}
    fixed.pop("train.batch_size", None)  # the workload rounds it up for the machine
    fixed |= {**find_foreign_settings(request, candidate), **request.given}
    kind = _find_schedule_class(candidate)
    thinned = choose_rate(kind.read_labels(data, fixed), fixed, kind.is_paced(data, candidate))
    fit = partial(_fit_teacher, request, thinned, machine, candidate)
    option = fit(fixed)
    if not request.given.keys() & LENGTHS:
        option = _limit_reading(option, lambda limits: fit({**fixed, **limits}))
    if not thinned.rate or "clip.rate" in fixed:
        return option
    return replace(option, own=(describe_rate(thinned), *option.own))


def _limit_reading(whole: Option, fit: Callable[[Settings], Option]) -> Option:
    """Read as much as leaves the candidate its time to learn. A limit that saves little is not worth its loss."""

    def limit(factor: float, fewest: dict[str, int] = FEWEST_CASES) -> Option:
        if not (limits := choose_limits(whole.schedule, factor, fewest)):
            return whole
        option = fit(limits)
        return replace(option, own=(*option.own, describe_limits(whole.schedule, limits)))

    def suffices(option: Option) -> bool:
        return not option.schedule.reads_too_much and option.keeps_network == tightest.keeps_network

    if whole.keeps_network and not whole.schedule.reads_too_much:
        return whole
    *factors, least = FACTORS
    tightest = limit(least)
    if not tightest.keeps_network and (last_resort := limit(least, LAST_RESORT)).keeps_network:
        return last_resort
    first = bisect.bisect_left(factors, True, key=lambda factor: suffices(limit(factor)))
    best = limit(FACTORS[first])
    saves_little = whole.schedule.reading_s <= 1.2 * best.schedule.reading_s
    return whole if saves_little and whole.keeps_network == best.keeps_network else best


def _fit_teacher(request: PlanRequest, data: Survey, machine: Machine, candidate: Candidate, fixed: Settings) -> Option:
    """Fit a candidate with a teacher if that is likely to help, and else without one."""
    fit = partial(_fit_candidate, request, data, machine, candidate)
    if not data.unlabelled_videos:
        return fit(fixed)
    taught = fit({**fixed, "train.unlabelled": True})
    choice = choose_unlabelled(taught.schedule, taught.patients, request.draft)
    option = taught if choice.settings["train.unlabelled"] else fit(fixed)
    return replace(option, own=(*option.own, choice))


def _fit_candidate(
    request: PlanRequest, data: Survey, machine: Machine, candidate: Candidate, fixed: Settings
) -> Option:
    """Fit a candidate, let it make its own choices, and fit it again with those."""

    def fit(fixed: Settings, validation: Choice) -> Option:
        clip, val = request.draft.config.clip, validation.settings.get("split.val", data.val)
        size = clip.size if "clip.size" in request.given else fixed.get("clip.size", (1, 1))
        kind = _find_schedule_class(candidate)
        draft = kind(data=data, machine=machine, candidate=candidate, fixed=fixed, val=val, size=(size[0], size[1]))
        draft = replace(draft, patch=clip.patch)
        return Option(*fitted(draft, request.draft.model.clip.multiple), validation)

    is_needed = data.val_fixed or _needs_validation(request, data, fixed)
    shrinks = bool(fixed.get("train.shrink", rules.has_numbers(data))) and fixed.get("train.max_steps") != 0
    sets_alarms = any(task_of(output).alarms for output in data.outputs)  # a candidate may have another way
    calibrates = str(fixed.get("train.calibrate")).lower() == "true"
    validation = rules.choose_validation(data, is_needed or sets_alarms, calibrates, shrinks)
    option = fit(fixed, validation)
    own = []
    if candidate.inspect and not inspects_videos(candidate):
        for choice in resolve(candidate.inspect)(_make_outline(request, option)):
            if choice.topic != "validation":
                own.append(omit_fixed(choice, fixed, request.given))
            elif not is_needed:
                validation = choice
        chosen = {key: value for choice in own for key, value in choice.settings.items()}
        option = fit({**fixed, **chosen}, validation)
    return replace(option, own=tuple(own))


def inspects_videos(candidate: Candidate) -> bool:
    """Whether a candidate's function takes the training cases and the settings, instead of an outline."""
    return bool(candidate.inspect) and list(read_signature(resolve(candidate.inspect)).parameters) != ["outline"]


def choose_from_videos(
    candidate: Candidate, cases: Sequence[Case], settings: Settings, **offered: object
) -> Choice | None:
    """Return what a candidate chooses after it has looked at the videos; None if it does not look."""
    if not inspects_videos(candidate):
        return None
    choose: Callable[..., Choice | None] = resolve(candidate.inspect)
    accepted = {name: value for name, value in offered.items() if name in read_signature(choose).parameters}
    return choose(cases, settings, **accepted)


def list_downloads(candidates: Sequence[Candidate], settings: Settings) -> list[Weights]:
    """Return the files with which candidates look at the videos; see `SpecialCandidate.downloads`."""
    references = dict.fromkeys(each.downloads for each in candidates if isinstance(each, SpecialCandidate))
    return [weights for reference in references if reference and (weights := resolve(reference)(settings))]


def _make_outline(request: PlanRequest, option: Option) -> Outline:
    schedule = option.schedule
    fixed = {key: value for key, value in schedule.fixed.items() if key not in request.given}  # the draft has those
    clips = {f"clip.{name}": getattr(schedule, name) for name in ("size", "frames", "stride", "patch")}
    settings = request.draft.settings | fixed | clips
    return Outline(data=schedule.data, patients=option.patients, settings=settings, fixed=frozenset(schedule.fixed))


def stops_early(request: PlanRequest, fixed: Settings) -> bool:
    """Whether training stops early. A short run may turn off what its paper asks for, but not what the user does."""
    is_off = "train.patience" not in request.given and fixed.get("train.patience") == 0
    return request.draft.config.train.patience > 0 and not is_off


def _needs_validation(request: PlanRequest, data: Survey, fixed: Settings) -> bool:
    """Whether the user, a search, a fitted pooling or the lack of test cases call for validation.

    A single patient cannot stand in for a test, and is worth more in training.
    """
    config = request.draft.config
    fits = config.study.pool not in ("auto", "none") and bool(registry().get(PoolingSpec, config.study.pool).fit)
    asked = "split.val" in request.given or stops_early(request, fixed) or request.searches
    replaces_test = not data.test and round(data.val * data.patients) > 1
    return asked or fits or replaces_test


def _prefers_detail(request: PlanRequest, schedule: Schedule, on_frames: Schedule) -> bool:
    """Whether the usual frames would lose much of the masks' detail, which this schedule keeps."""
    candidate = schedule.candidate
    if not rules.is_for_detail(candidate) or _replaces_network(request, candidate):
        return False
    if candidate.patches and not schedule.patch:  # the user has set clip.patch=[]
        return False
    gain = schedule.ceiling - on_frames.ceiling
    return on_frames.ceiling < LEAST_CEILING and gain >= AMPLE_CEILING - LEAST_CEILING and schedule.has_context


def _replaces_network(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the user's backbone or weights call for another architecture than the candidate's."""
    backbone = find_given_backbone(request) if candidate.patches else {}  # a patch may be too small for another one
    theirs = {**find_foreign_settings(request, candidate), **backbone}
    return any(theirs.get(key, own) != own for key, own in candidate.settings.items() if key.startswith("model."))


def rank_options(options: Sequence[Option]) -> list[Option]:
    """Return the options in the order in which they are tried.

    Pretrained ones that the budget pays for come first, in the model's order, unless they are much
    reduced. Then, quickest first, come those that it nearly pays for: too few steps from pretrained weights
    beat as few from random ones. Last come random weights. Long recordings get pretrained weights however long
    that takes, since any network must decode them first.
    """
    able = [each for each in options if each.has_patients] or list(options[-1:])
    if (useless := [each for each in able if each.freezes_random_weights]) and len(useless) < len(able):
        return [*rank_options([each for each in able if not each.freezes_random_weights]), *useless]
    are_long = all(0 < each.schedule.data.rate < 1 / WIDEST_MOTION_S for each in able)
    if not are_long and any(each.schedule.can_keep_budget for each in able):
        able = [each for each in able if each.schedule.can_keep_budget or not each.schedule.candidate.weights]
    pretrained = [each for each in able if each.schedule.candidate.weights]
    random = [each for each in able if not each.schedule.candidate.weights]
    quickest = min((each.schedule.needed_minutes for each in random), default=0.0)
    budget = options[0].schedule.machine.minutes
    most = max(quickest, MOST_OVERRUN * budget)
    paid = [each for each in pretrained if each.schedule.affordable]
    short = [each for each in pretrained if each.schedule.fits_memory and not each.schedule.affordable]
    if not are_long:
        short = [one for one in short if one.schedule.needed_minutes <= most and one.schedule.may_overrun]
    elif not paid and (frozen := [each for each in short if each.schedule.frozen]):
        # If decoding breaks the budget anyway, a better encoder adds little to the time.
        tolerable = 1.5 * min(each.schedule.minutes for each in frozen)
        paid = [each for each in frozen if each.schedule.minutes <= tolerable]
    return [
        *sorted(paid, key=lambda each: each.schedule.is_reduced),
        *sorted(short, key=lambda each: (each.schedule.needed_minutes, each.schedule.step_s)),
        *sorted(random, key=lambda each: 0 if each.schedule.affordable else each.schedule.needed_minutes),
    ] or [min(able, key=lambda each: each.schedule.needed_minutes)]


def omit_fixed(choice: Choice, fixed: Settings, given: Settings) -> Choice:
    """Leave fixed settings out of a choice, and name those that the user has set."""
    yours = [key for key in choice.settings if key in given or f"{key}.name" in given]
    settings = {key: value for key, value in choice.settings.items() if key not in fixed and key not in yours}
    if choice.settings and not settings:
        by = "you" if yours else "the method" if fixed.get("train.method") else "the network"
        return Choice(choice.topic, f"{', '.join(choice.settings)} as set by {by}")
    return Choice(choice.topic, choice.reason + (f" (but you set {', '.join(yours)})" if yours else ""), settings)


def choose_limits(schedule: Schedule, factor: float, fewest: dict[str, int]) -> dict[str, int]:
    """Return the settings with which a schedule reads each part within its share, times a factor.

    Clips go before cases, since those of a video are alike. The part that gives the result is always read whole.
    """
    limits = {}
    for part in ("train", "val") if schedule.data.test else ("train",):
        cases = schedule.count_cases(part)
        share = factor * READING_SHARES[part] * schedule.budget_s / max(schedule.estimate_reading_s(part), 1e-9)
        if not cases or share >= (1 if part == "train" else 1 - _LEAST_SAVING):
            continue
        if part == "train" and schedule.reads_only_its_clips and _CLIPS_KEY not in schedule.fixed:
            all_clips = schedule.count_encoded_clips()
            if (clips := max(round(share * all_clips), math.ceil(fewest[part] / cases))) < all_clips:
                limits[_CLIPS_KEY] = clips
                share *= all_clips / schedule.count_encoded_clips(clips)
        most = max(int(share * cases), fewest[part], 4 * len(schedule.data.counts))
        if most < cases and f"train.max_{part}_cases" not in schedule.fixed:
            limits[f"train.max_{part}_cases"] = most
    return limits


def describe_limits(schedule: Schedule, limits: dict[str, int]) -> Choice:
    """Write down the result of `choose_limits`."""
    read = [
        f"{limits[key]:,} of about {schedule.count_cases(part):,} {name} cases"
        for part, name in (("train", "training"), ("val", "validation"))
        if (key := f"train.max_{part}_cases") in limits
    ]
    if _CLIPS_KEY in limits:
        read.append(f"{counted(limits[_CLIPS_KEY], 'clip')} of each training video")
    reason = f"only {', '.join(read)}, to leave time for this network. A larger train.minutes reads more"
    return Choice("reading", reason, limits)


def choose_unlabelled(schedule: Schedule, patients: int, draft: ResolvedConfig) -> Choice:
    """Decide on ``train.unlabelled``, given the schedule that it would have and the labelled training patients."""
    data, train = schedule.data, draft.config.train
    videos = counted(data.unlabelled_videos, "unlabelled video")
    obstacle, doubt = _find_obstacle(schedule, draft), _find_doubt(schedule, patients)
    if train.unlabelled or not (obstacle or (doubt and not train.unlabelled_data)):
        reason = f"a teacher draws masks for {videos}, and the network learns from these too"
        may_enable_ema = not (train.ema or "train.ema" in schedule.fixed or schedule.candidate.encoder_cost)
        averaging = {"train.ema": _DECAY} if may_enable_ema else {}
        return Choice("unlabelled", reason, {"train.unlabelled": True, **averaging})
    counts = f"{counted(data.patients, 'patient')} with labels, and {data.unlabelled_patients:,} without"
    remedy = "" if obstacle else ". To use them anyway, set train.unlabelled=true"
    reason = f"{videos} will not be used ({counts}), because {obstacle or doubt}{remedy}"
    return Choice("unlabelled", reason, {"train.unlabelled": False})


def _find_obstacle(schedule: Schedule, draft: ResolvedConfig) -> str:
    """Say why the teacher cannot work with this network; empty if it can."""
    if schedule.data.prepared or {*draft.input_spec.streams, *draft.loss.streams} != {"video"}:
        return "this model reads more than the plain frames"
    if schedule.candidate.encoder_cost and not schedule.fixed.get("augment.skip_encoder"):
        return "this network trains on the cached features of a frozen encoder"
    return ""


def _find_doubt(schedule: Schedule, patients: int) -> str:
    """Say why the teacher is unlikely to repay the steps that it takes from the labels; empty if it is likely to."""
    if patients >= _ENOUGH_PATIENTS:
        return f"with {_ENOUGH_PATIENTS} labelled patients or more, the time is better spent on those"
    if is_for_detail(schedule.candidate):
        return "no gain from them is known for such thin structures"
    if schedule.data.unlabelled_videos < schedule.training_videos:
        return "they are fewer than the labelled training videos"
    if schedule.steps < _LEAST_STEPS:
        return "the run is too short for the network to draw useful masks"
    return ""
