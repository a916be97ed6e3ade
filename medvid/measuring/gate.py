"""Measure the left ventricle in a video's masks, and withhold every value that would not be valid.

A wrong number is worse than none, so each value comes as a `Reading`: a number with its unit, or the reason why there
is none. Metrics, reports, DICOM results and the web page all use these checks. `measure_lv_function` applies them in
this order:

1. The metadata allow an apical ultrasound view (`view_obstacle`), and the masks are trusted.
2. The masks show a whole beat (`medvid.measuring.beat`), or the metadata name its frames (`_check_annotated_beat`).
3. If the view is unknown, the ventricle is elongated, as it is in an apical view (`shape_obstacle`).
4. The values are physiologically possible (`medvid.measuring.quantities`).

The volumes also need a pixel spacing. The ejection fraction is a ratio, and is reported without one. A function named
``…_obstacle`` returns a `Reason`, or an empty string if nothing is wrong. *Discs* are the diameters and the long axis
of the method of discs (`medvid.measuring.ventricle`), and *cuts* are the frames at which the scene changes.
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
    MIN_CINE_FRAMES,
    Beat,
    MapFrames,
    explain_area_mismatch,
    find_beat,
    get_annotated_ed_es_frames,
    get_duration_s,
    measure_outline,
)
from medvid.measuring.curve_shape import MASK_NOISE_PERCENT, MIN_SYSTOLE_FRAMES
from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.measuring.quantities import QUANTITIES, find_quantity, split_unit
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import keep_largest_component
from medvid.measuring.surroundings import find_sector, make_surroundings_finder
from medvid.measuring.ventricle import (
    NO_SURROUNDINGS,
    Surroundings,
    compute_ejection_fraction,
    compute_volume_ml,
    measure_elongation,
)
from medvid.measuring.vocabulary import find_term
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import SUBSAMPLED_READER
from medvid_core.specs import OutputSpec

APICAL_VIEWS = ("a4c", "a2c", "a3c")
MIN_ELONGATION = 1.3
"""Where the view is unknown, a ventricle must be this much longer than wide, as the mean of both ends of the beat.

All of 349 apical views of CAMUS are; about nine in ten short-axis slices of Sunnybrook are not.
"""

_NOT_APICAL = re.compile(
    r"short|sax|ps?lax|sternal|subcostal|subxiph|esophag|gastric|inflow|outflow|m.?mode|(5|five).?ch|a5c|ap5"
    r"|(?<![a-z])(sa|ivc|rv|rv[io]t|t[eo]e|[pc]w|other)(?![a-z])",
    re.IGNORECASE,
)
"""Matches views to which the method of discs does not apply. One focused on the right ventricle cuts off the left."""

UNUSUAL_EF_WARNING = (
    "Few hearts have such an ejection fraction, and a wrong outline can give it too. Check both outlines."
)


@dataclass(frozen=True)
class Reading:
    """A measured value with its unit. If it is withheld, ``reason`` explains why, and the value is NaN."""

    value: float = math.nan
    unit: str = ""
    reason: str = ""


class VentricularFunction(NamedTuple):
    """The ejection fraction of a left ventricle, and its volumes at end diastole and end systole."""

    ef: Reading
    edv: Reading
    esv: Reading

    @property
    def caution(self) -> str:
        """A warning if the ejection fraction is unusual; else empty."""
        is_unusual = not self.ef.reason and not QUANTITIES["ejection_fraction"].is_plausible(self.ef.value)
        return UNUSUAL_EF_WARNING if is_unusual else ""


def validate_value(name: str, value: float, unit: str = "") -> Reading:
    """Return a reading of one of `QUANTITIES`, withheld unless it is plausible. ``unit`` defaults to the quantity's."""
    definition = QUANTITIES[name]
    if definition.is_plausible(value, unit):
        return Reading(value, unit or definition.unit)
    return Reading(reason=Reason.IMPLAUSIBLE if definition.is_possible(value, unit) else Reason.IMPOSSIBLE)


def withhold_function(reason: str) -> VentricularFunction:
    """Return a result in which all three values are withheld for one reason."""
    return VentricularFunction(*[Reading(reason=reason)] * 3)


def validate_volumes(edv: float, esv: float, in_ml: bool) -> VentricularFunction:
    """Check two volumes. Without a possible ejection fraction all is withheld; without a scale, only the volumes.

    The scale is rejected if it gives an end-diastolic volume that no human heart has.
    """
    ef = Reading(compute_ejection_fraction(edv, esv) if edv > 0 else math.nan, "%")
    if not QUANTITIES["ejection_fraction"].is_possible(ef.value):
        return withhold_function(Reason.IMPOSSIBLE)
    reason = validate_value("edv", edv).reason if in_ml else Reason.NO_SCALE
    if reason:
        return withhold_function(reason)._replace(ef=ef)
    return VentricularFunction(ef, Reading(edv, "ml"), Reading(esv, "ml"))


