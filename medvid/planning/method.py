"""Plan a published method: check its parts, and keep to its paper as far as the time allows."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from medvid.planning.machine import Machine
from medvid.planning.options import LENGTHS, Option, fit_option
from medvid.planning.request import PlanRequest
from medvid.planning.survey import Survey
from medvid.settings.parsing import quoted_setting
from medvid_core.errors import CheckpointError, quoted
from medvid_core.plan import Choice
from medvid_core.specs import RANDOM, Candidate, Settings, Weights

LEAST_SHARE = 0.25
"""With less than this share of its steps, a paper's recipe gives way to that of a short run."""

_SIZES = ("clip.size", "clip.frames", "clip.per_case", "train.epochs", "train.batch_size")
"""The settings of a method that the plan of a short run chooses anew."""


def fit_method(request: PlanRequest, candidates: Sequence[Candidate], data: Survey, machine: Machine) -> Option:
    """Return the paper's own recipe if there is time for enough of it, and else the short run.

    The candidates are the method's ``network`` and ``short``, and the request's draft has the paper's settings.
    """
    fit = partial(fit_option, request, data, machine)
    method = request.draft.method
    assert method is not None
    settings = request.draft.settings
    train = request.draft.config.train
    network, short = candidates
    kept = {key: settings[key] for key in settings if key.startswith("clip.") or key in (*_SIZES, "train.method")}
    frames = min(settings["clip.frames"], max(data.longest, data.length))
    network = _add_settings(network, {"clip.frames": frames, "train.batch_size": train.batch_size})
    if "train.evaluate_every" in method.settings:
        network = _add_settings(network, {"train.evaluate_every": train.evaluate_every})
    published = fit(network, kept)
    schedule = published.schedule
    epochs = method.settings.get("train.epochs", train.epochs)
    all_steps = epochs * schedule.epoch_steps
    has_length = bool(request.given.keys() & LENGTHS)
    steps = schedule.steps if has_length else schedule.affordable_steps * schedule.fits_memory
    is_short = steps < max(LEAST_SHARE * all_steps, min(network.least_steps, all_steps))
    if train.short_run is not None:
        is_short = train.short_run
    remedy = f"train.epochs={epochs}" + (", without train.max_steps" if "train.max_steps" in request.given else "")
    if is_short:
        short = _drop_unsuited_rates(short, request.given)
        option = fit(short, {key: value for key, value in kept.items() if key not in _SIZES})
        minutes = math.ceil((schedule.other_s + all_steps * schedule.step_s) / 60)
        duration = f"{minutes} min" if minutes < 120 else f"{minutes / 60:,.0f} hours"
        reason = (
            f"a short run, with a recipe of its own. That of {method.source} would take about {duration} here. "
            f"To follow it, set train.short_run=false {remedy}"
        )
        return replace(option, own=(Choice("recipe", reason, {"train.short_run": True}), *option.own))
    if not has_length:
        affordable = max(1, min(epochs, schedule.affordable_steps // schedule.epoch_steps))
        published = fit(_add_settings(network, {"train.epochs": affordable}), kept)
    shortened = f", but shorter. For all of it, set {remedy}" if published.schedule.steps < all_steps else ""
    recipe = Choice("recipe", f"that of {method.source}{shortened}", {"train.short_run": False})
    return replace(published, own=(recipe, *published.own))


def _drop_unsuited_rates(short: Candidate, given: Settings) -> Candidate:
    """Keep the paper's rates if the user names another optimiser. Those of a short run suit only its own."""
    if given.get("optimizer.name") in (None, short.settings.get("optimizer.name")):
        return short
    settings = {key: value for key, value in short.settings.items() if not key.startswith("optimizer.")}
    return replace(short, settings=settings)


def list_method_files(request: PlanRequest, candidates: Sequence[Candidate]) -> dict[str, Weights]:
    """Return what a method needs with any of these candidates: by the setting that needs it, or as ``weights``."""
    method = request.draft.method
    if method is None:
        return {}
    first = candidates[0]
    settings = {**request.draft.settings, **first.settings}
    parts = {key: part for key, part in method.parts.items() if settings.get(key) == method.settings[key]}
    if request.chooses_weights and first.weights and all(each.weights == first.weights for each in candidates):
        card = {weights.name: weights for weights in request.draft.model.card.weights}
        return {"weights": card[first.weights], **parts}
    return parts


def require_method_files(request: PlanRequest, candidates: Sequence[Candidate]) -> None:
    """Raise a `CheckpointError` that names substitutes, if a part of a published method is lacking."""
    method = request.draft.method
    lacking = {
        key: part.name for key, part in list_method_files(request, candidates).items() if part.name in request.lacking
    }
    if method is None or not lacking:
        return
    words = []
    for key in lacking:
        substitute = method.substitutes.get(key, RANDOM)
        if substitute == candidates[0].weights:
            substitute = RANDOM
        words.append(f"--weights {quoted(substitute)}" if key == "weights" else quoted_setting(key, substitute))
    lines = [
        f"train.method={method.name} lacks what it needs.",
        *(str(request.lacking[name]) for name in lacking.values()),
        f"To go on without, add: {' '.join(words)}",
        f"The run then lists that among its differences from {method.source}.",
    ]
    raise CheckpointError("\n".join(lines))


def _add_settings(candidate: Candidate, settings: Settings) -> Candidate:
    return replace(candidate, settings={**candidate.settings, **settings})
