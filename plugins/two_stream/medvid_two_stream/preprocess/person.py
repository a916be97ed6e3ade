"""The pipeline step ``person``: detect and track the walker, and crop a smoothly moving square from every n-th frame.

1. `sample_even_frames` selects frames ``step_s`` seconds apart, from the longest part of the video without a pause.
2. `_locate_walker` finds the walker's box in each: from poses, with a detector network, or by background subtraction.
3. `crop_person` turns the boxes into smoothly moving squares, and writes the crops.

Boxes and squares are (left, top, right, bottom) in pixels of the recording.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.prepare import Made, Work
from medvid_two_stream.preprocess.boxes import Boxes, crop, smooth_squares
from medvid_two_stream.preprocess.config import WHOLE_FRAME, GaitConfig
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.sampling import sample_even_frames
from medvid_two_stream.preprocess.timing import DEFAULT_FPS, read_times
from medvid_two_stream.preprocess.tracks import MIN_TRACK_FRAMES
from medvid_two_stream.preprocess.walker import Walker, track_walker
from medvid_two_stream.preprocess.weights import TorchvisionModel

_CHUNK_FRAMES = 8  # frames in memory at once
_MIN_DISTINCT_FRACTION = 0.75  # of the sampled frames; the others are repeats
_MAX_INTERVAL_S = 0.25  # longest time between sampled frames: half a walking step; beyond it the direction is ambiguous


def crop_person(config: GaitConfig, detector: TorchvisionModel | Landmarker, work: Work) -> Made:
    """Write the stream ``video``: the walker in a square, uint8 [3,size,size] per frame.

    Raises:
        DataError: the frames are too few or too far apart, nobody walks, or (without a detector) the camera moves.
    """
    times_s = read_times(work)
    sampled_frames, step_s, notes = sample_even_frames(times_s, config.stride, config.rate)
    if config.person == WHOLE_FRAME:
        boxes, squares = _make_whole_frame_boxes(work, len(sampled_frames))
        walker = Walker(sampled_frames, boxes)
    else:
        _check_frames(config, work, len(sampled_frames), step_s)
        walker = _locate_walker(config, detector, work, sampled_frames, step_s)
        if walker.refusal:
            return Made(note=walker.note, cautions=walker.cautions, refusal=walker.refusal)
        squares = smooth_squares(walker.boxes, step_s)
    frames = walker.frames
    is_trimmed = len(frames) < len(sampled_frames)
    if is_trimmed and not isinstance(detector, Landmarker):  # with a pose network, the step ``walk`` reports this
        notes.append(f"shows frames {frames[0]} to {frames[-1]} of {work.case.frames}, where the walker is seen")
    if walker.note:
        notes.append(walker.note)

    work.write("video", "image", _read_crops(work, frames, squares, config.size))
    details = {
        "frames": frames,
        "boxes": walker.boxes.tolist(),
        "squares": squares.tolist(),
        "step_s": step_s,
        "gaps": (np.diff(np.take(times_s, frames)) / step_s).tolist(),  # between successive frames, in units of step_s
    }
    cautions = [*_describe_rate_problems(config, work, sampled_frames), *walker.cautions]
    return Made(frames=tuple(frames), details=details, note="; ".join(notes), cautions=cautions)


def _locate_walker(
    config: GaitConfig, detector: TorchvisionModel | Landmarker, work: Work, sampled_frames: list[int], step_s: float
) -> Walker:
    """Take the walker's boxes from the poses of the step ``walk`` or, without a pose network, detect and track them."""
    if isinstance(detector, Landmarker):
        frames, boxes = _interpolate_pose_boxes(work.details["walk"], sampled_frames)
        return Walker(frames, boxes)
    return track_walker(config, detector, work, sampled_frames, step_s)


def _describe_rate_problems(config: GaitConfig, work: Work, sampled_frames: Sequence[int]) -> Iterator[str]:
    """Yield a warning if the frame rate is unknown, and one if it is lower than the model expects."""
    if not work.case.is_timed:
        yield f"The frame rate is unknown: {DEFAULT_FPS:.0f} per second are assumed."
    has_many_repeats = len(set(sampled_frames)) < _MIN_DISTINCT_FRACTION * len(sampled_frames)
    if has_many_repeats and config.rate:
        yield f"The model expects {config.rate:.3g} frames a second, and the video has fewer."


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


def _make_whole_frame_boxes(work: Work, num_frames: int) -> tuple[Boxes, Boxes]:
    """Return boxes around whole frames, and squares that have each frame in their middle."""
    height, width = work.read([0]).shape[1:3]
    left = min(0, width - height) / 2
    top = min(0, height - width) / 2
    boxes = np.tile([0, 0, width, height], (num_frames, 1))
    squares = np.tile([left, top, width - left, height - top], (num_frames, 1))
    return boxes, squares


def _read_crops(work: Work, frames: Sequence[int], squares: Boxes, size: int) -> Iterator[Array]:
    for start in range(0, len(frames), _CHUNK_FRAMES):
        chunk = frames[start : start + _CHUNK_FRAMES]
        for image, square in zip(work.read(chunk), squares[start : start + _CHUNK_FRAMES], strict=True):
            yield np.ascontiguousarray(crop(image, square, size).transpose(2, 0, 1))
