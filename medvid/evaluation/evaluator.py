"""Score a trained model on a data set, independently of its training."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any

from accelerate import Accelerator
from torch import nn

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.partial import mark_unknown_classes
from medvid.cohort.preparation import PreparedCases
from medvid.cohort.pseudonyms import key_fingerprint, write_paths
from medvid.evaluation.alarms import own_alarms, set_alarms
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.cache import FOLDER as UNFINISHED
from medvid.evaluation.cache import RowCache, forget
from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid.evaluation.metric_choice import build_metrics, describe_absent_metrics, find_directions
from medvid.evaluation.own_test import compare_with_own_test
from medvid.evaluation.plan import EvaluationPlan, check_settings, plan_evaluation
from medvid.evaluation.pointing import pointing_of
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer, score_live, score_single_frames, unseen_classes, without_further_metrics
from medvid.evaluation.stated import FOLDER as STATED
from medvid.evaluation.stated import Measured, list_stated, measure_stated
from medvid.evaluation.subgroups import find_test_sets
from medvid.evaluation.tables import write_tables
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.own.fingerprints import fingerprint_metrics
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.cautions import (
    Unlikeness,
    group_remarks,
    note_adapted,
    unlike_training,
    warn_of_unused,
)
from medvid.prediction.loading import Loaded, describe_for_record
from medvid.prediction.predictor import Predictor
from medvid.prediction.studies import count_studies, unread_clips
from medvid.prediction.videos import plan_clips
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, collect_flaws, read_flaws
from medvid.runs.weights import weights_hash
from medvid.system.abandoned import is_empty
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.console import keep_log, open_console
from medvid.system.environment import describe_environment, now
from medvid.system.folder import from_main, reserved
from medvid.system.header import prepare_lines, say_notes, say_scan, weights_lines
from medvid.system.nvidia import card_lines
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, StoppedError, few
from medvid_core.evaluation.scoring import CaseRow, problems, score_cases, summarise
from medvid_core.models.build import MODEL_FILE
from medvid_core.plugins import Observers, registry
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks, masks_of
from medvid_core.tasks.scored_case import ScoredCase


@open_console("evaluate")
def score_model(
    run_or_file: Path,
    data: str | None,
    split: str | None,
    out: Path | None,
    settings: Sequence[str],
    show: Callable[[Scored], None],
    by: Sequence[str] = (),
    numbered: bool = False,
    precision: str = "float32",
    is_step: bool = False,
) -> Scored:
    """Score a model and write ``cases.csv`` and ``summary.json``.

    Args:
        run_or_file: a run directory, a model file, or the folder of a cross-validation, to score the mean over its
            models.
        data: a data set by name or path; None for the one of the run.
        split: ``train``, ``val``, ``test`` or ``all``; None for ``test`` if the run or the data say which cases these
            are, else ``all``.
        out: where to write; None for a folder beside the model.
        settings: ``key=value`` words that override those of the run, of the kinds in `plan.SETTABLE`.
        show: writes the page of a result, once its tables are written.
        by: columns by which the result is also broken down, written as ``by_<column>.csv``.
        numbered: whether to take ``NAME-1``, ``NAME-2``, … if the folder beside the model holds an evaluation.
        precision: see `Predictor.load`.
        is_step: whether the caller joins several evaluations. It then calls `forget` once it has written their result.

    Raises:
        ConfigError: a model file without its run needs ``data``; or model and data have no common class; or a
            setting that cannot be changed after training; or a column of ``by`` that no case has. DataError: the
            folder to write to is not empty, or in use; or there is no case to score.
    """
    check_settings(settings)
    predictor = Predictor.load(run_or_file, progress=True, precision=precision)
    accelerator = predictor.accelerator
    loaded = predictor.stored
    plan_measuring = functools.partial(plan_evaluation, loaded, data, split, settings, by, only_measures=True)
    measured = None
    try:
        plan = plan_evaluation(loaded, data, split, settings, by)
    except (ConfigError, DataError) as error:  # the data may still state what the model measures
        try:
            plan = plan_measuring()
        except ConfigError, DataError:
            raise error from None
        if any(case.mask_count for case in plan.index.cases) or (stated := _measure(plan, predictor)) is None:
            raise
        plan, measured = stated
    check_processes_have_same_data(accelerator, plan.index.cases)
    name = _name_folder(plan, loaded, precision)
    if numbered and out is None:
        out = from_main(accelerator, lambda: find_free_folder(loaded.home / name))
    with reserved(accelerator, out or loaded.home / name, check=require_free) as folder:
        try:
            scored = _score(plan, predictor, folder, measured)
            with _keep_own_log(folder, accelerator):
                if plan.index.paths and accelerator.is_main_process:
                    scored.progress.say(write_paths(folder, plan.index.paths))
                try:
                    if not measured:
                        scored.record["notes"].extend(
                            _compare_with_stated(plan, plan_measuring, predictor, folder / STATED, show)
                        )
                except Exception:  # the first evaluation stands in any case
                    _write(scored, accelerator, show)
                    raise
                _write(scored, accelerator, show, is_step)
        except KeyboardInterrupt as error:
            raise StoppedError("Stopped. What was scored is kept: the same command goes on from there.") from error
    return scored


def _keep_own_log(folder: Path, accelerator: Accelerator) -> AbstractContextManager[None]:
    """Write the log of an evaluation, unless it is only a step of another command."""
    with open_console("evaluate") as printer:
        return keep_log(folder) if accelerator.is_main_process and not printer.makes_several_runs else nullcontext()


def score_validation(loaded: Loaded, data: str | None, settings: Sequence[str]) -> tuple[list[ScoredCase], str]:
    """Return the predictions for a run's own validation cases, and the name of their data; nothing is written.

    The arguments and errors are those of `score_model`. DataError: also if the cases are not those of the run.
    """
    check_settings(settings)
    if not StoredRun(loaded.home).splits.get("val"):
        raise DataError(f"{loaded.home} records no validation cases. Name a run that was trained with split.val > 0.")
    if StoredRun(loaded.home).training_record.get("fitted_on_validation"):
        raise DataError(
            f"A part of {loaded.home} has learnt from its validation cases, so they cannot judge it. Train again with "
            "train.refit_probe=false, and also with train.temporal_steps=0 if the model has a decoder."
        )
    predictor = Predictor.load(loaded, progress=True)
    accelerator = predictor.accelerator
    progress = predictor.progress
    plan = plan_evaluation(loaded, data, "val", [*settings, "split.keep_shared=true"], ())  # they are not new
    check_processes_have_same_data(accelerator, plan.index.cases)
    if any(plan.parts.get(case.case_id) != "val" for case in plan.cases):
        raise DataError(f"These are not the validation cases of {loaded.home}. Use the data that it was trained with.")
    if plan.composed.config.evaluate.map or plan.outputs != plan.info.outputs:
        raise ConfigError("Validation needs the model's own classes. Use its data as they were, without evaluate.map.")
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    with progress:
        rows = score_cases(
            loaded.model, plan.studies(videos), scorer, accelerator, lambda c: progress.track(c, "validation")
        )
    lost = _note_unprepared(prepared)
    predictor.say("note", [*collect_flaws(plan.notes).get(Flaw.MODEL_LABELLED, ()), *problems(rows), *lost])
    source = f"{plan.composed.config.dataset.name} (fingerprint {fingerprint(plan.index)[:8]})"
    return [row.scored for row in rows if row.scored], source


def _can_measure(plan: EvaluationPlan) -> bool:
    """Whether the model measures anything in real patients, without the help of prompts."""
    is_prompted = plan.composed.config.evaluate.prompt != "none"
    return bool(plan.info.preprocess or masks_of(plan.info.outputs)) and not (is_prompted or plan.index.synthetic)


def _measure(plan: EvaluationPlan, predictor: Predictor) -> tuple[EvaluationPlan, Measured] | None:
    """Return `measure_stated`, if the model measures anything and the data state numbers."""
    if not (_can_measure(plan) and any(map(list_stated, plan.cases))):
        return None
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    plan = dataclasses.replace(plan, notes=[*plan.notes, *_note_unprepared(prepared)])
    return measure_stated(plan, predictor, videos, scorer.windows)


def _compare_with_stated(
    plan: EvaluationPlan,
    plan_measuring: Callable[[], EvaluationPlan],
    predictor: Predictor,
    folder: Path,
    show: Callable[[Scored], None],
) -> list[str]:
    """Write a second evaluation if the data also state what the model measures, and return a note for the first.

    If all the data are scored, ``plan_measuring`` adds the videos without annotation, which belong to no part.
    """
    try:
        if plan.part == "all" and (plan.index.skipped or plan.index.unlabelled) and _can_measure(plan):
            plan = plan_measuring()
        stated = _measure(plan, predictor)
    except DataError as error:
        predictor.say("note", [str(error)])
        return [str(error)]
    if not stated:
        return []
    plan, measured = stated
    folder.mkdir(exist_ok=True)
    _write(_score(plan, predictor, folder, measured), predictor.accelerator, show)
    return [f"the comparison with the stated {', '.join(plan.stated)} is in {folder.name}/evaluation.html"]


def _score(plan: EvaluationPlan, predictor: Predictor, folder: Path, measured: Measured | None) -> Scored:
    """Score the model's answers, or else what was measured in them, saying what is done."""
    accelerator = predictor.accelerator
    loaded = predictor.stored
    scan = predictor.scan
    progress = predictor.progress
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    cases = plan.studies(videos)
    alarms = plan.info.alarms or StoredRun(loaded.home).training_record.get("alarm_thresholds") or {}
    notes = [*plan.notes, *_note_unprepared(prepared), *describe_alarms(plan.info)]
    if remark := own_alarms(scorer.metrics, scorer.others, alarms, plan.part):
        notes.append(remark)
    requested = _record(plan, loaded, scorer)
    code = fingerprint_metrics(plan.outputs, plan.metrics)
    determining = {"by": registry().distributions, **requested, **({"code": code} if code else {})}
    cache = RowCache(folder, determining, plan.studies(plan.cases), accelerator)
    before = f"; {len(cache)} of them were scored before this command was stopped" if cache else ""
    total = len(plan.studies(plan.index.cases)) + (0 if plan.own else len(plan.index.skipped))
    progress.say(f"scoring  {len(cases)} of {counted(total, 'case')}, split {plan.part}{before}")
    progress.say(weights_lines(loaded.initial_weights)[0], "detail")
    say_scan(progress, scan)
    for line in (*card_lines(accelerator.device), *prepare_lines(prepared.record)):
        progress.say(line, "once")
    say_notes(progress, notes)
    planned = requested["mapping"].get("said", [])
    _print_mapping(planned, progress)
    with progress:
        track = functools.partial(progress.track, what="evaluating")
        rows = score_cases(measured or loaded.model, cases, scorer, accelerator, track, cache)
    if measured:
        for row in rows:
            row |= measured.describe_case(row["case_id"])
    set_alarms(rows, alarms)
    cautions = _find_cautions(plan, cases, predictor, scorer)
    unlike = {name: difference for name, (difference, _) in cautions.items() if difference}
    unused = group_remarks({name: others for name, (_, others) in cautions.items()})
    is_estimated = not scorer.others and any("estimated_dice" in row for row in rows)
    exchanged = warn_of_exchanged_classes(rows, plan.outputs) if not plan.own else ()
    unfamiliar = group_remarks({name: [each.note if is_estimated else each.caution] for name, each in unlike.items()})
    results = summarise(rows, scorer.metrics)
    absent = describe_absent_metrics([name for name in plan.metrics if name in plan.composed.config.metrics], results)
    for note in (*_notes_on(cases, rows, plan.outputs), *exchanged, *unused, *unfamiliar, *absent):
        notes.append(note)
        progress.note(note)
    run = StoredRun(loaded.home).training_record
    is_own_test = plan.own and plan.part == run.get("split")
    earlier_results = (run.get("results") or {}) if is_own_test else {}
    if earlier_results and _repeats(results, earlier_results) and run.get("baselines"):
        baselines = {"baselines": run["baselines"]}
    else:
        readable = [case for case, row in zip(cases, rows, strict=True) if row["scored_frames"]]
        training = _list_training_cases(plan, run) if is_own_test and not measured else []
        scores = _score_baselines(plan, training, readable, scorer, accelerator, progress)
        scores |= score_single_frames(rows, scorer)
        if training:
            baselines = {"baselines": _add_earlier_baselines(scores, results, run)}
        else:
            baselines = {"baselines": scores, "baselines_fitted_to": "scored"}
    record = {
        **requested,
        "weights": loaded.initial_weights,
        **({"variant": variant} if (variant := plan.info.variant) else {}),
        "mapping": plan.matching.record(rows) if plan.matching else {},
        "scan": scan,
        "preprocess": prepared.record,
        "results": results,
        "test_sets": {column: find_test_sets(column, plan.cases, plan.index, plan.parts) for column in plan.columns},
        **score_live(rows, scorer),
        "own_test": {} if measured else compare_with_own_test(plan, loaded, results),
        **baselines,
        "alarm_thresholds": alarms,
        "notes": list(map(str, notes)),
        "flaws": collect_flaws(notes),
        "unlike_training": sorted(unlike),
        "finished": now(),
        **describe_environment(registry(), accelerator.device, accelerator.num_processes),
    }
    _print_mapping([line for line in record["mapping"].get("said", []) if line not in planned], progress)
    return Scored(
        folder=folder,
        trained=False,
        record=record,
        model=measured or loaded.model,
        index=plan.index,
        cases=cases,
        rows=rows,
        scorer=scorer,
        metrics=find_directions(plan.metrics),
        progress=progress,
        columns={column: [values[case.case_id] for case in cases] for column, values in plan.columns.items()},
    )


