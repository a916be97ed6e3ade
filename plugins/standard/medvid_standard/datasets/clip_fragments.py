"""Join DICOM cines whose single-frame files are spread over several folders, as on discs from hospitals.

A *cine* is a time series of images of one slice. `group_into_clips` sees one folder at a time, so it lists such a cine
as several clips, its *fragments*. Fragments are joined in two passes:

1. by DICOM series: ``DIR1/IM1`` to ``IM10`` and ``DIR2/IM11`` to ``IM25`` of one series become a cine of 25 frames;
2. by *scan* (patient, study and series description), for scanners that store each time point as a series of its own.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from medvid_core.errors import DataError
from medvid_standard.datasets.clips import Media, convert_cine
from medvid_standard.formats import cines, dicom, series
from medvid_standard.formats.dicom_frames import Frame


def join_folders(clips: Sequence[Media]) -> list[Media]:
    """Return the clips, with the fragments of each cine joined. Other clips are kept."""
    group_counter = itertools.count(1)
    clips = _join_fragments(clips, _group_by_series(clips), group_counter)
    return _join_fragments(clips, _group_static_by_scan(clips), group_counter)


def _join_fragments(clips: Sequence[Media], groups: Iterable[list[Media]], group_counter: Iterator[int]) -> list[Media]:
    """Return the clips, with each group of fragments replaced by the cines that they form together.

    ``group_counter`` counts the joined groups over both passes, which makes the labels of their cines unique.
    """
    replacements: dict[Media, list[Media]] = {}
    for fragments in groups:
        is_in_one_folder = len({fragment.paths[0].parent for fragment in fragments}) == 1
        if is_in_one_folder:
            continue
        joined_cines = _arrange_cines(fragments)
        if not joined_cines:
            continue
        group_number = next(group_counter)
        # The joined cines take the position of the first fragment, and the other fragments are dropped.
        replacements |= {fragment: [] for fragment in fragments}
        replacements[fragments[0]] = [_convert_joined_cine(cine, group_number) for cine in joined_cines]
    return [replacement for clip in clips for replacement in replacements.get(clip, [clip])]


def _arrange_cines(fragments: Sequence[Media]) -> Sequence[cines.Cine]:
    """Return the cines that the frames of some fragments form together."""
    longest_first = sorted(fragments, key=lambda fragment: (-len(fragment.paths), fragment.paths[0]))
    paths = [path for fragment in longest_first for path in fragment.paths]
    frames = [frame for path in paths for frame in dicom.read_frame_layout(str(path))]
    return series.arrange_across_folders(frames)


def _convert_joined_cine(cine: cines.Cine, group_number: int) -> Media:
    """Return a cine as a clip, labelled like ``slice-03`` in the first group, ``series-2-slice-03`` in the second."""
    prefix = f"series-{group_number}-" if group_number > 1 else ""
    return replace(convert_cine(cine), label=(prefix + cine.label).strip("-"))


def _group_by_series(clips: Sequence[Media]) -> Iterable[list[Media]]:
    """Group the fragments by their DICOM series."""
    groups: dict[str, list[Media]] = {}
    for fragment, frame in _iter_fragments(clips):
        groups.setdefault(frame.series, []).append(fragment)
    return groups.values()


def _group_static_by_scan(clips: Sequence[Media]) -> Iterable[list[Media]]:
    """Group the fragments that show one time point by their scan. Groups of one series were tried already."""
    groups: dict[str, list[Media]] = {}
    for fragment, frame in _iter_fragments(clips):
        is_static = len(fragment.paths) == 1 or fragment.error_message == cines.VOLUME_FAULT
        if is_static:
            groups.setdefault(frame.scan, []).append(fragment)
    return (fragments for fragments in groups.values() if _count_series(fragments) > 1)


def _iter_fragments(clips: Sequence[Media]) -> Iterator[tuple[Media, Frame]]:
    """Yield the clips whose DICOM files hold one frame of a slice each, with the header of the first frame."""
    for clip in clips:
        if clip.reader not in series.DICOM_READERS:
            continue
        try:
            frames = dicom.read_frame_layout(str(clip.paths[0]))
        except DataError:  # `Media.read_header` raises it later
            continue
        if len(frames) == 1 and frames[0].position:
            yield clip, frames[0]


def _count_series(fragments: Sequence[Media]) -> int:
    return len({dicom.read_frame_layout(str(fragment.paths[0]))[0].series for fragment in fragments})
