"""Tell what a DICOM file holds from its header alone: timing, calibration, and the position of each frame.

Listing a data set asks several questions about every file. One *summary* answers them all, and is cached in memory and
on disk (`load_summary`). A `Frame` is the position and time of one image in a file; its ``stored`` is the index of that
image in the file. An *enhanced* file describes each of its frames in a *per-frame group* of the header.
"""

import functools
from dataclasses import replace
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from medvid.audience import for_commands
from medvid.cohort.file_cache import SerialisableCineInfo, compute_cached
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.media.files import FileVersion, hash_sampled_blocks
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, retry_reads
from medvid_core.remarks import Remark
from medvid_standard.formats import dicom_frames, ultrasound
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.damage import REMEDY
from medvid_standard.formats.dicom.opening import (
    count_frames,
    describe_file,
    guard_reading,
    load_dataset,
    open_header,
    stat_dicom,
)
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import read_text
from medvid_standard.formats.dicom_pixels import (
    list_decoders,
)
from medvid_standard.formats.dicom_storage import count_stored_frames, is_at_pixel_data

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_PLACEHOLDER_ID_NOTE = "The PatientID is a placeholder, such as ANONYMOUS, so all who have it count as one patient."


class _FileSummary(NamedTuple):
    """What listing a data set needs to know about a file.

    Attributes:
        frames: see `read_frame_layout`.
        info_or_error: the result of `probe`; or the error message if the pixels cannot be read.
        is_segmentation: whether the file is a DICOM Segmentation.
    """

    frames: tuple[Frame, ...]
    info_or_error: CineInfo | str
    is_segmentation: bool


class _StoredSummary(NamedTuple):
    """A summary as the disk cache stores it: plain data without the path, which may name a patient."""

    frames: tuple[Frame, ...]
    info: SerialisableCineInfo | str
    segmentation: bool


def probe(path: str) -> CineInfo:
    """Read the header and check that all frames are there; no frame is decoded.

    Raises:
        DataError: also if the file holds no pixels, or is compressed in a way that nothing installed can read.
    """
    file = stat_dicom(path)
    info_or_error = load_summary(file, key_fingerprint()).info_or_error
    if isinstance(info_or_error, str):  # read again, since the wording of the error depends on who is calling
        info_or_error = _read_header(file.path, file.size).info_or_error
    if isinstance(info_or_error, str):
        raise DataError(info_or_error)
    return info_or_error


@retry_reads
def read_frame_layout(path: str) -> tuple[Frame, ...]:
    """Return the position and time of each stored frame. The header is read once for this and `probe`.

    Empty if the file is no image, is a segmentation, or is a video without per-frame metadata.
    """
    return load_summary(stat_dicom(path), key_fingerprint()).frames


def stored_frames(path: str) -> tuple[Frame, ...]:
    """Return every stored frame of a file, even where `read_frame_layout` is empty."""
    if frames := read_frame_layout(path):
        return frames
    num_frames = probe(path).frames
    with open_header(path) as (dataset, _):
        (first_frame,) = dicom_frames.read_frames_metadata(dataset, path, 1)
    return tuple(replace(first_frame, stored=stored, number=stored + 1) for stored in range(num_frames))


def is_segmentation(path: str) -> bool:
    """Whether a file is a DICOM Segmentation; not if its header cannot be read."""
    try:
        return load_summary(stat_dicom(path), key_fingerprint()).is_segmentation
    except DataError:
        return False


@functools.lru_cache(maxsize=32768)  # an entry takes about two kilobytes for each `Frame`
def load_summary(file: FileVersion, pseudonym_key_fingerprint: str) -> _FileSummary:
    """Return the summary of a file from memory, else from the cache on disk, else from its header.

    A summary holds pseudonyms, so it is cached separately for each pseudonymisation key.
    """
    stored = compute_cached(
        query=f"DICOM header {pseudonym_key_fingerprint}",
        file=file,
        value_type=_StoredSummary,
        compute=lambda: _to_stored(_read_header(file.path, file.size)),
    )
    if isinstance(stored.info, str):  # an error, but a decoder that was missing may have been installed since
        return _read_header(file.path, file.size)
    frames = tuple(replace(frame, path=file.path) for frame in stored.frames)
    return _FileSummary(frames, stored.info.unpack(), stored.segmentation)


