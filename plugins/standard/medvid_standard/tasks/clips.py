"""Video-level tasks with classes: classification, ordinal grading and multilabel classification.

An *output* is one thing that a model predicts, and a *case* is one video with its ground truth. Each class implements
`medvid_core.tasks.Task`, and groups its methods by purpose. For K classes, grades or labels:

| task | raw network output | prediction (``activate``) | decision (``decide``) |
| --- | --- | --- | --- |
| `Classification` | K logits | their softmax | the likeliest class |
| `Ordinal` | K-1 logits | P(grade > k), by sigmoid | the number of probabilities above 0.5 |
| `Multilabel` | K logits | their sigmoid | the labels above 0.5 |

Each case is a row of ``cases.csv``. For a classification output named ``view``::

    true/view, predicted/view, p/view/a2c, p/view/a4c
    a4c,       a4c,            0.1,        0.9

If training weighted the classes, the ``p/`` columns are corrected for those weights. The uncorrected probabilities are
then in ``weighted/view/a2c`` and so on, and the decision is made from them.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from medvid.formatting import UNDEFINED, joined
from medvid.measuring.vocabulary import find_normal, rate_health
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import WEIGHTED_SUFFIX, ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, parse_class_index, parse_numbers

if TYPE_CHECKING:
    from torch import Tensor

# float32 rounds these two float64 values to 0 and 1. Clamping probabilities to them keeps the logits finite.
_MIN_PROBABILITY = 2.0**-150
_MAX_PROBABILITY = 1 - 2.0**-25


class Classification(Task):
    """One of several classes for a video."""

    has_probabilities = True
    name = "classification"
    exclusive = True  # a video has exactly one class
    fit_meaning = "the probability given to the true class"
    # Balanced accuracy comes first: it is robust to class imbalance, and defined whichever classes the cases contain.
    metrics: tuple[str, ...] = ("balanced-accuracy", "accuracy", "f1", "auroc", "average-precision")

    # -- Ground truth

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the class of a case."""
        if output.name not in case.targets:
            return ()
        return (output.classes[int(np.asarray(case.targets[output.name]))],)

    # -- Predictions

    def list_findings(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the classes to report: of ``normal`` and ``stenosis`` only ``stenosis``; otherwise all of them."""
        labels = self.labels(output)
        labels_are_classes = labels == output.classes  # false in `Ordinal`, whose labels are ``>grade``
        is_binary = labels_are_classes and len(labels) == 2
        is_healthy_versus_diseased = is_binary and rate_health(labels[0]) != rate_health(labels[1])
        if not is_healthy_versus_diseased:
            return labels
        diseased_index = 1 - find_normal(labels)
        return (labels[diseased_index],)

    def activate(self, raw: Tensor) -> Tensor:
        """Return probabilities that add up to 1."""
        return raw.softmax(-1)

    def logits(self, predicted: Tensor) -> Tensor:
        """Return the log-probabilities."""
        return predicted.clamp(min=_MIN_PROBABILITY).log()

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the logits of the best constant prediction: the log-frequency of each class."""
        counts = np.bincount(known.astype(int), minlength=len(output.classes)) + 1e-6
        log_frequencies: Floats = np.log(counts / counts.sum())
        return log_frequencies

    def _fit(self, predicted: Floats, true: Floats) -> float:
        """Score one case for ranking, higher being better: the probability of its true class."""
        return float(predicted[int(true)])

    # -- Writing and reading cases.csv

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>``, ``predicted/<output>`` by name, and ``p/<output>/<class>``."""
        name = output.name
        predicted = case.predicted[name]
        true = case.true.get(name)
        predicted_class = int(self.decide(case.get_weighted(name)))
        return {
            f"true/{name}": "" if true is None else output.classes[int(true)],
            f"predicted/{name}": "" if np.isnan(predicted).all() else output.classes[predicted_class],
            **{f"p/{name}/{label}": float(p) for label, p in zip(self.labels(output), predicted, strict=True)},
            **_make_weighted_columns(output, case),
        }

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Parse a row into the probabilities, the true class, and None for the ground truth of frames."""
        true = np.array(parse_class_index(row[f"true/{output.name}"], output.classes))
        return parse_numbers(row, f"p/{output.name}", self.labels(output)), true, None

    # -- The HTML report

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the caption of a video, such as ``view: a4c (0.90), truly a2c``."""
        true, predicted = self.cells(output, self.columns(output, case))
        truth_text = "" if true == UNDEFINED else f", truly {true}"
        return [f"{output.name}: {predicted}{truth_text}"]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the table's headers. ``of`` is a suffix that names the output, if the model has several."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the table's cells for a row of ``cases.csv``, such as ``a2c`` and ``a4c (0.90)``."""
        predicted_class = str(row.get(f"predicted/{output.name}") or UNDEFINED)
        probability = row.get(f"p/{output.name}/{predicted_class}", math.nan)
        true_class = str(row.get(f"true/{output.name}") or UNDEFINED)
        return [true_class, predicted_class if math.isnan(probability) else f"{predicted_class} ({probability:.2f})"]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return confusion matrix and ROC curves."""
        from medvid_standard.tasks import figures

        return figures.render_class_figures(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that states which class is positive."""
        name = output.name
        classes = output.classes
        if len(classes) != 2:
            return f"{name}: positive is each class in turn, against all others."
        return (
            f"{name}: positive is {self.list_findings(output)[-1]} where a metric has one, as AUROC; "
            "F1 and balanced accuracy over all classes are means over both."
        )


class Ordinal(Classification):
    """One of several grades, in rising order; predicted is the probability of exceeding each but the last."""

    name = "ordinal"
    fit_meaning = "the error in grades"
    # Kappa is more informative, but is NaN, or always 0, if validation contains a single grade.
    metrics = ("grade-mae", "kappa", "accuracy", "f1")

    def shape(self, output: OutputSpec, video: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the logits, [B,K-1], for clips of the shape ``video``, [B,T,C,H,W]."""
        batch_size = video[0]
        return batch_size, len(output.classes) - 1

    def labels(self, output: OutputSpec) -> tuple[str, ...]:
        """Return ``>grade`` for all but the last."""
        return tuple(f">{grade}" for grade in output.classes[:-1])

    def activate(self, raw: Tensor) -> Tensor:
        """Return a probability for each grade but the last."""
        return raw.sigmoid()

    def logits(self, predicted: Tensor) -> Tensor:
        """Return the log odds."""
        return predicted.clamp(_MIN_PROBABILITY, _MAX_PROBABILITY).logit()

    def decide(self, predicted: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return how many grades a case probably exceeds."""
        num_exceeded: npt.NDArray[np.int64] = (predicted > 0.5).sum(-1)
        return num_exceeded

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the logits of the best constant prediction: the log odds of exceeding each grade."""
        return _compute_log_odds(known, thresholds=np.arange(len(output.classes) - 1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        """Score one case for ranking: the negated error in grades."""
        return -float(np.abs(self.decide(predicted) - true).mean())

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that states that each grade is positive in turn."""
        return f"{output.name}: positive is each grade in turn, against all others."


class Multilabel(Task):
    """Any number of labels for a video."""

    has_probabilities = True
    name = "multilabel"
    fit_meaning = "the mean probability given to the ground truth of each label"
    several = True  # a target has a value for each label
    # Mean average precision comes first, as is usual: rare labels have no natural threshold.
    metrics = ("average-precision", "auroc", "f1", "accuracy", "balanced-accuracy")

    # -- Ground truth

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Return the targets that are neither 0 nor 1, and a description of the valid values."""
        return known[(known != 0) & (known != 1)], "0 or 1"

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the labels that a case has."""
        if output.name not in case.targets:
            return ()
        values = np.asarray(case.targets[output.name], np.float64)
        return {name for name, value in zip(output.classes, values, strict=True) if value > 0}

    def stratum(self, case: Case, output: OutputSpec) -> str:
        """Distinguish a case without any label from a case without annotation."""
        if output.name in case.targets and not self.classes_in(case, output):
            return "no label"
        return super().stratum(case, output)

    # -- Predictions

    def activate(self, raw: Tensor) -> Tensor:
        """Return a probability for each label."""
        return raw.sigmoid()

    def logits(self, predicted: Tensor) -> Tensor:
        """Return the log odds."""
        return predicted.clamp(_MIN_PROBABILITY, _MAX_PROBABILITY).logit()

    def decide(self, predicted: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return 1 for each label that is probable, [...,K]."""
        return (predicted > 0.5).astype(np.int64)

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the logits of the best constant prediction: the log odds of each label."""
        return _compute_log_odds(known, thresholds=np.zeros(1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        """Score one case for ranking: the mean probability of each label's true state."""
        return float(np.where(true > 0, predicted, 1 - predicted).mean())

    # -- Writing and reading cases.csv

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>/<label>`` and ``p/<output>/<label>``."""
        name = output.name
        true = case.true.get(name)
        row = {}
        for label_index, label in enumerate(output.classes):
            row[f"true/{name}/{label}"] = math.nan if true is None else float(true[label_index])
            row[f"p/{name}/{label}"] = float(case.predicted[name][label_index])
        return row | _make_weighted_columns(output, case)

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Parse a row into each label's probability and ground truth, and None for the ground truth of frames."""
        predicted = parse_numbers(row, f"p/{output.name}", output.classes)
        true = parse_numbers(row, f"true/{output.name}", output.classes)
        return predicted, true, None

    # -- The HTML report

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the caption of a video, such as ``findings: polyp 0.90, blood 0.10; truly polyp``."""
        predicted = case.predicted[output.name]
        true = case.true.get(output.name)
        label_texts = [
            f"{label} {UNDEFINED if math.isnan(probability) else format(probability, '.2f')}"
            for label, probability in zip(output.classes, predicted, strict=True)
        ]
        text = f"{output.name}: {', '.join(label_texts)}"
        if true is not None and not np.isnan(true).all():
            true_labels = [label for label, value in zip(output.classes, true, strict=False) if value > 0]
            text += f"; truly {', '.join(true_labels) or 'none'}"
        return [text]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the table's headers. ``of`` is a suffix that names the output, if the model has several."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the table's cells for a row of ``cases.csv``: the true labels, and the predicted ones."""
        has_weighted_columns = f"weighted/{output.name}/{output.classes[0]}" in row
        decision_prefix = "weighted" if has_weighted_columns else "p"
        true_labels = _format_present_labels(row, f"true/{output.name}", output.classes)
        predicted_labels = _format_present_labels(row, f"{decision_prefix}/{output.name}", output.classes)
        return [true_labels, predicted_labels]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return ROC curves."""
        from medvid_standard.tasks import figures

        return figures.render_label_figures(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that states that the presence of a label is positive."""
        return f"{output.name}: positive is the presence of each label."


def _make_weighted_columns(output: OutputSpec, case: ScoredCase) -> dict[str, float]:
    """Return the columns ``weighted/<output>/<class>``, if decisions use re-weighted probabilities."""
    weighted = case.predicted.get(output.name + WEIGHTED_SUFFIX)
    if weighted is None:
        return {}
    return {f"weighted/{output.name}/{name}": float(p) for name, p in zip(output.classes, weighted, strict=False)}


def _format_present_labels(row: Mapping[str, Any], prefix: str, labels: Sequence[str]) -> str:
    """Return the labels with a value above 0.5; ``–`` if none is known."""
    values = {label: row.get(f"{prefix}/{label}", math.nan) for label in labels}
    if all(math.isnan(value) for value in values.values()):
        return UNDEFINED
    return joined([label for label, value in values.items() if value > 0.5]) or "none"


def _compute_log_odds(known: Floats, thresholds: npt.NDArray[Any]) -> Floats:
    """Return the log odds that values [n,...] exceed thresholds [K]; NaN exceeds nothing."""
    values = known.reshape(len(known), -1)
    num_above = (values > thresholds).sum(0)
    num_known = (~np.isnan(values)).sum(0)
    fraction = np.where(num_known > 0, num_above / np.maximum(num_known, 1), 0.5)  # even odds if none is known
    fraction = fraction.clip(1e-6, 1 - 1e-6)
    log_odds: Floats = np.log(fraction / (1 - fraction))
    return log_odds