def _repeats(results: dict[str, float], of_run: dict[str, float | None]) -> bool:
    """Whether these are the run's own results, so that its baselines apply."""
    defined = {name: value for name, value in results.items() if math.isfinite(value)}
    return all(name in of_run and abs((of_run[name] or 0.0) - value) < 1e-4 for name, value in defined.items())


def _list_training_cases(plan: EvaluationPlan, run: Mapping[str, Any]) -> list[Case]:
    """Return the cases to which the run has fitted its baselines; none if other classes are scored now."""
    if plan.matching:
        return []
    damaged = run.get("damaged", {})
    cases = [case for case in plan.index.cases if plan.parts.get(case.case_id) == "train"]
    cases = [drop_unneeded_masks(case, plan.outputs) for case in cases if case.case_id not in damaged]
    partial_classes = plan.composed.config.train.partial_classes
    return list(mark_unknown_classes(cases, plan.outputs, partial_classes)) if partial_classes else cases


def _add_earlier_baselines(
    scores: dict[str, dict[str, float]], results: dict[str, float], run: Mapping[str, Any]
) -> dict[str, dict[str, float]]:
    """Keep a run's baselines, such as the untrained network, for its own metrics, if these give what they gave."""
    earlier_results = run.get("results") or {}
    shared = {name: value for name, value in results.items() if name in earlier_results}
    if not _repeats(shared, earlier_results):
        return scores
    combined = dict(scores)
    for baseline, values in (run.get("baselines") or {}).items():
        if kept := {name: value for name, value in values.items() if name in shared and value is not None}:
            combined[baseline] = scores.get(baseline, {}) | kept
    return combined


