"""Measure each lesion in the final mask of its best frame, at the resolution of the recording.

The tracker (``following``) has chosen each lesion's best frame, and stored its pixels at the network's resolution.
`measure_lesion` maps those to the video, intersects them with the final mask, and places two *calipers*: the longest
diameter, and the longest one perpendicular to it. Sizes are in mm if the pixel spacing is known, or else in pixels.
"""

from collections.abc import Sequence
from dataclasses import replace

import cv2
import numpy as np
import scipy
from scipy import ndimage

from medvid.formatting import counted
from medvid.measuring import gate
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
    scale_change_frames = [
        cut for estimate in (quality.classes if quality else ()) for cut in gate.list_scale_changes(estimate)
    ]
    unscaled = replace(masks.case, spacing=None, regions=(), pixel_aspect=masks.case.shown_aspect)
    lesions: list[Lesion] = []
    for track in tracks:
        segment_adaptation = next(
            (segment for segment in adaptation.segment_adaptations if track.best_frame in segment.frames), adaptation
        )
        mask = masks.read(track.best_frame)
        # After a change of the image, such as a zoom, the pixel spacing from the header may no longer hold.
        case = unscaled if any(cut <= track.best_frame for cut in scale_change_frames) else masks.case
        lesion = measure_lesion(len(lesions) + 1, track, mask, output, case, segment_adaptation.outline)
        if lesion is None:
            continue
        if quality and quality.classes:
            estimate = quality.classes[output.mask_classes.index(lesion.label) - 1]
            lesion = replace(lesion, doubt=estimate.doubts[track.best_frame])
        elif quality:
            lesion = replace(lesion, doubt=quality.doubt)
        segment = clock.make_segment(lesion.label, slice(track.first_frame, track.last_frame + 1))
        borders = {name: getattr(segment, name) for name in ("start_frame", "end_frame", "start_s", "end_s")}
        lesions.append(replace(lesion, best_frame=int(clock.frames[track.best_frame]), **borders))
    # Among equally confident lesions, the one that is visible for longer comes first.
    return sorted(lesions, key=lambda lesion: (-lesion.confidence, lesion.start_frame - lesion.end_frame))


def measure_lesion(
    number: int,
    track: LesionTrack,
    mask: Array,
    output: OutputSpec,
    case: Case | None,
    sector: Sequence[Sequence[float]],
) -> Lesion | None:
    """Return a lesion without its times; None if the mask [H,W] of its best frame does not show it.

    ``case`` gives the scale, and ``sector`` is `Adaptation.outline`.
    """
    assert track.best_pixels is not None
    assert track.best_affine is not None
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    affine = track.best_affine[:2]
    track_mask = cv2.warpAffine(track.best_pixels.astype(np.float32), affine, mask.shape[::-1], flags=flags)
    values = list_lesion_values(output)
    inside = (track_mask > 0) & np.isin(mask, values, kind="sort")
    area = int(np.count_nonzero(inside))
    if not area:
        return None
    counts = np.bincount(mask[inside], minlength=len(output.mask_classes))
    spacing = gate.find_pixel_spacing(case, [inside])[0] if case else None
    aspect = case.shown_aspect if case else 1.0
    pixel_size = np.array(spacing[::-1] if spacing else (aspect, 1.0))  # width and height
    contour = np.concatenate(cv2.findContours(inside.view(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE)[0])
    calipers = _place_calipers((contour + _PIXEL_EDGE_OFFSETS).reshape(-1, 2) * pixel_size, pixel_size.max())
    diameter, across = np.linalg.norm(calipers[:, 1] - calipers[:, 0], axis=1).round(2).tolist()
    # A lesion within 2 of the network's pixels of the sector's edge may continue beyond it.
    reaches_sector = bool(sector) and _measure_clearance(contour, np.array([sector]), affine) < 2
    return Lesion(
        number=number,
        label=output.mask_classes[counts.argmax()],
        start_frame=track.first_frame,
        end_frame=track.last_frame,
        confidence=round(track.confidence, 4),
        peak=round(track.peak, 6),
        best_frame=track.best_frame,
        box=cv2.boundingRect(contour),
        diameter=diameter,
        diameter_across=across,
        area=round(area * spacing[0] * spacing[1], 2) if spacing else area,
        unit="mm" if spacing else "pixels",
        shares={output.mask_classes[value]: round(int(counts[value]) / area, 3) for value in values},
        cut_off=_touches_edge(inside) or _touches_edge(track.best_pixels) or reaches_sector,
        calipers=(calipers / pixel_size).round(1).tolist(),
    )


def _place_calipers(outline: Floats, step: float) -> Floats:
    """Return the end points [2,2,2] of the longest diameter of an outline [N,2], and of the longest perpendicular one.

    The second is searched in strips of the width ``step``.
    """
    hull = outline[cv2.convexHull(outline.astype(np.float32), returnPoints=False).ravel().astype(int)]
    farthest_pair = divmod(scipy.spatial.distance.cdist(hull, hull).argmax(), len(hull))
    start, end = hull[list(farthest_pair)]
    # Express the outline in coordinates along and across the longest diameter, and find its widest strip.
    x, y = (end - start) / np.linalg.norm(end - start)
    axes = np.array([(x, y), (-y, x)])
    along, across = axes @ (outline - start).T
    strips = np.rint(along / step).astype(int)
    filled = np.unique(strips)
    low = ndimage.minimum(across, strips, filled)
    high = ndimage.maximum(across, strips, filled)
    widest = np.argmax(high - low)
    ends_across = np.array([(filled[widest] * step, side[widest]) for side in (low, high)])
    return np.array([(start, end), start + ends_across @ axes])


def _touches_edge(pixels: Bools) -> bool:
    return bool(pixels[[0, -1]].any() or pixels[:, [0, -1]].any())


def _measure_clearance(points: Array, polygon: Array, affine: Array) -> float:
    """Return the smallest distance of points [N,1,2] inside a polygon [1,M,2], after both are mapped by ``affine``."""
    points, polygon = (cv2.transform(corners.astype(np.float32), affine) for corners in (points, polygon))
    return min(cv2.pointPolygonTest(polygon, point, measureDist=True) for point in points.reshape(-1, 2).tolist())
