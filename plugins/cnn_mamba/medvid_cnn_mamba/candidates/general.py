"""The candidate networks of ``preset=auto`` that are not designed for one kind of labels.

A network has up to two *paths*: an image encoder for the appearance of each frame, and a small motion network. The
argument ``temporal_settings`` sizes the temporal network after them, as in ``{"model.width": 96, "model.layers": 2}``.

Besides its settings, a candidate tells the planner what it costs and needs:

- ``sides``: the side lengths of the frames that it may use, in pixels;
- ``frames``, ``span_s``: the length of a clip, in frames and in seconds;
- ``cost``, ``encoder_cost``: CPU seconds per million pixels, for a training step and for a frozen encoder;
- ``memory``: gigabytes of activations per million pixels;
- ``least_steps``, ``least_patients``: the fewest training steps and patients with which it is chosen;
- ``tasks``: the tasks that it suits; empty for all.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from medvid.planning.authors import FEW_PATIENTS
from medvid_cnn_mamba.candidates.base import (
    CLIP_TASK_ENCODERS,
    FROZEN_SETTINGS,
    SHORT_RUN_SETTINGS,
    SLOW_APPEARANCE_SETTINGS,
    CnnCandidate,
    FrozenEncoder,
)
from medvid_cnn_mamba.config import NO_ENCODER
from medvid_core.specs import Settings
from medvid_standard.pretrained import RESNET18, RESNET50

_CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")

_MOTION_SETTINGS: Settings = {**SHORT_RUN_SETTINGS, "optimizer.lr": 3e-3, "model.motion": True, "model.width": 64}

_MIN_STEPS_BY_MOTION_SIDE = {96: 5000, 64: 500}
"""For each input size of the motion network, the number of training steps that the budget must allow."""

_PROBE_STRIDES = (4, 12)
"""A linear probe beside the motion network reads only every n-th frame."""


# A trained encoder


def make_fine_tuned_candidate(temporal_settings: Settings) -> CnnCandidate:
    """Return a pretrained ResNet-18 that is trained together with the temporal network."""
    return CnnCandidate(
        summary="ResNet-18, fine-tuned",
        settings={
            **temporal_settings,
            **SHORT_RUN_SETTINGS,
            "optimizer.lr_scale": {"frames.encoder": 0.2},
            "train.calibrate": True,
        },
        weights=RESNET18.name,
        sides=(112, 160, 224),
        frames=16,
        cost=4.6,
        least_steps=800,
        least_patients=FEW_PATIENTS,
        memory=0.65,
    )


def switch_to_resnet50(fine_tuned: CnnCandidate) -> CnnCandidate:
    """Return the same network on ResNet-50, for a GPU and many patients."""
    return replace(
        fine_tuned,
        summary=fine_tuned.summary.replace("ResNet-18", "ResNet-50"),
        weights=RESNET50.name,
        sides=(160, 224),
        cost=11.0,
        memory=1.9,
        least_steps=2 * fine_tuned.least_steps,
        least_patients=4 * FEW_PATIENTS,
        needs_gpu=True,
    )


def add_motion_path(fine_tuned: CnnCandidate) -> CnnCandidate:
    """Return the fine-tuned network with a motion network beside its encoder."""
    return replace(
        fine_tuned,
        summary="ResNet-18, fine-tuned, and a network for motion",
        settings={**fine_tuned.settings, "model.motion_size": 96},
        span_s=1.0,
    )


def make_scratch_candidate(settings: Settings, cost: float) -> CnnCandidate:
    """Return a small network that is trained from random weights. ``cost`` is its cost per million pixels."""
    return CnnCandidate(
        summary="a small network, from random weights",
        settings={**settings, **SHORT_RUN_SETTINGS, "train.calibrate": True},
        sides=(64, 96, 112),
        frames=16,
        cost=cost,
        least_steps=300,
    )


def make_scratch_encoder_candidate(settings: Settings) -> CnnCandidate:
    """Return a network on timm's tiny ``test_resnet``, trained from random weights."""
    return make_scratch_candidate({"model.encoder": "test_resnet", **settings}, cost=0.75)


# A frozen encoder


