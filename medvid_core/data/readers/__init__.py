"""Read the frames, masks and other streams of a case as arrays, whatever files they are stored in.

The main functions are `read_images`, `read_masks` (which maps raw pixel values to class indices) and `read_stream`.
Each takes a `Source` and the indices of some frames, and distinguishes three forms of ``Source.reader``:

    reader                  the frames are                      they are read by
    ``frames``              one image file each                 the format ``frames``, file by file
    ``video``, ``dicom``…   all in a single file                the format of that name
    ``module:attribute``    anywhere, or generated              that function: ``(source, frame_indices) -> array``

A *format* is a module with the interface `medvid_core.data.readers.formats.Format`. Plugins offer formats through the
hook ``medvid_readers``. A format may black out text that is burned into the frames, such as a patient's name, unless
``Source.as_recorded`` is set.
"""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from medvid_core import limits
from medvid_core.arrays import Array, Bools
from medvid_core.cases import UNLABELLED, Case, Reader, Source
from medvid_core.data.readers import masks
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.data.readers.info import group_positions_by_frame, stack_images
from medvid_core.errors import DataError, UnavailableError, join_truncated, retry_reads, wait_for_retry
from medvid_core.specs import resolve

type _PlacedImage = tuple[list[int], Array]
"""An image with its positions among the requested frames: of the frames [7, 8, 8], frame 8 has the positions [1, 2]."""


# -- Images ------------------------------------------------------------------------------------------------------------


@retry_reads
def read_images(source: Source, frames: Sequence[int]) -> Array:
    """Read the frames with these indices, which may be in any order and may repeat.

    Returns:
        uint8 [T,H,W,3]; grey is repeated.

    Raises:
        DataError: if a file is missing, truncated or damaged, or the frames differ in size; the text names it.
    """
    if source.reader == "frames":
        _check_range(source, frames)
        return stack_images(_read_each_file(source.paths, frames), len(frames))
    if _is_single_file(source):
        module = load_format(source.reader)
        read = getattr(module, "read_as_recorded", module.read) if source.as_recorded else module.read
        return read(_get_only_path(source), frames)
    images = read_generated(source, frames)
    return images if images.ndim == 4 else np.stack([images] * 3, axis=-1)


def iterate_images(source: Source, frames: Sequence[int]) -> Iterator[_PlacedImage]:
    """Yield the frames of `read_images` one by one, in any order, as ``(positions, image)``; an image is uint8 [H,W,3].

    The positions are indices into ``frames``: for the frames [7, 8, 8], the image of frame 8 may come with [1, 2].
    Folders, and formats with ``read_each``, are decoded as they are consumed, so only one frame is in memory at a time.

    Raises:
        DataError: see `read_images`.
    """
    source, frames = unwrap_subsampled(source, frames)
    if source.reader == "frames":
        _check_range(source, frames)
        return _iterate_with_retries(lambda: _read_each_file(source.paths, frames))
    read_each = _find_optional_function(source, "read_each")
    # `read_each` blacks out burned-in text just as `read` does, so it cannot serve a source that must keep the text.
    must_keep_text = source.as_recorded and _find_optional_function(source, "read_as_recorded") is not None
    if read_each and not must_keep_text:
        return _iterate_with_retries(lambda: read_each(_get_only_path(source), frames))
    return (([position], image) for position, image in enumerate(read_images(source, frames)))


def _read_each_file(paths: Sequence[str], frames: Sequence[int]) -> Iterator[_PlacedImage]:
    """Like `iterate_images`, for a source with one file per frame."""
    first_extent = ""
    for frame, positions in group_positions_by_frame(frames).items():
        image = load_format("frames").read(paths[frame], [0])[0]
        extent = f"{image.shape[1]}x{image.shape[0]}"
        first_extent = first_extent or extent
        if extent != first_extent:
            raise DataError(
                f"The frame {paths[frame]} is {extent} pixels while {paths[frames[0]]} is {first_extent}: "
                "frames of one case must have one size. Resize them, or make two cases of them."
            )
        yield positions, image


