"""Select the candidates of a model that suit the data, and the weights and settings that the user has chosen.

A model lists several *candidates*: networks with their training recipes, in the order of its author's preference. Some
start from pretrained weights, which they name, and which the model's card describes. `list_suitable` narrows that list
in a few steps, without regard to time or memory; `options` then fits the remaining ones to the budget.

The user's choices always win. Most of this module finds the candidate whose recipe goes best with them:

    the user gives                   the candidates that remain
    a whole trained model            those that build the same network (`match_candidates`)
    other pretrained weights         those whose own weights are the most similar
    random weights                   those that are meant to be trained from scratch
    ``model.…`` settings             those that can be built with them and contradict them least (`_keep_closest`)
    another size of the backbone     pretrained ones, switched to the weights of that size (`_switch_variant`)
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import fields, replace

from medvid.planning import rules
from medvid.planning.authors import Demand, SpecialCandidate
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.rate import classify_segments
from medvid.planning.request import PlanRequest
from medvid.runs.weights import list_backbone_settings
from medvid.settings.composition import accepts_settings
from medvid_core.config.model import get_implied_settings
from medvid_core.config.settings import tuples_to_lists
from medvid_core.errors import ConfigError
from medvid_core.specs import Candidate, ModelSpec, Settings, Weights, resolve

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
    if not (for_gpu or trained_settings):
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
        return _find_with_similar_weights(request, candidates, user_weights) or _prefer_from_scratch(candidates)
    if not request.chooses_weights:  # the user has asked for random weights
        return _prefer_from_scratch(candidates)
    return _keep_with_usable_weights(request, data, candidates)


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


def _keep_for_video_length(candidates: list[Candidate], data: DatasetStatistics) -> list[Candidate]:
    """Keep the candidates whose clips span a whole video if the videos are long, and the others if they are not."""
    has_long_videos = rules.has_long_videos(data)
    return [candidate for candidate in candidates if math.isinf(candidate.span_s) == has_long_videos] or candidates


def _prefer_from_scratch(candidates: list[Candidate]) -> list[Candidate]:
    return [candidate for candidate in candidates if not candidate.weights] or candidates


def _index_card_weights(request: PlanRequest) -> dict[str, Weights]:
    return {weights.name: weights for weights in request.draft.model.card.weights}


def _find_with_similar_weights(
    request: PlanRequest, candidates: Sequence[Candidate], user_weights: Weights
) -> list[Candidate]:
    """Return the pretrained candidates whose own weights are most like the user's; empty if none are similar."""
    if same_name := [candidate for candidate in candidates if candidate.weights == user_weights.name]:
        return same_name
    model = request.draft.model
    weights_by_name = _index_card_weights(request)
    pairs = [(candidate, weights_by_name[candidate.weights]) for candidate in candidates if candidate.weights]
    same_network = [candidate for candidate, weights in pairs if _share_backbone(model, weights, user_weights)]
    same_source = [candidate for candidate, weights in pairs if weights.source == user_weights.source]
    # Weights that imply the same keys are taken for the same network in another library's format.
    same_keys = [candidate for candidate, weights in pairs if weights.settings.keys() == user_weights.settings.keys()]
    # They get the settings and the costs of the user's variant, but keep the name of their own weights.
    return [
        replace(_switch_variant(request, candidate) or candidate, weights=candidate.weights)
        for candidate in same_network or same_source or same_keys
    ]


def _keep_with_usable_weights(
    request: PlanRequest, data: DatasetStatistics, candidates: list[Candidate]
) -> list[Candidate]:
    """Keep the candidates whose pretrained weights fit the architecture and the frame size that the user has set."""
    pretrained = [candidate for candidate in candidates if candidate.weights]
    num_training_patients = data.patients * (1 - data.test_fraction - data.val_fraction)
    has_usable_weights = any(
        _fits_architecture(request, candidate) and candidate.least_patients <= num_training_patients
        for candidate in pretrained
    )
    variants = [variant for candidate in pretrained if (variant := _switch_variant(request, candidate))]
    card_has_requested_variant = any(variant not in pretrained for variant in variants)
    if not has_usable_weights and card_has_requested_variant:
        fallbacks = [replace(variant, weights="") for variant in variants]  # in case the download fails
        return [*variants, *fallbacks]
    candidates = [candidate for candidate in candidates if _fits_architecture(request, candidate)] or candidates
    of_same_size = [candidate for candidate in candidates if _fits_frame_size(request, candidate)]
    # A frame size alone is no reason to give up pretrained weights.
    return of_same_size if any(candidate.weights for candidate in of_same_size) else candidates


