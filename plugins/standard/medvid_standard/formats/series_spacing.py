"""The pixel spacing of a DICOM cine that is assembled from several files or frames.

A spacing is (mm between rows, mm between columns). If it changes within the cine, as when the operator changes the
depth while recording, the cine has none.
"""

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace

from medvid_core.data.cases import is_same_scale
from medvid_core.data.readers.info import CineInfo
from medvid_standard.formats import dicom
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.ultrasound_regions import list_sector_spacings

_SPACINGS_DIFFER_NOTE = "The frames differ in PixelSpacing or in the scale of their regions, so no spacing is used."


def has_changing_spacing(file_infos: Sequence[CineInfo]) -> bool:
    """Whether any file has a pixel spacing that the first calibrated file lacks."""
    spacings_by_file = [_list_spacings(info) for info in file_infos]
    first_spacings = next((spacings for spacings in spacings_by_file if spacings), [])
    for spacing in itertools.chain.from_iterable(spacings_by_file):
        if not any(is_same_scale(spacing, first_spacing) for first_spacing in first_spacings):
            return True
    return False


def _list_spacings(info: CineInfo) -> list[tuple[float, float]]:
    """Return the pixel spacing of a file; if it has no single one, that of each calibrated ultrasound region."""
    return [info.spacing] if info.spacing else list_sector_spacings(info.regions)


def add_frame_spacing(info: CineInfo, frames: Sequence[Frame]) -> CineInfo:
    """Use the PixelSpacing of the frames if all have the same; if they differ, the cine has no spacing."""
    all_have_spacing = all(frame.spacing and min(frame.spacing) > 0 for frame in frames)
    if not all_have_spacing:
        return info
    spacing = frames[0].spacing
    if not all(_are_close(spacing, frame.spacing) for frame in frames):
        return discard_spacing(info)

    is_converter_default = info.modality == "US" and tuple(spacing) == (1, 1)
    first_frame_in_file = dicom.read_frame_layout(frames[0].path)[0]
    is_overruled = info.spacing != first_frame_in_file.spacing  # as by ultrasound regions, which take precedence
    if is_converter_default or is_overruled:
        return info
    row_mm, column_mm = spacing
    return replace(info, spacing=(row_mm, column_mm), pixel_aspect=column_mm / row_mm)


def _are_close(spacing: Sequence[float], other: Sequence[float]) -> bool:
    return all(math.isclose(a, b, rel_tol=1e-3) for a, b in zip(spacing, other, strict=True))


def discard_spacing(info: CineInfo) -> CineInfo:
    """Return the info without spacing and regions, and with a note that says why."""
    notes = tuple(dict.fromkeys((*info.notes, _SPACINGS_DIFFER_NOTE)))
    return replace(info, spacing=None, regions=(), has_changing_scale=True, notes=notes)