def list_frozen_candidates(temporal_settings: Settings) -> list[CnnCandidate]:
    """Return candidates on a frozen encoder: linear probes for video labels, then temporal layers for frame labels."""
    frozen_candidates = [
        CnnCandidate(
            summary=f"{encoder.name}, frozen",
            settings={**temporal_settings, **FROZEN_SETTINGS},
            weights=encoder.weights.name,
            sides=encoder.sides,
            frames=16,
            cost=0.03,
            encoder_cost=encoder.cost,
            least_steps=300,
        )
        for encoder in CLIP_TASK_ENCODERS
    ]
    probe_candidates = [
        replace(
            candidate,
            summary=f"{candidate.summary}, with a linear probe alone",
            settings={**candidate.settings, "model.motion": False, "train.max_steps": 0},
            tasks=_CLIP_TASKS,
            frames=8,
            least_steps=1,
        )
        for candidate in frozen_candidates
    ]
    return [*probe_candidates, *frozen_candidates]


# The motion network, alone or beside a frozen encoder


def make_motion_candidate(temporal_settings: Settings) -> CnnCandidate:
    """Return the motion network alone, without an image encoder."""
    return CnnCandidate(
        summary="a network for motion, from random weights",
        settings={
            **temporal_settings,
            **_MOTION_SETTINGS,
            "model.encoder": NO_ENCODER,
            "model.motion_size": 64,
            "train.calibrate": True,
        },
        tasks=_CLIP_TASKS,
        sides=(64,),
        frames=12,
        span_s=1.0,
        cost=0.31,
        least_steps=300,
        memory=0.1,
    )


def list_two_path_candidates(motion_only: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield the motion network paired with each frozen encoder, the best pair first."""
    for encoder in CLIP_TASK_ENCODERS:
        for motion_side in _MIN_STEPS_BY_MOTION_SIDE:
            two_path = _add_frozen_encoder(motion_only, encoder, motion_side)
            with_probe = _override(two_path, {"model.linear_probe": True})
            # For the label of a short video:
            for stride in _PROBE_STRIDES:
                probe_summary = f"a linear probe of {encoder.name} on every {stride}th frame"
                yield replace(
                    with_probe,
                    summary=f"{probe_summary}, and {_describe_motion(motion_side)}",
                    settings={**with_probe.settings, "model.probe_stride": stride},
                    encoder_stride=stride,
                )
            # For a label of each frame:
            yield configure_for_frames(_override(two_path, SLOW_APPEARANCE_SETTINGS))
            # For the label of a long video:
            yield configure_for_whole_videos(_override(with_probe, SLOW_APPEARANCE_SETTINGS))


def _add_frozen_encoder(motion_only: CnnCandidate, encoder: FrozenEncoder, side: int) -> CnnCandidate:
    """Return the motion network, at an input size of ``side`` pixels, with a frozen encoder beside it."""
    motion_settings = {
        key: value for key, value in motion_only.settings.items() if key not in ("model.encoder", "train.calibrate")
    }
    return replace(
        motion_only,
        summary=f"{encoder.name}, frozen, and {_describe_motion(side)}",
        settings={**motion_settings, "model.frozen": True, "model.motion_size": side},
        weights=encoder.weights.name,
        sides=encoder.sides,
        encoder_cost=encoder.cost,
        trained_side=side,
        inspect="medvid_cnn_mamba.choices:choose_validation",
        least_steps=_MIN_STEPS_BY_MOTION_SIDE[side],
        max_encoder_fraction=0.35,  # the motion network needs the rest of the budget
        min_passes=10,
        min_windows=4,  # with fewer windows, the motion network alone is more accurate
    )


def _describe_motion(side: int) -> str:
    return f"a network for motion at {side} pixels"


# Copies of a candidate for other labels


def configure_for_frames(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for frame labels. Its clips are long enough to show what came before an event."""
    return replace(base, tasks=(), frames=32)  # an empty `tasks` lifts the restriction to video labels


def configure_for_whole_videos(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for long videos. Their frames are sampled far apart, so appearance matters more than flow."""
    return replace(
        base,
        summary=f"{base.summary}, over whole videos, with attention to the frames that matter",
        settings={**base.settings, "model.pooling": "attention", "model.frame_gain": 2.0},
        frames=256,
        span_s=math.inf,
        least_steps=base.least_steps // 3,
    )


def configure_for_visits(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate that forecasts a value at the next visit.

    It needs no minimum number of patients, because its forecast is used only as far as it proves useful.
    """
    return replace(
        base,
        summary=f"{base.summary}, reading each visit beside the earlier values",
        settings={**base.settings, "model.history": True, "train.calibrate": False},
        tasks=("regression",),
        frames=128,
        least_patients=0,
    )


def _override(base: CnnCandidate, settings: Settings) -> CnnCandidate:
    """Return a copy of a candidate with some settings added or replaced."""
    return replace(base, settings={**base.settings, **settings})
