"""EchoNet-Pediatric: the ejection fraction of children, in two views.

``A4C/`` and ``PSAX/`` each hold ``Videos/`` and ``FileList.csv`` (FileName, EF in percent, Sex, Age, Weight, Height,
and Split, a fold from 0 to 9). A file is named ``patient-study-clip.avi``. The tracings are not read.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.faults import collect_data_errors
from medvid.settings.parsing import quote_setting
from medvid_clinic.datasets.reading import find_videos, open_cases
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.remarks import Note
from medvid_standard.datasets import EJECTION_FRACTION, SPLITS, Listing, Media, read_number, read_table, require_folder

LAYOUT = "A4C/ and PSAX/, each with FileList.csv and Videos/, as EchoNet-Pediatric is published"
VIEWS = ("A4C", "PSAX")
FOLDS = range(10)


@dataclass(frozen=True, kw_only=True)
class PediatricConfig:
    """Which videos are read, and how they are divided. The default folds are CardioBench's.

    Attributes:
        views: ``A4C``, ``PSAX`` or both.
        test_fold: the fold to test on, 0 to 9.
        val_fold: the fold to validate on; the other eight are trained on.
    """

    views: tuple[str, ...] = VIEWS
    test_fold: int = 0
    val_fold: int = 1

    def __post_init__(self) -> None:
        if not self.views or not set(self.views) <= set(VIEWS):
            raise ConfigError(f"dataset.views={list(self.views)} cannot be used: name A4C, PSAX or both.")
        if len({self.test_fold, self.val_fold} & set(FOLDS)) != 2:
            raise ConfigError("dataset.test_fold and dataset.val_fold must be two different folds from 0 to 9.")


def can_read(root: Path) -> bool:
    """Whether the folder of a view has a list of files."""
    return any((root / view / "FileList.csv").is_file() for view in VIEWS)


def index(root: Path | None, config: PediatricConfig) -> Index:
    """List the cases, ``<view>/<file name>``; the header of every video is opened.

    Both views of an examination are one study. If the folds put a child into several splits, it stays in the last of
    train, val and test, and its other videos are excluded. The test split is therefore always the published one.
    Metadata: ``sex``, ``age``, ``weight``, ``height``.

    Raises:
        DataError: the folder or a table is missing or wrong, or no video is usable.
    """
    root = require_folder(root, LAYOUT)
    available_views = [view for view in VIEWS if (root / view / "FileList.csv").is_file()]
    _require_views(root, config.views, available_views)
    other_views = [view for view in available_views if view not in config.views]
    listing = Listing(root, LAYOUT, unread_files={f"{view}/*": "" for view in other_views})  # "": needs no message

    # The tables of all views are read, so that a child's split does not depend on the views that are selected.
    listed_cases = [case for view in available_views for case in _read_file_list(root / view, config, listing.notes)]
    split_by_patient = _choose_patient_splits(listed_cases)
    selected_cases = {case.case_id: case for case in listed_cases if case.view in config.views}
    listing.excluded = {
        name: f"the same child is in the {split_by_patient[case.group_id]} fold"
        for name, case in selected_cases.items()
        if case.split != split_by_patient[case.group_id]
    }

    paths = {
        f"{view}/{name}": path for view in available_views for name, path in find_videos(root / view / "Videos").items()
    }
    names = [name for name in selected_cases if name not in listing.excluded]
    cases = open_cases(names, lambda name: _attach_video(selected_cases[name], paths.get(name)), listing)
    return listing.make_index(cases, (EJECTION_FRACTION,))


def _require_views(root: Path, views: Sequence[str], available_views: list[str]) -> None:
    """Raise a DataError if one of the views has no table."""
    missing = [view for view in views if view not in available_views]
    if not missing:
        return
    problem = f"{root / missing[0] / 'FileList.csv'} does not exist."
    if not available_views:
        raise DataError(f"{problem} Expected: {LAYOUT}.")
    raise DataError(f"{problem} Add it, or set {quote_setting('dataset.views', available_views[:1])}.")


def _choose_patient_splits(cases: Sequence[Case]) -> dict[str, str]:
    """Return the split of each child. If a child's videos are in several, test wins over val, and val over train."""
    split_by_patient: dict[str, str] = {}
    for split in SPLITS:  # train, val, test
        split_by_patient |= {case.group_id: split for case in cases if case.split == split}
    return split_by_patient


def _attach_video(listed: Case, path: Path | None) -> Case:
    """Return a case from the table with its video, whose header gives the number of frames and their rate."""
    if path is None:
        raise DataError("FileList.csv names it, but there is no such video in the folder Videos")
    media = Media("video", (path,))
    return media.read_header().case(
        streams={"video": media.source()},
        case_id=listed.case_id,
        group_id=listed.group_id,
        study_id=listed.study_id,
        split=listed.split,
        view=listed.view,
        targets=listed.targets,
        metadata=listed.metadata,
    )


def _read_file_list(folder: Path, config: PediatricConfig, notes: list[Note]) -> list[Case]:
    """Return the cases that the table of a view lists, still without their videos."""
    table = folder / "FileList.csv"
    cases = []
    with collect_data_errors() as checked:
        for number, row in read_table(table, ("filename", "ef", "split"), notes=notes):
            location = f"{table}, row {number}"
            name = row["filename"].removesuffix(".avi")
            with checked():
                fold = read_number(row, "split", location)
                ef = read_number(row, "ef", location)
                if fold is None or fold not in FOLDS:
                    raise DataError(f"{location}: the split {row['split']!r} is not a fold from 0 to 9.")
                if name.count("-") != 2:
                    raise DataError(f"{location}: {name!r} is not patient-study-clip. Keep the published file names.")
                case = Case(
                    case_id=f"{folder.name}/{name}",
                    group_id=name.partition("-")[0],
                    study_id=name.rpartition("-")[0],
                    frames=0,
                    streams={},
                    split={config.test_fold: "test", config.val_fold: "val"}.get(int(fold), "train"),
                    view=folder.name,
                    targets={} if ef is None else {EJECTION_FRACTION.name: ef},
                    metadata={key: row[key] for key in ("sex", "age", "weight", "height") if row.get(key)},
                )
                cases.append(case)
    return cases
