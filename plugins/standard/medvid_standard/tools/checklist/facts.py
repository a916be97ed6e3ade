"""Statements for a reporting checklist, derived from the stored records of a run and its evaluations.

Journals ask for checklists such as CLAIM and TRIPOD. `medvid_standard.tools.checklist.items` lists their items, each
with the topics that answer it. For each topic there is one function ``describe_TOPIC`` here, which `write_checklist`
looks up by name. It yields pairs of a sentence and the file that supports it, such as
``("Disjoint by patient", StoredRun.IDENTITIES)``, or nothing if the records do not cover the topic.

The functions all take a `RunEvidence`:

- ``evidence.run``: the run's ``settings``, its ``record``, its ``data`` set, its ``splits``, and the model's ``info``;
- ``evidence.evaluations``: the run's own result first, then later evaluations. Each has its ``record``, its metrics
  (``values``) and its scored cases (``tables.rows``). An *external* evaluation used other data than the run;
- ``evidence.patients``: the patients of each split.

Checklists get published, so no sentence may contain a path or a case id.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from medvid.evaluation.findings import MIN_PATIENTS
from medvid.formatting import as_float, counted, format_with_interval, metric_name
from medvid.runs.records import read_omitted, read_validation_metric
from medvid.settings.defaults import list_default_settings
from medvid_core.config.settings import tuples_to_lists
from medvid_core.runs.stored import StoredRun
from medvid_standard.datasets.tables import read_table
from medvid_standard.tables import read_lines
from medvid_standard.tools.checklist.records import RESAMPLES, Evaluation, RunEvidence

Facts = Iterator[tuple[str, str]]
RECORD_FILE = StoredRun.RECORD
CONFIG_FILE = StoredRun.CONFIG
SUMMARY_FILE = StoredRun.SUMMARY
SITE_COLUMNS = ("site", "centre", "center", "hospital", "institution")
_PATH_SEPARATORS = ("/", "\\")


def _format_values(values: Mapping[str, Any]) -> str:
    """Return the settings that have a value, without anything that may be a path."""
    entries = []
    for key, value in values.items():
        if value in (None, "", [], (), {}):
            continue
        text = str(tuples_to_lists(value))
        may_be_path = any(separator in text for separator in _PATH_SEPARATORS)
        entries.append(f"{key}={'(not shown)' if may_be_path else text}")
    return ", ".join(entries)


def _format_settings(evidence: RunEvidence, *prefixes: str) -> str:
    """Return the run's settings whose keys begin with one of the prefixes, as ``key=value, ...``."""
    return _format_values({key: value for key, value in evidence.run.settings.items() if key.startswith(prefixes)})


def _format_interval(values: Sequence[Any]) -> str:
    return format_with_interval(*map(as_float, values))


# The data


def describe_sources(evidence: RunEvidence) -> Facts:
    """The data sets."""
    for evaluation in evidence.evaluations:
        repeats_run_data = not evaluation.is_external and evaluation.tables is not evidence.run
        if repeats_run_data:
            continue
        data = evaluation.tables.data
        kind = "synthetic videos from" if data.get("synthetic") else "files in the layout"
        file = SUMMARY_FILE if evaluation.is_external else RECORD_FILE
        yield f"{evaluation.name}: {kind} {data['name']}, fingerprint {data['fingerprint'][:8]}", file


def describe_files(evidence: RunEvidence) -> Facts:
    """How many files of an export were used, and why others were excluded, if ``files.csv`` is beside the manifest."""
    root = Path(evidence.run.data["root"])
    table = (root if root.is_dir() else root.parent) / "files.csv"
    if not evidence.run.data["root"] or not table.is_file() or not _is_export_table(table):
        return
    rows = [row for _, row in read_table(table, ())]
    exported_ids = {row["case_id"] for row in rows}
    if not exported_ids.issuperset(evidence.run.splits["train"]):
        return  # the table belongs to another export
    unused = [row for row in rows if row["used"] == "no"]
    yield f"Of {len(rows)} exported files, {len(rows) - len(unused)} were taken", table.name
    reasons = Counter("damaged" if row["kind"] == "damaged" else f"{row['kind']}, {row['reason']}" for row in unused)
    for reason, count in reasons.most_common():
        yield f"{count} excluded: {reason}", table.name


