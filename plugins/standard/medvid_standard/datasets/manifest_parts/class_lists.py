"""Read annotation lists with lines of ``path class`` and no header, as the rows of a manifest.

This is the format of video classification toolkits such as MMAction2, with one list per split. If train.txt is::

    videos/walk/a.mp4 0
    videos/run/b.mp4 1

the result is two rows of the split ``train``. Their labels are ``walk`` and ``run``, since each class number has a
folder of its own; a file label_map.txt can also name the classes. For a folder of extracted frames, MMAction2 puts the
number of frames before the class: ``walk/a 120 0``.

`find_lists` recognises such files, and `read_lists` reads them.
"""

import functools
import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path, PureWindowsPath

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid.media.formats import strip_media_suffix
from medvid.media.whole_folders import are_folders_kept
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.remarks import Remark
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.manifest_parts.class_list_lines import (
    FORMAT_ADVICE,
    Line,
    read_first_lines,
    read_frame_count,
    read_label,
    split_lines,
)
from medvid_standard.datasets.manifest_parts.listed_videos import index_files
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS, ManifestRow, find_manifests
from medvid_standard.datasets.name_words import split_words
from medvid_standard.datasets.tables import respell_path
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.tables import ParsedTable, read_label_file

_FRAME_COUNT = "listed frames"  # the column of a row that holds the 120 of "walk/a 120 0"
_LIST_SUFFIXES = (".csv", ".tsv", ".txt")
_SPLIT_PRIORITY = ("test", "val", "train")  # a video stays in the first of these that lists it


def find_lists(root: Path) -> dict[Path, str]:
    """Return the split of each list. ``root`` is one list, or a folder with a training list and no manifest."""
    if root.is_file():
        is_list = root.suffix.lower() in _LIST_SUFFIXES and bool(read_first_lines(root))
        return {root: ""} if is_list else {}
    if not root.is_dir() or find_manifests(root):
        return {}

    split_by_list = {}
    for path in list_files(root, _LIST_SUFFIXES):
        split = _find_split(path)
        # A file that is called exactly val.csv is never ignored: if it is not a valid list, reading it reports why.
        is_named_exactly = path.stem.lower() in SPLITS
        if split and (is_named_exactly or read_first_lines(path)):
            split_by_list[path] = split
    training_lists = [path for path, split in split_by_list.items() if split == "train" and _has_classes(path)]
    if not training_lists:
        return {}
    has_only_training_lists = len(training_lists) == len(split_by_list)
    if has_only_training_lists and all(map(_repeats_class_folders, training_lists)):
        return {}  # the layout class-folders reads these data instead
    return {path: split for split in _SPLIT_PRIORITY for path in split_by_list if split_by_list[path] == split}


def _find_split(path: Path) -> str:
    """Return the split that a file is named after; empty for none, or for several as in ``train_val.csv``."""
    splits = {SPLITS[word] for word in split_words(path.stem) if word in SPLITS}
    return splits.pop() if len(splits) == 1 else ""


def _has_classes(path: Path) -> bool:
    """Return whether a file lists videos with classes.

    If the first name has no media suffix, one of the first videos must exist. Otherwise a file of settings, with lines
    such as ``epochs 50``, would count as a list.
    """
    lines = read_first_lines(path)
    if not lines or not all(line.cells for line in lines):
        return False
    return bool(reader_by_name(lines[0].name) or _pair_with_top_folders(lines, path.parent))


def _repeats_class_folders(path: Path) -> bool:
    """Return whether a list only repeats the folders next to it: ``walk/a.mp4 0``, ``run/b.mp4 1``.

    The folders are then read instead, since that layout also finds the patients.
    """
    has_class_folders = resolve(registry().get(DatasetSpec, "class-folders").can_read)
    if not has_class_folders(path.parent):
        return False
    lines = split_lines(path, path.read_bytes(), notes=[])
    return _is_one_to_one(_pair_with_top_folders(lines, path.parent))


def _pair_with_top_folders(lines: list[Line], root: Path) -> set[tuple[str, str]]:
    """Return the class of each video that is found, with the folder of ``root`` in which it lies."""
    finder = index_files(root, with_frames=True)
    pairs = set()
    for line in lines:
        if not line.cells:
            continue
        try:
            video_path = finder.find(line.name, line.path)
        except DataError:  # several videos have that name
            continue
        if video_path:
            label = line.cells[-1]
            top_folder = video_path.partition("/")[0]
            pairs.add((label, top_folder))
    return pairs


def _is_one_to_one(pairs: Collection[tuple[str, str]]) -> bool:
    """Return whether, in pairs of (class, folder), each class has exactly one folder and each folder one class."""
    return len({label for label, _ in pairs}) == len({folder for _, folder in pairs}) == len(pairs)


def read_lists(lists: dict[Path, str], config: ManifestConfig) -> tuple[list[ManifestRow], ParsedTable, ManifestConfig]:
    """Return a row for each video, a table that holds the notes, and the settings with the class names.

    Raises:
        DataError: if a line has no valid video or class.
    """
    if len(set(lists.values())) < len(lists):
        raise DataError(f"Several of {', '.join(map(str, lists))} list the same split. Keep one for each split.")
    last_list = list(lists)[-1]
    table = ParsedTable(last_list, header=[], found={}, rows=[])  # only its path and its notes are used
    list_folder = Path(os.path.abspath(table.path.parent))
    lines = [line for path in lists for line in split_lines(path, path.read_bytes(), table.notes)]
    rows = _make_rows(lines, lists, list_folder)
    if num_repeats := len(lines) - len(rows):
        text = (
            "Each video is used once, preferably in the test split, then validation "
            f"({counted(num_repeats, 'repeat')})."
        )
        table.notes.append(Remark("note", text))
    return _name_classes(rows, table, config)