def _to_stored(summary: _FileSummary) -> _StoredSummary:
    frames = tuple(replace(frame, path="") for frame in summary.frames)
    info = summary.info_or_error
    stored_info = info if isinstance(info, str) else SerialisableCineInfo.pack(info)
    return _StoredSummary(frames, stored_info, summary.is_segmentation)


def _read_header(path: str, file_size: int) -> _FileSummary:
    """Summarise a header without any cache. If the pixels are unreadable, the reason takes the place of the info."""
    with open_header(path) as (dataset, file):
        num_frames = count_frames(dataset)
        num_described = dicom_frames.count_per_frame_groups(dataset)
        if num_described > 1 and num_described != num_frames:
            raise DataError(
                f"The {describe_file(path)} describes {num_described} frames, but its NumberOfFrames is {num_frames}. "
                f"{REMEDY}"
            )
        info: CineInfo | str
        try:
            info = _read_cine_info(dataset, file, path, file_size)
        except DataError as error:
            info = str(error)
        holds_masks = dicom_frames.is_segmentation(dataset)
        is_single_image = num_frames == 1 and "Rows" in dataset and not holds_masks
        # NumberOfFrames may be any number in a damaged file. Trust it if the pixel data or the per-frame groups agree.
        is_count_verified = isinstance(info, CineInfo) or num_frames == num_described
        has_layout = is_single_image or (is_count_verified and dicom_frames.has_frame_layout(dataset))
        frames = dicom_frames.read_frames_metadata(dataset, path, num_frames) if has_layout else ()
        return _FileSummary(frames, info, is_segmentation=holds_masks)


def _read_cine_info(dataset: Dataset, file: BinaryIO, path: str, file_size: int) -> CineInfo:
    """Return the timing, calibration and pseudonyms of a file that is positioned at its pixel data."""
    if not is_at_pixel_data(file, dataset):
        raise DataError(f"The {describe_file(path)} holds no pixels: it is truncated, or not an image. {REMEDY}")
    list_decoders(dataset, describe_file(path))  # only as a check: it raises if no decoder is installed
    num_frames = count_frames(dataset)
    num_stored = count_stored_frames(file, dataset, file_size, num_frames)
    if num_stored < num_frames:
        raise DataError(
            f"The {describe_file(path)} declares more frames than it holds: it is truncated or damaged. {REMEDY}"
        )
    timing = header.read_timing(dataset, num_frames)
    calibration = ultrasound.read_calibration(dataset)
    notes = [*calibration.pop("notes", ()), *timing.notes]
    if num_stored > num_frames:
        notes.append("The DICOM file holds more frames than its NumberOfFrames says: the further ones are not read.")
    if header.is_placeholder(dataset):
        advice = for_commands(" Name the patients in the column group_id of a manifest.")
        notes.append(Remark("doubt", _PLACEHOLDER_ID_NOTE + advice, code=CineInfo.PLACEHOLDER))
    info = replace(
        timing, patient=header.patient_pseudonym(dataset), study=header.study_pseudonym(dataset), **calibration
    )
    aspect = header.pixel_aspect(dataset, info.spacing)
    return replace(info, notes=tuple(notes), pixel_aspect=aspect, aliases=header.list_aliases(dataset))


def size(path: str) -> tuple[int, int]:
    """Return height and width."""
    with guard_reading(path):
        dataset, _ = load_dataset(stat_dicom(path))
        return int(dataset.Rows), int(dataset.Columns)


def recording(path: str) -> bytes:
    """Return a hash of the pixels as stored, without anything that names a patient."""
    with open_header(path) as (_, file):  # positioned where the pixels begin
        return hash_sampled_blocks(file)


def read_identifiers(path: str) -> list[str]:
    """Return the names, numbers and dates by which a file identifies its patient, see `medvid.cohort.identifiers`."""
    with open_header(path, header.IDENTIFIERS) as (dataset, _):
        return [read_text(dataset, keyword) for keyword in header.IDENTIFIERS]
