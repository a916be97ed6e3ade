"""Begin or resume a run: write its first files or load its checkpoint, and print its header and its notes.

`medvid.run` calls `begin_run` once the session is complete, just before training. It writes into the run's folder:

- the *record*: a JSON file that describes the run's model, data, status and notes, and later its results;
- the settings;
- the splits: the case ids of training, validation and test;
- the *identities*: salted hashes by which later commands recognise the run's cases and detect changes to them.

A *note* is a message to the user that is also kept in the record. A *flaw* is a note that makes the results less
trustworthy, stored under a code. A *fingerprint* is a hash of data or of code.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from medvid.cohort.fingerprints import (
    fingerprint,
    fingerprint_annotations,
    fingerprint_files,
    fingerprint_for_training,
    fingerprint_recordings,
    fingerprint_test,
    fingerprint_test_annotations,
    salt_annotation_hashes,
    salt_file_hashes,
)
from medvid.cohort.memory import CaseMemory
from medvid.cohort.model_labels import count_masks
from medvid.cohort.pseudonyms import key_fingerprint, write_paths
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.unlabelled import count_patients
from medvid.fitting.session import Session
from medvid.fitting.steps import uses_validation_for_blending
from medvid.hub.published import warn_if_unfinished
from medvid.own.callback_fingerprints import accept_repaired_callback, fingerprint_callbacks
from medvid.own.fingerprints import describe_unchecked_code, fingerprint_code, fingerprint_metrics
from medvid.own.heads import require_trained_heads
from medvid.own.recipes import record_recipe
from medvid.runs.experiment import describe_experiment
from medvid.runs.flaws import collect_flaws
from medvid.runs.weights import read_initial_weights
from medvid.settings.heads import describe_disabled_heads
from medvid.settings.method import summarise_method
from medvid.settings.stored import format_config
from medvid.system.environment import describe_environment, format_now, get_command_line
from medvid.system.header import show_notes
from medvid.system.nvidia import format_gpu_warning
from medvid.system.sharing import pause_gc
from medvid.training.advice import list_data_notes, list_training_notes
from medvid.training.checkpoint import restore_session
from medvid.training.followed_method import describe_followed_method
from medvid.training.header import print_header, print_import_report
from medvid.training.loss_module import describe_loss_parameters
from medvid.training.pretrained.frozen import record_initial_hashes
from medvid.training.resume import ResumeState
from medvid.training.trial import try_custom_code
from medvid_core.io.files import atomic_write, write_text
from medvid_core.io.json import write_json
from medvid_core.models.info import INFERENCE_FLAG_FIELDS
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.runs.stored import FORMAT, StoredRun


def begin_run(session: Session, resume_state: ResumeState | None, notes: Sequence[Note]) -> None:
    """Write the first record, or load the checkpoint of a resumed run. ``notes`` are those of the earlier set-up steps.

    All checks run before anything is written, so that a retry with the same ``--out`` finds no run in the way.
    """
    if resume_state is not None:
        _resume_run(session, resume_state, notes)
    else:
        _begin_new_run(session, notes)


def _begin_new_run(session: Session, setup_notes: Sequence[Note]) -> None:
    notes = [*setup_notes, *list_training_notes(session)]
    notes += _check_new_run(session)
    notes += _check_initial_weights(session)
    data_notes = _write_first_record(session, is_new=True)
    _print_loaded_weights(session)
    record_initial_hashes(session)
    notes += _record_fitting_options(session)
    _record_base_weights(session)
    _record_and_show_notes(session, notes, data_notes)


def _resume_run(session: Session, resume_state: ResumeState, setup_notes: Sequence[Note]) -> None:
    notes = [*setup_notes, *list_training_notes(session)]
    notes += _check_initial_weights(session)
    restore_session(session, resume_state.num_processes)
    accept_repaired_callback(session.run.record)
    update_metric_fingerprints(session)
    has_shown_notes = "notes" in session.run.record
    recorded_notes = _write_first_record(session, is_new=False)
    _print_loaded_weights(session)
    _record_base_weights(session)
    if has_shown_notes:
        for note in recorded_notes:
            session.progress.say(f"note     {note}", "detail")  # only the log repeats them
    _record_and_show_notes(session, notes, () if has_shown_notes else recorded_notes)


def _check_initial_weights(session: Session) -> list[Note]:
    """Return a warning if the initial weights come from a run that has not finished."""
    weights = session.composed.weights_file
    return list(warn_if_unfinished(weights and StoredRun.of_model(weights).path))


def _print_loaded_weights(session: Session) -> None:
    if session.import_report is not None:
        print_import_report(session.progress, session.import_report, is_published=bool(session.weights_source))


def _record_base_weights(session: Session) -> None:
    """Record the published weights that complete the model, if the run saves only the weights that it trains."""
    if session.base is not None:
        session.run.update(base=asdict(session.base))


def _record_and_show_notes(session: Session, notes: Sequence[Note], recorded_notes: Sequence[Note]) -> None:
    """Add to the record the ``notes`` that it lacks, and show them after the ``recorded_notes``."""
    recorded_texts = session.run.record["notes"]
    new_notes = {str(note): note for note in notes if str(note) not in recorded_texts}
    session.run.update(notes=[*recorded_texts, *new_notes], flaws=collect_flaws(notes, session.run.record))
    show_notes(session.progress, [*recorded_notes, *new_notes.values()])


def _check_new_run(session: Session) -> list[Note]:
    """Test the loss, the output layers and any user-defined code, and hash that code. Return notes on them."""
    notes: list[Note] = [*describe_loss_parameters(session.loss), *try_custom_code(session)]
    loaded_keys = session.import_report.loaded if session.import_report else ()
    require_trained_heads(session.composed, session.network, session.loss, loaded_keys)
    notes += describe_disabled_heads(session.composed)
    notes += _fingerprint_code(session)
    return notes


def _fingerprint_code(session: Session) -> list[str]:
    """Add hashes of user-defined code to the record in memory. Return notes on code that cannot be hashed."""
    metrics = [metric.name for metric in session.scorer.metrics]
    function_names = session.config.optimizer.name, session.config.augment.transform
    if fingerprints := fingerprint_code(session.info, session.composed.loss_terms, metrics, *function_names):
        session.run.record["fingerprints"] = fingerprints
    if recipe := record_recipe(session.composed.model):
        session.run.record["derived_model"] = recipe
    session.run.record["callbacks"] = fingerprint_callbacks()
    return list(describe_unchecked_code(fingerprints))


def update_metric_fingerprints(session: Session) -> None:
    """Update the hashes of user-defined metrics in a stored run's record, as they may have been replaced or edited."""
    record = session.run.record
    metrics = fingerprint_metrics(session.info.outputs, [metric.name for metric in session.scorer.metrics])
    if metrics or record.get("fingerprints"):
        record["fingerprints"] = {"model": session.info.to_dict(), **record.get("fingerprints", {}), "metrics": metrics}


