"""Divide a video into stretches, in one pass over small copies of its frames.

A stretch ends where the picture changes for good: where layout, depth or exposure are switched, where the brightness
has drifted far, and where the picture freezes or is empty. A disturbance of a few frames, such as a shadow, ends none,
because the neighbouring frames can mend its masks.

A stretch whose first frames look familiar is not examined further. Its masks are not cut to the sector, since some data
sets outline a wall beyond it.
"""

import itertools
import weakref
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.held import read_in_order
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.form import read_form
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import get_reading
from medvid.system.helpers import map_on_cores
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images, read_stream
from medvid_core.models.info import ModelInfo

FLOW = "the picture shows colour, such as Doppler flow, and the model knows only grey videos"
FLOW_CAUTION = f"The answer may be wrong, because {FLOW}."

LASTING = 7
"""A change ends a stretch if it lasts for this many frames. The temporal stage bridges anything shorter."""

_SHORTEST, _LEAST_COMPARED, _SHORTEST_FREEZE = 3, 10, 5
"""The fewest frames on each side of a change, on both sides together, and in a frozen stretch."""

_JUMP, _LEAST_JUMP = 1.8, 1.0
"""A jump is this many times as large as any other step near it, and at least this many grey values."""

_FREEZE, _DRIFT = 10.0, 1.6
"""The factors by which movement falls when a picture freezes, and by which the brightness may drift in a stretch."""

_BLACK, _NOISE = 8, 2
"""A frame is empty if no grey value exceeds the first, or if all lie within the second of each other."""

_SIDE = 32
"""The side of the small frames."""


class _Glance(NamedTuple):
    """A frame's mean grey value, the root mean square of its difference from the frame before, and if it is empty."""

    level: float
    step: float
    is_empty: bool


class CutFinder:
    """Finds the first frames of stretches, in constant memory. It knows of each `LASTING` frames later."""

    def __init__(self) -> None:
        self._before, self._after = deque[_Glance](maxlen=LASTING), deque[_Glance]()
        self._previous: Array | None = None
        self._decided, self._first_level = 0, 0.0

    def add(self, image: Array) -> int | None:
        """Take in the next frame, uint8 [H,W,3]. Return the number of an earlier one if a stretch begins with it."""
        return self.add_small(*_shrink_frame(image))

    def add_small(self, small: Array, is_empty: bool) -> int | None:
        """Do as `add`, given what `_shrink_frame` returns."""
        step = 0.0 if self._previous is None else cv2.norm(small, self._previous) / _SIDE
        self._after.append(_Glance(float(small.mean()), step, is_empty))
        self._previous = small
        return self._decide() if len(self._after) == LASTING else None

    @property
    def has_moved(self) -> bool:
        """Whether the latest frame clearly differs from the one before."""
        return self._after[-1].step > _LEAST_JUMP

    def finish(self) -> list[int]:
        """Return the first frames of the stretches that begin near the end of the video."""
        return [cut for _ in range(len(self._after)) if (cut := self._decide())]

    def _decide(self) -> int | None:
        """Decide whether a stretch begins with the oldest frame that is still open."""
        is_cut = bool(self._before) and _differ(list(self._before), list(self._after), self._first_level)
        if is_cut:
            self._before.clear()
        self._before.append(self._after.popleft())
        if len(self._before) < LASTING:
            self._first_level = float(np.median([each.level for each in self._before]))
        self._decided += 1
        return self._decided - 1 if is_cut else None


def _shrink_frame(image: Array) -> tuple[Array, bool]:
    """Return a small grey copy of a frame, and whether the frame is empty."""
    grey = cv2.cvtColor(sample_pixels(image, 8 * _SIDE), cv2.COLOR_RGB2GRAY).astype(np.float32)
    darkest, brightest = cv2.minMaxLoc(grey)[:2]
    small = cv2.resize(grey, (_SIDE, _SIDE), interpolation=cv2.INTER_AREA)
    return small, brightest <= _BLACK or brightest - darkest <= _NOISE


def _differ(before: Sequence[_Glance], after: Sequence[_Glance], first_level: float) -> bool:
    """Whether the frames after a point belong to another stretch than those before it."""
    if before[-1].is_empty or after[0].is_empty:
        return before[-1].is_empty != after[0].is_empty
    if min(len(before), len(after)) < _SHORTEST or len(before) + len(after) < _LEAST_COMPARED:
        return False
    jump, (earlier, later) = after[0].step, ([each.step for each in side[1:]] for side in (before, after))
    levels = [each.level for each in after]
    return (
        jump > max(_LEAST_JUMP, _JUMP * max(earlier + later))
        or _is_frozen(later, earlier)
        or (_is_frozen(earlier, later) and jump > _FREEZE * max(earlier))
        or not max(levels) * _DRIFT > first_level > min(levels) / _DRIFT
    )


