"""The gate for clinical measurements: it gives a value with its unit, or the reason why there is none.

Metrics, reports, DICOM results and the page all ask here. A measurement needs a view to which its formula applies, a
scale at the place of the mask, a whole beat (`medvid.measuring.beat`), and a possible value
(`medvid.measuring.quantities`).
"""

import bisect
import itertools
import math
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from medvid.formatting import counted
from medvid.measuring.beat import (
    FEWEST_FRAMES,
    FEWEST_STEPS,
    WOBBLE,
    Beat,
    MapFrames,
    duration,
    find_beat,
    judge_areas,
    named_frames,
    outline,
)
from medvid.measuring.mask_quality import Estimate, Quality
from medvid.measuring.quantities import QUANTITIES, quantity, split_unit
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import largest_piece
from medvid.measuring.surroundings import find_sector, survey_cine
from medvid.measuring.ventricle import UNKNOWN, Surroundings, ejected, elongation, summed_discs
from medvid.measuring.vocabulary import term
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

APICAL = ("a4c", "a2c", "a3c")
ELONGATED = 1.3
"""Where the view is unknown, a ventricle must be this much longer than wide, as the mean of both ends of the beat.

All of 349 apical views of CAMUS are; about nine in ten short-axis slices of Sunnybrook are not.
"""

_NOT_APICAL = re.compile(
    r"short|sax|ps?lax|sternal|subcostal|subxiph|esophag|gastric|inflow|outflow|m.?mode|(5|five).?ch|a5c|ap5"
    r"|(?<![a-z])(sa|ivc|rv|rv[io]t|t[eo]e|[pc]w|other)(?![a-z])",
    re.IGNORECASE,
)
"""Words of views to which the method of discs does not apply; one focused on the right ventricle cuts the left."""

UNUSUAL = "Few hearts have such an ejection fraction, and a wrong outline can give it too. Check both outlines."


@dataclass(frozen=True)
class Reading:
    """A value in its unit or, if there is a ``reason``, NaN."""

    value: float = math.nan
    unit: str = ""
    reason: str = ""


class Function(NamedTuple):
    """The ejection fraction of a left ventricle, and its volumes at end diastole and end systole."""

    ef: Reading
    edv: Reading
    esv: Reading

    @property
    def caution(self) -> str:
        """A sentence if the ejection fraction is unusual, and else nothing."""
        return "" if self.ef.reason or QUANTITIES["ejection_fraction"].is_plausible(self.ef.value) else UNUSUAL


def judged(name: str, value: float, unit: str = "") -> Reading:
    """Return the value of one of `QUANTITIES` if it is plausible; ``unit``: if it is not the quantity's own."""
    known = QUANTITIES[name]
    if known.is_plausible(value, unit):
        return Reading(value, unit or known.unit)
    return Reading(reason=Reason.IMPLAUSIBLE if known.is_possible(value, unit) else Reason.IMPOSSIBLE)


def withheld(reason: str) -> Function:
    """Return a function of which nothing is measured."""
    return Function(*[Reading(reason=reason)] * 3)


def function_of(edv: float, esv: float, in_ml: bool) -> Function:
    """Judge two volumes. Without a possible ejection fraction all is withheld; without a scale, only the volumes.

    A scale is doubted if it gives an end-diastolic volume that no human heart has.
    """
    ef = Reading(ejected(edv, esv) if edv > 0 else math.nan, "%")
    if not QUANTITIES["ejection_fraction"].is_possible(ef.value):
        return withheld(Reason.IMPOSSIBLE)
    reason = judged("edv", edv).reason if in_ml else Reason.NO_SCALE
    return withheld(reason)._replace(ef=ef) if reason else Function(ef, Reading(edv, "ml"), Reading(esv, "ml"))


def view_of(case: Case) -> str:
    """Return the vocabulary's name for the view that the data set states, or else the file.

    It is ``other`` for words that the vocabulary lacks but that name no apical view, and empty if the view is unknown.
    """
    for stated in (case.view, case.shows):
        if known := term(stated, "view") or term(f"a{stated}", "view"):  # 4C is A4C
            return known.name
        if _NOT_APICAL.search(stated):
            return "other"
    return ""


def view_obstacle(case: Case) -> str:
    """Say why the apical formulas do not apply, as far as files and data set tell; empty if they may."""
    if case.modality not in ("", "US"):
        return Reason.MODALITY
    if case.shows in Case.MODES:
        return Reason.MODE
    if view_of(case) not in ("", *APICAL):
        return Reason.VIEW
    if case.has_changing_scale:
        return Reason.RESCALED
    return Reason.PREPARED if case.source_frames else ""


