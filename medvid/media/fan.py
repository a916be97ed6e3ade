"""Locate the ultrasound sector (the fan) in a video, so that clips can be cropped to it.

`fan_box` returns one rectangle per case, for all of its frames: the bounding box of a fan mask, if there is one beside
the clip, or an estimate from the clip. All code that reads the case crops to it, and results are mapped back to the
frame (`medvid_core.data.geometry.resample_to_source`).

**Fan masks** are images of the size of a frame, bright inside the sector and dark elsewhere: ``fan.png`` in a folder of
frames, ``<folder>_fan.png`` beside it, ``<video>_fan.png`` beside a video, or the stream ``fan`` of a case.

**The estimate** uses a few frames of the clip; see `medvid.media.fan_estimate`.
"""

import functools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from medvid.media import frames as frame_files
from medvid.media.fan_estimate import compute_bounding_box, estimate_fan_box
from medvid.media.files import FileVersion
from medvid.media.formats import strip_media_suffix
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import image_size, unwrap_subsampled
from medvid_core.errors import DataError

FAN_STREAM = "fan"
"""The stream of a case that holds a fan mask: one image, or the numbers of the `Box` around it."""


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
    return estimate_fan_box(case)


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
        mask_height, mask_width = mask_size
        frame_height, frame_width = frame_size
        raise DataError(
            f"The fan mask {path} is {mask_width}x{mask_height} pixels while the frames are "
            f"{frame_width}x{frame_height}. Draw it on a frame of the clip, or set clip.fan_crop=estimate."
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
    # After `medvid.media.text.hide_text`, the source wraps the original one, whose reader shows how it is stored.
    if getattr(video.options, "original", video).reader != "frames":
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
