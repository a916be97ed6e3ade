"""Measure the annotated and the predicted outline of the left ventricle in single frames, by the method of discs.

Only frames that may be end diastole (ED) or end systole (ES) are measured. The steps of a metric can pass on only
numbers, so the reason why something cannot be measured travels as a code (`encode_reason`); 0 means no reason.

Axes of arrays:

- ``source``: the annotation, then the prediction.
- ``disc``: the diameters of the 20 discs, then the length of the long axis.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from medvid.evaluation.gather import compute_cached
from medvid.measuring.beat import get_duration_s
from medvid.measuring.echo_views import get_view, view_obstacle
from medvid.measuring.outlines import measure_outline
from medvid.measuring.reasons import Reason
from medvid.measuring.surroundings import find_frame_surroundings
from medvid.measuring.ventricle import (
    NUM_DISCS,
    Surroundings,
    measure_elongation,
)
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.metrics import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.ed_es_frames import label_cardiac_phases, list_possible_ed_es_frames
from medvid_standard.metrics.reason_codes import encode_reason
from medvid_standard.metrics.ultrasound_geometry import find_scored_sector, has_assumed_spacing

# Indices on the axis ``source``.
ANNOTATION = 0
PREDICTION = 1
NUM_SOURCES = 2


class ClipInfo(NamedTuple):
    """The facts about a whole video that decide whether it can be measured.

    Attributes:
        view_reason_code: why its view is unsuitable.
        num_frames: its length.
        duration_s: its duration; NaN if unknown.
    """

    view_reason_code: float
    num_frames: float
    duration_s: float


class VentricleOutlines(NamedTuple):
    """The measurements of T frames. A metric passes each field on as its column ``<metric>/<field>``.

    Attributes:
        discs: [T,source,disc]; NaN in frames that are not measured.
        reason_codes: why an outline cannot be measured, [T,source].
        elongation: how oblong the annotated ventricle is, [T]; NaN if the view is known.
        phase: the codes of `label_cardiac_phases`, [T].
        is_in_mm: 1 if the discs are in mm, 0 if they are in pixels, [T].
        clip: the fields of `ClipInfo`, repeated for every frame, [T,3].
    """

    discs: Floats
    reason_codes: Floats
    elongation: Floats
    phase: Floats
    is_in_mm: Floats
    clip: Floats

    @classmethod
    def from_columns(cls, columns: Mapping[str, Floats]) -> VentricleOutlines:
        """Pick the fields out of the columns of a metric."""
        columns_by_field = {name.rpartition("/")[2]: column for name, column in columns.items()}
        return cls(*(columns_by_field[field] for field in cls._fields))

    @property
    def clip_info(self) -> ClipInfo:
        """The facts about the whole video."""
        return ClipInfo(*self.clip[0])


def measure_outlines(frames: ScoredFrames, output: OutputSpec, lv_label: int) -> VentricleOutlines:
    """Measure the ventricle, the class ``lv_label``, in the frames that may be ED or ES."""
    phases = label_cardiac_phases(frames)
    num_frames = len(frames.mask)
    pixel_size = find_pixel_size(frames)
    discs = np.full((num_frames, NUM_SOURCES, NUM_DISCS + 1), math.nan)
    reason_codes = np.zeros((num_frames, NUM_SOURCES))
    elongations = np.full(num_frames, math.nan)
    for index in list_possible_ed_es_frames(phases):
        for source, (label_map, surroundings) in enumerate(describe_true_and_predicted(frames, index, output)):
            ventricle = label_map == lv_label
            discs[index, source], reason = measure_outline(ventricle, pixel_size, surroundings)
            if not reason and not has_assumed_spacing(ventricle, frames):
                reason = Reason.REGIONS  # the ventricle lies in an ultrasound region of another scale
            reason_codes[index, source] = encode_reason(reason)
        is_view_unknown = frames.case and not get_view(frames.case)
        if is_view_unknown:
            elongations[index] = measure_elongation(frames.mask_array[index] == lv_label, pixel_size)
    return VentricleOutlines(
        discs=discs,
        reason_codes=reason_codes,
        elongation=elongations,
        phase=phases,
        is_in_mm=np.full(num_frames, float(frames.spacing is not None)),
        clip=np.tile(np.array(_describe_clip(frames.case), np.float64), (num_frames, 1)),
    )


def _describe_clip(case: Case | None) -> ClipInfo:
    if not case:
        return ClipInfo(view_reason_code=0, num_frames=0, duration_s=0)
    view_reason_code = encode_reason(view_obstacle(case))
    return ClipInfo(view_reason_code, num_frames=case.frames, duration_s=get_duration_s(case) or math.nan)


def find_pixel_size(frames: ScoredFrames) -> tuple[float, float]:
    """Return the height and the width of a pixel of these arrays: in mm if known, and else in proportion."""
    if frames.spacing:
        return frames.spacing
    height, width = frames.mask_array.shape[1:]
    window = frames.window or Box(0, 0, height, width)
    pixel_aspect_ratio = frames.case.shown_aspect if frames.case else 1
    return window.height / height, window.width / width * pixel_aspect_ratio


def describe_true_and_predicted(
    frames: ScoredFrames, index: int, output: OutputSpec
) -> list[tuple[Array, Surroundings]]:
    """Return a frame's annotated and predicted label map [H,W], each with what surrounds the ventricle; cached."""
    return compute_cached(frames, ("surroundings", index), lambda: _describe_true_and_predicted(frames, index, output))


def _describe_true_and_predicted(
    frames: ScoredFrames, index: int, output: OutputSpec
) -> list[tuple[Array, Surroundings]]:
    annotated = frames.mask_array[index]
    predicted = frames.predicted_array[index] * (annotated != UNLABELLED)
    sector = compute_cached(frames, "sector", lambda: find_scored_sector(frames))
    pixel_height, pixel_width = find_pixel_size(frames)
    return [
        (label_map, find_frame_surroundings(label_map, output, sector, pixel_width / pixel_height))
        for label_map in (annotated, predicted)
    ]
