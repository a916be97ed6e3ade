"""The labels of the studies in MIMIC-IV-ECHO, taken from their reports.

A report consists of named *fields*, each with a number or a text as its result. Two tables hold the reports::

    STUDIES        study_id, measurement_id                           links a study to its report
    MEASUREMENTS   measurement_id, test_type, measurement, result     a row per field: 17, tte, lvef, 55

The numeric fields in ``dataset.targets`` become regression outputs, and the text field in ``dataset.label`` classes.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_clinic.collect.mimic_tables import FIELDS, MEASUREMENTS, STUDIES, get_measurement, iterate_rows
from medvid_core.data.cases import Target
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.specs import OutputSpec
from medvid_standard.tables import UNKNOWN, open_table, strip_decimal_zeros

Reports = Mapping[str, Mapping[str, str]]
"""Study → field → result, for the fields that were filled in."""


@dataclass(frozen=True)
class StudyLabels:
    """The labels of all studies.

    Attributes:
        outputs: the class output, if there is one, and then the regression outputs.
        targets_by_study: study → name of an output → its target; only for studies with at least one.
        reports: the reports that the labels come from.
        notes: messages for the user about the origin of the labels.
    """

    outputs: tuple[OutputSpec, ...]
    targets_by_study: dict[str, dict[str, Target]]
    reports: Reports
    notes: list[str]


@dataclass(frozen=True)
class _OutputLabels:
    """One output, with the target of each study that has one, and a note on their origin."""

    output: OutputSpec
    target_by_study: Mapping[str, Target]
    note: str


def read_study_labels(
    root: Path, *, targets: Sequence[str], label: str, grades: str, ordinal: bool, test_types: Collection[str]
) -> StudyLabels:
    """Read the labels. The keyword arguments are the settings ``dataset.…`` of the same names.

    Raises:
        DataError: a table or a field is missing, or an output has no labels.
    """
    default_targets = () if label else ("ejection_fraction",)
    target_names = tuple(dict.fromkeys(targets)) or default_targets
    reports, notes = _read_reports(root, test_types, required_fields=(*target_names, label))
    numeric_labels = [_build_numeric_labels(reports, name) for name in target_names]
    class_labels = [_build_class_labels(reports, label, grades, ordinal)] if label else []

    targets_by_study: dict[str, dict[str, Target]] = defaultdict(dict)
    for labels in (*numeric_labels, *class_labels):
        notes.append(labels.note)
        for study, target in labels.target_by_study.items():
            targets_by_study[study][labels.output.name] = target

    outputs = tuple(labels.output for labels in (*class_labels, *numeric_labels))
    labelled_names = {name for study_targets in targets_by_study.values() for name in study_targets}
    for output in outputs:
        if output.name not in labelled_names:
            raise DataError(
                f"No study in {root} has a {output.name}. {' '.join(notes)} For text fields, use dataset.label."
            )
    return StudyLabels(outputs, targets_by_study, reports, notes)


def _read_reports(
    root: Path, test_types: Collection[str], required_fields: Collection[str]
) -> tuple[Reports, list[str]]:
    """Return the reports of the chosen kinds of examination, and a note on the other studies."""
    report_id_by_study = {
        strip_decimal_zeros(study): strip_decimal_zeros(report_id)
        for study, report_id in iterate_rows(root, STUDIES, "study_id", "measurement_id")
    }
    report_ids = [report_id for report_id in report_id_by_study.values() if report_id not in UNKNOWN]
    measurements = _read_measurements(root, report_ids)
    _require_fields(required_fields, measurements.field_names)

    chosen_types = {kind.lower() for kind in test_types}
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
    notes = [f"Some studies are excluded: {format_counts(exclusion_counts)}."] if exclusion_counts else []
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


def _build_numeric_labels(reports: Reports, name: str) -> _OutputLabels:
    """Return a measurement as a regression output. The note counts the fields that it came from."""
    value_by_study = {}
    origin_counts = Counter[str]()
    for study, report in reports.items():
        value, origin = get_measurement(report, name)
        origin_counts[origin] += 1
        if value is not None:
            value_by_study[study] = value
    note = f"The studies have their {name} from these sources: {format_counts(origin_counts)}."
    return _OutputLabels(OutputSpec(name=name, task="regression", classes=(name,)), value_by_study, note)


def _build_class_labels(reports: Reports, field: str, grades_table: str, is_ordinal: bool) -> _OutputLabels:
    """Return a text field as an output whose targets are class indices. Without ``grades_table``, a text is a class."""
    text_by_study = {study: report[field] for study, report in reports.items() if field in report}
    texts = sorted(set(text_by_study.values()))
    note = (
        f"The field {field} is filled in for {len(text_by_study)} of {len(reports)} reports; an empty field is "
        "unknown, not normal, so negatives are selected."
    )
    if grades_table:
        class_by_text, grade_notes = _read_grades(grades_table, texts)
        note = " ".join([note, *grade_notes])
    else:
        class_by_text = {text: text for text in texts}

    classes = tuple(dict.fromkeys(name for name in class_by_text.values() if name))
    if len(classes) < 2:
        raise DataError(f"There must be two classes or more, not {list(classes)}. {note} Choose another dataset.label.")
    output = OutputSpec(name="label", task="ordinal" if is_ordinal else "classification", classes=classes)
    class_by_study = {study: class_by_text[text] for study, text in text_by_study.items()}
    class_index_by_study = {study: classes.index(name) for study, name in class_by_study.items() if name}
    return _OutputLabels(output, class_index_by_study, note)


def _read_grades(table: str, texts: Collection[str]) -> tuple[dict[str, str], list[str]]:
    """Return the class of each text in the user's table, and notes. An empty class excludes the text.

    Raises:
        DataError: one of the reports' ``texts`` has no row.
    """
    grades = open_table(Path(table), ("result", "label"))
    class_names = grades.column("label").classes()
    class_by_text = {row["result"]: class_names.get(row["label"], "") for _, row in grades.rows}
    if unknown := [text for text in texts if text not in class_by_text]:
        raise DataError(f"{table} lacks {unknown}. Add a row for each; an empty label leaves it out.")
    mapping = ", ".join(f"{text} → {label or 'excluded'}" for text, label in class_by_text.items())
    return class_by_text, [*map(str, grades.notes), f"Its texts are mapped to classes as follows: {mapping}."]


def format_counts(counts: Counter[str]) -> str:
    """Return a list such as ``12 from lvef, 3 not filled in``, the commonest first."""
    return ", ".join(f"{count} {description}" for description, count in counts.most_common()) or "none"
