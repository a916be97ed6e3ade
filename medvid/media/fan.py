"""The sector of an ultrasound picture: where it lies in a frame, so that clips can be cropped to it.

`fan_box` returns one rectangle per case, for all of its frames: that of a fan mask, if there is one beside the clip, or
an estimate from the clip. Every part of medvid that reads the case crops to it, and results are mapped back to the
frame (`medvid_core.data.geometry.to_source`).

**Fan masks** are images of the size of a frame, bright inside the sector and dark elsewhere: ``fan.png`` in a folder of
frames, ``<folder>_fan.png`` beside it, ``<video>_fan.png`` beside a video, or the stream ``fan`` of a case.

**The estimate** looks at some frames of the clip. Support in time: pixels that change, unlike letters, logos and
scales. Support in space: regions brighter than the background that are large and solid like a sector, not thin like
letters; those that overlap the changing pixels are added to them. In still pictures nothing changes, and support in
space decides alone. The largest connected part is the sector.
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
from medvid.media.formats import stem
from medvid_core.arrays import Bools
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Array, Case, Source
from medvid_core.data.readers import image_size, portions, read_images, unwrap_thinned
from medvid_core.errors import DataError

STREAM = "fan"
"""The stream of a case that holds a fan mask: one image, or the numbers of the `Box` around it."""

LOOKED_AT = 16
"""Number of equispaced frames from which the sector is estimated."""

_CELLS = 320
"""Longest side, in cells of a few pixels, of the picture that the estimate works on."""

_CHANGE = 12.0
"""Least change of a cell in the sector, in grey values; compression changes cells around letters by less."""

_FAINT_CHANGE = 6.0
"""Least change of a cell in dark parts of the sector, in grey values; they count if they overlap the cells above."""

_BRIGHT = 8.0
"""Grey values by which a cell must exceed the background."""

_LEAST = 0.02
"""Smallest share of the picture that a sector covers."""

_PIECE = 0.025
"""Smallest share of the picture covered by a piece that a shadow cuts off from the sector; an ECG covers less."""


def find_crop(case: Case, clip: ClipConfig) -> Box | None:
    """Return the rectangle to which these settings crop the frames of a video; see `fan_box`."""
    return fan_box(case, clip.fan_crop)


def fan_box(case: Case, how: str) -> Box | None:
    """Return the smallest upright rectangle around the sector of a case; None: nothing is cropped.

    Args:
        case: the video.
        how: ``none``, ``mask`` (a fan mask, which must exist), ``estimate`` (from the clip, even if there is a fan
            mask) or ``auto`` (a fan mask if there is one, else the estimate).

    Returns:
        The rectangle, in source pixels. If no sector is found in the clip, it is the whole frame.

    Raises:
        DataError: the fan mask is missing, empty, or of another size than the frames; or a file cannot be read.
    """
    if how == "none":
        return None
    video = case.streams["video"]
    if how != "estimate" and STREAM in case.streams and case.streams[STREAM].kind == "numbers":
        return Box(*map(int, case.streams[STREAM].options))
    with _hide_dicom_name(case):
        if how != "estimate" and (path := _required_mask(case, how)):
            return _masked_box(FileVersion.of(path), video)
    return _estimated_box(video, case.frames, FileVersion.of_frames(video.paths, case.frames, looked_at(case.frames)))


def check_fans(cases: Sequence[Case], how: str) -> None:
    """Refuse, before anything is trained, fan masks that `fan_box` would refuse; only their headers are read.

    Videos that cannot be read are skipped here: their cases are left out later, when they are read.

    Args:
        cases: the videos.
        how: see `fan_box`.

    Raises:
        DataError: a fan mask is missing, or of another size than the frames; or cannot be read.
    """
    for case in cases if how in ("mask", "auto") else ():
        with _hide_dicom_name(case):
            if path := _required_mask(case, how):
                _fits(path, case.streams["video"])


@contextmanager
def _hide_dicom_name(case: Case) -> Iterator[None]:
    """Keep the path of a DICOM file, which may name the patient, out of errors about the fan mask beside it."""
    try:
        yield
    except DataError as error:
        video, _ = unwrap_thinned(case.streams["video"], ())
        if video.reader != "dicom":
            raise
        place, shown = str(_places(video)[0]), f"<the file of {case.case_id}>_fan"
        raise DataError(str(error).replace(place, shown).replace(repr(place)[1:-1], shown)) from None


def _required_mask(case: Case, how: str) -> str:
    """Return the file of the fan mask; empty if there is none and none is required."""
    path = fan_mask(case)
    if how == "mask" and not path and STREAM not in case.streams:
        raise DataError(
            f"Case {case.case_id!r} has no fan mask, which clip.fan_crop=mask asks for: "
            f"{_expected(case.streams['video'])}. Add it, or set clip.fan_crop=auto, which estimates the sector where "
            "there is no mask."
        )
    return path


def _fits(path: str, video: Source) -> None:
    """Refuse a fan mask of another size than the frames."""
    found = frame_files.size(path)
    try:
        size = image_size(video)
    except DataError:
        return
    if found != size:
        raise DataError(
            f"The fan mask {path} is {found[1]}x{found[0]} pixels while the frames are {size[1]}x{size[0]}. "
            "Draw it on a frame of the clip, or set clip.fan_crop=estimate."
        )


def fan_mask(case: Case) -> str:
    """Return the file of the fan mask of a case; empty if there is none."""
    if STREAM in case.streams:
        return next(iter(case.streams[STREAM].paths), "")  # a box has no file
    places = _places(case.streams["video"])
    return next((str(path) for place in places for path in _images(place) if path.is_file()), "")


def _places(video: Source) -> list[Path]:
    """Where a fan mask may lie, without the ending."""
    first = Path(next((path for path in video.paths if path), ""))
    if not first.name:
        return []
    if getattr(video.options, "original", video).reader != "frames":  # see `medvid.media.text.hide_text`
        return [first.with_name(f"{stem(first)}_fan")]
    folder = first.parent
    return [folder / "fan", folder.with_name(f"{folder.name}_fan")] if folder.name else [folder / "fan"]


def _images(place: Path) -> list[Path]:
    return [place.with_name(place.name + suffix) for suffix in frame_files.SUFFIXES]


def _expected(video: Source) -> str:
    """Where a fan mask was looked for, for error texts."""
    places = [f"{place}.png" for place in _places(video)]
    return f"there is no {' and no '.join(places)}" if places else "it is not read from files"


@functools.lru_cache(maxsize=4096)
def _masked_box(mask: FileVersion, video: Source) -> Box:
    """The rectangle around a fan mask."""
    _fits(mask.path, video)
    raw = frame_files.read_raw_mask(mask.path)
    raw = raw.max(axis=-1) if raw.ndim == 3 else raw
    if not raw.any():
        raise DataError(f"The fan mask {mask.path} is empty: no pixel is above 0. Draw it again, or remove it.")
    return around(raw > raw.max() / 2)  # half: a mask stored as JPEG is not quite black outside


@functools.lru_cache(maxsize=4096)
def _estimated_box(video: Source, frames: int, files: tuple[FileVersion, ...]) -> Box:
    """The rectangle around the estimated sector of a clip; it is estimated again if its ``files`` have changed."""
    video = replace(video, as_recorded=True)  # the same for every model
    return estimate(read_images(video, numbers) for numbers in portions(video, looked_at(frames)))


def looked_at(frames: int) -> list[int]:
    """Return the numbers of the frames from which the sector of a clip is estimated."""
    return [int(number) for number in np.unique(np.linspace(0, frames - 1, min(frames, LOOKED_AT)).round())]


def around(inside: Bools) -> Box:
    """Return the smallest rectangle that holds all true pixels of a map [H,W], which has at least one."""
    left, top, width, height = cv2.boundingRect(inside.view(np.uint8))
    return Box(top, left, height, width)


def estimate(parts: Iterable[Array]) -> Box:
    """Return the rectangle around the sector in frames of one clip, to within a cell.

    The frames come in parts, uint8 [T,H,W,3], of which only one is in memory. A cell is a square of 1/320 of the longer
    side, at least a pixel; the rectangle is a cell larger on every side. If no sector of 2 % of the picture or more is
    found, it is the whole frame.
    """
    cells = []
    for images in parts:
        height, width = images.shape[1:3]
        step = max(1, -(-max(height, width) // _CELLS))
        cells.append(_cells(images, step))
    sector = sector_of(np.concatenate(cells))
    if sector is None:
        return Box(0, 0, height, width)
    box = around(sector)
    top, left = max(0, (box.top - 1) * step), max(0, (box.left - 1) * step)
    bottom = min(height, (box.top + box.height + 1) * step)
    right = min(width, (box.left + box.width + 1) * step)
    return Box(top, left, bottom - top, right - left)


def _cells(images: Array, step: int) -> npt.NDArray[np.float32]:
    """Return the mean grey value of squares of ``step`` pixels, [T,h,w]; squares at the edges are padded."""
    grey = (images[..., 0].astype(np.uint16) + images[..., 1] + images[..., 2]).astype(np.float32) / 3
    down, right = -grey.shape[1] % step, -grey.shape[2] % step
    grey = np.pad(grey, ((0, 0), (0, down), (0, right)), mode="edge")
    count, height, width = grey.shape
    cells: Array = grey.reshape(count, height // step, step, width // step, step).mean((2, 4))
    return cells


def sector_of(grey: npt.NDArray[np.float32]) -> Bools | None:
    """Return where the sector is in small grey frames [T,h,w], bool [h,w]; None if it cannot be found."""
    size = grey.shape[1:]
    area = size[0] * size[1]
    change, background = np.ptp(grey, axis=0), _background(grey)
    bright = solid_part(grey.max(0) > background + _BRIGHT, size)
    changing = solid_part(change > _CHANGE, size)
    moving = _largest(changing)
    if moving is None or moving.sum() < _LEAST * area:
        found = _largest(bright)
        return None if found is None or found.sum() < _LEAST * area else _with_pieces(found, bright, _PIECE * area)
    moving = _with_pieces(moving, changing, _PIECE * area)
    for more in (solid_part(change > _FAINT_CHANGE, size), bright):  # dark parts, and still ones such as the skin line
        moving = _joined(moving, more)
    return moving


def _with_pieces(sector: Bools, found: Bools, least: float) -> Bools:
    """Add parts of at least ``least`` cells that lie above or below the sector, nearly all within its columns."""
    whole = sector.copy()
    for part in parts_of(found):
        columns = part.any(0)
        if part.sum() >= least and (columns & sector.any(0)).sum() >= 0.9 * columns.sum():
            whole |= part
    return whole


def _joined(sector: Bools, more: Bools) -> Bools:
    """Add the parts of a map that lie half inside the sector or hold half of it."""
    found = sector.copy()
    for part in parts_of(more):
        if 2 * (part & sector).sum() > min(part.sum(), sector.sum()):
            found |= part
    return found


def parts_of(found: Bools) -> Iterator[Bools]:
    """The connected parts of a map."""
    labels, count = scipy.ndimage.label(found)
    for number in range(1, count + 1):
        yield labels == number


def _background(grey: npt.NDArray[np.float32]) -> float:
    """The grey value of the picture's surroundings: the commonest one along its border."""
    border = np.concatenate([grey[:, 0].ravel(), grey[:, -1].ravel(), grey[:, :, 0].ravel(), grey[:, :, -1].ravel()])
    return float(np.bincount(border.astype(np.int64).ravel(), minlength=256).argmax())


def solid_part(found: Bools, size: tuple[int, ...]) -> Bools:
    """Close the gaps of speckle, then remove thin structures: letters, lines, curves."""
    gap = max(1, round(0.01 * max(size)))
    thin = _draw_disc(max(1, round(0.02 * max(size))))
    closed = cv2.morphologyEx(np.pad(found, gap).view(np.uint8), cv2.MORPH_CLOSE, _draw_disc(gap))[gap:-gap, gap:-gap]
    background = scipy.ndimage.label(np.pad(closed == 0, 1, constant_values=True))[0]
    filled = (background[1:-1, 1:-1] != background[0, 0]).view(np.uint8)
    return cv2.morphologyEx(filled, cv2.MORPH_OPEN, thin).view(bool)


def _draw_disc(radius: int) -> Array:
    offsets = np.arange(-radius, radius + 1)
    return np.asarray(offsets[:, None] ** 2 + offsets**2 <= radius**2, np.uint8)


def _largest(found: Bools) -> Bools | None:
    """Return the largest connected part; None if there is none."""
    labels, count = scipy.ndimage.label(found)
    if not count:
        return None
    largest: Bools = labels == 1 + int(np.bincount(labels.ravel())[1:].argmax())
    return largest