def get_view(case: Case) -> str:
    """Return the vocabulary's name for the view that the data set states, or else the file.

    It is ``other`` for a non-apical view that the vocabulary lacks, and empty if the view is unknown.
    """
    for stated in (case.view, case.shows):
        if entry := find_term(stated, "view") or find_term(f"a{stated}", "view"):  # 4C is A4C
            return entry.name
        if _NOT_APICAL.search(stated):
            return "other"
    return ""


def view_obstacle(case: Case) -> str:
    """Return why the apical formulas do not apply, judging by the metadata alone; empty if they may apply."""
    if case.modality not in ("", "US"):
        return Reason.MODALITY
    if case.shows in Case.MODES:
        return Reason.MODE
    if get_view(case) not in ("", *APICAL_VIEWS):
        return Reason.VIEW
    if case.has_changing_scale:
        return Reason.RESCALED
    if not case.source_frames:  # it has every frame of the recording
        return ""
    return Reason.SUBSAMPLED if _is_subsampled(case) else Reason.PREPARED


def _is_subsampled(case: Case) -> bool:
    """Whether a case that lacks frames reads the others from the recording, and not from a preprocessor's output."""
    video = case.streams.get("video")
    return video is not None and video.reader in (SUBSAMPLED_READER, "frames")


def shape_obstacle(elongations: Iterable[float]) -> str:
    """Return `Reason.ROUND` if a ventricle is too round for an apical view; else empty.

    ``elongations`` holds its `measure_elongation` at end diastole and at end systole.
    """
    return Reason.ROUND if np.mean(list(elongations)) < MIN_ELONGATION else ""


def find_pixel_spacing(case: Case, masks: Iterable[Bools]) -> tuple[tuple[float, float] | None, str]:
    """Return the mm per pixel (row, column) at the location of some masks [H,W]; or None, and the reason."""
    if case.has_changing_scale:
        return None, Reason.RESCALED
    if case.unexpected_mode and not case.regions:
        return None, Reason.MODE
    union = np.zeros((1, 1), bool)
    if case.regions:  # DICOM's ultrasound regions may each have their own spacing
        for mask in masks:
            union = union | mask
    spacing = case.spacing_at(np.argwhere(union))
    if spacing:
        return spacing, ""
    return spacing, Reason.REGIONS if union.any() else Reason.NO_SCALE


def _get_no_surroundings(frame: int) -> Surroundings:
    return NO_SURROUNDINGS


@dataclass(frozen=True)
class VentricleMeasurement:
    """The measurement of the left ventricle in the predicted masks of one video.

    Attributes:
        function: the values, or the reasons.
        beat: the beats in which they were measured.
        in_mm: whether its discs are in mm.
        pixel: the height and the width of a pixel, in the unit of the discs.
        get_surroundings: returns what lies around the cavity in a frame.
    """

    function: VentricularFunction
    beat: Beat
    in_mm: bool = False
    pixel: tuple[float, float] = (1.0, 1.0)
    get_surroundings: Callable[[int], Surroundings] = field(default=_get_no_surroundings, compare=False, repr=False)

    def list_caveats(self, case: Case) -> list[str]:
        """Return the sentences that a reader must know about the ejection fraction."""
        sentences = []
        fractions = self.beat.ejection_fractions
        if len(fractions) > 1:
            lowest = f"{min(fractions):.0f}"
            highest = f"{max(fractions):.0f}"
            spread = lowest if lowest == highest else f"{lowest} to {highest}"
            sentences.append(f"This is the mean of {len(fractions)} beats, which give {spread} %.")
        if self.beat.num_excluded:
            sentences.append(
                f"{counted(self.beat.num_excluded, 'beat')} could not be measured, and had to be excluded."
            )
        if self.function.caution:
            sentences.append(self.function.caution)
        sentences.append(
            "Single-plane method of discs. Valid only in an apical view, and if both outlines are right: check them."
        )
        if not get_view(case):
            sentences.append("The file does not name its view.")
        if self.function.edv.reason:
            sentences.append(f"No volumes: {self.function.edv.reason}.")
        knows_pixel_shape = self.in_mm or case.spacing or case.shown_aspect != 1
        if not knows_pixel_shape:
            sentences.append("Pixels are taken as square.")
        return sentences