@pause_gc()
def _write_first_record(session: Session, is_new: bool) -> Sequence[Note]:
    """Write the settings, the splits and the record, and print the header. Return the notes in the record."""
    run = session.run
    data = session.data
    case_ids = _list_case_ids(session)
    if data.unlabelled:
        case_ids["unlabelled"] = [case.case_id for case in data.unlabelled]
    if data.omitted:
        case_ids["omitted"] = sorted(data.omitted)
    # All processes hash the files, because the others could time out while they wait for the main one.
    file_fingerprints = _fingerprint_files(session) if is_new else {}
    if run.main:
        _write_settings_and_cases(session, case_ids, file_fingerprints, is_new)
        if data.index.paths:
            session.progress.say(write_paths(run.directory, data.index.paths))
    has_notes = "notes" in run.record
    notes = make_remarks("note", run.record["notes"]) if has_notes else list_data_notes(session)
    run.update(
        **_build_training_entries(session),
        **_build_provenance_entries(session),
        notes=list(map(str, notes)),
        flaws=collect_flaws(notes, run.record),
    )
    print_header(session.progress, run.record)
    for line in format_gpu_warning(session.accelerator.device):
        session.progress.say(line, "once")
    if session.state.step:
        session.progress.say(f"resumes  at step {session.state.step}")
    return notes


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
        "scan": session.backend,
        "preprocess": session.prepared,
        "metrics": describe_metrics(session),
    }


