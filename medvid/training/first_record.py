"""Begin or resume a run: write its first files or load its checkpoint, and show its header and its notes."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict

from medvid.cohort.drawn import count_masks
from medvid.cohort.fingerprints import (
    conceal_annotations,
    conceal_files,
    fingerprint,
    fingerprint_annotations,
    fingerprint_files,
    fingerprint_for_training,
    fingerprint_test,
    fingerprint_test_annotations,
    recordings,
)
from medvid.cohort.memory import Memory
from medvid.cohort.pseudonyms import key_fingerprint, write_paths
from medvid.cohort.splits import fixes_parts
from medvid.cohort.unlabelled import count_patients
from medvid.fitting.session import Session
from medvid.fitting.steps import judges_network
from medvid.hub.published import warn_if_unfinished
from medvid.own.callback_fingerprints import accept_repaired_callback, fingerprint_callbacks
from medvid.own.fingerprints import describe_unchecked_code, fingerprint_code, fingerprint_metrics
from medvid.own.heads import require_trained_heads
from medvid.own.recipes import record_recipe
from medvid.runs.experiment import describe_experiment
from medvid.runs.flaws import collect_flaws
from medvid.runs.weights import initial_weights
from medvid.settings.heads import list_left_out_heads
from medvid.settings.method import summarise_method
from medvid.settings.origins import DEFAULT
from medvid.settings.stored import format_config
from medvid.system.environment import describe_environment, get_command_line, now
from medvid.system.header import say_notes
from medvid.system.nvidia import card_lines
from medvid.system.sharing import collector_paused
from medvid.training.advice import on_data, on_training
from medvid.training.checkpoint import restore_session
from medvid.training.followed_method import describe_followed_method
from medvid.training.header import say_header, say_import
from medvid.training.loss_module import describe_loss_parameters
from medvid.training.pretrained import fits_anew, record_frozen_parts
from medvid.training.start import Start
from medvid.training.trial import try_own_code
from medvid_core.io.files import atomic_write, write_text
from medvid_core.io.json import write_json
from medvid_core.models.info import OF_ANSWERS
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.runs.stored import FORMAT, StoredRun


def begin_run(start: Start, session: Session, notes: Sequence[Note]) -> None:
    """Write the first record, or load the checkpoint of a resumed run; ``notes`` are those of the set-up so far.

    All that can be refused is refused before anything is written, so a retry with the same ``--out`` finds no run.
    """
    is_new = start.past is None
    notes = [*notes, *on_training(session, start)]
    if is_new:
        notes += [*describe_loss_parameters(session.loss), *try_own_code(session)]
        loaded = session.begun.loaded if session.begun else ()
        require_trained_heads(session.composed, session.network, session.loss, loaded)
        notes += list_left_out_heads(session.composed)
        notes += _fingerprint_code(session)
    notes += warn_if_unfinished(start.weights and StoredRun.of_model(start.weights).path)
    if not is_new:
        restore_session(session)
        accept_repaired_callback(session.run.record)
        update_metric_fingerprints(session)
    first_notes = _write_first_record(session, is_new)
    if session.begun is not None:
        say_import(session.progress, session.begun, is_published=bool(start.source))
    if is_new:
        record_frozen_parts(session)
        notes += _record_what_is_fitted(session, start)
    if session.base is not None:
        session.run.update(base=asdict(session.base))
    recorded = session.run.record["notes"]
    new = {str(note): note for note in notes if str(note) not in recorded}
    session.run.update(notes=[*recorded, *new], flaws=collect_flaws(notes, session.run.record))
    say_notes(session.progress, [*first_notes, *new.values()])


def _fingerprint_code(session: Session) -> list[str]:
    """Put the fingerprints of code that can be edited into the record, which is not written yet; return notes."""
    metrics = [metric.name for metric in session.scorer.metrics]
    names = session.config.optimizer.name, session.config.augment.transform
    if fingerprints := fingerprint_code(session.info, session.composed.loss_terms, metrics, *names):
        session.run.record["fingerprints"] = fingerprints
    if recipe := record_recipe(session.composed.model):
        session.run.record["derived_model"] = recipe
    session.run.record["callbacks"] = fingerprint_callbacks()
    return list(describe_unchecked_code(fingerprints))


def update_metric_fingerprints(session: Session) -> None:
    """Record the metrics with which a stored run is scored from now on: they may be others, or have been edited."""
    record = session.run.record
    metrics = fingerprint_metrics(session.info.outputs, [metric.name for metric in session.scorer.metrics])
    if metrics or record.get("fingerprints"):
        record["fingerprints"] = {"model": session.info.to_dict(), **record.get("fingerprints", {}), "metrics": metrics}


@collector_paused()
def _write_first_record(session: Session, is_new: bool) -> Sequence[Note]:
    """Write configuration, splits and the record, and show the header. Return the notes in the record."""
    run, config, data = session.run, session.config, session.data
    parts = _list_case_ids(session)
    unlabelled = {"unlabelled": [case.case_id for case in data.unlabelled]} if data.unlabelled else {}
    others = unlabelled | ({"omitted": sorted(data.omitted)} if data.omitted else {})
    files = (
        _fingerprint_files(session) if is_new else {}
    )  # in all processes, as they may not wait long for the main one
    if run.main:
        _write_settings_and_cases(session, parts | others, files, is_new)
    if run.main and data.index.paths:
        session.progress.say(write_paths(run.directory, data.index.paths))
    parameters = list(session.network.parameters())
    method = describe_followed_method(session)
    variant = summarise_method(method) if method else session.info.variant
    # A resumed run has shown its notes before, so only its log repeats them.
    notes = make_remarks("note", run.record["notes"]) if "notes" in run.record else on_data(session)
    run.update(
        format=FORMAT,
        status="running",
        directory=str(run.directory),
        preset=config.preset,
        **({"form": session.info.form.to_dict()} if session.info.form else {}),
        **{name: True for name in OF_ANSWERS if getattr(session.info, name)},
        seed=config.seed,
        precision=config.train.precision,
        batch_size=session.batches.batch_size,
        started=run.record.get("started", now()),
        model={
            "name": session.info.name,
            "version": session.info.version,
            "parameters": sum(p.numel() for p in parameters),
            "trained_parameters": sum(p.numel() for p in parameters if p.requires_grad),
            "trainable": session.config.train.trainable,
            **({"variant": variant} if variant else {}),
        },
        **({"method": method} if method else {}),
        **({"experiment": experiment} if (experiment := describe_experiment(run.directory)) else {}),
        dataset=describe_dataset(session),
        key_fingerprint="" if data.index.synthetic else key_fingerprint(),
        weights=initial_weights(session.info.weights, run.record),
        scan=session.backend,
        preprocess=session.prepared,
        metrics=describe_metrics(session),
        **describe_environment(session.registry, session.accelerator.device, session.accelerator.num_processes),
        # a resumed run keeps the command that began it
        command=run.record.get("command", get_command_line()),
        plan=run.record.get("plan", session.composed.plan and session.composed.plan.to_dict()),
        origins=run.record.get("origins", {key: str(origin) for key, origin in session.composed.origins.items()}),
        notes=list(map(str, notes)),
        flaws=collect_flaws(notes, run.record),
    )
    say_header(session.progress, run.record)
    for line in card_lines(session.accelerator.device):
        session.progress.say(line, "once")
    if session.state.step:
        session.progress.say(f"resumes  at step {session.state.step}")
    return notes


def describe_metrics(session: Session) -> dict[str, bool]:
    """Return the entry ``metrics`` of the record: for each, whether higher is better."""
    return {metric.name: session.higher_is_better(metric.name) for metric in session.scorer.metrics}


def describe_dataset(session: Session) -> dict[str, object]:
    """Return the entry ``dataset`` of the record."""
    record = session.run.record
    config = session.config
    data = session.data
    parts = _list_case_ids(session)
    omitted = {part: len(data.omitted.intersection(ids)) for part, ids in parts.items()} if data.omitted else {}
    by_model, masks = count_masks(data.splits["train"])
    shared = record.get("dataset", {}).get("shared", list(data.shared))
    return {
        "name": config.dataset.name,
        "root": config.data_root,
        "synthetic": data.index.synthetic,
        "cases": {part: len(cases) for part, cases in data.splits.items()},
        **({"omitted": omitted} if omitted else {}),
        "classes": list(session.info.outputs[0].classes),
        "outputs": [output.to_dict() for output in session.info.outputs],
        # a resumed run does not look at masks again
        "skipped": {**(record.get("dataset") or {}).get("skipped", {}), **data.index.skipped},
        **({"shared": shared} if shared else {}),
        "fingerprint": data.fingerprint or fingerprint(data.index),
        **_fingerprint_splits(session, parts),
        "has_random_split": not config.split.file and not fixes_parts(data.index.cases),
        "recordings": recordings(data.index),
        "test_fingerprint": fingerprint_test(data, session.info.outputs),
        **({"training_masks": {"all": masks, "model_labelled": by_model}} if by_model else {}),
        **({"unlabelled": count_patients(data)} if data.unlabelled else {}),
    }


def _list_case_ids(session: Session) -> dict[str, list[str]]:
    return {part: [case.case_id for case in cases] for part, cases in session.data.splits.items()}


def _fingerprint_splits(session: Session, parts: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Return the hashes that tell an edit of test labels, after which a run is scored again, from any other."""
    index = session.data.index
    outputs = session.composed.outputs(index.outputs)
    return {
        "training_fingerprint": fingerprint_for_training(index, {*parts["train"], *parts["val"]}),
        "test_annotations": fingerprint_test_annotations(index, outputs, set(parts["test"])),
    }


