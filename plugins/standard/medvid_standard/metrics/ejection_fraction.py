"""The ejection fraction computed from masks of the left ventricle, by two formulas.

For each case, the volumes at end diastole and end systole, in annotation and prediction, are measured in the same way
(`medvid.measuring.ventricle`), in ml:

- summation of discs (modified Simpson's rule; Lang et al., JASE 2015; Folland et al., Circulation 1979): V = π/4 · L/20
  · Σ a_i b_i over 20 discs; a and b are their diameters in two views at right angles, L is the longer of the two long
  axes. A single view stands for both: V = π/4 · L/20 · Σ a_i²;
- area and length (Dodge et al., American Heart Journal 1960): V = 8 A B / (3 π L), A and B the areas of the two views,
  L the shorter axis; for one view, V = 8 A² / (3 π L).

End diastole and end systole are the annotated frames named by the data (metadata ``ed_frame`` and ``es_frame``), else
those with the largest and smallest annotated ventricle. The prediction is measured in the same two frames. EF is in
percent, 100 (EDV - ESV) / EDV. EF needs no pixel spacing if pixels are square; volumes and the biplane value do.

Annotation and prediction both pass the plausibility checks of `medvid.measuring.gate`. A value that fails them is
*withheld*: it is NaN, and the column ``withheld/<metric>`` gives the reason. In arrays, the axis ``side`` has the
annotation at index 0 and the prediction at index 1.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring import gate
from medvid.measuring.beat import (
    beat_obstacle,
    explain_area_mismatch,
    get_annotated_ed_es_frames,
    get_duration_s,
    measure_outline,
)
from medvid.measuring.reasons import SWAPPED, WITHHELD, Reason
from medvid.measuring.shapes import keep_largest_component
from medvid.measuring.surroundings import Sector, find_frame_surroundings, find_sector
from medvid.measuring.ventricle import (
    NUM_DISCS,
    Surroundings,
    compute_volume_ml,
    find_left_ventricle_class,
    measure_elongation,
)
from medvid.media.sizes import frame_size
from medvid.statistics.agreement import compute_agreement, list_pairs
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED, Case, is_same_scale
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec

QUANTITIES = ("", "edv", "esv")
"""The ejection fraction itself, and the volumes."""

_BIPLANE_VIEWS = ["a2c", "a4c"]
# The cardiac phase of a frame; 0 is neither end diastole nor end systole.
_UNKNOWN = -1
_ED = 1
_ES = 2
_MIN_UNTIMED_CLIP_FRAMES = 5
"""Fewer frames without timestamps are treated as stills that a person picked, and not as a clip."""
_REASONS: tuple[str, ...] = ("", *Reason)
"""Why a value is withheld. A metric's steps pass on only numbers, so a reason is coded by its index here; 0 is none."""


