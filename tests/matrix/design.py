"""A covering design: few cells, in which every pair of installed components meets.

A cell has one task. Some cells are full: they ask for every metric, and write the report. A component thus meets every
metric that fits it if it has a full cell for each of its tasks.
"""

import itertools
import random
from collections import defaultdict
from typing import NamedTuple

from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, LossSpec, MetricSpec, ModelSpec
from medvid_core.tasks import get_task


def list_installed(kind, spec_class):
    """Return the tasks of each installed component, by its name."""
    return {registry().name_of(kind, spec): spec.tasks for spec in registry().specs(spec_class)}


MODELS = list_installed("model", ModelSpec)
DATASETS = list_installed("dataset", DatasetSpec)
LOSSES = list_installed("loss", LossSpec)
METRICS = list_installed("metric", MetricSpec)


class Cell(NamedTuple):
    model: str
    dataset: str
    task: str
    loss: str
    is_full: bool = False

    def __str__(self):
        return f"{self.model} on {self.dataset} ({self.task}) with {self.loss}"

    @property
    def fits(self):
        """Whether the loss is made for the task."""
        return self.task in LOSSES[self.loss]

    def list_pairs(self):
        """Return the pairs that meet here. Those with a loss that fits differ from those with one that is refused."""
        model, dataset, task, loss = list(self._asdict().items())[:4]
        if not self.fits:
            return [(model, loss, False), (dataset, loss, False)]
        pairs = [(model, dataset, True), (model, loss, True), (dataset, loss, True)]
        return pairs + [(component, task, True) for component in (model, dataset, loss) if self.is_full]


def list_cells():
    """Return the whole matrix."""
    return [
        Cell(model, dataset, task, loss, is_full)
        for (model, model_tasks), (dataset, dataset_tasks) in itertools.product(MODELS.items(), DATASETS.items())
        for task in dataset_tasks
        if task in model_tasks
        for loss in LOSSES
        for is_full in ((False, True) if task in LOSSES[loss] else (False,))
    ]


def cover_pairs():
    """Return cells that have every pair of the whole matrix, chosen greedily.

    A refused loss is followed by a run with the task's usual one. Where it can, the design reuses such runs.
    """
    cells = list_cells()
    random.Random(0).shuffle(cells)
    cells_by_pair = defaultdict(list)
    for cell in cells:
        pairs = cell.list_pairs()
        for pair in pairs:
            cells_by_pair[pair].append((cell, pairs))
    covered = set()
    design = {}
    trained = set()

    def find_run(cell):
        return cell if cell.fits else cell._replace(loss=get_task(cell.task).loss)

    def rate(candidate):
        cell, pairs = candidate
        return not cell.fits and find_run(cell) in trained, sum(pair not in covered for pair in pairs), not cell.is_full

    def rank(pair):
        """Full cells come first and refused ones last; otherwise, the pairs that leave the least choice."""
        _, (kind, _), fits = pair
        return kind != "task", not fits, len(cells_by_pair[pair])

    for pair in sorted(cells_by_pair, key=rank):
        if pair not in covered:
            cell, pairs = max(cells_by_pair[pair], key=rate)
            design[cell] = None
            trained.add(find_run(cell))
            covered.update(pairs)
    return sorted(design)
