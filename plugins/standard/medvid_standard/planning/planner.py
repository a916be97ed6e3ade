"""Make the plan: take the best candidate that data, time and downloads allow, and write down every choice."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from accelerate.utils import broadcast_object_list

from medvid_core.compose import implied
from medvid_core.engine.devices import accelerator
from medvid_core.engine.pooling import pooling_spec
from medvid_core.errors import CheckpointError, ConfigError, counted
from medvid_core.plan import Choice, Plan, PlanRequest
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, LossSpec, Settings, resolve
from medvid_core.tasks import task_of
from medvid_standard.planning import rules
from medvid_standard.planning.budget import Schedule, fitted
from medvid_standard.planning.survey import Machine, Survey, survey


def make_plan(request: PlanRequest) -> Plan:
    """Survey the data and plan for this machine; all processes get the plan of the first.

    Raises:
        MedvidError: the data cannot be read, or the model has no candidate for them.
    """
    config = request.draft.config
    front = accelerator(config.train.precision)
    plan = plan_for(request, survey(request.draft, request.folds), Machine.of(front, config.train.minutes))
    shared: Plan = broadcast_object_list([plan])[0]
    return shared


def plan_for(request: PlanRequest, data: Survey, machine: Machine) -> Plan:
    """Return the plan for surveyed data; it depends on nothing else but on which weights can be had.

    Raises:
        ConfigError: the model has no candidate for these tasks.
    """
    candidates = _suitable(request, data)
    passed, notes, lacking = [], [], set()
    for candidate in candidates:
        calibrates = str({**candidate.settings, **request.given}.get("train.calibrate")).lower() == "true"
        val, validation = rules.validation(data, _needs_validation(request, data), calibrates)
        patients = max(1, round(data.patients * (1 - data.test - val)))
        schedule, why_size = _schedule(request, data, machine, candidate, val)
        last = candidate is candidates[-1]
        later = candidates[candidates.index(candidate) + 1 :]
        if not last and patients < candidate.least_patients:
            passed.append(f"With {candidate.least_patients} training patients it would be {candidate.summary}")
        elif not schedule.affordable and any(_cheaper(other, candidate) for other in later):
            passed.append(f"With more time it would be {candidate.summary}")
        elif candidate.weights not in lacking:
            try:
                if candidate.weights and request.obtain is not None:
                    request.obtain(candidate.weights)
                break
            except CheckpointError as error:
                if last:
                    raise
                lacking.add(candidate.weights)
                notes.append(f"could not get the weights {candidate.weights}, so expect a worse model. {error}")
    if not schedule.affordable and not request.given.keys() & {"train.epochs", "train.max_steps"}:
        notes.append(
            f"{machine.minutes:g} minutes pay for {counted(schedule.steps, 'step')}, and this network needs about "
            f"{candidate.least_steps}: give it more with train.minutes"
        )
    own = {key: value for key, value in candidate.settings.items() if key not in _foreign(request, candidate)}
    network = Choice("network", ". ".join([candidate.summary, *passed[-1:]]), {"metrics": ("auto",), **own})
    choices = [
        validation,
        *_clips(schedule, why_size),
        rules.augmentation(data, candidate, patients),
        rules.class_weights(data) if _weighs_classes(request, candidate) else None,
        _steps(schedule),
    ]
    made = [_without(choice, schedule.fixed, request.given) for choice in choices if choice is not None]
    weights = candidate.weights if request.obtain is not None else ""
    return Plan((_without(network, request.given, request.given), *made), weights, tuple(notes))


def _cheaper(one: Candidate, other: Candidate) -> bool:
    """Whether less time does for a candidate. The same network with random weights is no way out of a tight budget."""
    least = [each.cost * each.least_steps * each.sides[0] ** 2 for each in (one, other)]
    return least[0] < least[1] or one.encoder_cost < other.encoder_cost


def _needs_validation(request: PlanRequest, data: Survey) -> bool:
    """Whether the user, a search, a fitted pooling or alarm thresholds ask for validation cases."""
    config = request.draft.config
    fits = config.study.pool not in ("auto", "none") and bool(pooling_spec(config.study.pool).fit)
    asked = "split.val" in request.given or config.train.patience > 0 or request.searches
    return asked or fits or any(task_of(output).alarms for output in data.outputs)


def _suitable(request: PlanRequest, data: Survey) -> Sequence[Candidate]:
    """Return the candidates for these tasks that go with the weights and the architecture which the user has chosen."""
    model, theirs, given = request.draft.model, request.draft.weights, request.given
    tasks = {output.task for output in data.outputs}
    able = [each for each in model.candidates if not each.tasks or tasks <= set(each.tasks)]
    if not able:
        raise ConfigError(f"{model.name} has no plan for {' with '.join(sorted(tasks))}. Set preset=full or small.")
    card = {weights.name: weights for weights in model.card.weights}
    random = [each for each in able if not each.weights]
    pretrained = [each for each in able if each.weights]
    if theirs is not None:
        named = [each for each in pretrained if each.weights == theirs.name]
        alike = [each for each in pretrained if card[each.weights].source == theirs.source]
        # the same network in another library's format
        converted = [each for each in pretrained if card[each.weights].settings.keys() == theirs.settings.keys()]
        return named or alike or converted or random or able
    if request.obtain is None:
        return random or able

    def fits(candidate: Candidate) -> bool:
        needed = card[candidate.weights].settings if candidate.weights else {}
        return all(given.get(key, value) == value for key, value in needed.items() if key.startswith("model."))

    return [each for each in able if fits(each)] or able


def _foreign(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings that go with weights or an architecture that are the user's, not the candidate's."""
    theirs = request.draft.weights
    of_weights = theirs.settings if theirs is not None and theirs.name != candidate.weights else {}
    if not of_weights and "model.encoder" not in request.given:
        return {}
    chosen = {**candidate.settings, **of_weights, **request.given, "weights": theirs is not None}
    return {**implied(request.draft.model, chosen), **of_weights}


