"""MIMIC-IV-ECHO 1.0: the B-mode cines of each study, labelled by its report.

`index` takes the labels from the reports (``mimic_labels.py``), and checks the DICOM files as ``data collect`` does.
The files are those in the *list of records*, ``echo-record-list.csv``: subject_id, study_id and dicom_filepath.

Reports are joined by ``measurement_id`` alone: the report nearest in date may be of another examination. Cases keep the
data set's own ids, so that results can be joined with the rest of MIMIC-IV.

The ejection fraction is the biplane value at rest, or else the next usable field in ``mimic_tables.FIELDS``.
Implausible numbers are excluded, and a wall thickness above 3 is taken to be in mm.
"""

import hashlib
import os
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from medvid.measuring.vocabulary import find_term
from medvid_clinic.collect.mimic_tables import (
    MEASUREMENTS,
    RECORDS,
    STUDIES,
    find_table,
    iterate_rows,
)
from medvid_clinic.datasets.mimic_labels import StudyLabels, format_counts, read_study_labels
from medvid_core.config.settings import check_setting
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import ConfigError, DataError
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_standard.datasets import make_index, read_table, require_folder
from medvid_standard.tables import strip_decimal_zeros

if TYPE_CHECKING:
    from medvid_clinic.collect.export_file import ExportFile

LAYOUT = f"{RECORDS}.csv, {STUDIES}.csv, {MEASUREMENTS}.csv.gz and B-mode cines below files/"


@dataclass(frozen=True, kw_only=True)
class MimicConfig:
    """What is predicted, and from which cines.

    Attributes:
        targets: numbers to predict: ``ejection_fraction``, ``edv``, ``esv``, ``lvidd``, ``lvids``, ``ivsd``, ``lvpwd``,
            ``la_volume``, or any field of the reports. Default: ``ejection_fraction``, unless ``label`` is set.
        label: a text field of the reports to predict, such as ``mitral_regurg``.
        grades: a CSV file with the columns ``result`` and ``label``, which maps each wording of that field to a class.
            A wording with an empty ``label`` is excluded. Default: every wording is a class.
        ordinal: the classes are grades, which rise in the order in which the file ``grades`` lists them.
        test_types: the kinds of examination whose reports are used.
        include: cines to use besides B-mode at rest, as for ``data collect``: ``colour``, ``short``.
        views: a CSV file with the columns file and view, such as a view classifier's predictions.
        fixed_split: split patients by a hash of ``subject_id``, so that every user gets the same split; false: use the
            settings ``split.…``.
    """

    targets: tuple[str, ...] = ()
    label: str = ""
    grades: str = ""
    ordinal: bool = False
    test_types: tuple[str, ...] = ("tte",)
    include: tuple[str, ...] = ()
    views: str = ""
    fixed_split: bool = True

    def __post_init__(self) -> None:
        check_setting({*self.include} <= {"colour", "short"}, "dataset.include", self.include, "colour, short or both")
        if self.ordinal and not self.grades:
            raise ConfigError("dataset.ordinal needs the order of the grades. Give it with dataset.grades=TABLE.")
        if self.grades and not self.label:
            raise ConfigError("dataset.grades describes a field of the reports. Name it with dataset.label=FIELD.")


def can_read(root: Path) -> bool:
    """Whether the folder holds the list of records."""
    return find_table(root, RECORDS) is not None


def assign_split(subject: str) -> str:
    """Return a patient's split by EchoAlign's rule: the first 64 bits of SHA-256 of the id, scaled to [0, 1)."""
    fraction = int(hashlib.sha256(subject.encode()).hexdigest()[:16], 16) / 2**64
    if fraction < 0.2:
        return "test"
    return "val" if fraction < 0.3 else "train"


def index(root: Path | None, config: MimicConfig) -> Index:
    """List the cines of all studies with a label. Files are read once, and cached as by ``data collect``.

    Raises:
        DataError: a table, a column or a field is missing, or no study has a label and a usable cine.
    """
    root = require_folder(root, LAYOUT)
    labels = read_study_labels(
        root,
        targets=config.targets,
        label=config.label,
        grades=config.grades,
        ordinal=config.ordinal,
        test_types=config.test_types,
    )
    cine_index = _index_cines(root, config, studies=labels.targets_by_study)
    cases = tuple(_add_labels(case, labels) for case in cine_index.cases)
    notes = (*make_remarks("note", labels.notes), *cine_index.notes)
    return replace(cine_index, cases=cases, outputs=labels.outputs, notes=notes)


def _add_labels(case: Case, labels: StudyLabels) -> Case:
    """Return a cine with the targets of its study, and with the image quality that the report states."""
    quality = labels.reports[case.study_id].get("technical_quality", "")
    return replace(case, targets=labels.targets_by_study[case.study_id], metadata={**case.metadata, "quality": quality})


