"""The pipeline step ``person``: detect and track the walker, and crop a smoothly moving square from every n-th frame.

1. `sample_even_frames` selects frames ``step_s`` seconds apart, from the longest part of the video without a pause.
2. `_locate_walker` finds the walker's box in each: from poses, with a detector network, or by background subtraction.
3. `crop_person` turns the boxes into smoothly moving squares, and writes the crops.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.prepare import Made, Work
from medvid_two_stream.preprocess.background import BackgroundModel
from medvid_two_stream.preprocess.boxes import Boxes, compute_iou, crop, smooth_squares
from medvid_two_stream.preprocess.config import WHOLE_FRAME, GaitConfig
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.timing import DEFAULT_FPS, read_times
from medvid_two_stream.preprocess.tracks import (
    MAX_GAP_S,
    MIN_TRACK_FRAMES,
    BoxTrack,
    choose_patient_track,
    interpolate_track,
    link_detections,
    measure_distance_walked,
    stabilise_stationary_track,
)
from medvid_two_stream.preprocess.weights import TorchvisionModel

_CHUNK_FRAMES = 8  # frames in memory at once
MIN_WALK_DISTANCE = 0.5  # in body heights
MIN_WALK_DURATION_S = 1.0
_MIN_DISTINCT_FRACTION = 0.75  # of the sampled frames; the others are repeats
# As a fraction of the median time between frames. A larger deviation means that the frame rate varies.
_MAX_INTERVAL_DEVIATION = 0.3
_MAX_INTERVAL_S = 0.25  # longest time between sampled frames: half a walking step; beyond it the direction is ambiguous


class _Tracking(NamedTuple):
    """The frames that show the walker, a box [N,4] for each, and the step's result: its note, warnings or refusal."""

    frames: list[int]
    boxes: Boxes
    result: Made


def crop_person(config: GaitConfig, detector: TorchvisionModel | Landmarker, work: Work) -> Made:
    """Write the stream ``video``: the walker in a square, uint8 [3,size,size] per frame.

    Raises:
        DataError: the frames are too few or too far apart, nobody walks, or (without a detector) the camera moves.
    """
    times_s = read_times(work)
    sampled_frames, step_s, notes = sample_even_frames(times_s, config.stride, config.rate)
    if config.person == WHOLE_FRAME:
        boxes, squares = _make_whole_frame_boxes(work, len(sampled_frames))
        tracking = _Tracking(sampled_frames, boxes, Made())
    else:
        _check_frames(config, work, len(sampled_frames), step_s)
        tracking = _locate_walker(config, detector, work, sampled_frames, step_s)
        if tracking.result.refusal:
            return tracking.result
        squares = smooth_squares(tracking.boxes, step_s)
    frames, boxes, result = tracking
    is_trimmed = len(frames) < len(sampled_frames)
    if is_trimmed and not isinstance(detector, Landmarker):  # with a pose network, the step ``walk`` reports this
        notes.append(f"shows frames {frames[0]} to {frames[-1]} of {work.case.frames}, where the walker is seen")

    work.write("video", "image", _read_crops(work, frames, squares, config.size))
    details = {
        "frames": frames,
        "boxes": boxes.tolist(),
        "squares": squares.tolist(),
        "step_s": step_s,
        "gaps": (np.diff(np.take(times_s, frames)) / step_s).tolist(),  # between successive frames, in units of step_s
    }
    note = "; ".join(filter(None, [*notes, result.note]))
    warnings = [*_describe_rate_problems(config, work, sampled_frames), *result.cautions]
    return replace(result, frames=tuple(frames), details=details, note=note, cautions=warnings)


