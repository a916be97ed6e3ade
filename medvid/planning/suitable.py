"""Select the candidates of a model that suit the data, and the weights and settings that the user has chosen.

A model lists several *candidates*: networks with their training recipes, in the order of its author's preference. Some
start from pretrained weights, which they name, and which the model's card describes. `list_suitable` narrows that list
in a few steps, without regard to time or memory; `options` then fits the remaining ones to the budget.

The user's choices always win. Most of this module finds the candidate whose recipe goes best with them:

    the user gives                 the candidates that remain                          see
    a whole trained model          those that build the same network                   match_candidates
    other pretrained weights       those whose own weights are the most similar        find_with_similar_weights
    random weights                 those that are meant to be trained from scratch     _prefer_from_scratch
    ``model.…`` settings           those that accept them and contradict them least    _keep_closest
    another size of the backbone   pretrained ones, with the weights of that size      keep_with_usable_weights
"""

import math
from collections.abc import Sequence
from dataclasses import fields, replace

from medvid.planning import rules
from medvid.planning.authors import Demand, SpecialCandidate
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.fine_tuning import get_default_settings, match_candidates
from medvid.planning.pretrained import (
    find_with_similar_weights,
    is_specialised,
    keep_with_usable_weights,
    switch_variant,
)
from medvid.planning.rate import classify_segments
from medvid.planning.request import PlanRequest
from medvid.runs.weights import list_backbone_settings
from medvid.settings.composition import accepts_settings
from medvid_core.config.model import get_implied_settings
from medvid_core.errors import ConfigError
from medvid_core.specs import Candidate, Settings, resolve

_DEFAULT_CANDIDATE = Candidate(summary="the model's own recipe", refine="medvid.own.cost:derive_candidate")
"""The only candidate of a model that lists none."""


def list_suitable(request: PlanRequest, data: DatasetStatistics, for_gpu: bool = False) -> Sequence[Candidate]:
    """Return the candidates for the data's tasks that are compatible with the user's weights and architecture.

    Candidates that need a GPU are included only with ``for_gpu``. Most filters are skipped if they would leave nothing.
    """
    if request.draft.method:
        return list_method_candidates(request)
    trained_settings = _get_trained_settings(request)
    candidates = _list_for_tasks(request, data)
    allows_gpu_candidates = for_gpu or bool(trained_settings)
    if not allows_gpu_candidates:
        candidates = [candidate for candidate in candidates if not _needs_gpu(candidate)] or candidates
    candidates = _apply_model_rules(request, data, candidates, is_trained=bool(trained_settings))

    user_weights = request.draft.weights
    user_settings = request.user_settings
    if user_weights is not None and trained_settings:  # a complete trained model determines the network
        network_settings = {key: user_settings.get(key, value) for key, value in trained_settings.items()}
        candidates = _keep_trainable(candidates, user_settings)
        return match_candidates(request.draft.model, candidates, network_settings, user_weights.name)

    candidates = _keep_closest(request, candidates)
    candidates = _keep_for_video_length(candidates, data)
    candidates = _keep_trainable(candidates, user_settings)
    if user_weights is not None:
        return find_with_similar_weights(request, candidates, user_weights) or _prefer_from_scratch(candidates)
    if not request.chooses_weights:  # the user has asked for random weights
        return _prefer_from_scratch(candidates)
    return keep_with_usable_weights(request, data, candidates)


def _list_for_tasks(request: PlanRequest, data: DatasetStatistics) -> list[Candidate]:
    """Return the model's candidates that support all tasks of the data. Raises `ConfigError` if there are none."""
    model = request.draft.model
    tasks = {output.task for output in data.outputs}
    all_candidates = model.candidates or (_DEFAULT_CANDIDATE,)
    candidates = [candidate for candidate in all_candidates if not candidate.tasks or tasks <= set(candidate.tasks)]
    if not candidates:
        raise ConfigError(f"{model.name} has no plan for {' with '.join(sorted(tasks))}. Set preset=full or small.")
    return [
        resolve(candidate.refine)(candidate, request.draft, data.outputs) if candidate.refine else candidate
        for candidate in candidates
    ]


def _needs_gpu(candidate: Candidate) -> bool:
    return isinstance(candidate, SpecialCandidate) and candidate.needs_gpu


def _apply_model_rules(
    request: PlanRequest, data: DatasetStatistics, candidates: list[Candidate], is_trained: bool
) -> list[Candidate]:
    """Filter the candidates with the functions that they name in `SpecialCandidate.select`."""
    demand = Demand(
        data=data,
        segments=classify_segments(data, request.user_settings),
        given=request.user_settings,
        weights=request.draft.weights,
        is_trained=is_trained,
        chooses_weights=request.chooses_weights,
    )
    selectors = [
        candidate.select for candidate in candidates if isinstance(candidate, SpecialCandidate) and candidate.select
    ]
    for select in dict.fromkeys(selectors):
        candidates = resolve(select)(candidates, demand)
    return candidates


def _keep_trainable(candidates: list[Candidate], user_settings: Settings) -> list[Candidate]:
    """Drop the candidates that are fitted without gradient steps, if the user has set ``train.epochs``."""
    with_steps = [candidate for candidate in candidates if candidate.settings.get("train.max_steps") != 0]
    return with_steps if with_steps and "train.epochs" in user_settings else candidates


