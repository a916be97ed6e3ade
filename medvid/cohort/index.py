"""Index a data set, and turn it into the splits of a run.

An *index* lists the cases of a data set: a case is a video with its labels and its patient. Training takes two steps:

1. `index_data` gets the cases from the data set's plugin, checks their targets, groups them by patient, and replaces
   patient identifiers by pseudonyms.
2. `open_data` scans the masks of these cases, splits them into training, validation and test, and checks the splits.

The *content* of a case is the set of classes in its labels and masks (`CaseContent`), by which splits are balanced. A
*model-labelled* mask was predicted by a model, and a *manual* one was drawn or corrected by a person.

The other functions serve these two steps, or repeat a part of them for another command: `find_loose_videos` indexes
videos that are in no known layout, and `try_splitting` is a dry run of the second step.

``data check`` must work without torch, so only the functions that coordinate several processes import it.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.cohort.contents import (
    MAX_SCANNED_MASKS,
    CaseContent,
    MaskScanner,
    has_third_party_reader,
    warn_of_empty_masks,
)
from medvid.cohort.earlier_ids import find_shown_ids
from medvid.cohort.fields import convert_fields
from medvid.cohort.file_cache import load_file_cache, open_file_cache, store_file_cache
from medvid.cohort.identifiers import contains_dicom
from medvid.cohort.identity import identify_patients, may_depend_on_key
from medvid.cohort.model_labels import (
    SCORE_MODEL_LABELS_ADVICE,
    describe_model_labelled_masks,
    scores_manual_masks_only,
)
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import collect_case_notes, reject_guesses
from medvid.cohort.partial_labels import warn_of_missing_background, warn_of_partial_classes, warn_of_scribbles
from medvid.cohort.pseudonymisation import has_identifiers, pseudonymise_index, reveal_paths
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.split_data import SplitData, Splits, require_two_classes
from medvid.cohort.splits.assignment import has_predefined_splits, split_cases
from medvid.cohort.splits.missing_classes import describe_missing_classes
from medvid.cohort.splits.overlap import describe_overlap_ids, drop_seen_test_patients, find_overlap_ids
from medvid.cohort.splits.usable import split_usable_cases
from medvid.cohort.targets import check_index
from medvid.cohort.unlabelled import exclude_held_out
from medvid.cohort.unread_files import describe_unread_files
from medvid.faults import summarise_failures
from medvid.formatting import counted
from medvid.media.sizes import frame_size
from medvid.media.whole_folders import keep_folders
from medvid.runs.experiment import get_experiment_folder
from medvid.settings.datasets import parse_location, parse_loose_settings, reject_dataset_subfolder
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.split import SplitConfig
from medvid.system.hashes import hash_json_items
from medvid.system.packages import install_command
from medvid.system.private import mark_identifying
from medvid.system.progress import Progress
from medvid.system.reuse import get_or_compute
from medvid.system.sharing import pause_gc
from medvid_core.contract import call_reference, require_type
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.plugins import registry
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, OutputSpec, resolve
from medvid_core.tasks import find_mask_output, has_target

if TYPE_CHECKING:
    from accelerate import Accelerator


def index_data(resolved: ResolvedConfig, resumed: Path | None = None) -> Index:
    """Index the data set of a configuration with `index_dataset`. The result is cached for planning and training.

    A ``resumed`` run keeps its case ids, and a new run of an experiment uses the ids of the experiment's other runs.
    """
    config = resolved.config
    root = parse_location(config.data_root) if config.data_root else None
    arguments = resolved.dataset, root, config.dataset.config, resolved.loss.unlabelled, config.split.keep_ids
    build_index = partial(index_dataset, *arguments, user_path=resolved.given_data)
    apply_folder_setting = keep_folders(config.split.keep_folders)  # a decorator: the setting holds during the call
    build_index_with_settings = apply_folder_setting(build_index)
    cache_key = (*arguments, config.split.keep_folders)
    index = get_or_compute(cache_key, build_index_with_settings)

    # If earlier runs have stored some ids without pseudonyms, index again and leave those ids unchanged.
    shown_ids = find_shown_ids(index, _find_earlier_runs(resumed))
    if not shown_ids:
        return index
    return get_or_compute((cache_key, shown_ids), lambda: build_index_with_settings(shown_ids=shown_ids))


def _find_earlier_runs(resumed: Path | None) -> Sequence[StoredRun]:
    """Return the runs whose case ids must be kept: the resumed run, or else those of the current experiment."""
    if resumed:
        return [StoredRun(resumed)]
    experiment_folder = get_experiment_folder()
    return StoredRun.find(experiment_folder) if experiment_folder else []


@pause_gc()
def index_dataset(
    spec: DatasetSpec,
    root: Path | str | None,
    settings: Any,
    unlabelled: bool = False,
    keep_ids: bool = False,
    user_path: Path | None = None,
    shown_ids: Set[str] = frozenset(),
) -> Index:
    """List and check the cases of a data set, and give the clips of one recording the same patient.

    Args:
        spec: the data set.
        root: its folder, file or URL; None if it is generated.
        settings: its own settings, ``dataset.…``.
        unlabelled: whether to also list the videos without annotation, if the data set can.
        keep_ids: whether to skip the pseudonymisation of ids that identify a patient.
        user_path: the path that the user gave. If ``root`` was found below it, files outside ``root`` are reported.
        shown_ids: the pseudonyms of ids that must stay unchanged; see `pseudonymise_index`.

    Raises:
        DataError: there is no usable case, a case id occurs twice, a target is invalid, or the files are ambiguous.
    """
    with open_file_cache(root):
        index = _list_cases(spec, root, settings, unlabelled)
        if isinstance(root, Path):
            unread = describe_unread_files(index, root, spec.name, user_path)
            index = replace(index, notes=(*index.notes, *unread))
        return reveal_paths(index) if keep_ids else pseudonymise_index(index, root, shown_ids)


def _list_cases(spec: DatasetSpec, root: Path | str | None, settings: Any, unlabelled: bool) -> Index:
    """Call the data set's index function, validate its result, and identify the patients. Ids are still original."""
    new_data = NewData.get_current()
    needs_labels = new_data is None or bool(new_data.outputs)  # videos that are only predicted on need none
    if needs_labels and isinstance(root, Path):
        reject_dataset_subfolder(registry(), root, [spec])
    index = Index(cases=(), outputs=())  # what the error handler sees if the plugin fails
    try:
        index = _call_index_function(spec, root, settings)
        if not index.cases:
            reasons = summarise_failures(index.skipped)
            raise DataError(f"Data set {spec.name!r} at {root or '(generated)'} holds no usable case. {reasons}")
        check_index(index)
        index = replace(index, notes=(*index.notes, *collect_case_notes(index.cases)))
        if needs_labels:
            reject_guesses(index.notes, settings)
    except DataError as error:  # nothing has been pseudonymised yet, so the message may contain identifiers
        if has_identifiers(index) or (isinstance(root, Path) and contains_dicom(root)):
            mark_identifying(error)
        raise
    if unlabelled and spec.unlabelled:
        return _identify_with_unlabelled(index, all_videos=convert_fields(resolve(spec.unlabelled)(root, settings)))
    return identify_patients(index)


