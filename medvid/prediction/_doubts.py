"""Hand the estimates for the frames of a video to ``frames.csv``."""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from typing import Any

from medvid_core.inference._blocks import Quality


def tabulate_quality(quality: Quality | None, names: Sequence[str]) -> dict[str, list[Any]]:
    """Return the cells of each column, given the names of the classes but the background; nothing without estimates."""
    if quality is None or not quality.classes:
        return {}
    estimates = dict(zip(names, quality.classes, strict=False))
    columns: dict[str, list[Any]] = {
        f"estimated_dice/{name}": ["" if math.isnan(dice) else dice for dice in each.dice]
        for name, each in estimates.items()
    }
    doubts = zip(*(each.doubts for each in estimates.values()), strict=True)
    columns["doubt"] = [_join_doubts(list(estimates), each) for each in doubts]
    columns["stretch"] = [bisect.bisect(quality.classes[0].cuts, frame) for frame in range(len(columns["doubt"]))]
    return columns


def _join_doubts(names: Sequence[str], doubts: Sequence[str]) -> str:
    """Return the doubts about one frame. They name their classes, unless all classes have the same."""
    if len(set(doubts)) == 1:
        return doubts[0]
    return "; ".join(f"{name}: {doubt}" for name, doubt in zip(names, doubts, strict=True) if doubt)
