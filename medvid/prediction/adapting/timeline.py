"""Shot boundary detection: cut a video into temporal segments, in one pass over small thumbnails.

A segment ends where the image changes lastingly: where layout, depth or exposure are switched, where the brightness
has drifted far, and where the image freezes or is empty. A disturbance of a few frames, such as a shadow, is no cut,
because the temporal stage can repair its masks from the neighbouring frames.

`CutFinder` is the detector, which live streams use too. `find_timeline` runs it over a recording, and also records
which frames are empty or show colour Doppler flow. Test-time normalisation treats each segment separately
(`restrict_to_segment`), and the estimate of mask quality uses the same timeline.
"""

import itertools
import weakref
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import cv2
import numpy as np

from medvid.media.held import read_in_order
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import get_storage_statistics
from medvid.system.helper_threads import map_on_cores
from medvid_core.arrays import Array, Bools
from medvid_core.cases import Case, Source
from medvid_core.data.readers import read_images, read_stream

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo

FLOW_REASON = "the image shows colour, such as Doppler flow, and the model knows only grey videos"
FLOW_WARNING = f"The prediction may be wrong, because {FLOW_REASON}."

MIN_CUT_FRAMES = 7
"""A change is a cut if it lasts for this many frames. The temporal stage bridges anything shorter."""

_MIN_FRAMES_PER_SIDE = 3
"""The fewest frames on each side of a cut."""

_MIN_COMPARED_FRAMES = 10
"""The fewest frames on both sides of a cut together."""

_MIN_FROZEN_FRAMES = 5
"""The fewest frames in a frozen segment."""

_MIN_FROZEN_DIFFERENCE = 0.02
"""Smaller frame differences are rounded up to this in the test for a freeze, in grey levels."""

_JUMP_RATIO = 1.8
"""A jump is a frame difference that is this many times as large as any other near it."""

_MIN_JUMP = 1.0
"""A jump is also at least this many grey levels."""

_FREEZE_RATIO = 10.0
"""The factor by which the frame difference falls when the image freezes."""

_MAX_DRIFT_RATIO = 1.6
"""The factor by which the brightness may drift within a segment."""

_MAX_BLACK_LEVEL = 8
"""A frame is empty if no grey value exceeds this."""

_MAX_EMPTY_RANGE = 2
"""A frame is also empty if all its grey values lie within this of each other."""

_THUMBNAIL_SIDE = 32
"""The side of the thumbnails, in pixels."""


class _FrameStatistics(NamedTuple):
    """A frame's mean grey value, its RMS difference from the frame before, and whether it is empty."""

    brightness: float
    difference: float
    is_empty: bool


class CutFinder:
    """An online cut detector in constant memory. It needs `MIN_CUT_FRAMES` frames to confirm a cut."""

    def __init__(self) -> None:
        # The latest decided frames of the current segment.
        self._before = deque[_FrameStatistics](maxlen=MIN_CUT_FRAMES)
        self._after = deque[_FrameStatistics]()  # the frames that are not decided yet
        self._previous: Array | None = None
        self._num_decided = 0
        self._first_brightness = 0.0  # the brightness at the start of the current segment

    def add(self, image: Array) -> int | None:
        """Add the next frame, uint8 [H,W,3]. Return the index of an earlier frame if a segment begins with it."""
        return self.add_thumbnail(*_shrink_frame(image))

    def add_thumbnail(self, thumbnail: Array, is_empty: bool) -> int | None:
        """Like `add`, but given the result of `_shrink_frame`."""
        difference = 0.0 if self._previous is None else cv2.norm(thumbnail, self._previous) / _THUMBNAIL_SIDE
        self._after.append(_FrameStatistics(float(thumbnail.mean()), difference, is_empty))
        self._previous = thumbnail
        return self._decide() if len(self._after) == MIN_CUT_FRAMES else None

    @property
    def has_moved(self) -> bool:
        """Whether the latest frame clearly differs from the one before."""
        return self._after[-1].difference > _MIN_JUMP

    def finish(self) -> list[int]:
        """Decide the remaining frames, and return the cuts among them."""
        decisions = [self._decide() for _ in range(len(self._after))]
        return [cut for cut in decisions if cut]

    def _decide(self) -> int | None:
        """Decide whether a segment begins with the oldest undecided frame. If so, return its index."""
        is_cut = bool(self._before) and _is_cut(list(self._before), list(self._after), self._first_brightness)
        if is_cut:
            self._before.clear()
        self._before.append(self._after.popleft())
        if len(self._before) < MIN_CUT_FRAMES:
            self._first_brightness = float(np.median([frame.brightness for frame in self._before]))
        self._num_decided += 1
        return self._num_decided - 1 if is_cut else None


