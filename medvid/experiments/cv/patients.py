"""One result per patient instead of one per case, so that patients with many clips count no more than others.

Probabilities and numbers of a patient's cases are averaged before anything is decided, scored or ranked; values that
exist per case (Dice) are averaged directly.
"""

import copy
import math
from collections.abc import Sequence

import numpy as np

from medvid.evaluation.analysis.case_results import CaseResults, Metrics
from medvid.evaluation.results import get_metric_name
from medvid.statistics.patients import group_by_patient
from medvid_core.metrics import WEIGHTED_SUFFIX, CaseMetric, Metric, ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def average_by_patient(
    cases: Sequence[ScoredCase], outputs: Sequence[OutputSpec]
) -> tuple[list[ScoredCase], dict[str, str]]:
    """Return one case per patient, with the outputs that have a single ground truth per patient.

    Args:
        cases: the cases with their predictions.
        outputs: the predicted outputs.

    Returns:
        One case per patient, whose id is both ``case_id`` and ``group_id``; and the reason for each excluded output,
        by name. Excluded are per-frame outputs, and classes that differ between the cases of a patient.
    """
    groups = group_by_patient(cases)
    excluded = {
        output.name: "it is predicted frame by frame" for output in outputs if task_of(output).belongs_to == "frame"
    }
    clip_outputs = [output for output in outputs if task_of(output).belongs_to == "clip"]
    for output in clip_outputs:
        if task_of(output).numeric:
            continue
        for patient, patient_cases in groups.items():
            if not _have_same_label(patient_cases, output.name):
                excluded[output.name] = f"cases of one patient differ in it (e.g. those of {patient!r})"
                break
    names = [output.name for output in clip_outputs if output.name not in excluded]
    return [_average_cases(patient, patient_cases, names) for patient, patient_cases in groups.items()], excluded


def _have_same_label(cases: Sequence[ScoredCase], name: str) -> bool:
    labels = [case.true[name] for case in cases if name in case.true]
    return all(np.array_equal(value, labels[0], equal_nan=True) for value in labels)


def _average_cases(group: str, cases: Sequence[ScoredCase], names: Sequence[str]) -> ScoredCase:
    """Return the mean of a patient's cases; the ground truth comes from the cases that have one."""
    true = {name: [case.true[name] for case in cases if name in case.true] for name in names}
    predicted = {name: np.mean([case.predicted[name] for case in cases], axis=0) for name in names}
    for name in names:
        if any(name + WEIGHTED_SUFFIX in case.predicted for case in cases):
            predicted[name + WEIGHTED_SUFFIX] = np.mean([case.get_weighted(name) for case in cases], axis=0)
    return ScoredCase(
        case_id=group,
        group_id=group,
        predicted=predicted,
        true={name: np.mean(values, axis=0) for name, values in true.items() if values},
    )


def select_patient_metrics(
    metrics: Sequence[Metric | CaseMetric], excluded: Sequence[str]
) -> list[Metric | CaseMetric]:
    """Return the metrics, each without the excluded outputs. A metric with no remaining output is dropped."""
    patient_metrics: list[Metric | CaseMetric] = []
    for metric in metrics:
        if isinstance(metric, Metric):
            patient_metrics.append(metric)
            continue
        outputs = tuple(output for output in metric.outputs if output.name not in excluded)
        if outputs:
            narrowed = copy.copy(metric)
            narrowed.outputs = outputs
            patient_metrics.append(narrowed)
    return patient_metrics


def join_cases(cases: Sequence[CaseResults], patients: Sequence[ScoredCase], metrics: Metrics) -> list[CaseResults]:
    """Return one case per patient, with the mean of its mask scores and the scores of its averaged predictions."""
    mask_metric_names = {metric.name for metric in metrics if isinstance(metric, Metric)}
    case_metrics = [metric for metric in metrics if isinstance(metric, CaseMetric)]
    predictions = {patient.group_id: patient for patient in patients}
    rows = {}
    for patient, patient_cases in group_by_patient(cases).items():
        names = [name for name in patient_cases[0].rows[0] if get_metric_name(name) in mask_metric_names]
        rows[patient] = {name: mean([case.rows[0][name] for case in patient_cases]) for name in names}
        for metric in case_metrics:
            rows[patient] |= metric.per_case(predictions[patient])
    undefined = {name: math.nan for row in rows.values() for name in row}
    return [
        CaseResults(patient, patient, (undefined | row,), (predictions.get(patient),)) for patient, row in rows.items()
    ]
