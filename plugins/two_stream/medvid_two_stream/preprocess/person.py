"""Find and track the walking person, and cut a smoothly moving square out of every n-th frame.

A pause in the recording divides the video, and only the longest part is kept. Without MediaPipe, so does a gap of half
a second in the track. The selected frames may be at most a quarter of a second apart.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.prepare import Made, Work
from medvid_two_stream.preprocess.background import Scene
from medvid_two_stream.preprocess.boxes import Boxes, crop, overlaps, smooth_squares
from medvid_two_stream.preprocess.config import WHOLE, GaitConfig
from medvid_two_stream.preprocess.pose import Landmarker
from medvid_two_stream.preprocess.timing import USUAL_RATE, read_times
from medvid_two_stream.preprocess.tracks import GAP_S, SHORTEST, Track, choose, fill, link, measure_way, on_the_spot
from medvid_two_stream.preprocess.weights import Published

_CHUNK = 8  # frames in memory at once
WALKED, IN_VIEW_S = 0.5, 1.0  # a walker moves by this share of the height, and is seen for this long
_FEWEST_DISTINCT = 0.75  # share of the chosen frames; the others are repeated
_UNEVEN = 0.3  # share of the usual time between frames: a larger deviation means that the rate varies
_SLOWEST_S = 0.25  # longest time between chosen frames: half a walking step; beyond it the direction is ambiguous


def cut_out(config: GaitConfig, detector: Published | Landmarker, work: Work) -> Made:
    """Write the stream ``video``: the walker in a square, uint8 [3,size,size] per frame.

    Raises:
        DataError: the frames are too few or too far apart, nobody walks, or (without a detector) the camera moves.
    """
    times_s = read_times(work)
    cautions = [] if work.case.is_timed else [f"The frame rate is unknown: {USUAL_RATE:.0f} per second are assumed."]
    grid, step_s, notes = even_frames(times_s, config.stride, config.rate)
    if len(set(grid)) < _FEWEST_DISTINCT * len(grid) and config.rate:
        cautions.append(f"The model expects {config.rate:.3g} frames a second, and the video has fewer.")
    if config.person == WHOLE:
        frames, (boxes, squares), made = grid, _frame_whole(work, len(grid)), Made()
    else:
        _check_frames(config, work, len(grid), step_s)
        if isinstance(detector, Landmarker):
            frames, boxes, made = *_recall_boxes(work.details["walk"], grid), Made()
        else:
            frames, boxes, made = _follow_boxes(config, detector, work, grid, step_s)
        if made.refusal:
            return made
        squares = smooth_squares(boxes, step_s)
        if len(frames) < len(grid) and not isinstance(detector, Landmarker):  # the stage walk has said it
            notes.append(f"shows frames {frames[0]} to {frames[-1]} of {work.case.frames}, where the walker is seen")
    work.write("video", "image", _squares_of(work, frames, squares, config.size))
    details = {"frames": frames, "boxes": boxes.tolist(), "squares": squares.tolist(), "step_s": step_s}
    details["gaps"] = (np.diff(np.take(times_s, frames)) / step_s).tolist()
    note = "; ".join(filter(None, [*notes, made.note]))
    return replace(made, frames=tuple(frames), details=details, note=note, cautions=[*cautions, *made.cautions])


def _check_frames(config: GaitConfig, work: Work, count: int, step_s: float) -> None:
    """Refuse a video of which too few frames are chosen to follow a step."""
    key = "rate" if config.rate else "stride"
    setting = f"preprocess.{key}={getattr(config, key):g}"
    if count < SHORTEST:
        raise DataError(
            f"It has {work.case.frames} frame(s), of which {setting} leaves {count}: "
            f"walking cannot be recognised in fewer than {SHORTEST}."
        )
    if step_s > _SLOWEST_S:
        raise DataError(
            f"The frames that {setting} leaves are {step_s:.2g} s apart: a step cannot be followed with more than "
            f"{_SLOWEST_S} s between them. Set a {'higher' if config.rate else 'smaller'} preprocess.{key}, or leave "
            "the video out."
        )


def _recall_boxes(patient: Mapping[str, Any], grid: Sequence[int]) -> tuple[list[int], Boxes]:
    """Return those of some frames that lie between the patient's first pose and the last, and the boxes there."""
    frames = [frame for frame in grid if patient["frames"][0] <= frame <= patient["frames"][-1]]
    if len(frames) < SHORTEST:
        raise DataError(f"No walking person is found in it: nobody can be followed through {SHORTEST} frames.")
    return frames, np.stack([np.interp(frames, patient["frames"], edge) for edge in np.transpose(patient["boxes"])], 1)


def _follow_boxes(
    config: GaitConfig, detector: Published, work: Work, grid: Sequence[int], step_s: float
) -> tuple[list[int], Boxes, Made]:
    """Return the frames and the boxes of the walker, and what is to be said about them."""
    width, most_missing = work.read([0]).shape[2], round(GAP_S / step_s)
    found = _detected(config, detector, work, grid) if detector.needed else _moving(work, grid)
    tracks = link(found, most_missing)
    if config.needs_walk and all(len(track.frames) < SHORTEST for track in tracks):
        return [], np.zeros((0, 4)), Made(refusal="No walk is shown: nobody is in view.")
    track = choose(tracks, config.who, len(grid), width)
    cautions, note, no_walk = [], "", ""
    if any(_walks_apart(other, track, step_s) for other in tracks):
        cautions.append("Several people walk. Check on the page that the patient is shown.")
    if not detector.needed:
        if not is_walk(track, step_s):
            no_walk = "No walk is shown: nobody stays in view for a second and covers half a body height."
        if (still := on_the_spot(track, found)) is not track:
            track, note = still, "the walker stays in place: masks by background miss parts that hardly move"
    if no_walk and not config.needs_walk:
        cautions.append(f"{no_walk} On a treadmill, that is to be expected.")
    places, boxes = whole(*fill(track, most_missing), width)
    made = Made(note=note, cautions=cautions, refusal=no_walk if config.needs_walk else "")
    return [grid[place] for place in places], boxes, made