def _is_export_table(table: Path) -> bool:
    """Whether a table has the columns of an export's ``files.csv``, and is not an unrelated one with that name."""
    lines = read_lines(table, {}, [])
    if not lines:
        return False
    _, header = lines[0]
    return {"kind", "used", "reason", "case_id"} <= set(header)


def describe_skipped(evidence: RunEvidence) -> Facts:
    """Cases that could not be used."""
    yield f"{counted(len(evidence.run.data['skipped']), 'listed video')} could not be used", RECORD_FILE
    if damaged := evidence.run.record.get("damaged"):
        yield f"{counted(len(damaged), 'video')} turned out to be damaged during the run", RECORD_FILE


def describe_missing(evidence: RunEvidence) -> Facts:
    """Cases without a score."""
    for evaluation in evidence.evaluations:
        num_cases = sum(1 for _ in evaluation.tables.stored.table())
        unscored = counted(num_cases - len(evaluation.tables.rows), "case")
        yield f"{evaluation.name}: {unscored} unreadable or without ground truth, so not scored", StoredRun.CASES


def describe_subsets(evidence: RunEvidence) -> Facts:
    """The settings that choose cases and clips."""
    prefixes = ("dataset.", "outputs", "study.views", "clip.sampling", "clip.per_case", "clip.max_")
    yield _format_settings(evidence, *prefixes), CONFIG_FILE


def describe_preprocessing(evidence: RunEvidence) -> Facts:
    """How clips are made."""
    info = evidence.run.info
    clips = f"Clips of {info.frames} frames at stride {info.stride}, resized to {info.size[0]} × {info.size[1]} pixels"
    if info.rate:
        clips += f", from videos subsampled to {info.rate:g} fps"
    yield f"{clips}; mean {list(info.clip.mean)}, standard deviation {list(info.clip.std)}", StoredRun.MODEL
    yield _format_settings(evidence, "clip.black_out", "clip.fan_crop", "clip.padding", "preprocess."), CONFIG_FILE


def describe_split(evidence: RunEvidence) -> Facts:
    """How the data were split."""
    if evidence.run.settings.get("split.file"):
        yield f"By a file of folds. {_format_settings(evidence, 'split.fold')}".rstrip(". "), CONFIG_FILE
    else:
        settings = _format_settings(evidence, "split.")
        yield f"Splits that the data set defines were kept; any others were sampled with {settings}", CONFIG_FILE


def describe_counts(evidence: RunEvidence) -> Facts:
    """The numbers of videos and patients in each split."""
    omitted = read_omitted(evidence.run.stored)
    for split_name, ids in evidence.run.splits.items():
        patients = f" of {counted(len(evidence.patients[split_name]), 'patient')}" if evidence.patients else ""
        used = f", of which the run used {len(set(ids) - omitted)}" if omitted.intersection(ids) else ""
        yield f"{split_name}: {counted(len(ids), 'video')}{patients}{used}", StoredRun.SPLITS
    for evaluation in evidence.evaluations:
        yield f"{evaluation.name}: {_format_scored_counts(evaluation)}", StoredRun.CASES


def _format_scored_counts(evaluation: Evaluation) -> str:
    rows = evaluation.tables.rows
    studies = evaluation.record.get("studies")
    cases = f"{len(rows)} of {studies['studies']} studies" if studies else counted(len(rows), "video")
    return f"{cases} scored, from {counted(len({row['group_id'] for row in rows.values()}), 'patient')}"


