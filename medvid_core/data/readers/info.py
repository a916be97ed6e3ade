"""The metadata of a video file, as read from its header without decoding frames, and two helpers for readers.

A format's ``probe`` returns a `CineInfo`. A data set turns it into a `Case` with `CineInfo.case`, and adds what the
file does not hold, such as labels.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from medvid_core.arrays import Array
from medvid_core.cases import Case, Region
from medvid_core.remarks import Note, as_remark, has_code


@dataclass(frozen=True)
class CineInfo:
    """The metadata of a video file (a *cine*), which is known before its frames are read.

    Attributes:
        frames: the number of frames.
        fps: the mean frame rate; None if unknown.
        spacing: mm per pixel (row, column); None if unknown.
        times_s: when each frame was taken, in seconds, if the frames are not evenly spaced.
        patient: the pseudonym of the patient, if the file names one; see `medvid.cohort.pseudonyms`.
        study: the pseudonym of its study, likewise.
        notes: warnings about missing or contradictory data in the file; see `Case.notes`.
        pixel_aspect: the width over the height of a pixel in the upright frame; 1 unless the file declares it.
        aliases: further identifiers of the patient in the file; see `medvid.cohort.header_aliases`.
        regions: the rectangles of the frame with a known scale. This and the following attributes are those of `Case`.
    """

    UNSCALED: ClassVar[str] = "unknown_spacing"
    """The code of the note that the file states no usable pixel spacing."""
    PLACEHOLDER: ClassVar[str] = "placeholder_patient"
    """The code of the note that the file's patient id is a placeholder, which identifies nobody."""
    VOLUME: ClassVar[str] = "volume"
    """The code of the note that the frames may be the slices of a volume, rather than a sequence in time."""

    frames: int
    fps: float | None = None
    spacing: tuple[float, float] | None = None
    times_s: tuple[float, ...] = ()
    patient: str = ""
    study: str = ""
    notes: tuple[Note, ...] = field(default=(), kw_only=True)
    pixel_aspect: float = field(default=1.0, kw_only=True)
    aliases: tuple[str, ...] = field(default=(), kw_only=True)
    regions: tuple[Region, ...] = field(default=(), kw_only=True)
    has_changing_scale: bool = field(default=False, kw_only=True)
    has_playback_rate: bool = field(default=False, kw_only=True)
    is_still: bool = field(default=False, kw_only=True)
    modality: str = field(default="", kw_only=True)
    shows: str = field(default="", kw_only=True)

    def case(self, **fields: Any) -> Case:
        """Return a `Case` with all that the file declares, so that a data set cannot forget any of it.

        Args:
            fields: the other fields of the case. Those that are None or empty leave the file's value; others replace
                it, and a given ``fps`` replaces the frame times too. ``notes`` are added to the file's.
        """
        is_fps_given = bool(fields.get("fps"))
        is_spacing_given = bool(fields.get("spacing"))
        # A placeholder in the header's patient field does not identify anybody, so it must not link cases as an alias.
        is_identified = self.patient and not has_code(self.notes, self.PLACEHOLDER)
        file_values: dict[str, Any] = {
            "frames": self.frames,
            "group_id": self.patient or fields.get("case_id"),
            "fps": self.fps,
            "times_s": () if is_fps_given else self.times_s,
            "spacing": self.spacing,
            "pixel_aspect": self.pixel_aspect,
            "regions": () if is_spacing_given else self.regions,
            "has_changing_scale": self.has_changing_scale,
            "has_playback_rate": self.has_playback_rate and not is_fps_given,
            "is_still": self.is_still,
            "modality": self.modality,
            "shows": self.shows,
            "study_uid": self.study,
            "aliases": (self.patient, *self.aliases) if is_identified else (),
        }
        merged_values = {name: fields.get(name) or value for name, value in file_values.items()}

        # Warnings about the file no longer apply where the data set gives the missing value.
        obsolete_codes = set()
        if is_spacing_given:
            obsolete_codes.add(self.UNSCALED)
        if is_fps_given:
            obsolete_codes.add(self.VOLUME)
        if merged_values["group_id"] != self.patient:
            obsolete_codes.add(self.PLACEHOLDER)
        file_notes = [note for note in self.notes if as_remark(note).code not in obsolete_codes]
        merged_values["notes"] = (*file_notes, *fields.get("notes", ()))
        return Case(**(fields | merged_values))


def group_positions_by_frame(frames: Sequence[int]) -> dict[int, list[int]]:
    """Return the positions at which each frame index occurs: ``[7, 7, 9]`` gives ``{7: [0, 1], 9: [2]}``."""
    positions: dict[int, list[int]] = {}
    for position, frame in enumerate(frames):
        positions.setdefault(frame, []).append(position)
    return positions


def stack_images(images: Iterable[tuple[list[int], Array]], count: int) -> Array:
    """Stack images of one shape into an array of length ``count``. Each comes with its positions in that array."""
    stack: Array | None = None
    for positions, image in images:
        if stack is None:
            stack = np.empty((count, *image.shape), image.dtype)
        for position in positions:
            stack[position] = image
    return np.empty((0, 0, 0, 3), np.uint8) if stack is None else stack