def _fingerprint_files(session: Session) -> dict[str, tuple[str, ...]]:
    data = session.data
    config = session.config
    used = {case.case_id for cases in data.splits.values() for case in cases} - data.omitted
    cases = [case for case in data.index.cases if case.case_id in used]  # as they are before any preprocessing
    return fingerprint_files(cases, config.clip.fan_crop, config.data_root)


def _write_settings_and_cases(
    session: Session, parts: Mapping[str, Sequence[str]], files: Mapping[str, Sequence[str]], is_new: bool
) -> None:
    """Write the settings, the case ids of each part, and what the run remembers of these cases.

    A resumed run keeps the last two. A new run may find the files of a killed start.
    """
    folder = session.run.directory
    session.run.checkpoints.mkdir(parents=True, exist_ok=True)
    write_text(folder / StoredRun.CONFIG, format_config(session.config))
    if is_new or not (folder / StoredRun.SPLITS).is_file():
        write_json(folder / StoredRun.SPLITS, parts)
    if is_new or not (folder / StoredRun.IDENTITIES).is_file():  # nobody reads it, and indenting is slow
        with (
            atomic_write(folder / StoredRun.IDENTITIES, private=True) as path,
            open(path, "w", encoding="utf-8") as file,
        ):
            file.writelines(_list_identities(session, files))
            file.write("\n")


