"""Metrics of the ejection fraction (EF) that is computed from masks of the left ventricle.

EF = 100 (EDV - ESV) / EDV, in percent, from the volumes at end diastole (ED) and end systole (ES). The annotated and
the predicted masks are measured in the same way (`medvid.measuring.ventricle`), and in the same two frames. EF needs no
pixel spacing if pixels are square; volumes and the biplane value do.

| step | what it does |
| --- | --- |
| `per_frame` | cuts each outline of the ventricle into 20 discs |
| `per_case` | selects ED and ES (`select_ed_and_es`), and computes the volumes and the EF |
| `across` | pairs the two- and the four-chamber view of a study for the biplane values |
| `summarise` | computes the agreement over all cases |

A value that fails the plausibility checks of `medvid.measuring` is *withheld*: it is NaN, and the column
``withheld/<metric>`` gives the reason. A *reason* is a text, which is empty if nothing is wrong.

Axes of arrays:

- ``source``: the annotation (the true value), then the prediction.
- ``phase``: ED, then ES.
- ``disc``: the 20 diameters, then the length of the long axis.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.beat import get_annotated_ed_es_frames, get_duration_s
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.echo_views import get_view, shape_obstacle, view_obstacle
from medvid.measuring.outlines import explain_area_mismatch, measure_outline
from medvid.measuring.readings import VentricularFunction, validate_volumes, withhold_function
from medvid.measuring.reasons import SWAPPED_PREFIX, WITHHELD_PREFIX, Reason
from medvid.measuring.surroundings import find_frame_surroundings
from medvid.measuring.ventricle import (
    NUM_DISCS,
    Surroundings,
    compute_volume_ml,
    find_left_ventricle_class,
    measure_elongation,
)
from medvid.statistics.agreement import compute_agreement, list_pairs
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.reason_codes import decode_reason, encode_reason
from medvid_standard.metrics.ultrasound_geometry import find_scored_sector, has_assumed_spacing

QUANTITIES = ("", "edv", "esv")
"""The column suffixes of the ejection fraction (none), the end-diastolic volume and the end-systolic volume."""

# Indices on the axis ``source``.
_ANNOTATION = 0
_PREDICTION = 1
_NUM_SOURCES = 2

_BIPLANE_VIEWS = ["a2c", "a4c"]

# The cardiac phase of a frame.
_UNKNOWN = -1  # the data name no ED and ES frames
_OTHER_PHASE = 0
_ED = 1
_ES = 2

_MIN_UNTIMED_CLIP_FRAMES = 5
"""Fewer frames without timestamps are treated as stills that a person picked, and not as a clip."""


class EdEsFrames(NamedTuple):
    """The end-diastolic and end-systolic frames of a case, and why they cannot be measured.

    Attributes:
        indices: the two frames; empty if the view is unsuitable or there are no two such frames.
        true_reason: why the annotated value is withheld; empty if it is not.
        predicted_reason: the same for the predicted value.
    """

    indices: list[int]
    true_reason: str
    predicted_reason: str


class _ClipInfo(NamedTuple):
    """The facts about a whole video that decide whether it can be measured.

    Attributes:
        view_reason_code: why its view is unsuitable; 0 if it is suitable.
        num_frames: its length.
        duration_s: its duration; NaN if unknown.
    """

    view_reason_code: float
    num_frames: float
    duration_s: float


class _TrueAndPredicted(NamedTuple):
    """The EF and the volumes of the annotation and of the prediction."""

    true: VentricularFunction
    predicted: VentricularFunction


class VentricleMetric(Metric):
    """Base class of the errors of measurements that depend on the left ventricle and may be withheld.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the arrays of `_measure_frames` as columns of this metric."""
        measurements = compute_cached(frames, ("ventricle", self.lv_label), lambda: self._measure_frames(frames))
        return {f"{self.name}/{key}": torch.from_numpy(values) for key, values in measurements.items()}

    def _measure_frames(self, frames: ScoredFrames) -> dict[str, Floats]:
        """Measure the ventricle in the frames that may be end diastole or end systole.

        Returns:
            ``discs`` [T,source,disc]: NaN for the other frames.
            ``reason_codes`` [T,source]: why an outline cannot be measured.
            ``elongation`` [T]: of the annotated ventricle; measured only if the view is unknown.
            ``phase`` [T]: see `label_cardiac_phases`.
            ``is_in_mm`` [T]: 1 if the discs are in mm, 0 if they are in pixels.
            ``clip`` [T,3]: the fields of `_ClipInfo`, repeated for every frame.
        """
        phases = label_cardiac_phases(frames)
        num_frames = len(frames.mask)
        pixel_size = find_pixel_size(frames)
        discs = np.full((num_frames, _NUM_SOURCES, NUM_DISCS + 1), math.nan)
        reason_codes = np.zeros((num_frames, _NUM_SOURCES))
        elongations = np.full(num_frames, math.nan)
        for index in np.flatnonzero(phases != _OTHER_PHASE).tolist():
            label_maps = describe_true_and_predicted(frames, index, self.outputs[0])
            for source, (label_map, surroundings) in enumerate(label_maps):
                ventricle = label_map == self.lv_label
                discs[index, source], reason = measure_outline(ventricle, pixel_size, surroundings)
                if not reason and not has_assumed_spacing(ventricle, frames):
                    reason = Reason.REGIONS  # the ventricle lies in an ultrasound region of another scale
                reason_codes[index, source] = encode_reason(reason)
            is_view_unknown = frames.case and not get_view(frames.case)
            if is_view_unknown:
                elongations[index] = measure_elongation(frames.mask_array[index] == self.lv_label, pixel_size)
        return {
            "discs": discs,
            "reason_codes": reason_codes,
            "elongation": elongations,
            "phase": phases,
            "is_in_mm": np.full(num_frames, float(frames.spacing is not None)),
            "clip": np.tile(np.array(_describe_clip(frames.case), np.float64), (num_frames, 1)),
        }

    def find_ed_and_es(self, values: Mapping[str, Floats]) -> EdEsFrames:
        """Select end diastole and end systole from the columns of `per_frame`, and check that they can be measured."""
        columns = _strip_metric_name(values)
        view_reason = decode_reason(_ClipInfo(*columns["clip"][0]).view_reason_code)
        true_volumes = np.array([compute_volume_ml(discs, discs) for discs in columns["discs"][:, _ANNOTATION]])
        indices = list(select_ed_and_es(columns["phase"], true_volumes) or ())
        if view_reason or not indices:
            reason = view_reason or Reason.ONE_FRAME
            return EdEsFrames([], true_reason=reason, predicted_reason=reason)

        true_reason = (
            _check_outlines(columns, indices, _ANNOTATION)
            or shape_obstacle(columns["elongation"][indices])
            or _check_complete_beat(columns, true_volumes)
        )
        predicted_reason = _check_outlines(columns, indices, _PREDICTION)
        return EdEsFrames(indices, true_reason, predicted_reason=true_reason or predicted_reason)

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the mean error, in which a case without a predicted value counts as wrong by 100."""
        undefined_fraction = summary.get(f"{self.name}/undefined", 0.0)
        return (1 - undefined_fraction) * super().criterion(summary) + 100 * undefined_fraction


