"""Estimate the rectangle around the ultrasound sector (the fan) from the frames of a video; see `medvid.media.fan`.

The estimate uses a few frames of the clip, and two cues. Temporal: pixels that change, unlike letters, logos and
scales. Spatial: regions that are brighter than the background, and large and solid rather than thin like letters. Such
regions are added to the changing pixels if they overlap them. In still images, the spatial cue decides alone. The
largest connected component is the sector.
"""

import functools
from collections.abc import Iterable, Iterator
from dataclasses import replace

import cv2
import numpy as np
import numpy.typing as npt
import scipy

from medvid.media.files import FileVersion
from medvid_core.arrays import Array, Bools
from medvid_core.box import Box
from medvid_core.cases import Case, Source
from medvid_core.data.readers import read_images, split_into_chunks

NUM_SAMPLED_FRAMES = 16
"""Number of equispaced frames from which the sector is estimated."""

_MAX_GRID_SIDE = 320
"""The estimate works on frames downsampled to at most this side. A pixel of that grid is called a cell."""

_MIN_CHANGE = 12.0
"""Minimum range over time of a cell in the sector, in grey values. Compression noise around letters is smaller."""

_MIN_FAINT_CHANGE = 6.0
"""The same for dark regions of the sector. They count only if they overlap the cells that exceed `_MIN_CHANGE`."""

_MIN_BRIGHTNESS = 8.0
"""Grey values by which a cell must exceed the background."""

_MIN_SECTOR_FRACTION = 0.02
"""Minimum area of a sector, as a fraction of the image."""

_MIN_FRAGMENT_FRACTION = 0.025
"""Minimum area fraction of a fragment that an acoustic shadow separates from the sector. An ECG trace covers less."""


def estimate_fan_box(case: Case) -> Box:
    """Return the bounding box of a video's estimated sector, in source pixels; the whole frame if none is found."""
    video = case.streams["video"]
    files = FileVersion.of_frames(video.paths, case.frames, choose_sample_frames(case.frames))
    return _estimate_video_box(video, case.frames, files)


@functools.lru_cache(maxsize=4096)
def _estimate_video_box(video: Source, num_frames: int, files: tuple[FileVersion, ...]) -> Box:
    """Return the bounding box of a clip's estimated sector. ``files`` only invalidates the cache when they change."""
    # Keep any text that the format would black out, so that the box does not depend on a model's ``clip.black_out``.
    video = replace(video, as_recorded=True)
    return estimate_sector_box(
        read_images(video, chunk) for chunk in split_into_chunks(video, choose_sample_frames(num_frames))
    )


def choose_sample_frames(num_frames: int) -> list[int]:
    """Return the indices of the equally spaced frames from which the sector of a clip is estimated."""
    positions = np.linspace(0, num_frames - 1, min(num_frames, NUM_SAMPLED_FRAMES))
    return [int(index) for index in np.unique(positions.round())]


def compute_bounding_box(mask: Bools) -> Box:
    """Return the bounding box of a binary mask [H,W], which must not be empty."""
    left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
    return Box(top, left, height, width)