def _build_provenance_entries(session: Session) -> dict[str, Any]:
    """Return the entries on the machine and on where the settings come from. A resumed run keeps the latter."""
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
    split_ids = _list_case_ids(session)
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


def _list_case_ids(session: Session) -> dict[str, list[str]]:
    return {split: [case.case_id for case in cases] for split, cases in session.data.splits.items()}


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


def _fingerprint_files(session: Session) -> dict[str, tuple[str, ...]]:
    """Return hashes of the files of each case that the run uses."""
    data = session.data
    config = session.config
    used_ids = {case.case_id for cases in data.splits.values() for case in cases} - data.omitted
    cases = [case for case in data.index.cases if case.case_id in used_ids]  # as they are before any preprocessing
    return fingerprint_files(cases, config.clip.fan_crop, config.data_root)


def _write_settings_and_cases(
    session: Session,
    split_ids: Mapping[str, Sequence[str]],
    file_fingerprints: Mapping[str, Sequence[str]],
    is_new: bool,
) -> None:
    """Write the settings, the case ids of each split, and the hashes by which the run recognises its cases later.

    A resumed run keeps the last two files. A new run overwrites any that a killed attempt has left.
    """
    folder = session.run.directory
    session.run.checkpoints.mkdir(parents=True, exist_ok=True)
    write_text(folder / StoredRun.CONFIG, format_config(session.config))
    if is_new or not (folder / StoredRun.SPLITS).is_file():
        write_json(folder / StoredRun.SPLITS, split_ids)
    if is_new or not (folder / StoredRun.IDENTITIES).is_file():  # not indented: that is slow, and only medvid reads it
        with (
            atomic_write(folder / StoredRun.IDENTITIES, private=True) as path,
            open(path, "w", encoding="utf-8") as file,
        ):
            file.writelines(_list_identities(session, file_fingerprints))
            file.write("\n")


def _list_identities(session: Session, file_fingerprints: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield, in chunks, the JSON text of the salted hashes by which the run recognises its cases later."""
    splits = session.data.splits
    clips_per_case = Counter(splits["train"][item.case].case_id for item in session.items)
    cases = [case for split_cases in splits.values() for case in split_cases]
    index = session.data.index
    hashes = fingerprint_annotations(index, session.composed.outputs(index.outputs))
    train_and_val_ids = {case.case_id for case in (*splits["train"], *splits["val"])}

    def describe_contents(memory: CaseMemory) -> dict[str, object]:
        train_and_val_cases = (case for case in index.cases if case.case_id in train_and_val_ids)
        annotations = salt_annotation_hashes(hashes, train_and_val_cases, memory.salt)
        return {"annotations": annotations, "files": salt_file_hashes(file_fingerprints, memory.salt)}

    if session.data.unlabelled:
        train_ids = {case.case_id for case in splits["train"]}
        cases += [case for case in session.data.unlabelled if case.case_id not in train_ids]
    yield from CaseMemory.stream_json(cases, clips_per_case, index.synthetic, describe_contents)


def _record_fitting_options(session: Session) -> list[Note]:
    """Record how the post-training fits (calibration, thresholds) will be made, and return notes on that."""
    notes: list[Note] = []
    train = session.config.train
    weights = session.composed.weights_file
    session.run.update(**session.fitting.to_record())
    only_copies_model = train.max_steps == 0 and not session.fitting.must_refit
    if weights and only_copies_model:
        notes += _inherit_fits(session, StoredRun.of_model(weights))
    if session.fitting.keeps_last:
        text = "The last weights are kept, so that the validation scores of the network are unbiased."
        notes.append(Remark("note", text))
    elif uses_validation_for_blending(session.network, train, session.data):
        notes.append(
            "With train.patience, the validation patients also select the weights, which inflates their scores."
        )
    return notes


def _inherit_fits(session: Session, earlier_run: StoredRun) -> list[str]:
    """Copy the earlier run's warning ("caveat") and its list of fits. Return notes on the fits that cannot be kept."""
    earlier_record = earlier_run.training_record
    entries = {key: earlier_record[key] for key in ("caveat", "fitted_on_validation") if key in earlier_record}
    session.run.update(inherits=True, **entries)
    lost_fits = getattr(session.import_report, "lost_fits", ())
    return [f"The {fit} of --weights cannot be kept, since your classes or settings differ." for fit in lost_fits]