def _call_index_function(spec: DatasetSpec, root: Path | str | None, settings: Any) -> Index:
    """Return the index that the data set's plugin builds, with its fields converted to their declared types."""
    returned = call_reference(spec.index, "root, config", root, settings)
    function = f"The data set {spec.name!r} ({spec.index})"
    index: Index = require_type(returned, Index, function, "medvid_core.Index(cases=…, outputs=…)")
    return convert_fields(index)


def _identify_with_unlabelled(index: Index, all_videos: Index) -> Index:
    """Return an index with the videos without annotation that training may learn from."""
    # A video that is meant for validation or test is not trained on, whether it is annotated or not.
    trainable = tuple(replace(case, split=None) for case in all_videos.cases if case.split in (None, "train"))
    combined = add_unannotated(index, replace(all_videos, cases=trainable))
    num_annotated = len(index.cases)
    return replace(combined, cases=combined.cases[:num_annotated], unlabelled=combined.cases[num_annotated:])


def add_unannotated(index: Index, all_videos: Index) -> Index:
    """Append the videos without annotation to the cases, and recognise the patients of both kinds together."""
    annotated_ids = {case.case_id for case in index.cases}
    unannotated_cases = {
        case.case_id: drop_masks(case) for case in all_videos.cases if case.case_id not in annotated_ids
    }
    if all_videos.paths:  # these are named by pseudonyms, so an annotated video has another id among them
        annotated_sources = {case.streams["video"] for case in index.cases}
        unannotated_cases = {
            case_id: case
            for case_id, case in unannotated_cases.items()
            if case.streams["video"] not in annotated_sources
        }
    skipped = {case_id: reason for case_id, reason in index.skipped.items() if case_id not in unannotated_cases}
    unannotated = index.unannotated.difference(unannotated_cases)
    return identify_patients(
        replace(index, cases=(*index.cases, *unannotated_cases.values()), skipped=skipped, unannotated=unannotated)
    )


