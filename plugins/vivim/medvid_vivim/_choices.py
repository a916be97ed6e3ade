"""What Vivim chooses from the data; see `Candidate.inspect`."""

from __future__ import annotations

from collections.abc import Iterator

from medvid_core.plan import Choice
from medvid_standard.planning import Outline, has_dense_masks
from medvid_standard.unet import choose_exposure

_ALIKE = 0.9
"""If two masks of a video have at least this Dice, their order tells the network nothing."""


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure, and let the network learn from a clip only what also holds for clips without masks."""
    data, settings = outline.data, outline.settings
    yield from choose_exposure(outline)
    if not settings["model.encoder"] or settings["clip.frames"] == 1:
        return
    stillness = data.detail.stillness if data.detail else None
    if round(data.labelled) <= 2 and stillness is not None and stillness < _ALIKE:
        reason = (
            f"training shuffles the frames of a clip: a video has only {data.labelled:.2g} masks, with a Dice of "
            f"{stillness:.2f} between them, so the network could guess a mask from its frame's position"
        )
        yield Choice("order", reason, {"model.shuffle_frames": True})
    if has_dense_masks(data) and not settings["clip.patch"]:
        reason = (
            "each frame also gets the mean and spread of its clip's features, since "
            f"{data.labelled:.0f} of a video's {data.mean_length:.0f} frames have a mask"
        )
        yield Choice("motion", reason, {"model.clip_statistics": True})
