"""Make the plan: take the best candidate that data, time and downloads allow, and write down every choice."""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from medvid.system import create_accelerator
from medvid_core.errors import CheckpointError, counted
from medvid_core.plan import Choice, Plan, PlanRequest
from medvid_core.plugins import registry
from medvid_core.runtime import Progress
from medvid_core.specs import Candidate, LossSpec, PoolingSpec, Settings, resolve
from medvid_core.tasks import task_of
from medvid_standard.planning import rules
from medvid_standard.planning._inspection import inspects_videos
from medvid_standard.planning._measuring import measure_machine
from medvid_standard.planning._outline import Outline
from medvid_standard.planning._unlabelled import choose_unlabelled
from medvid_standard.planning.budget import ALL_WINDOWS, AMPLE_CEILING, LEAST_CEILING, Schedule, fitted
from medvid_standard.planning.suitable import find_foreign_settings, find_given_backbone, list_suitable
from medvid_standard.planning.survey import Machine, Survey, survey

MOST_OVERRUN = 3
"""A pretrained network gives way to a quicker, random one if it needs more than this many times the budget."""

_LENGTHS = {"train.epochs", "train.max_steps"}
"""If the user gives one of these settings, the budget does not decide when training ends."""


def make_plan(request: PlanRequest) -> Plan:
    """Survey the data, time this machine, and plan for both; all processes get the plan of the first.

    Raises:
        MedvidError: the data cannot be read, or the model has no candidate for them.
    """
    began, train = time.monotonic(), request.draft.config.train
    accelerator = create_accelerator(train.precision)
    data, machine = survey(request.draft, request.folds), Machine.of(accelerator, train.minutes)
    candidates = list_suitable(request, data)
    if not _explain_estimates(request, machine):
        Progress(enabled=accelerator.is_main_process).say("timing   a few steps on this machine")
        machine = replace(machine, planning_s=time.monotonic() - began)
        machine = measure_machine(request, machine, partial(draft_plan, request, candidates, data), accelerator)
    return accelerator.gather_objects(_plan_among(request, candidates, data, machine))[0]


def plan_for(request: PlanRequest, data: Survey, machine: Machine) -> Plan:
    """Return the plan for surveyed data; it depends on nothing else but on which weights can be had.

    Raises:
        ConfigError: the model has no candidate for these tasks.
        CheckpointError: no weights can be had, and no candidate does without.
    """
    return _plan_among(request, list_suitable(request, data), data, machine)


def _plan_among(request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine) -> Plan:
    options, coarse = _list_options(request, candidates, data, machine)
    chosen, notes = _first_at_hand(request, _ranked(options))
    outlook, advice = ("", ()) if notes else _describe_outlook(request, candidates, chosen, options)
    plan, schedule = _write_down(request, chosen, coarse, outlook), chosen.schedule
    unused = [choice.reason for choice in chosen.own if choice.settings.get("train.unlabelled") is False]
    timings: dict[str, object] = {}
    if machine.timings:
        timings = {"slowness": machine.slowness, "rehearsals": [*map(dataclasses.asdict, machine.timings)]}
        timings |= {} if request.given.keys() & _LENGTHS else {"expected": schedule.expected}
    return replace(
        plan,
        choices=(*plan.choices, _describe_timing(request, machine)),
        notes=(*notes, *unused, *_warn_of_lost_detail(schedule), *advice, *_on_time(request, chosen, options)),
        timings=timings,
    )