def _shrink_frame(image: Array) -> tuple[Array, bool]:
    """Return a grey thumbnail of a frame, and whether the frame is empty."""
    grey = cv2.cvtColor(sample_pixels(image, 8 * _THUMBNAIL_SIDE), cv2.COLOR_RGB2GRAY).astype(np.float32)
    darkest, brightest = cv2.minMaxLoc(grey)[:2]
    thumbnail = cv2.resize(grey, (_THUMBNAIL_SIDE, _THUMBNAIL_SIDE), interpolation=cv2.INTER_AREA)
    return thumbnail, brightest <= _MAX_BLACK_LEVEL or brightest - darkest <= _MAX_EMPTY_RANGE


def _is_cut(before: Sequence[_FrameStatistics], after: Sequence[_FrameStatistics], first_brightness: float) -> bool:
    """Return whether there is a cut between two runs of frames: a jump, a freeze or its end, or a brightness drift."""
    if before[-1].is_empty or after[0].is_empty:
        return before[-1].is_empty != after[0].is_empty
    if min(len(before), len(after)) < _MIN_FRAMES_PER_SIDE or len(before) + len(after) < _MIN_COMPARED_FRAMES:
        return False
    jump = after[0].difference
    earlier_differences = [frame.difference for frame in before[1:]]
    later_differences = [frame.difference for frame in after[1:]]
    later_brightness = [frame.brightness for frame in after]
    jumps = jump > max(_MIN_JUMP, _JUMP_RATIO * max(earlier_differences + later_differences))
    freezes = _is_frozen(later_differences, earlier_differences)
    unfreezes = _is_frozen(earlier_differences, later_differences) and jump > _FREEZE_RATIO * max(earlier_differences)
    has_darkened = max(later_brightness) * _MAX_DRIFT_RATIO <= first_brightness
    has_brightened = min(later_brightness) / _MAX_DRIFT_RATIO >= first_brightness
    return jumps or freezes or unfreezes or has_darkened or has_brightened


