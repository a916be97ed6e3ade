"""Read the column ``frame_labels`` of a manifest, which labels time spans such as surgical phases.

A cell holds spans, such as ``0-9:systole;10-24:diastole``, or the path of a table of events. They become labels in
three steps, for all cases together, since the classes depend on the whole data set:

1. Each cell is read as `EventTrack` objects: lists of named spans, in seconds or frames.
2. Each span becomes a *mark*, a named range of frames, and each spelling of a name is matched to a class.
3. `label_frames` turns the marks into a target for each frame. ``dataset.unmarked`` defines the frames without a mark.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.class_names import find_frame_classes, list_classes, match_frame_class
from medvid_standard.datasets.manifest_parts.events.files import is_table_path
from medvid_standard.datasets.manifest_parts.events.marks import BACKGROUND, UNKNOWN, EventTrack
from medvid_standard.datasets.manifest_parts.events.outputs import FRAME_LABEL, label_frames
from medvid_standard.datasets.manifest_parts.events.span_conversion import convert_track_to_marks
from medvid_standard.datasets.manifest_parts.events.unmarked import MarkedVideo
from medvid_standard.datasets.manifest_parts.frame_cells import FrameCellReader
from medvid_standard.datasets.manifest_parts.frame_labels import check_label_units
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo
from medvid_standard.tables import ParsedTable


class _Video(NamedTuple):
    """A case while its labels are read. Its two parts share one list of notes, which is added to the case at the end.

    Attributes:
        cell: its text in the column ``frame_labels``.
        listed: its names and timing, by which the rows of an event table are matched to it.
        marked: receives its marks, and then its targets.
    """

    cell: str
    listed: ManifestVideo
    marked: MarkedVideo


def add_frame_labels(
    cases: Sequence[Case], rows: Sequence[ManifestRow], manifest: ParsedTable, config: LabelConfig
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases with their per-frame labels, and the outputs. ``rows`` has the manifest row of each case.

    Raises:
        DataError: labels cannot be read, do not fit their video, or the meaning of unlabelled frames is ambiguous.
    """
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model:
        config = replace(config, **trained_model.inherit("unmarked"))
    videos = [_make_video(case, row, manifest.path) for case, row in zip(cases, rows, strict=True)]
    marked_videos = [video.marked for video in videos]
    labels, uses_seconds = _read_marks(videos, manifest.path, config)

    classes, class_by_spelling = find_frame_classes(labels, config.frame_classes, manifest.path)
    is_order_given = config.frame_classes or trained_model
    if config.unmarked != "unknown" and not is_order_given:
        classes = tuple(sorted(classes, key=lambda name: name != BACKGROUND))  # the background first
    for marked_video in marked_videos:
        _rename_marks_to_classes(marked_video, class_by_spelling)
    if not uses_seconds:
        border_cases = list(map(_label_mark_borders, cases, marked_videos, strict=True))
        manifest.notes.extend(check_label_units(border_cases))

    outputs = label_frames(marked_videos, classes, config.unmarked, manifest.notes)  # fills each video's targets
    _require_enough_classes(outputs, manifest.path)
    labelled_cases = []
    for case, marked_video in zip(cases, marked_videos, strict=True):
        frame_targets = {**marked_video.targets, **case.frame_targets}
        labelled_cases.append(replace(case, frame_targets=frame_targets, notes=(*case.notes, *marked_video.notes)))
    return labelled_cases, outputs


def _make_video(case: Case, row: ManifestRow, manifest_path: Path) -> _Video:
    """Return the video of a case, still without marks."""
    cell = row.cells.get("frame_labels", "")
    clip = CineInfo(case.frames, case.fps, times_s=case.times_s)
    listed = ManifestVideo(case.case_id, row.cells["file"], row.number, clip)
    location = f"{manifest_path}, row {row.number}, column frame_labels"
    if is_table_path(cell):
        location += f" ({cell})"
    marked = MarkedVideo(case.frames, marks=[], location=location, notes=listed.notes, is_blank=not cell)
    return _Video(cell, listed, marked)


