"""Blend the forward and backward tracking results of a frame into masks, and estimate their uncertainty.

A *keyframe* is a frame with a manual annotation, and a *track* is one object, as (class label, instance id). SAM 2
reaches a frame between two keyframes from both. For each track, the two foreground probabilities are averaged with the
inverse of their distances in frames as weights::

    p = (p_before / d_before + p_after / d_after) / (1 / d_before + 1 / d_after)

A class has the maximum over its objects, and its mask is p > 0.5. The uncertainty of a frame is that of its worst
object, estimated from SAM 2's own scores. ``propagation.py`` calls `Fusion.predict` for every frame of a video.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid_annotate.drawings import Track
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.plan import PropagationPlan, TrackStart
from medvid_annotate.review import REASONS, combine_uncertainties
from medvid_annotate.tracking_results import TrackingResult
from medvid_core.arrays import Array


@dataclass(frozen=True)
class _DirectionEstimate:
    """A track's mask in a frame, as propagated from one keyframe.

    Attributes:
        probability: the foreground probability, [H,W].
        distance: from the keyframe, in frames.
        presence_probability: SAM 2's probability that the object is visible.
        predicted_iou: SAM 2's predicted IoU.
    """

    probability: Array
    distance: int
    presence_probability: float
    predicted_iou: float


class _Uncertainty(NamedTuple):
    """An uncertainty from 0 to 1, and its main reason as a text for the user."""

    value: float
    reason: str


class _BlendedTrack(NamedTuple):
    """A track's class, and its foreground probability [H,W] and uncertainty after both directions are averaged."""

    label: int
    probability: Array
    uncertainty: _Uncertainty


