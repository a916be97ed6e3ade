"""Check whether a stored result is still valid, or has become stale because its inputs have changed.

Resuming, ``cv``, ``compare`` and ``--test-data`` reuse the results that they find in their output folder. The caller
describes the inputs as they are now (`ResultInputs`), and `check_result` compares them with the settings and hashes
("fingerprints") that were stored with the result:

| stored result | depends on | after a change |
| --- | --- | --- |
| a run's weights | training settings, initial weights, data, code, the metric that selected them | an error |
| a run's scores | its weights, the metrics, the scoring settings, the test annotations | it is scored again |
| an evaluation on other data | the model, these data, the metrics | it is repeated in another folder |

For example, if ``cv`` is repeated after a test mask was corrected, the fold is only scored again. After a training
mask was corrected, the error reads "FOLDER was trained on different data: the masks of 1 case(s) have changed (…)".
The ``_describe_…`` functions supply the part of such a sentence that follows the folder. Only the first is shown.

A "series" is a set of runs whose results are pooled, such as the folds of ``cv`` or the seeds of ``compare``. Data are
recognised by their content, so their folder may move. What a run has not recorded is not compared.
"""

import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from medvid.cohort.fingerprints import (
    fingerprint,
    fingerprint_annotations,
    fingerprint_for_training,
    fingerprint_test_annotations,
    salt_annotation_hashes,
)
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.recordings import CaseFiles
from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.changed_cases import (
    describe_changed_annotations,
    describe_changed_files,
    list_changed_unlabelled,
)
from medvid.evaluation.metric_choice import list_run_metrics
from medvid.media.fan import find_fan_mask
from medvid.own.callback_fingerprints import describe_changed_callbacks
from medvid.own.fingerprints import find_changed_code, find_changed_metrics, fingerprint_metrics
from medvid.own.recipes import describe_changed_recipe
from medvid.own.specs import is_custom_name, shorten_name
from medvid.own.stored_fingerprints import LAYOUT, CodeChange
from medvid.runs.records import IS_SCORING, read_identities, read_validation_metric
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.loss_terms import parse_loss
from medvid.settings.parsing import quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.system.hashes import hash_value
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.json import read_json, write_json
from medvid_core.models.info import restore_outputs
from medvid_core.plugins import normalise_name
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

READER_CHANGED = "If the files are unchanged, medvid now reads them differently: medvid-run data check says how."
"""Advice for the error that a data set's outputs or classes differ from those of a run."""

_LEGACY_HASHES_FILE = ".files.json"


@dataclass(frozen=True)
class CurrentData:
    """The cases as they are now. Each fingerprint is computed once, however many runs are compared with it.

    Attributes:
        index: all cases, before any preprocessing.
        outputs: what the model predicts.
    """

    index: Index
    outputs: Sequence[OutputSpec]

    @cached_property
    def fingerprint(self) -> str:
        """A hash of all cases, with their patients and labels."""
        return fingerprint(self.index)

    @cached_property
    def annotations(self) -> dict[str, str]:
        """Case id → the hashes of its annotations; see `fingerprint_annotations`."""
        return fingerprint_annotations(self.index, self.outputs)

    @cached_property
    def files(self) -> dict[str, CaseFiles]:
        """The files of each case, with its masks."""
        return {case.case_id: CaseFiles(case, find_fan_mask(case)) for case in self.index.cases}


