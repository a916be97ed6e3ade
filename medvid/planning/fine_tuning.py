"""Find the recipe for fine-tuning a whole trained model: that of the candidate that builds the same network.

For example, a model was trained with ``model.width=32``. A candidate that sets this width matches it, and one that sets
``model.width=64`` does not. A candidate that sets no width matches too, but less closely if the default width differs.
"""

from collections.abc import Sequence
from dataclasses import fields, replace

from medvid.planning.pretrained import is_specialised
from medvid_core.config.settings import tuples_to_lists
from medvid_core.specs import Candidate, ModelSpec, Settings, resolve


def match_candidates(
    model: ModelSpec, candidates: Sequence[Candidate], trained_settings: Settings, weights_name: str
) -> list[Candidate]:
    """Return the candidates that build the same network as a trained model.

    If none does, their recipes could ruin it. It then gets the model's default recipe, with the highest cost estimates.

    Args:
        model: the architecture.
        candidates: the candidates for the data's tasks.
        trained_settings: the trained network's ``model.…`` settings.
        weights_name: the name of the pretrained weights that it started from.
    """
    settings_by_weights = {weights.name: weights.settings for weights in model.card.weights}
    defaults = {**get_default_settings(model), **model.recipe}

    def get_explicit_settings(candidate: Candidate) -> Settings:
        return {**settings_by_weights.get(candidate.weights, {}), **candidate.settings}

    def measure_distance(candidate: Candidate) -> tuple[int, int, bool]:
        """Return a sort key: the differences in its explicit settings, then with defaults, then in its weights."""
        settings = get_explicit_settings(candidate)
        return (
            _count_differences(settings, trained_settings),
            _count_differences({**defaults, **settings}, trained_settings),
            candidate.weights != weights_name,
        )

    closest = min(candidates, key=measure_distance)
    if _count_differences(get_explicit_settings(closest), trained_settings):
        return [_make_default_candidate(model, candidates)]
    return [candidate for candidate in candidates if measure_distance(candidate) == measure_distance(closest)]


def get_default_settings(model: ModelSpec) -> Settings:
    """Return the default of each ``model.…`` setting."""
    return {f"model.{field.name}": field.default for field in fields(resolve(model.config))}


def _count_differences(settings: Settings, other: Settings) -> int:
    """Count the keys that both have, with different values."""
    shared_keys = settings.keys() & other.keys()
    return sum(tuples_to_lists(settings[key]) != tuples_to_lists(other[key]) for key in shared_keys)


def _make_default_candidate(model: ModelSpec, candidates: Sequence[Candidate]) -> Candidate:
    """Return a candidate with the model's default recipe, and the highest costs of its general candidates."""
    candidates = [candidate for candidate in candidates if not is_specialised(candidate)] or candidates
    max_costs = {name: max(getattr(candidate, name) for candidate in candidates) for name in ("cost", "memory")}
    most_expensive = max(candidates, key=lambda candidate: candidate.cost)
    summary = f"{model.name} at its full size"
    return replace(most_expensive, summary=summary, settings={}, if_still={}, weights="", least_steps=100, **max_costs)
