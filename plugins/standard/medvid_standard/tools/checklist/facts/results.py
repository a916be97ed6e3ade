"""Checklist facts about the results: metrics, their intervals, and the reliability of probabilities.

Each ``describe_`` function yields pairs of a sentence and the file that supports it. No sentence may contain a path or
a case id. ``evidence.evaluations`` has the run's own result first; an *external* one used other data than the run.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

from medvid.formatting import counted, format_with_interval, metric_name
from medvid_core.runs.stored import StoredRun
from medvid_standard.tools.checklist.facts.formatting import (
    Facts,
    format_scored_counts,
    format_stored_interval,
)
from medvid_standard.tools.checklist.facts.subgroups import describe_subgroups
from medvid_standard.tools.checklist.records import RESAMPLES, Evaluation, RunEvidence


def describe_metrics(evidence: RunEvidence) -> Facts:
    """The names of the metrics."""
    names = [metric_name(name) for evaluation in evidence.evaluations for name in evaluation.metrics]
    yield ", ".join(dict.fromkeys(names)), StoredRun.RECORD


def describe_uncertainty(evidence: RunEvidence) -> Facts:
    """The methods of the intervals."""
    estimates = [estimate for evaluation in evidence.evaluations for estimate in evaluation.metrics.values()]
    methods = sorted({estimate.method for estimate in estimates if not math.isnan(estimate.low)})
    if methods:
        method_list = "; ".join(f"{name}, {RESAMPLES} resamples" if "bootstrap" in name else name for name in methods)
        yield f"95 % intervals: {method_list}. They leave out the variation between trainings", StoredRun.CASES


def _describe_result(evaluation: Evaluation) -> Facts:
    """Yield one evaluation's metrics with their intervals, followed by its cautions."""
    estimates = {name: estimate for name, estimate in evaluation.metrics.items() if not math.isnan(estimate.value)}
    scores = "; ".join(
        f"{metric_name(name)} {format_with_interval(estimate.value, estimate.low, estimate.high)}"
        for name, estimate in estimates.items()
    )
    distinct_notes = dict.fromkeys(estimate.note for estimate in estimates.values() if estimate.note)
    sentences = [f"{evaluation.name}, {format_scored_counts(evaluation)}: {scores}"]
    sentences += [f"Caution: {note}" for note in distinct_notes]
    if excluded := evaluation.record.get("mapping", {}).get("left_out"):
        sentences.append(f"Caution: the mapping of classes excluded {counted(len(excluded), 'video')}")
    sentences += _list_leakage_warnings(evaluation)
    yield ". ".join(sentences), StoredRun.CASES


def _list_leakage_warnings(evaluation: Evaluation) -> list[str]:
    """Return the reasons why a result may be too optimistic."""
    warnings = []
    if evaluation.record.get("split") in ("train", "val"):
        warnings.append("NOT independent: the run had no test cases")
    if training_videos := evaluation.dataset_record.get("learnt_by_the_run"):
        warnings.append(
            f"NOT independent: the model was trained on {len(training_videos)} of these videos, or on their patients"
        )
    pretraining_datasets = evaluation.as_run.info.weights.get("datasets", "").split()
    if evaluation.dataset_record["name"] in pretraining_datasets:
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
            yield (
                f"{evaluation.name}, {output} (model = data): {_format_class_mapping(output_mapping)}",
                StoredRun.SUMMARY,
            )
            for unit_conversion in output_mapping.get("units", ()):
                yield f"{evaluation.name}: {unit_conversion.removesuffix('.')}", StoredRun.SUMMARY
        if excluded := mapping.get("left_out"):
            yield f"{evaluation.name}: the mapping excluded {counted(len(excluded), 'video')}", StoredRun.SUMMARY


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


# Probabilities, thresholds and errors


def _iterate_findings(evidence: RunEvidence) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield a heading and the stored statistics of each finding (a predicted class) with probabilities.

    The statistics hold ``uncalibrated`` and, for a calibrated model, ``calibrated``: each such as
    ``{"ece": [value, low, high], "brier": [...], "intercept": [...], "slope": [...]}``.
    """
    for evaluation in evidence.evaluations:
        for entry in evaluation.record.get("probabilities", ()):
            context = "; ".join([f"{entry['positive']} of {entry['cases']} cases", *_list_leakage_warnings(evaluation)])
            yield f"{evaluation.name}, {entry['finding']} ({context})", entry


def _format_reliability(name: str, entry: Mapping[str, Any], state: str) -> tuple[str, str]:
    """Return the calibration statistics of a finding; ``state`` is ``calibrated`` or ``uncalibrated``."""
    statistics = (
        f"{key} {format_stored_interval(entry[state][key.lower()])}" for key in ("ECE", "Brier", "intercept", "slope")
    )
    return f"{name}, {state}: {'; '.join(statistics)}", StoredRun.SUMMARY


def describe_reliability(evidence: RunEvidence) -> Facts:
    """The calibration of the probabilities as they were scored."""
    for name, entry in _iterate_findings(evidence):
        has_enough_patients = not entry["too_few"]
        if has_enough_patients:
            state = "calibrated" if "calibrated" in entry else "uncalibrated"
            yield _format_reliability(name, entry, state)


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
                scores = "; ".join(f"{key} {format_stored_interval(value)}" for key, value in point["values"].items())
                yield f"{name}, threshold {point['threshold']:.4g} from validation: {scores}", StoredRun.SUMMARY


def describe_failures(evidence: RunEvidence) -> Facts:
    """The files that show the model's errors."""
    descriptions = {"report.html": "The report lists the worst cases", "confusion.csv": "A confusion matrix"}
    for file, description in descriptions.items():
        if (evidence.run.directory / file).is_file():
            yield description, file