def shape_obstacle(elongations: Iterable[float]) -> str:
    """Say why a ventricle of an unknown view is not measured, given its `elongation` at both ends of the beat."""
    return Reason.ROUND if np.mean(list(elongations)) < ELONGATED else ""


def scale_of(case: Case, masks: Iterable[Bools]) -> tuple[tuple[float, float] | None, str]:
    """Return mm per pixel (row, column) at the place of some masks [H,W]; or None, and the reason."""
    if case.has_changing_scale:
        return None, Reason.RESCALED
    if case.unexpected_mode and not case.regions:
        return None, Reason.MODE
    drawn = np.zeros((1, 1), bool)
    for mask in masks if case.regions else ():
        drawn = drawn | mask
    spacing = case.spacing_at(np.argwhere(drawn))
    return spacing, "" if spacing else Reason.REGIONS if drawn.any() else Reason.NO_SCALE


def _survey_nothing(frame: int) -> Surroundings:
    return UNKNOWN


@dataclass(frozen=True)
class Ventricle:
    """What is measured in the predicted masks of a video.

    Attributes:
        function: the values, or the reasons.
        beat: the beats in which they were measured.
        in_mm: whether its discs are in mm.
        pixel: the height and the width of a pixel, in the unit of the discs.
        survey: returns what lies around the cavity in a frame.
    """

    function: Function
    beat: Beat
    in_mm: bool = False
    pixel: tuple[float, float] = (1.0, 1.0)
    survey: Callable[[int], Surroundings] = field(default=_survey_nothing, compare=False, repr=False)

    def list_caveats(self, case: Case) -> list[str]:
        """Return what a reader must know about the ejection fraction."""
        fractions = self.beat.fractions
        spread = " to ".join(dict.fromkeys(f"{extreme(fractions or [0]):.0f}" for extreme in (min, max)))
        sentences = [
            f"This is the mean of {len(fractions)} beats, which give {spread} %." if len(fractions) > 1 else "",
            f"Left out, since they cannot be measured: {counted(self.beat.left_out, 'beat')}."
            if self.beat.left_out
            else "",
            self.function.caution,
            "Single-plane method of discs. Valid only in an apical view, and if both outlines are right: check them.",
            "" if view_of(case) else "The file does not name its view.",
            f"No volumes: {self.function.edv.reason}." if self.function.edv.reason else "",
            "" if self.in_mm or case.spacing or case.shown_aspect != 1 else "Pixels are taken as square.",
        ]
        return list(filter(None, sentences))


def ventricle(
    case: Case,
    mask: Callable[[int], Bools],
    distrust: str = "",
    estimate: Estimate | None = None,
    survey: Callable[[int], Surroundings] = _survey_nothing,
    map_frames: MapFrames = map,
) -> Ventricle:
    """Measure the left ventricle of a video by the method of discs.

    Args:
        case: the video. If its metadata name end diastole and end systole, only these frames count.
        mask: returns the cavity [H,W] in a frame.
        distrust: why the masks are not trusted; empty if they are.
        estimate: that of the cavity's masks, with which only trusted frames of one stretch count.
        survey: returns what lies around the cavity in a frame.
        map_frames: see `find_beat`.
    """
    doubts, cuts = (estimate.doubts, estimate.cuts) if estimate else ((), ())
    view, named = view_of(case), named_frames(case)
    reason = view_obstacle(case) or distrust
    places = [_place(mask, named or range(case.frames))] if case.regions and not reason else []
    spacing, unscaled = scale_of(case, places)
    if reason or unscaled == Reason.REGIONS:
        return _unmeasured(reason or unscaled)
    pixel = spacing or (1.0, case.shown_aspect)
    if named:
        (large, fault), (small, other) = (outline(mask(frame), pixel, survey(frame)) for frame in named)
        order = Reason.REVERSED if summed_discs(small, small) > summed_discs(large, large) else ""
        doubt = next(filter(None, (doubts[frame] for frame in named if doubts)), "")
        apart = Reason.APART if any(min(named) < cut <= max(named) for cut in cuts) else ""
        brief = Reason.BRIEF if case.frames >= FEWEST_FRAMES and np.ptp(named) < FEWEST_STEPS else ""
        both = np.stack([large, small])
        obstacle = doubt or apart or brief or fault or other or order or judge_areas(both)
        beat = Beat(named, both, obstacle, each=[(named, both)])
    else:
        beat = find_beat(map(mask, range(case.frames)), pixel, duration(case), doubts, cuts, survey, map_frames)
    if reason := beat.obstacle or ("" if view else shape_obstacle(elongation(mask(n), pixel) for n in beat.frames)):
        return _unmeasured(reason)
    in_mm = spacing is not None and not (estimate and any(cut <= beat.frames[0] for cut in list_changes(estimate)))
    function = of_discs(beat.discs, beat.discs, in_mm)
    if function.ef.reason:
        return _unmeasured(function.ef.reason)
    if not named and function.ef.value < WOBBLE:
        return _unmeasured(Reason.NO_BEAT)
    if beat.fractions:
        function = function._replace(ef=Reading(float(np.mean(beat.fractions)), "%"))
    function = withheld(Reason.CHANGED)._replace(ef=function.ef) if spacing and not in_mm else function
    return Ventricle(function, beat, in_mm, pixel, survey)


