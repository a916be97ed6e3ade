"""Pretrained weights, and the candidate networks that ``preset=auto`` chooses from. Imports no torch.

A candidate (`CnnCandidate`) is a network configuration with its training settings and its estimated cost. A network has
up to two *paths*: an image encoder for the appearance of each frame, and a small motion network.

This file puts the candidates in order of preference. They are built in three modules:

- `general`: for any labels;
- `segments`: for labelled phases, actions and instants;
- `memory`: for anomalies without frame labels.
"""

from dataclasses import replace

from medvid_cnn_mamba.candidates import general, memory, segments
from medvid_cnn_mamba.candidates.base import FIXED_CLIP_SETTINGS, CnnCandidate
from medvid_core.specs import Settings
from medvid_standard.pretrained import BACKBONES, DINOV2_S

_DINOV2_SETTINGS: Settings = {
    "model.encoder": "vit_small_patch14_dinov2",
    "model.encoder_size": 224,
    "clip.size": (224, 224),
}

WEIGHTS = tuple(
    replace(backbone, source="dinov2", settings=_DINOV2_SETTINGS)
    if backbone is DINOV2_S
    else backbone.with_settings({"model.encoder": backbone.architecture})
    for backbone in BACKBONES
)
"""The pretrained image encoders, each with the settings that build its network."""


def get_implied_settings(settings: Settings) -> Settings:
    """Return the defaults that other settings imply; see `ModelSpec.implies`.

    A memory bank needs no training steps. A frozen encoder gets fixed clips without augmentation, so that its features
    can be cached.
    """
    if settings.get("model.anomaly") == "memory":
        return dict(memory.MEMORY_SETTINGS)
    is_frozen = str(settings.get("model.frozen")).lower() == "true"
    if is_frozen and not settings.get("model.motion_size"):
        return dict(FIXED_CLIP_SETTINGS)
    return {}


def describe_variant(config: Settings) -> str:
    """State that every configuration of CNN-Mamba is medvid's own design; see `ModelSpec.variant`."""
    return "medvid's own design of CNN-Mamba: the project of that name has published a diagram, but no network"


def list_encoder_candidates(temporal_settings: Settings, has_decoder: bool = False) -> tuple[CnnCandidate, ...]:
    """Return the candidates of a model on an image encoder, in order of preference.

    Args:
        temporal_settings: the settings of the model's temporal network, at its small size.
        has_decoder: whether the model supports sequence decoders and memory banks, as only CNN-Mamba does.
    """
    is_framewise_baseline = not temporal_settings["model.motion"]  # it has no temporal network
    if is_framewise_baseline:
        return _list_framewise_candidates(temporal_settings)

    fine_tuned = general.make_fine_tuned_candidate(temporal_settings)
    two_path = general.add_motion_path(fine_tuned)
    motion_only = general.make_motion_candidate(temporal_settings)
    phase_candidates = segments.list_phase_candidates(temporal_settings)
    specialised_candidates = phase_candidates
    if has_decoder:
        specialised_candidates = [
            *segments.list_decoder_candidates(phase_candidates, two_path, motion_only),
            *segments.list_instant_candidates(two_path, motion_only),
            *_mark_as_fallbacks(phase_candidates),
            *memory.list_memory_candidates(),
        ]
    return (
        *specialised_candidates,
        # A fine-tuned encoder and the motion network.
        general.switch_to_resnet50(two_path),
        two_path,
        # For a smaller budget: a frozen encoder and the motion network.
        *general.list_two_path_candidates(motion_only),
        # Without pretrained weights: the motion network alone.
        general.configure_for_whole_videos(motion_only),
        motion_only,
        general.configure_for_frames(motion_only),
        # An encoder without the motion network.
        *_mark_as_fallbacks(_list_encoder_only_candidates(temporal_settings)),
        # Forecasts of the next visit.
        general.configure_for_visits(two_path),
        general.configure_for_visits(motion_only),
    )


def _list_framewise_candidates(temporal_settings: Settings) -> tuple[CnnCandidate, ...]:
    """Return the candidates of the baseline that only pools its frames. None of them has the motion network."""
    return (
        *segments.list_phase_candidates(temporal_settings),
        *_list_encoder_only_candidates(temporal_settings),
        general.configure_for_visits(general.make_fine_tuned_candidate(temporal_settings)),
        general.configure_for_visits(general.make_scratch_encoder_candidate(temporal_settings)),
    )


def _list_encoder_only_candidates(temporal_settings: Settings) -> list[CnnCandidate]:
    """Return the general candidates without the motion network: fine-tuned, then frozen, then from random weights."""
    fine_tuned = general.make_fine_tuned_candidate(temporal_settings)
    return [
        general.switch_to_resnet50(fine_tuned),
        fine_tuned,
        *general.list_frozen_candidates(temporal_settings),
        general.make_scratch_encoder_candidate(temporal_settings),
    ]


def _mark_as_fallbacks(candidates: list[CnnCandidate]) -> list[CnnCandidate]:
    """Return copies that the planner keeps only if they match the user's settings better than the other candidates."""
    return [replace(candidate, is_fallback=True) for candidate in candidates]
