"""Manual and model-labelled masks. Training uses both, but by default only manual masks are scored."""

from collections.abc import Sequence

from medvid_core.data.cases import Case

SCORE_MODEL_LABELS_ADVICE = "score the model-labelled masks too (evaluate.model_labelled=true)"
"""The advice in error messages when no manual mask is left to score."""


def count_masks(cases: Sequence[Case]) -> tuple[int, int]:
    """Return how many masks are model-labelled, and how many there are in all."""
    num_model_labelled = sum(len(case.model_labelled) for case in cases if case.mask_count)
    return num_model_labelled, sum(case.mask_count for case in cases)


def scores_manual_masks_only(cases: Sequence[Case], model_labelled: bool) -> bool:
    """Whether scoring excludes model-labelled masks: the data have both kinds, and ``model_labelled`` is not set."""
    if model_labelled or not any(case.model_labelled for case in cases):
        return False
    num_model_labelled, total = count_masks(cases)
    return num_model_labelled < total


def describe_model_labelled_masks(
    cases: Sequence[Case], is_manual_only: bool, training_clause: str = "training learns from them, but "
) -> list[str]:
    """Return a note on how many masks are model-labelled, and whether they are scored; none if there are none."""
    num_model_labelled, total = count_masks(cases)
    if not num_model_labelled:
        return []
    summary = f"{num_model_labelled:,} of {total:,} masks are model-labelled"
    if is_manual_only:
        return [f"{summary}: {training_clause}only manual masks are scored."]
    if num_model_labelled == total:
        return [f"{summary}, and are scored as there is no manual mask."]
    return [f"{summary}, and are scored like manual ones."]
