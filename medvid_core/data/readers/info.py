"""What files that hold a whole clip say about it without decoding."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from medvid_core.arrays import Array
from medvid_core.cases import Case, Region
from medvid_core.remarks import Note, as_remark, has_code


@dataclass(frozen=True)
class CineInfo:
    """What is known of a clip before its frames are read.

    Attributes:
        frames: number of frames.
        fps: mean frames per second, None where unknown.
        spacing: mm per pixel (row, column), None where unknown.
        times_s: when each frame was taken in seconds, if they are not evenly spaced.
        patient: pseudonym of the patient, if the file names one, see `medvid.cohort.pseudonyms`.
        study: pseudonym of the study it is from, in the same way.
        notes: what the file leaves unknown or contradicts, see `Case.notes`.
        pixel_aspect: width over height of a pixel of the upright frame, 1 unless the file says otherwise.
        aliases: what else the file says about the patient, see `medvid.cohort.header_aliases`.
        regions: as in `Case`, like the attributes that follow it.
    """

    UNSCALED: ClassVar[str] = "unknown_spacing"
    """The code of a remark that no longer applies if a data set gives the spacing."""
    PLACEHOLDER: ClassVar[str] = "placeholder_patient"
    """The code of a remark that no longer applies if a data set names the patient."""
    VOLUME: ClassVar[str] = "volume"
    """The code of a remark that no longer applies if a data set gives the frame rate."""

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
        is_identified = self.patient and not has_code(self.notes, self.PLACEHOLDER)
        declared: dict[str, Any] = {
            "frames": self.frames,
            "group_id": self.patient or fields.get("case_id"),
            "fps": self.fps,
            "times_s": () if fields.get("fps") else self.times_s,
            "spacing": self.spacing,
            "pixel_aspect": self.pixel_aspect,
            "regions": () if fields.get("spacing") else self.regions,
            "has_changing_scale": self.has_changing_scale,
            "has_playback_rate": self.has_playback_rate and not fields.get("fps"),
            "is_still": self.is_still,
            "modality": self.modality,
            "shows": self.shows,
            "study_uid": self.study,
            "aliases": (self.patient, *self.aliases) if is_identified else (),
        }
        settled = {name: fields.get(name) or value for name, value in declared.items()}
        is_overruled = {self.UNSCALED: fields.get("spacing"), self.PLACEHOLDER: settled["group_id"] != self.patient}
        is_overruled[self.VOLUME] = fields.get("fps")
        notes = [note for note in self.notes if not is_overruled.get(as_remark(note).code)]
        return Case(**{**fields, **settled, "notes": (*notes, *fields.get("notes", ()))})


def places_of(frames: Sequence[int]) -> dict[int, list[int]]:
    """Return where each frame number stands in a sequence that may repeat some."""
    places: dict[int, list[int]] = {}
    for place, number in enumerate(frames):
        places.setdefault(number, []).append(place)
    return places


def stacked(pictures: Iterable[tuple[list[int], Array]], count: int) -> Array:
    """Put pictures of one shape, each given with its places, into one array of ``count`` of them."""
    out: Array | None = None
    for places, picture in pictures:
        if out is None:
            out = np.empty((count, *picture.shape), picture.dtype)
        for place in places:
            out[place] = picture
    return np.empty((0, 0, 0, 3), np.uint8) if out is None else out
