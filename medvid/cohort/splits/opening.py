"""Turn an indexed data set into the training, validation and test cases of a run.

`open_data` does that for training, and `try_splitting` is its dry run for ``data check``.

- The *index* lists all cases of the data set, with their labels and patients; see `medvid.cohort.index`.
- The *content* of a case is the set of classes in its labels and masks (`CaseContent`). Splits are balanced by it.
- A *model-labelled* mask was predicted by a model. A *manual* mask was drawn or corrected by a person.
- *Notes* are messages for the user. The ``describe_…`` and ``warn_of_…`` functions return lists of them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid.cohort.contents import (
    CaseContent,
    warn_of_empty_masks,
)
from medvid.cohort.index import index_data
from medvid.cohort.model_labels import (
    SCORE_MODEL_LABELS_ADVICE,
    describe_model_labelled_masks,
    scores_manual_masks_only,
)
from medvid.cohort.partial_labels import warn_of_missing_background, warn_of_partial_classes, warn_of_scribbles
from medvid.cohort.split_data import SplitData, Splits
from medvid.cohort.splits.assignment import has_predefined_splits, split_cases
from medvid.cohort.splits.checks import check_splits
from medvid.cohort.splits.missing_classes import describe_missing_classes
from medvid.cohort.splits.overlap import describe_overlap_ids, drop_seen_test_patients, find_overlap_ids
from medvid.cohort.splits.scanning import find_damaged_masks, scan_contents_cached
from medvid.cohort.splits.usable import split_usable_cases
from medvid.cohort.unlabelled import exclude_held_out
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.split import SplitConfig
from medvid.system.sharing import pause_gc
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output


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
    is_resumed = bool(recorded_splits)
    recorded_splits = recorded_splits or {}
    index = index_data(resolved) if index is None else index
    outputs = resolved.outputs(index.outputs)
    predicts_masks = find_mask_output(outputs) is not None
    random_split = not config.split.file and not has_predefined_splits(index.cases)

    # 1. Find the classes in each case, so that the split can balance them. A resumed run has its split already.
    scanned_outputs = _choose_outputs_to_scan(index, outputs, random_split)
    contents = {} if is_resumed else scan_contents_cached(index.cases, scanned_outputs, config.data_root)
    if predicts_masks:
        index = replace(index, skipped={**index.skipped, **find_damaged_masks(contents)})

    # 2. Split the cases. Validation and test are scored against manual masks, if there are any.
    splits, unusable_ids = split_usable_cases(resolved, index, prepared, recorded_splits, outputs, contents)
    overlap_ids: tuple[str, ...] = ()  # cases whose patient is both trained on and scored
    if not is_resumed:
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
    samples_a_split = random_split or not has_validation_split
    return index.outputs if samples_a_split else predicted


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


def _describe_unlabelled_frames(cases: Sequence[Case]) -> list[str]:
    masks = sum(case.mask_count for case in cases)
    frames = sum(case.frames for case in cases)
    return [f"{masks:,} of {frames:,} frames have masks; the others are unlabelled."] if masks < frames else []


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
