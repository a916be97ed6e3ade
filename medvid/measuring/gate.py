"""Measure the left ventricle in a video's masks, and withhold every value that would not be valid.

Each value comes as a `Reading`: a number with its unit, or the `Reason` why there is none. `measure_lv_function`
applies the checks in this order:

1. The metadata allow an apical ultrasound view (`view_obstacle`), and the masks are trusted.
2. The masks show a whole beat (`find_beat`), or the metadata name its frames (`check_annotated_beat`).
3. If the view is unknown, the ventricle is elongated, as it is in an apical view (`shape_obstacle`).
4. The values are physiologically possible (`validate_discs`).

The volumes also need a pixel spacing. The ejection fraction is a ratio, and is reported without one. A function named
``…_obstacle`` returns a `Reason`, or an empty string if nothing is wrong. *Discs* are the diameters and the long axis
of the method of discs. *Cuts* are the frames at which the scene changes, and *segments* the parts between them. The
`Surroundings` of the cavity, such as the atrium, tell which of its ends is the base.
"""

import bisect
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from medvid.formatting import counted
from medvid.measuring.beat import (
    Beat,
    MapFrames,
    check_annotated_beat,
    find_beat,
    get_annotated_ed_es_frames,
    get_duration_s,
)
from medvid.measuring.curve_shape import MASK_NOISE_PERCENT, MIN_CINE_FRAMES
from medvid.measuring.echo_views import get_view, shape_obstacle, view_obstacle
from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.measuring.outlines import measure_outline
from medvid.measuring.pixel_spacing import find_pixel_spacing, list_scale_changes
from medvid.measuring.readings import Reading, VentricularFunction, validate_discs, withhold_function
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import keep_largest_component
from medvid.measuring.surroundings import find_sector, make_surroundings_finder
from medvid.measuring.ventricle import (
    NO_SURROUNDINGS,
    Surroundings,
    measure_elongation,
)
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

_MIN_USUAL_FRACTION = 0.1
"""A pixel is in the ventricle's usual region if it is covered this often, relative to the most frequent pixel."""


def _get_no_surroundings(frame: int) -> Surroundings:
    return NO_SURROUNDINGS


@dataclass(frozen=True)
class VentricleMeasurement:
    """The measurement of the left ventricle in the predicted masks of one video.

    Attributes:
        function: the ejection fraction and the volumes, or why they are withheld.
        beat: the beats in which they were measured.
        in_mm: whether the discs of the beats are in mm.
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
    estimate = quality.classes[label - 1] if quality and quality.classes else None  # they omit the background
    if quality and estimate and quality.doubt:
        unreliable_reason = ""  # the estimate gives the reasons frame by frame
    get_surroundings = _make_finder_by_segment(case, read_mask, output, estimate.cuts if estimate else ())
    return measure_lv_function(
        case, lambda frame: read_mask(frame) == label, unreliable_reason, estimate, get_surroundings, map_frames
    )


def _make_finder_by_segment(
    case: Case, read_mask: Callable[[int], Array], output: OutputSpec | None, cuts: Sequence[int]
) -> Callable[[int], Surroundings]:
    """Return a function from a frame's index to its `Surroundings`, using the evidence of the frame's whole segment."""
    may_show_beat = case.frames >= MIN_CINE_FRAMES or get_annotated_ed_es_frames(case)
    if output is None or not may_show_beat or view_obstacle(case):
        return _get_no_surroundings
    sector = find_sector(case, read_mask(0).shape)
    finders = [
        make_surroundings_finder(read_mask, range(start, stop), output, sector, case.shown_aspect)
        for start, stop in itertools.pairwise([0, *cuts, case.frames])
    ]

    def find_surroundings(frame: int) -> Surroundings:
        segment_index = bisect.bisect(cuts, frame)
        return finders[segment_index](frame)

    return find_surroundings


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

    spacing, spacing_problem = _find_ventricle_spacing(case, read_mask, annotated_frames or range(case.frames))
    if spacing_problem == Reason.REGIONS:
        return _withhold_measurement(spacing_problem)
    pixel = spacing or (1.0, case.shown_aspect)  # without a spacing, only a pixel's shape is known

    if annotated_frames:
        outlines = [measure_outline(read_mask(frame), pixel, get_surroundings(frame)) for frame in annotated_frames]
        beat = check_annotated_beat(case, annotated_frames, outlines, frame_warnings, cuts)
    else:
        masks = map(read_mask, range(case.frames))
        beat = find_beat(masks, pixel, get_duration_s(case), frame_warnings, cuts, get_surroundings, map_frames)
    if beat.failure_reason:
        return _withhold_measurement(beat.failure_reason)
    is_view_known = bool(get_view(case))
    if not is_view_known:
        elongations = [measure_elongation(read_mask(frame), pixel) for frame in beat.frames]
        if reason := shape_obstacle(elongations):
            return _withhold_measurement(reason)

    in_mm = spacing is not None and not _follows_scale_change(beat, estimate)
    function = _compute_function(beat, in_mm, is_annotated=bool(annotated_frames))
    if function.ef.reason:
        return _withhold_measurement(function.ef.reason)
    if spacing and not in_mm:  # a spacing is known, but may no longer hold
        function = withhold_function(Reason.CHANGED)._replace(ef=function.ef)
    return VentricleMeasurement(function, beat, in_mm, pixel, get_surroundings)


def _find_ventricle_spacing(
    case: Case, read_mask: Callable[[int], Bools], frames: Sequence[int]
) -> tuple[tuple[float, float] | None, str]:
    """Return the mm per pixel at the ventricle; or None, and the reason."""
    # The ventricle's location matters only if a DICOM file has ultrasound regions, each with its own spacing.
    locations = [_find_usual_region(read_mask, frames)] if case.regions else []
    return find_pixel_spacing(case, locations)


def _find_usual_region(read_mask: Callable[[int], Bools], frames: Sequence[int]) -> Bools:
    """Return where the ventricle lies [H,W], without stray islands and without what only a few frames show."""
    count = np.zeros((1, 1), np.int32)
    for frame in frames:
        count = count + keep_largest_component(read_mask(frame))
    return np.asarray(count > _MIN_USUAL_FRACTION * count.max())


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


def _withhold_measurement(reason: str) -> VentricleMeasurement:
    no_beat = Beat(frames=(), discs=np.empty(0), failure_reason=reason)
    return VentricleMeasurement(withhold_function(reason), no_beat)