def find_loose_videos(path: Path, settings: Sequence[str] = (), **options: Any) -> Index:
    """Index the videos at a path that has no known layout. ``skipped`` has the reason for each unreadable one.

    ``settings`` may contain ``dataset.stills``, which is passed to `DatasetSpec.loose` as ``chosen``, with ``options``.

    Raises:
        DataError: there are none. ConfigError: no installed plugin looks for videos.
    """
    find_videos = next((spec.loose for spec in registry().specs(DatasetSpec) if spec.loose), "")
    if not find_videos:
        raise ConfigError(f"No installed data set reads {path}. Type: {install_command('medvid-standard')}")
    options |= parse_loose_settings(settings) or {}
    with open_file_cache(path):
        result = resolve(find_videos)(path, **options)
    if isinstance(result, Index):
        return result
    return Index(cases=tuple(result[0]), outputs=(), skipped=result[1])  # a plugin may return (cases, skipped)


def check_processes_have_same_data(accelerator: Accelerator, cases: Sequence[Case]) -> None:
    """Check that all processes have the same cases and pseudonym key; otherwise their shards of the work would not fit.

    Raises:
        ConfigError: they differ.
    """
    from medvid_core.runtime.processes import create_waiting_group, gather_results

    num_processes = accelerator.num_processes
    if num_processes == 1:
        return
    key_id = key_fingerprint() if may_depend_on_key(cases) else ""
    data_hash = hash_json_items(
        f"{case.case_id!a} {case.frames} {case.recording} {sorted(case.targets.items())!a}" for case in cases
    )
    # The dicts of all processes are merged, which leaves one entry for each distinct combination of data and key.
    key_by_variant = gather_results({data_hash + key_id: key_id}, num_processes, create_waiting_group(num_processes))
    if len(set(key_by_variant.values())) > 1:
        raise ConfigError(f"The processes have different pseudonym keys. Set {KEY_FILE} to a file that all share.")
    if len(key_by_variant) > 1:
        raise ConfigError("The processes find different data under the same path. Give every host the same copy.")


@pause_gc()
def open_data(
    resolved: ResolvedConfig,
    index: Index | None = None,
    prepared: Mapping[str, Case] | None = None,
    recorded_splits: Mapping[str, Sequence[str]] | None = None,
) -> SplitData:
    """Split a data set into training, validation and test. Cases keep their masks only if the model predicts masks.

    Cases whose masks cannot be used, or that could not be preprocessed, are excluded before splitting. A file of folds
    and the splits of a resumed run are kept, minus those cases.

    Args:
        resolved: the configuration of the run.
        index: the indexed data set, or None to index it here. Cases in its ``skipped`` are excluded.
        prepared: the preprocessed cases, by id; None if they are not preprocessed, or not yet.
        recorded_splits: for a resumed run, the case ids of each split.

    Raises:
        DataError: see `index_dataset`, `find_damaged_masks`, `split_usable_cases` and `check_splits`.
    """
    config = resolved.config
    recorded_splits = recorded_splits or {}
    index = index_data(resolved) if index is None else index
    outputs = resolved.outputs(index.outputs)
    predicts_masks = find_mask_output(outputs) is not None
    random_split = not config.split.file and not has_predefined_splits(index.cases)

    # 1. Find the classes in each case, so that the split can balance them. A resumed run has its split already.
    scanned_outputs = _choose_outputs_to_scan(index, outputs, random_split)
    contents = {} if recorded_splits else scan_contents_cached(index.cases, scanned_outputs, config.data_root)
    if predicts_masks:
        index = replace(index, skipped={**index.skipped, **find_damaged_masks(contents)})

    # 2. Split the cases. Validation and test are scored against manual masks, if there are any.
    splits, unusable_ids = split_usable_cases(resolved, index, prepared, recorded_splits, outputs, contents)
    overlap_ids: tuple[str, ...] = ()
    if not recorded_splits:
        splits = drop_seen_test_patients(splits, resolved, index.cases)
        unskipped_cases = [case for case in index.cases if case.case_id not in index.skipped]
        overlap_ids = find_overlap_ids(unskipped_cases, splits, config.split)
    usable_cases = [case for cases in splits.values() for case in cases]
    scores_manual_only = scores_manual_masks_only(usable_cases, config.evaluate.model_labelled)
    if scores_manual_only:
        splits = _drop_held_out_model_labels(splits)

    # 3. Reject useless splits, and note what the others lack.
    check_splits(splits, outputs, contents, is_trained=config.train.max_steps != 0)
    notes = describe_missing_classes(splits, outputs, contents, random_split) if contents else []
    notes += describe_overlap_ids(overlap_ids)
    if predicts_masks:
        notes += _describe_unlabelled_frames(index.cases)
        notes += describe_model_labelled_masks(usable_cases, scores_manual_only)
        notes += warn_of_empty_masks(index.cases, contents, config.dataset.config)
        notes += warn_of_partial_classes(index.cases, contents, outputs, config.train.partial_classes)
    else:
        splits = {split: list(map(drop_masks, cases)) for split, cases in splits.items()}

    # 4. Add the videos without annotation, which are indexed only if the loss learns from them.
    splits["train"] += _select_unlabelled(index, splits, prepared, recorded_splits)
    return SplitData(
        index, splits, unusable_ids, tuple(notes), scores_manual_only=scores_manual_only, overlap_ids=overlap_ids
    )