def _is_frozen(steps: Sequence[float], others: Sequence[float]) -> bool:
    """Whether the picture hardly changes in some steps, compared with the others."""
    moving = sorted(others)[(len(others) - 1) // 2]
    return len(steps) + 1 >= _SHORTEST_FREEZE and moving > _FREEZE * max(*steps, _LEAST_JUMP / 50)


def sample_pixels(image: Array, side: int) -> Array:
    """Return evenly spaced pixels of a frame, at most so many in a row or column."""
    height, width = image.shape[:2]
    return cv2.resize(image, (min(width, side), min(height, side)), interpolation=cv2.INTER_NEAREST)


def shows_flow(image: Array) -> bool:
    """Whether a patch of strong colour, such as Doppler flow, lies on a frame that is otherwise grey or tinted.

    The margins do not count, since they hold logos and colour bars.
    """
    middle = sample_pixels(image, 96)
    rows, columns = (side // 7 for side in middle.shape[:2])
    middle = middle[rows : len(middle) - rows, columns : middle.shape[1] - columns]
    _, saturation, value = cv2.split(cv2.cvtColor(middle, cv2.COLOR_RGB2HSV))
    if not (is_strong := (saturation > 128) & (value > 100)).any():
        return False
    is_foreign = np.zeros_like(is_strong)
    for channel in cv2.split(middle):
        shares = channel / np.maximum(value, 1)
        lit = np.sort(shares[value > 30])  # several times as fast as NumPy's median
        is_foreign |= np.abs(shares - (lit[(len(lit) - 1) // 2] + lit[len(lit) // 2]) / 2) > 0.45
    return bool(cv2.erode((is_strong & is_foreign).view(np.uint8), np.ones((2, 2), np.uint8)).mean() > 0.003)


@dataclass(frozen=True)
class Timeline:
    """What happens to the picture of a video of T frames.

    Attributes:
        stretches: the frames of each stretch.
        is_empty: which frames show nothing, [T].
        has_flow: which frames `shows_flow` finds, [T]. None does unless the model has learnt from grey videos.
        moves: whether any frame clearly differs from the one before.
    """

    stretches: Sequence[range]
    is_empty: Bools
    has_flow: Bools
    moves: bool = True


_timelines: dict[tuple[int, bool, bool, bool], Timeline] = {}
"""Several steps ask about the same case in turn. An entry lasts as long as its case."""


def find_timeline(info: ModelInfo, video: Case) -> Timeline:
    """Return the timeline of a video, as a model reads it. DataError: the video cannot be read."""
    scales_robustly = get_reading(info).stretches
    is_grey = read_form(info).is_grey
    if (key := (id(video), scales_robustly, is_grey, info.black_out)) not in _timelines:
        source = scale_video(video, scales_robustly).streams["video"]
        source = source if info.black_out else replace(source, as_recorded=True)
        _timelines[key] = _follow(source, video.frames, is_grey)
        weakref.finalize(video, _timelines.pop, key, None)
    return _timelines[key]


def _follow(source: Source, count: int, finds_flow: bool) -> Timeline:
    finder, cuts, moves = CutFinder(), [0], False
    is_empty, has_flow = np.zeros((2, count), bool)

    def examine(image: Array) -> tuple[Array, bool, bool]:
        return *_shrink_frame(image), finds_flow and shows_flow(image)

    for frame, (small, is_blank, is_coloured) in enumerate(map_on_cores(examine, read_in_order(source, range(count)))):
        cuts += filter(None, [finder.add_small(small, is_blank)])
        moves |= finder.has_moved
        is_empty[frame], has_flow[frame] = is_blank, is_coloured
    stretches = list(itertools.starmap(range, itertools.pairwise([*cuts, *finder.finish(), count])))
    return Timeline(stretches, is_empty, has_flow, moves)


def confine(adaptation: Adaptation, video: Case, stretch: range) -> Adaptation:
    """Return an adaptation whose streams hold only the frames of a stretch."""
    streams = {}
    for name, source in {**video.streams, **adaptation.streams}.items():
        if source.reader and name not in ("mask", "fan"):
            paths = source.paths[stretch.start : stretch.stop] if len(source.paths) == video.frames else source.paths
            options = source, stretch.start
            streams[name] = replace(source, reader=f"{__name__}:read_stretch", paths=paths, options=options)
    return replace(adaptation, streams=streams, frames=stretch)


def read_stretch(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `confine`."""
    whole, first = source.options
    read = read_images if source.kind == "image" else read_stream
    found = read(replace(whole, as_recorded=source.as_recorded), [first + frame for frame in frames])
    return found[:, 0] if source.kind == "mask" else found
