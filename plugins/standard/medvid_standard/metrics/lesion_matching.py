"""Match the annotated lesions of single frames with predicted ones, one to one, for the lesion-level metrics.

A *candidate* is a connected component of the score map: a possible lesion with a confidence. It is *marked* if it also
appears in the predicted mask. A frame has A annotated components and C candidates.

Each component is returned as a row of numbers (`medvid_standard.metrics.lesion_rows`) that begins with three *match
fields*: whether the candidate is marked, its score, and whether it overlaps an annotated lesion.
"""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
from scipy import optimize

from medvid.evaluation.gather import compute_cached
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import find_components
from medvid_core.arrays import Array, Bools, Floats, Integers
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.lesion_rows import NUM_MATCH_FIELDS, make_rows

_MIN_IOU = 0.1
"""The smallest intersection over union at which two components match."""

# Tiny annotated components (specks) are ignored: those of a few pixels, and those that are small beside both the image
# and the largest component.
_MAX_SPECK_PIXELS = 4
_MAX_SPECK_FRACTION_OF_IMAGE = 1e-4
_MAX_SPECK_FRACTION_OF_LARGEST = 0.01


class FrameMatches(NamedTuple):
    """The matched components of one frame.

    Attributes:
        maxima: whether a lesion is annotated (0 or 1), whether one is predicted, and the highest score.
        annotated: a row for each annotated component, with the match fields of its candidate, or zeros.
        candidates: a row for each candidate.
        num_specks: how many annotated components are ignored as too small.
    """

    maxima: Sequence[float]
    annotated: Floats
    candidates: Floats
    num_specks: int


def match_frames(frames: ScoredFrames, output: OutputSpec) -> list[FrameMatches]:
    """Match the components of each frame; the result is cached for all lesion metrics."""
    indices = range(len(frames.labelled))
    return compute_cached(frames, "lesions", lambda: [_match_frame(frames, index, output) for index in indices])


def _match_frame(frames: ScoredFrames, index: int, output: OutputSpec) -> FrameMatches:
    """Match one frame. Without scores from postprocessing, the predicted mask is the score map."""
    lesion_labels = list_lesion_values(output)
    mask = frames.mask_array[index]
    is_labelled = mask != UNLABELLED
    is_annotated = np.isin(mask, lesion_labels)
    is_marked = np.isin(frames.predicted_array[index], lesion_labels) & is_labelled
    has_score_map = frames.detections and output.lesions
    score = _read_score_map(frames, index, lesion_labels) if has_score_map else is_marked.astype(np.float64)
    return match_components(is_annotated, is_marked, score * is_labelled)


def _read_score_map(frames: ScoredFrames, index: int, lesion_labels: list[int]) -> Array:
    """Return the scores of all lesion classes together, resampled onto the pixels of the mask, [H,W]."""
    class_scores, affine = frames.detections[frames.indices[index]]
    is_binary = len(class_scores) == 1
    score = class_scores[0] if is_binary else class_scores[lesion_labels].sum(0)
    height, width = frames.mask_array[index].shape
    return cv2.warpAffine(score.numpy(), affine[:2], (width, height), flags=cv2.WARP_INVERSE_MAP | cv2.INTER_NEAREST)


def match_components(is_annotated: Bools, is_marked: Bools, score: Floats) -> FrameMatches:
    """Match a frame's annotated components with its candidates.

    Args:
        is_annotated: the annotated lesion mask, [H,W].
        is_marked: the predicted lesion mask, [H,W].
        score: the score map, [H,W]: positive in candidates, negative in pixels that join the fragments of one
            candidate, and 0 elsewhere.
    """
    true_ids, true_cells = find_components(is_annotated)
    candidate_ids, candidate_cells = find_components(score > 0, bridges=score < 0)
    num_true = len(true_cells)
    ious, true_areas = _measure_overlaps(true_ids, num_true, candidate_ids, len(candidate_cells))
    is_speck = _find_specks(true_areas, image_area=true_ids.size)
    candidate_fields = _describe_candidates(candidate_ids, is_marked, score, ious)
    matched_fields = _assign_candidates(ious[~is_speck], candidate_fields, rank_weight=num_true + 1)
    return FrameMatches(
        maxima=[float(image.max()) for image in (is_annotated, is_marked, score)],
        annotated=make_rows(matched_fields, true_cells[~is_speck]),
        candidates=make_rows(candidate_fields, candidate_cells),
        num_specks=int(is_speck.sum()),
    )


def _measure_overlaps(
    true_ids: Array, num_true: int, candidate_ids: Array, num_candidates: int
) -> tuple[Floats, Integers]:
    """Return the IoU of every pair [A,C], and the annotated areas [A], given two maps [H,W] of component ids."""
    # A confusion matrix of the pixels, in which row 0 and column 0 are the background.
    num_rows = num_true + 1
    num_columns = num_candidates + 1
    pair_indices = (true_ids * num_columns + candidate_ids).ravel()
    confusion = np.bincount(pair_indices, minlength=num_rows * num_columns).reshape(num_rows, num_columns)

    intersections = confusion[1:, 1:]
    true_areas = confusion[1:].sum(1)
    candidate_areas = confusion[:, 1:].sum(0)
    unions = true_areas[:, None] + candidate_areas - intersections
    return intersections / unions, true_areas


def _find_specks(areas: Array, image_area: int) -> Bools:
    """Return which annotated components are too small to count, given their areas [A] in pixels."""
    largest_area = areas.max(initial=0)
    relative_limit = min(_MAX_SPECK_FRACTION_OF_IMAGE * image_area, _MAX_SPECK_FRACTION_OF_LARGEST * largest_area)
    is_speck: Bools = (areas <= _MAX_SPECK_PIXELS) | (areas < relative_limit)
    return is_speck


def _describe_candidates(candidate_ids: Array, is_marked: Bools, score: Floats, ious: Floats) -> Floats:
    """Return the match fields of the candidates, [C,3]."""
    overlaps_annotation = (ious >= _MIN_IOU).any(0)
    fields = np.zeros((len(overlaps_annotation), NUM_MATCH_FIELDS))
    for index, overlaps in enumerate(overlaps_annotation):
        pixels = candidate_ids == index + 1
        fields[index] = is_marked[pixels].any(), score[pixels].max(), overlaps
    return fields


def _assign_candidates(ious: Floats, candidate_fields: Floats, rank_weight: int) -> Floats:
    """Match A annotated components with C candidates, one to one; return each one's candidate fields [A,3], or zeros.

    The candidates with the highest scores are matched first, so the result holds at every threshold.

    Args:
        ious: the intersection over union of every pair, [A,C].
        candidate_fields: the match fields of the candidates, [C,3].
        rank_weight: the weight of one rank of the score. It exceeds A, so that the IoUs only break ties.
    """
    _, scores, _ = candidate_fields.T
    _, score_ranks = np.unique(scores, return_inverse=True)
    priorities = rank_weight * (score_ranks + 1) + ious
    weights = (ious >= _MIN_IOU) * priorities
    true_indices, candidate_indices = optimize.linear_sum_assignment(weights, maximize=True)
    is_match = weights[true_indices, candidate_indices] > 0
    matched_fields = np.zeros((len(weights), NUM_MATCH_FIELDS))
    matched_fields[true_indices] = candidate_fields[candidate_indices] * is_match[:, None]
    return matched_fields