def _score_baselines(
    plan: EvaluationPlan,
    training: Sequence[Case],
    cases: Sequence[Case],
    scorer: Scorer,
    accelerator: Accelerator,
    progress: Progress,
) -> dict[str, dict[str, float]]:
    """Score the trivial baselines. Without ``training`` cases, they are fitted to the scored ones."""
    scorer = dataclasses.replace(without_further_metrics(scorer, plan.composed.config.metrics), matching=None)

    def score(baseline: nn.Module, name: str) -> dict[str, float]:
        track = functools.partial(progress.track, what=f"{name} baseline")
        return scorer.summarise(score_cases(baseline, cases, scorer, accelerator, track))

    fitted_to = training or [video for case in cases for video in case.videos]
    data = fitted_to, cases, scorer.outputs, scorer.clips.config
    with progress:
        return score_baselines(accelerator, data, score, progress.note)


def _find_cautions(
    plan: EvaluationPlan, cases: Sequence[Case], predictor: Predictor, scorer: Scorer
) -> dict[str, tuple[Unlikeness, list[str]]]:
    """Return for each case how it is unlike the training pictures, and what went unused; each process takes a share."""
    if plan.index.synthetic and (plan.info.synthetic or not plan.info.pictures):  # nothing real is at stake
        return {}
    accelerator = predictor.accelerator
    progress = predictor.progress
    found = {}
    group = create_waiting_group(accelerator.num_processes)
    share = cases[accelerator.process_index :: accelerator.num_processes]
    with progress:
        for case in progress.track(share, "comparing"):
            with suppress(DataError):  # scoring has reported it
                adaptations = predictor.choose_adaptations(case, scorer.windows)
                unused = warn_of_unused(plan.info, case, scorer.windows.clip, adaptations)
                found[case.case_id] = unlike_training(plan.info, case, adaptations), unused
    return gather_results(found, accelerator.num_processes, group)


