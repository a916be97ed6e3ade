"""Vivim's data-dependent choices under ``preset=auto``: the candidate network, and the position of its Mamba layers.

The planner calls these functions through `SpecialCandidate.select` and `Candidate.inspect`.
"""

from collections.abc import Iterator

from medvid.planning.authors import Demand, Outline, choose_temporal_stage
from medvid_core.plan import Choice
from medvid_core.specs import Candidate
from medvid_standard.unet import choose_common_exposure
from medvid_vivim.candidates import LesionCandidate, PublishedCandidate

_CLIP_ONLY_SETTINGS = ("model.clip_statistics", "model.clip_maximum", "model.shuffle_frames")
"""The settings that have no meaning for single frames."""


def select_candidates(candidates: list[Candidate], demand: Demand) -> list[Candidate]:
    """Return the published network if the user names its weights, and otherwise the others that suit the data."""
    published: list[Candidate] = [candidate for candidate in candidates if isinstance(candidate, PublishedCandidate)]
    variants = [candidate for candidate in candidates if not isinstance(candidate, PublishedCandidate)]
    published_weights = {candidate.weights for candidate in published}
    published_only_weights = published_weights - {candidate.weights for candidate in variants}
    if not variants or (demand.weights and demand.weights.name in published_only_weights):
        return published
    if demand.is_trained:
        return variants
    applicable = [
        candidate
        for candidate in variants
        if not isinstance(candidate, LesionCandidate) or _is_applicable(candidate, demand)
    ]
    return applicable or variants


def _is_applicable(candidate: LesionCandidate, demand: Demand) -> bool:
    """Return whether a lesion network may be chosen.

    If the user names weights, they must belong to this network. Otherwise the data must contain lesions, the planner
    must be free to choose the weights, and the user's model settings must agree with the candidate's.
    """
    requested_settings = demand.weights.settings if demand.weights else demand.given
    common_keys = [key for key in candidate.settings if key.startswith("model.") and key in requested_settings]
    if any(requested_settings[key] != candidate.settings[key] for key in common_keys):
        return False
    if demand.weights:
        return bool(common_keys)
    return demand.data.has_lesions and demand.chooses_weights


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure normalisation, and whether Mamba runs in a temporal stage or before the decoder.

    The temporal stage is a small temporal refinement network that corrects the masks of a frame-by-frame network.
    """
    yield from choose_common_exposure(outline)
    settings = outline.settings
    if not settings["model.encoder"]:
        return
    is_stage_required = settings["model.causal"] or settings["model.temporal_stage"]
    needs_clips = not is_stage_required and any(settings[key] for key in _CLIP_ONLY_SETTINGS)
    # The temporal stage works on coarse masks, so it does not suit a full-resolution network.
    is_too_fine = not is_stage_required and settings["model.full_resolution"]
    stage_choices = [] if needs_clips or is_too_fine else list(choose_temporal_stage(outline, is_stage_required))
    yield from stage_choices
    if settings["clip.patch"] and settings["model.full_resolution"]:  # that candidate has its own clips and layers
        return
    if stage_choices:
        reason = "Mamba scans only in the temporal stage, which leaves time for more training steps"
        yield Choice("layers", reason, {"model.mamba_depths": (0, 0, 0, 0)})
        return
    depths = (1, 1, 1, 1) if settings["model.coarsest"] == 32 else (0, 0, 1, 1)
    yield Choice("layers", "Mamba scans the encoder's features, before the decoder", {"model.mamba_depths": depths})
    if not needs_clips and outline.data.length <= 2:
        reason = "the network is trained on single frames: in a clip of two, their order would bias the masks"
        yield Choice("motion", reason, {"clip.frames": 1})
