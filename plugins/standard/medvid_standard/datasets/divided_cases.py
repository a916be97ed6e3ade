"""Divide a folder of frames that contains several recordings into one case per recording.

For example, a folder ``p1`` with ``left_1.png``, ``left_2.png``, ``right_1.png`` and ``right_2.png`` gives the cases
``p1/left`` and ``p1/right``. Each keeps the masks and labels of its frames, and the patient of the folder.
"""

import itertools
import re
from collections.abc import Container, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import SUBSAMPLED_READER, image_size, read_masks
from medvid_core.remarks import Remark
from medvid_standard.datasets.frame_order import RESTART_WARNING, add_order_warnings
from medvid_standard.datasets.recordings import find_recordings
from medvid_standard.formats import class_masks

_READER = f"{__name__}:read_selected_masks"
_DIVIDED_NOTE = Remark(
    "note", "The names of the frame files show several recordings in one folder: each is a video of that patient."
)
_SEPARATOR = re.compile(r"[-_. ]+")


def check_frame_names(case: Case) -> Case:
    """Return the case with warnings about the names of its frame files, see `add_order_warnings`.

    A folder with several recordings is not checked until it is divided, and only gets the warning `RESTART_WARNING`.
    """
    if len(_group_frames_by_recording(case)) < 2:
        return add_order_warnings(case)
    return replace(case, notes=tuple(dict.fromkeys((*case.notes, RESTART_WARNING))))


def divide_case(case: Case) -> list[Case]:
    """Return a case for each recording, named like ``folder/a9``, with the notes on the names of its files.

    Raises:
        DataError: see `check_frame_order`.
    """
    recordings = _group_frames_by_recording(case)
    if len(recordings) < 2:
        return [add_order_warnings(case)]
    recording_names = _strip_common_words(list(recordings))
    if is_pseudonym(case.case_id):  # the names of its files may identify the patient
        recording_names = [f"recording-{number}" for number in range(1, len(recording_names) + 1)]
    case = replace(case, notes=(*(note for note in case.notes if note != RESTART_WARNING), _DIVIDED_NOTE))
    return [
        add_order_warnings(_select_frames(case, f"{case.case_id}/{label}", frames))
        for label, frames in zip(recording_names, recordings.values(), strict=True)
    ]


def find_undivided_id(case_id: str, undivided_ids: Container[str]) -> str:
    """Return the id that a case had before `divide_case`."""
    return case_id if case_id in undivided_ids else case_id.rpartition("/")[0]


def _group_frames_by_recording(case: Case) -> dict[str, list[int]]:
    """Return the frame indices of each recording; empty unless each frame is an image file."""
    video = case.streams.get("video")
    if video is None or video.reader != "frames" or case.clips or case.history:
        return {}
    paths = list(map(Path, video.paths))
    frame_of = {path: frame for frame, path in enumerate(paths)}
    return {
        name: [frame_of[path] for path in recording_paths] for name, recording_paths in find_recordings(paths).items()
    }


def _strip_common_words(names: Sequence[str]) -> list[str]:
    """Return names without the words with which all of them begin and end."""
    split_names = [_SEPARATOR.split(name) for name in names]
    prefix_length = _count_common_prefix(split_names)
    suffix_length = _count_common_prefix([words[prefix_length:][::-1] for words in split_names])
    short_names = ["_".join(words[prefix_length : len(words) - suffix_length]) for words in split_names]
    are_distinct = all(short_names) and len(set(short_names)) == len(short_names)
    return short_names if are_distinct else list(names)


def _count_common_prefix(rows: Sequence[Sequence[str]]) -> int:
    """Return the number of words with which all rows begin."""
    return len(list(itertools.takewhile(lambda column: len(set(column)) == 1, zip(*rows, strict=False))))


def _select_frames(case: Case, case_id: str, frames: Sequence[int]) -> Case:
    """Return a new case with only these frames. Frame indices and times are renumbered from 0."""
    index_of = {frame: index for index, frame in enumerate(frames)}
    labelled = tuple(index_of[frame] for frame in case.labelled or () if frame in index_of)
    points = {
        name: {index_of[frame]: marks for frame, marks in by_frame.items() if frame in index_of}
        for name, by_frame in case.points.items()
    }
    return replace(
        case,
        case_id=case_id,
        frames=len(frames),
        streams={name: _select_stream(case, name, frames) for name in case.streams},
        labelled=None if case.labelled is None or len(labelled) == len(frames) else labelled,
        model_labelled=tuple(index_of[frame] for frame in case.model_labelled if frame in index_of),
        frame_targets={name: tuple(labels[frame] for frame in frames) for name, labels in case.frame_targets.items()},
        points={name: by_frame for name, by_frame in points.items() if by_frame},
        times_s=tuple(case.times_s[frame] - case.times_s[frames[0]] for frame in frames) if case.times_s else (),
    )


def _select_stream(case: Case, name: str, frames: Sequence[int]) -> Source:
    """Return one of the case's streams, restricted to these frames."""
    source = case.streams[name]
    if name == "fan" or not source.reader:  # the same for all frames
        return source
    if source.reader in ("frames", class_masks.READER):
        files_per_frame = 1 if source.reader == "frames" else len(source.values)
        paths = (
            path for frame in frames for path in source.paths[frame * files_per_frame : (frame + 1) * files_per_frame]
        )
        return replace(source, paths=tuple(paths))
    if name != "mask":
        return replace(source, reader=SUBSAMPLED_READER, options=(source, tuple(frames)))
    # Masks that are not one file per frame are read through `read_selected_masks`, which unpacks these options.
    options = replace(source, paths=()), tuple(frames), image_size(case.streams["video"])
    values = tuple(range(max(2, len(source.values))))
    return Source(reader=_READER, paths=source.paths, values=values, ignore=UNLABELLED, options=options)


def read_selected_masks(source: Source, frames: Sequence[int]) -> Array:
    """Read the class indices of one recording, uint8 [T,H,W], from the masks of its folder. See `read_masks`."""
    folder_source, selected, size = source.options
    return read_masks(replace(folder_source, paths=source.paths), [selected[frame] for frame in frames], size)
