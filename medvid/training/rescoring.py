"""Score a finished run again, with other metrics, scoring settings or test annotations.

The model file is scored as it is: no checkpoint is selected, and no post-training fit is repeated. The run's scores are
replaced only once all cases have new ones, and its status stays "done" throughout.

The *record* is the dict of facts and results that a run stores as JSON. ``run.update(…)`` changes it, and also writes
it if ``run.main`` is true. A `Session` holds the run's network, data, scorer and settings (``session.composed``).

`score_again` takes these steps:

1. `_open_session` opens the run as if to resume it, with writing turned off, and updates the record in memory.
2. `_update_overlap_and_alarms` adapts the loaded model to the new settings and metrics.
3. `evaluate` scores the cases.
4. `_replace_results` turns writing on, and writes all files.

The record keeps, under `VALIDATED_WITH`, the settings with which the original validation chose the weights::

    {"evaluate.at": …, "evaluate.prompt": "none", "clip.overlap": 0, "metric": "dice"}
"""

import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.output_cache import OutputCache
from medvid.evaluation.staleness.check import list_changed_scoring
from medvid.fitting.session import Session
from medvid.fitting.thresholds import choose_thresholds
from medvid.formatting import as_float
from medvid.reports.overlay import FOLDER as OVERLAYS
from medvid.runs.records import IS_SCORING, VALIDATED_WITH, read_validation_metric, truncate_log
from medvid.settings.evaluation import VALIDATION_KEYS
from medvid.settings.parsing import quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.stored import format_config
from medvid.system.devices import choose_backends
from medvid.training.begin.record import describe_dataset, describe_metrics, update_metric_fingerprints
from medvid.training.checkpoint_stub import shrink_checkpoints_when_done
from medvid.training.cohort import load_cohort, prepare_cohort
from medvid.training.feeding.folder import open_output_cache
from medvid.training.finish import FinalScores, choose_scored_cases, evaluate, write_report
from medvid.training.followed_method import record_scoring_of_method
from medvid.training.optimizer import freeze
from medvid.training.outcome import reserve_run
from medvid.training.run_setup import RunSetup
from medvid.training.setup import assemble_session, build_learner
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import StoppedError
from medvid_core.io.files import write_text
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.loading import load_model
from medvid_core.observers import Observers
from medvid_core.runs.stored import StoredRun

_OPTIONAL_RESULTS = ("live", "frames_alone", "changed_cases")
"""Entries of the record that a scoring writes only if they apply. They are removed first, so that none is stale."""


def was_scored_again(directory: Path) -> bool:
    """Return whether `score_again` has replaced the results of a run, or has begun to."""
    return VALIDATED_WITH in StoredRun(directory).training_record


def score_again(directory: Path, resolved: ResolvedConfig, expect_processes: int | None = None) -> None:
    """Replace the scores, the tables and the report of a finished run. ``resolved`` has the new scoring settings.

    Raises:
        MedvidError: the data or the model cannot be used. StoppedError: the user, or a scheduler, has stopped it.
    """
    no_initial_weights = PlanAndWeights()
    reservation = reserve_run(
        resolved, no_initial_weights, out=None, resume=directory, expect_processes=expect_processes
    )
    try:
        with reservation as setup, shrink_checkpoints_when_done(setup):
            _score_and_write(setup)
    except KeyboardInterrupt as error:
        raise StoppedError(f"Stopped while {directory} was scored again.") from error


def _score_and_write(setup: RunSetup) -> None:
    session = _open_session(setup)
    stored_alarms = setup.resume_state.alarm_thresholds if setup.resume_state else {}
    with open_output_cache(session.config, session.network, session.accelerator) as cache:
        session = replace(session, scorer=replace(session.scorer, run_network=cache.run))
        # Show the progress, and stop at once on Ctrl-C or SIGTERM.
        with session.progress, session.stop, session.stop.interruptible(True):
            _update_overlap_and_alarms(session, stored_alarms)
            cases = choose_scored_cases(session)
            results = evaluate(session, cases, Observers(session.registry, enabled=False))
            _replace_results(session, results, cache)


def _open_session(setup: RunSetup) -> Session:
    """Return the session of a finished run, whose network is that of the model file. Its record is only in memory."""
    setup.run.main = False  # nothing is written until `_replace_results`
    unprepared_cohort = load_cohort(setup)
    cohort = prepare_cohort(setup, unprepared_cohort)
    learner = build_learner(setup, cohort)
    session = assemble_session(setup, cohort, replace(learner, network=_load_trained_network(setup)))
    _restore_progress(session)
    _record_scoring(session)
    for change in cohort.change_notes:
        session.note(change)
    return session


def _load_trained_network(setup: RunSetup) -> nn.Module:
    train = setup.resolved.config.train
    network = load_model(setup.run.stored.model_file).to(setup.accelerator.device)
    # The evaluation may compare it with an untrained network, which shares its frozen parts.
    freeze(network, setup.resolved.model, train.trainable)
    choose_backends(network, setup.accelerator.device, train.precision)
    return network


