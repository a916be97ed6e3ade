"""3D Slicer's .seg.nrrd files and label maps, with time as their third axis or as the axis of a sequence.

A slice on which nothing is drawn is unlabelled. What a model made is recorded in a tag of each segment, which Slicer
keeps: a checksum for each frame. So a frame counts as drawn as soon as someone has changed it.
"""

from __future__ import annotations

import functools
import re
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from urllib.parse import unquote

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data import Case, Source, image_size
from medvid_core.errors import DataError
from medvid_core.io import safe_names
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.shapes import Mask, Shape, Size
from medvid_standard.datasets.mask_nrrd import grid_of, place_nrrd
from medvid_standard.formats import nrrd
from medvid_standard.formats.nrrd_segments import Segment, layers_at, segments, time_axis
from medvid_standard.formats.nrrd_storage import Header, header

MODEL_TAG, VIDEO_TAG = "medvid.ModelLabelled", "medvid.Video"

_ENDING = re.compile(r"(?:[-_. ](?:label(?:map)?s?|masks?|seg(?:mentation)?))*(?:\.seq)?(?:\.seg)?\.nrrd$", re.I)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    return file.name.lower().endswith(".seg.nrrd") if file.member else nrrd.is_segmentation(str(file.path))


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
    if file.member:
        raise DataError(f"{file} is in an archive, from which 3D Slicer's files are not read. Unpack it.")
    found, name = header(str(file.path)), _ENDING.sub("", file.name)
    listed = segments(found)
    base = Drawing(file=str(file), classes=tuple(dict.fromkeys(segment.name for segment in listed)))
    if found.sizes == (1, 1, 1):  # how Slicer saves a segmentation without pixels
        return
    video = unquote(listed[0].tags.get(VIDEO_TAG, "")) if listed else ""
    if file.name == f"{file_stem(video)}.seg.nrrd":  # under another name, it may have served as a template
        base = replace(base, video=video)
    lengths = grid_of(found).lengths
    if not base.video and lengths and lengths[2] == 1 and time_axis(found) is None and re.search(r"\d$", name):
        size = lengths[1], lengths[0]
        yield _drawn(replace(base, image=f"{name}.png"), found, Source(reader="frames", paths=()), 1, size)
    else:
        yield replace(base, fit=functools.partial(_on_video, base, str(file.path)))


def file_stem(case_id: str) -> str:
    """Return the name, without ending, of the files that are written for a video."""
    return safe_names([case_id.rpartition("/")[2]])[0]


def _on_video(base: Drawing, path: str, case: Case) -> Drawing:
    video = case.streams["video"]
    return _drawn(base, header(path), video, case.frames, image_size(video))


def _drawn(base: Drawing, found: Header, video: Source, count: int, size: Size) -> Drawing:
    placement, listed = place_nrrd(found, video, count, size), segments(found)
    sums = [segment.tags.get(MODEL_TAG, "").split() for segment in listed]
    stored = [frame for frame in placement.frames if 0 <= frame < count]
    areas: dict[int, list[tuple[Segment, Mask, int]]] = {frame: [] for frame in range(count)}
    for frame, layers in zip(stored, layers_at(found, placement, stored), strict=True):
        for segment, inside in _areas(found, frame, layers, listed):
            areas[frame].append((segment, Mask.of(inside), np.count_nonzero(inside)))
    frames, empty = {}, set()
    is_predicted = any(len(each) == count for each in sums)
    for frame, drawn in areas.items():
        now = sorted(checksum(mask) for _, mask, _ in drawn)
        then = sorted(each[frame] for each in sums if len(each) == count and each[frame] != checksum(None))
        by_model = is_predicted and now == then
        if drawn or is_predicted:
            frames[frame] = tuple(
                Shape(segment.name, mask, track=_track(segment), origin="model" if by_model else "drawn")
                for segment, mask, _ in sorted(drawn, key=lambda each: -each[2])  # where they overlap, the smaller one
            )
        if by_model and not drawn:
            empty.add(frame)
    return replace(base, size=size, frames=frames, empty_by_model=frozenset(empty))


def _track(segment: Segment) -> str:
    return f"{segment.layer}-{segment.value}"


def _areas(found: Header, frame: int, layers: Array, listed: Sequence[Segment]) -> Iterator[tuple[Segment, Array]]:
    """Yield the segments that are on a frame, with their pixels. Those of a label map are named as Slicer does."""
    named = {(segment.layer, segment.value): segment for segment in listed}
    for layer, values in enumerate(layers):
        for value in map(int, np.unique(values[values != 0])):
            if listed and (layer, value) not in named:
                raise DataError(
                    f"Frame {frame} of {found.file[0]} holds the value {value}, which is none of its segments. Save it "
                    "again in 3D Slicer."
                )
            yield named.get((layer, value)) or Segment(f"Segment_{value}", layer, value, {}), values == value


def checksum(mask: Mask | None) -> str:
    """Return what stands for the pixels of a segment on a frame in `MODEL_TAG`."""
    if mask is None or not mask.runs:
        return "-"
    return f"{zlib.crc32(mask.runs, zlib.crc32(f'{mask.top} {mask.left} {mask.width}'.encode())):x}"