def _list_identities(session: Session, files: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield the JSON of what the run needs to recognise its cases later."""
    splits = session.data.splits
    clips = Counter(splits["train"][item.case].case_id for item in session.items)
    cases = [case for part in splits.values() for case in part]
    index = session.data.index
    hashes = fingerprint_annotations(index, session.composed.outputs(index.outputs))
    learnt = {case.case_id for case in (*splits["train"], *splits["val"])}

    def describe_contents(memory: Memory) -> dict[str, object]:
        annotations = conceal_annotations(hashes, (case for case in index.cases if case.case_id in learnt), memory.salt)
        return {"annotations": annotations, "files": conceal_files(files, memory.salt)}

    if session.data.unlabelled:
        trained = {case.case_id for case in splits["train"]}
        cases += [case for case in session.data.unlabelled if case.case_id not in trained]
    yield from Memory.json_of(cases, clips, index.synthetic, describe_contents)


def _record_what_is_fitted(session: Session, start: Start) -> list[Note]:
    """Record what a new run will fit again after training, and which weights it will keep; return notes."""
    notes: list[Note] = []
    is_given = start.composed.origins["train.lesion_threshold"] != DEFAULT
    may_fit_threshold = session.config.train.lesion_threshold is None or not is_given
    if may_fit_threshold and (lesions := getattr(session.begun, "lesions", None)):
        session.run.update(earlier_lesions=lesions)
    if fits_anew(start.composed, session.begun):
        session.run.update(fits_anew=True)
    elif start.weights and session.config.train.max_steps == 0:
        earlier = StoredRun.of_model(start.weights).training_record
        remarks = {key: earlier[key] for key in ("caveat", "fitted_on_validation") if key in earlier}
        session.run.update(inherits=True, **remarks)
        for fit in getattr(session.begun, "lost_fits", ()):
            notes.append(f"not taken from --weights, since your classes or settings differ: the {fit}")
    if judges_network(session) and session.config.train.patience:
        notes.append("with train.patience, the patients who judge the network also choose it, and flatter it")
    elif judges_network(session):
        session.run.update(keeps_last=True)
        text = "the last weights are kept, so that the validation patients can judge the network fairly"
        notes.append(Remark("note", text))
    return notes
