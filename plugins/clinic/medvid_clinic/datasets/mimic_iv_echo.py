"""MIMIC-IV-ECHO 1.0: the B-mode cines of each study, labelled by its report.

`index` joins three tables of the data set, and then checks the DICOM files as ``data collect`` does::

    RECORDS        subject_id, study_id, dicom_filepath               a row per file
    STUDIES        study_id, measurement_id                           links a study to its report
    MEASUREMENTS   measurement_id, test_type, measurement, result     a row per field of a report

Reports are joined by ``measurement_id`` alone: the report nearest in date may be of another examination. Cases keep the
data set's own ids, so that results can be joined with the rest of MIMIC-IV.

The ejection fraction is the biplane value at rest, or else the next usable field in ``mimic_tables.FIELDS``.
Implausible numbers are excluded, and a wall thickness above 3 is taken to be in mm.
"""

import hashlib
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from medvid.measuring.vocabulary import find_term
from medvid_clinic.collect.mimic_tables import (
    FIELDS,
    MEASUREMENTS,
    RECORDS,
    STUDIES,
    find_table,
    get_measurement,
    iterate_rows,
)
from medvid_core.config.settings import check_setting
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import make_index, read_table, require_folder
from medvid_standard.tables import UNKNOWN, open_table, strip_decimal_zeros

if TYPE_CHECKING:
    from medvid_clinic.collect.studies import ExportFile

LAYOUT = f"{RECORDS}.csv, {STUDIES}.csv, {MEASUREMENTS}.csv.gz and B-mode cines below files/"

Reports = Mapping[str, Mapping[str, str]]
"""Study → field → result, for the fields that were filled in."""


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
    default_targets = () if config.label else ("ejection_fraction",)
    target_names = tuple(dict.fromkeys(config.targets)) or default_targets
    reports, notes = _read_reports(root, config, (*target_names, config.label))
    targets_by_study: dict[str, dict[str, Target]] = defaultdict(dict)
    outputs = [OutputSpec(name=name, task="regression", classes=(name,)) for name in target_names]
    for name in target_names:
        measurements = {study: get_measurement(report, name) for study, report in reports.items()}
        origin_counts = Counter(origin for _, origin in measurements.values())
        notes.append(f"The studies have their {name} from these sources: {_format_counts(origin_counts)}.")
        for study, (value, _) in measurements.items():
            if value is not None:
                targets_by_study[study][name] = value
    if config.label:
        output, labels, note = _build_class_labels(reports, config)
        outputs.insert(0, output)
        notes.append(note)
        for study, label in labels.items():
            targets_by_study[study][output.name] = label
    labelled_names = {name for study_targets in targets_by_study.values() for name in study_targets}
    if empty_outputs := [spec.name for spec in outputs if spec.name not in labelled_names]:
        raise DataError(
            f"No study in {root} has a {empty_outputs[0]}. {' '.join(notes)} For text fields, use dataset.label."
        )
    cine_index = _index_cines(root, config, targets_by_study)
    cases = tuple(_add_labels(case, targets_by_study, reports) for case in cine_index.cases)
    all_notes = (*make_remarks("note", notes), *cine_index.notes)
    return replace(cine_index, cases=cases, outputs=tuple(outputs), notes=all_notes)


def _add_labels(case: Case, targets_by_study: Mapping[str, dict[str, Target]], reports: Reports) -> Case:
    """Return a cine with the targets of its study, and with the image quality that the report states."""
    quality = reports[case.study_id].get("technical_quality", "")
    return replace(case, targets=targets_by_study[case.study_id], metadata={**case.metadata, "quality": quality})


def unlabelled(root: Path | None, config: MimicConfig) -> Index:
    """List the cines of all studies; only the list of records is needed.

    Raises:
        DataError: that list is missing, or no cine is usable.
    """
    return _index_cines(require_folder(root, LAYOUT), config, None)


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {description}" for description, count in counts.most_common()) or "none"


def _read_reports(root: Path, config: MimicConfig, required_fields: Collection[str]) -> tuple[Reports, list[str]]:
    """Return the reports of the chosen kinds of examination, and a note on the other studies."""
    report_id_by_study = {
        strip_decimal_zeros(study): strip_decimal_zeros(report_id)
        for study, report_id in iterate_rows(root, STUDIES, "study_id", "measurement_id")
    }
    report_ids = [report_id for report_id in report_id_by_study.values() if report_id not in UNKNOWN]
    measurements = _read_measurements(root, report_ids)
    _require_fields(required_fields, measurements.field_names)

    chosen_types = {kind.lower() for kind in config.test_types}
    reports = {}
    exclusion_counts = Counter[str]()
    for study, report_id in report_id_by_study.items():
        test_type = measurements.test_type_by_report.get(report_id)
        if test_type is None:
            exclusion_counts["without a report"] += 1
        elif test_type not in chosen_types:
            exclusion_counts[f"of type {test_type} (see dataset.test_types)"] += 1
        else:
            reports[study] = measurements.results_by_report[report_id]
    notes = [f"Some studies are excluded: {_format_counts(exclusion_counts)}."] if exclusion_counts else []
    return reports, notes


@dataclass(frozen=True)
class _Measurements:
    """The table of measurements, grouped by report.

    Attributes:
        results_by_report: report id → field → result, for the fields that were filled in.
        test_type_by_report: report id → the kind of examination, in lower case.
        field_names: all fields that occur in these reports.
    """

    results_by_report: dict[str, dict[str, str]]
    test_type_by_report: dict[str, str]
    field_names: set[str]