def _notes_on(cases: Sequence[Case], rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield what is known only after scoring: adapted and unscored videos, and classes that no case holds."""
    pairs = list(zip(cases, rows, strict=True))
    yield from group_remarks({case.case_id: [note_adapted(case, row.get("adapted", ""))] for case, row in pairs})
    for case, row in pairs:
        yield from unread_clips(case, row.scored)
    yield from problems(rows)
    explained = {row["case_id"] for row in rows if any(key.startswith(("problem", "withheld/")) for key in row)}
    if bare := [row["case_id"] for row in rows if not row["scored_frames"] and row["case_id"] not in explained]:
        yield f"{counted(len(bare), 'case')} without a label or mask to score left out: {few(bare, 20)}"
    if unseen := unseen_classes(rows, outputs):
        yield f"no scored case holds {few(unseen)}: the result says nothing about it"


def prepare_scoring(plan: EvaluationPlan, predictor: Predictor) -> tuple[Scorer, Sequence[Case], PreparedCases]:
    """Return the scorer, the cases that can be scored, and what was prepared."""
    config = plan.composed.config
    info = plan.info
    progress = predictor.progress
    pointing = pointing_of(plan.composed.model, config.evaluate)
    how = info.clip_config(config.clip, frames=config.clip.frames, blend=config.clip.blend)  # may differ from training
    clips, preparation = plan_clips(info, how, plan.cases, config.cache)
    metrics = build_metrics(plan.metrics, plan.outputs)
    scorer = Scorer(
        plan.outputs, metrics, clips, predictor.device, config.evaluate, pointing, progress.frames, plan.matching
    )
    if preparation is None:
        return scorer, plan.cases, PreparedCases({}, {}, {})
    prepared = preparation.prepare(plan.cases, config.cache, predictor.accelerator, progress)
    return scorer, prepared.of(plan.cases), prepared


def _note_unprepared(prepared: PreparedCases) -> list[Note]:
    return [Flaw.SKIPPED_CASES.mark(f"left out {line}") for line in describe_failures(prepared.skipped)]


def _record(plan: EvaluationPlan, loaded: Loaded, scorer: Scorer) -> dict[str, Any]:
    """Return what was requested, as recorded in ``summary.json``."""
    config = plan.composed.config
    clip = scorer.clips.config
    return {
        "model": describe_for_record(plan.info, loaded),
        "weights_hash": weights_hash(loaded.model),
        **({"precision": "bf16"} if uses_bfloat16(loaded.model) else {}),
        **({"lesions": plan.info.lesions} if plan.info.lesions else {}),
        **({"stated": plan.stated} if plan.stated else {}),
        "dataset": {
            "name": config.dataset.name,
            "root": config.data_root,
            "synthetic": plan.index.synthetic,
            "settings": dataclasses.asdict(config.dataset.config),
            "fingerprint": fingerprint(plan.index),
            "outputs": [output.to_dict() for output in plan.outputs],
            "split": plan.part,
            "cases": len(plan.studies(plan.cases)),
            "of_the_run": plan.own,
            "learnt_by_the_run": plan.learnt,
            "left_out_as_learnt": len(plan.left_out),
        },
        "evaluate": dataclasses.asdict(config.evaluate),
        "studies": count_studies(plan.cases, plan.info.pooling),
        "mapping": plan.matching.record() if plan.matching else {},
        "key_fingerprint": "" if plan.index.synthetic else key_fingerprint(),
        "overlap": clip.overlap,
        "blend": clip.blend,
        "adapt": clip.adapt,
        "metrics": list(plan.metrics),
    }


def _print_mapping(lines: Sequence[str], progress: Progress) -> None:
    """Print lines where the scores go, so that the two stay together."""
    for line in lines:
        progress.say(f"mapped   {line}", stdout=True)


def _write(scored: Scored, accelerator: Accelerator, show: Callable[[Scored], None], is_step: bool = False) -> None:
    """In the main process, write tables and record, print and show the result, and tell the plugins."""
    if not accelerator.is_main_process:
        return
    write_tables(scored.folder, scored.rows, scored.scorer.outputs)
    scored.write_summary()
    summary = scored.record["results"]
    width = max(28, *map(len, summary))
    if not is_step:
        for name, value in summary.items():
            scored.progress.say(f"{name:<{width}} {value:.4f}", "script", stdout=True)
    if Flaw.MODEL_LABELLED in read_flaws(scored.record):
        scored.progress.say(f"caution  {MODEL_LABELLED_NOTE}", stdout=True)  # where the scores go
    show(scored)
    Observers(registry()).notify("medvid_scored", scored=scored)
    if not is_step:
        forget(scored.folder)  # last: until then, the same command goes on
    scored.progress.say(f"wrote    {scored.folder}", "script")


def _name_folder(plan: EvaluationPlan, loaded: Loaded, precision: str) -> str:
    """Return a name that tells apart data sets, folders of one layout, calibrated copies and precisions."""
    config = plan.composed.config
    dataset = config.dataset.name.replace("/", "-")
    words = ["evaluation", dataset]
    if config.data_root:
        root = Path(config.data_root)
        place = [root.parent.name, root.stem] if root.is_file() else [root.name]
        words += [word for word in place if word != dataset]
    words.append(plan.part)
    if plan.info.calibration and loaded.file.name != MODEL_FILE:
        words.append(loaded.file.stem)
    if precision == "bf16":
        words.append(precision)
    return "-".join(words)


def find_free_folder(usual: Path) -> Path:
    """Return the first of ``usual``, ``usual-1``, … that holds no evaluation, or a stopped one."""
    folders = (usual.with_name(f"{usual.name}-{number}") if number else usual for number in itertools.count())
    return next(each for each in folders if (each / UNFINISHED).exists() or not StoredRun(each).kind)


def require_free(folder: Path) -> None:
    """Refuse an output folder that is not empty.

    Raises:
        DataError: naming it.
    """
    if (folder / UNFINISHED).exists():  # perhaps with its tables, but without its page
        return
    if (folder / StoredRun.SUMMARY).exists() or (folder / StoredRun.CASES).exists():
        raise DataError(f"{folder} already holds an evaluation. Choose another --out.")
    if not is_empty(folder):
        raise DataError(f"{folder} is not empty. Choose another --out.")