def _iterate_with_retries(start: Callable[[], Iterator[_PlacedImage]]) -> Iterator[_PlacedImage]:
    """Yield the frames of a reader. If its file fails for a moment, start it again and skip those already yielded."""
    num_yielded = 0
    for failures in itertools.count(1):
        try:
            for frame in itertools.islice(start(), num_yielded, None):
                num_yielded += 1
                yield frame
            return
        except UnavailableError as error:
            wait_for_retry(error, failures)


def split_into_chunks(source: Source, frames: Sequence[int], max_frames: int | None = None) -> Iterator[Sequence[int]]:
    """Yield the frame indices in chunks to read together: up to ``max_frames``, and fewer if the frames are huge.

    Raises:
        DataError: the file cannot be read.
    """
    chunk_size = max(1, min(max_frames or len(frames), _count_frames_per_chunk(source)))
    return (frames[first : first + chunk_size] for first in range(0, len(frames), chunk_size))


@retry_reads
def _count_frames_per_chunk(source: Source) -> int:
    """Return how many frames may be read at once, so that together they have at most `limits.FRAME_PIXELS` pixels.

    A tiny compressed file may hold huge frames, which would otherwise fill the memory.
    """
    source, _ = unwrap_subsampled(source, frames=())
    pixels = 1  # if the size of a frame is unknown, there is practically no limit
    count_pixels = _find_optional_function(source, "frame_pixels")
    if count_pixels:
        pixels = count_pixels(_get_only_path(source))
    elif source.reader == "frames":
        with contextlib.suppress(DataError):  # a damaged first frame need not be among those requested
            pixels = math.prod(image_size(source))
    return max(1, limits.FRAME_PIXELS // max(1, pixels))


@retry_reads
def image_size(source: Source) -> tuple[int, int]:
    """Return height and width of the first frame that has a file.

    Raises:
        DataError: if it cannot be read.
    """
    source, _ = unwrap_subsampled(source, frames=())
    if source.reader == "frames":
        first = next((path for path in source.paths if path), None)
        if first is None:
            raise DataError("A source without any file has no image size.")
        return load_format("frames").size(first)
    if _is_single_file(source):
        return load_format(source.reader).size(_get_only_path(source))
    shape = read_generated(source, [0]).shape
    return shape[1], shape[2]


# -- Masks -------------------------------------------------------------------------------------------------------------


@retry_reads
def read_masks(source: Source, frames: Sequence[int], size: tuple[int, int] | None = None) -> Array:
    """Read the masks of the requested frames as class indices.

    Args:
        source: where they are, and which raw value means which class.
        frames: frame numbers, in any order and with repeats.
        size: height and width of the frames; a mask of another size is resized (nearest neighbour) if
            ``source.options == "resize"``, and an error otherwise. None: as stored.

    Returns:
        uint8 [T,H,W]: class indices, `UNLABELLED` for pixels without annotation and frames without a mask.

    Raises:
        DataError: if a file cannot be read, a value belongs to no class, or sizes differ; the text names the file.
    """
    if source.reader == "frames":
        _check_range(source, frames)
        size = size or image_size(source)

    if len(frames) == 0:
        list(_iterate_raw_masks(source, frames))  # still report a source that cannot be read
        return np.empty((0, *(size or (0, 0))), np.uint8)

    placed_masks = (
        ([position], _convert_mask(raw_mask, source, size))
        for position, raw_mask in enumerate(_iterate_raw_masks(source, frames))
    )
    return stack_images(placed_masks, len(frames))


def read_case_masks(case: Case, indices: Sequence[int], size: tuple[int, int]) -> tuple[Array, Bools]:
    """Return the masks of some frames, uint8 [T,H,W] with 255 where unlabelled, and which frames have a mask, [T]."""
    labelled = np.array([case.is_labelled(frame) for frame in indices], dtype=bool)
    if len(indices) and labelled.all():
        return read_masks(case.streams["mask"], list(indices), size), labelled
    class_masks = np.full((len(indices), *size), UNLABELLED, dtype=np.uint8)
    if labelled.any():
        frames = [frame for frame, has_mask in zip(indices, labelled, strict=True) if has_mask]
        class_masks[labelled] = read_masks(case.streams["mask"], frames, size)
    return class_masks, labelled


class _RawMask(NamedTuple):
    """The mask of one frame as it is stored, before its values become class indices."""

    frame: int
    name: str  # for error messages
    pixels: Array | None  # None if the frame has no mask file


def _iterate_raw_masks(source: Source, frames: Sequence[int]) -> Iterator[_RawMask]:
    """Yield the stored mask of each frame."""
    if source.reader == "frames":
        for frame in frames:
            path = source.paths[frame]
            pixels = load_format("frames").read_raw(path, [0])[0] if path else None
            yield _RawMask(frame, path, pixels)
        return
    if _is_single_file(source):
        # A `located` format, such as NIfTI, stores where its pixels lie in the patient. Its source may name the video's
        # file after the mask's, so that the mask can be oriented like the video.
        paths = source.paths if get_format_spec(source.reader).located else (_get_only_path(source),)
        location, *video_paths = paths
        stored = load_format(source.reader).read_raw(location, frames, *video_paths)
    else:
        location = join_truncated([path for path in source.paths if path], 2) or source.reader
        stored = read_generated(source, frames)
    for frame, raw in zip(frames, stored, strict=True):
        yield _RawMask(frame, f"{location} (frame {frame})", masks.reduce_to_grey(raw))


def _convert_mask(raw_mask: _RawMask, source: Source, size: tuple[int, int] | None) -> Array:
    """Return a stored mask as class indices, uint8 [H,W]. For ``size``, see `read_masks`."""
    if raw_mask.pixels is None:
        return np.full(size or (0, 0), UNLABELLED, np.uint8)
    classes = masks.to_classes(raw_mask.pixels, source, raw_mask.name)
    return masks.fit_mask_to_frame(classes, size, source, raw_mask.name, raw_mask.frame)


# -- Other streams -----------------------------------------------------------------------------------------------------


def read_stream(source: Source, frames: Sequence[int]) -> Array:
    """Read a stream other than the video and its masks, such as optical flow. Its `Source.kind` decides the result.

    Returns:
        image: uint8 [T,3,H,W]; mask: uint8 [T,1,H,W], 255 is certain; vector: float32 [T,2,H,W], dx and dy in pixels;
        points: float32 [T,K,2], x and y in pixels; numbers: as in `read_numbers`.

    Raises:
        DataError: a file cannot be read, or the reader gives something else; the text names it.
    """
    if source.kind == "numbers":
        return read_numbers(source, frames)
    if source.kind == "image":
        return np.ascontiguousarray(read_images(source, frames).transpose(0, 3, 1, 2))
    if source.kind == "mask":
        has_files = source.reader == "frames" or _is_single_file(source)
        images = read_images(source, frames) if has_files else read_generated(source, frames)
        grey = images if images.ndim == 3 else images[..., 0]
        return np.ascontiguousarray(grey[:, None])
    if source.kind == "vector":
        return _read_xy_stream(source, frames, axes=("T", "2", "H", "W"))
    if source.kind == "points":
        return _read_xy_stream(source, frames, axes=("T", "K", "2"))
    raise DataError(f"A stream is of the kind image, mask, vector, points or numbers, not {source.kind!r}.")


def _read_xy_stream(source: Source, frames: Sequence[int], axes: tuple[str, ...]) -> Array:
    """Call a reader of (x, y) pairs, and check its result. Among the names of its ``axes``, "2" marks the pairs."""
    values: Array = np.asarray(_call_reader(source, frames))
    has_right_shape = values.ndim == len(axes) and values.shape[axes.index("2")] == 2 and len(values) == len(frames)
    if not has_right_shape or values.dtype != np.float32:
        raise DataError(
            f"The reader {source.reader} gave {values.dtype} of shape {values.shape} for {len(frames)} frames of the "
            f"kind {source.kind}; it must give float32 [{','.join(axes)}]."
        )
    return values


def read_numbers(source: Source, frames: Sequence[int]) -> Array:
    """Read a stream of plain numbers, such as age or an ECG, as float32 of any shape. A reader may use ``frames``.

    Raises:
        DataError: the source holds something else; the text names its reader.
    """
    values = _call_reader(source, frames) if source.reader else source.options
    try:
        return np.asarray(values, np.float32)
    except (TypeError, ValueError) as error:
        raise DataError(f"{source.reader or 'A stream of numbers'} gave {values!r} instead of numbers.") from error


# -- Subsampled videos -------------------------------------------------------------------------------------------------

SUBSAMPLED_READER = "medvid_core.data.readers:read_thinned"
"""The reader of a source that consists of some frames of another, the original.

Its ``options`` are the original and the indices of those frames: ``(original, (0, 2, 4))`` keeps every second frame.
"""


def unwrap_subsampled(source: Source, frames: Sequence[int]) -> tuple[Source, Sequence[int]]:
    """Return the original of a subsampled source, and these frames' indices in it. Other sources are unchanged."""
    if source.reader != SUBSAMPLED_READER:
        return source, frames
    original, original_indices = source.options
    return replace(original, as_recorded=source.as_recorded), [original_indices[frame] for frame in frames]


def read_thinned(source: Source, frames: Sequence[int]) -> Array:
    """Read a temporally subsampled source; see `SUBSAMPLED_READER`."""
    original, original_frames = unwrap_subsampled(source, frames)
    if source.kind == "image":
        return read_images(original, original_frames)
    values = read_stream(original, original_frames)
    return values[:, 0] if source.kind == "mask" else values  # a reader returns masks without the channel axis


# -- The three forms of Source.reader ----------------------------------------------------------------------------------


def _is_single_file(source: Source) -> bool:
    """Whether the reader is a format with one file per video, rather than ``frames`` or a ``module:attribute``."""
    return source.reader != "frames" and ":" not in source.reader


def _find_optional_function(source: Source, name: str) -> Callable[..., Any] | None:
    """Return an optional function of the source's `Format`, such as ``read_each``; None if it has no such function."""
    return getattr(load_format(source.reader), name, None) if _is_single_file(source) else None


def _call_reader(source: Source, frames: Sequence[int]) -> Array:
    reader: Reader = resolve(source.reader)
    return reader(source, frames)


def read_generated(source: Source, frames: Sequence[int]) -> Array:
    """Call a reader that is named as ``module:attribute``, and check its result: uint8 [T,H,W] or [T,H,W,3]."""
    array = _call_reader(source, frames)
    shape: tuple[int, ...] = getattr(array, "shape", ())
    has_valid_shape = len(shape) == 3 or (len(shape) == 4 and shape[-1] == 3)
    if not has_valid_shape or shape[0] != len(frames) or array.dtype != np.uint8:
        raise DataError(
            f"The reader {source.reader} gave {getattr(array, 'dtype', type(array).__name__)} of shape "
            f"{tuple(shape)} for {len(frames)} frames; it must give uint8 [T,H,W] or [T,H,W,3]."
        )
    return array


def _check_range(source: Source, frames: Sequence[int]) -> None:
    """Raise `DataError` for a frame number outside the source."""
    for frame in frames:
        if not 0 <= frame < len(source.paths):
            location = source.paths[0] if source.paths else "a source without files"
            raise DataError(
                f"Frame {frame} was requested from the {len(source.paths)} frames starting with {location}: the data "
                "set counts more than there are (Case.frames)."
            )


def _get_only_path(source: Source) -> str:
    """Return the path of the one file of a source."""
    if len(source.paths) != 1:
        raise DataError(
            f"A {source.reader} source must name one file, not {len(source.paths)}: {join_truncated(source.paths)}."
        )
    return source.paths[0]