class EjectionFraction(VentricleMetric):
    """Absolute error of the EF by summation of discs, in percentage points.

    This is the modified Simpson's rule (Lang et al., JASE 2015; Folland et al., Circulation 1979):
    V = π/4 · L/20 · Σ a_i b_i. Here a and b are the diameters of the discs in two views at right angles, and L is the
    longer of the two long axes. A single view stands for both.

    Columns of a case:

    - The error, ``true`` and ``predicted``; the same under ``edv/`` and ``esv/`` for the volumes, in ml.
    - Under ``biplane/``, all of these for the two views of a study together, in the row of its first case.

    Over all cases, for the EF and for each volume:

    - The mean absolute error, ``rmse``, Pearson's ``correlation``, and the ``slope`` of predicted on true.
    - ``bias`` (mean of predicted - true), and the ``lower`` and ``upper`` limits of agreement (bias ∓ 1.96 SD, n - 1).
    - ``undefined``: the fraction of the cases with a true but no predicted value, because the ventricle is missing or
      the value is withheld.
    """

    def compute_volume_ml(self, first_view: Floats, second_view: Floats) -> float:
        """Return the volume from the discs [disc] of two views in mm; without a unit if measured in pixels."""
        return compute_volume_ml(first_view, second_view)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the columns of a case, and these arrays for `across`.

        - ``discs`` [phase,source,disc]: only if they are in mm, and the annotation can be measured.
        - ``reasons`` [source,2]: the reason codes of the EF and of the volumes.
        - ``elongation`` [phase]: NaN if the view is known.
        - ``swapped`` [phase]: the two frames, only if the data name them in the wrong order.
        """
        if not values:
            return {}
        columns = _strip_metric_name(values)
        ed_es = self.find_ed_and_es(values)
        if not ed_es.indices:
            return self._make_columns_with_reasons(_withhold_both(ed_es.true_reason))

        is_in_mm = bool(columns["is_in_mm"][0])
        discs = columns["discs"][ed_es.indices]
        results = self._compute_ef_and_volumes(discs, discs, is_in_mm)
        elongation_column = {f"{self.name}/elongation": columns["elongation"][ed_es.indices]}
        true_reason = ed_es.true_reason or results.true.ef.reason
        if true_reason:
            return {**self._make_columns_with_reasons(_withhold_both(true_reason)), **elongation_column}

        if ed_es.predicted_reason:
            results = results._replace(predicted=withhold_function(ed_es.predicted_reason))
            discs[:, _PREDICTION] = math.nan
        row = self._make_columns_with_reasons(results)
        if is_in_mm:
            row[f"{self.name}/discs"] = discs
        are_phases_swapped = columns["phase"][ed_es.indices[0]] == _ES
        if are_phases_swapped:
            row[f"{self.name}/swapped"] = np.array(ed_es.indices, np.float64)
        return {**row, **elongation_column}

    def _compute_ef_and_volumes(self, first_view: Floats, second_view: Floats, in_mm: bool) -> _TrueAndPredicted:
        """Return the true and the predicted EF and volumes, from two views [phase,source,disc] or one given twice."""

        def measure(source: int) -> VentricularFunction:
            edv, esv = map(self.compute_volume_ml, first_view[:, source], second_view[:, source], strict=True)
            return validate_volumes(edv, esv, in_mm)

        return _TrueAndPredicted(true=measure(_ANNOTATION), predicted=measure(_PREDICTION))

    def _make_columns_with_reasons(self, results: _TrueAndPredicted) -> dict[str, float | Floats]:
        """Return the single-view columns of the true and the predicted result, and their reason codes [source,2]."""
        codes = [[encode_reason(result.ef.reason), encode_reason(result.edv.reason)] for result in results]
        return {**self._make_columns("", results), f"{self.name}/reasons": np.array(codes, np.float64)}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete the rows, in place, with what can be decided only from all cases together."""
        self._withhold_if_mostly_short_axis(rows)
        self._add_explanations(rows)
        self._add_biplane_columns(rows, cases)

    def _withhold_if_mostly_short_axis(self, rows: Sequence[dict[str, Any]]) -> None:
        """Withhold every case of unknown view if most of them have a round ventricle.

        The data set is then probably of short-axis views, in which a few ventricles look oblong by chance.
        """
        column = f"{self.name}/elongation"
        unknown_view_rows = [row for row in rows if column in row and not np.isnan(row[column]).any()]
        oblong_rows = [row for row in unknown_view_rows if not shape_obstacle(row[column])]
        are_mostly_round = 2 * len(oblong_rows) < len(unknown_view_rows)
        if are_mostly_round:
            for row in oblong_rows:
                row |= self._make_columns_with_reasons(_withhold_both(Reason.MOSTLY_ROUND))

    def _add_explanations(self, rows: Sequence[dict[str, Any]]) -> None:
        """Add text columns that say why a value was withheld, and that two named frames were swapped."""
        for row in rows:
            explanation = _format_reasons(row.get(f"{self.name}/reasons", np.zeros((_NUM_SOURCES, 2))))
            if explanation:
                row[WITHHELD_PREFIX + self.name] = explanation
            if f"{self.name}/swapped" in row:
                row[SWAPPED_PREFIX + self.name] = "ed_frame and es_frame"

    def _add_biplane_columns(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the biplane columns if any study has one two- and one four-chamber view; they are NaN in other rows."""
        results_by_row = dict(self._measure_biplane(rows, cases))
        if not results_by_row:
            return
        nan_results = _withhold_both(reason="")
        for index, row in enumerate(rows):
            if self.name in row:
                row |= self._make_columns("biplane", results_by_row.get(index, nan_results))

    def _measure_biplane(
        self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]
    ) -> Iterator[tuple[int, _TrueAndPredicted]]:
        """Yield the index of a study's first row, with the biplane values of annotation and prediction."""
        row_indices_by_study: dict[tuple[str, str], list[int]] = {}
        for index, (row, case) in enumerate(zip(rows, cases, strict=True)):
            is_biplane_view = case.study_id and get_view(case) in _BIPLANE_VIEWS
            if is_biplane_view and f"{self.name}/discs" in row:
                row_indices_by_study.setdefault((case.group_id, case.study_id), []).append(index)
        for row_indices in row_indices_by_study.values():
            views = sorted(get_view(cases[index]) for index in row_indices)
            if views == _BIPLANE_VIEWS:
                first_view, second_view = (rows[index][f"{self.name}/discs"] for index in row_indices)
                yield row_indices[0], self._compute_ef_and_volumes(first_view, second_view, in_mm=True)

    def _make_columns(self, views: str, results: _TrueAndPredicted) -> dict[str, float]:
        """Return the columns of the true and the predicted result; ``views`` is ``biplane``, or empty for one view."""
        columns = {}
        for quantity, true_measurement, predicted_measurement in zip(
            QUANTITIES, results.true, results.predicted, strict=True
        ):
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
            is_single_view = not views  # reported even if no case has a value
            if is_single_view or any(f"{column}/true" in row for row in rows):
                summary |= compute_agreement(column, list_pairs(column, rows))
        return summary


class AreaLengthEjectionFraction(EjectionFraction):
    """Absolute error of the EF by the area-length method, in percentage points.

    V = 8 A B / (3 π L) (Dodge et al., American Heart Journal 1960). A and B are the areas in two views, and L is the
    shorter of the two long axes. A single view stands for both.
    """

    def compute_volume_ml(self, first_view: Floats, second_view: Floats) -> float:
        """Return the volume from the discs [disc] of two views in mm; without a unit if measured in pixels."""
        areas = [discs[:NUM_DISCS].sum() * discs[NUM_DISCS] / NUM_DISCS for discs in (first_view, second_view)]
        shorter_long_axis = min(first_view[NUM_DISCS], second_view[NUM_DISCS])
        volume_mm3 = float(8 * areas[0] * areas[1] / (3 * math.pi * shorter_long_axis))
        return volume_mm3 / 1000


class CamusEjectionFraction(EjectionFraction):
    """Error of the EF as CAMUS computes it, about 8 points lower: both phases get the longest of all long axes.

    If the data state an ejection fraction, the column ``stated`` has it.
    """

    def _compute_ef_and_volumes(self, first_view: Floats, second_view: Floats, in_mm: bool) -> _TrueAndPredicted:
        views = np.array([first_view, second_view])  # [view,phase,source,disc]
        long_axes = views[..., NUM_DISCS]
        views[..., NUM_DISCS] = long_axes.max(axis=(0, 1))
        return super()._compute_ef_and_volumes(views[0], views[1], in_mm)

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the stated values."""
        super().across(rows, cases)
        for row, case in zip(rows, cases, strict=True):
            stated = case.targets.get("ejection_fraction")
            if self.name in row and isinstance(stated, float):
                row[f"{self.name}/stated"] = stated


def label_cardiac_phases(frames: ScoredFrames) -> Floats:
    """Return each frame's phase [T]. All are `_UNKNOWN` unless the data name and annotate both ED and ES."""
    case = frames.case
    ed_es_frames = get_annotated_ed_es_frames(case) if case else ()
    if case is None or not ed_es_frames or not all(map(case.is_labelled, ed_es_frames)):
        return np.full(len(frames.mask), float(_UNKNOWN))
    phase_by_frame = {ed_es_frames[0]: _ED, ed_es_frames[1]: _ES}
    return np.array([phase_by_frame.get(index, _OTHER_PHASE) for index in frames.indices], np.float64)


def select_ed_and_es(phases: Floats, true_volumes: Floats) -> tuple[int, int] | None:
    """Return the indices of ED and ES, given each frame's phase [T] and annotated volume [T]; None if unknown.

    They are the frames that the data name (metadata ``ed_frame`` and ``es_frame``), or else those with the largest and
    the smallest annotated ventricle.
    """
    has_named_phases = not (phases == _UNKNOWN).any()
    if has_named_phases:
        return _select_named_frames(phases, true_volumes)
    num_measured_frames = (~np.isnan(true_volumes)).sum()
    if num_measured_frames < 2:
        return None
    return int(np.nanargmax(true_volumes)), int(np.nanargmin(true_volumes))


def _select_named_frames(phases: Floats, true_volumes: Floats) -> tuple[int, int] | None:
    """Return the two named frames, that with the larger annotated ventricle first: label tables often swap them."""
    ed_indices = np.flatnonzero(phases == _ED)
    es_indices = np.flatnonzero(phases == _ES)
    if not len(ed_indices) or not len(es_indices):
        return None
    ed = int(ed_indices[0])
    es = int(es_indices[0])
    are_swapped = true_volumes[es] > true_volumes[ed]
    return (es, ed) if are_swapped else (ed, es)


def _check_outlines(columns: Mapping[str, Floats], indices: list[int], source: int) -> str:
    """Return why the outlines of one source at end diastole and end systole cannot be measured; empty if they can."""
    ed_code, es_code = columns["reason_codes"][indices, source]
    return decode_reason(ed_code or es_code) or explain_area_mismatch(columns["discs"][indices, source])


def _check_complete_beat(columns: Mapping[str, Floats], true_volumes: Floats) -> str:
    """Return why a fully annotated clip may not contain a complete beat. Frames that a person picked are trusted."""
    clip = _ClipInfo(*columns["clip"][0])
    has_named_phases = columns["phase"][0] != _UNKNOWN
    is_partly_annotated = len(true_volumes) < clip.num_frames or np.isnan(true_volumes).any()
    if has_named_phases or is_partly_annotated:
        return ""
    is_timed = not math.isnan(clip.duration_s)
    is_clip = clip.num_frames > 2 and (is_timed or clip.num_frames >= _MIN_UNTIMED_CLIP_FRAMES)
    if not is_clip:
        return ""
    return beat_obstacle(true_volumes, clip.duration_s if is_timed else None)


def _describe_clip(case: Case | None) -> _ClipInfo:
    if not case:
        return _ClipInfo(view_reason_code=0, num_frames=0, duration_s=0)
    view_reason_code = encode_reason(view_obstacle(case))
    return _ClipInfo(view_reason_code, num_frames=case.frames, duration_s=get_duration_s(case) or math.nan)


def find_pixel_size(frames: ScoredFrames) -> tuple[float, float]:
    """Return the height and the width of a pixel of these arrays: in mm if known, and else in proportion."""
    height, width = frames.mask_array.shape[1:]
    window = frames.window or Box(0, 0, height, width)
    aspect = frames.case.shown_aspect if frames.case else 1
    return frames.spacing or (window.height / height, window.width / width * aspect)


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


def _strip_metric_name(values: Mapping[str, Floats]) -> dict[str, Floats]:
    """Return columns under their last component: ``<metric>/discs`` becomes ``discs``."""
    return {name.rpartition("/")[2]: column for name, column in values.items()}


def _withhold_both(reason: str) -> _TrueAndPredicted:
    """Return a withheld result for both the annotation and the prediction."""
    withheld = withhold_function(reason)
    return _TrueAndPredicted(true=withheld, predicted=withheld)


def _format_reasons(reason_codes: Floats) -> str:
    """Return the first withheld value and its reason, given the codes [source,2] of the EF and of the volumes."""
    for column, quantity in enumerate(("EF", "volumes")):
        for source, source_name in enumerate(("true", "predicted")):
            if reason_codes[source, column]:
                return f"{source_name} {quantity}: {decode_reason(reason_codes[source, column])}"
    return ""


def _join_column_name(*parts: str) -> str:
    """Join the non-empty components of a column's name with slashes."""
    return "/".join(part for part in parts if part)
