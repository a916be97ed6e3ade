"""Whether a network of masks gets a temporal stage, and how much of the budget goes into training it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from medvid_core.plan import Choice
from medvid_core.specs import Settings
from medvid_standard.layers._temporal_stage import CLIP_FRAMES, LEAST_FRAMES
from medvid_standard.planning._outline import Outline

_STEP_S = 0.05
"""The seconds in which a core trains the stage for one step. More cores hardly help."""

_STEPS_SHARE, _LEAST_STEPS, _MOST_STEPS = 0.07, 300, 1500
_CLIPS_SHARE, _LEAST_CLIPS, _MOST_CLIPS = 0.035, 6, 96


def choose_temporal_stage(outline: Outline, is_required: bool = False) -> Iterator[Choice]:
    """Train on single frames and add ``model.temporal_stage``, if the videos and the user's settings allow that.

    Networks for thin structures keep their clips: the stage learns from masks that are too coarse to show these.
    """
    data, settings = outline.data, outline.settings
    is_free = not outline.fixed & {"clip.frames", "model.temporal_stage"} and settings["clip.blend"] == "mean"
    suits_data = data.even and data.length >= LEAST_FRAMES and not settings.get("model.full_resolution")
    if is_required or settings["model.temporal_stage"] or (is_free and suits_data):
        reason = "the network learns from single frames, and a temporal stage then follows each video frame by frame"
        yield Choice("motion", reason, {"model.temporal_stage": True, "clip.frames": 1})


class StageBudget(NamedTuple):
    """The values of ``train.temporal_steps`` and ``train.temporal_clips``, and the seconds that they take."""

    steps: int
    clips: int
    seconds: float


def budget_stage(fixed: Settings, budget_s: float, frame_s: float, slowness: float) -> StageBudget:
    """Return the training of the temporal stage; all zero if there is no stage.

    Args:
        fixed: the settings that are already chosen.
        budget_s: the seconds for the whole run.
        frame_s: the seconds to read a frame, and to segment it in both views.
        slowness: see `Machine`.
    """
    if not fixed.get("model.temporal_stage"):
        return StageBudget(0, 0, 0.0)

    def get_count(key: str, otherwise: int) -> int:
        return count if isinstance(count := fixed.get(key), int) else otherwise

    step_s, clip_s = _STEP_S * slowness, CLIP_FRAMES * frame_s
    steps = min(_MOST_STEPS, max(_LEAST_STEPS, int(_STEPS_SHARE * budget_s / step_s)))
    steps = get_count("train.temporal_steps", min(steps, get_count("train.max_steps", steps)))
    clips = get_count(
        "train.temporal_clips", min(_MOST_CLIPS, max(_LEAST_CLIPS, int(_CLIPS_SHARE * budget_s / clip_s)))
    )
    return StageBudget(steps, clips, steps * step_s + min(steps, clips) * clip_s)