@dataclass(frozen=True, kw_only=True)
class ResultInputs:
    """The current inputs of a result, to compare with those that it recorded. Unset fields are not compared.

    Attributes:
        settings: values by dotted key.
        initial_weights: see `PlanAndWeights.describe_initial_weights`; empty for random initialisation.
        resolved: the resolved config of a run. If it is given, the run's code, scoring settings, video files (byte
            by byte) and unlabelled videos are compared too.
        data: the cases.
        splits: the ids of the training, validation and test cases.
        metrics: the names of an evaluation's metrics; for a run, the metrics that the current command requests.
        outputs: the outputs that an evaluation scores.
        is_resumed: whether a single run is resumed. It may then lose cases, and it scores its test cases again.
            The results of a series (folds or seeds) are pooled, so there only the test annotations may change.
        is_in_grid_search: whether the run's validation score selects among the points of a grid search.
        advice: the last sentence of an error message; by default, the advice for a run of a series.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    initial_weights: Mapping[str, Any] | None = None
    resolved: ResolvedConfig | None = None
    data: CurrentData | None = None
    splits: Mapping[str, Set[str]] = field(default_factory=dict)
    metrics: Sequence[str] = ()
    outputs: tuple[OutputSpec, ...] = ()
    is_resumed: bool = False
    is_in_grid_search: bool = False
    advice: str = ""


def check_result(directory: Path, inputs: ResultInputs) -> bool:
    """Return whether the scores in a folder are still valid. If not, the stored weights can be scored again.

    Raises:
        ConfigError: the weights themselves are stale, because a setting, the initial weights or the code changed.
        DataError: the weights are stale because the data changed. Both messages name the change.
    """
    run = StoredRun(directory)
    if not run.is_run:
        return _check_evaluation(run, inputs)
    code_edits = _require_valid_weights(directory, run, inputs)
    has_changed_scoring = bool(_find_changed_scoring(run, inputs))
    was_scoring_interrupted = run.record.get(IS_SCORING)
    if code_edits or has_changed_scoring or was_scoring_interrupted:
        return False
    return _has_same_test_annotations(run, inputs)


def _require_valid_weights(directory: Path, run: StoredRun, inputs: ResultInputs) -> Sequence[CodeChange]:
    """Raise an error if a run's weights are stale. Otherwise return the code edits, which affect only its scores."""
    advice = inputs.advice or _advise_new_series(directory)
    if change := next(_describe_changed_training(run, inputs), ""):
        raise ConfigError(f"{directory} {change} {advice}")
    if change := next(_describe_changed_data(run, inputs), ""):
        raise DataError(f"{directory} {change} {advice}")
    code_edits = find_changed_code(run, inputs.is_resumed) if inputs.resolved else []
    _reject_edited_training_code(directory, run, inputs, code_edits, advice)
    has_changed_metrics = "metrics" in _find_changed_scoring(run, inputs)
    if has_changed_metrics and (change := _describe_changed_first_metric(run, inputs)):
        raise ConfigError(f"{directory} {change} Or train again: {advice[0].lower()}{advice[1:]}")
    return code_edits


def _find_changed_scoring(run: StoredRun, inputs: ResultInputs) -> dict[str, Any]:
    """Return the changed scoring settings. A resumed run has none, since it scores its test cases again anyway."""
    if not inputs.resolved or inputs.is_resumed:
        return {}
    return list_changed_scoring(run, inputs.resolved)


def _reject_edited_training_code(
    directory: Path, run: StoredRun, inputs: ResultInputs, code_edits: Sequence[CodeChange], advice: str
) -> None:
    """Raise a `ConfigError` for the first edit of the user's code that would have led to other weights."""
    for edit in code_edits:
        # An edited metric changes only the scores, unless it has selected the checkpoint.
        affects_weights = edit.kind != "metric" or edit.name == _find_selection_metric(run, inputs)
        if not affects_weights:
            continue
        changes_architecture = edit.kind == "network" and edit.aspect == LAYOUT
        if inputs.is_resumed and changes_architecture:  # the checkpoint can no longer be loaded
            advice = "Undo the change, or start a new run."
        raise ConfigError(f"{directory} {_describe_edited_code(edit.name)} Now {edit}. {advice}")


def list_changed_scoring(run: StoredRun, resolved: ResolvedConfig) -> dict[str, Any]:
    """Return the scoring settings that differ from the run's, with their new values."""
    run_settings = read_settings(run.path)
    settings = resolved.settings
    return {key: settings[key] for key in SCORING_KEYS if run_settings[key] != settings[key]}


def _find_selection_metric(run: StoredRun, inputs: ResultInputs) -> str:
    """Return the metric that selected a run's checkpoint, or "" if any metric would have selected the same one."""
    return read_validation_metric(run.record) if _has_metric_selected_checkpoint(run, inputs) else ""


def _has_metric_selected_checkpoint(run: StoredRun, inputs: ResultInputs) -> bool:
    """Return whether another validation metric could have led to another checkpoint."""
    validation_steps = {line["step"] for line in run.log if line.get("kind") == "evaluation"}
    if inputs.is_resumed or inputs.is_in_grid_search:
        return True
    if not (run / run.LOG).is_file():  # without a log, assume so of any finished run with validation cases
        return run.finished and bool(run.splits.get("val"))
    if not run.finished:  # later values will be compared with the best so far
        return bool(validation_steps)
    keeps_last_weights = run.record.get("keeps_last")
    return len(validation_steps) > 1 and not keeps_last_weights


