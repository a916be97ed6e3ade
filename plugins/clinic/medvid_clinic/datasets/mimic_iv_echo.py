"""MIMIC-IV-ECHO 1.0: the B-mode cines of each study, labelled by its report.

Reports are joined by ``measurement_id`` alone: the report nearest in date may be of another examination. Cases keep the
data set's own ids, so that results can be joined with the rest of MIMIC-IV.

The ejection fraction is the biplane value at rest, or else the next usable field in ``mimic_tables.FIELDS``.
Implausible numbers are left out, and a wall thickness above 3 is taken to be in mm.
"""

import hashlib
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

from medvid.measuring.vocabulary import term
from medvid_clinic.collect.mimic_tables import FIELDS, MEASUREMENTS, RECORDS, STUDIES, find_table, number_of, rows_of
from medvid_core.config.settings import check_setting
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.errors import ConfigError, DataError, did_you_mean, few
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import make_index, read_table, require_folder
from medvid_standard.tables import UNKNOWN, open_table, strip_decimal_zeros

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
            A wording with an empty ``label`` is left out. Default: every wording is a class.
        ordinal: the classes are grades, which rise in the order in which the file ``grades`` lists them.
        test_types: the kinds of examination whose reports are used.
        include: cines to use besides B-mode at rest, as for ``data collect``: ``colour``, ``short``.
        views: a CSV file with the columns file and view, such as a view classifier's answers.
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


def split_of(subject: str) -> str:
    """Return a patient's part by EchoAlign's rule: the first 64 bits of SHA-256, below 0.2 test and below 0.3 val."""
    share = int(hashlib.sha256(subject.encode()).hexdigest()[:16], 16) / 2**64
    return "test" if share < 0.2 else "val" if share < 0.3 else "train"


def index(root: Path | None, config: MimicConfig) -> Index:
    """List the cines of all studies with a label. Files are read once, and cached as by ``data collect``.

    Raises:
        DataError: a table, a column or a field is missing, or no study has a label and a usable cine.
    """
    root = require_folder(root, LAYOUT)
    names = tuple(dict.fromkeys(config.targets)) or (() if config.label else ("ejection_fraction",))
    reports, notes = _reports(root, config, (*names, config.label))
    targets: dict[str, dict[str, Target]] = defaultdict(dict)
    outputs = [OutputSpec(name=name, task="regression", classes=(name,)) for name in names]
    for name in names:
        values = {study: number_of(report, name) for study, report in reports.items()}
        notes.append(f"{name} of studies: {_tally(Counter(source for _, source in values.values()))}")
        for study, (value, _) in values.items():
            if value is not None:
                targets[study][name] = value
    if config.label:
        output, labels, note = _classes(reports, config)
        outputs.insert(0, output)
        notes.append(note)
        for study, label in labels.items():
            targets[study][output.name] = label
    if lacking := [each.name for each in outputs if not any(each.name in known for known in targets.values())]:
        raise DataError(f"No study in {root} has a {lacking[0]}: {'; '.join(notes)}. For words, use dataset.label.")
    found = _cines(root, config, targets)
    cases = []
    for case in found.cases:
        quality = reports[case.study_id].get("technical_quality", "")
        cases.append(replace(case, targets=targets[case.study_id], metadata={**case.metadata, "quality": quality}))
    return replace(
        found, cases=tuple(cases), outputs=tuple(outputs), notes=(*make_remarks("note", notes), *found.notes)
    )


def unlabelled(root: Path | None, config: MimicConfig) -> Index:
    """List the cines of all studies; only the list of records is needed.

    Raises:
        DataError: that list is missing, or no cine is usable.
    """
    return _cines(require_folder(root, LAYOUT), config, None)


