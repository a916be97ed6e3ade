"""Measure each lesion in the final mask of its best frame, at the resolution of the recording.

The tracker (``following``) has chosen each lesion's best frame, and stored its pixels at the network's resolution.
`measure_lesion` maps those to the video, intersects them with the final mask, and places two *calipers*: the longest
diameter, and the longest one perpendicular to it. Sizes are in mm if the pixel spacing is known, or else in pixels.
Points are (x, y), and a pixel's size is (width, height).
"""

from collections.abc import Sequence
from dataclasses import replace

import cv2
import numpy as np
import scipy
from scipy import ndimage

from medvid.formatting import counted
from medvid.measuring.pixel_spacing import find_pixel_spacing, list_scale_changes
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import LesionTrack
from medvid.prediction.segments import FrameClock
from medvid_core import Measurements, PredictedMasks, Value
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

_PIXEL_EDGE_OFFSETS = np.array([(-0.5, 0), (0.5, 0), (0, -0.5), (0, 0.5)])
"""An outline runs through the midpoints of its pixels' edges. Their corners would make every disc too large."""

_MIN_CLEARANCE = 2
"""A lesion that is closer to the sector's edge than this many of the network's pixels may continue beyond it."""


def measure_lesions(masks: PredictedMasks) -> Measurements:
    """Return the lesions as events, with their count and the size of the most confident one."""
    if not masks.output.lesions or masks.tracks is None:
        return Measurements()
    lesions = _list_lesions(masks, masks.tracks)
    values = [Value("lesion_count", len(lesions))]
    if not lesions:
        values += [Value("lesion_diameter", withheld="no lesion was found")]
        return Measurements(values, findings=["No lesion was found. That does not rule one out."])
    most_confident = lesions[0]
    values += [
        Value("lesion_confidence", most_confident.confidence),
        Value("lesion_diameter", most_confident.diameter, most_confident.unit),
    ]
    subject = "It" if len(lesions) == 1 else "The surest"
    findings = [
        f"The model found {counted(len(lesions), 'lesion')}.",
        f"{subject} measures {most_confident.describe_size()}.",
    ]
    if any(lesion.unit == "pixels" for lesion in lesions):
        findings += ["Pixels do not tell the true size: a closer camera or a higher zoom makes a lesion look larger."]
    return Measurements(values, lesions, findings)


def _list_lesions(masks: PredictedMasks, tracks: Sequence[LesionTrack]) -> list[Lesion]:
    """Return the lesions of a video, the most confident first."""
    output = masks.output
    quality = masks.quality
    adaptation = masks.adaptation or Adaptation()
    clock = FrameClock.from_case(masks.case)
    class_qualities = quality.classes if quality else ()  # one for each foreground class
    scale_change_frames = [cut for estimate in class_qualities for cut in list_scale_changes(estimate)]
    unscaled = replace(masks.case, spacing=None, regions=(), pixel_aspect=masks.case.shown_aspect)
    lesions: list[Lesion] = []
    for track in tracks:
        sector = adaptation.find_segment(track.best_frame).outline
        mask = masks.read(track.best_frame)
        # After a change of the image, such as a zoom, the pixel spacing from the header may no longer hold.
        has_scale_changed = any(cut <= track.best_frame for cut in scale_change_frames)
        case = unscaled if has_scale_changed else masks.case
        lesion = measure_lesion(len(lesions) + 1, track, mask, output, case, sector)
        if lesion is None:
            continue
        if class_qualities:
            foreground_index = output.mask_classes.index(lesion.label) - 1
            lesion = replace(lesion, doubt=class_qualities[foreground_index].doubts[track.best_frame])
        elif quality:
            lesion = replace(lesion, doubt=quality.doubt)
        lesions.append(_add_times(lesion, track, clock))
    # Among equally confident lesions, the one that is visible for longer comes first.
    return sorted(lesions, key=lambda lesion: (-lesion.confidence, lesion.start_frame - lesion.end_frame))


def _add_times(lesion: Lesion, track: LesionTrack, clock: FrameClock) -> Lesion:
    """Return a lesion with its times, and with its frames numbered as in the original recording."""
    segment = clock.make_segment(lesion.label, slice(track.first_frame, track.last_frame + 1))
    return replace(
        lesion,
        best_frame=int(clock.frames[track.best_frame]),
        start_frame=segment.start_frame,
        end_frame=segment.end_frame,
        start_s=segment.start_s,
        end_s=segment.end_s,
    )


