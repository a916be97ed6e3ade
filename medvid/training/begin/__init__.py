"""Begin or resume a run: write its first files or load its checkpoint, and print its header and its notes.

`medvid.run` calls `begin_run` once the session is complete, just before training. It writes into the run's folder:

- the *record*: a JSON file that describes the run's model, data, status and notes, and later its results (`record`);
- the settings, the splits, and hashes by which later commands recognise the run's cases (`case_files`).

A *note* is a message to the user that is also kept in the record. A *flaw* is a note that makes the results less
trustworthy, stored under a code. A *fingerprint* is a hash of data or of code. A *fit* is something that is fitted
after training, such as a calibration or a threshold.
"""

from collections.abc import Sequence
from dataclasses import asdict

from medvid.fitting.session import Session
from medvid.fitting.steps import uses_validation_for_blending
from medvid.hub.published import warn_if_unfinished
from medvid.own.callback_fingerprints import accept_repaired_callback
from medvid.own.heads import require_trained_heads
from medvid.runs.flaws import collect_flaws
from medvid.settings.heads import describe_disabled_heads
from medvid.system.header import show_notes
from medvid.system.nvidia import format_gpu_warning
from medvid.system.sharing import pause_gc
from medvid.training.advice.on_data import list_data_notes
from medvid.training.advice.on_training import list_training_notes
from medvid.training.begin.case_files import write_settings_and_cases
from medvid.training.begin.record import (
    add_code_fingerprints,
    describe_run,
    update_metric_fingerprints,
)
from medvid.training.checkpoint import restore_session
from medvid.training.header import print_header, print_import_report
from medvid.training.loss_module import describe_loss_parameters
from medvid.training.pretrained.frozen import record_initial_hashes
from medvid.training.resume import ResumeState
from medvid.training.trial import try_custom_code
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.runs.stored import StoredRun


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
    notes += add_code_fingerprints(session)
    notes += _warn_of_unfinished_weights(session)

    recorded_notes = _write_files_and_print_header(session, is_new=True)
    _print_loaded_weights(session)
    record_initial_hashes(session)  # of the weights, to tell later which modules have stayed frozen
    notes += _record_fitting_options(session)
    _record_base_weights(session)

    added_notes = _add_notes_to_record(session, notes)
    show_notes(session.progress, [*recorded_notes, *added_notes])


def _resume_run(session: Session, resume_state: ResumeState, setup_notes: Sequence[Note]) -> None:
    notes = [*setup_notes, *list_training_notes(session)]
    notes += _warn_of_unfinished_weights(session)
    restore_session(session, resume_state.num_processes)
    accept_repaired_callback(session.run.record)
    update_metric_fingerprints(session)

    were_notes_shown = "notes" in session.run.record  # false if the run was killed before it recorded any
    recorded_notes = _write_files_and_print_header(session, is_new=False)
    _print_loaded_weights(session)
    _record_base_weights(session)

    if were_notes_shown:
        for note in recorded_notes:
            session.progress.say(f"note     {note}", "detail")  # only the log repeats them
    unseen_notes = () if were_notes_shown else recorded_notes
    added_notes = _add_notes_to_record(session, notes)
    show_notes(session.progress, [*unseen_notes, *added_notes])


def _check_new_run(session: Session) -> list[Note]:
    """Test the loss, the output layers and any user-defined code. Return notes on them."""
    notes: list[Note] = [*describe_loss_parameters(session.loss), *try_custom_code(session)]
    loaded_keys = session.import_report.loaded if session.import_report else ()
    require_trained_heads(session.composed, session.network, session.loss, loaded_keys)
    notes += describe_disabled_heads(session.composed)
    return notes


def _warn_of_unfinished_weights(session: Session) -> list[str]:
    """Return a warning if the initial weights come from a run that has not finished."""
    weights_file = session.composed.weights_file
    if weights_file is None:
        return []
    return warn_if_unfinished(StoredRun.of_model(weights_file).path)


@pause_gc()
def _write_files_and_print_header(session: Session, is_new: bool) -> Sequence[Note]:
    """Write the settings, the splits and the record, and print the header.

    Return the notes that the record now holds: those that it had before, or else new ones on the data.
    """
    run = session.run
    write_settings_and_cases(session, is_new)
    has_notes = "notes" in run.record
    notes = make_remarks("note", run.record["notes"]) if has_notes else list_data_notes(session)
    run.update(**describe_run(session), notes=list(map(str, notes)), flaws=collect_flaws(notes, run.record))

    print_header(session.progress, run.record)
    for line in format_gpu_warning(session.accelerator.device):
        session.progress.say(line, "once")
    if session.state.step > 0:
        session.progress.say(f"resumes  at step {session.state.step}")
    return notes


def _print_loaded_weights(session: Session) -> None:
    if session.import_report is not None:
        print_import_report(session.progress, session.import_report, is_published=bool(session.weights_source))


def _record_base_weights(session: Session) -> None:
    """Record the published weights that complete the model, if the run saves only the weights that it trains."""
    if session.base is not None:
        session.run.update(base=asdict(session.base))


def _add_notes_to_record(session: Session, notes: Sequence[Note]) -> list[Note]:
    """Add to the record the notes that it lacks, and return these."""
    recorded_texts = session.run.record["notes"]
    new_notes_by_text = {str(note): note for note in notes if str(note) not in recorded_texts}
    session.run.update(notes=[*recorded_texts, *new_notes_by_text], flaws=collect_flaws(notes, session.run.record))
    return list(new_notes_by_text.values())


def _record_fitting_options(session: Session) -> list[Note]:
    """Record how the fits will be made, and return notes on that."""
    notes: list[Note] = []
    train = session.config.train
    weights_file = session.composed.weights_file
    session.run.update(**session.fitting.to_record())
    only_copies_model = train.max_steps == 0 and not session.fitting.must_refit
    if weights_file and only_copies_model:
        notes += _inherit_fits(session, StoredRun.of_model(weights_file))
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