def _tally(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {what}" for what, count in counts.most_common()) or "none"


def _reports(root: Path, config: MimicConfig, wanted: Collection[str]) -> tuple[Reports, list[str]]:
    """Return the reports of the chosen kinds of examination, and a note on the other studies."""
    links = {
        strip_decimal_zeros(study): strip_decimal_zeros(link)
        for study, link in rows_of(root, STUDIES, "study_id", "measurement_id")
    }
    filled: dict[str, dict[str, str]] = {link: {} for link in links.values() if link not in UNKNOWN}
    kinds, fields = {}, {"", *FIELDS}
    columns = ("measurement_id", "test_type", "measurement", "result")
    for link, kind, field, result in rows_of(root, MEASUREMENTS, *columns):
        if (link := link.removesuffix(".0")) in filled:
            kinds[link] = kind.lower()
            fields.add(field)
            if result.strip() not in UNKNOWN:
                filled[link][field] = result.strip()
    if unknown := [name for name in wanted if name not in fields]:
        known = few(sorted(fields - {""}), 30)
        raise DataError(f"No report has a field {unknown[0]!r}.{did_you_mean(unknown[0], fields)} There are: {known}.")
    chosen = {kind.lower() for kind in config.test_types}
    reports = {study: filled[link] for study, link in links.items() if kinds.get(link) in chosen}
    others = Counter(
        f"of type {kinds[link]} (see dataset.test_types)" if link in kinds else "without a report"
        for study, link in links.items()
        if study not in reports
    )
    return reports, [f"studies left out: {_tally(others)}"] if others else []


def _classes(reports: Reports, config: MimicConfig) -> tuple[OutputSpec, dict[str, int], str]:
    """Return the output for a field of words, the class of each study, and a note that records the grades."""
    words = {study: report[config.label] for study, report in reports.items() if config.label in report}
    meaning = {word: word for word in sorted(words.values())}
    note = (
        f"{config.label} is filled in for {len(words)} of {len(reports)} reports; an empty field is unknown, not "
        "normal, so negatives are selected"
    )
    if config.grades:
        grades = open_table(Path(config.grades), ("result", "label"))
        meant = grades.column("label").classes()
        meaning = {row["result"]: meant.get(row["label"], "") for _, row in grades.rows}
        note = "; ".join([note, *map(str, grades.notes)])
        if unknown := sorted({*words.values()} - {*meaning}):
            raise DataError(f"{config.grades} lacks {unknown}. Add a row for each; an empty label leaves it out.")
        note += "; " + ", ".join(f"{word} → {label or 'left out'}" for word, label in meaning.items())
    classes = tuple(dict.fromkeys(filter(None, meaning.values())))
    if len(classes) < 2:
        raise DataError(
            f"There must be two classes or more, not {list(classes)}: {note}. Choose another dataset.label."
        )
    output = OutputSpec(name="label", task="ordinal" if config.ordinal else "classification", classes=classes)
    return output, {study: classes.index(meaning[word]) for study, word in words.items() if meaning[word]}, note


def _stem(path: str) -> str:
    return PurePosixPath(path.replace("\\", "/")).stem


def _views(table: str, files: Collection[str], notes: list[Note]) -> dict[str, str]:
    """Name of a file without its ending → its view."""
    views = {}
    for _, row in read_table(Path(table), ("file", "view"), notes=notes):
        known = term(row["view"], "view")
        views[_stem(row["file"])] = known.name if known else row["view"]
    if views.keys().isdisjoint(map(_stem, files)):
        raise DataError(f"No row of {table} names a file that is used. Write names such as 94106955_0001.dcm.")
    return views


def _cines(root: Path, config: MimicConfig, studies: Collection[str] | None) -> Index:
    """List the usable cines of some studies, or of all, without labels."""
    from medvid.system.progress import Progress
    from medvid_clinic.collect.scan import scan
    from medvid_clinic.collect.studies import judge
    from medvid_clinic.collect.tables import visit_days

    folder = "files/" if (root / "files").is_dir() else ""
    listed = {
        folder + path.lstrip("/").removeprefix("files/"): (strip_decimal_zeros(subject), strip_decimal_zeros(study))
        for subject, study, path in rows_of(root, RECORDS, "subject_id", "study_id", "dicom_filepath")
    }
    owners = {name: owner for name, owner in listed.items() if studies is None or owner[1] in studies}
    notes: list[Note] = []
    views = _views(config.views, owners, notes) if config.views else {}
    with Progress(enabled=os.environ.get("RANK", "0") == "0") as progress:
        records = scan(root, sorted(owners), progress)
    for name, record in records.items():  # the tables know best
        record.patient, record.study = owners[name]
    files = judge(records, config.include)
    used = [file for file in files if not file.reason]
    days = visit_days(used)
    cases = [
        Case(
            case_id=_stem(file.name),
            group_id=file.record.patient,
            study_id=file.study,
            split=split_of(file.record.patient) if config.fixed_split else None,
            streams={"video": Source(reader="dicom", paths=(str(root / file.name),))},
            frames=file.record.frames,
            fps=file.record.fps,
            spacing=file.record.spacing,
            regions=file.record.regions,
            modality="US",
            times_s=file.record.times_s,
            view=views.get(_stem(file.name), file.record.view),
            visit_time=days.get(file.study, ""),
            metadata=file.record.metadata,
        )
        for file in used
    ]
    skipped = {_stem(file.name): file.reason for file in files if file.record.kind == "damaged"}
    others = Counter(f"({file.reason})" for file in files if file.reason and file.record.kind != "damaged")
    note = f"files left out: {_tally(others)}"
    if not cases and not skipped:
        raise DataError(f"No usable cine in {root}; {note}. Download more of files/.")
    left_out = dict.fromkeys(listed, "their studies have no label") | dict.fromkeys(owners, "")  # see the note
    found = make_index(cases, (), skipped, root, LAYOUT, left_out=left_out)
    return replace(found, notes=(*notes, Remark("note", note)) if others else tuple(notes))
