"""The candidate networks of ``preset=auto`` for anomaly detection without frame labels.

They are not trained. A *memory bank* stores the features of normal videos, and a frame's anomaly score is its distance
to the nearest of them. Costs are in CPU seconds per million pixels, and ``sides`` are frame sizes in pixels.
"""

from collections.abc import Iterator
from dataclasses import replace

from medvid_cnn_mamba.candidates.base import FIXED_CLIP_SETTINGS, FRAME_TASK_ENCODERS, MEMORY_BANK, CnnCandidate
from medvid_cnn_mamba.config import NO_ENCODER
from medvid_core.specs import Settings

MEMORY_SETTINGS: Settings = {"loss.name": "normal-only", "train.max_steps": 0, **FIXED_CLIP_SETTINGS}


def list_memory_candidates() -> Iterator[CnnCandidate]:
    """Yield memory banks for anomalies without frame labels. The last needs no weights: it uses only motion."""
    settings = {"model.anomaly": "memory", **MEMORY_SETTINGS, "evaluate.frames_alone": 0}
    motion = CnnCandidate(
        summary="a memory of normal motion",
        settings={**settings, "model.encoder": NO_ENCODER, "model.motion_size": 64},
        tasks=("anomaly",),
        sides=(112,),
        frames=32,
        cost=0.3,
        encoder_cost=0.05,
        least_steps=1,
        max_encoder_fraction=0.65,
        segments=MEMORY_BANK,
        selected_by=("model.anomaly",),
        schedule="medvid_cnn_mamba.schedules:MemorySchedule",
        inspect="medvid_cnn_mamba.choices:prepare_memory",
    )
    for encoder in FRAME_TASK_ENCODERS:
        yield replace(
            motion,
            summary=f"a memory of normal motion and appearance ({encoder.name})",
            settings={**settings, **encoder.size_settings, "model.frozen": True},
            weights=encoder.weights.name,
            sides=encoder.sides[:1],
            encoder_cost=0.4 * encoder.cost,  # only its first layers run
        )
    yield motion