def _describe_rate_problems(config: GaitConfig, work: Work, sampled_frames: Sequence[int]) -> Iterator[str]:
    """Yield a warning if the frame rate is unknown, and one if it is lower than the model expects."""
    if not work.case.is_timed:
        yield f"The frame rate is unknown: {DEFAULT_FPS:.0f} per second are assumed."
    has_many_repeats = len(set(sampled_frames)) < _MIN_DISTINCT_FRACTION * len(sampled_frames)
    if has_many_repeats and config.rate:
        yield f"The model expects {config.rate:.3g} frames a second, and the video has fewer."


def _locate_walker(
    config: GaitConfig, detector: TorchvisionModel | Landmarker, work: Work, sampled_frames: list[int], step_s: float
) -> _Tracking:
    """Take the walker's boxes from the poses of the step ``walk`` or, without a pose network, detect and track them."""
    if isinstance(detector, Landmarker):
        frames, boxes = _interpolate_pose_boxes(work.details["walk"], sampled_frames)
        return _Tracking(frames, boxes, Made())
    return _track_walker(config, detector, work, sampled_frames, step_s)


def _check_frames(config: GaitConfig, work: Work, num_frames: int, step_s: float) -> None:
    """Raise a `DataError` if the sampled frames are too few, or too far apart, to follow a step."""
    key = "rate" if config.rate else "stride"
    setting = f"preprocess.{key}={getattr(config, key):g}"
    if num_frames < MIN_TRACK_FRAMES:
        raise DataError(
            f"It has {work.case.frames} frame(s), of which {setting} leaves {num_frames}: "
            f"walking cannot be recognised in fewer than {MIN_TRACK_FRAMES}."
        )
    if step_s > _MAX_INTERVAL_S:
        raise DataError(
            f"The frames that {setting} leaves are {step_s:.2g} s apart: a step cannot be followed with more than "
            f"{_MAX_INTERVAL_S} s between them. Set a {'higher' if config.rate else 'smaller'} preprocess.{key}, "
            "or leave the video out."
        )


def _interpolate_pose_boxes(patient: Mapping[str, Any], sampled_frames: Sequence[int]) -> tuple[list[int], Boxes]:
    """Return the sampled frames between the patient's first and last pose, and the boxes interpolated at them."""
    frames = [frame for frame in sampled_frames if patient["frames"][0] <= frame <= patient["frames"][-1]]
    if len(frames) < MIN_TRACK_FRAMES:
        raise DataError(f"No walking person is found in it: nobody can be followed through {MIN_TRACK_FRAMES} frames.")
    edges = [np.interp(frames, patient["frames"], edge) for edge in np.transpose(patient["boxes"])]
    return frames, np.stack(edges, 1)


def _track_walker(
    config: GaitConfig, detector: TorchvisionModel, work: Work, sampled_frames: Sequence[int], step_s: float
) -> _Tracking:
    """Detect people with a network or by background subtraction, link them into tracks, and choose the patient's."""
    width = work.read([0]).shape[2]
    max_missing = round(MAX_GAP_S / step_s)
    uses_background = not detector.needs_weights
    if uses_background:
        detections = _detect_by_background(work, sampled_frames)
    else:
        detections = _detect_by_network(config, detector, work, sampled_frames)
    tracks = link_detections(detections, max_missing)
    if config.needs_walk and all(len(track.frames) < MIN_TRACK_FRAMES for track in tracks):
        return _Tracking(frames=[], boxes=np.zeros((0, 4)), result=Made(refusal="No walk is shown: nobody is in view."))
    track = choose_patient_track(tracks, config.who, len(sampled_frames), width)
    has_other_walkers = any(_is_other_walker(other, track, step_s) for other in tracks)
    # Distance counts only with background subtraction, since only then is the camera known to be static.
    covers_no_distance = uses_background and not is_walk(track, step_s)
    final_track = stabilise_stationary_track(track, detections) if uses_background else track
    result = _report_tracking(
        config,
        has_other_walkers=has_other_walkers,
        covers_no_distance=covers_no_distance,
        is_stabilised=final_track is not track,
    )
    indices, boxes = interpolate_track(final_track, max_missing)
    indices, boxes = trim_truncated_frames(indices, boxes, width)
    return _Tracking([sampled_frames[index] for index in indices], boxes, result)