def _schedule(
    request: PlanRequest, data: Survey, machine: Machine, candidate: Candidate, val: float
) -> tuple[Schedule, str]:
    fixed = {**candidate.settings, **_foreign(request, candidate), **request.given}
    size = request.draft.config.clip.size if "clip.size" in request.given else fixed.get("clip.size", (1, 1))
    draft = Schedule(data=data, machine=machine, candidate=candidate, fixed=fixed, val=val, size=(size[0], size[1]))
    return fitted(draft, request.draft.model.clip.multiple)


def _clips(schedule: Schedule, why_size: str) -> Iterator[Choice]:
    data, frames = schedule.data, schedule.frames
    height, width = schedule.size
    yield Choice("size", f"{height} x {width} pixels: {why_size}", {"clip.size": schedule.size})
    why = rules.clip_shape(data, replace(schedule.candidate, frames=frames))[2]
    sampling = (
        {"clip.sampling": "all"} if schedule.frozen else {"clip.sampling": "random", "clip.per_case": schedule.per_case}
    )
    settings = {"clip.frames": frames, "clip.stride": schedule.stride, **sampling}
    yield Choice("clips", f"{counted(frames, 'frame')} at stride {schedule.stride}: {why}", settings)
    if data.level == "clip":
        most = schedule.most_windows
        why = "that covers the usual video" if schedule.windows < most else "more would add time and little else"
        yield Choice("scoring", f"at most {counted(most, 'window')} of each video: {why}", {"clip.windows": most})


def _weighs_classes(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the loss of the run takes class weights."""
    name = request.given.get("loss.name") or candidate.settings.get("loss") or request.draft.config.loss.name
    loss = registry().find("loss", str(name)).spec
    assert isinstance(loss, LossSpec)
    return "class_weights" in {field.name for field in dataclasses.fields(resolve(loss.config))}


def _steps(schedule: Schedule) -> Choice:
    machine, epochs, steps = schedule.machine, schedule.epochs, schedule.steps
    few = round(schedule.val * schedule.data.patients) < rules.LEAST_VALIDATION  # then the last weights are kept
    settings = {
        "train.batch_size": schedule.batch_size,
        "train.epochs": epochs,
        "train.evaluate_every": epochs if few else math.ceil(epochs / max(1, schedule.validations)),
    }
    if steps < epochs * schedule.epoch_steps:
        settings["train.max_steps"] = steps
    on = counted(machine.cores, "core") if machine.device == "cpu" else counted(machine.processes, "GPU")
    limit = f"the budget is train.minutes={machine.minutes:g}"
    why = limit if schedule.affordable_steps < schedule.useful_steps else f"more would gain nothing, though {limit}"
    what = f"{counted(epochs, 'epoch')}, about {steps:,} steps of {counted(schedule.batch_size, 'clip')}"
    if not steps:
        what, why = "no training steps", limit
    return Choice("schedule", f"{what}, about {math.ceil(schedule.minutes)} min in all on {on}: {why}", settings)


def _without(choice: Choice, fixed: Settings, given: Settings) -> Choice:
    """Leave fixed settings out of a choice, and name those that the user has set."""
    if choice.topic == "augmentation" and "augment.preset" in given:  # it sets all other keys
        return Choice(choice.topic, "augment.preset as set by you")
    yours = [key for key in choice.settings if key in given or f"{key}.name" in given]
    settings = {key: value for key, value in choice.settings.items() if key not in fixed and key not in yours}
    if choice.settings and not settings:
        by = "you" if yours else "the network"
        return Choice(choice.topic, f"{', '.join(choice.settings)} as set by {by}")
    return Choice(choice.topic, choice.reason + (f" (but you set {', '.join(yours)})" if yours else ""), settings)