def _make_rows(lines: list[Line], split_by_list: dict[Path, str], list_folder: Path) -> list[ManifestRow]:
    """Return a row for each video. If several lines name it, the first one with a class counts."""
    has_frame_counts = any(len(line.cells) == 2 and not reader_by_name(line.name) for line in lines)  # walk/a 120 0
    row_by_video: dict[Path, ManifestRow] = {}
    for line, video in zip(lines, _find_videos(lines, list_folder), strict=True):
        has_frame_count = has_frame_counts and video.is_dir()
        label = read_label(line, has_frame_count)
        earlier_label = row_by_video[video].cells["label"] if video in row_by_video else ""
        if earlier_label:
            if label and label != earlier_label:
                raise line.make_error(f"another line gives {line.name!r} another class. Correct one of them.")
            continue
        cells = {
            "file": str(video),
            "case_id": _name_case(video, list_folder),
            "label": label,
            "split": split_by_list[line.path],
        }
        if has_frame_count and line.cells and not are_folders_kept():
            cells[_FRAME_COUNT] = read_frame_count(line, video)
        row_by_video[video] = ManifestRow(line.number, cells)
    return list(row_by_video.values())


def _find_videos(lines: list[Line], list_folder: Path) -> list[Path]:
    """Return the video of each line: in the usual folders, in one named like its list, or else anywhere below."""
    folders = (
        list_folder,
        list_folder / "videos",
        list_folder / "rawframes",
        list_folder.parent,
        list_folder.parent / "videos",
    )
    get_finder = functools.cache(lambda: index_files(list_folder, with_frames=True))
    # The search by name is loose. If run/a.mp4 is missing, its line must not get walk/a.mp4, which has its own line.
    first_listed_folder: dict[Path, str] = {}  # video → the folder in the first line that led to it, such as "walk"
    videos = []
    for line in lines:
        candidates = (folder / respell_path(folder, line.name) for folder in (*folders, list_folder / line.path.stem))
        match = next(filter(os.path.exists, candidates), None) or get_finder().find(line.name, line.path)
        video = Path(os.path.abspath(list_folder / match))
        listed_folder = PureWindowsPath(line.name).parent.name
        is_taken_by_other_line = first_listed_folder.setdefault(video, listed_folder) != listed_folder
        if not match or is_taken_by_other_line:
            raise line.make_error(f"no video of its own is found for {line.name!r} in {list_folder}. {FORMAT_ADVICE}")
        videos.append(video)
    return videos


def take_listed_frames(images: Media, row: ManifestRow) -> Media:
    """Return the clip, cut to the number of frames that its line in a list specifies. Other rows keep all frames."""
    if images.reader != "frames" or _FRAME_COUNT not in row.cells:
        return images
    return replace(images, paths=images.paths[: int(row.cells[_FRAME_COUNT])])


def _name_case(video: Path, list_folder: Path) -> str:
    """Return a video's path without its ending, from the lowest folder that it shares with the lists."""
    common_folder = next((folder for folder in video.parents if list_folder.is_relative_to(folder)), video.parent)
    return video.with_name(strip_media_suffix(video)).relative_to(common_folder).as_posix()


def _name_classes(
    rows: list[ManifestRow], table: ParsedTable, config: ManifestConfig
) -> tuple[list[ManifestRow], ParsedTable, ManifestConfig]:
    """Unify the spelling of classes, and replace class numbers by names if all have one.

    Numbers are kept if the settings or the model already use them as class names.
    """
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    model_classes = trained_model.list_classes("classification", "ordinal") if trained_model else ()
    known_classes = config.labels or config.classes or model_classes
    numbered_cells = [(number, row.cells) for number, row in enumerate(rows, 1)]
    label_column = replace(table, rows=numbered_cells).column("label")
    labels = set(label_column.texts.values())
    name_by_number = _find_class_names(rows, table)
    are_named_numbers = all(label.isdecimal() and label in name_by_number for label in labels)
    are_known_as_they_are = any(label in known_classes for label in labels)
    if are_named_numbers and not are_known_as_they_are:
        name_by_label = name_by_number
        if not known_classes:  # keep the classes in the order of their numbers
            config = replace(config, labels=tuple(name_by_number[label] for label in sorted(labels, key=int)))
    else:
        name_by_label = label_column.classes(known_classes, "labels")  # each spelling → its class

    named_rows = []
    for row in rows:
        name = name_by_label.get(row.cells["label"], "")
        named_rows.append(replace(row, cells=row.cells | {"label": name, "stratum": name}))
    return named_rows, table, config


def _find_class_names(rows: list[ManifestRow], table: ParsedTable) -> dict[str, str]:
    """Return the name of each class: from a label map, or the videos' folders if each class has one of its own."""
    maps = list(table.path.parent.glob("label_map*.txt"))
    if len(maps) == 1:
        lines = read_label_file(maps[0], table.notes).strip().splitlines()
        return {str(number): line.strip() for number, line in enumerate(lines)}
    pairs = {(row.cells["label"], Path(row.cells["file"]).parent.name) for row in rows if row.cells["label"]}
    return dict(pairs) if len(pairs) > 1 and _is_one_to_one(pairs) else {}
