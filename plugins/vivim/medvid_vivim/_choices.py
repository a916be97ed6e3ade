"""What Vivim chooses from the data; see `Candidate.inspect`."""

from __future__ import annotations

from collections.abc import Iterator

from medvid_core.plan import Choice
from medvid_standard.planning import Outline, choose_temporal_stage
from medvid_standard.unet import choose_exposure


def choose_settings(outline: Outline) -> Iterator[Choice]:
    """Choose the exposure, and whether a temporal stage follows the network."""
    yield from choose_exposure(outline)
    if outline.settings["model.encoder"]:
        yield from choose_temporal_stage(outline, is_required=outline.settings["model.causal"])