def measure_lv_function(
    case: Case,
    read_mask: Callable[[int], Bools],
    unreliable_reason: str = "",
    estimate: ClassQuality | None = None,
    get_surroundings: Callable[[int], Surroundings] = _get_no_surroundings,
    map_frames: MapFrames = map,
) -> VentricleMeasurement:
    """Measure the left ventricle of a video by the method of discs.

    Args:
        case: the video. If its metadata name end diastole and end systole, only these frames count.
        read_mask: returns the cavity [H,W] in a frame.
        unreliable_reason: why the masks are not trusted; empty if they are.
        estimate: the quality of the cavity's masks. With it, only the reliable frames of one segment are used.
        get_surroundings: returns what lies around the cavity in a frame.
        map_frames: see `find_beat`.
    """
    frame_warnings = estimate.doubts if estimate else ()
    cuts = estimate.cuts if estimate else ()
    annotated_frames = get_annotated_ed_es_frames(case)
    if reason := view_obstacle(case) or unreliable_reason:
        return _withhold_measurement(reason)

    # A DICOM file may have several ultrasound regions with different spacings, so the ventricle's location matters.
    ventricle_masks = [_find_usual_region(read_mask, annotated_frames or range(case.frames))] if case.regions else []
    spacing, spacing_problem = find_pixel_spacing(case, ventricle_masks)
    if spacing_problem == Reason.REGIONS:
        return _withhold_measurement(spacing_problem)
    pixel = spacing or (1.0, case.shown_aspect)

    if annotated_frames:
        outlines = [measure_outline(read_mask(frame), pixel, get_surroundings(frame)) for frame in annotated_frames]
        beat = _check_annotated_beat(case, annotated_frames, outlines, frame_warnings, cuts)
    else:
        masks = map(read_mask, range(case.frames))
        beat = find_beat(masks, pixel, get_duration_s(case), frame_warnings, cuts, get_surroundings, map_frames)
    reason = beat.failure_reason
    if not reason and not get_view(case):
        reason = shape_obstacle(measure_elongation(read_mask(frame), pixel) for frame in beat.frames)
    if reason:
        return _withhold_measurement(reason)

    in_mm = spacing is not None and not _follows_scale_change(beat, estimate)
    function = _compute_function(beat, in_mm, is_annotated=bool(annotated_frames))
    if function.ef.reason:
        return _withhold_measurement(function.ef.reason)
    if spacing and not in_mm:
        function = withhold_function(Reason.CHANGED)._replace(ef=function.ef)
    return VentricleMeasurement(function, beat, in_mm, pixel, get_surroundings)


def _follows_scale_change(beat: Beat, estimate: ClassQuality | None) -> bool:
    """Return whether the scale may have changed before a beat. The file's pixel spacing holds only until then."""
    ed_frame = beat.frames[0]
    return estimate is not None and any(cut <= ed_frame for cut in list_scale_changes(estimate))


def _compute_function(beat: Beat, in_mm: bool, is_annotated: bool) -> VentricularFunction:
    """Return the ejection fraction and the volumes of a beat, whose frames are either annotated or detected."""
    function = validate_discs(beat.discs, beat.discs, in_mm)
    if function.ef.reason:
        return function
    # Between detected frames, so small a change could be noise in the masks. Annotated frames are trusted.
    if not is_annotated and function.ef.value < MASK_NOISE_PERCENT:
        return withhold_function(Reason.NO_BEAT)
    # Report the mean of the beats' ejection fractions, and not the ejection fraction of their mean volumes.
    if beat.ejection_fractions:
        return function._replace(ef=Reading(float(np.mean(beat.ejection_fractions)), "%"))
    return function


def _check_annotated_beat(
    case: Case,
    key_frames: tuple[int, ...],
    outlines: Sequence[tuple[Floats, str]],
    frame_warnings: Sequence[str],
    cuts: Sequence[int],
) -> Beat:
    """Return the beat between the end-diastolic and end-systolic frames that the metadata name, or why it is unusable.

    ``outlines`` holds the result of `measure_outline` for both frames.
    """
    (ed_discs, ed_problem), (es_discs, es_problem) = outlines
    both_discs = np.stack([ed_discs, es_discs])
    key_frame_warnings = [frame_warnings[frame] for frame in key_frames] if frame_warnings else []
    warning = next(filter(None, key_frame_warnings), "")
    if warning:
        reason = warning
    elif any(min(key_frames) < cut <= max(key_frames) for cut in cuts):
        reason = Reason.APART
    elif case.frames >= MIN_CINE_FRAMES and np.ptp(key_frames) < MIN_SYSTOLE_FRAMES:
        reason = Reason.BRIEF
    elif ed_problem or es_problem:
        reason = ed_problem or es_problem
    elif compute_volume_ml(es_discs, es_discs) > compute_volume_ml(ed_discs, ed_discs):
        reason = Reason.REVERSED
    else:
        reason = explain_area_mismatch(both_discs)
    return Beat(key_frames, both_discs, reason, per_beat=[(key_frames, both_discs)])


def list_scale_changes(estimate: ClassQuality) -> list[int]:
    """Return the scene cuts at which the scale may change.

    A cut counts only if a trusted mask of this class comes before it.
    """
    is_trusted = np.isfinite(estimate.dice) & (np.array(estimate.doubts) == "")
    return [cut for cut in estimate.cuts if is_trusted[:cut].any()]