def _report_tracking(
    config: GaitConfig, *, has_other_walkers: bool, covers_no_distance: bool, is_stabilised: bool
) -> Made:
    """Put the outcome of tracking into words: a note, warnings and, if a required walk is missing, a refusal."""
    note = ""
    if is_stabilised:
        note = "the walker stays in place, so background subtraction misses body parts that hardly move"
    cautions = []
    if has_other_walkers:
        cautions.append("Several people walk. Check on the page that the patient is shown.")
    no_walk_reason = "No walk is shown: nobody stays in view for a second and covers half a body height."
    if covers_no_distance and config.needs_walk:
        return Made(note=note, cautions=cautions, refusal=no_walk_reason)
    if covers_no_distance:
        cautions.append(f"{no_walk_reason} On a treadmill, that is to be expected.")
    return Made(note=note, cautions=cautions, refusal="")


def is_walk(track: BoxTrack, step_s: float) -> bool:
    """Return whether a track, seen by a static camera, is long enough in time and distance to show some steps."""
    duration_s = (track.last_frame - track.frames[0] + 1) * step_s
    return duration_s >= MIN_WALK_DURATION_S and measure_distance_walked(track) >= MIN_WALK_DISTANCE


def _is_other_walker(other: BoxTrack, patient: BoxTrack, step_s: float) -> bool:
    """Whether a track is that of another walker, and not a part of the patient."""
    if len(other.frames) < MIN_TRACK_FRAMES or not is_walk(other, step_s):
        return False
    boxes = dict(zip(patient.frames, patient.boxes, strict=True))
    pairs = zip(other.frames, other.boxes, strict=True)
    num_overlapping = sum(
        frame in boxes and compute_iou(box[None], boxes[frame][None]).item() > 0 for frame, box in pairs
    )
    return num_overlapping < len(other.frames) / 2


def _make_whole_frame_boxes(work: Work, num_frames: int) -> tuple[Boxes, Boxes]:
    """Return boxes around whole frames, and squares that have each frame in their middle."""
    height, width = work.read([0]).shape[1:3]
    left = min(0, width - height) / 2
    top = min(0, height - width) / 2
    boxes = np.tile([0, 0, width, height], (num_frames, 1))
    squares = np.tile([left, top, width - left, height - top], (num_frames, 1))
    return boxes, squares


def sample_even_frames(times_s: Sequence[float], stride: int, rate: float = 0.0) -> tuple[list[int], float, list[str]]:
    """Return evenly spaced frame indices, the time between them in seconds, and notes if the frame rate is uneven.

    If the rate varies, the frames nearest to an even grid of the median interval are chosen, so that flow is
    proportional to speed; if a frame is missing, its neighbour may be chosen twice. Pauses longer than `MAX_GAP_S`
    divide the video, and the longest segment between them is used.

    Args:
        times_s: time of each frame, rising; if time stamps do not rise, the usual rate is assumed.
        stride: every n-th frame is taken.
        rate: unless it is 0, the frames nearest to a grid of this many per second are taken instead.
    """
    intervals_s = np.diff(times_s)
    median_interval_s = float(np.median(intervals_s)) if len(intervals_s) else 0.0
    if median_interval_s <= 0:
        return list(range(0, len(times_s), stride)), stride / DEFAULT_FPS, []
    segment, has_pauses = _find_longest_segment(intervals_s, median_interval_s)
    first = int(segment[0])
    last = int(segment[-1])
    notes = []
    if has_pauses:
        notes.append(
            f"the recording has pauses: only frames {first} to {last}, the longest stretch without one, are used"
        )
    step_s = 1 / rate if rate else median_interval_s * stride
    if first == last:
        return [first], step_s, notes
    max_deviation_s = np.abs(intervals_s[first:last] - median_interval_s).max()
    has_constant_rate = max_deviation_s <= _MAX_INTERVAL_DEVIATION * median_interval_s
    if has_constant_rate and not rate:
        return list(range(first, last + 1, stride)), step_s, notes
    if not has_constant_rate:
        notes.append(f"the frame rate varies: the frames nearest to every {1000 * step_s:.1f} ms are used")
    segment_times_s = np.asarray(times_s)[segment]
    grid_s = np.arange(segment_times_s[0], segment_times_s[-1] + 0.5 * median_interval_s, step_s)
    frames = first + _find_nearest(segment_times_s, grid_s)
    return frames.tolist(), step_s, notes


