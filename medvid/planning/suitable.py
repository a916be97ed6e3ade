"""Select the candidates of a model that suit the data, and the weights and settings that the user has chosen.

A model lists several *candidates*: networks with their training recipes, in the order of its author's preference. A
candidate may name pretrained ``weights`` to start from. `list_suitable` narrows that list without regard to time or
memory; the module ``options`` then fits the remaining candidates to the budget.

The user's choices always win, so the task is to find the candidates whose recipe goes best with them. The `PlanRequest`
holds these choices:

    request.user_settings      the settings that the user gave, such as ``{"model.width": 64}``
    request.draft              the whole configuration before planning
    request.draft.weights      the weights that the user named, if any: a backbone's, or a whole trained model's
    request.draft.method       the published method that the user wants to reproduce, if any
    request.chooses_weights    whether the user left the choice of weights to the plan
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

    Candidates that need a GPU are included only with ``for_gpu``, or if the user gives a whole trained model. Most
    filters are skipped if they would leave nothing.
    """
    if request.draft.method:
        return list_method_candidates(request)
    trained_settings = _get_trained_settings(request)
    has_trained_model = bool(trained_settings)

    candidates = _list_for_tasks(request, data)
    if not for_gpu and not has_trained_model:
        candidates = [candidate for candidate in candidates if not _needs_gpu(candidate)] or candidates
    candidates = _apply_model_rules(request, data, candidates, is_trained=has_trained_model)
    if has_trained_model:
        return _keep_same_network(request, candidates, trained_settings)

    candidates = _keep_closest_to_settings(request, candidates)
    candidates = _keep_for_video_length(candidates, data)
    candidates = _keep_trainable(candidates, request.user_settings)
    return _keep_for_weights(request, data, candidates)


def _keep_same_network(
    request: PlanRequest, candidates: list[Candidate], trained_settings: Settings
) -> Sequence[Candidate]:
    """Keep the candidates that build the network of the user's trained model, with the user's changes to it."""
    trained_model = request.draft.weights
    assert trained_model is not None
    network_settings = {key: request.user_settings.get(key, value) for key, value in trained_settings.items()}
    candidates = _keep_trainable(candidates, request.user_settings)
    return match_candidates(request.draft.model, candidates, network_settings, trained_model.name)


def _keep_for_weights(
    request: PlanRequest, data: DatasetStatistics, candidates: list[Candidate]
) -> Sequence[Candidate]:
    """Keep the candidates that go with the initial weights.

    1. The user names pretrained weights: the candidates whose own are the most similar, or else as in 2.
    2. The user asks for random weights: the candidates that are meant to be trained from scratch.
    3. The plan chooses: the candidates whose weights are usable, in the size of the backbone that the user has set.
    """
    user_weights = request.draft.weights
    if user_weights is not None:
        return find_with_similar_weights(request, candidates, user_weights) or _prefer_from_scratch(candidates)
    if not request.chooses_weights:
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
    return [_fill_in_costs(request, data, candidate) for candidate in candidates]


def _fill_in_costs(request: PlanRequest, data: DatasetStatistics, candidate: Candidate) -> Candidate:
    """Complete a candidate whose costs are known only once it is built. Its ``refine`` names the function for that."""
    if not candidate.refine:
        return candidate
    refined: Candidate = resolve(candidate.refine)(candidate, request.draft, data.outputs)
    return refined


def _needs_gpu(candidate: Candidate) -> bool:
    return isinstance(candidate, SpecialCandidate) and candidate.needs_gpu


def _apply_model_rules(
    request: PlanRequest, data: DatasetStatistics, candidates: list[Candidate], is_trained: bool
) -> list[Candidate]:
    """Apply the filters of the model's author. A candidate may name one in ``select``, as ``"module:function"``.

    Each filter is called once, with all remaining candidates and a `Demand`, which describes the data and the request.
    """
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


def _keep_closest_to_settings(request: PlanRequest, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Drop the candidates that do not accept the user's ``model.…`` settings, or that fit them worse than a rival.

    *Rivals* can replace each other; see `_are_rivals`. For example, the user turns a layer off. Of two rivals, one with
    that layer and one without, the second remains.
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
    if rules.has_long_videos(data):
        return [candidate for candidate in candidates if _spans_whole_video(candidate)] or candidates
    return [candidate for candidate in candidates if not _spans_whole_video(candidate)] or candidates


def _spans_whole_video(candidate: Candidate) -> bool:
    return math.isinf(candidate.span_s)


def _prefer_from_scratch(candidates: list[Candidate]) -> list[Candidate]:
    return [candidate for candidate in candidates if not candidate.weights] or candidates


def list_method_candidates(request: PlanRequest) -> list[Candidate]:
    """Return the two candidates of the requested published method, full and shortened; empty without a method."""
    method = request.draft.method
    if not method:
        return []
    return [_adapt_method_weights(request, candidate) for candidate in (method.network, method.short)]


def _adapt_method_weights(request: PlanRequest, candidate: Candidate) -> Candidate:
    """Give a method's candidate the weights of the user's network variant, or random ones if there are none."""
    if not candidate.weights:
        return candidate
    with_variant_weights = switch_variant(request, candidate)
    if with_variant_weights:
        return with_variant_weights
    if request.chooses_weights:
        return replace(candidate, weights="")
    return candidate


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
    implied_settings = get_implied_settings(request.draft.model, merged)  # the defaults that the model derives
    return {**implied_settings, **weights_settings}


def _get_settings_of_other_weights(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings of the user's weights; none if these are just the candidate's own pretrained weights."""
    user_weights = request.draft.weights
    if user_weights is None:
        return {}
    are_candidate_weights = user_weights.name == candidate.weights and not _get_trained_settings(request)
    return {} if are_candidate_weights else user_weights.settings


def _get_trained_settings(request: PlanRequest) -> Settings:
    """Return the ``model.…`` settings of the user's weights if these are a whole trained model; otherwise none.

    Weights count as a whole model if they come with a value for every setting of the network.
    """
    model = request.draft.model
    # A whole model may lack these. For example, the weights may be those of the model that this one extends.
    optional_names = ("scan_backend", *model.added_settings)
    keys = [f"model.{field.name}" for field in fields(resolve(model.config)) if field.name not in optional_names]
    user_weights = request.draft.weights
    if user_weights and all(key in user_weights.settings for key in keys):
        return {key: user_weights.settings[key] for key in keys}
    return {}
