"""Say why the answers of a trained model may be wrong."""

from collections.abc import Mapping
from typing import Any

from medvid.audience import for_commands
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark

SYNTHETIC = "The model was trained on synthetic clips: expect it to fail on real ones."

NO_HEALTHY_FRAMES = (
    "No training frame is without a lesion, so false alarms on healthy tissue are neither learnt nor measured. Add "
    "healthy videos, which need no drawing: in a manifest, write none in their column mask; otherwise, put them into "
    "a folder called healthy directly inside the folder of the data, and pack any shards again."
)

_DEPENDS_ON_POSITION = (
    "The model's answer for a frame changes when its window is shifted, so many frames may be wrong, whatever the "
    "score on labelled ones."
)
POSITION_CAUTION = (
    f"{_DEPENDS_ON_POSITION} Train it again with clip.balance_positions=true clip.sampling=random, or clip.frames=1."
)


def answers_for(pooling: Mapping[str, Any]) -> str:
    """Say what gets an answer under a pooling; a calibration holds for one such kind of answer."""
    if not pooling:
        return "single videos"
    views = pooling["views"]
    only = f" of the views {', '.join(sorted(views)).casefold()}" if views else ""
    return f"studies pooled by {pooling['pool']}{only}"


def list_model_remarks(info: ModelInfo, answers: str = "", *, decides: bool = True) -> list[Remark]:
    """Return why any answer of a model may be wrong.

    Args:
        info: the model's description.
        answers: what gets an answer, unless the pooling says it.
        decides: whether the model's thresholds and alarms are used.
    """
    cautions = []
    if info.depends_on_position:
        cautions.append(for_commands(POSITION_CAUTION, _DEPENDS_ON_POSITION))
    if info.synthetic:
        cautions.append(SYNTHETIC)
    if decides:
        now = answers or answers_for(info.pooling)
        others = dict.fromkeys(fit.answers for fit in info.calibration if fit.thresholds and fit.answers != now)
        cautions += [f"The thresholds were chosen for {then}: for {now}, they may not hold." for then in others]
    remarks = [Remark("caution", text, of_model=True) for text in cautions]
    if decides and info.lesions.get("had_empty_frames") == 0:  # this speaks against no single mask
        remarks.append(Remark("note", NO_HEALTHY_FRAMES, of_model=True))
    return remarks


def list_model_cautions(info: ModelInfo, answers: str = "") -> tuple[str, ...]:
    """Return the texts of `list_model_remarks`."""
    return tuple(remark.text for remark in list_model_remarks(info, answers))
