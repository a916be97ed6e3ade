"""The base class of metrics that measure the left ventricle at end diastole (ED) and end systole (ES).

A value that fails a plausibility check is *withheld*: it becomes NaN. Each check returns a *reason*, a text that says
what is wrong and is empty if nothing is.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.echo_views import shape_obstacle
from medvid.measuring.outlines import explain_area_mismatch
from medvid.measuring.reasons import Reason
from medvid.measuring.ventricle import (
    compute_volume_ml,
    find_left_ventricle_class,
)
from medvid_core.arrays import Floats
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.ed_es_frames import UNKNOWN_PHASE, select_ed_and_es
from medvid_standard.metrics.reason_codes import decode_reason
from medvid_standard.metrics.ventricle_outlines import ANNOTATION, PREDICTION, VentricleOutlines, measure_outlines

_MIN_UNTIMED_CLIP_FRAMES = 5
"""Fewer frames without timestamps are treated as stills that a person picked, and not as a clip."""


class VentricleMetric(Metric):
    """Base class of the errors of measurements that depend on the left ventricle and may be withheld.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the fields of `VentricleOutlines` as columns of this metric."""
        outlines = compute_cached(
            frames, ("ventricle", self.lv_label), lambda: measure_outlines(frames, self.outputs[0], self.lv_label)
        )
        return {f"{self.name}/{field}": torch.from_numpy(values) for field, values in outlines._asdict().items()}

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the mean error, in which a case without a predicted value counts as wrong by 100."""
        undefined_fraction = summary.get(f"{self.name}/undefined", 0.0)
        return (1 - undefined_fraction) * super().criterion(summary) + 100 * undefined_fraction


class EdEsFrames(NamedTuple):
    """The ED and ES frames of a case, and why they cannot be measured.

    Attributes:
        indices: the two frames; empty if the view is unsuitable or there are no two such frames.
        true_reason: why the annotated value is withheld; empty if it is not.
        predicted_reason: the same for the predicted value.
    """

    indices: list[int]
    true_reason: str
    predicted_reason: str


def find_ed_and_es(outlines: VentricleOutlines) -> EdEsFrames:
    """Select ED and ES, and check that they can be measured. The first check that fails gives the reason:

    1. The view is suitable.
    2. There are two such frames.
    3. Their annotated outlines can be measured.
    4. The annotated ventricle is oblong, as in an apical view.
    5. The clip contains a complete beat.
    6. Their predicted outlines can be measured. Only this check leaves the annotated value standing.
    """
    view_reason = decode_reason(outlines.clip_info.view_reason_code)
    if view_reason:
        return EdEsFrames(indices=[], true_reason=view_reason, predicted_reason=view_reason)

    true_volumes = np.array([compute_volume_ml(discs, discs) for discs in outlines.discs[:, ANNOTATION]])
    ed_and_es = select_ed_and_es(outlines.phase, true_volumes)
    if ed_and_es is None:
        return EdEsFrames(indices=[], true_reason=Reason.ONE_FRAME, predicted_reason=Reason.ONE_FRAME)

    indices = list(ed_and_es)
    true_reason = (
        _check_outlines(outlines, indices, ANNOTATION)
        or shape_obstacle(outlines.elongation[indices])
        or _check_complete_beat(outlines, true_volumes)
    )
    predicted_reason = _check_outlines(outlines, indices, PREDICTION)
    return EdEsFrames(indices, true_reason, predicted_reason=true_reason or predicted_reason)


def _check_outlines(outlines: VentricleOutlines, indices: list[int], source: int) -> str:
    """Return why the annotated or the predicted outlines at ED and ES cannot be measured; empty if they can."""
    ed_code, es_code = outlines.reason_codes[indices, source]
    return decode_reason(ed_code or es_code) or explain_area_mismatch(outlines.discs[indices, source])


def _check_complete_beat(outlines: VentricleOutlines, true_volumes: Floats) -> str:
    """Return why a fully annotated clip may not contain a complete beat. Frames that a person picked are trusted."""
    clip = outlines.clip_info
    has_named_phases = outlines.phase[0] != UNKNOWN_PHASE
    is_partly_annotated = len(true_volumes) < clip.num_frames or np.isnan(true_volumes).any()
    if has_named_phases or is_partly_annotated:
        return ""
    is_timed = not math.isnan(clip.duration_s)
    is_clip = clip.num_frames > 2 and (is_timed or clip.num_frames >= _MIN_UNTIMED_CLIP_FRAMES)
    if not is_clip:
        return ""
    return beat_obstacle(true_volumes, clip.duration_s if is_timed else None)
