"""What Vivim chooses from the data; see `Candidate.inspect`."""

from __future__ import annotations

from collections.abc import Iterator

from medvid_core.plan import Choice
from medvid_standard.planning import Outline, choose_temporal_stage
from medvid_standard.unet import choose_exposure

_OF_CLIPS, _CLIP_FRAMES = ("model.clip_statistics", "model.clip_maximum", "model.shuffle_frames"), 4
"""The settings that have no meaning for single frames, and the length of the clips that they get."""


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure, and whether the Mamba layers lie in a temporal stage or before the decoder."""
    yield from choose_exposure(outline)
    settings = outline.settings
    if not settings["model.encoder"]:
        return
    is_required = settings["model.causal"] or settings["model.temporal_stage"]
    reads_clips = not is_required and any(settings[key] for key in _OF_CLIPS)
    stage = [] if reads_clips else list(choose_temporal_stage(outline, is_required))
    yield from stage
    if settings["clip.patch"]:  # these candidates have their own clips and layers
        return
    if reads_clips:
        frames = min(_CLIP_FRAMES, outline.data.length)
        yield Choice("motion", "your settings or weights are for a network that reads clips", {"clip.frames": frames})
    if stage:
        reason = "Mamba scans only in the temporal stage: within a frame, it would gain less than more steps do"
        yield Choice("layers", reason, {"model.mamba_depths": (0, 0, 0, 0)})
    else:
        depths = (1, 1, 1, 1) if settings["model.coarsest"] == 32 else (0, 0, 1, 1)
        yield Choice("layers", "Mamba scans the encoder's features, before the decoder", {"model.mamba_depths": depths})