def _fits_architecture(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the user's ``model.…`` settings agree with those that the candidate's weights require."""
    if not candidate.weights:
        return True
    weights_settings = _get_model_settings(_index_card_weights(request)[candidate.weights].settings)
    required = {key: candidate.settings.get(key, value) for key, value in weights_settings.items()}
    return all(request.user_settings.get(key, value) == value for key, value in required.items())


def _fits_frame_size(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the user's ``clip.size``, if any, is the one that the candidate's weights require."""
    if not candidate.weights or "clip.size" not in request.user_settings:
        return True
    size = _index_card_weights(request)[candidate.weights].settings.get("clip.size")
    if size and _is_specialised(candidate):  # it builds the encoder for a size of its own
        size = candidate.sides * 2  # its one side, repeated as (height, width)
    return not size or tuple(size) == tuple(request.draft.config.clip.size)


def _needs_gpu(candidate: Candidate) -> bool:
    return isinstance(candidate, SpecialCandidate) and candidate.needs_gpu


def _share_backbone(model: ModelSpec, weights: Weights, other: Weights) -> bool:
    keys = list_backbone_settings(model)
    return bool(keys) and all(weights.settings[key] == other.settings.get(key) for key in keys)


def list_method_candidates(request: PlanRequest) -> list[Candidate]:
    """Return the ``network`` and ``short`` candidates of the requested published method; empty without one."""
    method = request.draft.method
    return [_adapt_method_weights(request, candidate) for candidate in (method.network, method.short)] if method else []


def _adapt_method_weights(request: PlanRequest, candidate: Candidate) -> Candidate:
    """Give a method's candidate the weights of the user's network variant, or random ones if there are none."""
    if not candidate.weights:
        return candidate
    if variant := _switch_variant(request, candidate):
        return variant
    return replace(candidate, weights="") if request.chooses_weights else candidate


def _switch_variant(request: PlanRequest, candidate: Candidate) -> Candidate | None:
    """Switch a pretrained candidate to the network variant that the user's settings or weights name, such as B3 to B0.

    The candidate gets that variant's weights from the same source, and a cost in proportion to their file size. Returns
    None if the model card has no such weights.
    """
    weights_by_name = _index_card_weights(request)
    default_weights = weights_by_name[candidate.weights]
    user_choices = {**(request.draft.weights.settings if request.draft.weights else {}), **request.user_settings}
    changed = {key: user_choices[key] for key in _get_model_settings(default_weights.settings) if key in user_choices}
    weights = _find_variant_weights(default_weights, changed, weights_by_name.values())
    if weights is None:
        return None
    if weights is default_weights:
        return candidate
    required = {**weights.settings, **changed}
    are_sizes_known = bool(weights.megabytes and default_weights.megabytes)
    size_ratio = weights.megabytes / default_weights.megabytes if are_sizes_known else 1.0
    recipe_phrase = "the recipe" if are_sizes_known else "the recipe and the time estimate"
    return replace(
        candidate,
        summary=f"{weights.name}, with {recipe_phrase} of: {candidate.summary}",
        weights=weights.name,
        settings={key: required.get(key, value) for key, value in candidate.settings.items()},
        cost=candidate.cost * (1.0 if candidate.encoder_cost else size_ratio),
        encoder_cost=candidate.encoder_cost * size_ratio,
    )


def _find_variant_weights(default_weights: Weights, changed: Settings, listed: Iterable[Weights]) -> Weights | None:
    """Return downloadable weights from the same source, for the architecture with the ``changed`` settings."""
    target_settings = _get_model_settings({**default_weights.settings, **changed})
    for weights in (default_weights, *listed):
        is_available = weights.source == default_weights.source and weights.address
        if is_available and _get_model_settings(weights.settings) == target_settings:
            return weights
    return None


def _get_model_settings(settings: Settings) -> Settings:
    return {key: value for key, value in settings.items() if key.startswith("model.")}


def _is_specialised(candidate: Candidate) -> bool:
    return isinstance(candidate, SpecialCandidate) and candidate.is_specialised


def _keep_trainable(candidates: list[Candidate], user_settings: Settings) -> list[Candidate]:
    """Drop the candidates that are fitted without gradient steps, if the user has set ``train.epochs``."""
    with_steps = [candidate for candidate in candidates if candidate.settings.get("train.max_steps") != 0]
    return with_steps if with_steps and "train.epochs" in user_settings else candidates


def find_given_backbone(request: PlanRequest) -> Settings:
    """Return the user's settings that name a backbone."""
    return {
        key: request.user_settings[key]
        for key in list_backbone_settings(request.draft.model)
        if key in request.user_settings
    }


def find_foreign_settings(request: PlanRequest, candidate: Candidate) -> Settings:
    """Return the settings that follow from weights or a backbone that are not the candidate's own ("foreign").

    For example, weights of a wider encoder imply that encoder's width. These settings override the candidate's. The
    result is empty unless the user has named other weights, a whole trained model or a backbone.
    """
    user_weights = request.draft.weights
    is_foreign = user_weights is not None and (
        user_weights.name != candidate.weights or bool(_get_trained_settings(request))
    )
    weights_settings = user_weights.settings if user_weights and is_foreign else {}
    if not weights_settings and not find_given_backbone(request):
        return {}
    merged = {**candidate.settings, **weights_settings, **request.user_settings, "weights": user_weights is not None}
    return {**get_implied_settings(request.draft.model, merged), **weights_settings}


def _get_trained_settings(request: PlanRequest) -> Settings:
    """Return the ``model.…`` settings of the user's weights if these are a whole trained model; otherwise none."""
    user_weights = request.draft.weights
    config = resolve(request.draft.model.config)
    optional = ("scan_backend", *request.draft.model.added_settings)  # the weights may be those of a base model
    keys = [f"model.{field.name}" for field in fields(config) if field.name not in optional]
    if user_weights and user_weights.settings.keys() >= set(keys):
        return {key: user_weights.settings[key] for key in keys}
    return {}


def _keep_closest(request: PlanRequest, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Drop candidates that cannot be built with the user's settings, or that match the user's flags worse than another.

    A flag is a boolean or integer ``model.…`` setting, read as on or off. A candidate competes only with those that
    have the same weights, and that like it are or are not meant for fine detail. So a flag alone never costs the user
    pretrained weights or resolution.
    """
    model = request.draft.model
    user_model_settings = {
        key: value for key, value in request.user_settings.items() if key.startswith("model.") and key != "model.name"
    }
    defaults = {f"model.{field.name}": field.default for field in fields(resolve(model.config))}
    flags = {key: bool(value) for key, value in user_model_settings.items() if isinstance(value, int)}

    def can_be_built(candidate: Candidate) -> bool:
        settings = {
            **candidate.settings,
            **candidate.if_still,
            **find_foreign_settings(request, candidate),
            **user_model_settings,
        }
        return accepts_settings(model, settings)

    def measure_distance(candidate: Candidate) -> tuple[int, bool, bool]:
        """Return a sort key: fewest contradicted flags first, then specialised candidates, and fallbacks last."""
        settings = {**defaults, **candidate.settings}
        differences = sum(bool(settings.get(key)) != is_on for key, is_on in flags.items())
        return differences, not _is_specialised(candidate), candidate.is_fallback

    def compete(candidate: Candidate, other: Candidate) -> bool:
        return candidate.weights == other.weights and rules.is_for_detail(candidate) == rules.is_for_detail(other)

    buildable = [candidate for candidate in candidates if not user_model_settings or can_be_built(candidate)]
    remaining = buildable or candidates

    def is_closest(candidate: Candidate) -> bool:
        competitors = [other for other in remaining if compete(candidate, other)]
        return measure_distance(candidate) == min(map(measure_distance, competitors))

    return [candidate for candidate in remaining if is_closest(candidate)]


def match_candidates(
    model: ModelSpec, candidates: Sequence[Candidate], trained: Settings, weights: str
) -> list[Candidate]:
    """Return the candidates that build the same network as a trained model.

    If none does, their recipes could ruin it. It then gets the model's default recipe, with the highest cost estimates.

    Args:
        model: the architecture.
        candidates: the candidates for the data's tasks.
        trained: the trained network's ``model.…`` settings.
        weights: the name of the pretrained weights that it started from.
    """
    settings_by_weights = {entry.name: entry.settings for entry in model.card.weights}
    defaults = {**{f"model.{field.name}": field.default for field in fields(resolve(model.config))}, **model.recipe}

    def get_settings(candidate: Candidate) -> Settings:
        return {**settings_by_weights.get(candidate.weights, {}), **candidate.settings}

    def count_differences(settings: Settings) -> int:
        return sum(
            tuples_to_lists(settings[key]) != tuples_to_lists(trained[key]) for key in settings.keys() & trained.keys()
        )

    def measure_distance(candidate: Candidate) -> tuple[int, int, bool]:
        """Return a sort key: the differences in its explicit settings, then with defaults, then in its weights."""
        settings = get_settings(candidate)
        return count_differences(settings), count_differences({**defaults, **settings}), candidate.weights != weights

    closest = min(candidates, key=measure_distance)
    if not count_differences(get_settings(closest)):
        return [candidate for candidate in candidates if measure_distance(candidate) == measure_distance(closest)]
    return [_make_default_candidate(model, candidates)]


def _make_default_candidate(model: ModelSpec, candidates: Sequence[Candidate]) -> Candidate:
    """Return a candidate with the model's default recipe, and the highest costs of its general candidates."""
    candidates = [candidate for candidate in candidates if not _is_specialised(candidate)] or candidates
    max_costs = {name: max(getattr(candidate, name) for candidate in candidates) for name in ("cost", "memory")}
    most_expensive = max(candidates, key=lambda candidate: candidate.cost)
    summary = f"{model.name} at its full size"
    return replace(most_expensive, summary=summary, settings={}, if_still={}, weights="", least_steps=100, **max_costs)