def estimate_sector_box(chunks: Iterable[Array]) -> Box:
    """Estimate the bounding box of the sector from frames of one clip, to within a cell.

    The frames come in chunks, uint8 [T,H,W,3], of which only one is in memory. A cell is a square of 1/320 of the
    longer side, at least a pixel; the box has a margin of one cell. If no sector of at least 2 % of the image is found,
    the box is the whole frame.
    """
    cells = []
    for images in chunks:
        height, width = images.shape[1:3]
        cell_size = max(1, -(-max(height, width) // _MAX_GRID_SIDE))  # a division that rounds up
        cells.append(_downsample_to_grey(images, cell_size))
    sector = segment_sector(np.concatenate(cells))
    if sector is None:
        return Box(0, 0, height, width)
    box = compute_bounding_box(sector)
    top = max(0, (box.top - 1) * cell_size)
    left = max(0, (box.left - 1) * cell_size)
    bottom = min(height, (box.top + box.height + 1) * cell_size)
    right = min(width, (box.left + box.width + 1) * cell_size)
    return Box(top, left, bottom - top, right - left)


def _downsample_to_grey(images: Array, cell_size: int) -> npt.NDArray[np.float32]:
    """Return the mean grey value of squares of ``cell_size`` pixels, [T,h,w]; squares at the edges are padded."""
    grey = (images[..., 0].astype(np.uint16) + images[..., 1] + images[..., 2]).astype(np.float32) / 3
    pad_bottom = -grey.shape[1] % cell_size
    pad_right = -grey.shape[2] % cell_size
    grey = np.pad(grey, ((0, 0), (0, pad_bottom), (0, pad_right)), mode="edge")
    count, height, width = grey.shape
    cells: Array = grey.reshape(count, height // cell_size, cell_size, width // cell_size, cell_size).mean((2, 4))
    return cells


def segment_sector(grey: npt.NDArray[np.float32]) -> Bools | None:
    """Return the sector's mask, bool [h,w], in downsampled grey frames [T,h,w]; None if it cannot be found."""
    size = grey.shape[1:]
    area = size[0] * size[1]
    temporal_range = np.ptp(grey, axis=0)
    background = _estimate_background(grey)
    is_bright = keep_solid_regions(grey.max(0) > background + _MIN_BRIGHTNESS, size)
    is_changing = keep_solid_regions(temporal_range > _MIN_CHANGE, size)
    sector = _find_largest_component(is_changing)
    if sector is None or sector.sum() < _MIN_SECTOR_FRACTION * area:  # a still image: only brightness is left as a cue
        sector = _find_largest_component(is_bright)
        if sector is None or sector.sum() < _MIN_SECTOR_FRACTION * area:
            return None
        return _add_fragments(sector, is_bright, _MIN_FRAGMENT_FRACTION * area)
    sector = _add_fragments(sector, is_changing, _MIN_FRAGMENT_FRACTION * area)
    sector = _add_overlapping_components(
        sector, keep_solid_regions(temporal_range > _MIN_FAINT_CHANGE, size)
    )  # dark regions
    return _add_overlapping_components(sector, is_bright)  # static regions, such as the skin line


def _add_fragments(sector: Bools, candidates: Bools, min_cells: float) -> Bools:
    """Add the components of at least ``min_cells`` that lie above or below the sector, 90 % within its columns."""
    extended = sector.copy()
    for component in iterate_components(candidates):
        columns = component.any(0)
        is_above_or_below = (columns & sector.any(0)).sum() >= 0.9 * columns.sum()
        if component.sum() >= min_cells and is_above_or_below:
            extended |= component
    return extended


def _add_overlapping_components(sector: Bools, candidates: Bools) -> Bools:
    """Add the components that lie more than half inside the sector, or that contain more than half of it."""
    extended = sector.copy()
    for component in iterate_components(candidates):
        if 2 * (component & sector).sum() > min(component.sum(), sector.sum()):
            extended |= component
    return extended


def iterate_components(mask: Bools) -> Iterator[Bools]:
    """Yield the mask of each connected component of a binary mask."""
    labels, count = scipy.ndimage.label(mask)
    for label in range(1, count + 1):
        yield labels == label


def _estimate_background(grey: npt.NDArray[np.float32]) -> float:
    """Return the background's grey value: the most frequent one along the border of the frames."""
    border = np.concatenate([grey[:, 0].ravel(), grey[:, -1].ravel(), grey[:, :, 0].ravel(), grey[:, :, -1].ravel()])
    return float(np.bincount(border.astype(np.int64).ravel(), minlength=256).argmax())


def keep_solid_regions(mask: Bools, size: tuple[int, ...]) -> Bools:
    """Close the gaps in speckle, fill holes, then remove thin structures (letters, lines, curves) by an opening."""
    gap = max(1, round(0.01 * max(size)))
    opening_kernel = _draw_disc(max(1, round(0.02 * max(size))))
    closed = cv2.morphologyEx(np.pad(mask, gap).view(np.uint8), cv2.MORPH_CLOSE, _draw_disc(gap))[gap:-gap, gap:-gap]
    # Fill the holes: everything counts as foreground except the background component that touches the border.
    background = scipy.ndimage.label(np.pad(closed == 0, 1, constant_values=True))[0]
    filled = (background[1:-1, 1:-1] != background[0, 0]).view(np.uint8)
    return cv2.morphologyEx(filled, cv2.MORPH_OPEN, opening_kernel).view(bool)


def _draw_disc(radius: int) -> Array:
    offsets = np.arange(-radius, radius + 1)
    return np.asarray(offsets[:, None] ** 2 + offsets**2 <= radius**2, np.uint8)


def _find_largest_component(mask: Bools) -> Bools | None:
    """Return the largest connected component; None if the mask is empty."""
    labels, count = scipy.ndimage.label(mask)
    if not count:
        return None
    largest: Bools = labels == 1 + int(np.bincount(labels.ravel())[1:].argmax())
    return largest