def _choose_outputs_to_scan(index: Index, predicted: Sequence[OutputSpec], random_split: bool) -> Sequence[OutputSpec]:
    """Return all outputs of the data if any split is sampled, so that every model gets the same splits."""
    has_validation_split = any(case.split == "val" for case in index.cases)
    return index.outputs if random_split or not has_validation_split else predicted


def _describe_unlabelled_frames(cases: Sequence[Case]) -> list[str]:
    masks = sum(case.mask_count for case in cases)
    frames = sum(case.frames for case in cases)
    return [f"{masks:,} of {frames:,} frames have masks; the others are unlabelled."] if masks < frames else []


def _drop_held_out_model_labels(splits: Splits) -> Splits:
    """Return the splits without the model-labelled masks of validation and test.

    Raises:
        DataError: one of these splits has no other annotation.
    """
    for split in ("test", "val"):
        if splits[split] and all(case.only_model_labelled for case in splits[split]):
            raise DataError(
                f"None of the {len(splits[split])} {split} case(s) has a manual mask. Annotate or correct a frame in "
                f"some, divide the cases differently, or {SCORE_MODEL_LABELS_ADVICE}."
            )
    return {
        split: cases if split == "train" else [case.drop_model_labels() for case in cases]
        for split, cases in splits.items()
    }


def check_splits(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent], is_trained: bool = True
) -> None:
    """Check that every split is annotated and, if the model ``is_trained``, that training has something to learn.

    Raises:
        DataError: the message names the split and the remedy.
    """
    for split, cases in splits.items():
        _require_annotated_case(split, cases, outputs)
    if not (is_trained and contents and splits["train"]):
        return
    require_two_classes(splits, outputs)
    if find_mask_output(outputs) is not None:
        _require_foreground(splits["train"], contents)