def _restore_progress(session: Session) -> None:
    """Restore the final training state from the record and the log, since the checkpoints may have been removed."""
    record = session.run.record
    state = session.state
    best = record.get("best") or {}
    state.best = as_float(best.get("value"))
    state.best_step = best.get("step") or 0
    state.step = max((line["step"] for line in session.run.stored.log), default=state.best_step)
    state.seconds = record.get("seconds") or 0.0
    train_ids = {case.case_id for case in session.data.splits["train"]}
    # The *damaged* cases are those that could not be read.
    state.damaged = {case_id: reason for case_id, reason in session.run.damaged.items() if case_id in train_ids}


def _record_scoring(session: Session) -> None:
    """Put the new metrics, settings and data into the record, and keep there the settings that validation used."""
    run = session.run
    record = run.record
    earlier_settings = read_settings(run.directory)
    validated_with = _read_validation_settings(record, earlier_settings)

    # Remove what the previous scoring has left in the record.
    outdated_notes = {_describe_other_validation(validated_with, earlier_settings), *record.pop("scoring_notes", ())}
    for key in _OPTIONAL_RESULTS:
        record.pop(key, None)

    # The *origin* of a setting says where its value came from, such as the command line.
    changed_keys = list_changed_scoring(run.stored, session.composed)
    changed_origins = {key: str(session.composed.origins[key]) for key in changed_keys}
    run.update(
        metrics=describe_metrics(session),
        dataset=describe_dataset(session),
        origins=record.get("origins", {}) | changed_origins,
        notes=[note for note in record.get("notes", ()) if note not in outdated_notes],
        **{VALIDATED_WITH: validated_with},
    )
    update_metric_fingerprints(session)  # the hashes of the user's own metrics
    record_scoring_of_method(session)  # how the scoring differs from the paper that the run follows

    if session.data.splits["val"]:
        note = _describe_other_validation(validated_with, session.composed.settings)
        if note:
            session.note(note)


def _read_validation_settings(record: dict[str, Any], stored_settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings and the metric with which validation chose the weights."""
    validated_with = {key: stored_settings[key] for key in VALIDATION_KEYS}
    validated_with["metric"] = read_validation_metric(record)
    # If the run was scored again before, its settings file no longer has the original values, but the record does.
    validated_with |= record.get(VALIDATED_WITH, {})
    return validated_with


def _describe_other_validation(validated_with: Mapping[str, Any], settings: Mapping[str, Any]) -> str:
    """Return a note if the scoring settings differ from those that validation used; else an empty string."""
    overrides = [
        quote_setting(key, validated_with[key]) for key in VALIDATION_KEYS if validated_with[key] != settings[key]
    ]
    return f"Validation used {' '.join(overrides)}, and what it has chosen or fitted stays." if overrides else ""


def _update_overlap_and_alarms(session: Session, stored_alarms: Mapping[str, Mapping[str, float]]) -> None:
    """Store the new window overlap in the model, and add alarm thresholds for metrics that have none yet.

    An anomaly detector raises an alarm above a threshold; these are kept as output → name → threshold. A metric without
    one would choose it on the test cases. ``stored_alarms`` are the thresholds with which the run was last scored, for
    a model file that holds none.
    """
    info = get_model_info(session.network)
    alarms = info.alarms or stored_alarms
    scorer = session.scorer
    lacks_thresholds = bool(
        describe_in_sample_thresholds(scorer.metrics, scorer.non_mask_outputs, alarms, session.reported_split)
    )
    if lacks_thresholds:
        fitted = choose_thresholds(session, session.network, held_out={}, title="alarm thresholds")
        alarms = dict(alarms)
        for output_name, new_thresholds in fitted["alarms"].items():
            alarms[output_name] = {**new_thresholds, **alarms.get(output_name, {})}  # existing ones take precedence
    update_model_info(session.network, overlap=session.config.clip.overlap, alarms=alarms)


def _replace_results(session: Session, results: FinalScores, cache: OutputCache) -> None:
    """Write the settings, the record, the tables and the report. Meanwhile, the record is marked as being scored."""
    is_main = session.accelerator.is_main_process
    run = session.run
    run.main = is_main  # `_open_session` had turned writing off
    run.update(**_read_training_peak_memory(run.stored), **{IS_SCORING: True})
    truncate_log(run, session.state.step)
    run.log(kind="result", split=session.reported_split, step=session.state.step, **results.summary)
    if is_main:
        write_text(run.directory / StoredRun.CONFIG, format_config(session.config))
        # Remove the old overlays: the new report may want fewer, or those of other cases.
        shutil.rmtree(run.directory / OVERLAYS, ignore_errors=True)
    write_report(session, results, cache, Observers(session.registry, enabled=is_main))
    del run.record[IS_SCORING]
    run.update()  # writes the record, now without the mark
    session.accelerator.wait_for_everyone()  # every process may go on to read the record


def _read_training_peak_memory(stored: StoredRun) -> dict[str, Any]:
    """Return the stored record's entry for the peak memory, if any. `evaluate` has overwritten the one in memory."""
    record = stored.training_record
    return {"peak_memory_mib": record["peak_memory_mib"]} if "peak_memory_mib" in record else {}