class Fusion:
    """Blends the results of both tracking directions. Frames must be requested in ascending order.

    Args:
        plan: the video's propagation plan.
        size: the height and width of its frames.
        load_result: returns the tracking result for a keyframe, a direction and a distance in frames.
    """

    def __init__(
        self, plan: PropagationPlan, size: Size, load_result: Callable[[int, int, int], TrackingResult]
    ) -> None:
        self.plan = plan
        self.size = size
        self.load_result = load_result

    def predict(
        self, frame: int, known_labels: Collection[int], proposed: tuple[Array, float] | None = None
    ) -> tuple[ClassLayers, float, str]:
        """Return a frame's predicted mask of each class, their uncertainty from 0 to 1, and its main reason.

        Args:
            frame: its index.
            known_labels: the classes that have been annotated or proposed anywhere in the video.
            proposed: a trained model's label map [H,W] of this frame, and its uncertainty. SAM 2's masks go on top.
        """
        tracked_labels = self._find_tracked_labels(frame, known_labels)
        probability_by_label: dict[int, Array] = {}
        uncertainties: list[_Uncertainty] = []
        for track in self._blend_tracks(frame, tracked_labels):
            class_probability = probability_by_label.get(track.label, 0)
            probability_by_label[track.label] = np.maximum(track.probability, class_probability)
            uncertainties.append(track.uncertainty)
        layers = ClassLayers.from_stack(tracked_labels, self._stack_classes(probability_by_label))

        if proposed is not None:
            proposed_label_map, proposed_uncertainty = proposed
            layers = ClassLayers.from_stack(self.plan.proposed, [proposed_label_map]).replace_classes(layers)
            uncertainties.insert(0, _Uncertainty(proposed_uncertainty, REASONS["proposed"]))
        worst = max(uncertainties, key=lambda uncertainty: uncertainty.value, default=_Uncertainty(0.0, reason=""))
        return layers, worst.value, worst.reason

    def _find_tracked_labels(self, frame: int, known_labels: Collection[int]) -> set[int]:
        """Return the classes whose masks on a frame come from SAM 2, and not from a trained model or a person."""
        labels = set(known_labels) - self.plan.proposed
        keyframe = self.plan.keyframes.get(frame)
        if keyframe is None:
            return labels
        # On a keyframe, SAM 2 also outlines the boxes and clicks of a proposed class. A *settled* class is outlined by
        # hand or marked absent.
        return (labels | keyframe.annotated_labels) - keyframe.settled

    def _blend_tracks(self, frame: int, labels: Collection[int]) -> Iterator[_BlendedTrack]:
        """Yield the blend of both directions for each track of these classes that reaches a frame."""
        for track in self.plan.tracks:
            label, _ = track
            if label not in labels:
                continue
            estimates = self._list_estimates(track, frame)
            if not estimates:
                continue
            weights = np.array([1 / max(estimate.distance, 1) for estimate in estimates], np.float32)
            weights /= weights.sum()
            probability = np.tensordot(weights, [estimate.probability for estimate in estimates], axes=1)
            yield _BlendedTrack(label, probability, _estimate_uncertainty(estimates, weights))

    def _list_estimates(self, track: Track, frame: int) -> list[_DirectionEstimate]:
        """Return a track's estimates on a frame: at most one from each direction."""
        estimates = [self._estimate_from(start, frame) for start in self.plan.list_track_starts(track, frame)]
        return [estimate for estimate in estimates if estimate is not None]

    def _estimate_from(self, start: TrackStart, frame: int) -> _DirectionEstimate | None:
        """Return a track's mask as propagated from one keyframe; None if that keyframe contributes nothing."""
        keyframe = start.keyframe
        distance = abs(frame - keyframe.frame)
        tracks = start.matching_tracks  # the keyframe's objects that stand for the track
        if distance == 0:  # on the keyframe itself, only the objects that have a box or clicks need SAM 2's mask
            tracks = tuple(track for track in tracks if track in keyframe.prompted_tracks)
        if not tracks:
            return None
        result = self.load_result(keyframe.frame, start.direction, distance)
        rows = [keyframe.present.index(track) for track in tracks]  # the result has a row for each present track
        presence_probabilities, predicted_ious = result.scores[rows].T
        return _DirectionEstimate(
            probability=result.probability(rows, self.size),
            distance=distance,
            presence_probability=float(presence_probabilities.max()),
            predicted_iou=float(predicted_ious.min()),
        )

    def _stack_classes(self, probability_by_label: dict[int, Array]) -> list[Array]:
        """Threshold the probabilities into one label map [H,W] for each class.

        Where classes overlap, the maps are sorted so that the first has the top class: the one that the user drew on
        top (it has the higher rank in the plan), or else the more probable one.
        """
        label_maps = [(probability > 0.5) * np.uint8(label) for label, probability in probability_by_label.items()]
        if not label_maps:
            return [np.zeros(self.size, np.uint8)]
        if len(label_maps) == 1:
            return label_maps
        stack = np.stack(label_maps)
        overlaps = np.count_nonzero(stack, axis=0) > 1
        # Ranks are integers and probabilities lie in [0, 1], so the probability decides only between equal ranks.
        priorities = [
            probability[overlaps] + self.plan.ranks.get(label, 0) for label, probability in probability_by_label.items()
        ]
        top_first = np.argsort(-np.stack(priorities), axis=0, kind="stable")  # [classes, overlapping pixels]
        stack[:, overlaps] = np.take_along_axis(stack[:, overlaps], top_first, axis=0)
        return list(stack)


def _estimate_uncertainty(estimates: list[_DirectionEstimate], weights: Array) -> _Uncertainty:
    """Return the uncertainty of one track's mask from two signals, each an estimate of 1 - Dice.

    ``unsure`` comes from SAM 2's predicted IoU, and ``lost`` is its probability that the object is absent. Of the
    signals in ``benchmarks/review.py``, only these two beat the distance from a keyframe on every clip.
    """
    presence = float(weights @ [estimate.presence_probability for estimate in estimates])
    iou = float(weights @ [estimate.predicted_iou for estimate in estimates])
    dice = 2 * iou / (1 + iou)
    signals = {"unsure": 1 - dice, "lost": 1 - presence}
    strongest = max(signals, key=lambda name: signals[name])
    return _Uncertainty(combine_uncertainties(signals), REASONS[strongest])