def unlabelled(root: Path | None, config: MimicConfig) -> Index:
    """List the cines of all studies; only the list of records is needed.

    Raises:
        DataError: that list is missing, or no cine is usable.
    """
    return _index_cines(require_folder(root, LAYOUT), config, studies=None)


def _index_cines(root: Path, config: MimicConfig, studies: Collection[str] | None) -> Index:
    """List the usable cines of some studies, or of all, without labels."""
    from medvid.system.progress import Progress
    from medvid_clinic.collect.scan import scan
    from medvid_clinic.collect.studies import select_files
    from medvid_clinic.collect.tables import compute_visit_days

    all_files = _read_file_list(root)
    selected_files = {name: ids for name, ids in all_files.items() if studies is None or ids.study in studies}
    view_notes: list[Note] = []
    views = _read_views(config.views, selected_files, view_notes) if config.views else {}

    is_main_process = os.environ.get("RANK", "0") == "0"
    with Progress(enabled=is_main_process) as progress:
        records = scan(root, sorted(selected_files), progress)
    for name, record in records.items():  # the ids in the tables override those in the headers
        record.patient = selected_files[name].subject
        record.study = selected_files[name].study
    files = select_files(records, config.include)

    used = [file for file in files if not file.exclusion_reason]
    days = compute_visit_days(used)
    cases = [_build_case(file, root, config, views, days) for file in used]
    # The reason is shown to the user. That of a selected file is empty, since `_build_index` reports on those.
    left_out = {name: "" if name in selected_files else "their studies have no label" for name in all_files}
    return _build_index(root, cases, files, left_out, view_notes)


def _build_index(
    root: Path, cases: list[Case], files: Collection[ExportFile], left_out: Mapping[str, str], notes: list[Note]
) -> Index:
    """Return the index of the cases. Damaged files are named one by one, and other excluded files counted by reason."""
    damaged = {_get_stem(file.name): file.exclusion_reason for file in files if file.record.kind == "damaged"}
    exclusion_counts = Counter(
        f"({file.exclusion_reason})" for file in files if file.exclusion_reason and file.record.kind != "damaged"
    )
    exclusion_note = f"Some files are excluded: {format_counts(exclusion_counts)}."
    if not cases and not damaged:
        raise DataError(f"No usable cine in {root}. {exclusion_note} Download more of files/.")
    if exclusion_counts:
        notes = [*notes, Remark("note", exclusion_note)]
    cine_index = make_index(cases, outputs=(), skipped=damaged, root=root, layout=LAYOUT, left_out=left_out)
    return replace(cine_index, notes=tuple(notes))


class _FileIds(NamedTuple):
    """The data set's ids of a file's patient and study."""

    subject: str
    study: str


def _read_file_list(root: Path) -> dict[str, _FileIds]:
    """Return the ids of each file in the list of records, by its path relative to ``root``."""
    folder = "files/" if (root / "files").is_dir() else ""
    ids_by_name = {}
    for subject, study, path in iterate_rows(root, RECORDS, "subject_id", "study_id", "dicom_filepath"):
        name = folder + path.lstrip("/").removeprefix("files/")
        ids_by_name[name] = _FileIds(strip_decimal_zeros(subject), strip_decimal_zeros(study))
    return ids_by_name


def _get_stem(path: str) -> str:
    return PurePosixPath(path.replace("\\", "/")).stem


def _read_views(table: str, files: Collection[str], notes: list[Note]) -> dict[str, str]:
    """Read a table of views, as file name without suffix → view."""
    views = {}
    for _, row in read_table(Path(table), ("file", "view"), notes=notes):
        view_term = find_term(row["view"], "view")
        views[_get_stem(row["file"])] = view_term.name if view_term else row["view"]
    if views.keys().isdisjoint(map(_get_stem, files)):
        raise DataError(f"No row of {table} names a file that is used. Write names such as 94106955_0001.dcm.")
    return views


def _build_case(
    file: ExportFile, root: Path, config: MimicConfig, view_by_stem: Mapping[str, str], day_by_study: Mapping[str, str]
) -> Case:
    """Return the case of one cine, without labels."""
    record = file.record
    stem = _get_stem(file.name)
    return Case(
        case_id=stem,
        group_id=record.patient,
        study_id=file.study,
        split=assign_split(record.patient) if config.fixed_split else None,
        streams={"video": Source(reader="dicom", paths=(str(root / file.name),))},
        frames=record.frames,
        fps=record.fps,
        spacing=record.spacing,
        regions=record.regions,
        modality="US",
        times_s=record.times_s,
        view=view_by_stem.get(stem, record.view),
        visit_time=day_by_study.get(file.study, ""),
        metadata=record.metadata,
    )
