"""The usual temporal order of frame classes, such as surgical phases. A model file stores it from training labels."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from medvid_core.data.cases import Case
from medvid_core.models.training_videos import ClassOrder
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import nn


def has_segments(output: OutputSpec) -> bool:
    """Return whether an output has one class per frame, so that its prediction is a list of temporal segments."""
    return task_of(output).belongs_to == "frame" and task_of(output).exclusive


def find_order(classes: Sequence[str], videos: Iterable[npt.ArrayLike]) -> ClassOrder:
    """Return the order in the labels of some videos, each [T] with the index of a class or NaN.

    This is a topological sort that tolerates exceptions: the next class is the one with the fewest net transitions into
    it from the remaining classes. So it does not matter where a recording begins, and a cycle is cut at its rarest
    transition. Ties go to the class that appears earlier on average.
    """
    transition_counts = Counter[tuple[str, str]]()
    first_ranks = defaultdict(list)
    for video in videos:
        labels = np.asarray(video, np.float64)
        annotated = labels[~np.isnan(labels)].astype(np.int64)
        sequence = [classes[index] for index in annotated[np.diff(annotated, prepend=-1) != 0]]
        transition_counts.update(itertools.pairwise(sequence))
        for rank, name in enumerate(dict.fromkeys(sequence)):
            first_ranks[name].append(rank)
    remaining = sorted((name for name in classes if name in first_ranks), key=lambda name: np.mean(first_ranks[name]))

    def count_net_transitions(source: str, target: str) -> int:
        return max(0, transition_counts[source, target] - transition_counts[target, source])

    ordered = []
    while remaining:
        arrivals = [sum(count_net_transitions(source, target) for source in remaining) for target in remaining]
        ordered.append(remaining.pop(arrivals.index(min(arrivals))))
    return ClassOrder(tuple(ordered), tuple(sorted(transition_counts)))


def find_orders(outputs: Sequence[OutputSpec], videos: Sequence[Case]) -> dict[str, ClassOrder]:
    """Return by output the order in the labels of the training videos."""
    return {
        output.name: find_order(output.classes, (video.frame_targets.get(output.name, ()) for video in videos))
        for output in filter(has_segments, outputs)
    }


def read_orders(model: nn.Module) -> dict[str, ClassOrder]:
    """Return a model's stored class orders, by output. An ensemble has the union of its members' transitions."""
    from medvid.prediction.ensemble import list_members  # these load torch
    from medvid_core.models.build import get_model_info

    orders: dict[str, ClassOrder] = {}
    for member in list_members(model):
        for name, order in get_model_info(member).pictures.class_orders.items():
            earlier = orders.get(name, order)
            transitions = sorted({*earlier.transitions, *order.transitions})
            orders[name] = ClassOrder(max(earlier.classes, order.classes, key=len), tuple(transitions))
    return orders