def list_changes(estimate: Estimate) -> list[int]:
    """Return the cuts at which the scale may change: all but those before which no mask of this class is trusted."""
    is_trusted = np.isfinite(estimate.dice) & (np.array(estimate.doubts) == "")
    return [cut for cut in estimate.cuts if is_trusted[:cut].any()]


def _make_survey(
    case: Case, read_mask: Callable[[int], Array], output: OutputSpec | None, cuts: Sequence[int]
) -> Callable[[int], Surroundings]:
    """Return a function that finds what lies around the cavity in a frame, with the evidence of its whole stretch."""
    may_show_beat = case.frames >= FEWEST_FRAMES or named_frames(case)
    if output is None or not may_show_beat or view_obstacle(case):
        return _survey_nothing
    sector = find_sector(case, read_mask(0).shape)
    stretches = itertools.starmap(range, itertools.pairwise([0, *cuts, case.frames]))
    surveys = [survey_cine(read_mask, frames, output, sector, case.shown_aspect) for frames in stretches]
    return lambda frame: surveys[bisect.bisect(cuts, frame)](frame)


def measure_cavity(
    case: Case,
    read_mask: Callable[[int], Array],
    label: int,
    distrust: str,
    quality: Quality | None,
    output: OutputSpec | None = None,
    map_frames: MapFrames = map,
) -> Ventricle:
    """Measure the class of predicted masks that is the left ventricle; see `ventricle`.

    If the masks are doubted and ``quality`` says which, doubts about other classes and frames withhold nothing.
    With the ``output`` that names the classes, the atrium, the wall and the sector are taken into account.
    """
    estimate = quality.classes[label - 1] if quality and quality.classes else None
    distrust = "" if quality and estimate and quality.doubt else distrust
    survey = _make_survey(case, read_mask, output, estimate.cuts if estimate else ())
    return ventricle(case, lambda frame: read_mask(frame) == label, distrust, estimate, survey, map_frames)


def _place(mask: Callable[[int], Bools], frames: Sequence[int]) -> Bools:
    """Return where the ventricle lies [H,W], without stray islands and without what only a few frames show."""
    count = np.zeros((1, 1), np.int32)
    for frame in frames:
        count = count + largest_piece(mask(frame))
    return np.asarray(count > 0.1 * count.max())


def of_discs(one: Floats, other: Floats, in_mm: bool) -> Function:
    """Judge the discs [2,DISCS+1] of two views at end diastole and end systole; a single view is given twice."""
    return function_of(summed_discs(one[0], other[0]), summed_discs(one[1], other[1]), in_mm)


def _unmeasured(reason: str) -> Ventricle:
    return Ventricle(withheld(reason), Beat((), np.empty(0), reason))


def code_obstacle(case: Case) -> str:
    """Say why values get no standard codes, which state that this is an A4C or A2C view by ultrasound."""
    if case.modality != "US":
        return Reason.MODALITY
    if obstacle := view_obstacle(case):
        return obstacle
    return {"": Reason.NO_VIEW, "a3c": Reason.NO_CODE}.get(view_of(case), "")


def learnt(output: OutputSpec, number: int, value: float) -> Reading:
    """Judge a number that a model predicts directly; one that is not among `QUANTITIES` passes as it is.

    A model records no units. The unit is the one in the number's name, or else one in which its mean over the training
    cases is plausible; it is returned only if there is no other.
    """
    name = output.classes[number]
    known = quantity(name) or (quantity(output.name) if len(output.classes) == 1 else None)
    if not math.isfinite(value):
        return Reading(reason=Reason.NO_ANSWER)
    if known is None:
        return Reading(value)
    stated = split_unit(name.strip())[1]
    fitting = [unit for unit in known.sizes if not output.center or known.is_plausible(output.center[number], unit)]
    readings = [judged(known.name, value, unit) for unit in ([stated] if stated in known.sizes else fitting)]
    if len(readings) == 1:
        return readings[0]
    return readings[0] if readings and all(each.reason for each in readings) else Reading(value)
