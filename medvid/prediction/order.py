"""The usual order of the classes of frames, which a model file keeps from its training labels."""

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
    """Whether the answer for an output is a list of segments."""
    return task_of(output).belongs_to == "frame" and task_of(output).exclusive


def find_order(classes: Sequence[str], videos: Iterable[npt.ArrayLike]) -> ClassOrder:
    """Return the order in the labels of some videos, each [T] with the index of a class or NaN.

    This is a topological sort that tolerates exceptions: next comes the class that the remaining ones lead to least
    often. So it does not matter where a recording begins, and a cycle is cut at its rarest change.
    """
    counts, first_places = Counter[tuple[str, str]](), defaultdict(list)
    for video in videos:
        labels = np.asarray(video, np.float64)
        known = labels[~np.isnan(labels)].astype(np.int64)
        sequence = [classes[index] for index in known[np.diff(known, prepend=-1) != 0]]
        counts.update(itertools.pairwise(sequence))
        for place, name in enumerate(dict.fromkeys(sequence)):
            first_places[name].append(place)
    remaining = sorted((name for name in classes if name in first_places), key=lambda name: np.mean(first_places[name]))
    ordered = []
    while remaining:
        arrivals = [sum(max(0, counts[a, b] - counts[b, a]) for a in remaining) for b in remaining]
        ordered.append(remaining.pop(arrivals.index(min(arrivals))))
    return ClassOrder(tuple(ordered), tuple(sorted(counts)))


def find_orders(outputs: Sequence[OutputSpec], videos: Sequence[Case]) -> dict[str, ClassOrder]:
    """Return by output the order in the labels of the training videos."""
    return {
        output.name: find_order(output.classes, (video.frame_targets.get(output.name, ()) for video in videos))
        for output in filter(has_segments, outputs)
    }


def read_orders(model: nn.Module) -> dict[str, ClassOrder]:
    """Return the orders that a model records, by output. An ensemble knows every change that any member has seen."""
    from medvid.prediction.ensemble import list_members  # these load torch
    from medvid_core.models.build import describe

    orders: dict[str, ClassOrder] = {}
    for member in list_members(model):
        for name, order in describe(member).pictures.class_orders.items():
            known = orders.get(name, order)
            transitions = sorted({*known.transitions, *order.transitions})
            orders[name] = ClassOrder(max(known.classes, order.classes, key=len), tuple(transitions))
    return orders