def _describe_changed_first_metric(run: StoredRun, inputs: ResultInputs) -> str:
    """Return a message if the first metric is no longer the one that selected the checkpoint; otherwise ""."""
    assert inputs.resolved is not None
    assert inputs.data is not None
    selection_metric = _find_selection_metric(run, inputs)
    first_metric = list_run_metrics(inputs.resolved, inputs.data.outputs, inputs.data.index.cases, run)[0]
    if not selection_metric or _strip_distribution(first_metric) == _strip_distribution(selection_metric):
        return ""
    other_metrics = [
        name
        for name in inputs.resolved.config.metrics
        if _strip_distribution(name) != _strip_distribution(selection_metric)
    ]
    metrics = [selection_metric, *other_metrics]
    if any(map(is_custom_name, metrics)):
        remedy = f"give the metrics {', '.join(map(shorten_name, metrics))}"
    else:
        remedy = f"set {quote_setting('metrics', metrics)}"
    return (
        f"was trained with the first metric {shorten_name(selection_metric)}, not {shorten_name(first_metric)}, "
        f"and that metric selected its checkpoint. To score these weights without training, {remedy}."
    )


def _has_same_test_annotations(run: StoredRun, inputs: ResultInputs) -> bool:
    """Return whether the test annotations are unchanged since the run was scored."""
    dataset = run.training_record.get("dataset") or {}
    data = inputs.data
    if data is None or not can_score_new_annotations(run):
        return True
    current = fingerprint_test_annotations(data.index, data.outputs, set(run.splits.get("test", ())))
    return bool(dataset["fingerprint"] == data.fingerprint and dataset["test_annotations"] == current)


def can_score_new_annotations(run: StoredRun) -> bool:
    """Whether a run has recorded enough to tell an edit of its test annotations from any other edit of the data."""
    return "test_annotations" in (run.training_record.get("dataset") or {})


def list_train_and_val_ids(run: StoredRun) -> set[str]:
    """Return the ids of a run's training and validation cases."""
    return {*run.splits.get("train", ()), *run.splits.get("val", ())}


def record_evaluation(directory: Path, inputs: ResultInputs) -> None:
    """Record the inputs of an evaluation before it starts, for `check_result`."""
    assert inputs.data is not None
    files = {case_id: case_files.describe() for case_id, case_files in inputs.data.files.items()}
    metrics = fingerprint_metrics(inputs.outputs, inputs.metrics)
    directory.parent.mkdir(parents=True, exist_ok=True)
    write_json(
        _locate_inputs_file(directory), {"labels": _hash_labels(inputs.data), "files": files, "metrics": metrics}
    )


def _check_evaluation(evaluation: StoredRun, inputs: ResultInputs) -> bool:
    """Return whether a folder can be used for an evaluation: it holds none yet, or one with the same inputs."""
    recorded = read_json(_locate_inputs_file(evaluation.path))
    if not recorded or inputs.data is None:
        return evaluation.kind != "evaluation"
    if recorded["labels"] != _hash_labels(inputs.data) or find_changed_metrics(recorded["metrics"], inputs.outputs):
        return False
    return not _list_changed_files(recorded["files"], inputs.data.files)


def _locate_inputs_file(evaluation: Path) -> Path:
    """Return the file that records an evaluation's inputs. It lies beside the folder, which must start empty."""
    return evaluation.with_name(f".{evaluation.name}.json")


def _hash_labels(data: CurrentData) -> str:
    """Return one hash of a data set's outputs, splits, cases and annotations."""
    splits = [case.split for case in data.index.cases]
    return hash_value([[output.to_dict() for output in data.index.outputs], splits, data.fingerprint, data.annotations])


def _advise_new_series(directory: Path) -> str:
    """Return the advice for a stale run. In ``compare``, a run lies in ``ROW/seed0`` or in a fold's folder below it."""
    folders = (directory, directory.parent)
    seed_folder = next((folder for folder in folders if re.fullmatch(r"seed\d+", folder.name)), None)
    if seed_folder is None:
        return (
            f"Choose another {spell_option('out')}, "
            "or remove this run and all others from before the change to train them again."
        )
    return (
        f"Choose another {spell_option('out')}. Or keep the other rows: give this row a new name, "
        f"or remove {seed_folder.parent}."
    )