def describe_disjoint(evidence: RunEvidence) -> Facts:
    """Whether any patient is in several splits. This is counted, not inferred from the settings."""
    num_splits_by_patient = Counter(patient for patients in evidence.patients.values() for patient in patients)
    num_patients = len(num_splits_by_patient)
    num_videos = sum(map(len, evidence.run.splits.values()))
    if num_shared := sum(count > 1 for count in num_splits_by_patient.values()):
        yield f"NOT disjoint: {counted(num_shared, 'patient')} in more than one split", StoredRun.IDENTITIES
    elif num_patients == num_videos:
        yield "Disjoint by video; the data treat each video as a different patient", StoredRun.IDENTITIES
    elif num_patients:
        yield "Disjoint by patient", StoredRun.IDENTITIES


# The model and its training


def describe_model(evidence: RunEvidence) -> Facts:
    """The network."""
    model_record = evidence.run.record["model"]
    size = f"{model_record['parameters']:,} parameters, {model_record['trained_parameters']:,} of them trained"
    yield f"{model_record['name']} {model_record['version']}: {size}", RECORD_FILE
    yield _format_settings(evidence, "model."), CONFIG_FILE
    yield from describe_outputs(evidence)


def describe_outputs(evidence: RunEvidence) -> Facts:
    """What is predicted."""
    for output in evidence.run.info.outputs:
        yield f"Output {output.name} ({output.task}): {', '.join(output.classes)}", RECORD_FILE


def describe_windows(evidence: RunEvidence) -> Facts:
    """How the clips of a video are joined."""
    yield f"Clips cover each video: {_format_settings(evidence, 'clip.blend', 'clip.overlap')}", CONFIG_FILE


def describe_pooling(evidence: RunEvidence) -> Facts:
    """How the videos of a study are joined."""
    for evaluation in evidence.evaluations:
        if studies := evaluation.record.get("studies"):
            yield f"{evaluation.name}: one prediction per study, pooled by {studies['pool']}", "studies.csv"


def describe_software(evidence: RunEvidence) -> Facts:
    """Versions and hardware."""
    for key in ("versions", "plugins", "hardware"):
        yield ", ".join(f"{name} {value}" for name, value in evidence.run.record[key].items()), RECORD_FILE


def describe_initial_weights(evidence: RunEvidence) -> Facts:
    """The weights before training."""
    if weights := evidence.run.info.weights:
        yield _format_values({key: weights.get(key) for key in ("name", "trained_on", "datasets")}), RECORD_FILE
    if weights_record := evidence.run.record.get("begun_from"):
        yield f"A file of weights with SHA-256 {weights_record['sha256']}", RECORD_FILE
    elif not weights:
        yield f"No --weights: the model's own initialisation, seed {evidence.run.seed}", RECORD_FILE


def describe_training(evidence: RunEvidence) -> Facts:
    """Loss, optimiser and augmentation."""
    keys = ("epochs", "max_steps", "batch_size", "precision", "ema", "patience", "trainable")
    yield _format_settings(evidence, *(f"train.{key}" for key in keys)), CONFIG_FILE
    if evidence.run.settings.get("train.batch_size") == "auto":
        yield f"The batch size that was chosen: {evidence.run.record['batch_size']}", RECORD_FILE
    for section in ("loss.", "optimizer.", "schedule."):
        yield _format_settings(evidence, section), CONFIG_FILE
    defaults = {key: value for key, value in list_default_settings({}).items() if key.startswith("augment.")}
    changed = {
        key: value
        for key, value in evidence.run.settings.items()
        if key in defaults and tuples_to_lists(value) != defaults[key]
    }
    yield _format_values(changed) or "No augmentation", CONFIG_FILE


def describe_selection(evidence: RunEvidence) -> Facts:
    """The choice of the final weights."""
    best = evidence.run.record.get("best") or {}
    if not evidence.run.splits.get("val"):
        yield "The last weights: there were no validation cases", RECORD_FILE
    elif evidence.run.record.get("keeps_last"):
        yield "The last weights: the validation cases were used to score them, not to select them", RECORD_FILE
    elif math.isfinite(as_float(best.get("value"))):
        metric = metric_name(read_validation_metric(evidence.run.record))
        yield f"Those of step {best['step']}, which had the best {metric} on the validation cases", RECORD_FILE