def measure_lesion(
    number: int,
    track: LesionTrack,
    mask: Array,
    output: OutputSpec,
    case: Case | None,
    sector: Sequence[Sequence[float]],
) -> Lesion | None:
    """Return a lesion without its times; None if the mask [H,W] of its best frame does not show it.

    ``case`` gives the scale. ``sector`` has the corners (x, y) of the imaged area, and is empty if that is unknown.
    """
    assert track.best_pixels is not None
    assert track.best_affine is not None
    to_network = track.best_affine[:2]
    lesion_values = list_lesion_values(output)  # the mask values of the classes that are lesions
    is_tracked = _warp_to_video(track.best_pixels, to_network, mask.shape)
    inside = is_tracked & np.isin(mask, lesion_values, kind="sort")
    area_px = int(np.count_nonzero(inside))
    if not area_px:
        return None
    pixels_by_class = np.bincount(mask[inside], minlength=len(output.mask_classes))

    spacing = None
    if case:
        spacing, _ = find_pixel_spacing(case, [inside])
    if spacing:
        row_mm, column_mm = spacing
        pixel_size = np.array((column_mm, row_mm))
        area = round(area_px * row_mm * column_mm, 2)
    else:
        pixel_size = np.array((case.shown_aspect if case else 1.0, 1.0))
        area = area_px

    contours, _ = cv2.findContours(inside.view(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE)
    contour = np.concatenate(contours)  # [N,1,2]
    outline = (contour + _PIXEL_EDGE_OFFSETS).reshape(-1, 2) * pixel_size
    calipers = _place_calipers(outline, strip_width=pixel_size.max())
    diameter, across = np.linalg.norm(calipers[:, 1] - calipers[:, 0], axis=1).round(2).tolist()
    reaches_sector = bool(sector) and _measure_clearance(contour, np.array([sector]), to_network) < _MIN_CLEARANCE
    return Lesion(
        number=number,
        label=output.mask_classes[pixels_by_class.argmax()],
        start_frame=track.first_frame,
        end_frame=track.last_frame,
        confidence=round(track.confidence, 4),
        peak=round(track.peak, 6),
        best_frame=track.best_frame,
        box=cv2.boundingRect(contour),
        diameter=diameter,
        diameter_across=across,
        area=area,
        unit="mm" if spacing else "pixels",
        shares={output.mask_classes[value]: round(int(pixels_by_class[value]) / area_px, 3) for value in lesion_values},
        cut_off=_touches_edge(inside) or _touches_edge(track.best_pixels) or reaches_sector,
        calipers=(calipers / pixel_size).round(1).tolist(),
    )


def _warp_to_video(pixels: Bools, to_network: Array, video_size: tuple[int, ...]) -> Bools:
    """Return a mask of the network's resolution in that of the video. Partly covered pixels belong to it."""
    height, width = video_size
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    return np.asarray(cv2.warpAffine(pixels.astype(np.float32), to_network, (width, height), flags=flags) > 0)


def _place_calipers(outline: Floats, strip_width: float) -> Floats:
    """Return the longest diameter of an outline [N,2], and the longest perpendicular one, as [caliper, end, (x, y)].

    To find the second, the outline is cut into strips perpendicular to the first.
    """
    start, end = _find_farthest_points(outline)
    # Express the outline in coordinates along and across the longest diameter.
    x, y = (end - start) / np.linalg.norm(end - start)
    axes = np.array([(x, y), (-y, x)])
    along, across = axes @ (outline - start).T

    strip_of_point = np.rint(along / strip_width).astype(int)
    strips = np.unique(strip_of_point)
    low = ndimage.minimum(across, labels=strip_of_point, index=strips)
    high = ndimage.maximum(across, labels=strip_of_point, index=strips)
    longest = np.argmax(high - low)
    position = strips[longest] * strip_width
    ends_across = np.array([(position, low[longest]), (position, high[longest])])
    return np.array([(start, end), start + ends_across @ axes])


def _find_farthest_points(points: Floats) -> tuple[Floats, Floats]:
    """Return the two of some points [N,2] that are farthest apart."""
    hull_indices = cv2.convexHull(points.astype(np.float32), returnPoints=False).ravel().astype(int)
    hull = points[hull_indices]
    distances = scipy.spatial.distance.cdist(hull, hull)
    first, second = np.unravel_index(distances.argmax(), distances.shape)
    return hull[first], hull[second]


def _touches_edge(pixels: Bools) -> bool:
    return bool(pixels[[0, -1]].any() or pixels[:, [0, -1]].any())


def _measure_clearance(points: Array, polygon: Array, affine: Array) -> float:
    """Return the smallest distance of points [N,1,2] inside a polygon [1,M,2], after both are mapped by ``affine``."""
    points, polygon = (cv2.transform(corners.astype(np.float32), affine) for corners in (points, polygon))
    return min(cv2.pointPolygonTest(polygon, point, measureDist=True) for point in points.reshape(-1, 2).tolist())
