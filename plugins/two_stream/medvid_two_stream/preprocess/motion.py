"""Whether a person crosses the scene of a video or walks in place, judged by background subtraction."""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from medvid_core.errors import DataError
from medvid_two_stream.preprocess.background import BackgroundModel, FrameReader
from medvid_two_stream.preprocess.boxes import Boxes, compute_centres
from medvid_two_stream.preprocess.tracks import MAX_GAP_S, choose_patient_track, interpolate_track, link_detections
from medvid_two_stream.preprocess.walker import is_walk

INSPECTION_FPS = 12
"""The approximate frame rate at which a video is inspected."""

MIN_ASPECT_RATIO = 1.2
"""A walker's box is at least this many times as tall as it is wide."""

_MAX_DURATION_S = 10  # of a longer video, only the middle is inspected

# Legs that walk in place cover more than this fraction of their path again and again within one swing.
_MIN_REVISITED_FRACTION = 0.9
_SWING_S = 1.0


def classify_motion(read: FrameReader, num_frames: int, fps: float) -> Literal["crosses", "stays", "other"]:
    """Classify a video's motion: an upright figure crosses the scene, the motion stays in place, or anything else."""
    stride = max(1, round(fps / INSPECTION_FPS))
    first = max(0, round(num_frames - _MAX_DURATION_S * fps) // 2)
    frames = range(first, num_frames - first, stride)
    max_missing = round(MAX_GAP_S * fps / stride)
    try:
        background = BackgroundModel(read, num_frames)
        detections = [background.detect_people(background.read_downscaled([frame])[0]) for frame in frames]
        tracks = link_detections(detections, max_missing)
        track = choose_patient_track(tracks, who="walker", num_frames=len(frames), width=read([0]).shape[2])
    except DataError:  # the camera moves, nothing is tracked, or the file is damaged
        return "other"
    _, boxes = interpolate_track(track, max_missing)
    swing_frames = round(_SWING_S * fps / stride)
    if _measure_revisits(detections, boxes, swing_frames) > _MIN_REVISITED_FRACTION:
        return "stays"
    width, height = np.median(boxes[:, 2:] - boxes[:, :2], axis=0)
    crosses = height >= MIN_ASPECT_RATIO * width and is_walk(track, stride / fps)
    return "crosses" if crosses else "other"


def _measure_revisits(detections: Sequence[Boxes], track: Boxes, swing_frames: int) -> float:
    """Return the fraction of a track's path on which something moves during a typical swing of a leg.

    A body that stays in place becomes part of the background, and each leg then looks like an upright figure. But
    legs keep coming back, whereas a walker who crosses leaves the path empty.
    """
    path = np.arange(track[:, 0].min(), track[:, 2].max())
    centre_y = np.median(compute_centres(track)[:, 1])
    is_covered = np.zeros((len(detections), len(path)), bool)  # [frames, columns of the path]
    for frame, boxes in enumerate(detections):
        for left, top, right, bottom in boxes:
            if top <= centre_y <= bottom:
                is_covered[frame] |= (left <= path) & (path < right)
    window = max(1, min(swing_frames, len(detections) // 2))
    is_covered_in_swing = np.lib.stride_tricks.sliding_window_view(is_covered, window, axis=0).any(-1)
    num_ever_covered = int(is_covered.any(0).sum())
    return float(is_covered_in_swing.sum(1).mean() / max(1, num_ever_covered))
