"""Blend the forward and backward tracking results of a frame into masks, and estimate their uncertainty.

A frame between two keyframes is reached by SAM 2 from both. For each object (a *track*), the two foreground
probabilities are averaged with the inverse of their distances in frames as weights::

    p = (p_before / d_before + p_after / d_after) / (1 / d_before + 1 / d_after)

A class has the maximum over its objects, and its mask is p > 0.5. The uncertainty of a frame is that of its worst
object, estimated from SAM 2's own scores. ``propagation.py`` calls `Fusion.predict` for every frame of a video.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

import numpy as np

from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.plan import PropagationPlan, TrackStart
from medvid_annotate.review import REASONS, combine_uncertainties
from medvid_annotate.tracking import TrackingResult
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

        Probabilities are averaged, with more weight on the nearer keyframe. A class that is fully outlined on this
        frame is not predicted.

        Args:
            frame: its index.
            known_labels: the classes that have been annotated or proposed anywhere in the video.
            proposed: a trained model's label map [H,W] and its uncertainty. Boxes, clicks and outlines take precedence.
        """
        keyframe = self.plan.keyframes.get(frame)
        settled = keyframe.settled if keyframe else frozenset()
        marked_labels = keyframe.annotated_labels if keyframe else set()
        # A proposed class comes from the trained model, except on a keyframe that has a box or clicks for it.
        tracked_labels = (set(known_labels) - self.plan.proposed | marked_labels) - settled
        probabilities, track_uncertainties = self._blend_directions(frame, tracked_labels)
        layers = ClassLayers.from_stack(tracked_labels, self._stack_classes(probabilities))
        uncertainties = [
            (combine_uncertainties(reasons), REASONS[max(reasons, key=reasons.__getitem__)])
            for reasons in track_uncertainties
        ]
        if proposed is not None:
            proposed_label_map, proposed_uncertainty = proposed
            layers = ClassLayers.from_stack(self.plan.proposed, [proposed_label_map]).replace_classes(layers)
            uncertainties.insert(0, (proposed_uncertainty, REASONS["proposed"]))
        uncertainty, reason = max(uncertainties, key=lambda pair: pair[0], default=(0.0, ""))
        return layers, uncertainty, reason

    def _blend_directions(self, frame: int, labels: Collection[int]) -> tuple[dict[int, Array], list[dict[str, float]]]:
        """Return the probability [H,W] of each given class that reaches a frame, and each track's uncertainties."""
        probabilities: dict[int, Array] = {}
        track_uncertainties = []
        for track in (track for track in self.plan.tracks if track[0] in labels):
            origins = self.plan.list_track_starts(track, frame)
            estimates = [side for origin in origins if (side := self._estimate_from(origin, frame)) is not None]
            if not estimates:
                continue
            weights = np.array([1 / max(side.distance, 1) for side in estimates], np.float32)
            weights /= weights.sum()
            probability = np.tensordot(weights, [side.probability for side in estimates], 1)
            probabilities[track[0]] = np.maximum(probability, probabilities.get(track[0], 0))
            track_uncertainties.append(_estimate_dice_losses(estimates, weights))
        return probabilities, track_uncertainties

    def _stack_classes(self, probabilities: dict[int, Array]) -> list[Array]:
        """Threshold the probabilities into a stack of label maps. Overlaps follow the drawn order, then probability."""
        masks = [(probability > 0.5) * np.uint8(label) for label, probability in probabilities.items()]
        if len(masks) < 2:
            return masks or [np.zeros(self.size, np.uint8)]
        stack = np.stack(masks)
        overlaps = np.count_nonzero(stack, axis=0) > 1
        # Ranks are integers and probabilities lie in [0, 1], so the probability decides only between equal ranks.
        scores = [probability[overlaps] + self.plan.ranks.get(label, 0) for label, probability in probabilities.items()]
        order = np.argsort(-np.stack(scores), axis=0, kind="stable")
        stack[:, overlaps] = np.take_along_axis(stack[:, overlaps], order, axis=0)
        return list(stack)

    def _estimate_from(self, origin: TrackStart, frame: int) -> _DirectionEstimate | None:
        """Return a track's mask as propagated from one keyframe; None if that keyframe contributes nothing."""
        keyframe = origin.keyframe
        distance = abs(frame - keyframe.frame)
        sources = origin.sources
        if distance == 0:  # on the keyframe itself, only the objects that have a box or clicks need SAM 2's mask
            sources = tuple(track for track in sources if track in keyframe.prompted_tracks)
        if not sources:
            return None
        object_indices = [keyframe.present.index(source) for source in sources]
        result = self.load_result(keyframe.frame, origin.direction, distance)
        presence_probabilities, predicted_ious = result.scores[object_indices].T
        probability = result.probability(object_indices, self.size)
        return _DirectionEstimate(
            probability, distance, float(presence_probabilities.max()), float(predicted_ious.min())
        )


def _estimate_dice_losses(estimates: list[_DirectionEstimate], weights: Array) -> dict[str, float]:
    """Return the uncertainty signals of one track's mask, each as the fraction of Dice that it suggests is lost.

    ``unsure`` is SAM 2's predicted IoU, converted to 1 - Dice. ``lost`` is the probability that the object is absent.
    Of the signals in ``benchmarks/review.py``, only these two beat the distance from a drawn frame on every clip.
    """
    present = float(weights @ [estimate.presence_probability for estimate in estimates])
    iou = float(weights @ [estimate.predicted_iou for estimate in estimates])
    return {"unsure": 1 - 2 * iou / (1 + iou), "lost": 1 - present}
