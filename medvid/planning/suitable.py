"""Which of a model's candidates go with the data, and with the weights and settings that the user has chosen."""

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import fields, replace

from medvid.planning import rules
from medvid.planning.authors import Demand, SpecialCandidate
from medvid.planning.rate import classify_segments
from medvid.planning.request import PlanRequest
from medvid.planning.survey import Survey
from medvid.runs.weights import list_backbone_settings
from medvid.settings.composition import accepts_settings
from medvid_core.config.model import derive_settings
from medvid_core.config.settings import with_lists
from medvid_core.errors import ConfigError
from medvid_core.specs import Candidate, ModelSpec, Settings, Weights, resolve

_RECIPE = Candidate(summary="the model's own recipe", refine="medvid.own.cost:derive_candidate")
"""The only candidate of a model that lists none."""


def list_suitable(request: PlanRequest, data: Survey, for_gpu: bool = False) -> Sequence[Candidate]:
    """Return the candidates for these tasks that go with the weights and the architecture which the user has chosen.

    Only ``for_gpu`` does it include those that need one.
    """
    model, theirs, given = request.draft.model, request.draft.weights, request.given
    if request.draft.method:
        return list_method_candidates(request)
    tasks = {output.task for output in data.outputs}
    able = [each for each in model.candidates or (_RECIPE,) if not each.tasks or tasks <= set(each.tasks)]
    if not able:
        raise ConfigError(f"{model.name} has no plan for {' with '.join(sorted(tasks))}. Set preset=full or small.")
    able = [resolve(each.refine)(each, request.draft, data.outputs) if each.refine else each for each in able]
    trained = _get_trained_settings(request)
    if not (for_gpu or trained):
        able = [each for each in able if not (isinstance(each, SpecialCandidate) and each.needs_gpu)] or able
    demand = Demand(
        data=data,
        segments=classify_segments(data, given),
        given=given,
        weights=theirs,
        is_trained=bool(trained),
        chooses_weights=request.chooses_weights,
    )
    for select in dict.fromkeys(each.select for each in able if isinstance(each, SpecialCandidate) and each.select):
        able = resolve(select)(able, demand)
    if theirs is not None and trained:
        changed = {key: given[key] for key in trained if key in given}
        return match_candidates(model, _keep_trainable(able, given), {**trained, **changed}, theirs.name)
    able = _keep_closest(request, able)
    able = [each for each in able if math.isinf(each.span_s) == rules.has_long_videos(data)] or able
    able = _keep_trainable(able, given)
    card = {weights.name: weights for weights in model.card.weights}
    random = [each for each in able if not each.weights]
    pretrained = [each for each in able if each.weights]
    resized = [other for each in pretrained if (other := _resize(request, each))]
    if theirs is not None:
        named = [each for each in pretrained if each.weights == theirs.name]
        alike = [each for each in pretrained if card[each.weights].source == theirs.source]
        same_network = [each for each in pretrained if _share_backbone(model, card[each.weights], theirs)]
        # the same network in another library's format
        converted = [each for each in pretrained if card[each.weights].settings.keys() == theirs.settings.keys()]
        closest = same_network or alike or converted
        others = [replace(_resize(request, each) or each, weights=each.weights) for each in closest]
        return named or others or random or able
    if not request.chooses_weights:
        return random or able

    def fits(candidate: Candidate) -> bool:
        needed = card[candidate.weights].settings if candidate.weights else {}
        needed = {key: candidate.settings.get(key, value) for key, value in needed.items()}
        return all(given.get(key, value) == value for key, value in needed.items() if key.startswith("model."))

    def takes_size(candidate: Candidate) -> bool:
        size = card[candidate.weights].settings.get("clip.size") if candidate.weights else None
        if size and _is_specialised(candidate):  # it builds the encoder for a size of its own
            size = candidate.sides * 2
        return not size or "clip.size" not in given or tuple(size) == tuple(request.draft.config.clip.size)

    patients = data.patients * (1 - data.test - data.val)
    is_served = any(fits(each) and each.least_patients <= patients for each in pretrained)
    if not is_served and any(each not in pretrained for each in resized):
        return [*resized, *(dataclasses.replace(each, weights="") for each in resized)]  # if the download fails
    able = [each for each in able if fits(each)] or able
    sized = [each for each in able if takes_size(each)]
    return sized if any(each.weights for each in sized) else able  # a size alone costs no pretraining


def _share_backbone(model: ModelSpec, one: Weights, other: Weights) -> bool:
    keys = list_backbone_settings(model)
    return bool(keys) and all(one.settings[key] == other.settings.get(key) for key in keys)


def list_method_candidates(request: PlanRequest) -> list[Candidate]:
    """Return the ``network`` and the ``short`` run of the published method that is asked for; without one, nothing."""
    method = request.draft.method
    return [_follow_variant(request, each) for each in (method.network, method.short)] if method else []


def _follow_variant(request: PlanRequest, candidate: Candidate) -> Candidate:
    """Give a method the weights of the user's network. Without any, the run says that it starts at random."""
    if not candidate.weights:
        return candidate
    return _resize(request, candidate) or (replace(candidate, weights="") if request.chooses_weights else candidate)


