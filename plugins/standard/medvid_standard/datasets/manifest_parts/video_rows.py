"""Match the rows of an annotation table to the videos of a manifest.

Several rows of a manifest may refer to one table of events or keypoints, whose column ``video`` then divides it::

    video,start,end,label
    C:/study/a.avi,1.5,4.0,cut
    b,0.0,2.5,suture

`match_videos` matches such names loosely: here to the manifest's clips/a.mp4 and clips/b.mp4. Warnings for the user are
added to the table's notes with ``column.add_note(…)``.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PureWindowsPath

from medvid.measuring.names import id_key
from medvid.media.formats import strip_media_suffix
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.files import group_rows
from medvid_standard.datasets.manifest_parts.events.spans import is_image_name
from medvid_standard.datasets.manifest_parts.events.time_table import list_other_columns
from medvid_standard.tables import ParsedTable, TableColumn
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.numbers import parse_number_cell


@dataclass(eq=False)
class ManifestVideo:
    """A case of a manifest: its id, file, row number, header information, and the notes on its labels."""

    case_id: str
    file: str
    row: int
    clip: CineInfo
    notes: list[Note] = field(default_factory=list)


class FileFinder:
    """A fuzzy lookup of files by a table's name for them: a path on another computer, or a name with any suffix."""

    def __init__(self, files: Iterable[str]) -> None:
        self._files_by_tail: dict[tuple[str, ...], set[str]] = {}
        for file in files:
            for tail in _list_path_tails(file):
                self._files_by_tail.setdefault(tail, set()).add(file)

    def find(self, name: str, table: Path) -> str:
        """Return the file whose path best matches the end of a name, or "". Raises `DataError` if several tie."""
        known_tails = (tail for tail in _list_path_tails(name) if tail in self._files_by_tail)
        longest_tail = next(known_tails, None)
        if longest_tail is None:
            return ""
        files = self._files_by_tail[longest_tail]
        if name in files:
            return name
        if len(files) > 1:
            raise DataError(f"{table}: {name!r} may be any of {join_truncated(sorted(files))}. Write its whole path.")
        (file,) = files
        return file


def _list_path_tails(path: str) -> list[tuple[str, ...]]:
    """Return the trailing components of a path, the longest first: a/b.mp4 → a/b.mp4, a/b, b.mp4 and b, as tuples.

    `id_key` makes components equal that are spelt alike.
    """
    *folders, name = map(id_key, path.replace("\\", "/").rstrip("/").split("/"))
    stem = id_key(strip_media_suffix(Path(name)))
    tails: list[tuple[str, ...]] = []
    for num_dropped in range(len(folders) + 1):
        kept_folders = folders[num_dropped:]
        tails += [(*kept_folders, name), (*kept_folders, stem)]
    return tails


def match_videos(table: ParsedTable, videos: Sequence[ManifestVideo]) -> dict[str, list[ManifestVideo]]:
    """Return the videos that each text in the column ``video`` refers to, by case id or else by file name.

    Rows without a text have the name "". A table that names at most one video applies to all ``videos``, unless that
    name singles out some of them. Image names in the column are first replaced by their clips, in place.

    Raises:
        DataError: a row names no video, or an unknown one while another video has no rows.
    """
    videos_by_id = {video.case_id: [video] for video in videos}
    videos_by_file: dict[str, list[ManifestVideo]] = {}
    for video in videos:
        videos_by_file.setdefault(video.file, []).append(video)
    finder = FileFinder(videos_by_file)
    _replace_image_names(table, videos_by_file)
    table_by_name = group_rows(table, "video")
    videos_by_name = {}
    for name in table_by_name:
        if name in videos_by_id:
            videos_by_name[name] = videos_by_id[name]
        else:
            videos_by_name[name] = videos_by_file.get(finder.find(name, table.path), [])

    column = table.column("video")
    has_match = any(videos_by_name.values())
    names_several_videos = len(table_by_name.keys() - {""}) > 1
    singles_out_videos = has_match and len(videos) > 1
    if names_several_videos or singles_out_videos:
        if "" in table_by_name:
            first_unnamed_row, _ = table_by_name[""].rows[0]
            raise DataError(f"{column.format_location(first_unnamed_row)}: name the video of this row.")
        _report_unmatched_rows(column, videos_by_name, len(videos))
        return videos_by_name

    # Every row applies to all videos.
    names_a_video = bool(column.texts)
    if names_a_video and not has_match:
        column.add_note("another video is named than in the manifest: check that the two belong together")
    if not names_a_video and table.rows and len(videos_by_file) > 1:
        _reject_misnamed_video_column(table, finder)
        column.add_note("no video is named, so every row labels all the videos that name this table")
    return {name: list(videos) for name in table_by_name}


def _report_unmatched_rows(
    column: TableColumn, videos_by_name: Mapping[str, Sequence[ManifestVideo]], num_videos: int
) -> None:
    """Warn of rows that name an unknown video. If some video has no rows, a misspelling is likely, so raise instead."""
    unmatched_rows = [row for row, name in column.texts.items() if not videos_by_name[name]]
    if not unmatched_rows:
        return
    matched_videos = {video for matches in videos_by_name.values() for video in matches}
    if len(matched_videos) < num_videos:
        raise DataError(
            f"{column.format_location(unmatched_rows[0])}: the table names several clips, and "
            f"{column.texts[unmatched_rows[0]]!r} is none of the usable videos that name the table in the "
            "manifest. Correct the name, or remove its rows."
        )
    column.add_note(
        f"rows whose video is unusable or does not name this table are excluded: {format_rows(unmatched_rows)}"
    )


def _reject_misnamed_video_column(table: ParsedTable, finder: FileFinder) -> None:
    """Raise `DataError` if a column with an unrecognised header holds the names of several videos."""
    for column in list_other_columns(table):
        names = [text for text in set(column.texts.values()) if not parse_number_cell(text)]
        matched_files = {finder.find(name, table.path) for name in names}
        if len(matched_files - {""}) > 1:
            raise DataError(f"{table.path}: the column {column.name!r} names several videos. Call it 'video'.")


def _replace_image_names(table: ParsedTable, files: Collection[str]) -> None:
    """Replace image names in the column ``video`` by their clip, in place: ``a/007.png`` → ``clips/a``.

    The clip is the image itself if the manifest lists it, and else the image's folder. If no image belongs to any clip,
    the cells are emptied, so that the table names no video.
    """
    still_finder = FileFinder(filter(is_image_name, files))
    clip_finder = FileFinder(files)
    clip_by_image = {}
    for image in filter(is_image_name, set(table.column("video").texts.values())):
        folder = str(PureWindowsPath(image).parent)  # a Windows path accepts both kinds of slash
        clip_by_image[image] = still_finder.find(image, table.path) or clip_finder.find(folder, table.path)

    has_match = any(clip_by_image.values())
    for _, cells in table.rows:
        image = cells.get("video", "")
        if image not in clip_by_image:
            continue
        if not has_match:
            cells["video"] = ""
        elif clip_by_image[image]:
            cells["video"] = clip_by_image[image]
