"""Make the model's masks of a frame from what was followed to it, and judge how doubtful they are."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

import numpy as np

from medvid_annotate.layers import Layers, Size
from medvid_annotate.plan import Origin, Plan
from medvid_annotate.review import REASONS, combined
from medvid_annotate.tracking import Found
from medvid_core.arrays import Array


@dataclass(frozen=True)
class _Side:
    """What one keyframe says about a track in a frame; ``distance`` is in frames, and the scores are SAM 2's own."""

    probability: Array
    distance: int
    present: float
    quality: float


class Fusion:
    """Joins the two directions, for the frames of a video in rising order.

    Args:
        plan: of the video.
        size: of its frames.
        found: returns what was found from a keyframe, in a direction, so many frames away.
    """

    def __init__(self, plan: Plan, size: Size, found: Callable[[int, int, int], Found]) -> None:
        self.plan, self.size, self.found = plan, size, found

    def predict(
        self, frame: int, known: Collection[int], proposed: tuple[Array, float] | None = None
    ) -> tuple[Layers, float, str]:
        """Return the model's whole mask of each class on a frame, their doubt from 0 to 1, and its main reason.

        Probabilities are averaged, with more weight on the nearer keyframe. Nothing is followed onto a frame that
        settles its class.

        Args:
            frame: its number.
            known: the classes that somebody has looked for in the video.
            proposed: a trained model's classes [H,W] and their doubt. Boxes, clicks and outlines go before them.
        """
        keyframe = self.plan.keyframes.get(frame)
        settled = keyframe.settled if keyframe else frozenset()
        marked = keyframe.stated if keyframe else set()
        followed = (set(known) - self.plan.proposed | marked) - settled
        probabilities, judged = self._join_directions(frame, followed)
        layers = Layers.of(followed, self._stack(probabilities))
        doubts = [(combined(reasons), REASONS[max(reasons, key=reasons.__getitem__)]) for reasons in judged]
        if proposed is not None:
            layers = Layers.of(self.plan.proposed, [proposed[0]]).replace_classes(layers)
            doubts.insert(0, (proposed[1], REASONS["proposed"]))
        doubt, reason = max(doubts, key=lambda pair: pair[0], default=(0.0, ""))
        return layers, doubt, reason

    def _join_directions(self, frame: int, labels: Collection[int]) -> tuple[dict[int, Array], list[dict[str, float]]]:
        """Return the probability [H,W] of each of some classes that reaches a frame, and the doubts of each track."""
        probabilities: dict[int, Array] = {}
        judged = []
        for track in (track for track in self.plan.tracks if track[0] in labels):
            origins = self.plan.origins(track, frame)
            sides = [side for origin in origins if (side := self._side(origin, frame)) is not None]
            if not sides:
                continue
            weights = np.array([1 / max(side.distance, 1) for side in sides], np.float32)
            weights /= weights.sum()
            probability = np.tensordot(weights, [side.probability for side in sides], 1)
            probabilities[track[0]] = np.maximum(probability, probabilities.get(track[0], 0))
            judged.append(_list_doubts(sides, weights))
        return probabilities, judged

    def _stack(self, probabilities: dict[int, Array]) -> list[Array]:
        """Return a stack of classes, in the order in which they were drawn over each other, or else by probability."""
        masks = [(probability > 0.5) * np.uint8(label) for label, probability in probabilities.items()]
        if len(masks) < 2:
            return masks or [np.zeros(self.size, np.uint8)]
        stack = np.stack(masks)
        overlaps = np.count_nonzero(stack, axis=0) > 1
        scores = [probability[overlaps] + self.plan.ranks.get(label, 0) for label, probability in probabilities.items()]
        order = np.argsort(-np.stack(scores), axis=0, kind="stable")
        stack[:, overlaps] = np.take_along_axis(stack[:, overlaps], order, axis=0)
        return list(stack)

    def _side(self, origin: Origin, frame: int) -> _Side | None:
        keyframe, distance = origin.keyframe, abs(frame - origin.keyframe.frame)
        sources = origin.sources if distance else tuple(each for each in origin.sources if each in keyframe.hinted)
        if not sources:
            return None
        places = [keyframe.present.index(source) for source in sources]
        found = self.found(keyframe.frame, origin.direction, distance)
        present, quality = float(found.scores[places, 0].max()), float(found.scores[places, 1].min())
        return _Side(found.probability(places, self.size), distance, present, quality)


def _list_doubts(sides: list[_Side], weights: Array) -> dict[str, float]:
    """Return the reasons to doubt the mask of one track, each as the share of Dice that it suggests is lost.

    Of the signals in ``benchmarks/review.py``, only these two beat the distance from a drawn frame on every clip.
    """
    present, iou = float(weights @ [side.present for side in sides]), float(weights @ [side.quality for side in sides])
    return {"unsure": 1 - 2 * iou / (1 + iou), "lost": 1 - present}
