"""The candidate networks of ``preset=auto`` for videos whose frames are labelled in segments.

A candidate's ``segments`` says which labels it is designed for:

- ``long``: phases, as in surgery. Frames are sampled too far apart to show motion, so only an image encoder reads them.
- ``short``: actions. A small motion network reads the frames, usually beside an image encoder.
- ``instants``: single frames, such as end systole. These networks are those for actions, made bidirectional.

Besides its settings, a candidate tells the planner what it costs and needs:

- ``sides``: the side lengths of the frames that it may use, in pixels;
- ``frames``: the length of a clip;
- ``cost``, ``encoder_cost``: CPU seconds per million pixels, for a training step and for a frozen encoder;
- ``memory``: gigabytes of activations per million pixels;
- ``least_steps``, ``least_patients``: the fewest training steps and patients with which it is chosen.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid.planning.authors import MIN_VALIDATION_PATIENTS
from medvid_cnn_mamba.candidates.base import (
    FRAME_TASK_ENCODERS,
    FROZEN_SETTINGS,
    SHORT_RUN_SETTINGS,
    SLOW_APPEARANCE_SETTINGS,
    CnnCandidate,
)
from medvid_cnn_mamba.candidates.general import configure_for_frames, make_scratch_candidate, switch_to_resnet50
from medvid_core.specs import Settings
from medvid_standard.pretrained import DINOV2_S


def list_phase_candidates(temporal_settings: Settings) -> list[CnnCandidate]:
    """Return candidates for long phases: temporal layers on the frozen features of widely spaced frames."""
    return [
        CnnCandidate(
            summary=f"{encoder.name}, frozen",
            settings={
                **temporal_settings,
                **FROZEN_SETTINGS,
                **encoder.size_settings,
                "model.motion": False,
                "model.linear_probe": False,
            },
            weights=encoder.weights.name,
            sides=encoder.sides,
            frames=128,
            cost=0.003,
            encoder_cost=encoder.cost,
            least_steps=300,
            max_encoder_fraction=0.65,
            segments="long",
        )
        for encoder in FRAME_TASK_ENCODERS
    ]


def list_decoder_candidates(
    phase_candidates: Sequence[CnnCandidate], two_path: CnnCandidate, motion_only: CnnCandidate
) -> list[CnnCandidate]:
    """Return candidates for phases, then for actions, that end in a sequence decoder.

    The decoder smooths the classes of the frames over a whole recording.

    Args:
        phase_candidates: the result of `list_phase_candidates`.
        two_path: a fine-tuned encoder with the motion network.
        motion_only: the motion network alone.
    """
    networks = [*_list_single_frame_candidates(phase_candidates), *_list_action_candidates(two_path, motion_only)]
    return [
        replace(
            network,
            summary=f"{network.summary}, then a decoder of whole recordings",
            settings={**network.settings, "model.decoder": True, "train.calibrate": False},
            tasks=("frame_classification",),
            inspect="medvid_cnn_mamba.choices:prepare_decoder",
        )
        for network in networks
    ]


def list_instant_candidates(two_path: CnnCandidate, motion_only: CnnCandidate) -> list[CnnCandidate]:
    """Return bidirectional candidates for instants. A turning point, such as end systole, shows only afterwards."""
    return [
        replace(
            network,
            summary=f"{network.summary}, reading clips in both directions",
            settings={**network.settings, "model.bidirectional": True, "train.calibrate": False},
            segments="instants",
        )
        for network in _list_action_candidates(two_path, motion_only)
    ]


def _list_single_frame_candidates(frozen_candidates: Sequence[CnnCandidate]) -> Iterator[CnnCandidate]:
    """Yield the networks that classify each frame independently, and leave temporal modelling to the decoder."""
    single_frame_settings = {**SHORT_RUN_SETTINGS, "model.width": 96, "model.layers": 0, "model.motion": False}
    trained_settings = {**single_frame_settings, "clip.per_case": 256}
    yield CnnCandidate(
        summary="DINOv2-S, fine-tuned on single frames",
        settings={**trained_settings, "optimizer.lr_scale": {"frames.encoder": 0.01}},
        weights=DINOV2_S.name,
        sides=(224,),
        frames=1,
        cost=13.0,
        least_steps=1000,
        least_patients=MIN_VALIDATION_PATIENTS,
        memory=1.7,
        segments="long",
    )
    for candidate in frozen_candidates:
        yield replace(
            candidate,
            summary=f"{candidate.summary}, with a linear probe of single frames",
            settings={**candidate.settings, **single_frame_settings},
            frames=32,
            least_steps=1,
        )
    untrained = make_scratch_candidate({**trained_settings, "model.encoder": "test_resnet"}, cost=0.75)
    yield replace(untrained, frames=1, segments="long")


def _list_action_candidates(two_path: CnnCandidate, motion_only: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield candidates for short actions, which use both the appearance and the motion in a clip."""
    yield replace(switch_to_resnet50(two_path), segments="short")
    yield replace(two_path, segments="short")
    motion = replace(configure_for_frames(motion_only), segments="short")
    motion_settings = {key: value for key, value in motion.settings.items() if key != "model.encoder"}
    for encoder in FRAME_TASK_ENCODERS:
        yield replace(
            motion,
            summary=f"{encoder.name}, frozen, and a network for motion",
            settings={**motion_settings, **encoder.size_settings, **SLOW_APPEARANCE_SETTINGS, "model.frozen": True},
            weights=encoder.weights.name,
            sides=encoder.sides,
            encoder_cost=encoder.cost,
            trained_side=motion_settings["model.motion_size"],
            max_encoder_fraction=0.5,
            min_passes=10,
        )
    yield motion