def draft_plan(
    request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[Schedule, Plan]:
    """Return the best schedule and its settings for a rehearsal: quickly, and without getting any weights."""
    given = {key: value for key, value in request.given.items() if (key, value) != ("train.batch_size", "auto")}
    request = replace(request, given=given)
    options, coarse = _list_options(request, candidates, replace(data, training=data.typical[:1]), machine)
    chosen = _ranked(options)[0]
    return chosen.schedule, _write_down(request, chosen, coarse, "")


def _write_down(request: PlanRequest, chosen: _Option, coarse: Schedule, outlook: str) -> Plan:
    """Return the settings of an option, each with its reason."""
    schedule = chosen.schedule
    data, machine, candidate = schedule.data, schedule.machine, schedule.candidate
    choices = [
        resolve(candidate.inspect)(data.training, schedule.fixed) if inspects_videos(candidate) else None,
        chosen.validation,
        *_clips(schedule, chosen.why_size),
        _describe_patches(schedule, coarse) if candidate.patches else None,
        rules.exploit_stillness(data, candidate),
        rules.augmentation(data, candidate, chosen.patients, schedule.variants),
        rules.class_weights(data) if _weighs_classes(request, candidate) else None,
        _steps(schedule, patient=request.draft.config.train.patience > 0),
        _describe_stage(schedule),
        _describe_memory(schedule),
        _describe_frames_alone(schedule),
        _describe_changes(schedule),
        *(_on_cuda(machine) if machine.device == "cuda" and schedule.steps else ()),
    ]
    made = [_without(choice, schedule.fixed, request.given) for choice in choices if choice is not None]
    weights = candidate.weights if request.obtain is not None else ""
    return Plan((_network(request, candidate, outlook), *chosen.own, *made), weights)


def _explain_estimates(request: PlanRequest, machine: Machine) -> str:
    """Say why this machine is not timed; empty if it is."""
    train = request.draft.config.train
    if train.measure is False:
        return "train.measure=false"
    if train.measure is None and train.minutes is None and machine.device == "cpu" and request.given.keys() & _LENGTHS:
        return "you have set the length of training"
    if train.shard and machine.processes > 1:
        return "a sharded network cannot be timed on one device"
    return "" if request.rehearse else "a run times this machine first, and may then choose otherwise"


def _describe_timing(request: PlanRequest, machine: Machine) -> Choice:
    if machine.timings:
        return Choice("timing", f"the times follow from {counted(len(machine.timings), 'trial')} on this machine")
    reason = _explain_estimates(request, machine) or "no trial could be made within the time and the memory"
    return Choice("timing", f"the times are estimates: {reason}")


@dataclass(frozen=True)
class _Option:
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
        return self.patients >= self.schedule.candidate.least_patients


def _list_options(
    request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine
) -> tuple[list[_Option], Schedule]:
    """Return the options for detail if the usual ones lose that, else the usual ones; and the best of the latter."""
    options = [_fit_candidate(request, data, machine, candidate) for candidate in candidates]
    on_frames = [each for each in options if not rules.is_for_detail(each.schedule.candidate)] or options
    coarse = _ranked(on_frames)[0].schedule
    return [each for each in options if _prefers_detail(request, each.schedule, coarse)] or on_frames, coarse


def _fit_candidate(request: PlanRequest, data: Survey, machine: Machine, candidate: Candidate) -> _Option:
    """Fit a candidate, let it make its own choices, and fit it again with those."""

    def fit(fixed: Settings, validation: Choice) -> _Option:
        clip, val = request.draft.config.clip, validation.settings.get("split.val", data.val)
        size = clip.size if "clip.size" in request.given else fixed.get("clip.size", (1, 1))
        draft = Schedule(data=data, machine=machine, candidate=candidate, fixed=fixed, val=val, size=(size[0], size[1]))
        return _Option(*fitted(replace(draft, patch=clip.patch), request.draft.model.clip.multiple), validation)

    fixed = {**candidate.settings, **find_foreign_settings(request, candidate), **request.given}
    is_needed = data.val_fixed or _needs_validation(request, data)
    validation = rules.choose_validation(data, is_needed, str(fixed.get("train.calibrate")).lower() == "true")
    option = fit(fixed, validation)
    own = []
    if candidate.inspect and not inspects_videos(candidate):
        for choice in resolve(candidate.inspect)(_make_outline(request, option)):
            if choice.topic != "validation":
                own.append(_without(choice, fixed, request.given))
            elif not is_needed:
                validation = choice
        fixed |= {key: value for choice in own for key, value in choice.settings.items()}
        option = fit(fixed, validation)
    if data.unlabelled_videos:
        taught = fit(fixed | {"train.unlabelled": True}, validation)
        own.append(choice := choose_unlabelled(taught.schedule, taught.patients, request.draft))
        option = taught if choice.settings["train.unlabelled"] else option
    return replace(option, own=tuple(own))


def _make_outline(request: PlanRequest, option: _Option) -> Outline:
    schedule = option.schedule
    fixed = {key: value for key, value in schedule.fixed.items() if key not in request.given}  # the draft has those
    clips = {f"clip.{name}": getattr(schedule, name) for name in ("size", "frames", "stride", "patch")}
    settings = request.draft.settings | fixed | clips
    return Outline(data=schedule.data, patients=option.patients, settings=settings, fixed=frozenset(schedule.fixed))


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


def _describe_patches(schedule: Schedule, on_frames: Schedule) -> Choice:
    coarse = " x ".join(str(side // on_frames.candidate.output_stride) for side in on_frames.size)
    reason = f"on whole frames, the output would be {coarse}, where the masks keep a Dice of {on_frames.ceiling:.2f}"
    if rules.is_for_detail(on_frames.candidate):  # no network for whole frames was in question
        reason = "this network is made for patches"
    size = " x ".join(map(str, schedule.patch))
    return Choice(
        "patches", f"{size} pixels in training, and whole frames afterwards: {reason}", {"clip.patch": schedule.patch}
    )


def _warn_of_lost_detail(schedule: Schedule) -> Iterator[str]:
    if schedule.ceiling < LEAST_CEILING:
        yield (
            f"a class is too small or too thin for {schedule.size[0]} x {schedule.size[1]} pixels: at the resolution "
            f"of this network's output, its masks keep a Dice of {schedule.ceiling:.2f}. Crop the videos to the "
            "structure, or set a larger clip.size"
        )


def _ranked(options: Sequence[_Option]) -> list[_Option]:
    """Return the options in the order in which they are tried.

    Pretrained ones that the budget pays for come first, in the model's order. Then, quickest first, those it nearly
    pays for: too few steps from pretrained weights beat as few from random ones. Last come random weights.
    """
    able = [each for each in options if each.has_patients] or list(options[-1:])
    if any(each.schedule.can_keep_budget for each in able):
        able = [each for each in able if each.schedule.can_keep_budget or not each.schedule.candidate.weights]
    pretrained = [each for each in able if each.schedule.candidate.weights]
    random = [each for each in able if not each.schedule.candidate.weights]
    quickest = min((each.schedule.needed_minutes for each in random), default=0.0)
    budget = options[0].schedule.machine.minutes
    most = max(quickest, MOST_OVERRUN * budget)
    # A frozen encoder may take more than its usual share, but must not starve the network for motion beside it.
    short = [each for each in pretrained if not each.schedule.affordable and each.schedule.motion_minutes <= budget]
    short = [each for each in short if each.schedule.needed_minutes <= most and each.schedule.fits_memory]
    return [
        *sorted((each for each in pretrained if each.schedule.affordable), key=_skips_motion),
        *sorted(short, key=lambda each: (each.schedule.needed_minutes, each.schedule.step_s)),
        *sorted(random, key=lambda each: 0 if each.schedule.affordable else each.schedule.needed_minutes),
    ] or [min(able, key=lambda each: each.schedule.needed_minutes)]


def _skips_motion(option: _Option) -> bool:
    """Whether a network for motion would miss parts of the videos, so that a quicker encoder is the better choice."""
    return option.schedule.candidate.trained_side > 0 and option.schedule.most_windows < ALL_WINDOWS


def _first_at_hand(request: PlanRequest, ranked: Sequence[_Option]) -> tuple[_Option, list[str]]:
    """Return the first option whose weights can be had, and a note on each that cannot."""
    lacking: dict[str, CheckpointError] = {}
    for option in ranked:
        if (name := option.schedule.candidate.weights) in lacking:
            continue
        try:
            if name and request.obtain is not None:
                request.obtain(name)
        except CheckpointError as error:
            lacking[name] = error
        else:
            return option, [f"could not get the weights {n}, so expect a worse model. {e}" for n, e in lacking.items()]
    raise next(iter(lacking.values()))


def _network(request: PlanRequest, candidate: Candidate, outlook: str) -> Choice:
    """Name the network; ``outlook`` says what would lead to another."""
    foreign, given, theirs = find_foreign_settings(request, candidate), request.given, request.draft.weights
    own = {key: value for key, value in candidate.settings.items() if key not in foreign}
    if "schedule.warmup_steps" in given:  # the two exclude each other
        own.pop("schedule.warmup", None)
    reason = candidate.summary + outlook
    card = {each.name: each.settings for each in request.draft.model.card.weights}
    usual = {**card.get(candidate.weights, {}), **candidate.settings}
    backbones = [name for key, name in find_given_backbone(request).items() if name != usual.get(key)]
    if (theirs is not None and theirs.name != candidate.weights) or backbones:
        name = theirs.name if theirs else backbones[0]
        reason = f"{name}, with the recipe and the time estimate of: {candidate.summary}"
    elif theirs is not None and foreign:  # more time or more patients would not change it
        reason = f"your trained model, with the recipe and the time estimate of: {candidate.summary}"
    return _without(Choice("network", reason, {"metrics": ("auto",), **own}), given, given)


def _describe_outlook(
    request: PlanRequest, candidates: Sequence[Candidate], chosen: _Option, options: Sequence[_Option]
) -> tuple[str, tuple[str, ...]]:
    """Say which other network more patients or more time would bring, by planning for them.

    Returns:
        A sentence for the choice of the network, or else a note if only the time keeps it from being pretrained.
    """
    data, machine, own = chosen.schedule.data, chosen.schedule.machine, chosen.schedule.candidate.summary

    def plan_again(data: Survey, machine: Machine) -> Candidate:
        return _ranked(_list_options(request, candidates, data, machine)[0])[0].schedule.candidate

    def find_minutes(is_wanted: Callable[[Candidate], object], doublings: int) -> tuple[int, Candidate] | None:
        budgets = (math.ceil(machine.minutes * factor * 2**n) for n in range(doublings) for factor in (1.5, 2))
        others = ((minutes, plan_again(data, replace(machine, minutes=minutes))) for minutes in budgets)
        return next((other for other in others if is_wanted(other[1])), None)

    could_be_pretrained = any(each.schedule.candidate.weights and each.has_patients for each in options)
    is_random = could_be_pretrained and not chosen.schedule.candidate.weights
    if is_random and (found := find_minutes(lambda other: other.weights, 10)):
        problem = f"train.minutes={machine.minutes:g} is too little for a pretrained network on these data"
        return "", (f"{problem}: it needs about train.minutes={found[0]}",)
    for least in sorted({each.least_patients for each in candidates}):
        if (factor := (least + 1) / chosen.patients) > 1 and least > chosen.patients:
            more = replace(data, patients=math.ceil(factor * data.patients), videos=math.ceil(factor * data.videos))
            if (other := plan_again(more, machine)).least_patients == least and other.summary != own:
                return f". With {least} training patients it would be {other.summary}", ()
    found = find_minutes(lambda other: other.summary != own, 4)
    return f". With train.minutes={found[0]} it would be {found[1].summary}" if found else "", ()


def _on_time(request: PlanRequest, chosen: _Option, options: Sequence[_Option]) -> Iterator[str]:
    """Yield notes if the budget is too small for a good model, or will be exceeded."""
    schedule = chosen.schedule
    budget = f"train.minutes={schedule.machine.minutes:g}"
    pretrained = [each.schedule for each in options if each.schedule.candidate.weights and each.has_patients]
    if schedule.machine.problem:
        yield f"a trial of a network has failed, so the run may not keep to {budget}: {schedule.machine.problem}"
    if not schedule.candidate.weights and pretrained and not any(each.fits_memory for each in pretrained):
        yield f"no pretrained network fits into {schedule.machine.memory_gb:.1f} GB, so expect a worse model"
    if not schedule.fits_memory and schedule.steps:
        yield (
            f"a step needs about {schedule.estimate_memory_gb(schedule.accumulate):.1f} GB, and may not fit into the "
            "memory. If it fails, set a smaller clip.size or fewer clip.frames"
        )
    if request.given.keys() & _LENGTHS:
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
        yield f"encoding and scoring all videos make this run take about {schedule.minutes:.0f} min, despite {budget}"


def _needs_validation(request: PlanRequest, data: Survey) -> bool:
    """Whether the user, a search, a fitted pooling, alarm thresholds or the lack of test cases call for validation.

    A single patient cannot stand in for a test, and is worth more in training.
    """
    config = request.draft.config
    fits = config.study.pool not in ("auto", "none") and bool(registry().get(PoolingSpec, config.study.pool).fit)
    asked = "split.val" in request.given or config.train.patience > 0 or request.searches
    replaces_test = not data.test and round(data.val * data.patients) > 1
    return asked or fits or replaces_test or any(task_of(output).alarms for output in data.outputs)


def _clips(schedule: Schedule, why_size: str) -> Iterator[Choice]:
    data, frames = schedule.data, schedule.frames
    height, width = schedule.size
    yield Choice("size", f"{height} x {width} pixels: {why_size}", {"clip.size": schedule.size})
    why = rules.clip_shape(data, replace(schedule.candidate, frames=frames))[2]
    if {"clip.frames", "clip.stride"} <= schedule.fixed.keys():
        why = "the network or your settings fix them"
    sampling: Settings = {"clip.sampling": "random", "clip.per_case": schedule.per_case}
    if schedule.has_fixed_clips:
        sampling = {"clip.sampling": "all"}
    settings = {"clip.frames": frames, "clip.stride": schedule.stride, **sampling}
    yield Choice("clips", f"{counted(frames, 'frame')} at stride {schedule.stride}: {why}", settings)
    if data.level == "clip":
        yield _describe_windows(schedule)


def _describe_windows(schedule: Schedule) -> Choice:
    """Say on how many windows a video is scored, and how much of the longest one they leave out."""
    most, longest = schedule.most_windows, max(schedule.data.longest, schedule.data.length)
    covering = math.ceil(longest / (schedule.frames * schedule.stride))
    if most < covering:
        reason = (
            f"at most {counted(most, 'window')} of each video, as the time allows: that spans "
            f"{100 * most * schedule.frames * schedule.stride // longest} % of the longest video ({longest:,} frames), "
            "and what happens between the windows is never seen. If a finding may be brief, raise train.minutes"
        )
    else:
        reason = f"windows cover each video: the longest ({longest:,} frames) takes {covering}"
        reason += (
            ". Their answers are averaged, so a finding in only one window has little weight" if covering > 1 else ""
        )
    return Choice("scoring", reason, {"clip.windows": most})


def _describe_stage(schedule: Schedule) -> Choice | None:
    if (stage := schedule.stage) is None:
        return None
    reason = (
        f"the temporal stage learns last, in {counted(stage.steps, 'step')} on up to {counted(stage.clips, 'clip')} "
        f"with random disturbances: that takes about {stage.seconds:.0f} s"
    )
    return Choice("stage", reason, {"train.temporal_steps": stage.steps, "train.temporal_clips": stage.clips})


def _describe_memory(schedule: Schedule) -> Choice | None:
    """Divide the batch if it would not fit into the device's memory."""
    if schedule.accumulate == 1 or not schedule.steps:
        return None
    reason = (
        f"a batch is computed in {schedule.accumulate} parts: whole, it would take about "
        f"{schedule.estimate_memory_gb(1):.1f} GB of the {schedule.machine.memory_gb:.1f} GB that the plan counts on"
    )
    return Choice("memory", reason, {"train.accumulate": schedule.accumulate})


def _describe_frames_alone(schedule: Schedule) -> Choice | None:
    """Score test cases with each frame alone too, as far as a tenth of the budget goes."""
    if not schedule.sees_other_frames or not schedule.data.test:
        return None
    count = schedule.cases_alone
    which = "the test cases" if count >= schedule.data.test * schedule.data.videos else f"{count} test cases"
    reason = f"{which} are also scored with each frame alone, to show whether the model relies on other frames"
    if not count:
        reason = "no case is scored with each frame alone: that would take more than a tenth of the budget"
    return Choice("time", reason, {"evaluate.frames_alone": count})


def _describe_changes(schedule: Schedule) -> Choice | None:
    """Score some test cases under changes that imitate other scanners, as far as their share of the budget goes."""
    if not schedule.data.test:
        return None
    count = schedule.changed_cases
    reason = f"other scanners are imitated on {counted(count, 'test case')}, to show where the model breaks"
    if not count:
        reason = "no case is scored as if from another scanner: that would take more than a tenth of the budget"
    return Choice("changes", reason, {"evaluate.changed_cases": count})


def _weighs_classes(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the loss is not one that the user chose, and takes class weights."""
    if "loss.name" in request.given:
        return False
    name = candidate.settings.get("loss") or request.draft.config.loss.name
    loss = registry().get(LossSpec, str(name))
    return any(field.name == "class_weights" for field in dataclasses.fields(resolve(loss.config)))


def _steps(schedule: Schedule, patient: bool) -> Choice:
    """Choose the length of training; ``patient``: early stopping counts evaluations, so there is one each epoch."""
    machine, epochs, steps = schedule.machine, schedule.epochs, schedule.steps
    few = round(schedule.val * schedule.data.patients) < rules.LEAST_VALIDATION  # then the last weights are kept
    settings = {
        "train.batch_size": schedule.batch_size,
        "train.epochs": epochs,
        "train.evaluate_every": 1 if patient else epochs if few else math.ceil(epochs / max(1, schedule.validations)),
    }
    is_cut = steps == schedule.fixed.get("train.max_steps")
    if steps < epochs * schedule.epoch_steps and not is_cut:
        settings["train.max_steps"] = steps
    on = counted(machine.cores, "core") if machine.device == "cpu" else counted(machine.processes, "GPU")
    limit = f"the budget is train.minutes={machine.minutes:g}"
    why = (
        limit
        if schedule.affordable_steps < schedule.useful_steps
        else f"a plan sets no more epochs than these, although {limit}"
    )
    what = f"{counted(epochs, 'epoch')}, about {steps:,} steps of {counted(schedule.batch_size, 'clip')}"
    if not steps:
        what, why = "no training steps", limit
    elif is_cut:
        what, why = f"{counted(steps, 'step')} of {counted(schedule.batch_size, 'clip')}", "train.max_steps is set"
    return Choice("schedule", f"{what}, about {max(1, schedule.minutes):.0f} min in all on {on}: {why}", settings)


def _on_cuda(machine: Machine) -> Iterator[Choice]:
    """Choose how a GPU computes. TF32 is left alone: under bf16, what stays in float32 needs all of its digits."""
    if machine.bf16:
        yield Choice("precision", "bf16 in training steps: this GPU has it", {"train.precision": "bf16"})
    else:
        yield Choice("precision", "float32: this GPU has no bf16", {"train.precision": "no"})
    reason = "cuDNN times its convolutions and takes the fastest: all clips have one size"
    yield Choice("kernels", reason, {"train.cudnn_benchmark": True})


def _without(choice: Choice, fixed: Settings, given: Settings) -> Choice:
    """Leave fixed settings out of a choice, and name those that the user has set."""
    if choice.topic == "augmentation" and "augment.preset" in given:  # it sets all other keys
        return Choice(choice.topic, "augment.preset as set by you")
    if given.get("augment.backend", "opencv") != "opencv":
        only_opencv = {f"augment.{key}" for key in ("wide", "sector", "deform", "scanner")}
        choice = replace(choice, settings={k: v for k, v in choice.settings.items() if k not in only_opencv})
    yours = [key for key in choice.settings if key in given or f"{key}.name" in given]
    settings = {key: value for key, value in choice.settings.items() if key not in fixed and key not in yours}
    if choice.settings and not settings:
        by = "you" if yours else "the network"
        return Choice(choice.topic, f"{', '.join(choice.settings)} as set by {by}")
    return Choice(choice.topic, choice.reason + (f" (but you set {', '.join(yours)})" if yours else ""), settings)