def _read_marks(
    videos: Sequence[_Video], manifest_path: Path, config: LabelConfig
) -> tuple[list[tuple[int, str]], bool]:
    """Read all cells, and add the marks of each video to ``video.marked``.

    Returns:
        The manifest row and the name of every span, and whether any span was given in seconds.
    """
    marked_by_listed = {video.listed: video.marked for video in videos}
    videos_by_cell: dict[str, list[ManifestVideo]] = {}
    for video in videos:
        videos_by_cell.setdefault(video.cell, []).append(video.listed)

    labels: list[tuple[int, str]] = []
    uses_seconds = False
    reader = FrameCellReader(manifest_path, config)
    with collect_data_errors() as collect_error:  # the errors of all cells are reported together
        for cell, cell_videos in videos_by_cell.items():
            first_location = marked_by_listed[cell_videos[0]].location
            with collect_error():
                for listed, raw_track in reader.read(cell, cell_videos, first_location):
                    track = raw_track if config.unmarked == "unknown" else _split_labels(raw_track)
                    marked = marked_by_listed[listed]
                    marked.marks += convert_track_to_marks(track, listed.clip, marked.location, marked.notes)
                    labels += [(listed.row, name) for name in _list_written_names(track)]
                    uses_seconds |= any(span.is_in_seconds for span in track.spans)
    reader.check_observers_and_subjects()
    if all(name == UNKNOWN for _, name in labels) and (config.subjects or config.observers):
        raise DataError(f"{manifest_path}: no row matches dataset.subjects and dataset.observers. Check the names.")
    return labels, uses_seconds


def _list_written_names(track: EventTrack) -> list[str]:
    """Return the name of each span, without the background that the reader adds to tables of 0 and 1 (flags)."""
    implicit_names = ("", BACKGROUND) if track.kind == "flag" else ("",)
    return [span.name for span in track.spans if span.name not in implicit_names]


def _rename_marks_to_classes(video: MarkedVideo, class_by_spelling: Mapping[str, str]) -> None:
    """Replace the name of each mark by its class, in place. Marks of unknown frames get the name ""."""
    # Only marks that the user wrote have a description. The others were added for unknown frames.
    written_names = dict.fromkeys(mark.name for mark in video.marks if mark.description)
    class_by_name = {name: match_frame_class(name, class_by_spelling, video.notes) for name in written_names}
    video.marks = [mark._replace(name=class_by_name.get(mark.name, "")) for mark in video.marks]


def _require_enough_classes(outputs: Sequence[OutputSpec], manifest_path: Path) -> None:
    """Raise `DataError` if there is no output, or if one has too few classes. `list_classes` does the check."""
    classes_of_outputs = [output.classes for output in outputs] if outputs else [()]
    for classes in classes_of_outputs:
        list_classes(labels=[], configured=classes, setting="frame_classes", table_path=manifest_path)


def _split_labels(track: EventTrack) -> EventTrack:
    """Read ``walk|tremor`` as two actions at once."""
    if track.kind != "range" or not any("|" in span.name for span in track.spans):
        return track
    spans = [span._replace(name=name.strip()) for span in track.spans for name in span.name.split("|")]
    return track._replace(spans=spans, kind="action")


def _label_mark_borders(case: Case, video: MarkedVideo) -> Case:
    """Return a stand-in case for `check_label_units`, which warns of frame numbers that look like seconds.

    That check needs only the first and last labelled frame, so only the borders of the marks are labelled.
    """
    borders = {frame for mark in video.marks if mark.name for frame in (mark.first, mark.last)}
    values = tuple(0.0 if frame in borders else math.nan for frame in range(case.frames))
    return replace(case, frame_targets={FRAME_LABEL: values})
