"""Read the frames of one DICOM file, in one of four ways, here from the least processed to the most.

| function           | result                                                                    |
| ------------------ | ------------------------------------------------------------------------- |
| `read_raw`         | the stored integers, as masks need them                                   |
| `read_values`      | grey values as floats, after rescale slope and intercept                  |
| `read_as_recorded` | 8-bit RGB, after the grey window or palette                               |
| `read`             | the same, with the burned-in annotations of ultrasound images blacked out |

Burned-in annotations, or *marks*, are text and graphics in the pixels. MONOCHROME1 is grey in which 0 is white.
"""

import functools
from collections.abc import Callable, Sequence

import numpy as np

from medvid.media.fan_estimate import choose_sample_frames
from medvid.media.files import FileVersion, check_range
from medvid_core.arrays import Array
from medvid_core.data.readers.info import group_positions_by_frame, stack_images
from medvid_core.errors import DataError
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats import ultrasound
from medvid_standard.formats.dicom.opening import (
    count_frames,
    describe_file,
    guard_reading,
    load_dataset,
    stat_dicom,
)
from medvid_standard.formats.dicom.windows import find_window
from medvid_standard.formats.dicom_pixels import (
    Window,
    bits_stored,
    is_shown_as_stored,
    make_rgb_converter,
    rescale_frame,
)
from medvid_standard.formats.dicom_storage import decode
from medvid_standard.formats.marks import BurnedInMarks
from medvid_standard.formats.ultrasound_regions import SECTOR_FORMATS, STRIP_FORMATS, region_boxes

_MAX_SIDE_WITHOUT_TEXT = 32  # pixels


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames as the integers in the file, [T,H,W], or [T,H,W,3] if they are in colour."""
    with guard_reading(path):
        dataset, _ = load_dataset(stat_dicom(path))
        if dataset.PhotometricInterpretation == "MONOCHROME1":
            return _decode_frames(path, frames, lambda pixels, _: 2 ** bits_stored(dataset) - 1 - pixels)
        return _decode_frames(path, frames, lambda pixels, _: pixels)


def read_values(path: str, frame: int) -> Array:
    """Read a grey frame before any window, float [H,W], with larger values brighter."""
    with guard_reading(path):
        dataset, pixel_offset = load_dataset(stat_dicom(path))
        (pixels,) = decode(path, pixel_offset, dataset, [frame], describe_file(path))
        values = rescale_frame(pixels, dataset, frame).astype(float)
        return -values if dataset.PhotometricInterpretation == "MONOCHROME1" else values


def read_as_recorded(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]; the others are not decoded.

    Raises:
        DataError: also if the file does not say how to display its values.
    """
    return read_windowed(path, frames, find_window([path]))


def read_windowed(path: str, frames: Sequence[int], grey_window: Window | None) -> Array:
    """Read frames as `read_as_recorded` does, through the window of their cine."""
    with guard_reading(path):
        dataset, _ = load_dataset(stat_dicom(path))
        return _decode_frames(path, frames, make_rgb_converter(dataset, describe_file(path), grey_window))


def _decode_frames(path: str, frames: Sequence[int], convert: Callable[[Array, int], Array]) -> Array:
    """Decode and convert each requested frame once, and put it wherever it was requested."""
    dataset, pixel_offset = load_dataset(stat_dicom(path))
    output_positions = group_positions_by_frame(frames)
    indices = sorted(output_positions)
    check_range("a DICOM file", indices, count_frames(dataset))
    raw_frames = decode(path, pixel_offset, dataset, indices, describe_file(path))
    positioned_images = (
        (output_positions[index], convert(pixels, index)) for index, pixels in zip(indices, raw_frames, strict=True)
    )
    return stack_images(positioned_images, len(frames))


def read(path: str, frames: Sequence[int]) -> Array:
    """Read frames as `read_as_recorded` does; in ultrasound, text outside the sector is blacked out.

    Raises:
        DataError: as there, and as in `find_marks`.
    """
    images = read_as_recorded(path, frames)
    if not len(images):
        return images
    burned_in = find_marks([path])
    return burned_in.black_out(images) if burned_in else images


def find_marks(paths: Sequence[str]) -> BurnedInMarks | None:
    """Return the burned-in annotations of a cine, given its file or those of its frames; None unless ultrasound.

    Raises:
        DataError: a file cannot be read; or text cannot be told from tissue, as in a screenshot.
    """
    sample_files = [stat_dicom(paths[index]) for index in choose_sample_frames(len(paths))]
    return _find_marks(*sample_files)


@functools.lru_cache(maxsize=65536)  # about a kilobyte each
def _find_marks(*files: FileVersion) -> BurnedInMarks | None:
    """Compute the result of `find_marks` from sample frames of these files."""
    first_path = files[0].path
    with guard_reading(first_path):
        dataset, _ = load_dataset(files[0])
        num_frames = count_frames(dataset)
        is_single_image = num_frames == 1 and len(files) == 1
        if is_single_image and header.is_screenshot(dataset):
            raise DataError(f"The DICOM file is a screenshot: {BurnedInMarks.UNSAFE}")
        if not ultrasound.is_ultrasound(dataset) or max(dataset.Rows, dataset.Columns) <= _MAX_SIDE_WITHOUT_TEXT:
            return None
        sector_boxes = region_boxes(dataset, SECTOR_FORMATS)
        strip_boxes = region_boxes(dataset, STRIP_FORMATS)
    sample_frames = choose_sample_frames(num_frames)
    clips = [read_windowed(file.path, sample_frames, find_window([first_path])) for file in files]
    same_size_clips = [clip for clip in clips if clip.shape == clips[0].shape]
    images = np.concatenate(same_size_clips) if len(same_size_clips) > 1 else same_size_clips[0]
    return BurnedInMarks.find(images, sector_boxes, strip_boxes)


def has_high_bit_depth(path: str) -> bool:
    """Whether a file holds grey values of high bit depth, which need a window, and no burned-in text to hide."""
    with guard_reading(path):
        dataset, _ = load_dataset(stat_dicom(path))
        is_grey = str(dataset.PhotometricInterpretation).startswith("MONOCHROME")
        is_screenshot = count_frames(dataset) == 1 and header.is_screenshot(dataset)
        return is_grey and not (is_shown_as_stored(dataset) or ultrasound.is_ultrasound(dataset) or is_screenshot)


def clear_cache() -> None:
    """Forget the burned-in annotations that were found."""
    _find_marks.cache_clear()
