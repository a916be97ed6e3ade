"""From a data set to the cases of a run.

- `index_data` asks the data set's plugin for its cases, checks their targets, and recognises their patients.
- `open_data` scans the masks of these cases, splits them into training, validation and test, and checks the parts.

``data check`` needs no torch, so only the functions in which processes work together import it.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.cohort.accounting import describe_unread_files
from medvid.cohort.concealing import conceal_ids, has_identifiers, reveal_paths
from medvid.cohort.contents import MOST_MASKS, Content, MaskScanner, has_foreign_reader, warn_of_empty_masks
from medvid.cohort.drawn import SCORE_THEM, mask_notes, scores_drawn_only
from medvid.cohort.earlier_ids import find_shown_ids
from medvid.cohort.fields import convert_fields
from medvid.cohort.identifiers import holds_dicom
from medvid.cohort.identity import identify, may_depend_on_key
from medvid.cohort.known_files import load_facts, remembering_files, store_facts
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import case_notes, refuse_guesses
from medvid.cohort.partial import warn_of_missing_background, warn_of_partial_classes, warn_of_scribbles
from medvid.cohort.parts import Data, Splits, require_two_answers
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.splits import (
    describe_missing_classes,
    describe_shared,
    drop_learnt_tests,
    find_shared,
    fixes_parts,
    split_cases,
    split_usable_cases,
)
from medvid.cohort.targets import check_index
from medvid.cohort.unlabelled import exclude_held_out
from medvid.faults import summarise_failures
from medvid.formatting import counted
from medvid.media.sizes import frame_size
from medvid.media.whole_folders import keep_folders
from medvid.runs.experiment import get_experiment_folder
from medvid.settings.datasets import located, parse_loose_settings, refuse_part
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.split import SplitConfig
from medvid.system.hashes import hash_of_texts
from medvid.system.packages import install_command
from medvid.system.private import mark_identifying
from medvid.system.progress import Progress
from medvid.system.reuse import reused
from medvid.system.sharing import collector_paused
from medvid_core.contract import call, require
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.plugins import registry
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, OutputSpec, resolve
from medvid_core.tasks import has_target, masks_of

if TYPE_CHECKING:
    from accelerate import Accelerator


def index_data(composed: ResolvedConfig, resumed: Path | None = None) -> Index:
    """Index the data set that a run's settings name, as `index_dataset` does. Plan and training share the result.

    A run that is ``resumed`` keeps its ids, and a new run of an experiment takes those of the others.
    """
    config = composed.config
    root = located(config.data_root) if config.data_root else None
    arguments = composed.dataset, root, config.dataset.config, composed.loss.unlabelled, config.split.keep_ids
    read = keep_folders(config.split.keep_folders)(partial(index_dataset, *arguments, given=composed.given_data))
    key = (*arguments, config.split.keep_folders)
    index = reused(key, read)
    experiment = get_experiment_folder()
    runs = [StoredRun(resumed)] if resumed else StoredRun.find(experiment) if experiment else []
    if not (shown := find_shown_ids(index, runs)):
        return index
    return reused((key, shown), lambda: read(shown=shown))


@collector_paused()
def index_dataset(
    spec: DatasetSpec,
    root: Path | str | None,
    settings: Any,
    unlabelled: bool = False,
    keep_ids: bool = False,
    given: Path | None = None,
    shown: Set[str] = frozenset(),
) -> Index:
    """List and check the cases of a data set, and give the clips of one recording the same patient.

    Args:
        spec: the data set.
        root: its folder, file or URL; None if it is generated.
        settings: its own settings, ``dataset.…``.
        unlabelled: whether to also list the videos without annotation, if the data set can.
        keep_ids: whether ids that identify a patient get no pseudonyms.
        given: the path that the user gave. If ``root`` was found below it, the files beside that are counted.
        shown: see `conceal_ids`.

    Raises:
        DataError: there is no usable case, a case id occurs twice, a target is invalid, or the files are ambiguous.
    """
    with remembering_files(root):
        index = _list_cases(spec, root, settings, unlabelled)
        if isinstance(root, Path):
            unread = describe_unread_files(index, root, spec.name, given)
            index = replace(index, notes=(*index.notes, *unread))
        return reveal_paths(index) if keep_ids else conceal_ids(index, root, shown)


def _list_cases(spec: DatasetSpec, root: Path | str | None, settings: Any, unlabelled: bool) -> Index:
    new = NewData.get_current()
    needs_labels = new is None or bool(new.outputs)  # videos that are only predicted on need none
    if needs_labels and isinstance(root, Path):
        refuse_part(registry(), root, [spec])
    function, expected = f"The data set {spec.name!r} ({spec.index})", "medvid_core.Index(cases=…, outputs=…)"
    index = Index(cases=(), outputs=())
    try:
        listed: Index = require(call(spec.index, "root, config", root, settings), Index, function, expected)
        index = convert_fields(listed)
        if not index.cases:
            reasons = summarise_failures(index.skipped)
            raise DataError(f"Data set {spec.name!r} at {root or '(generated)'} holds no usable case. {reasons}")
        check_index(index)
        index = replace(index, notes=(*index.notes, *case_notes(index.cases)))
        if needs_labels:
            refuse_guesses(index.notes, settings)
    except DataError as error:  # nothing has been concealed yet
        if has_identifiers(index) or (isinstance(root, Path) and holds_dicom(root)):
            mark_identifying(error)
        raise
    if unlabelled and spec.unlabelled:
        return _identify_with_unlabelled(index, all_videos=convert_fields(resolve(spec.unlabelled)(root, settings)))
    return identify(index)


def _identify_with_unlabelled(index: Index, all_videos: Index) -> Index:
    """Return an index with the videos without annotation that training may learn from."""
    # A video that is meant for validation or test is not trained on, whether it is annotated or not.
    trainable = tuple(replace(case, split=None) for case in all_videos.cases if case.split in (None, "train"))
    both = add_unannotated(index, replace(all_videos, cases=trainable))
    return replace(both, cases=both.cases[: len(index.cases)], unlabelled=both.cases[len(index.cases) :])


def add_unannotated(index: Index, all_videos: Index) -> Index:
    """Append the videos without annotation to the cases, and recognise the patients of both kinds together."""
    ids = {case.case_id for case in index.cases}
    others = {case.case_id: drop_masks(case) for case in all_videos.cases if case.case_id not in ids}
    if all_videos.paths:  # these are named by pseudonyms, so an annotated video has another id among them
        annotated = {case.streams["video"] for case in index.cases}
        others = {case_id: case for case_id, case in others.items() if case.streams["video"] not in annotated}
    skipped = {case_id: reason for case_id, reason in index.skipped.items() if case_id not in others}
    unannotated = index.unannotated.difference(others)
    return identify(replace(index, cases=(*index.cases, *others.values()), skipped=skipped, unannotated=unannotated))


def find_loose_videos(path: Path, settings: Sequence[str] = (), **options: Any) -> Index:
    """Return the videos at a path whose layout no data set knows, and the reason for each one that cannot be read.

    The ``settings`` may hold ``dataset.stills``. It goes to `DatasetSpec.loose` with the ``options``, as ``chosen``.

    Raises:
        DataError: there are none. ConfigError: no installed plugin looks for videos.
    """
    loose = next((spec.loose for spec in registry().specs(DatasetSpec) if spec.loose), "")
    if not loose:
        raise ConfigError(f"No installed data set reads {path}. Type: {install_command('medvid-standard')}")
    options |= parse_loose_settings(settings) or {}
    with remembering_files(path):
        found = resolve(loose)(path, **options)
    return found if isinstance(found, Index) else Index(cases=tuple(found[0]), outputs=(), skipped=found[1])


def check_processes_have_same_data(accelerator: Accelerator, cases: Sequence[Case]) -> None:
    """Refuse processes whose cases or pseudonym keys differ, because they would mix up their shares of the work.

    Raises:
        ConfigError: they differ.
    """
    from medvid_core.runtime.processes import create_waiting_group, gather_results

    processes = accelerator.num_processes
    if processes == 1:
        return
    key = key_fingerprint() if may_depend_on_key(cases) else ""
    data = hash_of_texts(
        f"{case.case_id!a} {case.frames} {case.recording} {sorted(case.targets.items())!a}" for case in cases
    )
    variants = gather_results({data + key: key}, processes, create_waiting_group(processes))
    if len(set(variants.values())) > 1:
        raise ConfigError(f"The processes have different pseudonym keys. Set {KEY_FILE} to a file that all share.")
    if len(variants) > 1:
        raise ConfigError("The processes find different data under the same path. Give every host the same copy.")


@collector_paused()
def open_data(
    composed: ResolvedConfig,
    index: Index | None = None,
    prepared: Mapping[str, Case] | None = None,
    recorded: Mapping[str, Sequence[str]] | None = None,
) -> Data:
    """Split a data set into training, validation and test. Cases keep their masks only if the model predicts masks.

    Cases whose masks cannot be used, or that could not be preprocessed, are left out before the split is made. A file
    of folds, and the split of a resumed run, stay as they are, without those cases.

    Args:
        composed: the settings of the run.
        index: the indexed data set, or None to index it here. Cases in its ``skipped`` are left out.
        prepared: the preprocessed cases, by id; None if they are not preprocessed, or not yet.
        recorded: for a resumed run, the case ids of each part.

    Raises:
        DataError: see `index_dataset`, `find_damaged_masks`, `split_usable_cases` and `check_parts`.
    """
    config, recorded = composed.config, recorded or {}
    index = index_data(composed) if index is None else index
    outputs = composed.outputs(index.outputs)
    predicts_masks = masks_of(outputs) is not None
    random_split = not config.split.file and not fixes_parts(index.cases)

    # 1. Find the classes in each case, so that the split can balance them. A resumed run has its split already.
    scanned = _choose_outputs_to_scan(index, outputs, random_split)
    contents = {} if recorded else scan_unknown_contents(index.cases, scanned, config.data_root)
    if predicts_masks:
        index = replace(index, skipped={**index.skipped, **find_damaged_masks(contents)})

    # 2. Split the cases. Validation and test are scored by the masks that people drew, if there are any.
    splits, unusable = split_usable_cases(composed, index, prepared, recorded, outputs, contents)
    shared: tuple[str, ...] = ()
    if not recorded:
        splits = drop_learnt_tests(splits, composed, index.cases)
        shared = find_shared([case for case in index.cases if case.case_id not in index.skipped], splits, config.split)
    usable = [case for cases in splits.values() for case in cases]
    if drawn_only := scores_drawn_only(usable, config.evaluate.model_labelled):
        splits = _drop_held_out_model_labels(splits)

    # 3. Refuse parts that are of no use, and say what the others lack.
    check_parts(splits, outputs, contents, learns=config.train.max_steps != 0)
    notes = describe_missing_classes(splits, outputs, contents, random_split) if contents else []
    notes += describe_shared(shared)
    if predicts_masks:
        notes += _describe_unlabelled_frames(index.cases)
        notes += mask_notes(usable, drawn_only)
        notes += warn_of_empty_masks(index.cases, contents, config.dataset.config)
        notes += warn_of_partial_classes(index.cases, contents, outputs, config.train.partial_classes)
    else:
        splits = {part: list(map(drop_masks, cases)) for part, cases in splits.items()}

    # 4. Add the videos without annotation, which are indexed only if the loss learns from them.
    splits["train"] += _select_unlabelled(index, splits, prepared, recorded)
    return Data(index, splits, unusable, tuple(notes), drawn_only=drawn_only, shared=shared)


def _choose_outputs_to_scan(index: Index, predicted: Sequence[OutputSpec], random_split: bool) -> Sequence[OutputSpec]:
    """Return all outputs of the data if any part is chosen at random, so that every model gets the same split."""
    has_validation_part = any(case.split == "val" for case in index.cases)
    return index.outputs if random_split or not has_validation_part else predicted


def _describe_unlabelled_frames(cases: Sequence[Case]) -> list[str]:
    masks, frames = sum(case.mask_count for case in cases), sum(case.frames for case in cases)
    return [f"{masks:,} of {frames:,} frames have masks; the others are unlabelled"] if masks < frames else []


def _drop_held_out_model_labels(splits: Splits) -> Splits:
    """Return the parts without the model-labelled masks of validation and test.

    Raises:
        DataError: one of these parts has no other annotation.
    """
    for part in ("test", "val"):
        if splits[part] and all(case.only_model_labelled for case in splits[part]):
            raise DataError(
                f"None of the {len(splits[part])} {part} case(s) has a drawn mask. Draw or correct a frame in some, "
                f"divide the cases differently, or {SCORE_THEM}."
            )
    return {
        part: cases if part == "train" else [case.drop_model_labels() for case in cases]
        for part, cases in splits.items()
    }


def check_parts(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, Content], learns: bool = True
) -> None:
    """Refuse a part without annotation and, if a model learns from them, only one answer or only empty masks.

    Raises:
        DataError: naming the part, and what to do.
    """
    for part, cases in splits.items():
        if cases and not any(has_target(case, *outputs) for case in cases):
            named = ", ".join(output.name for output in outputs)
            others = sorted({name for case in cases for name in (*case.targets, *case.frame_targets, *case.points)})
            others = [name for name in others if name not in {output.name for output in outputs}]
            raise DataError(
                f"None of the {len(cases)} {part} case(s) is annotated for {named}"
                f"{f' (only for {few(others)})' if others else ''}. Annotate some, or divide the cases differently: "
                "change their split or, if they have none, split.seed, split.val or split.test."
            )
    if not (learns and contents and splits["train"]):
        return
    require_two_answers(splits, outputs)
    if masks_of(outputs) is None:
        return
    masks = (contents[case.case_id] for case in splits["train"])
    if not any(any(content.presence) or content.annotated > MOST_MASKS for content in masks):
        raise DataError(
            f"The masks of all {len(splits['train'])} training cases are empty: a model would learn to find nothing. "
            "Train on some that contain what it should find."
        )


def require_readable(training: Sequence[Case]) -> None:
    """Raise a `DataError` unless some training video can be opened. Training itself leaves out single damaged ones."""
    for case in training:
        try:
            frame_size(case)
        except DataError as error:
            if case is training[-1]:
                raise DataError(f"No training case can be read. The last error: {error}") from error
        else:
            return


def try_splitting(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Mapping[str, Content], sampled: bool = False
) -> list[Note]:
    """Split cases as training does by default, and return notes on what the parts and the masks lack.

    If the contents were only ``sampled`` from a few masks, nothing is said about classes that they lack.

    Raises:
        DataError: they cannot be split, or see `check_parts`.
    """
    splits = split_cases(cases, SplitConfig(), outputs=outputs, contents=contents)
    drawn_only = scores_drawn_only(cases, model_labelled=False)
    check_parts(_drop_held_out_model_labels(splits) if drawn_only else splits, outputs, contents, learns=not sampled)
    notes: list[Note] = [*describe_shared(find_shared(cases, splits, SplitConfig())), *mask_notes(cases, drawn_only)]
    if not sampled:
        notes += describe_missing_classes(splits, outputs, contents, not fixes_parts(cases))
        notes += warn_of_partial_classes(cases, contents, outputs)
        notes += [*warn_of_scribbles(splits["test"]), *warn_of_missing_background(splits["train"])]
    return notes


def _select_unlabelled(
    index: Index, splits: Splits, prepared: Mapping[str, Case] | None, recorded: Mapping[str, Sequence[str]]
) -> list[Case]:
    """Return the videos without annotation to train on. Those of validation and test patients are left out."""
    trained = set(recorded.get("train", ()))
    return [
        case if prepared is None else prepared[case.case_id]
        for case in exclude_held_out(index.unlabelled, [*splits["val"], *splits["test"]])
        if (prepared is None or case.case_id in prepared) and (not recorded or case.case_id in trained)
    ]


@collector_paused()
def scan_contents(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, Content]:
    """Return the classes that each case holds, by case id. Each process reads a share of the masks for all."""
    from torch import distributed

    from medvid_core.runtime.processes import create_waiting_group, gather_results

    if masks_of(outputs) is None:
        return dict(zip([case.case_id for case in cases], Content.of_each(cases, outputs), strict=True))
    is_distributed = distributed.is_available() and distributed.is_initialized()
    processes = distributed.get_world_size() if is_distributed else 1
    rank = distributed.get_rank() if processes > 1 else 0
    group, share = create_waiting_group(processes), cases[rank::processes]
    scanner = MaskScanner(share, outputs)
    with Progress(enabled=rank == 0) as progress:
        ids: Iterable[str] = [case.case_id for case in share]
        if scanner.unread:
            progress.say(f"looking  at the masks of {counted(len(cases), 'case')}", "once")
            ids = (case.case_id for case in progress.track(share, "masks"))
        contents = dict(zip(ids, scanner.scan(), strict=True))
    if processes > 1:
        contents = gather_results(contents, processes, group)
        Content.remember(contents.values())
    return contents


def scan_unknown_contents(cases: Sequence[Case], outputs: Sequence[OutputSpec], root: str | None) -> dict[str, Content]:
    """Call `scan_contents`, without reading masks that an earlier command has read and that have not changed."""
    readers = {case.streams["mask"].reader: case.streams["mask"] for case in cases if "mask" in case.streams}
    may_change = any(map(has_foreign_reader, readers.values()))  # its author may correct it between two commands
    if not root or masks_of(outputs) is None or may_change:
        return scan_contents(cases, outputs)
    Content.remember((known := load_facts(root, "masks", Content)).values())
    contents = scan_contents(cases, outputs)
    # the classes of a case's labels may change without its masks, and are added again by the scan
    intact = {
        each.key: replace(each, classes=frozenset()) for each in contents.values() if each.key and not each.problem
    }
    if intact.keys() - known.keys():
        store_facts(root, "masks", intact)
    return contents


def find_damaged_masks(contents: Mapping[str, Content]) -> dict[str, str]:
    """Return why the masks of some cases cannot be used, by id.

    Raises:
        DataError: no others are left.
    """
    found = {name: content.problem for name, content in contents.items() if content.problem}
    if found and not any(content.annotated for content in contents.values()):
        raise DataError(f"The masks of all {len(found)} cases cannot be used: {summarise_failures(found)}.")
    return found
