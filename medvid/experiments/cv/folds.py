"""The folds of a cross-validation: created once, written to ``folds.json``, and read from that file afterwards.

The folds come from the first of these sources:

1. ``folds.json`` in the output folder, which an earlier call has written and the user may have edited;
2. the file that the setting ``split.file`` names, such as the folds of another cross-validation;
3. a new stratified split by patient (`make_folds`).

If the data set defines a test set, its cases are *held out*: they are in no fold. Stratification and the checks use
the *contents* of each case (`CaseContent`), a summary of its labels, such as the classes in its masks. A case whose
masks cannot be read has no contents, and is not used.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds import Folds
from medvid.cohort.index import check_processes_have_same_data, index_data
from medvid.cohort.lineage import Lineage
from medvid.cohort.preparation import plan_preparation, prepare_index
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.splits.scanning import find_damaged_masks
from medvid.evaluation.staleness.data import can_score_new_annotations, list_train_and_val_ids
from medvid.evaluation.staleness.inputs import CurrentData
from medvid.experiments.cv.make_folds import check_classes, find_missing_classes, get_fold_settings, make_folds
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main
from medvid.system.progress import Progress
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, list_non_mask_outputs

DEFAULT_FOLDS = 5
CONTENTS = "contents.json"
"""The file next to the folds that caches the `CaseContent` of every case. A case is read again if its files change."""


@dataclass(frozen=True)
class FoldedData:
    """A data set with its cross-validation folds.

    Attributes:
        folds: the ids of the cases in each fold.
        contents: the label statistics of each case, such as its classes, by id.
        skipped_classes: the known classes of the cases that cannot be used, by id.
        data: the current state of all cases, against which stored runs are checked.
    """

    folds: Folds
    contents: Mapping[str, CaseContent] = field(default_factory=dict)
    skipped_classes: Mapping[str, frozenset[str]] = field(default_factory=dict)
    data: CurrentData = field(default_factory=lambda: CurrentData(Index(cases=(), outputs=()), ()))


def find_fold_runs(out: Path) -> list[StoredRun]:
    """Return the runs of folds that have started in the folder of a cross-validation."""
    return [*StoredRun.find(out, "fold*"), *StoredRun.find(out, "grid/*/fold*")]


def load_or_create_folds(out: Path, resolved: ResolvedConfig, num_folds: int | None, progress: Progress) -> FoldedData:
    """Return the folds of the folder, created and written by the main process if there are none yet.

    If the model needs prepared videos, cases are prepared first, so that only usable ones are divided.

    Args:
        out: the folder of the cross-validation.
        resolved: the configuration; ``split.file`` may name existing folds to use.
        num_folds: number of folds; None for the number in the file, else `DEFAULT_FOLDS`.
        progress: shows lines of progress.

    Raises:
        DataError: the folds do not match the data, a class is missing from the training cases, or masks were changed
            after models were trained here.
        ConfigError: the stored folds are not the requested ones.
    """
    accelerator = create_accelerator()
    index = index_data(resolved)
    check_processes_have_same_data(accelerator, index.cases)
    cases = list(index.cases)
    if preparation := plan_preparation(registry(), resolved.config.preprocess, resolved.input_spec.streams):
        index, prepared = prepare_index(index, resolved, preparation, accelerator, progress)
        prepared.check_classes(index.cases, resolved.outputs(index.outputs))
        cases = prepared.select(index.cases)
    cv_data = broadcast_from_main(
        accelerator, lambda: _load_or_create_on_main(out, resolved, index, cases, num_folds, progress)
    )
    CaseContent.add_to_cache(cv_data.contents.values())
    return cv_data


def _load_or_create_on_main(
    out: Path, resolved: ResolvedConfig, index: Index, cases: Sequence[Case], num_folds: int | None, progress: Progress
) -> FoldedData:
    """Read the folds, or make and write them. ``cases`` are those of the index that could be prepared."""
    outputs = resolved.outputs(index.outputs)
    folds_path = StoredRun(out).folds_file
    has_stored_folds = folds_path.is_file()
    source_path = folds_path if has_stored_folds else Path(resolved.config.split.file or folds_path)
    is_imported = source_path != folds_path
    if has_stored_folds or is_imported:
        folds = Folds.read(source_path, index.cases)
        advice = f"Leave {spell_option('folds')} out" if is_imported else f"Choose another {spell_option('out')}"
        _check_num_folds(folds, source_path, num_folds, advice)
        if has_stored_folds:
            _check_same_split(folds, folds_path, resolved, index.cases)
        contents = _read_contents(out, cases, outputs, progress)
        _check_cases_match(folds, source_path, index, contents)
        if folds.lacks_validation:
            folds = _add_validation_cases(folds, resolved, cases, outputs, contents)
    else:
        _, fold_cases = _hold_out_test_set(cases)
        _check_annotated(fold_cases, outputs)
        contents = _read_contents(out, cases, outputs, progress)
        folds = _create_folds(resolved, index, cases, contents, DEFAULT_FOLDS if num_folds is None else num_folds)
        _write_folds(folds_path, folds)  # before they are checked, so that the user can edit folds that are rejected

    check_classes(folds, contents, str(source_path), CaseContent.list_optional_classes(outputs))
    if is_imported:
        _write_folds(folds_path, folds)
    if index.paths:  # the case ids are pseudonyms, so record which file each stands for
        progress.say(write_paths(out, index.paths))
    _log_folds(progress, folds, contents, folds_path)
    return FoldedData(folds, contents, _list_skipped_classes(index, contents, outputs), CurrentData(index, outputs))


def _check_num_folds(folds: Folds, source_path: Path, num_folds: int | None, advice: str) -> None:
    """Raise a `ConfigError` if the user has asked for another number of folds than the file holds."""
    if num_folds not in (None, len(folds.test)):
        raise ConfigError(f"{source_path} holds {len(folds.test)} folds, not {num_folds}. {advice}.")


def _list_skipped_classes(
    index: Index, contents: Mapping[str, CaseContent], outputs: Sequence[OutputSpec]
) -> dict[str, frozenset[str]]:
    """Return, by id, the classes of the unusable cases, as far as they are known without reading masks."""
    unusable_cases = [case for case in index.cases if case.case_id not in contents]
    return {
        case.case_id: CaseContent.from_case(case, list_non_mask_outputs(outputs)).classes for case in unusable_cases
    }


def _check_cases_match(folds: Folds, source_path: Path, index: Index, contents: Mapping[str, CaseContent]) -> None:
    """Raise a `DataError` if folds that were read from a file do not match the cases of the data set."""
    # The folds lack the cases that were unusable when they were made, and may list cases that are unusable now.
    expected_ids = set(contents).union(*folds.test, folds.held_out, folds.training_only)
    folds.check([case for case in index.cases if case.case_id in expected_ids], str(source_path))


def _add_validation_cases(
    folds: Folds,
    resolved: ResolvedConfig,
    cases: Sequence[Case],
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, CaseContent],
) -> Folds:
    """Sample the validation cases of each fold, for a file that lists only the test cases."""
    config = resolved.config
    usable_cases = [case for case in cases if case.case_id in contents]
    folds = folds.sample_validation(usable_cases, outputs, contents, config.split, config.evaluate.model_labelled)
    return replace(folds, made_with=get_fold_settings(config.split))


def _create_folds(
    resolved: ResolvedConfig, index: Index, cases: Sequence[Case], contents: Mapping[str, CaseContent], num_folds: int
) -> Folds:
    """Assign the usable cases, which are those in ``contents``, to folds."""
    config = resolved.config
    usable_cases = [case for case in cases if case.case_id in contents]
    held_out, fold_cases = _hold_out_test_set(usable_cases)
    has_manual_masks = any(case.drop_model_labels().mask_count for case in usable_cases)
    # Patients that the initial weights, or a model that made the masks, were trained on must not be tested.
    lineage = Lineage.from_run_inputs(resolved.weights_file, config.data_root)
    lineage.reject_namesakes(index.cases, usable_cases, config)
    seen_ids = lineage.find_untestable(index.cases, config, num_folds)
    scores_model_labels = config.evaluate.model_labelled or not has_manual_masks
    fold_contents = [contents[case.case_id] for case in fold_cases]
    folds = make_folds(
        fold_cases,
        resolved.outputs(index.outputs),
        fold_contents,
        num_folds,
        config.split,
        scores_model_labels,
        seen_ids,
    )
    excluded_ids = tuple(case.case_id for case in index.cases if case.case_id not in contents)
    return replace(folds, held_out=tuple(held_out), left_out=excluded_ids)


def _log_folds(progress: Progress, folds: Folds, contents: Mapping[str, CaseContent], path: Path) -> None:
    sizes = " + ".join(str(len(case_ids)) for case_ids in folds.test)
    held_out = f"; {len(folds.held_out)} held out" if folds.held_out else ""
    training_only = f"; {len(folds.training_only)} are only trained on" if folds.training_only else ""
    progress.say(f"folds    {sizes} test cases: {path}{held_out}{training_only}")
    for fold, class_names in find_missing_classes(folds, contents, "test").items():
        progress.note(f"No test case of fold {fold} holds {', '.join(class_names)}.")


def _write_folds(path: Path, folds: Folds) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_json(path, folds.to_dict())


def _read_contents(
    out: Path, cases: Sequence[Case], outputs: Sequence[OutputSpec], progress: Progress
) -> dict[str, CaseContent]:
    """Return the contents of each case, except those with unusable masks; only files changed since are read again.

    Raises:
        DataError: masks differ from those with which models in the folder were trained, or none can be used.
    """
    if find_mask_output(outputs) is None:
        return {case.case_id: CaseContent.from_case(case, outputs) for case in cases}
    cache_path = out / CONTENTS
    cached_contents = _read_cached_contents(cache_path)
    CaseContent.add_to_cache(cached_contents.values())
    progress.say(f"looking  at the contents of {len(cases)} cases", "once")
    scanned_cases = zip(progress.track(cases, "cases"), CaseContent.scan_cases(cases, outputs), strict=True)
    contents = {case.case_id: content for case, content in scanned_cases}
    edited_ids = [
        case_id
        for case_id, content in contents.items()
        if case_id in cached_contents and cached_contents[case_id].digest != content.digest
    ]
    if edited_ids:
        _reject_edited_training_masks(out, edited_ids)
    if contents != cached_contents:
        out.mkdir(parents=True, exist_ok=True)
        write_json(cache_path, {case_id: content.to_dict() for case_id, content in contents.items()})
    damaged_ids = find_damaged_masks(contents)
    return {case_id: content for case_id, content in contents.items() if case_id not in damaged_ids}


def _read_cached_contents(cache_path: Path) -> dict[str, CaseContent]:
    """Return the contents that an earlier call has stored, by case id; empty if there is no such file."""
    try:
        return {case_id: CaseContent.from_dict(data) for case_id, data in read_json(cache_path).items()}
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(f"{cache_path} is damaged: {error!r}. Remove it to go on without it.") from error


def _reject_edited_training_masks(out: Path, edited_ids: Sequence[str]) -> None:
    """Raise a `DataError` if a run in the folder was trained on one of the cases whose masks were edited.

    An edited test mask is accepted, provided that the run can be scored again with it.
    """
    for run in (*find_fold_runs(out), *StoredRun.find(out, "final")):
        frozen_ids = list_train_and_val_ids(run) if can_score_new_annotations(run) else set(edited_ids)
        if conflicts := [case_id for case_id in edited_ids if case_id in frozen_ids]:
            raise DataError(
                f"The masks of {len(conflicts)} case(s), e.g. {conflicts[0]!r}, are not those on which {run} was "
                "trained, and results on different masks cannot be pooled. "
                f"Choose another {spell_option('out')}, or restore the files "
                "and the settings. If these are unchanged, this release of medvid reads the masks differently."
            )


def _hold_out_test_set(cases: Sequence[Case]) -> tuple[list[str], list[Case]]:
    """Return the ids of the test cases fixed by the data set, and all other cases."""
    if not has_predefined_splits(cases):
        return [], list(cases)
    test_ids = [case.case_id for case in cases if case.split == "test"]
    return test_ids, [case for case in cases if case.split != "test"]


def _check_annotated(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if no case is annotated for any of the outputs."""
    if not any(has_target(case, *outputs) for case in cases):
        output_names = ", ".join(output.name for output in outputs)
        raise DataError(
            f"There is no annotation of {output_names} in any of the {len(cases)} cases that are not held out. "
            "Annotate some."
        )


