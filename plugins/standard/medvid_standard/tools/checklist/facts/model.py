"""Checklist facts about the model: its architecture, training and calibration.

Each ``describe_`` function yields pairs of a sentence and the file that supports it. No sentence may contain a path or
a case id. ``evidence.evaluations`` has the run's own result first; an *external* one used other data than the run.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

from medvid.formatting import as_float, metric_name
from medvid.runs.records import read_validation_metric
from medvid.settings.defaults import list_default_settings
from medvid_core.config.settings import tuples_to_lists
from medvid_core.runs.stored import StoredRun
from medvid_standard.tools.checklist.facts.formatting import (
    Facts,
    format_settings,
    format_values,
)
from medvid_standard.tools.checklist.records import RunEvidence


def describe_model(evidence: RunEvidence) -> Facts:
    """The network."""
    model_record = evidence.run.record["model"]
    size = f"{model_record['parameters']:,} parameters, {model_record['trained_parameters']:,} of them trained"
    yield f"{model_record['name']} {model_record['version']}: {size}", StoredRun.RECORD
    yield format_settings(evidence, "model."), StoredRun.CONFIG
    yield from describe_outputs(evidence)


def describe_outputs(evidence: RunEvidence) -> Facts:
    """What is predicted."""
    for output in evidence.run.info.outputs:
        yield f"Output {output.name} ({output.task}): {', '.join(output.classes)}", StoredRun.RECORD


def describe_windows(evidence: RunEvidence) -> Facts:
    """How the clips of a video are joined."""
    yield f"Clips cover each video: {format_settings(evidence, 'clip.blend', 'clip.overlap')}", StoredRun.CONFIG


def describe_pooling(evidence: RunEvidence) -> Facts:
    """How the videos of a study are joined."""
    for evaluation in evidence.evaluations:
        if studies := evaluation.record.get("studies"):
            yield f"{evaluation.name}: one prediction per study, pooled by {studies['pool']}", "studies.csv"


def describe_software(evidence: RunEvidence) -> Facts:
    """Versions and hardware."""
    for key in ("versions", "plugins", "hardware"):
        yield ", ".join(f"{name} {value}" for name, value in evidence.run.record[key].items()), StoredRun.RECORD


def describe_initial_weights(evidence: RunEvidence) -> Facts:
    """The weights before training."""
    pretrained = evidence.run.info.weights
    weights_file = evidence.run.record.get("begun_from")
    if pretrained:
        yield format_values({key: pretrained.get(key) for key in ("name", "trained_on", "datasets")}), StoredRun.RECORD
    if weights_file:
        yield f"A file of weights with SHA-256 {weights_file['sha256']}", StoredRun.RECORD
    if not pretrained and not weights_file:
        yield f"No --weights: the model's own initialisation, seed {evidence.run.seed}", StoredRun.RECORD


def describe_training(evidence: RunEvidence) -> Facts:
    """Loss, optimiser and augmentation."""
    keys = ("epochs", "max_steps", "batch_size", "precision", "ema", "patience", "trainable")
    yield format_settings(evidence, *(f"train.{key}" for key in keys)), StoredRun.CONFIG
    if evidence.run.settings.get("train.batch_size") == "auto":
        yield f"The batch size that was chosen: {evidence.run.record['batch_size']}", StoredRun.RECORD
    for section in ("loss.", "optimizer.", "schedule."):
        yield format_settings(evidence, section), StoredRun.CONFIG
    yield format_values(_select_changed_augmentations(evidence.run.settings)) or "No augmentation", StoredRun.CONFIG


def _select_changed_augmentations(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``augment.`` settings that differ from their defaults."""
    defaults = list_default_settings(component_names={})
    augmentations = {key: value for key, value in settings.items() if key.startswith("augment.") and key in defaults}
    return {key: value for key, value in augmentations.items() if tuples_to_lists(value) != defaults[key]}


def describe_selection(evidence: RunEvidence) -> Facts:
    """The choice of the final weights."""
    best = evidence.run.record.get("best") or {}
    if not evidence.run.splits.get("val"):
        yield "The last weights: there were no validation cases", StoredRun.RECORD
    elif evidence.run.record.get("keeps_last"):
        yield "The last weights: the validation cases were used to score them, not to select them", StoredRun.RECORD
    elif math.isfinite(as_float(best.get("value"))):
        metric = metric_name(read_validation_metric(evidence.run.record))
        yield f"Those of step {best['step']}, which had the best {metric} on the validation cases", StoredRun.RECORD


def describe_ensemble(evidence: RunEvidence) -> Facts:
    """That no ensemble was used: a run has one model."""
    yield "All results here are those of one model", StoredRun.RECORD


def describe_imbalance(evidence: RunEvidence) -> Facts:
    """Weights of classes."""
    settings = evidence.run.settings
    keys = [key for key in settings if key.startswith("loss.") and key.endswith(".class_weights") and settings[key]]
    if keys:
        yield format_settings(evidence, "loss.name", *keys), StoredRun.CONFIG


def describe_calibration(evidence: RunEvidence) -> Facts:
    """The calibrations of the evaluated models."""
    for fit in _iterate_calibration_fits(evidence):
        slope = [round(value, 3) for value in fit["slope"]]
        intercept = [round(value, 3) for value in fit["intercept"]]
        failed = f"; no fit was possible for {', '.join(fit['unfitted'])}" if fit["unfitted"] else ""
        yield (
            f"Calibration of {fit['output']} on {fit['cases']}: logits × {slope} + {intercept}{failed}",
            StoredRun.SUMMARY,
        )


def describe_thresholds(evidence: RunEvidence) -> Facts:
    """The thresholds from validation."""
    for fit in _iterate_calibration_fits(evidence):
        for label, rules in fit["thresholds"].items():
            thresholds = ", ".join(f"{threshold:.4g} ({rule})" for rule, threshold in rules.items())
            yield f"Thresholds for {label}, from validation cases: {thresholds}", StoredRun.SUMMARY


def _iterate_calibration_fits(evidence: RunEvidence) -> Iterator[dict[str, Any]]:
    """Yield the stored calibration of each output of each evaluated model.

    It has a ``slope`` and an ``intercept`` for the logits, and ``thresholds`` as ``{label: {rule: threshold}}``.
    """
    for evaluation in evidence.evaluations:
        yield from evaluation.record["model"].get("calibration", ())
