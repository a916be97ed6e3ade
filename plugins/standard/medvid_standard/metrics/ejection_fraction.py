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

Annotation and prediction both pass `medvid.measuring.gate`. What it withholds is NaN, and the column
``withheld/<metric>`` gives the reason.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.gather import remembered
from medvid.measuring import gate
from medvid.measuring.beat import beat_obstacle, duration, judge_areas, named_frames, outline
from medvid.measuring.reasons import SWAPPED, WITHHELD, Reason
from medvid.measuring.shapes import largest_piece
from medvid.measuring.surroundings import Sector, find_sector, survey_frame
from medvid.measuring.ventricle import DISCS, Surroundings, elongation, left_ventricle, summed_discs
from medvid.media.sizes import frame_size
from medvid.statistics.agreement import agreement, list_pairs
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED, Case, is_same_scale
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec

QUANTITIES = ("", "edv", "esv")
"""The ejection fraction itself, and the volumes."""

_PLANES = ["a2c", "a4c"]
_UNKNOWN = -1
_ED = 1
_ES = 2
_KEY_FRAMES = 5
"""Fewer frames without times are taken for stills that a person picked, not for a clip."""
_REASONS: tuple[str, ...] = ("", *Reason)
"""Between the stages of a metric, which pass on only numbers, a reason is its index here."""


