"""Metrics of the ejection fraction (EF) that is computed from masks of the left ventricle.

EF = 100 (EDV - ESV) / EDV, in percent, from the volumes at end diastole (ED) and end systole (ES). The annotated and
the predicted masks are measured in the same way (`medvid.measuring.ventricle`), and in the same two frames. EF needs no
pixel spacing if pixels are square; volumes and the biplane value do.

| step | what it does |
| --- | --- |
| `per_frame` | cuts each outline of the ventricle into 20 discs |
| `per_case` | selects ED and ES (`find_ed_and_es`), and computes the volumes and the EF |
| `across` | pairs the two- and the four-chamber view of a study for the biplane values |
| `summarise` | computes the agreement over all cases |

A value that fails the plausibility checks of `medvid.measuring` is *withheld*: it is NaN, and the column
``withheld/<metric>`` gives the reason. A *reason* is a text, which is empty if nothing is wrong.

The result of a case is a *row*, a dict of columns. For a metric named ``ef``, abridged::

    {"ef": 3.0, "ef/true": 55.0, "ef/predicted": 58.0, "ef/edv": 4.0, "ef/edv/true": 120.0, "ef/biplane/true": 54.0}

Axes of arrays:

- ``source``: the annotation (the true value), then the prediction.
- ``phase``: ED, then ES.
- ``disc``: the 20 diameters, then the length of the long axis.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from medvid.measuring.echo_views import get_view, shape_obstacle
from medvid.measuring.readings import VentricularFunction, validate_volumes, withhold_function
from medvid.measuring.reasons import SWAPPED_PREFIX, WITHHELD_PREFIX, Reason
from medvid.measuring.ventricle import (
    NUM_DISCS,
    compute_volume_ml,
)
from medvid.statistics.agreement import compute_agreement, list_pairs
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_standard.metrics.ed_es_frames import ES_PHASE
from medvid_standard.metrics.reason_codes import decode_reason, encode_reason
from medvid_standard.metrics.ventricle_base import EdEsFrames, VentricleMetric, find_ed_and_es
from medvid_standard.metrics.ventricle_outlines import ANNOTATION, PREDICTION, VentricleOutlines

QUANTITIES = ("", "edv", "esv")
"""The column suffixes of the ejection fraction (none), the end-diastolic volume and the end-systolic volume."""

_BIPLANE_VIEWS = ["a2c", "a4c"]

_LONG_AXIS = NUM_DISCS
"""The index of the long axis' length on the axis ``disc``."""