def _is_frozen(differences: Sequence[float], reference: Sequence[float]) -> bool:
    """Return whether some frame differences are tiny, compared with the median of the reference differences."""
    reference_median = sorted(reference)[(len(reference) - 1) // 2]
    is_long_enough = len(differences) + 1 >= _MIN_FROZEN_FRAMES
    return is_long_enough and reference_median > _FREEZE_RATIO * max(*differences, _MIN_FROZEN_DIFFERENCE)


def sample_pixels(image: Array, side: int) -> Array:
    """Subsample a frame by nearest neighbour, to at most ``side`` pixels in each direction."""
    height, width = image.shape[:2]
    return cv2.resize(image, (min(width, side), min(height, side)), interpolation=cv2.INTER_NEAREST)


def shows_flow(image: Array) -> bool:
    """Return whether a patch of strong colour, such as Doppler flow, lies on an otherwise grey or tinted frame.

    The margins do not count, since they hold logos and colour bars.
    """
    middle = sample_pixels(image, 96)
    margin_rows, margin_columns = (side // 7 for side in middle.shape[:2])
    middle = middle[margin_rows : len(middle) - margin_rows, margin_columns : middle.shape[1] - margin_columns]
    _, saturation, value = cv2.split(cv2.cvtColor(middle, cv2.COLOR_RGB2HSV))
    is_strong = (saturation > 128) & (value > 100)
    if not is_strong.any():
        return False
    is_flow = is_strong & _find_other_colours(middle, value)
    # The erosion removes single pixels and thin lines. What remains must cover 0.3 % of the middle.
    return bool(cv2.erode(is_flow.view(np.uint8), np.ones((2, 2), np.uint8)).mean() > 0.003)


def _find_other_colours(image: Array, brightest_channel: Array) -> Bools:
    """Return which pixels [H,W] differ from the image's overall tint, such as red ones on sepia.

    On a tinted image, each channel is the same fraction of the brightest one in all pixels that are not dark.
    """
    differs = np.zeros(brightest_channel.shape, bool)
    for channel in cv2.split(image):
        ratios = channel / np.maximum(brightest_channel, 1)
        sorted_ratios = np.sort(ratios[brightest_channel > 30])  # several times as fast as NumPy's median
        median = (sorted_ratios[(len(sorted_ratios) - 1) // 2] + sorted_ratios[len(sorted_ratios) // 2]) / 2
        differs |= np.abs(ratios - median) > 0.45
    return differs


@dataclass(frozen=True)
class ShotTimeline:
    """The temporal segments of a video of T frames, and its empty and coloured frames.

    Attributes:
        segments: the frames of each segment.
        is_empty: which frames show nothing, [T].
        has_flow: for which frames `shows_flow` is true, [T]. All false unless the model was trained on grey videos.
        moves: whether any frame clearly differs from the one before.
    """

    segments: Sequence[range]
    is_empty: Bools
    has_flow: Bools
    moves: bool = True


_timelines: dict[tuple[int, bool, bool, bool], ShotTimeline] = {}
"""A cache, since several pipeline steps need the same case's timeline. An entry lives as long as its case."""


def find_timeline(info: ModelInfo, video: Case) -> ShotTimeline:
    """Return the timeline of a video, as a model reads it. Raises `DataError` if the video cannot be read."""
    scales_robustly = get_storage_statistics(info).stretches
    is_grey = get_appearance_statistics(info).is_grey
    key = (id(video), scales_robustly, is_grey, info.black_out)
    if key not in _timelines:
        source = scale_video(video, scales_robustly).streams["video"]
        source = source if info.black_out else replace(source, as_recorded=True)
        _timelines[key] = _scan_video(source, video.frames, is_grey)
        weakref.finalize(video, _timelines.pop, key, None)
    return _timelines[key]


def _scan_video(source: Source, num_frames: int, finds_flow: bool) -> ShotTimeline:
    """Read all frames once, and return their timeline. Colour flow is looked for only with ``finds_flow``."""
    finder = CutFinder()
    cuts = [0]
    moves = False
    is_empty, has_flow = np.zeros((2, num_frames), bool)

    def examine(image: Array) -> tuple[Array, bool, bool]:
        return *_shrink_frame(image), finds_flow and shows_flow(image)

    results = map_on_cores(examine, read_in_order(source, range(num_frames)))
    for frame, (thumbnail, is_blank, is_coloured) in enumerate(results):
        if cut := finder.add_thumbnail(thumbnail, is_blank):
            cuts.append(cut)
        moves |= finder.has_moved
        is_empty[frame] = is_blank
        has_flow[frame] = is_coloured
    segments = [range(start, stop) for start, stop in itertools.pairwise([*cuts, *finder.finish(), num_frames])]
    return ShotTimeline(segments, is_empty, has_flow, moves)


def restrict_to_segment(adaptation: Adaptation, video: Case, segment: range) -> Adaptation:
    """Return an adaptation whose streams hold only the frames of one temporal segment.

    Each stream gets the reader `read_stretch`, which adds the segment's start to every frame index.
    """
    streams = {}
    for name, source in {**video.streams, **adaptation.streams}.items():
        if source.reader and name not in ("mask", "fan"):
            paths = source.paths[segment.start : segment.stop] if len(source.paths) == video.frames else source.paths
            options = source, segment.start
            streams[name] = replace(source, reader=f"{__name__}:read_stretch", paths=paths, options=options)
    return replace(adaptation, streams=streams, frames=segment)


def read_stretch(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `restrict_to_segment`."""
    original, first_frame = source.options
    read = read_images if source.kind == "image" else read_stream
    values = read(replace(original, as_recorded=source.as_recorded), [first_frame + frame for frame in frames])
    return values[:, 0] if source.kind == "mask" else values
