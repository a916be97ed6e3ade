"""Shot boundary detection: cut a video into temporal segments, in one pass over small thumbnails.

A segment ends where the image changes lastingly: where layout, depth or exposure are switched, where the brightness
has drifted far, and where the image freezes or is empty. A *cut* is the index of the first frame of the next segment.
A disturbance of a few frames, such as a shadow, is no cut, because the network's temporal refinement layer (the
*temporal stage*) can repair its masks from the neighbouring frames.

A frame's *difference* is the RMS difference between its thumbnail and that of the frame before, in grey levels.

`CutFinder` is the detector, which live streams use too. `find_timeline` runs it over a recording, and also records
which frames are empty or show colour Doppler flow. Test-time normalisation treats each segment separately
(`restrict_to_segment`), and the estimate of mask quality uses the same timeline.
"""

import itertools
import statistics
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

# Colour flow. Saturation and value are those of HSV, from 0 to 255.
_FLOW_SAMPLE_SIDE = 96  # frames are subsampled to at most this many pixels in each direction
_FLOW_MARGIN_DIVISOR = 7  # a seventh of the frame is ignored at each edge
_FLOW_SATURATION = 128  # flow is more saturated than this
_FLOW_VALUE = 100  # and brighter than this
_FLOW_AREA_FRACTION = 0.003  # and covers more than this fraction of the frame without its margins
_MAX_DARK_VALUE = 30  # pixels up to this value do not count for the tint of an image
_MAX_TINT_DEVIATION = 0.45  # how far a channel's ratio to the brightest one may be from that of the tint


class _FrameStatistics(NamedTuple):
    """A frame's mean grey value, its RMS difference from the frame before, and whether it is empty."""

    brightness: float
    difference: float
    is_empty: bool


class CutFinder:
    """An online cut detector in constant memory.

    It decides whether a frame is a cut once it has `MIN_CUT_FRAMES` frames from there on, by comparing two queues::

        frame    … 13 14 15 16 17 18 19 | 20 21 22 23 24 25 26
                   _before                _after                 adding frame 26 decides about frame 20

    The decided frame then moves to ``_before``, which a cut empties first.
    """

    def __init__(self) -> None:
        self._before = deque[_FrameStatistics](maxlen=MIN_CUT_FRAMES)
        self._after = deque[_FrameStatistics]()
        self._previous_thumbnail: Array | None = None
        self._num_decided = 0
        self._first_brightness = 0.0  # the median brightness of the first frames of the current segment

    def add(self, image: Array) -> int | None:
        """Add the next frame, uint8 [H,W,3]. Return the index of an earlier frame if a segment begins with it."""
        return self.add_thumbnail(*_shrink_frame(image))

    def add_thumbnail(self, thumbnail: Array, is_empty: bool) -> int | None:
        """Like `add`, but given the result of `_shrink_frame`."""
        difference = 0.0
        if self._previous_thumbnail is not None:
            # The L2 norm, divided by the square root of the number of pixels, is the RMS.
            difference = cv2.norm(thumbnail, self._previous_thumbnail) / _THUMBNAIL_SIDE
        self._after.append(_FrameStatistics(float(thumbnail.mean()), difference, is_empty))
        self._previous_thumbnail = thumbnail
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
        has_segment_just_begun = len(self._before) < MIN_CUT_FRAMES
        if has_segment_just_begun:
            self._first_brightness = float(np.median([frame.brightness for frame in self._before]))
        frame_index = self._num_decided
        self._num_decided += 1
        return frame_index if is_cut else None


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
    return _jumps_or_freezes(before, after) or _has_drifted(after, first_brightness)


def _jumps_or_freezes(before: Sequence[_FrameStatistics], after: Sequence[_FrameStatistics]) -> bool:
    """Return whether the image jumps, freezes or starts to move again between two runs of frames."""
    across = after[0].difference
    within_before = [frame.difference for frame in before[1:]]
    within_after = [frame.difference for frame in after[1:]]
    jumps = across > max(_MIN_JUMP, _JUMP_RATIO * max(within_before + within_after))
    freezes = _is_frozen(within_after, reference=within_before)
    unfreezes = _is_frozen(within_before, reference=within_after) and across > _FREEZE_RATIO * max(within_before)
    return jumps or freezes or unfreezes


def _has_drifted(frames: Sequence[_FrameStatistics], first_brightness: float) -> bool:
    """Return whether all frames are much darker, or all much brighter, than the start of their segment."""
    brightness = [frame.brightness for frame in frames]
    has_darkened = max(brightness) * _MAX_DRIFT_RATIO <= first_brightness
    has_brightened = min(brightness) / _MAX_DRIFT_RATIO >= first_brightness
    return has_darkened or has_brightened


def _is_frozen(differences: Sequence[float], reference: Sequence[float]) -> bool:
    """Return whether some frame differences are tiny, compared with the median of the reference differences."""
    num_frames = len(differences) + 1
    if num_frames < _MIN_FROZEN_FRAMES:
        return False
    largest_difference = max(*differences, _MIN_FROZEN_DIFFERENCE)
    return statistics.median_low(reference) > _FREEZE_RATIO * largest_difference


