"""Plan a run with ``train.method=NAME``, which trains a network as its paper describes.

A published method has two recipes: the paper's, and a *short run* for budgets in which the paper's would learn too
little. `fit_method` chooses between them, and shortens the paper's recipe if only a part of it fits the budget. The
other functions check that the files that the method needs, such as pretrained weights, have been downloaded.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.options import LENGTH_SETTINGS, PlanOption, fit_option
from medvid.planning.request import PlanRequest
from medvid.settings.parsing import quote_setting
from medvid_core.errors import CheckpointError, shell_quote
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
    fit = partial(fit_option, request, data, machine)
    method = request.draft.method
    assert method is not None
    settings = request.draft.settings
    train = request.draft.config.train
    network, short = candidates
    paper_settings = {
        key: settings[key] for key in settings if key.startswith("clip.") or key in (*_SIZE_SETTINGS, "train.method")
    }
    frames = min(settings["clip.frames"], max(data.longest, data.length))
    network = _add_settings(network, {"clip.frames": frames, "train.batch_size": train.batch_size})
    if "train.evaluate_every" in method.settings:
        network = _add_settings(network, {"train.evaluate_every": train.evaluate_every})
    published = fit(network, paper_settings)
    schedule = published.schedule
    epochs = method.settings.get("train.epochs", train.epochs)
    paper_steps = epochs * schedule.epoch_steps
    is_length_fixed = bool(request.user_settings.keys() & LENGTH_SETTINGS)
    possible_steps = schedule.affordable_steps if schedule.fits_memory else 0
    steps = schedule.steps if is_length_fixed else possible_steps
    # Too few steps: less than a quarter of the paper's, or less than the network needs (unless the paper has fewer).
    is_short = steps < max(MIN_STEPS_FRACTION * paper_steps, min(network.least_steps, paper_steps))
    if train.short_run is not None:
        is_short = train.short_run
    remedy = f"train.epochs={epochs}" + (
        ", without train.max_steps" if "train.max_steps" in request.user_settings else ""
    )
    if is_short:
        short = _drop_unsuited_rates(short, request.user_settings)
        option = fit(short, {key: value for key, value in paper_settings.items() if key not in _SIZE_SETTINGS})
        minutes = math.ceil((schedule.non_training_s + paper_steps * schedule.step_s) / 60)
        duration = f"{minutes} min" if minutes < 120 else f"{minutes / 60:,.0f} hours"
        reason = (
            f"a short run, with a recipe of its own. That of {method.source} would take about {duration} here. "
            f"To follow it, set train.short_run=false {remedy}"
        )
        return replace(
            option, extra_choices=(Choice("recipe", reason, {"train.short_run": True}), *option.extra_choices)
        )
    if not is_length_fixed:
        affordable_epochs = max(1, min(epochs, schedule.affordable_steps // schedule.epoch_steps))
        published = fit(_add_settings(network, {"train.epochs": affordable_epochs}), paper_settings)
    shortened = f", but shorter. For all of it, set {remedy}" if published.schedule.steps < paper_steps else ""
    recipe = Choice("recipe", f"that of {method.source}{shortened}", {"train.short_run": False})
    return replace(published, extra_choices=(recipe, *published.extra_choices))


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
    if (
        request.chooses_weights
        and first.weights
        and all(candidate.weights == first.weights for candidate in candidates)
    ):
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
        arguments.append(f"--weights {shell_quote(substitute)}" if key == "weights" else quote_setting(key, substitute))
    lines = [
        f"train.method={method.name} lacks what it needs.",
        *(str(request.download_errors[name]) for name in missing.values()),
        f"To go on without, add: {' '.join(arguments)}",
        f"The run then lists that among its differences from {method.source}.",
    ]
    raise CheckpointError("\n".join(lines))


def _add_settings(candidate: Candidate, settings: Settings) -> Candidate:
    return replace(candidate, settings={**candidate.settings, **settings})