def is_walk(track: Track, step_s: float) -> bool:
    """Whether somebody before a still camera goes far enough, and for long enough, to show some steps."""
    return (track.last - track.frames[0] + 1) * step_s >= IN_VIEW_S and measure_way(track) >= WALKED


def _walks_apart(other: Track, patient: Track, step_s: float) -> bool:
    """Whether a track is that of another walker, and not a part of the patient."""
    if len(other.frames) < SHORTEST or not is_walk(other, step_s):
        return False
    boxes = dict(zip(patient.frames, patient.boxes, strict=True))
    pairs = zip(other.frames, other.boxes, strict=True)
    touching = sum(frame in boxes and overlaps(box[None], boxes[frame][None]).item() > 0 for frame, box in pairs)
    return touching < len(other.frames) / 2


def _frame_whole(work: Work, count: int) -> tuple[Boxes, Boxes]:
    """Return boxes around whole frames, and squares that have each frame in their middle."""
    height, width = work.read([0]).shape[1:3]
    left, top = min(0, width - height) / 2, min(0, height - width) / 2
    return np.tile([0, 0, width, height], (count, 1)), np.tile([left, top, width - left, height - top], (count, 1))


def even_frames(times_s: Sequence[float], stride: int, rate: float = 0.0) -> tuple[list[int], float, list[str]]:
    """Return every n-th frame, the time between them in seconds, and remarks if the frame rate is uneven.

    If the rate varies, the frames nearest to an even grid of the usual (median) time are chosen, so that flow is
    proportional to speed; if a frame is missing, its neighbour may be chosen twice. Pauses longer than `GAP_S` divide
    the video, and the longest stretch between them is used.

    Args:
        times_s: time of each frame, rising; if time stamps do not rise, the usual rate is assumed.
        stride: n.
        rate: unless it is 0, the frames nearest to a grid of so many a second are chosen instead.
    """
    steps = np.diff(times_s)
    usual = float(np.median(steps)) if len(steps) else 0.0
    if usual <= 0:
        return list(range(0, len(times_s), stride)), stride / USUAL_RATE, []
    pauses = np.flatnonzero(steps > max(GAP_S, (1 + _UNEVEN) * usual)) + 1
    stretch = max(np.split(np.arange(len(times_s)), pauses), key=len)
    first, last = int(stretch[0]), int(stretch[-1])
    remarks = []
    if len(pauses):
        remarks.append(
            f"the recording has pauses: only frames {first} to {last}, the longest stretch without one, are used"
        )
    times, steps = np.asarray(times_s)[stretch], steps[first:last]
    is_even = not len(steps) or np.abs(steps - usual).max() <= _UNEVEN * usual
    step_s = 1 / rate if rate else usual * stride
    if not len(steps) or (is_even and not rate):
        return list(range(first, last + 1, stride)), step_s, remarks
    wanted = np.arange(times[0], times[-1] + 0.5 * usual, step_s)
    after = np.clip(np.searchsorted(times, wanted), 1, len(times) - 1)
    nearest = first + after - (wanted - times[after - 1] < times[after] - wanted)
    if not is_even:
        remarks.append(f"the frame rate varies: the frames nearest to every {1000 * step_s:.1f} ms are used")
    return nearest.tolist(), step_s, remarks


def whole(frames: list[int], boxes: Boxes, width: int) -> tuple[list[int], Boxes]:
    """Leave out frames at both ends in which the person, coming or going, is cut off by the side of the frame."""
    inside = (boxes[:, 0] > 1) & (boxes[:, 2] < width - 1)
    if not inside.any():
        return frames, boxes
    first, last = int(inside.argmax()), len(inside) - int(inside[::-1].argmax())
    return (frames[first:last], boxes[first:last]) if last - first >= SHORTEST else (frames, boxes)


def _squares_of(work: Work, frames: Sequence[int], squares: Boxes, size: int) -> Iterator[Array]:
    for first in range(0, len(frames), _CHUNK):
        chunk = frames[first : first + _CHUNK]
        for image, square in zip(work.read(chunk), squares[first : first + _CHUNK], strict=True):
            yield np.ascontiguousarray(crop(image, square, size).transpose(2, 0, 1))


def _moving(work: Work, grid: Sequence[int]) -> list[Boxes]:
    """Return the boxes of moving objects in front of a still scene, frame by frame."""
    scene = Scene(work.read, work.case.frames)
    found = []
    for first in range(0, len(grid), _CHUNK):
        found += [scene.people(image) for image in scene.small(grid[first : first + _CHUNK])]
    return found


def _detected(config: GaitConfig, detector: Published, work: Work, grid: Sequence[int]) -> list[Boxes]:
    """Return the boxes of people detected with sufficient confidence, frame by frame."""
    network, person = detector.network(work.device), detector.class_number("person")
    found = []
    for first in range(0, len(grid), _CHUNK):
        images = torch.from_numpy(work.read(grid[first : first + _CHUNK])).to(work.device)
        with torch.inference_mode():
            answers = network(list(images.permute(0, 3, 1, 2).float() / 255))
        for answer in answers:
            sure = (answer["labels"] == person) & (answer["scores"] >= config.score)
            found.append(answer["boxes"][sure].cpu().double().numpy().reshape(-1, 4))
    return found