class _TrueAndPredicted(NamedTuple):
    """The EF and the volumes of the annotation and of the prediction."""

    true: VentricularFunction
    predicted: VentricularFunction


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
        outlines = VentricleOutlines.from_columns(values)
        ed_es = find_ed_and_es(outlines)
        if not ed_es.indices:
            return self._make_single_view_columns(_withhold_both(ed_es.true_reason))
        row = self._measure_ed_and_es(outlines, ed_es)
        row[f"{self.name}/elongation"] = outlines.elongation[ed_es.indices]
        return row

    def _measure_ed_and_es(self, outlines: VentricleOutlines, ed_es: EdEsFrames) -> dict[str, float | Floats]:
        """Return the row of a case that has both frames."""
        is_in_mm = bool(outlines.is_in_mm[0])
        discs = outlines.discs[ed_es.indices]
        results = self._compute_ef_and_volumes(discs, discs, is_in_mm)
        true_reason = ed_es.true_reason or results.true.ef.reason
        if true_reason:
            return self._make_single_view_columns(_withhold_both(true_reason))

        if ed_es.predicted_reason:
            results = results._replace(predicted=withhold_function(ed_es.predicted_reason))
            discs[:, PREDICTION] = math.nan  # which withholds the predicted biplane value too
        row = self._make_single_view_columns(results)
        if is_in_mm:
            row[f"{self.name}/discs"] = discs
        ed_index, _ = ed_es.indices
        are_phases_swapped = outlines.phase[ed_index] == ES_PHASE
        if are_phases_swapped:
            row[f"{self.name}/swapped"] = np.array(ed_es.indices, np.float64)
        return row

    def _compute_ef_and_volumes(self, first_view: Floats, second_view: Floats, in_mm: bool) -> _TrueAndPredicted:
        """Return the true and the predicted EF and volumes, from two views [phase,source,disc] or one given twice."""

        def measure(source: int) -> VentricularFunction:
            first_at_ed, first_at_es = first_view[:, source]
            second_at_ed, second_at_es = second_view[:, source]
            edv = self.compute_volume_ml(first_at_ed, second_at_ed)
            esv = self.compute_volume_ml(first_at_es, second_at_es)
            return validate_volumes(edv, esv, in_mm)

        return _TrueAndPredicted(true=measure(ANNOTATION), predicted=measure(PREDICTION))

    def _make_single_view_columns(self, results: _TrueAndPredicted) -> dict[str, float | Floats]:
        """Return the single-view columns of the true and the predicted result, and their reason codes [source,2]."""
        codes = [[encode_reason(result.ef.reason), encode_reason(result.edv.reason)] for result in results]
        return {**_make_columns(self.name, results), f"{self.name}/reasons": np.array(codes, np.float64)}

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
                row |= self._make_single_view_columns(_withhold_both(Reason.MOSTLY_ROUND))

    def _add_explanations(self, rows: Sequence[dict[str, Any]]) -> None:
        """Add text columns that say why a value was withheld, and that two named frames were swapped."""
        for row in rows:
            reason_codes = row.get(f"{self.name}/reasons")
            explanation = "" if reason_codes is None else _format_reasons(reason_codes)
            if explanation:
                row[WITHHELD_PREFIX + self.name] = explanation
            if f"{self.name}/swapped" in row:
                row[SWAPPED_PREFIX + self.name] = "ed_frame and es_frame"

    def _add_biplane_columns(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the biplane columns if any study has one two- and one four-chamber view; they are NaN in other rows."""
        results_by_row = self._measure_biplane(rows, cases)
        if not results_by_row:
            return
        prefix = _join_column_name(self.name, "biplane")
        nan_results = _withhold_both(reason="")
        for index, row in enumerate(rows):
            if self.name in row:
                row |= _make_columns(prefix, results_by_row.get(index, nan_results))

    def _measure_biplane(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> dict[int, _TrueAndPredicted]:
        """Return the biplane results of each study that has both views, by the index of the study's first row."""
        discs_column = f"{self.name}/discs"
        row_indices_by_study: dict[tuple[str, str], list[int]] = {}
        for index, (row, case) in enumerate(zip(rows, cases, strict=True)):
            is_biplane_view = case.study_id and get_view(case) in _BIPLANE_VIEWS
            if is_biplane_view and discs_column in row:
                row_indices_by_study.setdefault((case.group_id, case.study_id), []).append(index)

        results_by_row = {}
        for row_indices in row_indices_by_study.values():
            views = sorted(get_view(cases[index]) for index in row_indices)
            if views == _BIPLANE_VIEWS:
                first, second = row_indices
                results_by_row[first] = self._compute_ef_and_volumes(
                    rows[first][discs_column], rows[second][discs_column], in_mm=True
                )
        return results_by_row

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the agreement over all cases; that of the biplane values only if the rows have them."""
        summary: dict[str, float] = {}
        for column in _list_error_columns(self.name):
            summary |= compute_agreement(column, list_pairs(column, rows))
        for column in _list_error_columns(_join_column_name(self.name, "biplane")):
            if any(f"{column}/true" in row for row in rows):
                summary |= compute_agreement(column, list_pairs(column, rows))
        return summary


class AreaLengthEjectionFraction(EjectionFraction):
    """Absolute error of the EF by the area-length method, in percentage points.

    V = 8 A B / (3 π L) (Dodge et al., American Heart Journal 1960). A and B are the areas in two views, and L is the
    shorter of the two long axes. A single view stands for both.
    """

    def compute_volume_ml(self, first_view: Floats, second_view: Floats) -> float:
        """Return the volume from the discs [disc] of two views in mm; without a unit if measured in pixels."""
        first_area, second_area = (
            discs[:NUM_DISCS].sum() * discs[_LONG_AXIS] / NUM_DISCS for discs in (first_view, second_view)
        )
        shorter_long_axis = min(first_view[_LONG_AXIS], second_view[_LONG_AXIS])
        volume_mm3 = float(8 * first_area * second_area / (3 * math.pi * shorter_long_axis))
        return volume_mm3 / 1000


class CamusEjectionFraction(EjectionFraction):
    """Error of the EF as CAMUS computes it, about 8 points lower: both phases get the longest of all long axes.

    If the data state an ejection fraction, the column ``stated`` has it.
    """

    def _compute_ef_and_volumes(self, first_view: Floats, second_view: Floats, in_mm: bool) -> _TrueAndPredicted:
        views = np.array([first_view, second_view])  # [view,phase,source,disc]
        long_axes = views[..., _LONG_AXIS]
        views[..., _LONG_AXIS] = long_axes.max(axis=(0, 1))
        return super()._compute_ef_and_volumes(views[0], views[1], in_mm)

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the stated values."""
        super().across(rows, cases)
        for row, case in zip(rows, cases, strict=True):
            stated = case.targets.get("ejection_fraction")
            if self.name in row and isinstance(stated, float):
                row[f"{self.name}/stated"] = stated


def _list_error_columns(prefix: str) -> list[str]:
    """Return the columns of the errors of EF, EDV and ESV: ``<prefix>``, ``<prefix>/edv`` and ``<prefix>/esv``."""
    return [_join_column_name(prefix, quantity) for quantity in QUANTITIES]


def _make_columns(prefix: str, results: _TrueAndPredicted) -> dict[str, float]:
    """Return the absolute error, the true value and the predicted value of EF, EDV and ESV."""
    columns = {}
    for column, true, predicted in zip(_list_error_columns(prefix), results.true, results.predicted, strict=True):
        columns[column] = abs(float(predicted.value - true.value))
        columns[f"{column}/true"] = float(true.value)
        columns[f"{column}/predicted"] = float(predicted.value)
    return columns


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
