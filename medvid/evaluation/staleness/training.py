"""Describe how the current training settings, metrics and initial weights differ from those of a stored run.

Each description continues a sentence that begins with the run's folder: "FOLDER was trained with seed=0, not 1."
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.own.callback_fingerprints import describe_changed_callbacks
from medvid.own.recipes import describe_changed_recipe
from medvid.own.specs import is_custom_name, shorten_name
from medvid.settings.loss_terms import parse_loss
from medvid_core.plugins import normalise_name
from medvid_core.runs.stored import StoredRun


def describe_changed_training(run: StoredRun, inputs: ResultInputs) -> Iterator[str]:
    """Yield how the settings, the metrics, the callbacks and the initial weights differ from those of a run."""
    if inputs.settings:
        yield from _describe_changed_settings(read_settings(run.path), inputs.settings)
    if inputs.metrics:
        yield from _describe_changed_metrics(run, inputs.metrics)
    if inputs.resolved:
        if change := describe_changed_callbacks(run.training_record, inputs.is_resumed):
            yield change
        if change := describe_changed_recipe(run.training_record):
            yield change
    run_weights = run.record.get("begun_from")  # the run's initial weights
    new_weights = inputs.initial_weights
    if new_weights is not None and identify_weights(run_weights) != identify_weights(new_weights):
        yield f"was trained from {_describe_weights(run_weights)}, not from {_describe_weights(new_weights)}."


def _describe_changed_settings(run_settings: Mapping[str, Any], settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield a description of each setting that differs from the run's."""
    for key, value in settings.items():
        run_value = run_settings.get(key)
        if run_value == value:
            continue
        if key == "loss.name" and _parse_loss_terms(run_value) == _parse_loss_terms(value):  # only spelt differently
            continue
        # The name of a custom model ends with a checksum of its code, which `shorten_name` removes.
        is_custom_model = key == "model.name" and is_custom_name(value)
        if is_custom_model and shorten_name(str(run_settings[key])) == shorten_name(value):
            yield describe_edited_code(value)
        elif value == "":
            yield f"was trained with {key}={run_value}, not without it."
        elif run_value == "":
            yield f"was trained without {key}, not with {value}."
        else:
            yield f"was trained with {key}={run_value}, not {value}."


def _describe_changed_metrics(run: StoredRun, metrics: Sequence[str]) -> Iterator[str]:
    """Yield a description if the run lacks one of these metrics, or if they put another of its metrics first.

    The order matters because the first metric selects the checkpoint.
    """
    scored_names = [strip_package(name) for name in run.record.get("metrics", ())]
    configured_names = [strip_package(name) for name in read_settings(run.path)["metrics"]]
    requested_names = [strip_package(name) for name in metrics]
    is_reordered = requested_names[0] in configured_names[1:] and configured_names[0] in requested_names
    has_new_metric = not {*configured_names, *scored_names}.issuperset(requested_names)
    if is_reordered or has_new_metric:
        yield f"was trained with the metrics {', '.join(configured_names)}, not {', '.join(requested_names)}."


def strip_package(name: str) -> str:
    """Return a component's normalised name without its package: ``dice`` for ``medvid-standard/dice``."""
    return normalise_name(name.rpartition("/")[2])


def _parse_loss_terms(loss: object) -> list[tuple[str, float]]:
    """Return the name and the weight of each term of a loss."""
    return [(strip_package(name), weight) for name, weight in parse_loss(str(loss))]


def describe_edited_code(component: str) -> str:
    """Describe that the user has edited the code of their own model, loss or other component."""
    return f"was trained with other code for {shorten_name(component)}, which you have edited."


def identify_weights(initial_weights: Mapping[str, Any] | None) -> tuple[Any, ...] | None:
    """Return what identifies a run's initial weights, wherever their file is; None for random ones."""
    return (initial_weights.get("sha256"), initial_weights.get("source")) if initial_weights else None


def _describe_weights(weights: Mapping[str, Any] | None) -> str:
    if not weights:
        return "random weights"
    kind = f" ({weights['source']})" if weights.get("source") else ""
    return f"{weights.get('file')}{kind} of SHA-256 {str(weights.get('sha256'))[:12]}…"