def describe_ensemble(evidence: RunEvidence) -> Facts:
    """That no ensemble was used: a run has one model."""
    yield "All results here are those of one model", RECORD_FILE


def describe_imbalance(evidence: RunEvidence) -> Facts:
    """Weights of classes."""
    settings = evidence.run.settings
    keys = [key for key in settings if key.startswith("loss.") and key.endswith(".class_weights") and settings[key]]
    if keys:
        yield _format_settings(evidence, "loss.name", *keys), CONFIG_FILE


# Results


def describe_metrics(evidence: RunEvidence) -> Facts:
    """The names of the metrics."""
    names = [metric_name(name) for evaluation in evidence.evaluations for name in evaluation.values]
    yield ", ".join(dict.fromkeys(names)), RECORD_FILE


def describe_uncertainty(evidence: RunEvidence) -> Facts:
    """The methods of the intervals."""
    values = [value for evaluation in evidence.evaluations for value in evaluation.values.values()]
    methods = sorted({value.method for value in values if not math.isnan(value.low)})
    if methods:
        method_list = "; ".join(f"{name}, {RESAMPLES} resamples" if "bootstrap" in name else name for name in methods)
        yield f"95 % intervals: {method_list}. They leave out the variation between trainings", StoredRun.CASES


def _describe_result(evaluation: Evaluation) -> Facts:
    """Yield one evaluation's metrics with their intervals, followed by its cautions."""
    values = {name: value for name, value in evaluation.values.items() if not math.isnan(value.value)}
    scores = "; ".join(
        f"{metric_name(name)} {format_with_interval(value.value, value.low, value.high)}"
        for name, value in values.items()
    )
    sentences = [f"{evaluation.name}, {_format_scored_counts(evaluation)}: {scores}"]
    sentences += dict.fromkeys(f"Caution: {value.note}" for value in values.values() if value.note)
    if excluded := evaluation.record.get("mapping", {}).get("left_out"):
        sentences.append(f"Caution: the mapping of classes excluded {counted(len(excluded), 'video')}")
    yield ". ".join([*sentences, *_list_leakage_warnings(evaluation)]), StoredRun.CASES


def _list_leakage_warnings(evaluation: Evaluation) -> list[str]:
    """Return the reasons why a result may be too optimistic."""
    warnings = []
    if evaluation.record.get("split") in ("train", "val"):
        warnings.append("NOT independent: the run had no test cases")
    if training_videos := evaluation.tables.data.get("learnt_by_the_run"):
        warnings.append(
            f"NOT independent: the model was trained on {len(training_videos)} of these videos, or on their patients"
        )
    if evaluation.tables.data["name"] in evaluation.tables.info.weights.get("datasets", "").split():
        warnings.append("Caution: the initial weights were trained on this data set")
    return warnings


def describe_internal_test(evidence: RunEvidence) -> Facts:
    """The run's own test, if it had one."""
    if evidence.run.record["split"] == "test":
        yield from _describe_result(evidence.evaluations[0])


def describe_results(evidence: RunEvidence) -> Facts:
    """All results on the run's data."""
    for evaluation in evidence.evaluations:
        if not evaluation.is_external:
            yield from _describe_result(evaluation)


def describe_other_results(evidence: RunEvidence) -> Facts:
    """All results on other data."""
    for evaluation in evidence.evaluations:
        if evaluation.is_external:
            yield from _describe_result(evaluation)


def describe_all_results(evidence: RunEvidence) -> Facts:
    """Metrics on all data, calibration and subgroups."""
    yield from describe_results(evidence)
    yield from describe_other_results(evidence)
    yield from describe_reliability(evidence)
    yield from describe_subgroups(evidence)


