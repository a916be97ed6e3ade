"""Locate the ultrasound sector (the fan) in a video, so that clips can be cropped to it.

`fan_box` returns one rectangle per case, for all of its frames: the bounding box of a fan mask, if there is one beside
the clip, or an estimate from the clip. All code that reads the case crops to it, and results are mapped back to the
frame (`medvid_core.data.geometry.resample_to_source`).

**Fan masks** are images of the size of a frame, bright inside the sector and dark elsewhere: ``fan.png`` in a folder of
frames, ``<folder>_fan.png`` beside it, ``<video>_fan.png`` beside a video, or the stream ``fan`` of a case.

**The estimate** uses a few frames of the clip, and two cues. Temporal: pixels that change, unlike letters, logos and
scales. Spatial: regions that are brighter than the background, and large and solid rather than thin like letters. Such
regions are added to the changing pixels if they overlap them. In still images, the spatial cue decides alone. The
largest connected component is the sector.
"""

import functools
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import numpy.typing as npt
import scipy

from medvid.media import frames as frame_files
from medvid.media.files import FileVersion
from medvid.media.formats import strip_media_suffix
from medvid_core.arrays import Bools
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Array, Case, Source
from medvid_core.data.readers import image_size, read_images, split_into_chunks, unwrap_subsampled
from medvid_core.errors import DataError

FAN_STREAM = "fan"
"""The stream of a case that holds a fan mask: one image, or the numbers of the `Box` around it."""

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


def find_crop(case: Case, clip: ClipConfig) -> Box | None:
    """Return the rectangle to which these settings crop the frames of a video; see `fan_box`."""
    return fan_box(case, clip.fan_crop)


def fan_box(case: Case, mode: str) -> Box | None:
    """Return the smallest upright rectangle around the sector of a case; None: nothing is cropped.

    Args:
        case: the video.
        mode: ``none``, ``mask`` (a fan mask, which must exist), ``estimate`` (from the clip, even if there is a fan
            mask) or ``auto`` (a fan mask if there is one, else the estimate).

    Returns:
        The rectangle, in source pixels. If no sector is found in the clip, it is the whole frame.

    Raises:
        DataError: the fan mask is missing, empty, or of another size than the frames; or a file cannot be read.
    """
    if mode == "none":
        return None
    video = case.streams["video"]
    if mode != "estimate" and FAN_STREAM in case.streams and case.streams[FAN_STREAM].kind == "numbers":
        return Box(*map(int, case.streams[FAN_STREAM].options))
    with _hide_dicom_name(case):
        if mode != "estimate" and (path := _find_required_mask(case, mode)):
            return _compute_mask_box(FileVersion.of(path), video)
    return _estimate_video_box(
        video, case.frames, FileVersion.of_frames(video.paths, case.frames, choose_sample_frames(case.frames))
    )


def check_fans(cases: Sequence[Case], mode: str) -> None:
    """Check the fan masks before training, as `fan_box` would later. Only their headers are read.

    Unreadable videos are skipped here. Their cases are excluded later, when they are read.

    Args:
        cases: the videos.
        mode: see `fan_box`.

    Raises:
        DataError: a fan mask is missing, or of another size than the frames; or cannot be read.
    """
    if mode not in ("mask", "auto"):
        return
    for case in cases:
        with _hide_dicom_name(case):
            if path := _find_required_mask(case, mode):
                _check_mask_size(path, case.streams["video"])


@contextmanager
def _hide_dicom_name(case: Case) -> Iterator[None]:
    """Keep the path of a DICOM file, which may name the patient, out of errors about the fan mask beside it."""
    try:
        yield
    except DataError as error:
        video, _ = unwrap_subsampled(case.streams["video"], ())
        if video.reader != "dicom":
            raise
        mask_stem = str(_list_mask_stems(video)[0])
        placeholder = f"<the file of {case.case_id}>_fan"
        escaped_stem = repr(mask_stem)[1:-1]  # as an OSError quotes it
        raise DataError(str(error).replace(mask_stem, placeholder).replace(escaped_stem, placeholder)) from None


def _find_required_mask(case: Case, mode: str) -> str:
    """Return the file of the fan mask; empty if there is none and none is required."""
    path = find_fan_mask(case)
    if mode == "mask" and not path and FAN_STREAM not in case.streams:
        raise DataError(
            f"Case {case.case_id!r} has no fan mask, which clip.fan_crop=mask asks for: "
            f"{_describe_expected_paths(case.streams['video'])}. Add it, or set clip.fan_crop=auto, which estimates "
            "the sector where there is no mask."
        )
    return path


