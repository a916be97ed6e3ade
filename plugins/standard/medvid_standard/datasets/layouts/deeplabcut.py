"""The data set ``deeplabcut``: the images of a DeepLabCut or Lightning Pose project, labelled with keypoints.

The project's videos are not read: they often lie elsewhere, and the images may have been cropped from them.

The labels are the tables ``CollectedData*.csv`` at the top of the project or, without any, in ``labeled-data/*/``. A
point is unknown if its cell is empty, or if its ``visible`` is 0 or 1. Tables ending in ``_new`` or ``_test`` are the
test split. Lightning Pose's camera views of one session count as one patient.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.media import frames as frame_files
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index, Point, Source
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.folders import require_folder
from medvid_standard.datasets.manifest_parts.case_table import read_cases
from medvid_standard.datasets.manifest_parts.deeplabcut_table import IMAGE_FOLDER
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.manifest_parts.points import PointColumn, drop_points_outside, find_points

_LAYOUT = f"images in {IMAGE_FOLDER}, and their points in CollectedData*.csv, as DeepLabCut saves them"
_UNREAD_FILES = {
    f"{IMAGE_FOLDER}/*": "no table gives them points",
    "*_labeled/*": "",
    "videos/*": "only images have points",
}
NUM_PSEUDO_PATIENTS = 10
"""The number of blocks into which a single recording is divided, so that it can be split at all."""
SINGLE_RECORDING_WARNING = (
    "All images lie in one recording's folder, so blocks of consecutive images stand in for patients: the test score "
    "holds for this recording, and says nothing about other subjects. For that, label several videos."
)


class _LabelledFolders(NamedTuple):
    """The labels of a project, by the name of each folder of images.

    Attributes:
        points: folder → image → its keypoints.
        recordings: folder → its recording, which several camera views may share.
        test_folders: the folders that a test table labels.
    """

    points: dict[str, dict[Path, tuple[Point, ...]]]
    recordings: dict[str, str]
    test_folders: set[str]


def can_read(root: Path) -> bool:
    """Return whether this is a project with labels, and without a manifest."""
    return root.is_dir() and bool(_list_tables(root)) and not find_manifests(root)


def _list_tables(root: Path) -> list[Path]:
    """List Lightning Pose's tables, or else DeepLabCut's. An HDF5 file stands for the CSV file that belongs to it."""
    files = list(root.glob("CollectedData*.csv")) or root.glob(f"{IMAGE_FOLDER}/*/CollectedData*")
    return sorted({file.with_suffix(".csv") for file in files if file.suffix in (".csv", ".h5")})


def index(root: Path | None, config: object) -> Index:
    """List a case for each folder of images.

    Raises:
        DataError: if a table or an image is missing, or they do not match.
    """
    root = require_folder(root, _LAYOUT).absolute()
    point_column = _read_tables(root)
    points_by_folder, recording_by_folder, test_folders = _group_by_folder(point_column, root)

    is_single_recording = len(set(recording_by_folder.values())) == 1
    num_blocks = NUM_PSEUDO_PATIENTS if is_single_recording else 1
    splits = {folder: "test" if folder in test_folders else "train" for folder in points_by_folder}
    has_fixed_split = len(set(splits.values())) > 1 and not is_single_recording
    notes: list[Note] = [SINGLE_RECORDING_WARNING] if is_single_recording else []
    notes += dict.fromkeys(note for table in point_column.file_by_row.values() for note in table.notes)
    row_by_folder = read_cases(root, list(points_by_folder), notes)  # an optional cases.csv may name the patients

    cases = []
    for folder, points_by_image in points_by_folder.items():
        patient = row_by_folder.get(folder, {}).get("group_id") or recording_by_folder[folder]
        split = splits[folder] if has_fixed_split else None
        folder_cases = build_image_cases(folder, patient, points_by_image, num_blocks)
        cases += [replace(case, split=split) for case in folder_cases]
    return Index(cases=tuple(cases), outputs=(point_column.output,), notes=tuple(notes), left_out=_UNREAD_FILES)


def _read_tables(root: Path) -> PointColumn:
    """Read all tables of the project. Raises `DataError` if one is missing, or they do not give images points.

    They are read like a manifest whose column ``points`` names one table in each row. So in the result, ``file_by_row``
    holds the tables and ``points_by_row`` their points, both by the number of the table.
    """
    table_paths = _list_tables(root)
    if missing := [table for table in table_paths if not table.is_file()]:
        raise DataError(f"{missing[0]} is missing, and .h5 files are not read. Save its labels again in DeepLabCut.")
    manifest_rows = [(number, {"points": str(table)}) for number, table in enumerate(table_paths)]
    point_column = find_points(manifest_rows, (), root)
    tables = [] if point_column is None else list(point_column.file_by_row.values())
    has_points_without_images = any(table.coordinates and not table.image_by_row for table in tables)
    if point_column is None or has_points_without_images:
        raise DataError(f"The tables of {root} give no points, or name no images. Expected: {_LAYOUT}.")
    return point_column


def _group_by_folder(point_column: PointColumn, root: Path) -> _LabelledFolders:
    """Group the rows of all tables by folder. Raises `DataError` if an image is missing or has conflicting points."""
    folders = _LabelledFolders(points={}, recordings={}, test_folders=set())
    for table_number, table in point_column.file_by_row.items():
        # Lightning Pose names a table like CollectedData_left_new.csv: the camera, and then a mark of the test split.
        suffix = table.path.stem.removeprefix("CollectedData") if table.path.parent == root else ""
        camera = suffix.removesuffix("_new").removesuffix("_test")
        is_test_table = camera != suffix
        for row, points in point_column.points_by_row[table_number].items():
            image = table.image_by_row[row]
            folder = image.parent.name
            location = f"{table.path}, row {row}"
            if not image.is_file():
                raise DataError(f"{location}: there is no image {image}. Copy the project with its images.")
            points_by_image = folders.points.setdefault(folder, {})
            first_points = points_by_image.setdefault(image, points)
            if first_points != points:
                raise DataError(f"{location}: another row or table gives {image.name} other points. Keep only one.")
            folders.recordings[folder] = folder.removesuffix(camera)  # session1_left → session1
            if is_test_table:
                folders.test_folders.add(folder)
    return folders


def build_image_cases(name: str, patient: str, points: Mapping[Path, tuple[Point, ...]], num_blocks: int) -> list[Case]:
    """Divide labelled images into consecutive blocks that count as patients, with one case per image size in each."""
    clips: dict[tuple[int, tuple[int, int]], list[Path]] = {}  # (block, image size) → images
    for position, image in enumerate(sorted(points, key=lambda path: natural_key(path.name))):
        block = position * num_blocks // len(points)
        clips.setdefault((block, frame_files.size(str(image))), []).append(image)
    cases = []
    for number, ((block, size), images) in enumerate(clips.items(), 1):
        notes: list[Note] = []
        keypoints = {frame: points[image] for frame, image in enumerate(images)}
        keypoints = drop_points_outside(keypoints, size, f"The images from {images[0]} on", notes)
        case_id = f"{name}/{number:02}" if len(clips) > 1 else name
        group_id = f"{patient}/{block + 1:02}" if num_blocks > 1 else patient
        video = Source(reader="frames", paths=tuple(map(str, images)))
        case = Case(case_id=case_id, group_id=group_id, frames=len(images), streams={"video": video})
        cases.append(replace(case, points={"points": keypoints}, notes=tuple(notes)))
    return cases