def _require_annotated_case(split: str, cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if a split has cases, but none with a target for the outputs."""
    if not cases or any(has_target(case, *outputs) for case in cases):
        return
    output_names = [output.name for output in outputs]
    target_names = {name for case in cases for name in (*case.targets, *case.frame_targets, *case.points)}
    other_targets = sorted(target_names.difference(output_names))
    hint = f" (only for {join_truncated(other_targets)})" if other_targets else ""
    raise DataError(
        f"None of the {len(cases)} {split} case(s) is annotated for {', '.join(output_names)}"
        f"{hint}. Annotate some, or divide the cases differently: "
        "change their split or, if they have none, split.seed, split.val or split.test."
    )


def _require_foreground(training_cases: Sequence[Case], contents: Mapping[str, CaseContent]) -> None:
    """Raise a `DataError` if the masks of all training cases are known to be empty."""
    for case in training_cases:
        content = contents[case.case_id]
        has_unscanned_masks = content.annotated > MAX_SCANNED_MASKS
        if any(content.presence) or has_unscanned_masks:
            return
    raise DataError(
        f"The masks of all {len(training_cases)} training cases are empty: a model would learn to find nothing. "
        "Train on some that contain what it should find."
    )


def require_readable(training: Sequence[Case]) -> None:
    """Raise a `DataError` unless some training video can be opened. Training itself skips single damaged ones."""
    for case in training:
        try:
            frame_size(case)
        except DataError as error:
            if case is training[-1]:
                raise DataError(f"No training case can be read. The last error: {error}") from error
        else:
            return


def try_splitting(
    cases: Sequence[Case],
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, CaseContent],
    is_subsampled: bool = False,
) -> list[Note]:
    """Split cases as training does by default, and return notes on what the splits and the masks lack.

    ``is_subsampled`` says that the contents come from only a few masks. Missing classes are then not reported.

    Raises:
        DataError: they cannot be split, or see `check_splits`.
    """
    splits = split_cases(cases, SplitConfig(), outputs=outputs, contents=contents)
    scores_manual_only = scores_manual_masks_only(cases, model_labelled=False)
    scored_splits = _drop_held_out_model_labels(splits) if scores_manual_only else splits
    check_splits(scored_splits, outputs, contents, is_trained=not is_subsampled)
    notes: list[Note] = [
        *describe_overlap_ids(find_overlap_ids(cases, splits, SplitConfig())),
        *describe_model_labelled_masks(cases, scores_manual_only),
    ]
    if not is_subsampled:
        notes += describe_missing_classes(splits, outputs, contents, random_split=not has_predefined_splits(cases))
        notes += warn_of_partial_classes(cases, contents, outputs)
        notes += [*warn_of_scribbles(splits["test"]), *warn_of_missing_background(splits["train"])]
    return notes


def _select_unlabelled(
    index: Index, splits: Splits, prepared: Mapping[str, Case] | None, recorded_splits: Mapping[str, Sequence[str]]
) -> list[Case]:
    """Return the videos without annotation to train on. Those of validation and test patients are excluded."""
    training_ids = set(recorded_splits.get("train", ()))
    selected = []
    for case in exclude_held_out(index.unlabelled, [*splits["val"], *splits["test"]]):
        is_usable = prepared is None or case.case_id in prepared
        belongs_to_run = not recorded_splits or case.case_id in training_ids  # a resumed run gets no new videos
        if is_usable and belongs_to_run:
            selected.append(case if prepared is None else prepared[case.case_id])
    return selected


@pause_gc()
def scan_contents(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, CaseContent]:
    """Return the content of each case, by case id. In a distributed run, each process scans one shard of the masks."""
    from torch import distributed

    from medvid_core.runtime.processes import create_waiting_group, gather_results

    if find_mask_output(outputs) is None:
        return dict(zip([case.case_id for case in cases], CaseContent.scan_cases(cases, outputs), strict=True))
    is_distributed = distributed.is_available() and distributed.is_initialized()
    num_processes = distributed.get_world_size() if is_distributed else 1
    rank = distributed.get_rank() if num_processes > 1 else 0
    group = create_waiting_group(num_processes)
    shard = cases[rank::num_processes]
    scanner = MaskScanner(shard, outputs)
    with Progress(enabled=rank == 0) as progress:
        ids: Iterable[str] = [case.case_id for case in shard]
        if scanner.unread_cases:
            progress.say(f"looking  at the masks of {counted(len(cases), 'case')}", "once")
            ids = (case.case_id for case in progress.track(shard, "masks"))
        contents = dict(zip(ids, scanner.scan(), strict=True))
    if num_processes > 1:
        contents = gather_results(contents, num_processes, group)
        CaseContent.add_to_cache(contents.values())
    return contents


def scan_contents_cached(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], root: str | None
) -> dict[str, CaseContent]:
    """Call `scan_contents` with a cache on disk, so that unchanged masks are not read again by later commands."""
    mask_source_by_reader = {
        case.streams["mask"].reader: case.streams["mask"] for case in cases if "mask" in case.streams
    }
    # The author of a third-party reader may correct it between two commands.
    reader_may_change = any(map(has_third_party_reader, mask_source_by_reader.values()))
    if not root or find_mask_output(outputs) is None or reader_may_change:
        return scan_contents(cases, outputs)
    cached = load_file_cache(root, "masks", CaseContent)
    CaseContent.add_to_cache(cached.values())
    contents = scan_contents(cases, outputs)
    # Cache only what the masks tell. ``classes`` also depends on the labels, so each scan computes it again.
    undamaged_contents = {
        content.key: replace(content, classes=frozenset())
        for content in contents.values()
        if content.key and not content.problem
    }
    if undamaged_contents.keys() - cached.keys():
        store_file_cache(root, "masks", undamaged_contents)
    return contents


def find_damaged_masks(contents: Mapping[str, CaseContent]) -> dict[str, str]:
    """Return why the masks of some cases cannot be used, by id.

    Raises:
        DataError: no others are left.
    """
    problems = {case_id: content.problem for case_id, content in contents.items() if content.problem}
    if problems and not any(content.annotated for content in contents.values()):
        raise DataError(f"The masks of all {len(problems)} cases cannot be used: {summarise_failures(problems)}.")
    return problems
