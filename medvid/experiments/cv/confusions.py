"""The confusion matrices and per-class results of a cross-validation, over the test cases of all folds.

The task of an output says what one label ``belongs_to`` (a pixel, a frame or a whole clip), and whether its classes are
``exclusive``. Multi-label outputs, whose classes are not, have per-class results but no matrix.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.stored_predictions import read_pixels
from medvid.evaluation.decisions import (
    ClassResult,
    compute_class_results,
    compute_class_results_with_auroc,
    count_class_confusions,
)
from medvid.reports.render.figures import confusion_plot
from medvid.runs.records import count_frames_per_class
from medvid_core.arrays import Integers
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


@dataclass(frozen=True)
class Confusion:
    """The confusion matrix and per-class results of one output, over all folds.

    Attributes:
        output: what was predicted.
        unit: what is counted: ``cases``, ``patients``, ``frames`` or ``pixels``.
        counts: [K,K], one row per true class; None for multi-label outputs.
        results: precision, recall and so on for each class.
    """

    output: OutputSpec
    unit: str
    counts: Integers | None
    results: Sequence[ClassResult]

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the classes."""
        return self.output.mask_classes if self.unit == "pixels" else self.output.classes

    @functools.cached_property
    def picture(self) -> str:
        """The matrix as inline SVG; empty if there is none."""
        if self.counts is None:
            return ""
        title = f"{self.output.name}: {self.unit}"
        return confusion_plot(self.counts, self.names, title, f"Confusion matrix of {title}")


def count_confusions(joined: FinishedRun, patient_predictions: Sequence[ScoredCase] = ()) -> Iterator[Confusion]:
    """Yield the confusion matrices of every output, counted in pixels, in frames, or in cases and patients."""
    cases = list(joined.scored.values())
    for output in joined.info.outputs:
        task = task_of(output)
        if task.belongs_to == "pixel":
            yield _count_pixels(output, joined.training_runs)
        elif task.belongs_to == "frame" and task.exclusive:
            counts = count_class_confusions(output, cases)
            yield Confusion(output, "frames", counts, compute_class_results(counts, output.classes))
        elif task.belongs_to == "clip" and task.classes(output):
            yield _count_clips(output, "cases", cases)
            if patient_predictions and output.name in patient_predictions[0].predicted:
                yield _count_clips(output, "patients", patient_predictions)


def _count_pixels(output: OutputSpec, fold_runs: Sequence[FinishedRun]) -> Confusion:
    """Return the confusion matrix and per-class results of a segmentation, from the matrices stored for each case."""
    case_counts = [matrix for run in fold_runs for matrix in read_pixels(run.tables.path, output).values()]
    counts = np.sum(case_counts, axis=0)
    frames_per_class = np.sum([count_frames_per_class(run.tables, output.mask_classes) for run in fold_runs], axis=0)
    return Confusion(output, "pixels", counts, compute_class_results(counts, output.mask_classes, frames_per_class))


def _count_clips(output: OutputSpec, unit: str, cases: Sequence[ScoredCase]) -> Confusion:
    """Return the confusion matrix and per-class results of an output with one label per case or patient."""
    counts = count_class_confusions(output, cases) if task_of(output).exclusive else None
    # Ordinal grades have no probability per class, so they get no AUROC.
    if counts is not None and task_of(output).labels(output) != output.classes:
        return Confusion(output, unit, counts, compute_class_results(counts, output.classes))
    return Confusion(output, unit, counts, compute_class_results_with_auroc(output, cases))