def sample_pixels(image: Array, side: int) -> Array:
    """Subsample a frame by nearest neighbour, to at most ``side`` pixels in each direction."""
    height, width = image.shape[:2]
    return cv2.resize(image, (min(width, side), min(height, side)), interpolation=cv2.INTER_NEAREST)


def shows_flow(image: Array) -> bool:
    """Return whether a patch of strong colour, such as Doppler flow, lies on an otherwise grey or tinted frame.

    The margins do not count, since they hold logos and colour bars.
    """
    sample = sample_pixels(image, _FLOW_SAMPLE_SIDE)
    height, width = sample.shape[:2]
    margin_y = height // _FLOW_MARGIN_DIVISOR
    margin_x = width // _FLOW_MARGIN_DIVISOR
    middle = sample[margin_y : height - margin_y, margin_x : width - margin_x]

    _, saturation, value = cv2.split(cv2.cvtColor(middle, cv2.COLOR_RGB2HSV))
    is_strong = (saturation > _FLOW_SATURATION) & (value > _FLOW_VALUE)
    if not is_strong.any():
        return False
    is_flow = is_strong & _find_other_colours(middle, brightest_channel=value)
    without_thin_lines = cv2.erode(is_flow.view(np.uint8), np.ones((2, 2), np.uint8))
    return bool(without_thin_lines.mean() > _FLOW_AREA_FRACTION)


def _find_other_colours(image: Array, brightest_channel: Array) -> Bools:
    """Return which pixels [H,W] differ from the image's overall tint, such as red ones on sepia.

    On a tinted image, each channel is the same fraction of the brightest one in all pixels that are not dark.
    """
    differs = np.zeros(brightest_channel.shape, bool)
    for channel in cv2.split(image):
        ratios = channel / np.maximum(brightest_channel, 1)
        tint_ratio = _compute_median(ratios[brightest_channel > _MAX_DARK_VALUE])
        differs |= np.abs(ratios - tint_ratio) > _MAX_TINT_DEVIATION
    return differs


def _compute_median(values: Array) -> float:
    """Return the median of values [N], several times as fast as NumPy's."""
    ordered = np.sort(values)
    return float((ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]) / 2)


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
    stretches_contrast = get_storage_statistics(info).stretches
    is_grey_model = get_appearance_statistics(info).is_grey
    key = (id(video), stretches_contrast, is_grey_model, info.black_out)
    if key not in _timelines:
        source = scale_video(video, stretches_contrast).streams["video"]
        if not info.black_out:  # the model sees the burned-in text
            source = replace(source, as_recorded=True)
        _timelines[key] = _scan_video(source, video.frames, finds_flow=is_grey_model)
        weakref.finalize(video, _timelines.pop, key, None)
    return _timelines[key]


def _scan_video(source: Source, num_frames: int, finds_flow: bool) -> ShotTimeline:
    """Read all frames once, and return their timeline. Colour flow is looked for only with ``finds_flow``."""

    def examine(image: Array) -> tuple[Array, bool, bool]:
        thumbnail, is_frame_empty = _shrink_frame(image)
        return thumbnail, is_frame_empty, finds_flow and shows_flow(image)

    finder = CutFinder()
    cuts = []
    moves = False
    is_empty = np.zeros(num_frames, bool)
    has_flow = np.zeros(num_frames, bool)
    results = map_on_cores(examine, read_in_order(source, range(num_frames)))
    for frame, (thumbnail, is_frame_empty, frame_has_flow) in enumerate(results):
        cut = finder.add_thumbnail(thumbnail, is_frame_empty)
        if cut is not None:
            cuts.append(cut)
        moves |= finder.has_moved
        is_empty[frame] = is_frame_empty
        has_flow[frame] = frame_has_flow
    borders = [0, *cuts, *finder.finish(), num_frames]
    segments = [range(start, stop) for start, stop in itertools.pairwise(borders)]
    return ShotTimeline(segments, is_empty, has_flow, moves)


def restrict_to_segment(adaptation: Adaptation, video: Case, segment: range) -> Adaptation:
    """Return a test-time normalisation (`Adaptation`) whose streams hold only the frames of one temporal segment.

    Each stream gets the reader `read_stretch`, which adds the segment's start to every frame index.
    """
    streams = {}
    for name, source in {**video.streams, **adaptation.streams}.items():
        if source.reader and name not in ("mask", "fan"):
            has_file_per_frame = len(source.paths) == video.frames
            paths = source.paths[segment.start : segment.stop] if has_file_per_frame else source.paths
            options = source, segment.start
            streams[name] = replace(source, reader=f"{__name__}:read_stretch", paths=paths, options=options)
    return replace(adaptation, streams=streams, frames=segment)


def read_stretch(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of a source from `restrict_to_segment`, counted from the start of its segment."""
    original, first_frame = source.options
    read = read_images if source.kind == "image" else read_stream
    values = read(replace(original, as_recorded=source.as_recorded), [first_frame + frame for frame in frames])
    return values[:, 0] if source.kind == "mask" else values
