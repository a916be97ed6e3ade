"""Assemble cines (videos) that do not correspond to one DICOM file, such as the slices of cardiac MR.

An ultrasound cine is one file. Cardiac MR is usually stored as one file per frame, or as one file with the frames of
several slices. ``data collect`` calls `find_slices` to regroup such frames by their position in the patient, with the
same functions that other commands use. Each `SliceCine` then replaces the entries of its files, and is one row of the
manifest. Files that belong to no cine also become a `SliceCine`, whose record gives the reason to exclude them.

In a file's `Record`, ``against`` holds the reasons to exclude it, ``placed`` is whether its header gives the positions
of its frames, and ``pixels`` is the hash of its pixel data.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.progress import Progress
from medvid_clinic.collect.kinds import NOT_ULTRASOUND
from medvid_clinic.collect.records import ALWAYS_EXCLUDED, Record, inspect_frames, mark_damaged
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


def admit_mr(records: dict[str, Record]) -> None:
    """Accept MR files as cines, unless the export also has ultrasound cines, with which they would be mixed."""
    if any(record.kind in ("cine", "colour") for record in records.values()):
        return
    for record in records.values():
        if record.is_mr and record.kind == "other modality":
            record.kind = "cine" if record.frames > 1 else "still"
            record.against = {option: why for option, why in record.against.items() if why != NOT_ULTRASOUND}
            if record.frames < 2:
                record.against.setdefault(ALWAYS_EXCLUDED, "one frame")


def find_slices(root: Path, records: Mapping[str, Record], include_other: bool, progress: Progress) -> list[SliceCine]:
    """Group frames into slices by the positions in their headers. Other modalities need ``include_other``."""
    names = {
        root / name: name
        for name, record in records.items()
        if record.placed and (include_other or record.kind != "other modality")
    }
    batches = progress.track(_group_folders({path: records[name].study for path, name in names.items()}), "slices")
    return [cine_slice for folders in batches for cine_slice in _find_slices_in_folders(folders, names, records)]


def _group_folders(study_by_path: Mapping[Path, str]) -> list[list[Path]]:
    """Group the folders that share a study, so that the headers of one batch stay in the reader's cache."""
    batch_by_folder: dict[Path, list[Path]] = {}
    first_folder_by_study: dict[str, Path] = {}
    for path, study in study_by_path.items():
        folder_batch = batch_by_folder.setdefault(path.parent, [path.parent])
        first_folder = first_folder_by_study.setdefault(study, path.parent)
        study_batch = batch_by_folder[first_folder]
        if study_batch is not folder_batch:
            study_batch += folder_batch
            batch_by_folder.update(dict.fromkeys(folder_batch, study_batch))
    return [batch for folder, batch in batch_by_folder.items() if batch[0] == folder]


def _find_slices_in_folders(
    folders: list[Path], names: Mapping[Path, str], records: Mapping[str, Record]
) -> list[SliceCine]:
    """Return the slices in a batch of folders. ``names`` maps each candidate file to its path relative to the root."""
    files: list[Path] = []
    clips: list[Media] = []
    for folder in folders:
        folder_files = list_clips(folder)
        files += folder_files
        clips += group_into_clips(folder_files)
    clips = join_folders(clips)
    candidates = [_make_slice(media, names, records) for media in clips]
    slices = [candidate for candidate in candidates if candidate]
    # A candidate file that ended up in no clip repeats a frame of another file.
    used = {path for media in clips for path in media.paths}
    copies = (names[path] for path in files if path in names and path not in used)
    for name in copies:
        record = replace(records[name], against={ALWAYS_EXCLUDED: "a copy of another frame"}, pixels="")
        slices.append(SliceCine((name,), cine="", record=record))
    return slices


def _make_slice(media: Media, names: Mapping[Path, str], records: Mapping[str, Record]) -> SliceCine | None:
    """Return the slice for a clip, or None if the record of its single file already describes it."""
    first_path = media.paths[0]
    if first_path not in names:
        return None
    files = tuple(names[path] for path in dict.fromkeys(media.paths) if path in names)
    record = records[names[first_path]]
    if media.error_message:
        record = replace(record, kind="no cine", against={ALWAYS_EXCLUDED: media.error_message}, pixels="")
        return SliceCine(files, cine="", record=record)
    if media.reader == series.READER:
        # "frame-3" is the slice that begins with the third frame of the first file. "-up-1" is added if its files are
        # spread over the folders below the parent of that file's folder.
        first_frame = media.frame_indices[0] if media.frame_indices else 0
        cine = f"frame-{first_frame + 1}"
        levels_up = len(first_path.parent.parts) - len(media.origin.parts)
        if levels_up > 0:
            cine += f"-up-{levels_up}"
        return SliceCine(files, cine, _build_slice_record(media, record), media.notes)
    if record.frames == 1:
        record = replace(record, kind="still", against={ALWAYS_EXCLUDED: "one frame"})
        return SliceCine(files, cine="", record=record)
    return None


@dicom.omit_sizes_from_errors()
def _build_slice_record(media: Media, first_record: Record) -> Record:
    """Return the record of a cine, given that of the file of its first frame."""
    # The reasons that the single file could not be used or was too short do not apply to the whole slice.
    exclusions = {
        option: reason for option, reason in first_record.against.items() if option not in (ALWAYS_EXCLUDED, "short")
    }
    if first_record.kind == "other modality":
        exclusions = {"other": NOT_ULTRASOUND, **exclusions}
    kind = "cine" if first_record.kind == "still" else first_record.kind
    record = replace(first_record, kind=kind, against=exclusions, pixels="")
    try:
        frame = series.list_frames_metadata(media.source())[0]
        record.instance = pseudonym("file", f"{first_record.instance} {frame.stored} {frame.number} {frame.position}")
        images = inspect_frames(media, record)
    except DataError as error:
        return mark_damaged(record, error)
    if ALWAYS_EXCLUDED not in record.against:
        record.pixels = hashlib.sha256(f"{record.frames} ".encode() + images.tobytes()).hexdigest()[:32]
    return record