def _check_same_split(folds: Folds, path: Path, resolved: ResolvedConfig, cases: Sequence[Case]) -> None:
    """Raise a `ConfigError` if the split settings would give other folds than those stored in ``path``."""
    split = resolved.config.split
    for key, requested in get_fold_settings(split).items():
        stored = folds.made_with.get(key, requested)
        if stored != requested:
            raise ConfigError(
                f"{path} was made with split.{key}={stored}, not {requested}. Choose another {spell_option('out')}."
            )
    if not split.file:
        return
    requested_folds = Folds.read(Path(split.file), cases)
    if requested_folds.lacks_validation:
        requested_folds = replace(requested_folds, val=folds.val)
    if _list_id_sets(requested_folds) != _list_id_sets(folds):
        raise ConfigError(f"{path} holds other folds than {split.file}. Choose another {spell_option('out')}.")


def _list_id_sets(folds: Folds) -> list[set[str]]:
    return [set(case_ids) for case_ids in (*folds.test, *folds.val, folds.held_out, folds.training_only)]


def require_test_result(directory: Path, cv_data: FoldedData, fold: int | None) -> None:
    """Raise a `DataError` if the run of a fold has ended without scoring a test case. None is the final model."""
    run = StoredRun(directory)
    if fold is not None and run.is_run and run.status == "done" and run.record.get("split") != "test":
        raise DataError(
            f"Fold {fold} has no result: none of its {len(cv_data.folds.test[fold])} test cases can be used "
            f"(see 'skipped' in {run / run.RECORD}). Repair them, or remove them from the data and "
            f"choose another {spell_option('out')}."
        )
