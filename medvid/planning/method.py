"""Plan a run with ``train.method=NAME``, which trains a network as its paper describes.

A published method has two recipes: the paper's, and a *short run* for budgets in which the paper's would learn too
little. `fit_method` chooses between them, and shortens the paper's recipe if only a part of it fits the budget. The
other functions check that the files that the method needs, such as pretrained weights, have been downloaded.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.options import LENGTH_SETTINGS, PlanOption, fit_option
from medvid.planning.request import PlanRequest
from medvid.settings.parsing import quote_setting
from medvid_core.caller import spell_argument
from medvid_core.errors import CheckpointError
from medvid_core.plan import Choice
from medvid_core.specs import RANDOM, Candidate, Settings, Weights

MIN_STEPS_FRACTION = 0.25
"""If the budget allows less than this fraction of a paper's steps, the method's short-run recipe is used instead."""

_SIZE_SETTINGS = ("clip.size", "clip.frames", "clip.per_case", "train.epochs", "train.batch_size")
"""The settings of a method that the plan of a short run chooses anew."""


def fit_method(
    request: PlanRequest, candidates: Sequence[Candidate], data: DatasetStatistics, machine: Machine
) -> PlanOption:
    """Return the paper's own recipe if there is time for enough of it, and else the short run.

    The candidates are the method's ``network`` and ``short``, and the request's draft has the paper's settings.
    """
    method = request.draft.method
    assert method is not None
    fit = partial(fit_option, request, data, machine)
    network, short = candidates
    network = _add_paper_training(request, network, data)
    paper_settings = {
        key: value
        for key, value in request.draft.settings.items()
        if key.startswith("clip.") or key in (*_SIZE_SETTINGS, "train.method")
    }
    option = fit(network, paper_settings)
    paper_epochs = method.settings.get("train.epochs", request.draft.config.train.epochs)
    paper_steps = paper_epochs * option.schedule.epoch_steps
    remedy = f"train.epochs={paper_epochs}"
    if "train.max_steps" in request.user_settings:
        remedy += ", without train.max_steps"

    if _needs_short_run(request, option.schedule, paper_steps):
        reason = (
            f"a short run with its own recipe, since that of {method.source} would take about "
            f"{_format_duration(option.schedule, paper_steps)} here. To follow it, set train.short_run=false {remedy}"
        )
        kept_settings = {key: value for key, value in paper_settings.items() if key not in _SIZE_SETTINGS}
        option = fit(_drop_unsuited_rates(short, request.user_settings), kept_settings)
        return _prepend_choice(option, Choice("recipe", reason, {"train.short_run": True}))

    if not request.user_settings.keys() & LENGTH_SETTINGS:
        affordable_epochs = max(1, min(paper_epochs, option.schedule.affordable_steps // option.schedule.epoch_steps))
        option = fit(_add_settings(network, {"train.epochs": affordable_epochs}), paper_settings)
    reason = f"that of {method.source}"
    if option.schedule.steps < paper_steps:
        reason += f", but shorter. For all of it, set {remedy}"
    return _prepend_choice(option, Choice("recipe", reason, {"train.short_run": False}))


def _add_paper_training(request: PlanRequest, network: Candidate, data: DatasetStatistics) -> Candidate:
    """Give a candidate the paper's batch size, validation interval and clip length, as far as the videos allow."""
    draft = request.draft
    frames = min(draft.settings["clip.frames"], max(data.longest, data.length))
    settings = {"clip.frames": frames, "train.batch_size": draft.config.train.batch_size}
    if draft.method and "train.evaluate_every" in draft.method.settings:
        settings["train.evaluate_every"] = draft.config.train.evaluate_every
    return _add_settings(network, settings)


def _needs_short_run(request: PlanRequest, schedule: Schedule, paper_steps: int) -> bool:
    """Whether the paper's recipe would get too few steps, unless ``train.short_run`` decides."""
    requested = request.draft.config.train.short_run
    if requested is not None:
        return requested
    if request.user_settings.keys() & LENGTH_SETTINGS:
        steps = schedule.steps
    else:
        steps = schedule.affordable_steps if schedule.fits_memory else 0
    needed_by_network = min(schedule.candidate.least_steps, paper_steps)
    return steps < max(MIN_STEPS_FRACTION * paper_steps, needed_by_network)


def _format_duration(schedule: Schedule, steps: int) -> str:
    minutes = math.ceil((schedule.non_training_s + steps * schedule.step_s) / 60)
    return f"{minutes} min" if minutes < 120 else f"{minutes / 60:,.0f} hours"


def _prepend_choice(option: PlanOption, choice: Choice) -> PlanOption:
    return replace(option, extra_choices=(choice, *option.extra_choices))


def _drop_unsuited_rates(short: Candidate, given: Settings) -> Candidate:
    """Keep the paper's optimiser settings if the user names another optimiser, which the short run's would not suit."""
    if given.get("optimizer.name") in (None, short.settings.get("optimizer.name")):
        return short
    settings = {key: value for key, value in short.settings.items() if not key.startswith("optimizer.")}
    return replace(short, settings=settings)


def list_method_files(request: PlanRequest, candidates: Sequence[Candidate]) -> dict[str, Weights]:
    """Return the files that a method needs with any of these candidates, keyed by their setting or ``weights``."""
    method = request.draft.method
    if method is None:
        return {}
    first = candidates[0]
    settings = {**request.draft.settings, **first.settings}
    files = {key: weights for key, weights in method.parts.items() if settings.get(key) == method.settings[key]}
    all_share_weights = first.weights and all(candidate.weights == first.weights for candidate in candidates)
    if request.chooses_weights and all_share_weights:
        weights_by_name = {weights.name: weights for weights in request.draft.model.card.weights}
        return {"weights": weights_by_name[first.weights], **files}
    return files


def require_method_files(request: PlanRequest, candidates: Sequence[Candidate]) -> None:
    """Raise a `CheckpointError` that suggests substitutes, if a file of a published method could not be downloaded."""
    method = request.draft.method
    missing = {
        key: weights.name
        for key, weights in list_method_files(request, candidates).items()
        if weights.name in request.download_errors
    }
    if method is None or not missing:
        return
    arguments = []
    for key in missing:
        substitute = method.substitutes.get(key, RANDOM)
        if substitute == candidates[0].weights:
            substitute = RANDOM
        arguments.append(spell_argument("weights", substitute) if key == "weights" else quote_setting(key, substitute))
    lines = [
        f"train.method={method.name} needs files that could not be downloaded.",
        *(str(request.download_errors[name]) for name in missing.values()),
        f"To go on without, add: {' '.join(arguments)}",
        f"The run then lists that among its differences from {method.source}.",
    ]
    raise CheckpointError("\n".join(lines))


def _add_settings(candidate: Candidate, settings: Settings) -> Candidate:
    return replace(candidate, settings={**candidate.settings, **settings})
