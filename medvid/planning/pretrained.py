"""Select and adapt candidates by their pretrained weights.

A candidate names its weights, and the model's card describes them: their source, and the settings that they require.
A *variant* is another size of the same network, such as B0 beside B3, with weights from the same source. If the user
asks for B0 and the candidate names B3, `switch_variant` gives it the weights of B0 and scales its cost.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from medvid.planning.authors import SpecialCandidate
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.request import PlanRequest
from medvid.runs.weights import list_backbone_settings
from medvid_core.specs import Candidate, ModelSpec, Settings, Weights


def find_with_similar_weights(
    request: PlanRequest, candidates: Sequence[Candidate], user_weights: Weights
) -> list[Candidate]:
    """Return the pretrained candidates whose own weights are most like the user's; empty if none are similar.

    The best match has the same name. After that come the same backbone, the same source, and the same setting keys.
    """
    if same_name := [candidate for candidate in candidates if candidate.weights == user_weights.name]:
        return same_name
    model = request.draft.model
    weights_by_name = _index_card_weights(request)
    pairs = [(candidate, weights_by_name[candidate.weights]) for candidate in candidates if candidate.weights]
    same_backbone = [candidate for candidate, weights in pairs if _share_backbone(model, weights, user_weights)]
    same_source = [candidate for candidate, weights in pairs if weights.source == user_weights.source]
    # Weights that require the same keys are probably the same network, in another library's format.
    same_keys = [candidate for candidate, weights in pairs if weights.settings.keys() == user_weights.settings.keys()]
    similar = same_backbone or same_source or same_keys
    # Each gets the settings and the costs of the user's variant, but keeps the name of its own weights.
    return [
        replace(switch_variant(request, candidate) or candidate, weights=candidate.weights) for candidate in similar
    ]


def _share_backbone(model: ModelSpec, weights: Weights, other: Weights) -> bool:
    keys = list_backbone_settings(model)
    return bool(keys) and all(weights.settings[key] == other.settings.get(key) for key in keys)


def keep_with_usable_weights(
    request: PlanRequest, data: DatasetStatistics, candidates: list[Candidate]
) -> list[Candidate]:
    """Keep the candidates whose pretrained weights fit the architecture and the frame size that the user has set.

    If no weights fit, but the card has those of the variant that the user asks for, switch the candidates to them.
    """
    pretrained = [candidate for candidate in candidates if candidate.weights]
    num_training_patients = data.patients * (1 - data.test_fraction - data.val_fraction)
    has_usable_weights = any(
        _fits_architecture(request, candidate) and candidate.least_patients <= num_training_patients
        for candidate in pretrained
    )
    variants = [variant for candidate in pretrained if (variant := switch_variant(request, candidate))]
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
    if size and is_specialised(candidate):  # it builds the encoder for a size of its own
        size = candidate.sides * 2  # its one side, repeated as (height, width)
    return not size or tuple(size) == tuple(request.draft.config.clip.size)


def switch_variant(request: PlanRequest, candidate: Candidate) -> Candidate | None:
    """Switch a pretrained candidate to the network variant that the user's settings or weights name, such as B3 to B0.

    The candidate gets that variant's weights from the same source, and a cost in proportion to their file size. Returns
    None if the model card has no such weights.
    """
    weights_by_name = _index_card_weights(request)
    default_weights = weights_by_name[candidate.weights]
    user_choices = {**(request.draft.weights.settings if request.draft.weights else {}), **request.user_settings}
    user_changes = {
        key: user_choices[key] for key in _get_model_settings(default_weights.settings) if key in user_choices
    }
    weights = _find_variant_weights(default_weights, user_changes, weights_by_name.values())
    if weights is None:
        return None
    if weights is default_weights:
        return candidate
    required = {**weights.settings, **user_changes}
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


def _find_variant_weights(
    default_weights: Weights, user_changes: Settings, card_weights: Iterable[Weights]
) -> Weights | None:
    """Return downloadable weights from the same source, for the architecture with ``user_changes``."""
    target_settings = _get_model_settings({**default_weights.settings, **user_changes})
    for weights in (default_weights, *card_weights):
        is_available = weights.source == default_weights.source and weights.address
        if is_available and _get_model_settings(weights.settings) == target_settings:
            return weights
    return None


def _get_model_settings(settings: Settings) -> Settings:
    return {key: value for key, value in settings.items() if key.startswith("model.")}


def is_specialised(candidate: Candidate) -> bool:
    """Whether a candidate's author has marked it as `SpecialCandidate.is_specialised`."""
    return isinstance(candidate, SpecialCandidate) and candidate.is_specialised


def _index_card_weights(request: PlanRequest) -> dict[str, Weights]:
    return {weights.name: weights for weights in request.draft.model.card.weights}
