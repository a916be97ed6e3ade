"""Reject splits that a model cannot be trained or scored on.

``splits`` maps ``train``, ``val`` and ``test`` to their cases. ``contents`` has the classes of each case, by case id.
"""

from collections.abc import Mapping, Sequence

from medvid.cohort.contents import (
    MAX_SCANNED_MASKS,
    CaseContent,
)
from medvid.cohort.split_data import Splits, require_two_classes
from medvid.media.sizes import frame_size
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target


def check_splits(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent], is_trained: bool = True
) -> None:
    """Check that every split is annotated and, if the model ``is_trained``, that training has something to learn.

    Raises:
        DataError: the message names the split and the remedy.
    """
    for split, cases in splits.items():
        _require_annotated_case(split, cases, outputs)
    if not is_trained or not splits["train"]:
        return
    if not contents:  # the cases were not scanned, as in a resumed run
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
            frame_size(case)  # this opens the video
            return
        except DataError as error:
            if case is training[-1]:
                raise DataError(f"No training case can be read. The last error: {error}") from error