def describe_mapping(evidence: RunEvidence) -> Facts:
    """How the model's classes were mapped to those of external data."""
    for evaluation in evidence.evaluations:
        mapping = evaluation.record.get("mapping") or {}
        for output, output_mapping in mapping.get("outputs", {}).items():
            yield f"{evaluation.name}, {output} (model = data): {_format_class_mapping(output_mapping)}", SUMMARY_FILE
            for unit_conversion in output_mapping.get("units", ()):
                yield f"{evaluation.name}: {unit_conversion}", SUMMARY_FILE
        if excluded := mapping.get("left_out"):
            yield f"{evaluation.name}: the mapping excluded {counted(len(excluded), 'video')}", SUMMARY_FILE


def _format_class_mapping(output_mapping: Mapping[str, Any]) -> str:
    """Return text such as ``lv + la = cavity; not scored, of the model: wall``. ``~`` marks an approximate match."""
    entries = []
    for match in output_mapping["classes"].values():
        sign = "~" if match["approximate"] else "="
        entries.append(f"{' + '.join(match['model'])} {sign} {' + '.join(match['data'])}")
    for side, classes in output_mapping["not_scored"].items():
        if classes:
            entries.append(f"not scored, of the {side}: {', '.join(classes)}")
    return "; ".join(entries)


# Subgroups


class _SubgroupTable(NamedTuple):
    """The results of an evaluation by the values of one ``--by`` column.

    Attributes:
        evaluation: the evaluation.
        column: the column's name.
        rows: one for each group with enough patients to be named.
        num_small_groups: the number of other groups.
    """

    evaluation: Evaluation
    column: str
    rows: list[dict[str, Any]]
    num_small_groups: int

    def join_groups(self, descriptions: Sequence[str]) -> str:
        """Join the descriptions of the named groups, and add the number of small ones."""
        if self.num_small_groups:
            small_groups = f"{counted(self.num_small_groups, 'group')} of fewer than {MIN_PATIENTS} patients"
            descriptions = [*descriptions, small_groups]
        return "; ".join(descriptions)


def _iterate_subgroups(evidence: RunEvidence) -> Iterator[_SubgroupTable]:
    """Yield a table for each ``--by`` column of each evaluation."""
    for evaluation in evidence.evaluations:
        for column, (_all_cases_row, *rows) in evaluation.record.get("subgroups", {}).items():
            large_groups = [row for row in rows if row["patients"] >= MIN_PATIENTS]
            yield _SubgroupTable(evaluation, column, large_groups, num_small_groups=len(rows) - len(large_groups))


def describe_characteristics(evidence: RunEvidence) -> Facts:
    """Patients by the columns of ``--by``."""
    for table in _iterate_subgroups(evidence):
        groups = [f"{row[table.column]}: {row['patients']} patients" for row in table.rows]
        yield f"{table.evaluation.name}, by {table.column}: {table.join_groups(groups)}", SUMMARY_FILE


def describe_populations(evidence: RunEvidence) -> Facts:
    """Patient characteristics, if some column is known for both the run's data and external data."""
    tables = list(_iterate_subgroups(evidence))
    internal_columns = {table.column for table in tables if not table.evaluation.is_external}
    external_columns = {table.column for table in tables if table.evaluation.is_external}
    if internal_columns & external_columns:
        yield from describe_characteristics(evidence)


def describe_subgroups(evidence: RunEvidence, columns: Sequence[str] = ()) -> Facts:
    """The first metric by subgroup, for the given columns or else for all."""
    for table in _iterate_subgroups(evidence):
        if columns and table.column.lower() not in columns:
            continue
        metric = next(iter(table.evaluation.values))
        interval_keys = (metric, f"{metric}:low", f"{metric}:high")
        groups = [
            f"{row[table.column]} {_format_interval([row.get(key) for key in interval_keys])}" for row in table.rows
        ]
        yield (
            f"{table.evaluation.name}, {metric_name(metric)} by {table.column}: {table.join_groups(groups)}",
            SUMMARY_FILE,
        )


