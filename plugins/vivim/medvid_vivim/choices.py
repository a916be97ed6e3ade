"""Vivim's data-dependent choices under ``preset=auto``: the candidate network, and the position of its Mamba layers.

The planner takes two steps:

1. `select_candidates` narrows down the networks of ``candidates.py``. Its `Demand` holds the statistics of the data,
   and the weights and settings that the user has given.
2. `choose_settings` completes one candidate. It reads the draft plan (`Outline`), and yields each decision as a
   ``Choice(topic, reason, settings)``.

The *published* network is built on SegFormer; all other candidates are *variants* on a timm encoder. In a variant,
Mamba either scans the encoder's features, or runs in a *temporal stage*: a small network that refines the masks of a
frame-by-frame network over time.
"""

from collections.abc import Iterator

from medvid.planning.authors import Demand, Outline, choose_temporal_stage
from medvid_core.plan import Choice
from medvid_core.specs import Candidate, Settings
from medvid_standard.unet import choose_common_exposure
from medvid_vivim.candidates import LesionCandidate, PublishedCandidate

_CLIP_ONLY_SETTINGS = ("model.clip_statistics", "model.clip_maximum", "model.shuffle_frames")
"""The settings that have no meaning for single frames."""


def select_candidates(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Return the published network if the user names its weights, and otherwise the variants that suit the data."""
    published: list[Candidate] = [candidate for candidate in candidates if isinstance(candidate, PublishedCandidate)]
    variants = [candidate for candidate in candidates if not isinstance(candidate, PublishedCandidate)]
    if not variants:
        return published
    if _uses_requested_weights(published, demand) and not _uses_requested_weights(variants, demand):
        return published
    if demand.is_trained:  # the user's trained model determines the network
        return variants
    eligible = [candidate for candidate in variants if _is_eligible(candidate, demand)]
    return eligible or variants


def _uses_requested_weights(candidates: list[Candidate], demand: Demand) -> bool:
    """Return whether the user has named weights from which one of the candidates starts."""
    if not demand.weights:
        return False
    return demand.weights.name in {candidate.weights for candidate in candidates}


def _is_eligible(candidate: Candidate, demand: Demand) -> bool:
    """Return whether a variant may be chosen. Only the networks for lesions have conditions."""
    if not isinstance(candidate, LesionCandidate):
        return True
    if demand.weights:
        # Weights come with the settings of their network, such as {"model.encoder": "convnext_tiny"}.
        weights_settings = demand.weights.settings
        has_shared_settings = bool(_list_shared_model_keys(candidate, weights_settings))
        return has_shared_settings and _agrees_with(candidate, weights_settings)
    may_choose_weights = demand.chooses_weights  # false if the user asks for random ones
    return _agrees_with(candidate, demand.given) and demand.data.has_lesions and may_choose_weights


def _agrees_with(candidate: Candidate, settings: Settings) -> bool:
    """Return whether none of the candidate's ``model.…`` settings has another value in ``settings``."""
    return all(settings[key] == candidate.settings[key] for key in _list_shared_model_keys(candidate, settings))


def _list_shared_model_keys(candidate: Candidate, settings: Settings) -> list[str]:
    return [key for key in candidate.settings if key.startswith("model.") and key in settings]


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure normalisation, and whether Mamba runs in a temporal stage or on the encoder's features."""
    yield from choose_common_exposure(outline)
    settings = outline.settings
    is_on_segformer = not settings["model.encoder"]
    if is_on_segformer:
        return

    stage_choices = _choose_stage(outline)
    yield from stage_choices

    is_patch_candidate = settings["clip.patch"] and settings["model.full_resolution"]
    if is_patch_candidate:  # it sets its own clip length and Mamba layers
        return
    has_temporal_stage = bool(stage_choices)
    if has_temporal_stage:
        reason = "Mamba scans only in the temporal stage, which leaves time for more training steps"
        yield Choice("layers", reason, {"model.mamba_depths": (0, 0, 0, 0)})
    else:
        yield from _choose_encoder_scans(outline)


def _choose_stage(outline: Outline) -> list[Choice]:
    """Return the choice that turns the temporal stage on, or an empty list if the network gets none."""
    settings = outline.settings
    if settings["model.causal"] or settings["model.temporal_stage"]:
        return list(choose_temporal_stage(outline, is_required=True))
    if _needs_clips(settings):  # with a temporal stage, the rest of the network sees only single frames
        return []
    if settings["model.full_resolution"]:  # the temporal stage works on coarse masks
        return []
    return list(choose_temporal_stage(outline, is_required=False))


def _choose_encoder_scans(outline: Outline) -> Iterator[Choice]:
    """Choose the Mamba layers of the encoder's levels, and the clip length, for a network without a temporal stage."""
    has_whole_encoder = outline.settings["model.coarsest"] == 32  # its last level has a stride of 32 pixels
    layers_per_level = (1, 1, 1, 1) if has_whole_encoder else (0, 0, 1, 1)  # from fine to coarse
    reason = "Mamba scans the encoder's features, before the decoder"
    yield Choice("layers", reason, {"model.mamba_depths": layers_per_level})

    if not _needs_clips(outline.settings) and outline.data.length <= 2:
        reason = "the network is trained on single frames: in a clip of two, their order would bias the masks"
        yield Choice("motion", reason, {"clip.frames": 1})


def _needs_clips(settings: Settings) -> bool:
    return any(settings[key] for key in _CLIP_ONLY_SETTINGS)