class VentricleMetric(Metric):
    """Base class of the errors of measurements that depend on the left ventricle and may be withheld.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the discs [T,2,DISCS+1] and reason codes [T,2] of both sides, and the other inputs of the checks."""
        measurements = compute_cached(frames, ("ventricle", self.lv_label), lambda: self._outline_frames(frames))
        return {f"{self.name}/{part}": torch.from_numpy(values) for part, values in measurements.items()}

    def _outline_frames(self, frames: ScoredFrames) -> dict[str, Floats]:
        phases = label_cardiac_phases(frames)
        case = frames.case
        num_frames = len(frames.mask)
        window = frames.window or Box(0, 0, *frames.mask.shape[1:])
        zoom = (window.height / frames.mask.shape[1], window.width / frames.mask.shape[2])
        pixel = find_pixel_size(frames)
        discs = np.full((num_frames, 2, NUM_DISCS + 1), math.nan)
        faults = np.zeros((num_frames, 2))
        elongations = np.full(num_frames, math.nan)
        for index in np.flatnonzero(phases).tolist():
            for side, (classes, surroundings) in enumerate(describe_true_and_predicted(frames, index, self.outputs[0])):
                mask = classes == self.lv_label
                discs[index, side], fault = measure_outline(mask, pixel, surroundings)
                if case and case.regions and not fault:
                    # Ultrasound regions can differ in scale: the ventricle must lie in one with the assumed spacing.
                    region_spacing = case.spacing_at(np.argwhere(keep_largest_component(mask)) * zoom + window[:2])
                    has_assumed_scale = (
                        region_spacing
                        and frames.spacing
                        and is_same_scale((region_spacing[0] * zoom[0], region_spacing[1] * zoom[1]), frames.spacing)
                    )
                    fault = "" if has_assumed_scale else Reason.REGIONS
                faults[index, side] = _REASONS.index(fault)
            if case and not gate.get_view(case):
                elongations[index] = measure_elongation(frames.mask_array[index] == self.lv_label, pixel)
        # The reason code of the view, the number of frames and the duration in seconds.
        clip = (
            [_REASONS.index(gate.view_obstacle(case)), case.frames, get_duration_s(case) or math.nan]
            if case
            else [0] * 3
        )
        return {
            "discs": discs,
            "faults": faults,
            "elongation": elongations,
            "phase": phases,
            "mm": np.full(num_frames, float(frames.spacing is not None)),
            "clip": np.tile(np.array(clip, np.float64), (num_frames, 1)),
        }

    def find_ed_and_es(self, values: Mapping[str, Floats]) -> tuple[list[int], list[str]]:
        """Return the indices of end diastole and end systole, and why annotation and prediction are withheld.

        There are no indices if the view is unsuitable or there are no two such frames. An empty reason means none.
        """
        columns = {name.rpartition("/")[2]: column for name, column in values.items()}
        view_code, num_frames, seconds = columns["clip"][0]
        true_volumes = np.array([compute_volume_ml(discs[0], discs[0]) for discs in columns["discs"]])
        ends = list(select_ed_and_es(columns["phase"], true_volumes) or ())
        if view_code or not ends:
            return [], [_REASONS[int(view_code)] or Reason.ONE_FRAME] * 2
        true_reason, predicted_reason = (
            _REASONS[int(ed_code or es_code)] or explain_area_mismatch(columns["discs"][ends, side])
            for side, (ed_code, es_code) in enumerate(columns["faults"][ends].T)
        )
        true_reason = true_reason or gate.shape_obstacle(columns["elongation"][ends])
        # A person chose the frames if only some are annotated. If all are, nothing guarantees a complete beat.
        is_hand_picked = (
            columns["phase"][0] != _UNKNOWN or len(true_volumes) < num_frames or np.isnan(true_volumes).any()
        )
        is_clip = num_frames > 2 and not (math.isnan(seconds) and num_frames < _MIN_UNTIMED_CLIP_FRAMES)
        if not true_reason and not is_hand_picked and is_clip:
            true_reason = beat_obstacle(true_volumes, None if math.isnan(seconds) else seconds)
        return ends, [true_reason, true_reason or predicted_reason]

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the mean error, in which a case without a predicted value counts as wrong by 100."""
        undefined_fraction = summary.get(f"{self.name}/undefined", 0.0)
        return (1 - undefined_fraction) * super().criterion(summary) + 100 * undefined_fraction


class EjectionFraction(VentricleMetric):
    """Absolute error of the EF by summation of discs, in percentage points.

    Columns of a case: the error, ``true`` and ``predicted``, also for ``edv`` and ``esv`` (ml); with the prefix
    ``biplane/``, the same for the two views of a study together, in the row of its first case. Over cases: mean
    absolute error, ``bias`` (mean of predicted - true), ``lower`` and ``upper`` limits of agreement (bias ∓ 1.96 SD,
    n - 1), ``rmse``, ``correlation`` (Pearson's), ``slope`` of predicted on true, for each of these; ``undefined``:
    fraction of the cases with a true but no predicted EF, because the ventricle is missing or the value is withheld.
    """

    def compute_volume_ml(self, first_view: Floats, second_view: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        return compute_volume_ml(first_view, second_view)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the columns of a case, and arrays for `across`.

        These are ``discs`` (end diastole and end systole, [2,2,DISCS+1]); ``reasons`` (annotation and prediction, each
        for EF and volumes, [2,2]); ``elongation`` [2], which is NaN if the view is known; and ``swapped``, only if the
        named frames were exchanged.
        """
        if not values:
            return {}
        columns = {name.rpartition("/")[2]: column for name, column in values.items()}
        ends, (true_reason, predicted_reason) = self.find_ed_and_es(values)
        if not ends:
            return self._make_columns_with_reasons([gate.withhold_function(true_reason)] * 2)
        in_mm = bool(columns["mm"][0])
        discs = columns["discs"][ends]
        true, predicted = self._compute_ef_and_volumes(discs, discs, in_mm)
        obstacle = true_reason or true.ef.reason
        if obstacle:
            true = predicted = gate.withhold_function(obstacle)
        elif predicted_reason:
            predicted = gate.withhold_function(predicted_reason)
            discs[:, 1] = math.nan
        row = self._make_columns_with_reasons([true, predicted])
        if in_mm and not obstacle:
            row[f"{self.name}/discs"] = discs
        if columns["phase"][ends[0]] == _ES and not obstacle:
            row[f"{self.name}/swapped"] = np.array(ends, np.float64)
        row[f"{self.name}/elongation"] = columns["elongation"][ends]
        return row

    def _compute_ef_and_volumes(
        self, first_view: Floats, second_view: Floats, in_mm: bool
    ) -> list[gate.VentricularFunction]:
        """Return EF and volumes of both sides from two views' discs [2,2,DISCS+1]; a single view is given twice."""
        volumes = [
            [self.compute_volume_ml(first_view[phase, side], second_view[phase, side]) for phase in range(2)]
            for side in range(2)
        ]
        return [gate.validate_volumes(edv, esv, in_mm) for edv, esv in volumes]

    def _make_columns_with_reasons(self, results: Sequence[gate.VentricularFunction]) -> dict[str, float | Floats]:
        codes = [[_REASONS.index(measurement.reason) for measurement in result[:2]] for result in results]
        reasons = np.array(codes, np.float64)
        return {**self._make_columns("", results), f"{self.name}/reasons": reasons}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Record what was withheld, and add the biplane columns if a study has one two- and one four-chamber view.

        A short-axis slice can be oblong: if most ventricles of unknown views are round, none of them is measured.
        """
        elongation_column = f"{self.name}/elongation"
        unknown_views = [row for row in rows if elongation_column in row and not np.isnan(row[elongation_column]).any()]
        oblong_views = [row for row in unknown_views if not gate.shape_obstacle(row[elongation_column])]
        if 2 * len(oblong_views) < len(unknown_views):
            for row in oblong_views:
                row |= self._make_columns_with_reasons([gate.withhold_function(Reason.MOSTLY_ROUND)] * 2)
        for row in rows:
            explanation = _format_reasons(row.get(f"{self.name}/reasons", np.zeros((2, 2))))
            if explanation:
                row[WITHHELD + self.name] = explanation
            if f"{self.name}/swapped" in row:
                row[SWAPPED + self.name] = "ed_frame and es_frame"
        biplane_results = dict(self._measure_biplane(rows, cases))
        if not biplane_results:
            return
        for index, row in enumerate(rows):
            if self.name in row:
                row |= self._make_columns("biplane", biplane_results.get(index, [gate.withhold_function("")] * 2))

    def _measure_biplane(
        self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]
    ) -> Iterator[tuple[int, list[gate.VentricularFunction]]]:
        """Yield the index of a study's first row, with the biplane values of annotation and prediction."""
        studies: dict[tuple[str, str], list[int]] = {}
        for index, (row, case) in enumerate(zip(rows, cases, strict=True)):
            if case.study_id and gate.get_view(case) in _BIPLANE_VIEWS and f"{self.name}/discs" in row:
                studies.setdefault((case.group_id, case.study_id), []).append(index)
        for pair in studies.values():
            if sorted(gate.get_view(cases[index]) for index in pair) == _BIPLANE_VIEWS:
                first_view, second_view = (rows[index][f"{self.name}/discs"] for index in pair)
                yield pair[0], self._compute_ef_and_volumes(first_view, second_view, True)

    def _make_columns(self, views: str, results: Sequence[gate.VentricularFunction]) -> dict[str, float]:
        """Return the columns of a case from what is measured in annotation and prediction."""
        columns = {}
        for quantity, true_measurement, predicted_measurement in zip(QUANTITIES, *results, strict=True):
            true = true_measurement.value
            predicted = predicted_measurement.value
            column = _join_column_name(self.name, views, quantity)
            columns[column] = abs(float(predicted - true))
            columns |= {f"{column}/true": float(true), f"{column}/predicted": float(predicted)}
        return columns

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the agreement over all cases."""
        summary: dict[str, float] = {}
        for views, quantity in itertools.product(("", "biplane"), QUANTITIES):
            column = _join_column_name(self.name, views, quantity)
            if not views or any(f"{column}/true" in row for row in rows):
                summary |= compute_agreement(column, list_pairs(column, rows))
        return summary


class AreaLengthEjectionFraction(EjectionFraction):
    """Absolute error of the EF by the area-length method, in percentage points."""

    def compute_volume_ml(self, first_view: Floats, second_view: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        areas = [discs[:NUM_DISCS].sum() * discs[NUM_DISCS] / NUM_DISCS for discs in (first_view, second_view)]
        return (
            float(8 * areas[0] * areas[1] / (3 * math.pi * min(first_view[NUM_DISCS], second_view[NUM_DISCS]))) / 1000
        )


class CamusEjectionFraction(EjectionFraction):
    """Error of the EF as CAMUS computes it, about 8 points lower: both phases get the longest of all long axes.

    If the data state an ejection fraction, the column ``stated`` has it.
    """

    def _compute_ef_and_volumes(
        self, first_view: Floats, second_view: Floats, in_mm: bool
    ) -> list[gate.VentricularFunction]:
        views = np.array([first_view, second_view])
        views[..., NUM_DISCS] = views[..., NUM_DISCS].max((0, 1))
        return super()._compute_ef_and_volumes(views[0], views[1], in_mm)

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the stated values."""
        super().across(rows, cases)
        for row, case in zip(rows, cases, strict=True):
            stated = case.targets.get("ejection_fraction")
            if self.name in row and isinstance(stated, float):
                row[f"{self.name}/stated"] = stated


def find_pixel_size(frames: ScoredFrames) -> tuple[float, float]:
    """Return the height and the width of a pixel of these arrays: in mm if known, and else in proportion."""
    height, width = frames.mask_array.shape[1:]
    window = frames.window or Box(0, 0, height, width)
    aspect = frames.case.shown_aspect if frames.case else 1
    return frames.spacing or (window.height / height, window.width / width * aspect)


def describe_true_and_predicted(
    frames: ScoredFrames, index: int, output: OutputSpec
) -> list[tuple[Array, Surroundings]]:
    """Return the classes [H,W] of a frame with their surroundings, in annotation and prediction."""
    return compute_cached(frames, ("surroundings", index), lambda: _describe_true_and_predicted(frames, index, output))


def _describe_true_and_predicted(
    frames: ScoredFrames, index: int, output: OutputSpec
) -> list[tuple[Array, Surroundings]]:
    annotated = frames.mask_array[index]
    predicted = frames.predicted_array[index] * (annotated != UNLABELLED)
    sector = compute_cached(frames, "sector", lambda: _find_sector(frames))
    height, width = find_pixel_size(frames)
    return [
        (classes, find_frame_surroundings(classes, output, sector, width / height))
        for classes in (annotated, predicted)
    ]


def _find_sector(frames: ScoredFrames) -> Sector | None:
    """Return the sector, if these arrays show the whole frames of a video."""
    case = frames.case
    if case is None or "video" not in case.streams or gate.view_obstacle(case):
        return None
    is_whole = frames.window in (None, Box(0, 0, *frame_size(case)))
    return find_sector(case, frames.mask_array.shape[1:]) if is_whole else None


def _format_reasons(reasons: Floats) -> str:
    """Return what was withheld and why, given the reasons [annotation and prediction, EF and volumes]."""
    for column, quantity in enumerate(("EF", "volumes")):
        for side, side_name in enumerate(("true", "predicted")):
            if reasons[side, column]:
                return f"{side_name} {quantity}: {_REASONS[int(reasons[side, column])]}"
    return ""


def _join_column_name(*parts: str) -> str:
    """Join the non-empty components of a column's name with slashes."""
    return "/".join(part for part in parts if part)


def label_cardiac_phases(frames: ScoredFrames) -> Floats:
    """Return each frame's phase [T]: `_ED`, `_ES` or 0; all `_UNKNOWN` unless the data name and annotate both."""
    case = frames.case
    named = get_annotated_ed_es_frames(case) if case else ()
    if case is None or not named or not all(map(case.is_labelled, named)):
        return np.full(len(frames.mask), float(_UNKNOWN))
    return np.array([{named[0]: _ED, named[1]: _ES}.get(index, 0) for index in frames.indices], np.float64)


def select_ed_and_es(phases: Floats, true_volumes: Floats) -> tuple[int, int] | None:
    """Return the indices of end diastole and end systole, by phase [T], else by volume [T]; None if unknown.

    Of two named frames, end diastole is the one with the larger annotated ventricle: tables mix them up.
    """
    if not (phases == _UNKNOWN).any():
        ed = np.flatnonzero(phases == _ED)
        es = np.flatnonzero(phases == _ES)
        if not len(ed) or not len(es):
            return None
        first = int(ed[0])
        second = int(es[0])
        return (second, first) if true_volumes[second] > true_volumes[first] else (first, second)
    if (~np.isnan(true_volumes)).sum() < 2:
        return None
    return int(np.nanargmax(true_volumes)), int(np.nanargmin(true_volumes))
