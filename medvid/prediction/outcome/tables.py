"""Turn a `Prediction` into the rows of CSV files. For a model with the mask class ``lv``, they have columns such as:

    prediction.csv    case_id   frames   frames/lv   pixels/lv   largest_area_mm2/lv   …   cautions
                      a4c       60       60          5210.4      2931.5                …

    frames.csv        case_id   frame   time_s   area_mm2/lv   estimated_dice/lv   doubt   stretch
                      a4c       0       0.0      2931.5        0.91                        0

``frames/lv`` counts the frames that show the class, and ``pixels/lv`` is its mean size in those. ``doubt`` says why a
frame's mask is unreliable. ``stretch`` numbers the temporal segments between cuts, such as changes of the zoom.
"""

import bisect
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.measuring.mask_quality import Quality
from medvid.prediction.frame_table import iterate_frame_rows
from medvid_core.data.cases import Case
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.metrics.base import Floats
from medvid_core.tasks import list_non_mask_outputs

if TYPE_CHECKING:
    from medvid.prediction.outcome import Prediction


def make_video_row(prediction: Prediction) -> dict[str, Any]:
    """Return the video's row of ``prediction.csv``. The columns are added in their order in the file."""
    row: dict[str, Any] = {"case_id": prediction.case.case_id, "frames": prediction.case.frames}

    # The masks, and what was measured.
    row |= _summarise_masks(prediction)
    row |= prediction.measurements
    if caveats := prediction.caveats:
        row["caveats"] = " ".join(caveats)
    if prediction.findings:
        row["findings"] = " ".join(prediction.findings)

    # The other outputs.
    if prediction.scored:
        row |= make_case_columns(prediction.scored, list_non_mask_outputs(prediction.outputs))
    for name, reason in prediction.withheld.items():
        row[f"withheld/{name}"] = reason
    for timeline in prediction.timelines:
        row |= timeline.alarm_columns | timeline.totals
    for name, forecast in prediction.forecasts.items():
        row[f"days_ahead/{name}"] = round(forecast.days_ahead, 3)
    for decision in prediction.decisions:
        row |= decision.columns

    # The test-time normalisation, and the warnings.
    if prediction.adaptation and prediction.adaptation.steps:
        row["adapted"] = prediction.adaptation.summary
    if prediction.cautions:
        row["cautions"] = " ".join(prediction.cautions)
    return row


def _summarise_masks(prediction: Prediction) -> dict[str, Any]:
    """Return the video's columns on the masks: their estimated quality, and each class's frames and areas."""
    columns: dict[str, Any] = {}
    if prediction.quality:
        columns |= prediction.quality.columns
        if prediction.quality.classes:
            columns["doubtful_frames"] = len(prediction.doubtful_frames)
    for name, pixel_counts in prediction._get_pixel_counts().items():
        visible_counts = pixel_counts[pixel_counts > 0]
        columns[f"frames/{name}"] = len(visible_counts)
        columns[f"pixels/{name}"] = round(float(visible_counts.mean()), 1) if len(visible_counts) else 0
    for column, areas in _tabulate_areas(prediction).items():
        columns[f"largest_{column}"] = float(areas.max())
        columns[f"smallest_{column}"] = float(areas.min())
    return columns


def make_frame_rows(prediction: Prediction) -> list[dict[str, Any]]:
    """Return the rows of ``frames.csv``: the outputs other than masks, and then the areas and quality of the masks."""
    rows = list(iterate_frame_rows(prediction.scored, prediction.outputs)) if prediction.scored else []
    areas = _tabulate_areas(prediction)
    if not areas:
        return rows
    if not rows:  # masks are the only output per frame
        rows = [_identify_frame(prediction.case, frame) for frame in range(prediction.case.frames)]
    mask_columns = {name: area.tolist() for name, area in areas.items()}
    mask_columns |= _tabulate_quality(prediction.quality, class_names=list(prediction.areas))
    return [row | {name: cells[frame] for name, cells in mask_columns.items()} for frame, row in enumerate(rows)]


def _identify_frame(case: Case, frame: int) -> dict[str, Any]:
    """Return the first columns of a frame's row: the case, the frame index and, if it is known, the time."""
    row: dict[str, Any] = {"case_id": case.case_id, "frame": frame}
    if case.is_timed:
        time_s = case.times_s[frame] if len(case.times_s) else frame / (case.fps or np.nan)
        row["time_s"] = round(time_s, 6)
    return row


def _tabulate_areas(prediction: Prediction) -> dict[str, Floats]:
    """Return the areas [T] by column name, such as ``area_mm2/<class>``."""
    unit = prediction.area_unit.replace("²", "2")
    return {f"area_{unit}/{name}": area.round(4) for name, area in prediction.areas.items()}


def _tabulate_quality(quality: Quality | None, class_names: Sequence[str]) -> dict[str, list[Any]]:
    """Return the quality columns of ``frames.csv``, given the foreground class names; empty without estimates."""
    if quality is None or not quality.classes:
        return {}
    estimates = dict(zip(class_names, quality.classes, strict=False))
    columns: dict[str, list[Any]] = {
        f"estimated_dice/{name}": ["" if math.isnan(dice) else dice for dice in estimate.dice]
        for name, estimate in estimates.items()
    }
    warnings_by_frame = zip(*(estimate.doubts for estimate in estimates.values()), strict=True)
    columns["doubt"] = [_join_frame_warnings(list(estimates), warnings) for warnings in warnings_by_frame]
    # ``stretch`` is the index of the frame's temporal segment, which is the number of cuts up to that frame.
    columns["stretch"] = [bisect.bisect(quality.classes[0].cuts, frame) for frame in range(len(columns["doubt"]))]
    return columns


def _join_frame_warnings(names: Sequence[str], warnings: Sequence[str]) -> str:
    """Join the per-class warnings for one frame. Each is prefixed with its class, unless all classes have the same."""
    if len(set(warnings)) == 1:
        return warnings[0]
    return "; ".join(f"{name}: {warning}" for name, warning in zip(names, warnings, strict=True) if warning)
