"""The configurations of ``probe`` and ``segmenter`` that the planner chooses from for ``preset=auto``.

`Candidate` explains the fields. This module does not import torch.
"""

from dataclasses import replace

from medvid.planning.authors import FEW_PATIENTS
from medvid_core.specs import Candidate
from medvid_standard.pretrained import DINOV2_S

_DINOV2 = DINOV2_S.name


def _at_full_and_half_size(candidate: Candidate) -> tuple[Candidate, Candidate]:
    """Return a candidate at DINOv2's own size and at half of it: its frames must be multiples of 14 pixels."""
    return replace(candidate, sides=(224,)), replace(candidate, sides=(112,), summary=f"{candidate.summary}, half size")


_LORA_PROBE = Candidate(
    summary="DINOv2-S with low-rank adapters and temporal convolutions",
    settings={"model.tuning": "lora", "model.head": "tcn", "model.width": 64, "train.calibrate": True},
    weights=_DINOV2,
    sides=(224,),
    cost=10.0,
    memory=1.5,
    least_steps=800,
    least_patients=FEW_PATIENTS,
)
_TEMPORAL_PROBE = Candidate(
    summary="DINOv2-S, frozen, with a linear probe and temporal convolutions",
    settings={"model.tuning": "frozen", "model.head": "tcn", "model.width": 64, "model.linear_probe": True},
    weights=_DINOV2,
    frames=16,
    cost=0.01,
    encoder_cost=4.4,
    least_steps=300,
    least_patients=FEW_PATIENTS,
)
_LINEAR_PROBE = Candidate(
    summary="DINOv2-S, frozen, with a linear probe alone",
    settings={"model.tuning": "frozen", "model.head": "linear", "model.linear_probe": True, "train.max_steps": 0},
    weights=_DINOV2,
    tasks=("classification", "multilabel", "ordinal", "regression"),
    cost=0.01,
    encoder_cost=4.4,
    least_steps=1,
)

PROBE_CANDIDATES = (
    _LORA_PROBE,
    *_at_full_and_half_size(_TEMPORAL_PROBE),
    *_at_full_and_half_size(_LINEAR_PROBE),
    # For labels of frames, where every frame is an example, there is no minimum number of patients.
    *_at_full_and_half_size(replace(_TEMPORAL_PROBE, least_patients=0)),
    Candidate(
        summary="a small VideoMAE, from random weights",
        settings={
            "model.encoder": "videomae-mini",
            "model.tuning": "full",
            "model.head": "tcn",
            "model.grid": 8,
            "model.width": 32,
            "clip.frames": 8,
            "train.calibrate": True,
        },
        sides=(64,),
        cost=0.85,
        least_steps=300,
    ),
)

SEGMENTER_CANDIDATES = (
    Candidate(
        summary="DINOv2-S with low-rank adapters",
        settings={"model.tuning": "lora", "optimizer.lr": 1e-3},
        weights=_DINOV2,
        sides=(224,),
        frames=2,
        cost=10.0,
        memory=1.5,
        least_steps=1000,
    ),
    *_at_full_and_half_size(
        Candidate(
            summary="DINOv2-S, frozen",
            settings={"model.tuning": "frozen"},
            weights=_DINOV2,
            frames=2,
            cost=0.42,
            encoder_cost=4.4,
            least_steps=300,
        )
    ),
    Candidate(
        summary="a small VideoMAE, from random weights",
        settings={"model.encoder": "videomae-mini", "model.tuning": "full", "model.window": 2, "clip.frames": 2},
        sides=(128,),
        frames=2,
        cost=1.2,
    ),
)
