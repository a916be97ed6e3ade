"""Make a case of each recording in a folder of frames, with its own masks and labels, and the folder's patient."""

import itertools
import re
from collections.abc import Container, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import THINNED, image_size, read_masks
from medvid_core.remarks import Remark
from medvid_standard.datasets.frame_order import RESTART, with_order_notes
from medvid_standard.datasets.recordings import find_recordings
from medvid_standard.formats import class_masks

_READER = f"{__name__}:read_selected_masks"
_DIVIDED = Remark(
    "note", "the names of the frame files show several recordings in one folder: each is a video of that patient"
)
_SEPARATOR = re.compile(r"[-_. ]+")


def check_frame_names(case: Case) -> Case:
    """Return `with_order_notes` for a folder of one recording. One of several only gets a note until it is divided."""
    if len(_find_frames(case)) < 2:
        return with_order_notes(case)
    return replace(case, notes=tuple(dict.fromkeys((*case.notes, RESTART))))


def divide_case(case: Case) -> list[Case]:
    """Return a case for each recording, named like ``folder/a9``, with the notes on the names of its files.

    Raises:
        DataError: see `order_notes`.
    """
    recordings = _find_frames(case)
    if len(recordings) < 2:
        return [with_order_notes(case)]
    labels = _shorten(list(recordings))
    if is_pseudonym(case.case_id):  # the names of its files may identify the patient
        labels = [f"recording-{number}" for number in range(1, len(labels) + 1)]
    case = replace(case, notes=(*(note for note in case.notes if note != RESTART), _DIVIDED))
    parts = zip(labels, recordings.values(), strict=True)
    return [with_order_notes(_select(case, f"{case.case_id}/{label}", frames)) for label, frames in parts]


def find_undivided_id(case_id: str, undivided_ids: Container[str]) -> str:
    """Return the id that a case had before `divide_case`."""
    return case_id if case_id in undivided_ids else case_id.rpartition("/")[0]


def _find_frames(case: Case) -> dict[str, list[int]]:
    """Return the frame numbers of each recording; nothing unless each frame is an image file."""
    video = case.streams.get("video")
    if video is None or video.reader != "frames" or case.clips or case.history:
        return {}
    paths = list(map(Path, video.paths))
    frame_of = {path: frame for frame, path in enumerate(paths)}
    return {name: [frame_of[path] for path in own] for name, own in find_recordings(paths).items()}


def _shorten(names: Sequence[str]) -> list[str]:
    """Return names without the words with which all of them begin and end."""
    words = [_SEPARATOR.split(name) for name in names]
    start = _count_shared(words)
    end = _count_shared([own[start:][::-1] for own in words])
    short = ["_".join(own[start : len(own) - end]) for own in words]
    return short if all(short) and len(set(short)) == len(short) else list(names)


def _count_shared(rows: Sequence[Sequence[str]]) -> int:
    """Return the number of words with which all rows begin."""
    return len(list(itertools.takewhile(lambda column: len(set(column)) == 1, zip(*rows, strict=False))))


def _select(case: Case, case_id: str, frames: Sequence[int]) -> Case:
    """Return the case that consists of some frames."""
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
    source = case.streams[name]
    if name == "fan" or not source.reader:  # the same for all frames
        return source
    if source.reader in ("frames", class_masks.READER):
        count = 1 if source.reader == "frames" else len(source.values)
        paths = (path for frame in frames for path in source.paths[frame * count : (frame + 1) * count])
        return replace(source, paths=tuple(paths))
    if name != "mask":
        return replace(source, reader=THINNED, options=(source, tuple(frames)))
    options = replace(source, paths=()), tuple(frames), image_size(case.streams["video"])
    values = tuple(range(max(2, len(source.values))))
    return Source(reader=_READER, paths=source.paths, values=values, ignore=UNLABELLED, options=options)


def read_selected_masks(source: Source, frames: Sequence[int]) -> Array:
    """Read the class indices of one recording, uint8 [T,H,W], from the masks of its folder. DataError: as there."""
    whole, selected, size = source.options
    return read_masks(replace(whole, paths=source.paths), [selected[frame] for frame in frames], size)
