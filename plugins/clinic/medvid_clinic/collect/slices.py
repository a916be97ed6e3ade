"""Assemble cines (videos) that do not correspond to one DICOM file, such as the slices of cardiac MR.

An ultrasound cine is one file. Cardiac MR is usually stored as one file per frame, or as one file with the frames of
several slices. ``data collect`` calls `find_slices` to regroup such frames by their position in the patient, with the
same functions that other commands use. Each `SliceCine` then replaces the entries of its files, and is one row of the
manifest. Files that belong to no cine also become a `SliceCine`, whose record gives the reason to exclude them.

A `Record` summarises one file. Its ``exclusions`` are the reasons not to use the file, each under the value of
``--include`` that overrides it, or under `ALWAYS_EXCLUDED`.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.progress import Progress
from medvid_clinic.collect.inspection import inspect_frames
from medvid_clinic.collect.kinds import NOT_ULTRASOUND
from medvid_clinic.collect.records import ALWAYS_EXCLUDED, Record, mark_damaged
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets import Media, group_into_clips, join_folders, list_clips
from medvid_standard.formats import dicom, series


@dataclass(frozen=True)
class SliceCine:
    """The frames of one slice, which may be spread over several files or be some of the frames of one file.

    Attributes:
        files: the paths of its files relative to the root, beginning with that of the first frame.
        cine: the value for the manifest's column ``cine``, which locates the slice from its first file.
        record: the summary of the slice as a whole.
        notes: see `medvid_core.data.cases.Case`.
    """

    files: tuple[str, ...]
    cine: str
    record: Record
    notes: tuple[Note, ...] = ()


class _Candidate(NamedTuple):
    """A file whose frames may belong to slices: its path relative to the root, and its record."""

    name: str
    record: Record


def admit_mr(records: dict[str, Record]) -> None:
    """Accept MR files as cines, unless the export also has ultrasound cines, with which they would be mixed."""
    if any(record.kind in ("cine", "colour") for record in records.values()):
        return
    for record in records.values():
        if record.is_mr and record.kind == "other modality":
            record.kind = "cine" if record.frames > 1 else "still"
            record.exclusions = {option: why for option, why in record.exclusions.items() if why != NOT_ULTRASOUND}
            if record.frames < 2:
                record.exclusions.setdefault(ALWAYS_EXCLUDED, "one frame")


def find_slices(root: Path, records: Mapping[str, Record], include_other: bool, progress: Progress) -> list[SliceCine]:
    """Group frames into slices by the positions in their headers. Other modalities need ``include_other``."""
    candidates = {
        root / name: _Candidate(name, record)
        for name, record in records.items()
        if record.has_frame_positions and (include_other or record.kind != "other modality")
    }
    study_by_path = {path: candidate.record.study for path, candidate in candidates.items()}
    slices = []
    for folders in progress.track(_group_folders(study_by_path), "slices"):
        slices += _find_slices_in_folders(folders, candidates)
    return slices


def _group_folders(study_by_path: Mapping[Path, str]) -> list[list[Path]]:
    """Group the folders that share a study, so that the headers of one batch stay in the reader's cache.

    If study 1 is in the folders a and b, study 2 in b and c, and study 3 in d, the batches are [a, b, c] and [d].
    """
    # All folders of a batch map to the same list object.
    batch_by_folder: dict[Path, list[Path]] = {}
    first_folder_by_study: dict[str, Path] = {}
    for path, study in study_by_path.items():
        folder_batch = batch_by_folder.setdefault(path.parent, [path.parent])
        first_folder = first_folder_by_study.setdefault(study, path.parent)
        study_batch = batch_by_folder[first_folder]
        if study_batch is not folder_batch:  # this file links two batches, so they are merged
            study_batch += folder_batch
            batch_by_folder.update(dict.fromkeys(folder_batch, study_batch))
    # Each batch is listed once, at its first folder.
    return [batch for folder, batch in batch_by_folder.items() if batch[0] == folder]


def _find_slices_in_folders(folders: list[Path], candidates: Mapping[Path, _Candidate]) -> list[SliceCine]:
    """Return the slices in a batch of folders, and an excluded entry for each file that repeats a frame."""
    paths: list[Path] = []
    clips: list[Media] = []  # each is a group of files or frames that medvid's readers take for one video
    for folder in folders:
        folder_paths = list_clips(folder)
        paths += folder_paths
        clips += group_into_clips(folder_paths)
    clips = join_folders(clips)  # a slice may be spread over several folders

    slices = []
    for clip in clips:
        if cine_slice := _make_slice(clip, candidates):
            slices.append(cine_slice)

    # A candidate file that ended up in no clip repeats a frame of another file.
    paths_in_clips = {path for clip in clips for path in clip.paths}
    copies = [candidates[path] for path in paths if path in candidates and path not in paths_in_clips]
    for name, record in copies:
        excluded = replace(record, exclusions={ALWAYS_EXCLUDED: "a copy of another frame"}, pixel_hash="")
        slices.append(SliceCine((name,), cine="", record=excluded))
    return slices


def _make_slice(clip: Media, candidates: Mapping[Path, _Candidate]) -> SliceCine | None:
    """Return the slice for a clip, or None if the record of its single file already describes it."""
    first_path = clip.paths[0]
    if first_path not in candidates:
        return None
    files = tuple(candidates[path].name for path in dict.fromkeys(clip.paths) if path in candidates)
    record = candidates[first_path].record
    if clip.error_message:
        record = replace(record, kind="no cine", exclusions={ALWAYS_EXCLUDED: clip.error_message}, pixel_hash="")
        return SliceCine(files, cine="", record=record)
    has_regrouped_frames = clip.reader == series.READER
    if has_regrouped_frames:
        return SliceCine(files, cine=_format_location(clip), record=_build_slice_record(clip, record), notes=clip.notes)
    if record.frames == 1:
        record = replace(record, kind="still", exclusions={ALWAYS_EXCLUDED: "one frame"})
        return SliceCine(files, cine="", record=record)
    return None


def _format_location(clip: Media) -> str:
    """Return the manifest's ``cine`` for a slice, such as ``frame-3`` or ``frame-3-up-1``.

    ``frame-3`` is the slice that begins with the third frame of its first file. ``-up-1`` is added if its files are
    spread over the folders below the parent of that file's folder.
    """
    first_frame = clip.frame_indices[0] if clip.frame_indices else 0
    location = f"frame-{first_frame + 1}"
    levels_up = len(clip.paths[0].parent.parts) - len(clip.origin.parts)
    return f"{location}-up-{levels_up}" if levels_up > 0 else location


@dicom.omit_sizes_from_errors()
def _build_slice_record(clip: Media, first_record: Record) -> Record:
    """Return the record of a cine, given that of the file of its first frame."""
    # The reasons that the single file could not be used or was too short do not apply to the whole slice.
    exclusions = {
        option: reason for option, reason in first_record.exclusions.items() if option not in (ALWAYS_EXCLUDED, "short")
    }
    if first_record.kind == "other modality":
        exclusions = {"other": NOT_ULTRASOUND, **exclusions}
    kind = "cine" if first_record.kind == "still" else first_record.kind
    record = replace(first_record, kind=kind, exclusions=exclusions, pixel_hash="")
    try:
        frame = series.list_frames_metadata(clip.source())[0]
        # Several slices may begin in the same file, so the first frame is part of a slice's identity.
        record.instance = pseudonym("file", f"{first_record.instance} {frame.stored} {frame.number} {frame.position}")
        images = inspect_frames(clip, record)
    except DataError as error:
        return mark_damaged(record, error)
    if not record.is_always_excluded:
        record.pixel_hash = hashlib.sha256(f"{record.frames} ".encode() + images.tobytes()).hexdigest()[:32]
    return record
