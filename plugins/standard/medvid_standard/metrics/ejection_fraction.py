"""The ejection fraction computed from masks of the left ventricle, by two formulas.

For each case, the volumes at end diastole and end systole, in annotation and prediction, are measured in the same way
(`medvid_standard.metrics.ventricle`), in ml:

- summation of discs (modified Simpson's rule; Lang et al., JASE 2015; Folland et al., Circulation 1979): V = π/4 · L/20
  · Σ a_i b_i over 20 discs; a and b are their diameters in two views at right angles, L is the longer of the two long
  axes. A single view stands for both: V = π/4 · L/20 · Σ a_i²;
- area and length (Dodge et al., American Heart Journal 1960): V = 8 A B / (3 π L), A and B the areas of the two views,
  L the shorter axis; for one view, V = 8 A² / (3 π L).

End diastole and end systole are the annotated frames named by the data (metadata ``ed_frame`` and ``es_frame``), else
those with the largest and smallest annotated ventricle. The prediction is measured in the same two frames. EF is in
percent, 100 (EDV - ESV) / EDV. EF needs no pixel spacing if pixels are square; volumes and the biplane value do.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor

from medvid_core.data.cases import Case
from medvid_core.metrics.base import Floats, Metric, Row, ScoredFrames, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.regression import bias_and_half_width, slope, varies
from medvid_standard.metrics.ventricle import DISCS, discs, left_ventricle

QUANTITIES = ("", "edv", "esv")
"""The ejection fraction itself, and the volumes."""
VIEWS = {"2": re.compile(r"(2ch|a2c|ap2|2c)"), "4": re.compile(r"(4ch|a4c|ap4|4c)")}
"""Names of the apical two- and four-chamber views, in lower case and without separators."""

_UNKNOWN, _ED, _ES = -1, 1, 2
_Volume = TypeVar("_Volume", float, Floats)


def biplane_view(view: str) -> str:
    """Return ``2`` or ``4`` for the apical two- and four-chamber views, empty for any other."""
    plain = re.sub(r"[\W_]", "", view.lower())
    return next((number for number, names in VIEWS.items() if names.fullmatch(plain)), "")


def summed_discs(one: Floats, other: Floats) -> float:
    """Return the volume in ml from the discs [DISCS+1] of two views in mm; a single view is given twice."""
    length = max(one[DISCS], other[DISCS])
    return float(math.pi / 4 * length / DISCS * (one[:DISCS] @ other[:DISCS])) / 1000


def ejected(edv: _Volume, esv: _Volume) -> _Volume:
    """Return the ejection fraction in percent from the volumes at end diastole and end systole."""
    return 100 * (edv - esv) / edv


class EjectionFraction(Metric):
    """Absolute error of the EF by summation of discs, in percentage points.

    Columns of a case: the error, ``true`` and ``predicted``, also for ``edv`` and ``esv`` (ml); with the prefix
    ``biplane/``, the same for the two views of a study together, in the row of its first case. Over cases: mean
    absolute error, ``bias`` (mean of predicted - true), ``lower`` and ``upper`` limits of agreement (bias ∓ 1.96 SD,
    n - 1), ``rmse``, ``correlation`` (Pearson's), ``slope`` of predicted on true, for each of these; ``undefined``:
    share of the cases with a true but no predicted EF, because the ventricle is missing in one of the frames.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        """Find the class that is the ventricle.

        Raises:
            ConfigError: no class has such a name.
        """
        super().__init__(outputs)
        self.number = left_ventricle(next(output for output in outputs if output.task == "segmentation"))

    def volume_ml(self, one: Floats, other: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        return summed_discs(one, other)

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the discs of annotation and prediction [T,2,DISCS+1], the phase [T], and whether in mm [T]."""
        phases = phases_of(frames)
        spacing, valid = frames.spacing or (1.0, 1.0), frames.valid
        masks = torch.stack([frames.mask == self.number, (frames.predicted == self.number) & valid], 1).numpy()
        measured = np.full((*masks.shape[:2], DISCS + 1), math.nan)
        for number in np.flatnonzero(phases):
            measured[number] = [discs(mask, spacing) for mask in masks[number]]
        in_mm = torch.full((len(masks),), float(frames.spacing is not None))
        return {
            f"{self.name}/discs": torch.from_numpy(measured),
            f"{self.name}/phase": torch.from_numpy(phases),
            f"{self.name}/mm": in_mm,
        }

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the columns of a case; ``discs`` (end diastole and end systole, [2,2,DISCS+1]) are for `across`."""
        if not values:
            return {}
        measured, phases = values[f"{self.name}/discs"], values[f"{self.name}/phase"]
        in_mm = bool(values[f"{self.name}/mm"][0])
        chosen = ends_of_beat(phases, np.array([self.volume_ml(each[0], each[0]) for each in measured]))
        if chosen is None:
            return self._columns("", None, in_mm)
        beat = measured[list(chosen)]
        volumes = np.array([[self.volume_ml(view, view) for view in pair] for pair in beat])
        kept = {f"{self.name}/discs": beat} if in_mm else {}
        return {**self._columns("", volumes, in_mm), **kept}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the biplane columns if a study has one case each of the two- and the four-chamber view."""
        found = dict(self._biplane(rows, cases))
        for number, row in enumerate(rows if found else ()):
            if self.name in row:
                row |= self._columns("biplane", found.get(number), True)

    def _biplane(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> Iterator[tuple[int, Floats]]:
        """Yield the index of a study's first row, with the biplane volumes."""
        studies: dict[tuple[str, str], list[int]] = {}
        for number, (row, case) in enumerate(zip(rows, cases, strict=True)):
            if case.study_id and biplane_view(case.view) and f"{self.name}/discs" in row:
                studies.setdefault((case.group_id, case.study_id), []).append(number)
        for pair in studies.values():
            if sorted(biplane_view(cases[number].view) for number in pair) == ["2", "4"]:
                one, other = (rows[number][f"{self.name}/discs"] for number in pair)
                both = [
                    [self.volume_ml(one[phase, of], other[phase, of]) for of in range(2)] for phase in range(len(one))
                ]
                yield pair[0], np.array(both)

    def _columns(self, views: str, volumes: Floats | None, in_mm: bool) -> dict[str, float]:
        """Return the columns of a case from its volumes, [end diastole and end systole, true and predicted]."""
        edv, esv = np.full((2, 2), math.nan) if volumes is None else volumes
        ef = ejected(edv, esv)
        found = {}
        for quantity, (true, predicted) in zip(QUANTITIES, (ef, edv, esv), strict=True):
            if quantity and not in_mm:
                true, predicted = math.nan, math.nan
            column = _joined(self.name, views, quantity)
            found[column] = abs(float(predicted - true))
            found |= {f"{column}/true": float(true), f"{column}/predicted": float(predicted)}
        return found

    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        """Return the agreement over all cases."""
        found: dict[str, float] = {}
        for views, quantity in itertools.product(("", "biplane"), QUANTITIES):
            column = _joined(self.name, views, quantity)
            pairs = [(row.get(f"{column}/true", math.nan), row.get(f"{column}/predicted", math.nan)) for row in rows]
            if not views or any(f"{column}/true" in row for row in rows):
                found |= agreement(column, np.array(pairs, np.float64).reshape(-1, 2))
        return found


class AreaLengthEjectionFraction(EjectionFraction):
    """The same by area and length."""

    def volume_ml(self, one: Floats, other: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        areas = [each[:DISCS].sum() * each[DISCS] / DISCS for each in (one, other)]
        return float(8 * areas[0] * areas[1] / (3 * math.pi * min(one[DISCS], other[DISCS]))) / 1000


def agreement(column: str, pairs: Floats) -> dict[str, float]:
    """Return how predicted numbers agree with true ones, in pairs [N,2] (true, predicted), NaN if unknown."""
    known = ~np.isnan(pairs[:, 0])
    missed = np.isnan(pairs[known, 1])
    true, predicted = pairs[known][~missed].T
    bias, half = bias_and_half_width(predicted, true)
    correlated = varies(true) and varies(predicted)
    return {
        column: mean(np.abs(predicted - true)),
        f"{column}/bias": bias,
        f"{column}/lower": bias - half,
        f"{column}/upper": bias + half,
        f"{column}/rmse": math.sqrt(mean((predicted - true) ** 2)),
        f"{column}/correlation": float(np.corrcoef(true, predicted)[0, 1]) if correlated else math.nan,
        f"{column}/slope": slope(predicted, true),
        f"{column}/undefined": mean(missed.astype(np.float64)),
    }


def _joined(*parts: str) -> str:
    """A column's name."""
    return "/".join(part for part in parts if part)


def phases_of(frames: ScoredFrames) -> Floats:
    """Which frames are end diastole and end systole, [T]; 0: neither; all unknown unless both are named and drawn."""
    case = frames.case
    named = [_frame(case, key) for key in ("ed_frame", "es_frame")] if case else []
    if case is None or named[0] == named[1] or not all(n is not None and case.is_labelled(n) for n in named):
        return np.full(len(frames.mask), float(_UNKNOWN))
    return np.array([{named[0]: _ED, named[1]: _ES}.get(index, 0) for index in frames.indices], np.float64)


def _frame(case: Case, key: str) -> int | None:
    """The index of the frame that the metadata name by its number in the recording; None if there is none."""
    text, kept = case.metadata.get(key, ""), case.source_frames or range(case.frames)
    return kept.index(int(text)) if text.isdecimal() and int(text) in kept else None


def ends_of_beat(phases: Floats, annotated: Floats) -> tuple[int, int] | None:
    """Indices of end diastole and end systole among a case's frames, by phase, else by volume [T]; None if unknown."""
    if not (phases == _UNKNOWN).any():
        ed, es = np.flatnonzero(phases == _ED), np.flatnonzero(phases == _ES)
        return (int(ed[0]), int(es[0])) if len(ed) and len(es) else None
    if (~np.isnan(annotated)).sum() < 2:
        return None
    return int(np.nanargmax(annotated)), int(np.nanargmin(annotated))
