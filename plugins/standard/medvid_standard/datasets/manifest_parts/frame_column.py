"""Read the column ``frame_labels`` of a manifest, for all its cases together."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import together
from medvid.measuring.names import id_key
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, few
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.class_names import find_frame_classes, list_classes, match_frame_class
from medvid_standard.datasets.manifest_parts.events.files import names_table
from medvid_standard.datasets.manifest_parts.events.forms import TimeTable, read_cell, read_time_table
from medvid_standard.datasets.manifest_parts.events.marks import BACKGROUND, OVERRUN_S, UNKNOWN, Track, place_track
from medvid_standard.datasets.manifest_parts.events.outputs import FRAME_LABEL, label_frames
from medvid_standard.datasets.manifest_parts.events.spans import Span, remarks
from medvid_standard.datasets.manifest_parts.events.unmarked import MarkedVideo
from medvid_standard.datasets.manifest_parts.frame_labels import doubts
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import Row
from medvid_standard.datasets.manifest_parts.video_rows import Video, find_choice_column, read_table
from medvid_standard.tables import Table


def add_frame_labels(
    cases: Sequence[Case], rows: Sequence[Row], manifest: Table, config: LabelConfig
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases, each from its row, with the labels of their frames; and the outputs.

    Raises:
        DataError: labels cannot be read, do not fit their video, or leave open what the unmarked time means.
    """
    if new := NewData.get_current():
        config = replace(config, **new.inherit("unmarked"))
    marked: dict[Video, MarkedVideo] = {}
    by_cell: dict[str, list[Video]] = {}
    for case, row in zip(cases, rows, strict=True):
        text = row.cells.get("frame_labels", "")
        clip = CineInfo(case.frames, case.fps, times_s=case.times_s)
        video = Video(case.case_id, row.cells["file"], row.number, clip)
        where = f"{manifest.path}, row {row.number}, column frame_labels" + f" ({text})" * names_table(text)
        marked[video] = MarkedVideo(case.frames, [], where, video.notes, is_blank=not text)
        by_cell.setdefault(text, []).append(video)
    used: list[tuple[int, str]] = []
    is_timed = False
    reader = _CellReader(manifest.path, config)
    with together() as checked:
        for text, videos in by_cell.items():
            with checked():
                for video, written in reader.read(text, videos, marked[videos[0]].where):
                    track = written if config.unmarked == "unknown" else _split_labels(written)
                    marked[video].marks += place_track(track, video.clip, marked[video].where, video.notes)
                    implied = ("", BACKGROUND) if track.kind == "flag" else ("",)
                    used += [(video.row, span.name) for span in track.spans if span.name not in implied]
                    is_timed |= any(isinstance(span.start, float) for span in track.spans)
    reader.check_choices()
    if all(name == UNKNOWN for _, name in used) and (config.subjects or config.observers):
        raise DataError(f"{manifest.path}: no row is left by dataset.subjects and dataset.observers. Check the names.")
    classes, spellings = find_frame_classes(used, config.frame_classes, manifest.path)
    if config.unmarked != "unknown" and not config.frame_classes and not NewData.get_current():
        classes = tuple(sorted(classes, key=lambda name: name != BACKGROUND))
    for each in marked.values():
        names = dict.fromkeys(mark.name for mark in each.marks if mark.shown)
        meant = {name: match_frame_class(name, spellings, each.notes) for name in names}
        each.marks = [mark._replace(name=meant.get(mark.name, "")) for mark in each.marks]
    if not is_timed:
        manifest.notes.extend(doubts(list(map(_show_extent, cases, marked.values(), strict=True))))
    outputs = label_frames(list(marked.values()), classes, config.unmarked, manifest.notes)
    for own in [output.classes for output in outputs] or [()]:
        list_classes([], own, "frame_classes", manifest.path)  # refuses fewer than two
    return [
        replace(case, frame_targets={**each.targets, **case.frame_targets}, notes=(*case.notes, *each.notes))
        for case, each in zip(cases, marked.values(), strict=True)
    ], outputs


class _CellReader:
    """Reads the cells of the column, and checks the tables that they name against each other."""

    def __init__(self, manifest: Path, config: LabelConfig) -> None:
        self._manifest = manifest
        self._config = config
        self._names: dict[str, set[str]] = {"observers": set(), "subjects": set()}
        self._tables_by_unit: dict[tuple[str, type], Path] = {}

    def read(self, text: str, videos: Sequence[Video], where: str) -> Iterator[tuple[Video, Track]]:
        """Yield the tracks of the videos whose cells hold the same text. A table is read once for all of them."""
        if names_table(text):
            table = read_time_table(self._manifest.parent / text)
            self._compare_units(table, videos)
            for setting, names in self._names.items():
                names.update(table.column(find_choice_column(table, setting)).texts.values())
            yield from read_table(table, videos, self._config)
            for video in videos:
                video.notes += remarks(table, "the table of frame labels")
        elif text == UNKNOWN:
            yield from ((video, Track([Span(0, video.clip.frames - 1, UNKNOWN, "")])) for video in videos)
        else:
            yield from ((video, read_cell(text, where, video.notes)) for video in videos)

    def check_choices(self) -> None:
        """Refuse a chosen observer or subject whom no table names."""
        for setting, names in self._names.items():
            keys = set(map(id_key, names))
            if missing := [name for name in getattr(self._config, setting) if id_key(name) not in keys]:
                raise DataError(
                    f"{self._manifest}: no row has {missing[0]!r} of dataset.{setting}. Check the names; the tables "
                    f"have {few(sorted(names)) or 'none'}."
                )

    def _compare_units(self, table: TimeTable, videos: Sequence[Video]) -> None:
        """Refuse whole numbers that may well be seconds, as those under the same header in another table are."""
        header = table.found.get("start", "").lower()
        places = [place for column in table.places for place in column.values() if isinstance(place, int | float)]
        longest_s = max(video.clip.frames / (video.clip.fps or math.inf) for video in videos)
        if header and "frame" not in table.found and places and 0 < max(places) <= longest_s + OVERRUN_S:
            self._tables_by_unit[header, type(places[0])] = table.path
            counted, timed = (self._tables_by_unit.get((header, unit)) for unit in (int, float))
            if counted and timed:
                raise DataError(
                    f"{counted}: its whole numbers may be frames, or seconds as in {timed.name}. Call its columns "
                    "start_frame and end_frame, or start_s and end_s."
                )


def _split_labels(track: Track) -> Track:
    """Read ``walk|tremor`` as two actions at once."""
    if track.kind != "range" or not any("|" in span.name for span in track.spans):
        return track
    spans = [span._replace(name=name.strip()) for span in track.spans for name in span.name.split("|")]
    return track._replace(spans=spans, kind="action")


def _show_extent(case: Case, video: MarkedVideo) -> Case:
    """Return a case in which only the borders of the marks are labelled."""
    borders = {frame for mark in video.marks if mark.name for frame in (mark.first, mark.last)}
    values = tuple(0.0 if frame in borders else math.nan for frame in range(case.frames))
    return replace(case, frame_targets={FRAME_LABEL: values})