def _find_longest_segment(intervals_s: Array, median_interval_s: float) -> tuple[Array, bool]:
    """Return the frame indices of the longest segment without a pause, and whether the recording has any pause."""
    min_pause_s = max(MAX_GAP_S, (1 + _MAX_INTERVAL_DEVIATION) * median_interval_s)
    segment_starts = np.flatnonzero(intervals_s > min_pause_s) + 1
    segments = np.split(np.arange(len(intervals_s) + 1), segment_starts)
    return max(segments, key=len), len(segments) > 1


def _find_nearest(times_s: Array, grid_s: Array) -> Array:
    """Return the index of the nearest time for each point of a grid."""
    later = np.clip(np.searchsorted(times_s, grid_s), 1, len(times_s) - 1)
    is_earlier_nearer = grid_s - times_s[later - 1] < times_s[later] - grid_s
    return np.where(is_earlier_nearer, later - 1, later)


def trim_truncated_frames(frames: list[int], boxes: Boxes, width: int) -> tuple[list[int], Boxes]:
    """Drop the frames at both ends in which the person, entering or leaving, is cut off by the side of the frame."""
    is_inside = (boxes[:, 0] > 1) & (boxes[:, 2] < width - 1)
    if not is_inside.any():
        return frames, boxes
    start = int(is_inside.argmax())
    stop = len(is_inside) - int(is_inside[::-1].argmax())
    if stop - start < MIN_TRACK_FRAMES:
        return frames, boxes
    return frames[start:stop], boxes[start:stop]


def _read_crops(work: Work, frames: Sequence[int], squares: Boxes, size: int) -> Iterator[Array]:
    for start in range(0, len(frames), _CHUNK_FRAMES):
        chunk = frames[start : start + _CHUNK_FRAMES]
        for image, square in zip(work.read(chunk), squares[start : start + _CHUNK_FRAMES], strict=True):
            yield np.ascontiguousarray(crop(image, square, size).transpose(2, 0, 1))


def _detect_by_background(work: Work, sampled_frames: Sequence[int]) -> list[Boxes]:
    """Return the boxes of moving objects in front of a still scene, frame by frame."""
    background = BackgroundModel(work.read, work.case.frames)
    detections = []
    for start in range(0, len(sampled_frames), _CHUNK_FRAMES):
        detections += [
            background.detect_people(image)
            for image in background.read_downscaled(sampled_frames[start : start + _CHUNK_FRAMES])
        ]
    return detections


def _detect_by_network(
    config: GaitConfig, detector: TorchvisionModel, work: Work, sampled_frames: Sequence[int]
) -> list[Boxes]:
    """Return the boxes of people detected with sufficient confidence, frame by frame."""
    network = detector.load_network(work.device)
    person_class = detector.get_class_index("person")
    detections = []
    for start in range(0, len(sampled_frames), _CHUNK_FRAMES):
        images = torch.from_numpy(work.read(sampled_frames[start : start + _CHUNK_FRAMES])).to(work.device)
        with torch.inference_mode():
            outputs = network(list(images.permute(0, 3, 1, 2).float() / 255))
        for output in outputs:
            is_confident = (output["labels"] == person_class) & (output["scores"] >= config.score)
            detections.append(output["boxes"][is_confident].cpu().double().numpy().reshape(-1, 4))
    return detections