def _read_measurements(root: Path, report_ids: Collection[str]) -> _Measurements:
    """Read the rows of some reports from the table of measurements."""
    results_by_report: dict[str, dict[str, str]] = {report_id: {} for report_id in report_ids}
    test_type_by_report = {}
    field_names = set()
    columns = ("measurement_id", "test_type", "measurement", "result")
    for report_id, test_type, field, result in iterate_rows(root, MEASUREMENTS, *columns):
        report_id = report_id.removesuffix(".0")
        if report_id in results_by_report:
            test_type_by_report[report_id] = test_type.lower()
            field_names.add(field)
            if result.strip() not in UNKNOWN:
                results_by_report[report_id][field] = result.strip()
    return _Measurements(results_by_report, test_type_by_report, field_names)


def _require_fields(requested_fields: Collection[str], report_fields: Collection[str]) -> None:
    """Raise a DataError if a requested name is neither a field of the reports nor one of `FIELDS`."""
    fields = {"", *FIELDS, *report_fields}  # `dataset.label` is empty when it is not used
    if unknown := [name for name in requested_fields if name not in fields]:
        available = join_truncated(sorted(fields - {""}), 30)
        raise DataError(
            f"No report has a field {unknown[0]!r}.{did_you_mean(unknown[0], fields)} There are: {available}."
        )


def _build_class_labels(reports: Reports, config: MimicConfig) -> tuple[OutputSpec, dict[str, int], str]:
    """Return the output spec for a text field, the class index of each study, and a note that lists the grades."""
    text_by_study = {study: report[config.label] for study, report in reports.items() if config.label in report}
    class_by_text = {text: text for text in sorted(text_by_study.values())}
    note = (
        f"The field {config.label} is filled in for {len(text_by_study)} of {len(reports)} reports; an empty field is "
        "unknown, not normal, so negatives are selected."
    )
    if config.grades:
        grades = open_table(Path(config.grades), ("result", "label"))
        class_names = grades.column("label").classes()
        class_by_text = {row["result"]: class_names.get(row["label"], "") for _, row in grades.rows}
        note = " ".join([note, *map(str, grades.notes)])
        if unknown := sorted({*text_by_study.values()} - {*class_by_text}):
            raise DataError(f"{config.grades} lacks {unknown}. Add a row for each; an empty label leaves it out.")
        mapping = ", ".join(f"{text} → {label or 'excluded'}" for text, label in class_by_text.items())
        note += f" Its texts are mapped to classes as follows: {mapping}."
    classes = tuple(dict.fromkeys(filter(None, class_by_text.values())))
    if len(classes) < 2:
        raise DataError(f"There must be two classes or more, not {list(classes)}. {note} Choose another dataset.label.")
    output = OutputSpec(name="label", task="ordinal" if config.ordinal else "classification", classes=classes)
    class_by_study = {study: class_by_text[text] for study, text in text_by_study.items()}
    class_index_by_study = {study: classes.index(name) for study, name in class_by_study.items() if name}
    return output, class_index_by_study, note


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


def _index_cines(root: Path, config: MimicConfig, studies: Collection[str] | None) -> Index:
    """List the usable cines of some studies, or of all, without labels."""
    from medvid.system.progress import Progress
    from medvid_clinic.collect.scan import scan
    from medvid_clinic.collect.studies import select_files
    from medvid_clinic.collect.tables import compute_visit_days

    all_files = _read_file_list(root)
    selected_files = {
        name: (subject, study) for name, (subject, study) in all_files.items() if studies is None or study in studies
    }
    notes: list[Note] = []
    views = _read_views(config.views, selected_files, notes) if config.views else {}
    with Progress(enabled=os.environ.get("RANK", "0") == "0") as progress:
        records = scan(root, sorted(selected_files), progress)
    for name, record in records.items():  # the ids in the tables override those in the headers
        record.patient, record.study = selected_files[name]
    files = select_files(records, config.include)
    used = [file for file in files if not file.exclusion_reason]
    days = compute_visit_days(used)
    cases = [_build_case(file, root, config, views, days) for file in used]
    skipped = {_get_stem(file.name): file.exclusion_reason for file in files if file.record.kind == "damaged"}
    exclusion_counts = Counter(
        f"({file.exclusion_reason})" for file in files if file.exclusion_reason and file.record.kind != "damaged"
    )
    note = f"Some files are excluded: {_format_counts(exclusion_counts)}."
    if not cases and not skipped:
        raise DataError(f"No usable cine in {root}. {note} Download more of files/.")
    # The selected files get an empty reason, since the note above counts their reasons.
    reason_by_file = dict.fromkeys(all_files, "their studies have no label") | dict.fromkeys(selected_files, "")
    cine_index = make_index(cases, (), skipped, root, LAYOUT, left_out=reason_by_file)
    if exclusion_counts:
        notes.append(Remark("note", note))
    return replace(cine_index, notes=tuple(notes))


def _read_file_list(root: Path) -> dict[str, tuple[str, str]]:
    """Return the patient and the study of each file in the list of records, by its path relative to ``root``."""
    folder = "files/" if (root / "files").is_dir() else ""
    return {
        folder + path.lstrip("/").removeprefix("files/"): (strip_decimal_zeros(subject), strip_decimal_zeros(study))
        for subject, study, path in iterate_rows(root, RECORDS, "subject_id", "study_id", "dicom_filepath")
    }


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