def _resize(request: PlanRequest, candidate: Candidate) -> Candidate | None:
    """Fit a pretrained candidate to the size that the user's settings or weights name; None if the card lacks that.

    The candidate gets the weights of that size from the same source, and a cost that grows with their file.
    """
    card = {weights.name: weights for weights in request.draft.model.card.weights}
    usual = card[candidate.weights]
    chosen = {**(request.draft.weights.settings if request.draft.weights else {}), **request.given}
    changed = {key: chosen[key] for key in usual.settings if key.startswith("model.") and key in chosen}
    wanted = _get_network({**usual.settings, **changed})
    alike = (each for each in (usual, *card.values()) if each.source == usual.source and each.address)
    weights = next((each for each in alike if _get_network(each.settings) == wanted), None)
    if weights is None or weights is usual:
        return candidate if weights else None
    needed = {**weights.settings, **changed}
    is_known = bool(weights.megabytes and usual.megabytes)
    growth = weights.megabytes / usual.megabytes if is_known else 1.0
    borrowed = "the recipe" if is_known else "the recipe and the time estimate"
    return replace(
        candidate,
        summary=f"{weights.name}, with {borrowed} of: {candidate.summary}",
        weights=weights.name,
        settings={key: needed.get(key, value) for key, value in candidate.settings.items()},
        cost=candidate.cost * (1.0 if candidate.encoder_cost else growth),
        encoder_cost=candidate.encoder_cost * growth,
    )


def _get_network(settings: Settings) -> Settings:
    return {key: value for key, value in settings.items() if key.startswith("model.")}


def _is_specialised(candidate: Candidate) -> bool:
    return isinstance(candidate, SpecialCandidate) and candidate.is_specialised


def _keep_trainable(candidates: list[Candidate], given: Settings) -> list[Candidate]:
    """Leave out those that are fitted without any step, if the user asks for epochs."""
    with_steps = [each for each in candidates if each.settings.get("train.max_steps") != 0]
    return with_steps if with_steps and "train.epochs" in given else candidates


def find_given_backbone(request: PlanRequest) -> Settings:
    """Return the user's settings that name a backbone."""
    return {key: request.given[key] for key in list_backbone_settings(request.draft.model) if key in request.given}


def find_foreign_settings(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings that go with weights or an architecture that are the user's, not the candidate's."""
    theirs = request.draft.weights
    is_foreign = theirs is not None and (theirs.name != candidate.weights or bool(_get_trained_settings(request)))
    of_weights = theirs.settings if theirs and is_foreign else {}
    if not of_weights and not find_given_backbone(request):
        return {}
    chosen = {**candidate.settings, **of_weights, **request.given, "weights": theirs is not None}
    return {**derive_settings(request.draft.model, chosen), **of_weights}


def _get_trained_settings(request: PlanRequest) -> Settings:
    """Return the ``model.…`` settings of the user's weights if these are a whole trained model; otherwise none."""
    theirs, config = request.draft.weights, resolve(request.draft.model.config)
    optional = ("scan_backend", *request.draft.model.added_settings)  # the weights may be those of a base model
    keys = [f"model.{field.name}" for field in dataclasses.fields(config) if field.name not in optional]
    return {key: theirs.settings[key] for key in keys} if theirs and theirs.settings.keys() >= set(keys) else {}


def _keep_closest(request: PlanRequest, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Leave out candidates that cannot be built with the user's settings, or whose flags another one fits better.

    Only candidates with the same weights and purpose compete, so a flag alone costs neither pretraining nor detail.
    """
    model = request.draft.model
    wanted = {key: value for key, value in request.given.items() if key.startswith("model.") and key != "model.name"}
    defaults = {f"model.{field.name}": field.default for field in dataclasses.fields(resolve(model.config))}
    flags = {key: bool(value) for key, value in wanted.items() if isinstance(value, int)}

    def can_be_built(candidate: Candidate) -> bool:
        own = {**candidate.settings, **candidate.if_still, **find_foreign_settings(request, candidate), **wanted}
        return accepts_settings(model, own)

    def measure_distance(candidate: Candidate) -> tuple[int, bool, bool]:
        own = {**defaults, **candidate.settings}
        differences = sum(bool(own.get(key)) != is_on for key, is_on in flags.items())
        return differences, not _is_specialised(candidate), candidate.is_fallback

    def compete(one: Candidate, other: Candidate) -> bool:
        return one.weights == other.weights and rules.is_for_detail(one) == rules.is_for_detail(other)

    able = [each for each in candidates if not wanted or can_be_built(each)] or candidates
    return [
        each
        for each in able
        if measure_distance(each) == min(measure_distance(other) for other in able if compete(each, other))
    ]


def match_candidates(
    model: ModelSpec, candidates: Sequence[Candidate], trained: Settings, weights: str
) -> list[Candidate]:
    """Return the candidates that build this network.

    If none does, their recipes could ruin it. It then gets the model's own recipe, at a cautious estimate of its cost.

    Args:
        model: the architecture.
        candidates: those for the data's tasks.
        trained: the network's ``model.…`` settings.
        weights: the name of those that it once started from.
    """
    card = {each.name: each.settings for each in model.card.weights}
    defaults = {**{f"model.{field.name}": field.default for field in fields(resolve(model.config))}, **model.recipe}

    def get_settings(candidate: Candidate) -> Settings:
        return {**card.get(candidate.weights, {}), **candidate.settings}

    def count_differences(settings: Settings) -> int:
        return sum(with_lists(settings[key]) != with_lists(trained[key]) for key in settings.keys() & trained.keys())

    def measure_distance(candidate: Candidate) -> tuple[int, int, bool]:
        own = get_settings(candidate)
        return count_differences(own), count_differences({**defaults, **own}), candidate.weights != weights

    closest = min(candidates, key=measure_distance)
    if not count_differences(get_settings(closest)):
        return [each for each in candidates if measure_distance(each) == measure_distance(closest)]
    candidates = [each for each in candidates if not _is_specialised(each)] or candidates
    cautious = {name: max(getattr(each, name) for each in candidates) for name in ("cost", "memory")}
    general = max(candidates, key=lambda each: each.cost)
    summary = f"{model.name} at its full size"
    return [replace(general, summary=summary, settings={}, if_still={}, weights="", least_steps=100, **cautious)]