def _keep_closest(request: PlanRequest, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Drop the candidates that do not accept the user's ``model.…`` settings, or that fit them worse than a rival.

    For example, the user turns a layer off. Of two rivals, one with that layer and one without, the second remains.
    """
    model_settings = {
        key: value for key, value in request.user_settings.items() if key.startswith("model.") and key != "model.name"
    }
    defaults = get_default_settings(request.draft.model)
    if model_settings:
        buildable = [candidate for candidate in candidates if _can_be_built(request, candidate, model_settings)]
        candidates = buildable or candidates

    def rank(candidate: Candidate) -> tuple[int, bool, bool]:
        """Return a sort key: the fewest contradictions first, then specialised candidates, and fallbacks last."""
        num_contradictions = _count_contradictions({**defaults, **candidate.settings}, model_settings)
        return num_contradictions, not is_specialised(candidate), candidate.is_fallback

    def ranks_first(candidate: Candidate) -> bool:
        rivals = [other for other in candidates if _are_rivals(candidate, other)]
        return rank(candidate) == min(map(rank, rivals))

    return [candidate for candidate in candidates if ranks_first(candidate)]


def _can_be_built(request: PlanRequest, candidate: Candidate, model_settings: Settings) -> bool:
    """Whether the model accepts the candidate's settings, once the user's have overridden them."""
    settings = {
        **candidate.settings,
        **candidate.if_still,
        **find_foreign_settings(request, candidate),
        **model_settings,
    }
    return accepts_settings(request.draft.model, settings)


def _count_contradictions(candidate_settings: Settings, user_settings: Settings) -> int:
    """Count the user's boolean and integer settings that are on where the candidate's are off, or the reverse."""
    switches = {key: bool(value) for key, value in user_settings.items() if isinstance(value, int)}
    return sum(bool(candidate_settings.get(key)) != is_on for key, is_on in switches.items())


def _are_rivals(candidate: Candidate, other: Candidate) -> bool:
    """Whether one candidate can replace the other without costing the user pretrained weights or resolution."""
    return candidate.weights == other.weights and rules.is_for_detail(candidate) == rules.is_for_detail(other)


def _keep_for_video_length(candidates: list[Candidate], data: DatasetStatistics) -> list[Candidate]:
    """Keep the candidates whose clips span a whole video if the videos are long, and the others if they are not."""
    has_long_videos = rules.has_long_videos(data)
    return [candidate for candidate in candidates if math.isinf(candidate.span_s) == has_long_videos] or candidates


def _prefer_from_scratch(candidates: list[Candidate]) -> list[Candidate]:
    return [candidate for candidate in candidates if not candidate.weights] or candidates


def list_method_candidates(request: PlanRequest) -> list[Candidate]:
    """Return the ``network`` and ``short`` candidates of the requested published method; empty without one."""
    method = request.draft.method
    return [_adapt_method_weights(request, candidate) for candidate in (method.network, method.short)] if method else []


def _adapt_method_weights(request: PlanRequest, candidate: Candidate) -> Candidate:
    """Give a method's candidate the weights of the user's network variant, or random ones if there are none."""
    if not candidate.weights:
        return candidate
    if variant := switch_variant(request, candidate):
        return variant
    return replace(candidate, weights="") if request.chooses_weights else candidate


def find_given_backbone(request: PlanRequest) -> Settings:
    """Return the user's settings that name a backbone."""
    return {
        key: request.user_settings[key]
        for key in list_backbone_settings(request.draft.model)
        if key in request.user_settings
    }


def find_foreign_settings(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings that override the candidate's, because the user's weights or backbone require them.

    For example, weights of a wider encoder require that encoder's width. The result is empty unless the user has named
    a backbone, a whole trained model, or other weights than the candidate's.
    """
    weights_settings = _get_settings_of_other_weights(request, candidate)
    if not weights_settings and not find_given_backbone(request):
        return {}
    has_user_weights = request.draft.weights is not None
    merged = {**candidate.settings, **weights_settings, **request.user_settings, "weights": has_user_weights}
    return {**get_implied_settings(request.draft.model, merged), **weights_settings}


def _get_settings_of_other_weights(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings of the user's weights; none if these are just the candidate's own pretrained weights."""
    user_weights = request.draft.weights
    if user_weights is None:
        return {}
    are_candidate_weights = user_weights.name == candidate.weights and not _get_trained_settings(request)
    return {} if are_candidate_weights else user_weights.settings


def _get_trained_settings(request: PlanRequest) -> Settings:
    """Return the ``model.…`` settings of the user's weights if these are a whole trained model; otherwise none."""
    user_weights = request.draft.weights
    config = resolve(request.draft.model.config)
    optional = ("scan_backend", *request.draft.model.added_settings)  # the weights may be those of a base model
    keys = [f"model.{field.name}" for field in fields(config) if field.name not in optional]
    if user_weights and user_weights.settings.keys() >= set(keys):
        return {key: user_weights.settings[key] for key in keys}
    return {}