def describe_site_results(evidence: RunEvidence) -> Facts:
    """The first metric by site."""
    yield from describe_subgroups(evidence, SITE_COLUMNS)


def describe_site_method(evidence: RunEvidence) -> Facts:
    """How sites were compared, if they were."""
    if any(describe_site_results(evidence)):
        yield f"Each site of {MIN_PATIENTS} or more patients was scored separately, with intervals", SUMMARY_FILE


# Calibration, thresholds and errors


def _iterate_calibration_fits(evidence: RunEvidence) -> Iterator[dict[str, Any]]:
    return (fit for evaluation in evidence.evaluations for fit in evaluation.record["model"].get("calibration", ()))


def describe_calibration(evidence: RunEvidence) -> Facts:
    """The calibrations of the evaluated models."""
    for fit in _iterate_calibration_fits(evidence):
        slope = [round(value, 3) for value in fit["slope"]]
        intercept = [round(value, 3) for value in fit["intercept"]]
        failed = f"; no fit was possible for {', '.join(fit['unfitted'])}" if fit["unfitted"] else ""
        yield f"Calibration of {fit['output']} on {fit['cases']}: logits × {slope} + {intercept}{failed}", SUMMARY_FILE


def describe_thresholds(evidence: RunEvidence) -> Facts:
    """The thresholds from validation."""
    for fit in _iterate_calibration_fits(evidence):
        for label, rules in fit["thresholds"].items():
            thresholds = ", ".join(f"{threshold:.4g} ({rule})" for rule, threshold in rules.items())
            yield f"Thresholds for {label}, from validation cases: {thresholds}", SUMMARY_FILE


def _iterate_findings(evidence: RunEvidence) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield a description and the stored statistics of each finding (a predicted class) with probabilities."""
    for evaluation in evidence.evaluations:
        for entry in evaluation.record.get("probabilities", ()):
            context = "; ".join([f"{entry['positive']} of {entry['cases']} cases", *_list_leakage_warnings(evaluation)])
            yield f"{evaluation.name}, {entry['finding']} ({context})", entry


def _format_reliability(name: str, entry: Mapping[str, Any], state: str) -> tuple[str, str]:
    """Return the calibration statistics of a finding; ``state`` is ``calibrated`` or ``uncalibrated``."""
    statistics = (
        f"{key} {_format_interval(entry[state][key.lower()])}" for key in ("ECE", "Brier", "intercept", "slope")
    )
    return f"{name}, {state}: {'; '.join(statistics)}", SUMMARY_FILE


def describe_reliability(evidence: RunEvidence) -> Facts:
    """The calibration of the probabilities as they were scored."""
    for name, entry in _iterate_findings(evidence):
        if not entry["too_few"]:
            yield _format_reliability(name, entry, "calibrated" if "calibrated" in entry else "uncalibrated")


def describe_calibration_results(evidence: RunEvidence) -> Facts:
    """Calibration before and after."""
    for name, entry in _iterate_findings(evidence):
        if "calibrated" in entry:
            yield _format_reliability(name, entry, "uncalibrated")
            yield _format_reliability(name, entry, "calibrated")


def describe_operating_points(evidence: RunEvidence) -> Facts:
    """Results at thresholds from validation; never at one chosen on the scored cases."""
    for name, entry in _iterate_findings(evidence):
        for point in entry.get("operating_points", ()):
            if point["chosen_on"] == "validation":
                scores = "; ".join(f"{key} {_format_interval(value)}" for key, value in point["values"].items())
                yield f"{name}, threshold {point['threshold']:.4g} from validation: {scores}", SUMMARY_FILE


def describe_failures(evidence: RunEvidence) -> Facts:
    """The files that show the model's errors."""
    descriptions = {"report.html": "The report lists the worst cases", "confusion.csv": "A confusion matrix"}
    for file, description in descriptions.items():
        if (evidence.run.directory / file).is_file():
            yield description, file
