"""Find out how a user's transform moves pixels.

A small rectangle (a *marker*) is put into one frame of a synthetic video, uint8 [T,3,H,W], and into its mask [T,H,W].
After the transform, the marker should be in the same frame, and at the same place in both.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.own.sketches import draw_noise
from medvid_core.cases import UNLABELLED

type SeededTransform = Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]
"""Maps (video, mask, seed) to (video, mask), in the same way for the same seed."""

_DARK_LEVEL = 30
_BRIGHT_LEVEL = 220
"""The grey levels of a marker in the two test clips."""

_MIN_VISIBLE_DIFFERENCE = 40
"""The transformed test clips show the marker only where they differ by more grey levels than this."""

_MARKER_POSITIONS = ((0, 1 / 8, 5 / 16), (1 / 2, 3 / 8, 9 / 16), (1 / 2, 11 / 16, 3 / 8))
"""The frame, top and left of markers, as fractions of the clip, away from the axes of symmetry of a frame."""

_STRAY_FRACTION = 0.25
_MIN_SHIFT_PX = 1.5
"""A marker has moved if this fraction of its pixels lies elsewhere, and its centre has shifted by this distance."""


@dataclass(frozen=True)
class MarkerTrace:
    """Where a marker was put in a clip, and where a transform has left it in the video and the mask; bool [T,H,W]."""

    before: Tensor
    in_video: Tensor
    in_mask: Tensor


def make_trial_video(frames: int, size: Sequence[int]) -> Tensor:
    """Return coloured blotches of all grey levels, uint8 [T,3,H,W]."""
    blotches = F.interpolate(draw_noise("blotches", (frames, 3, 16, 16)), tuple(size))
    return (128 + 64 * blotches).clamp(0, 255).to(torch.uint8)


def trace_visible_marker(transform: SeededTransform, video: Tensor, seed: int) -> MarkerTrace:
    """Try markers until one stays visible. A marker that vanished may have been erased as well as cropped away."""
    for marker in _make_markers(len(video), video.shape[-2:]):
        trace = _trace_marker(transform, video, marker, seed)
        if trace.in_video.any():
            break
    return trace


def _make_markers(frames: int, size: Sequence[int]) -> Iterator[Tensor]:
    """Yield small rectangles, each in one frame, as bool [T,H,W]."""
    height, width = size
    for position in _MARKER_POSITIONS:
        marker = torch.zeros(frames, height, width, dtype=torch.bool)
        frame, top, left = (int(fraction * length) for fraction, length in zip(position, marker.shape, strict=True))
        marker[frame, top : top + max(4, height // 10), left : left + max(4, width // 10)] = True
        yield marker


def _trace_marker(transform: SeededTransform, video: Tensor, marker: Tensor, seed: int) -> MarkerTrace:
    """Return where the pixels under a marker end up in the video, and where its mask does.

    The video is transformed with a dark marker and with a bright one. Their difference shows the marker, whatever
    has happened to the colours.
    """
    dark_video, _ = transform(video.masked_fill(marker[:, None], _DARK_LEVEL), marker.byte(), seed)
    dark_video = dark_video.short()  # signed, for the difference
    bright_video, mask = transform(video.masked_fill(marker[:, None], _BRIGHT_LEVEL), marker.byte(), seed)
    difference = (bright_video.short() - dark_video).abs().amax(1)
    in_video = difference > max(_MIN_VISIBLE_DIFFERENCE, int(difference.max()) // 2)
    return MarkerTrace(marker, in_video, in_mask=(mask != 0) & (mask != UNLABELLED))


def has_moved(pixels: Tensor, region: Tensor) -> bool:
    """Return whether pixels [T,H,W] have left a region, in any frame: both their outline and their centre must move.

    Blurring changes only the outline, and partial erasing only the centre.
    """
    dilated_region = F.max_pool2d(region.any(0)[None].float(), 3, stride=1, padding=1).bool()
    # The outline: how many of the pixels lie outside the region, if that is widened by one pixel?
    if (pixels & ~dilated_region).sum() <= _STRAY_FRACTION * pixels.sum():
        return False
    if not region.any():  # a crop has cut off the region; a sliver of the pixels at the frame's border is tolerated
        return bool(pixels[:, 2:-2, 2:-2].any())
    return bool(torch.dist(_find_centre(pixels), _find_centre(region)) > _MIN_SHIFT_PX)


def _find_centre(pixels: Tensor) -> Tensor:
    """Return the mean (row, column) of the true values in [T,H,W]."""
    return pixels.nonzero()[:, 1:].float().mean(0)
