"""The first choice of a plan: the network with its settings, and a higher learning rate if the run is short.

A *candidate* is a network with its training recipe. Its ``weights`` name the pretrained weights that it is made for,
and its ``summary`` describes it to the user. If the user's weights or backbone replace the candidate's, the plan says
so: "random weights, with the recipe of: <summary>".

``request.draft`` is the configuration before planning, so its ``weights`` are the user's. *Foreign settings* are those
that the user's weights or backbone require in place of the candidate's.
"""

import math
from dataclasses import replace

from medvid.planning.authors import SpecialCandidate
from medvid.planning.budget import Schedule
from medvid.planning.options import LENGTH_SETTINGS, omit_fixed
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import find_foreign_settings, find_given_backbone
from medvid_core.plan import Choice
from medvid_core.specs import Candidate

_MAX_LR_FACTOR = 2.5
"""With a higher learning rate, even the shortest runs learn less."""

_ANOMALY_LABEL_PHRASES = {
    "none": ", trained on normal videos only",
    "videos": ", trained on video-level labels (multiple-instance learning)",
    "frames": ", trained on frame-level labels",
}


def list_network_choices(request: PlanRequest, schedule: Schedule, remark: str) -> list[Choice]:
    """Return the choice of the network, with ``remark`` appended to its reason, and any choice of a learning rate."""
    explanation = _ANOMALY_LABEL_PHRASES.get(schedule.data.anomaly_labels, "") + remark
    network = _describe_network(request, schedule, explanation)
    return _raise_learning_rate(request, schedule, network)


def _describe_network(request: PlanRequest, schedule: Schedule, explanation: str) -> Choice:
    """Return the choice of the network, with the candidate's settings.

    The reason is normally the candidate's summary, followed by ``explanation``: what has led to this network, or would
    lead to another.
    """
    candidate = schedule.candidate
    user_settings = request.user_settings
    omitted_keys = {*find_foreign_settings(request, candidate), "train.batch_size"}
    if "schedule.warmup_steps" in user_settings:  # the two exclude each other
        omitted_keys.add("schedule.warmup")
    settings: dict[str, object] = {} if request.draft.method else {"metrics": ("auto",)}
    settings |= {key: value for key, value in candidate.settings.items() if key not in omitted_keys}
    reason = _describe_changed_network(request, schedule) or candidate.summary + explanation
    return omit_fixed(Choice("network", reason, settings), fixed=user_settings, user_settings=user_settings)


def _describe_changed_network(request: PlanRequest, schedule: Schedule) -> str:
    """Describe the network if the user's weights or backbone make the candidate's summary untrue; else return ""."""
    candidate = schedule.candidate
    user_weights = request.draft.weights
    reused_parts = "the recipe" if schedule.machine.timings else "the recipe and the time estimate"
    recipe_phrase = f"with {reused_parts} of: {candidate.summary}"
    if name := _find_replacement_name(request, candidate):
        is_already_named = candidate.summary.startswith(f"{name}, ")
        return candidate.summary if is_already_named else f"{name}, {recipe_phrase}"
    if user_weights is not None and find_foreign_settings(request, candidate):
        return f"your trained model, {recipe_phrase}"
    if _lacks_intended_weights(request, candidate):
        return f"random weights, {recipe_phrase}"
    return ""


def _find_replacement_name(request: PlanRequest, candidate: Candidate) -> str:
    """Return the name of the user's weights or backbone if they replace the candidate's; otherwise ""."""
    user_weights = request.draft.weights
    settings_by_weights = {weights.name: weights.settings for weights in request.draft.model.card.weights}
    default_settings = {**settings_by_weights.get(candidate.weights, {}), **candidate.settings}
    given_backbones = find_given_backbone(request)
    other_backbones = [name for key, name in given_backbones.items() if name != default_settings.get(key)]
    if user_weights is not None and (user_weights.name != candidate.weights or other_backbones):
        return user_weights.name
    return str(other_backbones[0]) if other_backbones else ""


def _lacks_intended_weights(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the recipe is meant for pretrained weights, but the run starts from random ones."""
    if request.draft.weights or request.draft.weights_file:
        return False
    if candidate.weights:
        return not request.chooses_weights
    method = request.draft.method
    return bool(method and method.network.weights)


def _raise_learning_rate(request: PlanRequest, schedule: Schedule, network: Choice) -> list[Choice]:
    """Return the choice of the network and, for a short budget, a further choice with a higher learning rate.

    The candidate's rate suits a budget of `SpecialCandidate.lr_minutes`. With a quarter of that time the rate is
    doubled, and so on with the square root, up to `_MAX_LR_FACTOR`. The factor depends on the time and not on the
    steps, so that all runs of a comparison share it. Other weights, another optimiser or a training length set by the
    user keep the candidate's rate.
    """
    candidate = schedule.candidate
    usual_minutes = candidate.lr_minutes if isinstance(candidate, SpecialCandidate) else 0.0
    core_minutes = schedule.machine.minutes * schedule.machine.speed
    factor = min(_MAX_LR_FACTOR, math.sqrt(usual_minutes / core_minutes))
    settings = dict(network.settings)
    default_lr = settings.pop("optimizer.lr", None)
    if factor <= 1 or default_lr is None or not _keeps_recipe(request, candidate):
        return [network]
    raised_lr = float(f"{factor * default_lr:.2g}")
    reason = f"a learning rate of {raised_lr:g} instead of {default_lr:g}, since the run is short"
    return [replace(network, settings=settings), Choice("optimiser", reason, {"optimizer.lr": raised_lr})]


def _keeps_recipe(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the run has the candidate's pretrained weights, backbone and optimiser, and a planned length."""
    starts_pretrained = candidate.weights and (request.chooses_weights or request.draft.weights)
    changes_training = request.user_settings.keys() & {"optimizer.name", *LENGTH_SETTINGS}
    if not starts_pretrained or changes_training:
        return False
    return not (find_given_backbone(request) or find_foreign_settings(request, candidate))