def _describe_changed_training(run: StoredRun, inputs: ResultInputs) -> Iterator[str]:
    """Yield how the settings, the metrics, the callbacks and the initial weights differ from those of a run."""
    if inputs.settings:
        yield from _describe_changed_settings(read_settings(run.path), inputs.settings)
    if inputs.metrics:
        yield from _describe_changed_metrics(run, inputs.metrics)
    if inputs.resolved and (change := describe_changed_callbacks(run.training_record, inputs.is_resumed)):
        yield change
    if inputs.resolved and (change := describe_changed_recipe(run.training_record)):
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
            yield _describe_edited_code(value)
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
    scored_names = [_strip_distribution(name) for name in run.record.get("metrics", ())]
    configured_names = [_strip_distribution(name) for name in read_settings(run.path)["metrics"]]
    requested_names = [_strip_distribution(name) for name in metrics]
    is_reordered = requested_names[0] in configured_names[1:] and configured_names[0] in requested_names
    has_new_metric = not {*configured_names, *scored_names}.issuperset(requested_names)
    if is_reordered or has_new_metric:
        yield f"was trained with the metrics {', '.join(configured_names)}, not {', '.join(requested_names)}."


def _strip_distribution(name: str) -> str:
    """Return a component's normalised name without its package: ``dice`` for ``medvid-standard/dice``."""
    return normalise_name(name.rpartition("/")[2])


def _parse_loss_terms(loss: object) -> list[tuple[str, float]]:
    return [(_strip_distribution(name), weight) for name, weight in parse_loss(str(loss))]


def _describe_edited_code(component: str) -> str:
    return f"was trained with other code for {shorten_name(component)}, which you have edited."


def identify_weights(initial_weights: Mapping[str, Any] | None) -> tuple[Any, ...] | None:
    """Return what identifies a run's initial weights, wherever their file is; None for random ones."""
    return (initial_weights.get("sha256"), initial_weights.get("source")) if initial_weights else None


def _describe_weights(weights: Mapping[str, Any] | None) -> str:
    if not weights:
        return "random weights"
    kind = f" ({weights['source']})" if weights.get("source") else ""
    return f"{weights.get('file')}{kind} of SHA-256 {str(weights.get('sha256'))[:12]}…"


def _describe_changed_data(run: StoredRun, inputs: ResultInputs) -> Iterator[str]:
    """Yield how the data differ from those of a run, beginning with the most specific differences."""
    data = inputs.data
    if data is None:
        return
    record = run.training_record
    dataset = record.get("dataset") or {}
    yield from _describe_changed_outputs(restore_outputs(dataset.get("outputs", ())), data.outputs)

    case_hashes = read_identities(run)  # the run's hashes of each case: its recording, files and annotations
    if case_hashes:
        damaged_ids = set(record.get("damaged", ()))
        intact_cases = [case for case in data.index.cases if case.case_id not in damaged_ids]
        yield from _describe_changed_cases(case_hashes, intact_cases, data, inputs)

    if not inputs.is_resumed and not _has_same_cohort(run, data):
        yield _describe_changed_cohort(run, data.index.cases)

    yield from _describe_changed_splits(run, inputs.splits)

    if case_hashes.get("annotations") and inputs.resolved and not inputs.is_resumed:
        run_recordings = CaseMemory.from_dict(case_hashes)
        if changed_ids := list_changed_unlabelled(run, run_recordings, inputs.resolved, data.index):
            yield (
                f"was trained on other unlabelled videos: {len(changed_ids)} are new, "
                f"gone or changed ({join_truncated(changed_ids)})."
            )


def _describe_changed_splits(run: StoredRun, splits: Mapping[str, Set[str]]) -> Iterator[str]:
    """Yield a description of each split whose cases differ from the run's, apart from cases that the run excluded."""
    dataset = run.training_record.get("dataset") or {}
    skipped_ids = dataset.get("skipped") or ()
    overlapping_ids = dataset.get("shared", ())  # excluded to keep the splits apart
    excluded_ids = {*skipped_ids, *overlapping_ids}
    for split, case_ids in splits.items():
        if set(run.splits.get(split, ())) != case_ids - excluded_ids:
            yield f"was trained on another division of the data: its {split} split was different."


