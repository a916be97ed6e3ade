"""Read the column ``frame_labels`` of a manifest, which labels time spans such as surgical phases.

A cell holds the spans itself, or the path of a table of events, which several videos may share. They become labels in
three steps, for all cases together, since the classes depend on the whole data set:

1. Each cell is read as `EventTrack` objects: lists of named spans, in seconds or frames.
2. Each span becomes a *mark*, a named range of frames, and each spelling of a name is matched to a class.
3. `label_frames` turns the marks into a target for each frame. ``dataset.unmarked`` defines the frames without a mark.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid.measuring.names import id_key
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.class_names import find_frame_classes, list_classes, match_frame_class
from medvid_standard.datasets.manifest_parts.events.files import is_table_path
from medvid_standard.datasets.manifest_parts.events.marks import (
    BACKGROUND,
    MAX_OVERRUN_S,
    UNKNOWN,
    EventTrack,
    convert_track_to_marks,
)
from medvid_standard.datasets.manifest_parts.events.outputs import FRAME_LABEL, label_frames
from medvid_standard.datasets.manifest_parts.events.spans import Span
from medvid_standard.datasets.manifest_parts.events.table_formats import TimeTable, read_cell, read_time_table
from medvid_standard.datasets.manifest_parts.events.unmarked import MarkedVideo
from medvid_standard.datasets.manifest_parts.frame_labels import check_label_units
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo, find_choice_column, read_table
from medvid_standard.tables import ParsedTable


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
    marked_videos: dict[ManifestVideo, MarkedVideo] = {}
    videos_by_cell: dict[str, list[ManifestVideo]] = {}
    for case, row in zip(cases, rows, strict=True):
        text = row.cells.get("frame_labels", "")
        clip = CineInfo(case.frames, case.fps, times_s=case.times_s)
        video = ManifestVideo(case.case_id, row.cells["file"], row.number, clip)
        location = f"{manifest.path}, row {row.number}, column frame_labels"
        if is_table_path(text):
            location += f" ({text})"
        # Both objects share one list of notes, which is added to the case at the end.
        marked_videos[video] = MarkedVideo(case.frames, [], location, video.notes, is_blank=not text)
        videos_by_cell.setdefault(text, []).append(video)
    labels, uses_seconds = _read_marks(videos_by_cell, marked_videos, manifest.path, config)

    classes, spellings = find_frame_classes(labels, config.frame_classes, manifest.path)
    if config.unmarked != "unknown" and not config.frame_classes and not trained_model:
        classes = tuple(sorted(classes, key=lambda name: name != BACKGROUND))  # the background first
    for marked_video in marked_videos.values():
        names = dict.fromkeys(mark.name for mark in marked_video.marks if mark.description)
        class_by_name = {name: match_frame_class(name, spellings, marked_video.notes) for name in names}
        marked_video.marks = [mark._replace(name=class_by_name.get(mark.name, "")) for mark in marked_video.marks]
    if not uses_seconds:
        border_cases = list(map(_label_mark_borders, cases, marked_videos.values(), strict=True))
        manifest.notes.extend(check_label_units(border_cases))

    outputs = label_frames(list(marked_videos.values()), classes, config.unmarked, manifest.notes)
    for output_classes in [output.classes for output in outputs] or [()]:
        list_classes([], output_classes, "frame_classes", manifest.path)  # raises if there are fewer than two
    labelled_cases = []
    for case, marked_video in zip(cases, marked_videos.values(), strict=True):
        frame_targets = {**marked_video.targets, **case.frame_targets}
        labelled_cases.append(replace(case, frame_targets=frame_targets, notes=(*case.notes, *marked_video.notes)))
    return labelled_cases, outputs


def _read_marks(
    videos_by_cell: Mapping[str, Sequence[ManifestVideo]],
    marked_videos: Mapping[ManifestVideo, MarkedVideo],
    manifest_path: Path,
    config: LabelConfig,
) -> tuple[list[tuple[int, str]], bool]:
    """Read all cells, and add the marks of each video to its entry in ``marked_videos``.

    Returns:
        The manifest row and the name of every span, and whether any span was given in seconds.
    """
    labels: list[tuple[int, str]] = []
    uses_seconds = False
    reader = _CellReader(manifest_path, config)
    with collect_data_errors() as collect_error:  # the errors of all cells are reported together
        for text, videos in videos_by_cell.items():
            with collect_error():
                for video, raw_track in reader.read(text, videos, marked_videos[videos[0]].location):
                    track = raw_track if config.unmarked == "unknown" else _split_labels(raw_track)
                    marked_video = marked_videos[video]
                    marked_video.marks += convert_track_to_marks(track, video.clip, marked_video.location, video.notes)
                    implicit_names = ("", BACKGROUND) if track.kind == "flag" else ("",)
                    labels += [(video.row, span.name) for span in track.spans if span.name not in implicit_names]
                    uses_seconds |= any(isinstance(span.start, float) for span in track.spans)
    reader.check_choices()
    if all(name == UNKNOWN for _, name in labels) and (config.subjects or config.observers):
        raise DataError(f"{manifest_path}: no row matches dataset.subjects and dataset.observers. Check the names.")
    return labels, uses_seconds


class _CellReader:
    """A reader for the cells of ``frame_labels``, which also checks that the tables they refer to are consistent."""

    def __init__(self, manifest: Path, config: LabelConfig) -> None:
        self._manifest_path = manifest
        self._config = config
        self._names_by_setting: dict[str, set[str]] = {"observers": set(), "subjects": set()}
        self._tables_by_unit: dict[tuple[str, type], Path] = {}

    def read(
        self, text: str, videos: Sequence[ManifestVideo], location: str
    ) -> Iterator[tuple[ManifestVideo, EventTrack]]:
        """Yield the tracks of the videos whose cells hold the same text. A table is read once for all of them."""
        if is_table_path(text):
            table = read_time_table(self._manifest_path.parent / text, "the table of frame labels")
            self._compare_units(table, videos)
            for setting, names in self._names_by_setting.items():
                names.update(table.column(find_choice_column(table, setting)).texts.values())
            yield from read_table(table, videos, self._config)
            for video in videos:
                video.notes += table.notes
        elif text == UNKNOWN:
            yield from ((video, EventTrack([Span(0, video.clip.frames - 1, UNKNOWN, "")])) for video in videos)
        else:
            yield from ((video, read_cell(text, location, video.notes)) for video in videos)

    def check_choices(self) -> None:
        """Raise if an observer or subject from the settings occurs in no table."""
        for setting, names in self._names_by_setting.items():
            keys = set(map(id_key, names))
            if missing := [name for name in getattr(self._config, setting) if id_key(name) not in keys]:
                raise DataError(
                    f"{self._manifest_path}: no row has {missing[0]!r} of dataset.{setting}. Check the names; the "
                    f"tables have {join_truncated(sorted(names)) or 'none'}."
                )

    def _compare_units(self, table: TimeTable, videos: Sequence[ManifestVideo]) -> None:
        """Raise if integers that were read as frames may be seconds, as they are under that header in another table."""
        header = table.found.get("start", "").lower()
        positions = [
            value for column in table.time_points for value in column.values() if isinstance(value, int | float)
        ]
        longest_s = max(video.clip.frames / (video.clip.fps or math.inf) for video in videos)
        fits_as_seconds = positions and 0 < max(positions) <= longest_s + MAX_OVERRUN_S
        if header and "frame" not in table.found and fits_as_seconds:
            # The type of a position is its unit: int for frames, float for seconds.
            self._tables_by_unit[header, type(positions[0])] = table.path
            frames_table = self._tables_by_unit.get((header, int))
            seconds_table = self._tables_by_unit.get((header, float))
            if frames_table and seconds_table:
                raise DataError(
                    f"{frames_table}: its whole numbers may be frames, or seconds as in {seconds_table.name}. Call its "
                    "columns start_frame and end_frame, or start_s and end_s."
                )


def _split_labels(track: EventTrack) -> EventTrack:
    """Read ``walk|tremor`` as two actions at once."""
    if track.kind != "range" or not any("|" in span.name for span in track.spans):
        return track
    spans = [span._replace(name=name.strip()) for span in track.spans for name in span.name.split("|")]
    return track._replace(spans=spans, kind="action")


def _label_mark_borders(case: Case, video: MarkedVideo) -> Case:
    """Return a case in which only the first and last frame of each mark are labelled, for `check_label_units`."""
    borders = {frame for mark in video.marks if mark.name for frame in (mark.first, mark.last)}
    values = tuple(0.0 if frame in borders else math.nan for frame in range(case.frames))
    return replace(case, frame_targets={FRAME_LABEL: values})