class VentricleMetric(Metric):
    """The error of a number that is measured with the help of the left ventricle, and may be withheld.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.number = left_ventricle(next(output for output in outputs if output.task == "segmentation"))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the discs [T,2,DISCS+1] and faults [T,2] of annotation and prediction, and all else for the gate."""
        found = remembered(frames, ("ventricle", self.number), lambda: self._outline_frames(frames))
        return {f"{self.name}/{part}": torch.from_numpy(values) for part, values in found.items()}

    def _outline_frames(self, frames: ScoredFrames) -> dict[str, Floats]:
        phases = phases_of(frames)
        case = frames.case
        count = len(frames.mask)
        window = frames.window or Box(0, 0, *frames.mask.shape[1:])
        zoom = window.height / frames.mask.shape[1], window.width / frames.mask.shape[2]
        pixel = find_pixel(frames)
        measured = np.full((count, 2, DISCS + 1), math.nan)
        faults = np.zeros((count, 2))
        shapes = np.full(count, math.nan)
        for number in np.flatnonzero(phases).tolist():
            for side, (classes, around) in enumerate(survey_sides(frames, number, self.outputs[0])):
                mask = classes == self.number
                measured[number, side], fault = outline(mask, pixel, around)
                if case and case.regions and not fault:
                    own = case.spacing_at(np.argwhere(largest_piece(mask)) * zoom + window[:2])
                    fits = (
                        own and frames.spacing and is_same_scale((own[0] * zoom[0], own[1] * zoom[1]), frames.spacing)
                    )
                    fault = "" if fits else Reason.REGIONS
                faults[number, side] = _REASONS.index(fault)
            if case and not gate.view_of(case):
                shapes[number] = elongation(frames.mask_array[number] == self.number, pixel)
        clip = [_REASONS.index(gate.view_obstacle(case)), case.frames, duration(case) or math.nan] if case else [0] * 3
        return {
            "discs": measured,
            "faults": faults,
            "elongation": shapes,
            "phase": phases,
            "mm": np.full(count, float(frames.spacing is not None)),
            "clip": np.tile(np.array(clip, np.float64), (count, 1)),
        }

    def find_ends(self, values: Mapping[str, Floats]) -> tuple[list[int], list[str]]:
        """Return the places of end diastole and end systole, and why annotation and prediction give no values."""
        own = {name.rpartition("/")[2]: each for name, each in values.items()}
        of_view, frames, seconds = own["clip"][0]
        annotated = np.array([summed_discs(each[0], each[0]) for each in own["discs"]])
        chosen = list(ends_of_beat(own["phase"], annotated) or ())
        if of_view or not chosen:
            return [], [_REASONS[int(of_view)] or Reason.ONE_FRAME] * 2
        true, predicted = (
            _REASONS[int(of_ed or of_es)] or judge_areas(own["discs"][chosen, side])
            for side, (of_ed, of_es) in enumerate(own["faults"][chosen].T)
        )
        true = true or gate.shape_obstacle(own["elongation"][chosen])
        # a few annotated frames were picked by a person; if all are annotated, nobody has said that they hold a beat
        picked = own["phase"][0] != _UNKNOWN or len(annotated) < frames or np.isnan(annotated).any()
        if not (true or picked) and frames > 2 and not (math.isnan(seconds) and frames < _KEY_FRAMES):
            true = beat_obstacle(annotated, None if math.isnan(seconds) else seconds)
        return chosen, [true, true or predicted]

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the mean error, in which a case without a predicted value counts as wrong by 100."""
        missed = summary.get(f"{self.name}/undefined", 0.0)
        return (1 - missed) * super().criterion(summary) + 100 * missed


class EjectionFraction(VentricleMetric):
    """Absolute error of the EF by summation of discs, in percentage points.

    Columns of a case: the error, ``true`` and ``predicted``, also for ``edv`` and ``esv`` (ml); with the prefix
    ``biplane/``, the same for the two views of a study together, in the row of its first case. Over cases: mean
    absolute error, ``bias`` (mean of predicted - true), ``lower`` and ``upper`` limits of agreement (bias ∓ 1.96 SD,
    n - 1), ``rmse``, ``correlation`` (Pearson's), ``slope`` of predicted on true, for each of these; ``undefined``:
    share of the cases with a true but no predicted EF, because the ventricle is missing or the value is withheld.
    """

    def volume_ml(self, one: Floats, other: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        return summed_discs(one, other)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the columns of a case, and arrays for `across`.

        These are ``discs`` (end diastole and end systole, [2,2,DISCS+1]); ``reasons`` (annotation and prediction, each
        for EF and volumes, [2,2]); ``elongation`` [2], which is NaN if the view is known; and ``swapped``, only if the
        named frames were exchanged.
        """
        if not values:
            return {}
        own = {name.rpartition("/")[2]: each for name, each in values.items()}
        chosen, faults = self.find_ends(values)
        if not chosen:
            return self._with_reasons([gate.withheld(faults[0])] * 2)
        in_mm = bool(own["mm"][0])
        beat = own["discs"][chosen]
        true, predicted = self._functions(beat, beat, in_mm)
        if obstacle := faults[0] or true.ef.reason:
            true = predicted = gate.withheld(obstacle)
        elif faults[1]:
            predicted = gate.withheld(faults[1])
            beat[:, 1] = math.nan
        kept = {f"{self.name}/discs": beat} if in_mm and not obstacle else {}
        if own["phase"][chosen[0]] == _ES and not obstacle:
            kept[f"{self.name}/swapped"] = np.array(chosen, np.float64)
        return {**self._with_reasons([true, predicted]), **kept, f"{self.name}/elongation": own["elongation"][chosen]}

    def _functions(self, one: Floats, other: Floats, in_mm: bool) -> list[gate.Function]:
        """Judge annotation and prediction by the discs [2,2,DISCS+1] of two views; a single view is given twice."""
        volumes = [[self.volume_ml(one[phase, side], other[phase, side]) for phase in range(2)] for side in range(2)]
        return [gate.function_of(edv, esv, in_mm) for edv, esv in volumes]

    def _with_reasons(self, both: Sequence[gate.Function]) -> dict[str, float | Floats]:
        reasons = np.array([[_REASONS.index(each.reason) for each in side[:2]] for side in both], np.float64)
        return {**self._columns("", both), f"{self.name}/reasons": reasons}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Say what was withheld, and add the biplane columns if a study has one two- and one four-chamber view.

        A short-axis slice can be oblong: if most ventricles of unknown views are round, none of them is measured.
        """
        shape = f"{self.name}/elongation"
        unknown = [row for row in rows if shape in row and not np.isnan(row[shape]).any()]
        oblong = [row for row in unknown if not gate.shape_obstacle(row[shape])]
        for row in oblong if 2 * len(oblong) < len(unknown) else ():
            row |= self._with_reasons([gate.withheld(Reason.MOSTLY_ROUND)] * 2)
        for row in rows:
            if said := _in_words(row.get(f"{self.name}/reasons", np.zeros((2, 2)))):
                row[WITHHELD + self.name] = said
            if f"{self.name}/swapped" in row:
                row[SWAPPED + self.name] = "ed_frame and es_frame"
        found = dict(self._biplane(rows, cases))
        for number, row in enumerate(rows if found else ()):
            if self.name in row:
                row |= self._columns("biplane", found.get(number, [gate.withheld("")] * 2))

    def _biplane(
        self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]
    ) -> Iterator[tuple[int, list[gate.Function]]]:
        """Yield the index of a study's first row, with the biplane values of annotation and prediction."""
        studies: dict[tuple[str, str], list[int]] = {}
        for number, (row, case) in enumerate(zip(rows, cases, strict=True)):
            if case.study_id and gate.view_of(case) in _PLANES and f"{self.name}/discs" in row:
                studies.setdefault((case.group_id, case.study_id), []).append(number)
        for pair in studies.values():
            if sorted(gate.view_of(cases[number]) for number in pair) == _PLANES:
                one, other = (rows[number][f"{self.name}/discs"] for number in pair)
                yield pair[0], self._functions(one, other, True)

    def _columns(self, views: str, both: Sequence[gate.Function]) -> dict[str, float]:
        """Return the columns of a case from what is measured in annotation and prediction."""
        found = {}
        for quantity, of_true, of_predicted in zip(QUANTITIES, *both, strict=True):
            true = of_true.value
            predicted = of_predicted.value
            column = _joined(self.name, views, quantity)
            found[column] = abs(float(predicted - true))
            found |= {f"{column}/true": float(true), f"{column}/predicted": float(predicted)}
        return found

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the agreement over all cases."""
        found: dict[str, float] = {}
        for views, quantity in itertools.product(("", "biplane"), QUANTITIES):
            column = _joined(self.name, views, quantity)
            if not views or any(f"{column}/true" in row for row in rows):
                found |= agreement(column, list_pairs(column, rows))
        return found


class AreaLengthEjectionFraction(EjectionFraction):
    """The same by area and length."""

    def volume_ml(self, one: Floats, other: Floats) -> float:
        """Return the volume from the discs [DISCS+1] of two views in mm; without a unit if measured in pixels."""
        areas = [each[:DISCS].sum() * each[DISCS] / DISCS for each in (one, other)]
        return float(8 * areas[0] * areas[1] / (3 * math.pi * min(one[DISCS], other[DISCS]))) / 1000


class CamusEjectionFraction(EjectionFraction):
    """The same as CAMUS computes it, which is about 8 points lower: both phases get the longest of all long axes.

    If the data state an ejection fraction, the column ``stated`` has it.
    """

    def _functions(self, one: Floats, other: Floats, in_mm: bool) -> list[gate.Function]:
        views = np.array([one, other])
        views[..., DISCS] = views[..., DISCS].max((0, 1))
        return super()._functions(views[0], views[1], in_mm)

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Add the stated values."""
        super().across(rows, cases)
        for row, case in zip(rows, cases, strict=True):
            if self.name in row and isinstance(stated := case.targets.get("ejection_fraction"), float):
                row[f"{self.name}/stated"] = stated


def find_pixel(frames: ScoredFrames) -> tuple[float, float]:
    """Return the height and the width of a pixel of these arrays: in mm if known, and else in proportion."""
    height, width = frames.mask_array.shape[1:]
    window = frames.window or Box(0, 0, height, width)
    aspect = frames.case.shown_aspect if frames.case else 1
    return frames.spacing or (window.height / height, window.width / width * aspect)


def survey_sides(frames: ScoredFrames, place: int, output: OutputSpec) -> list[tuple[Array, Surroundings]]:
    """Return the classes [H,W] of a frame with their surroundings, in annotation and prediction."""
    return remembered(frames, ("surroundings", place), lambda: _survey_sides(frames, place, output))


def _survey_sides(frames: ScoredFrames, place: int, output: OutputSpec) -> list[tuple[Array, Surroundings]]:
    drawn = frames.mask_array[place]
    predicted = frames.predicted_array[place] * (drawn != UNLABELLED)
    sector = remembered(frames, "sector", lambda: _find_sector(frames))
    height, width = find_pixel(frames)
    return [(classes, survey_frame(classes, output, sector, width / height)) for classes in (drawn, predicted)]


def _find_sector(frames: ScoredFrames) -> Sector | None:
    """Return the sector, if these arrays show the whole frames of a video."""
    case = frames.case
    if case is None or "video" not in case.streams or gate.view_obstacle(case):
        return None
    is_whole = frames.window in (None, Box(0, 0, *frame_size(case)))
    return find_sector(case, frames.mask_array.shape[1:]) if is_whole else None


def _in_words(reasons: Floats) -> str:
    """Return what was withheld and why, given the reasons [annotation and prediction, EF and volumes]."""
    for column, what in enumerate(("EF", "volumes")):
        for side, whose in enumerate(("true", "predicted")):
            if reasons[side, column]:
                return f"{whose} {what}: {_REASONS[int(reasons[side, column])]}"
    return ""


def _joined(*parts: str) -> str:
    """A column's name."""
    return "/".join(part for part in parts if part)


def phases_of(frames: ScoredFrames) -> Floats:
    """Which frames are end diastole and end systole, [T]; 0: neither; all unknown unless both are named and drawn."""
    case = frames.case
    named = named_frames(case) if case else ()
    if case is None or not named or not all(map(case.is_labelled, named)):
        return np.full(len(frames.mask), float(_UNKNOWN))
    return np.array([{named[0]: _ED, named[1]: _ES}.get(index, 0) for index in frames.indices], np.float64)


def ends_of_beat(phases: Floats, annotated: Floats) -> tuple[int, int] | None:
    """Indices of end diastole and end systole among a case's frames, by phase, else by volume [T]; None if unknown.

    Of two named frames, end diastole is the one with the larger annotated ventricle: tables mix them up.
    """
    if not (phases == _UNKNOWN).any():
        ed = np.flatnonzero(phases == _ED)
        es = np.flatnonzero(phases == _ES)
        if not len(ed) or not len(es):
            return None
        first = int(ed[0])
        second = int(es[0])
        return (second, first) if annotated[second] > annotated[first] else (first, second)
    if (~np.isnan(annotated)).sum() < 2:
        return None
    return int(np.nanargmax(annotated)), int(np.nanargmin(annotated))