def _check_mask_size(path: str, video: Source) -> None:
    """Raise a DataError if a fan mask differs in size from the frames."""
    mask_size = frame_files.size(path)
    try:
        frame_size = image_size(video)
    except DataError:
        return
    if mask_size != frame_size:
        raise DataError(
            f"The fan mask {path} is {mask_size[1]}x{mask_size[0]} pixels while the frames are "
            f"{frame_size[1]}x{frame_size[0]}. Draw it on a frame of the clip, or set clip.fan_crop=estimate."
        )


def find_fan_mask(case: Case) -> str:
    """Return the file of the fan mask of a case; empty if there is none."""
    if FAN_STREAM in case.streams:
        return next(iter(case.streams[FAN_STREAM].paths), "")  # a box has no file
    mask_stems = _list_mask_stems(case.streams["video"])
    return next((str(path) for mask_stem in mask_stems for path in _list_image_paths(mask_stem) if path.is_file()), "")


def _list_mask_stems(video: Source) -> list[Path]:
    """Return the paths, without suffix, at which a video's fan mask may be stored."""
    first_path = Path(next((path for path in video.paths if path), ""))
    if not first_path.name:
        return []
    if getattr(video.options, "original", video).reader != "frames":  # see `medvid.media.text.hide_text`
        return [first_path.with_name(f"{strip_media_suffix(first_path)}_fan")]
    folder = first_path.parent
    return [folder / "fan", folder.with_name(f"{folder.name}_fan")] if folder.name else [folder / "fan"]


def _list_image_paths(mask_stem: Path) -> list[Path]:
    return [mask_stem.with_name(mask_stem.name + suffix) for suffix in frame_files.SUFFIXES]


def _describe_expected_paths(video: Source) -> str:
    """Describe where a fan mask was looked for, for an error message."""
    paths = [f"{mask_stem}.png" for mask_stem in _list_mask_stems(video)]
    return f"there is no {' and no '.join(paths)}" if paths else "it is not read from files"


@functools.lru_cache(maxsize=4096)
def _compute_mask_box(mask: FileVersion, video: Source) -> Box:
    """Return the bounding box of a fan mask."""
    _check_mask_size(mask.path, video)
    raw = frame_files.read_raw_mask(mask.path)
    raw = raw.max(axis=-1) if raw.ndim == 3 else raw
    if not raw.any():
        raise DataError(f"The fan mask {mask.path} is empty: no pixel is above 0. Draw it again, or remove it.")
    return compute_bounding_box(raw > raw.max() / 2)  # half: a mask stored as JPEG is not quite black outside


@functools.lru_cache(maxsize=4096)
def _estimate_video_box(video: Source, num_frames: int, files: tuple[FileVersion, ...]) -> Box:
    """Return the bounding box of a clip's estimated sector. ``files`` only invalidates the cache when they change."""
    video = replace(video, as_recorded=True)  # the same for every model
    return estimate_sector_box(
        read_images(video, chunk) for chunk in split_into_chunks(video, choose_sample_frames(num_frames))
    )


def choose_sample_frames(num_frames: int) -> list[int]:
    """Return the indices of the equally spaced frames from which the sector of a clip is estimated."""
    return [
        int(index) for index in np.unique(np.linspace(0, num_frames - 1, min(num_frames, NUM_SAMPLED_FRAMES)).round())
    ]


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
        cell_size = max(1, -(-max(height, width) // _MAX_GRID_SIDE))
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
    change = np.ptp(grey, axis=0)
    background = _estimate_background(grey)
    bright = keep_solid_regions(grey.max(0) > background + _MIN_BRIGHTNESS, size)
    changing = keep_solid_regions(change > _MIN_CHANGE, size)
    sector = _find_largest_component(changing)
    if sector is None or sector.sum() < _MIN_SECTOR_FRACTION * area:  # a still image: only brightness is left as a cue
        sector = _find_largest_component(bright)
        if sector is None or sector.sum() < _MIN_SECTOR_FRACTION * area:
            return None
        return _add_fragments(sector, bright, _MIN_FRAGMENT_FRACTION * area)
    sector = _add_fragments(sector, changing, _MIN_FRAGMENT_FRACTION * area)
    sector = _add_overlapping_components(sector, keep_solid_regions(change > _MIN_FAINT_CHANGE, size))  # dark regions
    return _add_overlapping_components(sector, bright)  # static regions, such as the skin line


def _add_fragments(sector: Bools, candidates: Bools, min_cells: float) -> Bools:
    """Add the components of at least ``min_cells`` that lie above or below the sector, 90 % within its columns."""
    extended = sector.copy()
    for component in iterate_components(candidates):
        columns = component.any(0)
        if component.sum() >= min_cells and (columns & sector.any(0)).sum() >= 0.9 * columns.sum():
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
