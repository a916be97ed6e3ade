"""The data set ``deeplabcut``: the labelled pictures of a DeepLabCut or Lightning Pose project.

Its videos are not read: they often lie elsewhere, and the pictures may have been cropped from them.

The labels are the tables ``CollectedData*.csv`` at the top of the project or, without any, in ``labeled-data/*/``. A
point is unknown if its cell is empty, or if its ``visible`` is 0 or 1. Tables ending in ``_new`` or ``_test`` are the
test. Lightning Pose's views of one session count as one patient.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from medvid.media import frames as frame_files
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index, Point, Source
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.manifest_parts.case_table import read_cases
from medvid_standard.datasets.manifest_parts.deeplabcut_table import PICTURES
from medvid_standard.datasets.manifest_parts.manifest_rows import manifests_in
from medvid_standard.datasets.manifest_parts.points import find_points, keep_in_picture

_LAYOUT = f"pictures in {PICTURES}, and their points in CollectedData*.csv, as DeepLabCut saves them"
_LEFT_OUT = {f"{PICTURES}/*": "no table gives them points", "*_labeled/*": "", "videos/*": "only pictures have points"}
BLOCKS = 10
ONE_RECORDING = (
    "all pictures lie in one recording's folder, so blocks of consecutive pictures stand in for patients: the test "
    "score holds for this recording, and says nothing about other subjects. For that, label several videos"
)


def can_read(root: Path) -> bool:
    """Whether this is a project with labels, and without a manifest."""
    return root.is_dir() and bool(_list_tables(root)) and not manifests_in(root)


def _list_tables(root: Path) -> list[Path]:
    """List Lightning Pose's tables, or else DeepLabCut's. An HDF5 file stands for the CSV file that belongs to it."""
    files = list(root.glob("CollectedData*.csv")) or root.glob(f"{PICTURES}/*/CollectedData*")
    return sorted({file.with_suffix(".csv") for file in files if file.suffix in (".csv", ".h5")})


def index(root: Path | None, config: object) -> Index:
    """List a case for each folder of pictures. DataError: a table or a picture is missing, or they do not fit."""
    root = require_folder(root, _LAYOUT).absolute()
    tables = _list_tables(root)
    if missing := [table for table in tables if not table.is_file()]:
        raise DataError(f"{missing[0]} is missing, and .h5 files are not read. Save its labels again in DeepLabCut.")
    column = find_points([(number, {"points": str(table)}) for number, table in enumerate(tables)], (), root)
    if column is None or any(file.places and not file.pictures for file in column.files.values()):
        raise DataError(f"The tables of {root} give no points, or name no pictures. Expected: {_LAYOUT}.")
    folders: dict[str, dict[Path, tuple[Point, ...]]] = {}
    recordings = {}
    tested = set()
    for number, file in column.files.items():
        ending = file.path.stem.removeprefix("CollectedData") if file.path.parent == root else ""
        camera = ending.removesuffix("_new").removesuffix("_test")  # Lightning Pose only tests on such tables
        for row, points in column.marks[number].items():
            picture, where = file.pictures[row], f"{file.path}, row {row}"
            if not picture.is_file():
                raise DataError(f"{where}: there is no picture {picture}. Copy the project with its pictures.")
            if folders.setdefault(picture.parent.name, {}).setdefault(picture, points) != points:
                raise DataError(f"{where}: another row or table gives {picture.name} other points. Keep only one.")
            recordings[picture.parent.name] = picture.parent.name.removesuffix(camera)
            if camera != ending:
                tested.add(picture.parent.name)
    is_alone = len(set(recordings.values())) == 1
    splits = {folder: "test" if folder in tested else "train" for folder in folders}
    fixes_split = len(set(splits.values())) > 1 and not is_alone
    notes: list[Note] = [ONE_RECORDING] if is_alone else []
    notes += dict.fromkeys(note for file in column.files.values() for note in file.notes)
    patients = read_cases(root, list(folders), notes)
    cases = []
    for folder, labelled in folders.items():
        patient = patients.get(folder, {}).get("group_id") or recordings[folder]
        own = build_picture_cases(folder, patient, labelled, BLOCKS if is_alone else 1)
        cases += [replace(case, split=splits[folder] if fixes_split else None) for case in own]
    return Index(cases=tuple(cases), outputs=(column.output,), notes=tuple(notes), left_out=_LEFT_OUT)


def build_picture_cases(name: str, patient: str, points: Mapping[Path, tuple[Point, ...]], blocks: int) -> list[Case]:
    """Divide labelled pictures into consecutive blocks that count as patients, and these into cases of one size."""
    clips: dict[tuple[int, tuple[int, int]], list[Path]] = {}
    for place, picture in enumerate(sorted(points, key=lambda path: natural_key(path.name))):
        clips.setdefault((place * blocks // len(points), frame_files.size(str(picture))), []).append(picture)
    cases = []
    for number, ((block, size), pictures) in enumerate(clips.items(), 1):
        notes: list[Note] = []
        marks = {frame: points[picture] for frame, picture in enumerate(pictures)}
        marks = keep_in_picture(marks, size, f"The pictures from {pictures[0]} on", notes)
        case_id = f"{name}/{number:02}" if len(clips) > 1 else name
        group_id = f"{patient}/{block + 1:02}" if blocks > 1 else patient
        video = Source(reader="frames", paths=tuple(map(str, pictures)))
        case = Case(case_id=case_id, group_id=group_id, frames=len(pictures), streams={"video": video})
        cases.append(replace(case, points={"points": marks}, notes=tuple(notes)))
    return cases
