"""Checklist facts about the data: their sources, exclusions, preprocessing and splits.

Each ``describe_`` function yields pairs of a sentence and the file that supports it. No sentence may contain a path or
a case id. ``evidence.evaluations`` has the run's own result first; an *external* one used other data than the run.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.formatting import counted
from medvid.runs.records import read_omitted
from medvid_core.runs.stored import StoredRun
from medvid_standard.datasets.tables import read_table
from medvid_standard.tables import read_lines
from medvid_standard.tools.checklist.facts.formatting import Facts, format_scored_counts, format_settings
from medvid_standard.tools.checklist.records import RunEvidence

_EXPORT_TABLE = "files.csv"


def describe_sources(evidence: RunEvidence) -> Facts:
    """The data sets."""
    for evaluation in evidence.evaluations:
        repeats_run_data = not evaluation.is_external and evaluation.as_run is not evidence.run
        if repeats_run_data:
            continue
        data = evaluation.dataset_record
        kind = "synthetic videos from" if data.get("synthetic") else "files in the layout"
        file = StoredRun.SUMMARY if evaluation.is_external else StoredRun.RECORD
        yield f"{evaluation.name}: {kind} {data['name']}, fingerprint {data['fingerprint'][:8]}", file


def describe_files(evidence: RunEvidence) -> Facts:
    """If the data come from an export of files: how many were used, and why the others were excluded."""
    rows = _read_export_table(evidence)
    if rows is None:
        return
    unused = [row for row in rows if row["used"] == "no"]
    yield f"Of {len(rows)} exported files, {len(rows) - len(unused)} were taken", _EXPORT_TABLE
    reasons = Counter("damaged" if row["kind"] == "damaged" else f"{row['kind']}, {row['reason']}" for row in unused)
    for reason, count in reasons.most_common():
        yield f"{count} excluded: {reason}", _EXPORT_TABLE


def _read_export_table(evidence: RunEvidence) -> Sequence[Mapping[str, str]] | None:
    """Return the rows of the ``files.csv`` beside the run's data; None if there is none that describes these data."""
    stored_root = evidence.run.data["root"]
    root = Path(stored_root)
    folder = root if root.is_dir() else root.parent
    table = folder / _EXPORT_TABLE
    if not stored_root or not table.is_file() or not _is_export_table(table):
        return None
    rows = [row for _, row in read_table(table, ())]
    exported_ids = {row["case_id"] for row in rows}
    lists_all_training_cases = exported_ids.issuperset(evidence.run.splits["train"])
    return rows if lists_all_training_cases else None


def _is_export_table(table: Path) -> bool:
    """Whether a table has the columns of an export's ``files.csv``, and is not an unrelated one with that name."""
    lines = read_lines(table, expected_columns={}, notes=[])
    if not lines:
        return False
    _, header = lines[0]
    return {"kind", "used", "reason", "case_id"} <= set(header)


def describe_skipped(evidence: RunEvidence) -> Facts:
    """Cases that could not be used."""
    yield f"{counted(len(evidence.run.data['skipped']), 'listed video')} could not be used", StoredRun.RECORD
    if damaged := evidence.run.record.get("damaged"):
        yield f"{counted(len(damaged), 'video')} turned out to be damaged during the run", StoredRun.RECORD


def describe_missing(evidence: RunEvidence) -> Facts:
    """Cases without a score."""
    for evaluation in evidence.evaluations:
        all_case_rows = evaluation.as_run.stored.table()
        num_cases = sum(1 for _ in all_case_rows)
        unscored = counted(num_cases - len(evaluation.scored_cases), "case")
        yield f"{evaluation.name}: {unscored} unreadable or without ground truth, so not scored", StoredRun.CASES


def describe_subsets(evidence: RunEvidence) -> Facts:
    """The settings that choose cases and clips."""
    prefixes = ("dataset.", "outputs", "study.views", "clip.sampling", "clip.per_case", "clip.max_")
    yield format_settings(evidence, *prefixes), StoredRun.CONFIG


def describe_preprocessing(evidence: RunEvidence) -> Facts:
    """How clips are made."""
    info = evidence.run.info  # the model's metadata
    clips = f"Clips of {info.frames} frames at stride {info.stride}, resized to {info.size[0]} × {info.size[1]} pixels"
    if info.rate:
        clips += f", from videos subsampled to {info.rate:g} fps"
    yield f"{clips}; mean {list(info.clip.mean)}, standard deviation {list(info.clip.std)}", StoredRun.MODEL
    yield format_settings(evidence, "clip.black_out", "clip.fan_crop", "clip.padding", "preprocess."), StoredRun.CONFIG


def describe_split(evidence: RunEvidence) -> Facts:
    """How the data were split."""
    if evidence.run.settings.get("split.file"):
        yield f"By a file of folds. {format_settings(evidence, 'split.fold')}".rstrip(". "), StoredRun.CONFIG
    else:
        settings = format_settings(evidence, "split.")
        yield f"Splits that the data set defines were kept; any others were sampled with {settings}", StoredRun.CONFIG


def describe_counts(evidence: RunEvidence) -> Facts:
    """The numbers of videos and patients in each split."""
    unused_ids = read_omitted(evidence.run.stored)  # in a split, but neither trained on nor scored
    for split_name, ids in evidence.run.splits.items():
        patients = f" of {counted(len(evidence.patients[split_name]), 'patient')}" if evidence.patients else ""
        used = f", of which the run used {len(set(ids) - unused_ids)}" if unused_ids.intersection(ids) else ""
        yield f"{split_name}: {counted(len(ids), 'video')}{patients}{used}", StoredRun.SPLITS
    for evaluation in evidence.evaluations:
        yield f"{evaluation.name}: {format_scored_counts(evaluation)}", StoredRun.CASES


def describe_disjoint(evidence: RunEvidence) -> Facts:
    """Whether any patient is in several splits. This is counted, not inferred from the settings."""
    num_splits_by_patient = Counter(patient for patients in evidence.patients.values() for patient in patients)
    num_patients = len(num_splits_by_patient)
    num_videos = sum(map(len, evidence.run.splits.values()))
    num_shared = sum(count > 1 for count in num_splits_by_patient.values())
    if num_shared:
        yield f"NOT disjoint: {counted(num_shared, 'patient')} in more than one split", StoredRun.IDENTITIES
    elif num_patients == num_videos:
        yield "Disjoint by video; the data treat each video as a different patient", StoredRun.IDENTITIES
    elif num_patients:
        yield "Disjoint by patient", StoredRun.IDENTITIES
