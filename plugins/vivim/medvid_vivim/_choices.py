"""What Vivim chooses from the data; see `Candidate.inspect`."""

from __future__ import annotations

from collections.abc import Iterator

from medvid_core.plan import Choice
from medvid_standard.planning import Outline, choose_temporal_stage
from medvid_standard.unet import choose_exposure

_OF_CLIPS, _CLIP_FRAMES = ("model.clip_statistics", "model.clip_maximum", "model.shuffle_frames"), 4
"""The settings that have no meaning for single frames, and the length of the clips that they get."""


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure, and whether a temporal stage follows the network."""
    yield from choose_exposure(outline)
    settings = outline.settings
    if not settings["model.encoder"]:
        return
    is_required = settings["model.causal"] or settings["model.temporal_stage"]
    if is_required or not any(settings[key] for key in _OF_CLIPS):
        yield from choose_temporal_stage(outline, is_required)
    elif not settings["clip.patch"]:
        frames = min(_CLIP_FRAMES, outline.data.length)
        yield Choice("motion", "your settings or weights are for a network that reads clips", {"clip.frames": frames})