def _describe_changed_outputs(run_outputs: Sequence[OutputSpec], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield a description of each output whose name, task or classes differ from the run's."""
    for old, new in zip(run_outputs, outputs, strict=False):
        if (old.name, old.task, old.classes) != (new.name, new.task, new.classes):
            yield (
                f"predicts {old.name} ({', '.join(old.classes)}), but the data now hold {new.name} "
                f"({', '.join(new.classes)}). {READER_CHANGED}"
            )


def _describe_changed_cases(
    case_hashes: Mapping[str, Any], cases: Sequence[Case], data: CurrentData, inputs: ResultInputs
) -> Iterator[str]:
    """Yield how the recordings, files and annotations of some cases differ from the hashes that a run stored.

    The run's hashes are salted, so the current ones get the same salt before they are compared.
    """
    run_recordings = CaseMemory.from_dict(case_hashes)
    if replaced_ids := run_recordings.find_changed_ids(cases):
        yield f"was trained on other recordings of {join_truncated(replaced_ids)}."
    cases = run_recordings.select_unchanged(cases)  # the others are damaged, and excluded when they are read
    if inputs.resolved and (run_hashes := case_hashes.get("files")):
        yield from describe_changed_files(run_hashes, run_recordings, cases, inputs.resolved)
    if run_hashes := case_hashes.get("annotations"):
        current_hashes = salt_annotation_hashes(data.annotations, cases, run_recordings.salt)
        yield from describe_changed_annotations(run_hashes, current_hashes, inputs.is_resumed)


def _has_same_cohort(run: StoredRun, data: CurrentData) -> bool:
    """Return whether the cases are those of a run, apart from changes to test annotations."""
    dataset = run.training_record.get("dataset") or {}
    if dataset.get("fingerprint") == data.fingerprint:
        return True
    return dataset.get("training_fingerprint") == fingerprint_for_training(data.index, list_train_and_val_ids(run))


def _describe_changed_cohort(run: StoredRun, cases: Sequence[Case]) -> str:
    """Return a message that explains why the fingerprint of these cases differs from the run's."""
    record = run.training_record
    # A run of an older medvid did not mark model-labelled masks. Test whether those marks are the only difference.
    all_manual = Index(cases=tuple(replace(case, model_labelled=()) for case in cases), outputs=())
    if (record.get("dataset") or {}).get("fingerprint") == fingerprint(all_manual):
        return (
            "treated masks as manual that medvid now recognises as model-labelled, so its scores cannot be pooled with "
            "new ones. New runs score all masks with evaluate.model_labelled=true."
        )
    key_hint = "" if run.synthetic else describe_other_key(record.get("key_fingerprint"), key_fingerprint())
    return f"was trained on different data: cases, their order, patients or annotations have changed since.{key_hint}"


def describe_other_key(first_key: str | None, second_key: str | None) -> str:
    """Return a hint to append to an error if two pseudonym keys, given by their fingerprints, differ; else ""."""
    if first_key == second_key:
        return ""
    return (
        f" The pseudonym keys differ too ({first_key or 'none'} and {second_key or 'none'}): if cases are "
        f"named by pseudonyms, use one manifest or one key ({KEY_FILE})."
    )


def check_video_files(out: Path, cases: Sequence[Case]) -> None:
    """Compare the videos with the hashes that releases up to 0.9.0 have kept in the folder of a series, not in runs.

    Raises:
        DataError: the folder has runs, and a video has changed.
    """
    if not (out / _LEGACY_HASHES_FILE).is_file():
        return
    runs = StoredRun.find(out)
    damaged = {name for run in runs for name in run.record.get("damaged", ())}
    recorded_files = {
        name: description
        for name, description in read_json(out / _LEGACY_HASHES_FILE).items()
        if runs and name not in damaged
    }
    files = {case.case_id: CaseFiles(drop_masks(case)) for case in cases}
    if changed := _list_changed_files(recorded_files, files):
        raise DataError(
            f"The runs in {out} were trained on other frames of {join_truncated(changed)}. Restore them, "
            f"or choose another {spell_option('out')}."
        )


def _list_changed_files(recorded_files: Mapping[str, Any], files: Mapping[str, CaseFiles]) -> list[str]:
    return [
        case_id
        for case_id in files
        if case_id in recorded_files and files[case_id].differ_from(recorded_files[case_id])
    ]
