"""Build the entries of a run's *record*, the JSON file that describes the run. Abridged, they look like this::

    {"status": "running", "seed": 0, "batch_size": 8,
     "model": {"name": "…/unet", "parameters": 1200000, "trainable": "all"},
     "dataset": {"name": "…", "cases": {"train": 70, "val": 10, "test": 20}, "fingerprint": "…"},
     "metrics": {"dice": true, "hd95": false}}

A resumed run starts with its earlier record, of which it keeps some entries. A *fingerprint* is a hash of data or of
code, by which later commands detect that either has changed.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from medvid.cohort.fingerprints import (
    fingerprint,
    fingerprint_for_training,
    fingerprint_recordings,
    fingerprint_test,
    fingerprint_test_annotations,
)
from medvid.cohort.model_labels import count_masks
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.unlabelled import count_patients
from medvid.fitting.session import Session
from medvid.own.callback_fingerprints import fingerprint_callbacks
from medvid.own.fingerprints.recording import describe_unchecked_code, fingerprint_code, fingerprint_metrics
from medvid.own.recipes import record_recipe
from medvid.runs.experiment import describe_experiment
from medvid.runs.weights import read_initial_weights
from medvid.settings.method import summarise_method
from medvid.system.environment import describe_environment, format_now, get_command_line
from medvid.training.begin.case_files import list_case_ids
from medvid.training.followed_method import describe_followed_method
from medvid_core.models.info import INFERENCE_FLAG_FIELDS
from medvid_core.runs.stored import FORMAT


def describe_run(session: Session) -> dict[str, Any]:
    """Return the entries with which a run begins or resumes."""
    return {**_build_training_entries(session), **_build_provenance_entries(session)}


def _build_training_entries(session: Session) -> dict[str, Any]:
    """Return the entries of the record that say which model is trained, how, and on which data."""
    run = session.run
    config = session.config
    entries: dict[str, Any] = {
        "format": FORMAT,
        "status": "running",
        "directory": str(run.directory),
        "preset": config.preset,
    }
    if appearance_statistics := session.info.form:  # of the training videos, for test-time normalisation
        entries["form"] = appearance_statistics.to_dict()
    entries |= {name: True for name in INFERENCE_FLAG_FIELDS if getattr(session.info, name)}
    published_method = describe_followed_method(session)
    variant = summarise_method(published_method) if published_method else session.info.variant
    entries |= {
        "seed": config.seed,
        "precision": config.train.precision,
        "batch_size": session.batches.batch_size,
        "started": run.record.get("started", format_now()),
        "model": _describe_model(session, variant),
    }
    if published_method:
        entries["method"] = published_method
    if experiment := describe_experiment(run.directory):
        entries["experiment"] = experiment
    return entries | {
        "dataset": describe_dataset(session),
        "key_fingerprint": "" if session.data.index.synthetic else key_fingerprint(),
        "weights": read_initial_weights(session.info.weights, run.record),
        "scan": session.backend,  # the implementation of Mamba's selective scan
        "preprocess": session.prepared,
        "metrics": describe_metrics(session),
    }


def _build_provenance_entries(session: Session) -> dict[str, Any]:
    """Return the entries on the machine and on the source of the settings. A resumed run keeps those on the source."""
    record = session.run.record
    resolved = session.composed
    plan = resolved.plan.to_dict() if resolved.plan else None
    origins = {key: str(origin) for key, origin in resolved.origins.items()}
    return {
        **describe_environment(session.registry, session.accelerator.device, session.accelerator.num_processes),
        "command": record.get("command", get_command_line()),
        "plan": record.get("plan", plan),
        "origins": record.get("origins", origins),
    }


def _describe_model(session: Session, variant: str) -> dict[str, object]:
    """Return the entry ``model`` of the record."""
    parameters = list(session.network.parameters())
    entry: dict[str, object] = {
        "name": session.info.name,
        "version": session.info.version,
        "parameters": sum(parameter.numel() for parameter in parameters),
        "trained_parameters": sum(parameter.numel() for parameter in parameters if parameter.requires_grad),
        "trainable": session.config.train.trainable,
    }
    if variant:
        entry["variant"] = variant
    return entry


def describe_metrics(session: Session) -> dict[str, bool]:
    """Return the entry ``metrics`` of the record: for each, whether higher is better."""
    return {metric.name: session.higher_is_better(metric.name) for metric in session.scorer.metrics}


def describe_dataset(session: Session) -> dict[str, object]:
    """Return the entry ``dataset`` of the record: the sizes of the splits, the outputs, and hashes of the data."""
    config = session.config
    data = session.data
    stored_entry = session.run.record.get("dataset") or {}  # empty for a new run
    split_ids = list_case_ids(session)
    num_model_labelled, num_masks = count_masks(data.splits["train"])
    entry: dict[str, object] = {
        "name": config.dataset.name,
        "root": config.data_root,
        "synthetic": data.index.synthetic,
        "cases": {split: len(cases) for split, cases in data.splits.items()},
    }
    if data.omitted:  # the cases that are not used, to save time
        entry["omitted"] = {split: len(data.omitted.intersection(ids)) for split, ids in split_ids.items()}
    entry["classes"] = list(session.info.outputs[0].classes)
    entry["outputs"] = [output.to_dict() for output in session.info.outputs]
    # A resumed run does not check the masks again, so it keeps the cases that were skipped when it began.
    entry["skipped"] = {**stored_entry.get("skipped", {}), **data.index.skipped}
    # The cases that are in no split, because their patients would be in two. A resumed run keeps its first list.
    if overlap_ids := stored_entry.get("shared", list(data.overlap_ids)):
        entry["shared"] = overlap_ids
    entry["fingerprint"] = data.fingerprint or fingerprint(data.index)
    entry.update(_fingerprint_splits(session, split_ids))
    entry["has_random_split"] = not config.split.file and not has_predefined_splits(data.index.cases)
    entry["recordings"] = fingerprint_recordings(data.index)
    entry["test_fingerprint"] = fingerprint_test(data, session.info.outputs)
    if num_model_labelled:
        entry["training_masks"] = {"all": num_masks, "model_labelled": num_model_labelled}
    if data.unlabelled:
        entry["unlabelled"] = count_patients(data)
    return entry


def _fingerprint_splits(session: Session, split_ids: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Return one hash of the training and validation data, and another of the test labels.

    They are separate, so that a run of which only the test labels have changed is scored again, not trained again.
    """
    index = session.data.index
    outputs = session.composed.outputs(index.outputs)
    return {
        "training_fingerprint": fingerprint_for_training(index, {*split_ids["train"], *split_ids["val"]}),
        "test_annotations": fingerprint_test_annotations(index, outputs, set(split_ids["test"])),
    }


def add_code_fingerprints(session: Session) -> list[str]:
    """Add hashes of user-defined code to the record in memory. Return notes on code that cannot be hashed."""
    metric_names = [metric.name for metric in session.scorer.metrics]
    function_names = session.config.optimizer.name, session.config.augment.transform
    fingerprints = fingerprint_code(session.info, session.composed.loss_terms, metric_names, *function_names)
    if fingerprints:
        session.run.record["fingerprints"] = fingerprints
    if recipe := record_recipe(session.composed.model):  # how the user has modified an installed model
        session.run.record["derived_model"] = recipe
    session.run.record["callbacks"] = fingerprint_callbacks()
    return list(describe_unchecked_code(fingerprints))


def update_metric_fingerprints(session: Session) -> None:
    """Update the hashes of user-defined metrics in a stored run's record, as they may have been replaced or edited."""
    record = session.run.record
    metrics = fingerprint_metrics(session.info.outputs, [metric.name for metric in session.scorer.metrics])
    if metrics or record.get("fingerprints"):
        record["fingerprints"] = {"model": session.info.to_dict(), **record.get("fingerprints", {}), "metrics": metrics}
