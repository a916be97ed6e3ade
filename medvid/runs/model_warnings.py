"""Warnings that apply to every prediction of a trained model. A `Remark` of the kind "caution" is a warning."""

from collections.abc import Mapping
from typing import Any

from medvid.audience import for_commands
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark

SYNTHETIC_WARNING = "The model was trained on synthetic clips: expect it to fail on real ones."

NO_HEALTHY_FRAMES = (
    "No training frame is without a lesion, so the model has not seen healthy tissue, and its false alarms there are "
    "not measured. Add healthy videos, which need no annotation: in a manifest, write none in their column mask; "
    "otherwise, put them into "
    "a folder called healthy directly inside the folder of the data, and pack any shards again."
)

_DEPENDS_ON_POSITION = (
    "The model's prediction for a frame changes when its window is shifted, so many frames may be wrong, whatever "
    "the score on labelled ones."
)
POSITION_WARNING = (
    f"{_DEPENDS_ON_POSITION} Train it again with clip.balance_positions=true clip.sampling=random, or clip.frames=1."
)


def describe_prediction_unit(pooling: Mapping[str, Any]) -> str:
    """Describe the unit of prediction: single videos, or pooled studies. A calibration holds for only one unit."""
    if not pooling:
        return "single videos"
    views = pooling["views"]
    views_clause = f" of the views {', '.join(sorted(views)).casefold()}" if views else ""
    return f"studies pooled by {pooling['pool']}{views_clause}"


def list_model_remarks(info: ModelInfo, prediction_unit: str = "", *, uses_thresholds: bool = True) -> list[Remark]:
    """Return the reasons why any prediction of a model may be wrong.

    Args:
        info: the model's description.
        prediction_unit: what is predicted, as from `describe_prediction_unit`. By default, the model's pooling
            determines it.
        uses_thresholds: whether the model's thresholds and alarms are used.
    """
    texts = []
    if info.depends_on_position:
        texts.append(for_commands(POSITION_WARNING, _DEPENDS_ON_POSITION))
    if info.synthetic:
        texts.append(SYNTHETIC_WARNING)
    if uses_thresholds:
        current_unit = prediction_unit or describe_prediction_unit(info.pooling)
        other_units = dict.fromkeys(
            fit.answers for fit in info.calibration if fit.thresholds and fit.answers != current_unit
        )
        texts += [
            f"The thresholds were chosen for {unit}: for {current_unit}, they may not hold." for unit in other_units
        ]
    remarks = [Remark("caution", text, of_model=True) for text in texts]
    if uses_thresholds and info.lesions.get("had_empty_frames") == 0:  # only a note: no single mask is affected
        remarks.append(Remark("note", NO_HEALTHY_FRAMES, of_model=True))
    return remarks


def list_model_warnings(info: ModelInfo, prediction_unit: str = "") -> tuple[str, ...]:
    """Return the texts of `list_model_remarks`."""
    return tuple(remark.text for remark in list_model_remarks(info, prediction_unit))