def _make_finder_by_segment(
    case: Case, read_mask: Callable[[int], Array], output: OutputSpec | None, cuts: Sequence[int]
) -> Callable[[int], Surroundings]:
    """Return a function from a frame's index to its `Surroundings`, using the evidence of the frame's whole segment."""
    may_show_beat = case.frames >= MIN_CINE_FRAMES or get_annotated_ed_es_frames(case)
    if output is None or not may_show_beat or view_obstacle(case):
        return _get_no_surroundings
    sector = find_sector(case, read_mask(0).shape)
    segments = itertools.starmap(range, itertools.pairwise([0, *cuts, case.frames]))
    finders = [make_surroundings_finder(read_mask, frames, output, sector, case.shown_aspect) for frames in segments]
    return lambda frame: finders[bisect.bisect(cuts, frame)](frame)


def measure_cavity(
    case: Case,
    read_mask: Callable[[int], Array],
    label: int,
    unreliable_reason: str,
    quality: Quality | None,
    output: OutputSpec | None = None,
    map_frames: MapFrames = map,
) -> VentricleMeasurement:
    """Measure the class of predicted masks that is the left ventricle; see `measure_lv_function`.

    Args:
        case: the video.
        read_mask: returns the class map [H,W] of a frame.
        label: the mask value of the left ventricle's cavity.
        unreliable_reason: why the masks are not trusted; empty if they are.
        quality: the estimated quality of the masks. If it says which classes and frames are unreliable, only those of
            the cavity count, in place of ``unreliable_reason``.
        output: names the classes. With it, the atrium, the wall and the sector help to locate the mitral plane.
        map_frames: see `find_beat`.
    """
    estimate = quality.classes[label - 1] if quality and quality.classes else None
    if quality and estimate and quality.doubt:
        unreliable_reason = ""  # the estimate gives the reasons frame by frame
    get_surroundings = _make_finder_by_segment(case, read_mask, output, estimate.cuts if estimate else ())
    return measure_lv_function(
        case, lambda frame: read_mask(frame) == label, unreliable_reason, estimate, get_surroundings, map_frames
    )


def _find_usual_region(read_mask: Callable[[int], Bools], frames: Sequence[int]) -> Bools:
    """Return where the ventricle lies [H,W], without stray islands and without what only a few frames show."""
    count = np.zeros((1, 1), np.int32)
    for frame in frames:
        count = count + keep_largest_component(read_mask(frame))
    return np.asarray(count > 0.1 * count.max())


def validate_discs(first_view: Floats, second_view: Floats, in_mm: bool) -> VentricularFunction:
    """Check the volumes from two views' discs [2,DISCS+1] at end diastole and systole. For one plane, pass it twice."""
    return validate_volumes(
        compute_volume_ml(first_view[0], second_view[0]), compute_volume_ml(first_view[1], second_view[1]), in_mm
    )


def _withhold_measurement(reason: str) -> VentricleMeasurement:
    no_beat = Beat(frames=(), discs=np.empty(0), failure_reason=reason)
    return VentricleMeasurement(withhold_function(reason), no_beat)


def code_obstacle(case: Case) -> str:
    """Return why values get no standard DICOM codes, which assert an A4C or A2C ultrasound view; empty if they do."""
    if case.modality != "US":
        return Reason.MODALITY
    if obstacle := view_obstacle(case):
        return obstacle
    reason_by_view = {"": Reason.NO_VIEW, "a3c": Reason.NO_CODE}
    return reason_by_view.get(get_view(case), "")


def validate_predicted_number(output: OutputSpec, index: int, value: float) -> Reading:
    """Check a number that a model predicts directly. One that is not among `QUANTITIES` passes unchanged.

    A model records no units. The unit is the one in the number's name, or else one in which its mean over the training
    cases is plausible; it is returned only if there is no other.
    """
    name = output.classes[index]
    definition = find_quantity(name) or (find_quantity(output.name) if len(output.classes) == 1 else None)
    if not math.isfinite(value):
        return Reading(reason=Reason.NO_ANSWER)
    if definition is None:
        return Reading(value)
    stated_unit = split_unit(name.strip())[1]
    plausible_units = [
        unit for unit in definition.sizes if not output.center or definition.is_plausible(output.center[index], unit)
    ]
    units = [stated_unit] if stated_unit in definition.sizes else plausible_units
    readings = [validate_value(definition.name, value, unit) for unit in units]
    if len(readings) == 1:
        return readings[0]
    # The unit is ambiguous or unknown. The value is withheld only if it fails in each unit that it might have.
    fails_in_every_unit = bool(readings) and all(reading.reason for reading in readings)
    return readings[0] if fails_in_every_unit else Reading(value)
