"""Video-level tasks: classification, ordinal grading, multilabel classification and regression.

Each class implements `medvid_core.tasks.Task`. For K classes, grades, labels or numbers:

| task | raw network output | prediction | decision |
| --- | --- | --- | --- |
| `Classification` | K logits | their softmax | the likeliest class |
| `Ordinal` | K-1 logits | P(grade > k), by sigmoid | the number of probabilities above 0.5 |
| `Multilabel` | K logits | their sigmoid | the labels above 0.5 |
| `Regression` | K numbers | the same | none |

The methods of each class, by purpose:

- Targets: ``wrong_values`` validates them; ``classes_in`` and ``stratum`` serve stratified splitting.
- Predictions: ``activate`` turns raw outputs into predictions, ``logits`` inverts it, and ``decide`` makes the
  decision. ``constant`` is the raw output of the best constant baseline, given the ``known`` training targets.
- ``cases.csv``: ``columns`` writes a case's row, and ``read`` parses prediction and ground truth from it.
- The report: ``heads`` gives the table's headers, which end in the suffix ``of``, and ``cells`` gives one row.
  ``words`` is the caption of a video, and ``pictures`` are the figures.
- Ranking: ``_fit`` scores how well one case is predicted, higher being better; ``fit_meaning`` says how, in words.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from medvid.formatting import UNDEFINED, joined, number
from medvid.measuring.reasons import IMPLAUSIBLE
from medvid.measuring.vocabulary import find_normal, is_ejection_fraction_name, rate_health
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import WEIGHTED_SUFFIX, ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, list_column_suffixes, parse_class_index, parse_numbers

if TYPE_CHECKING:
    from torch import Tensor

# The smallest and the largest probability, in float64, that float32 just rounds to 0 and 1. Logits are clamped to them.
_MIN_PROBABILITY = 2.0**-150
_MAX_PROBABILITY = 1 - 2.0**-25
_MAX_REPORTED_NUMBERS = 4
"""At most this many numbers of an output have columns in the report; all are in ``cases.csv``."""


class Classification(Task):
    """One of several classes for a video."""

    has_probabilities = True
    name = "classification"
    exclusive = True
    fit_meaning = "the probability given to the true class"
    # Balanced accuracy comes first: it is robust to class imbalance, and defined whichever classes the cases contain.
    metrics: tuple[str, ...] = ("balanced-accuracy", "accuracy", "f1", "auroc", "average-precision")

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the class of a case."""
        if output.name not in case.targets:
            return ()
        return (output.classes[int(np.asarray(case.targets[output.name]))],)

    def list_findings(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the classes to report: of ``normal`` and ``stenosis`` only ``stenosis``; otherwise all of them."""
        labels = self.labels(output)
        is_binary = labels == output.classes and len(labels) == 2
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
        return float(predicted[int(true)])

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
        """Read probabilities and the true class."""
        true = np.array(parse_class_index(row[f"true/{output.name}"], output.classes))
        return parse_numbers(row, f"p/{output.name}", self.labels(output)), true, None

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the predicted class with its probability, and the true one."""
        true, predicted = self.cells(output, self.columns(output, case))
        truth_text = "" if true == UNDEFINED else f", truly {true}"
        return [f"{output.name}: {predicted}{truth_text}"]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the report's column headers for ground truth and prediction."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the true class, and the predicted one with its probability."""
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
        """Return [B,K-1]."""
        return video[0], len(output.classes) - 1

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
        """Return the log odds of exceeding each grade."""
        return compute_log_odds(known, np.arange(len(output.classes) - 1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return -float(np.abs(self.decide(predicted) - true).mean())

    def about_positive(self, output: OutputSpec) -> str:
        """Return a sentence that states that each grade is positive in turn."""
        return f"{output.name}: positive is each grade in turn, against all others."


class Multilabel(Task):
    """Any number of labels for a video."""

    has_probabilities = True
    name = "multilabel"
    fit_meaning = "the mean probability given to the ground truth of each label"
    several = True
    # Mean average precision comes first, as is usual: rare labels have no natural threshold.
    metrics = ("average-precision", "auroc", "f1", "accuracy", "balanced-accuracy")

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
        """Return the log odds of each label."""
        return compute_log_odds(known, np.zeros(1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return float(np.where(true > 0, predicted, 1 - predicted).mean())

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
        """Read probability and ground truth of each label."""
        predicted = parse_numbers(row, f"p/{output.name}", output.classes)
        true = parse_numbers(row, f"true/{output.name}", output.classes)
        return predicted, true, None

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return all labels with their probabilities, and the true ones."""
        predicted = case.predicted[output.name]
        true = case.true.get(output.name, np.zeros(0))
        label_texts = [
            f"{label} {UNDEFINED if math.isnan(probability) else format(probability, '.2f')}"
            for label, probability in zip(output.classes, predicted, strict=True)
        ]
        text = f"{output.name}: {', '.join(label_texts)}"
        if len(true) and not np.isnan(true).all():
            true_labels = [label for label, value in zip(output.classes, true, strict=False) if value > 0]
            text += f"; truly {', '.join(true_labels) or 'none'}"
        return [text]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the report's column headers for ground truth and prediction."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the true labels, and the predicted ones."""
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


class Regression(Task):
    """One or several numbers for a video."""

    name = "regression"
    fit_meaning = "the error"
    several = True
    numeric = True
    # The last two apply only if patients have earlier measurements.
    metrics = (
        *("mae", "rmse", "r2", "squared-correlation", "bland-altman", "auroc-below", "mae-low"),
        *("auroc-worsened", "c-index"),
    )

    def choose_metrics(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the default metrics, without those that use ejection fraction thresholds unless a target is an EF."""
        if any(map(is_ejection_fraction_name, (output.name, *output.classes))):
            return self.metrics
        return tuple(name for name in self.metrics if name not in ("auroc-below", "auroc-worsened"))

    def shrink(self, output: OutputSpec, values: Tensor, fit: Any, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Shrink the predictions towards their baseline, and add a prediction interval to a forecast."""
        from medvid_standard.tasks.shrinking import shrink

        return shrink(output, values, fit, batch)

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Return the targets that are not finite, and a description of the valid values."""
        return known[~np.isfinite(known)], "a finite number"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return no classes: regression has none."""
        return ()

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the mean of each number."""
        num_targets = len(output.classes)
        values = known.reshape(len(known), -1)
        means = np.nanmean(values, 0) if len(values) else np.zeros(num_targets)
        return np.broadcast_to(means, (num_targets,)).copy()

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return -float(np.abs(predicted - true).mean())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/`` and ``predicted/`` of each number; for a forecast also ``last/``, ``lower/``, ``upper/``."""
        from medvid_core.inference.running import INTERVAL_SUFFIX

        name = output.name
        true = case.true.get(name)
        last = case.last.get(name)  # the patient's latest measurement, for a forecast
        row: dict[str, Any] = {}
        for target_index, suffix in enumerate(list_column_suffixes(output)):
            row[f"true/{suffix}"] = math.nan if true is None else float(true[target_index])
            row[f"predicted/{suffix}"] = float(case.predicted[name][target_index])
            if last is not None:
                row[f"last/{suffix}"] = float(last[target_index])
            if name + INTERVAL_SUFFIX in case.predicted:
                row[f"lower/{suffix}"], row[f"upper/{suffix}"] = case.predicted[name + INTERVAL_SUFFIX].tolist()
            warning = _check_plausibility(output, target_index, row[f"predicted/{suffix}"])
            if warning:
                row[IMPLAUSIBLE + suffix] = warning
        return row

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read predicted and true numbers."""
        return (
            parse_numbers(row, "predicted", list_column_suffixes(output)),
            parse_numbers(row, "true", list_column_suffixes(output)),
            None,
        )

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return a line for every number."""
        row = self.columns(output, case)
        lines = []
        for suffix in list_column_suffixes(output):
            true = row[f"true/{suffix}"]
            predicted = row[f"predicted/{suffix}"]
            truth_text = "" if math.isnan(true) else f", truly {format_short(true)}"
            prediction_text = "no prediction" if math.isnan(predicted) else format_short(predicted)
            lines.append(f"{suffix}: {prediction_text}{_format_warning_suffix(row, suffix)}{truth_text}")
        return lines

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the report's column headers for ground truth and prediction; of several numbers, the first few."""
        if len(output.classes) == 1:
            return [f"true{of}", f"predicted{of}"]
        return [
            f"{label}, {kind}" for label in output.classes[:_MAX_REPORTED_NUMBERS] for kind in ("true", "predicted")
        ]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return true and predicted numbers."""
        cells = []
        for suffix in list_column_suffixes(output)[:_MAX_REPORTED_NUMBERS]:
            true, predicted = (number(row.get(f"{kind}/{suffix}", math.nan)) for kind in ("true", "predicted"))
            cells += [true, predicted + _format_warning_suffix(row, suffix)]
        return cells

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return the scatter plot of predicted against true, and the Bland-Altman plot."""
        from medvid_standard.tasks import figures

        return figures.render_regression_figures(output, cases)


def format_short(value: float) -> str:
    """Format a number briefly, for display next to a video."""
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.3g}"


def _make_weighted_columns(output: OutputSpec, case: ScoredCase) -> dict[str, float]:
    """Return the columns ``weighted/<output>/<class>``, if decisions use re-weighted probabilities."""
    weighted = case.predicted.get(output.name + WEIGHTED_SUFFIX, ())
    return {f"weighted/{output.name}/{name}": float(p) for name, p in zip(output.classes, weighted, strict=False)}


def _format_present_labels(row: Mapping[str, Any], prefix: str, labels: Sequence[str]) -> str:
    """Return the labels with a value above 0.5; ``–`` if none is known."""
    values = {label: row.get(f"{prefix}/{label}", math.nan) for label in labels}
    if all(math.isnan(value) for value in values.values()):
        return UNDEFINED
    return joined([label for label, value in values.items() if value > 0.5]) or "none"


def compute_log_odds(known: Floats, thresholds: npt.NDArray[Any]) -> Floats:
    """Return the log odds that values [n,...] exceed thresholds [K]; NaN exceeds nothing."""
    values = known.reshape(len(known), -1)
    num_above = (values > thresholds).sum(0)
    num_known = (~np.isnan(values)).sum(0)
    fraction = np.where(num_known > 0, num_above / np.maximum(num_known, 1), 0.5).clip(1e-6, 1 - 1e-6)
    log_odds: Floats = np.log(fraction / (1 - fraction))
    return log_odds


def _format_warning_suffix(row: Mapping[str, Any], suffix: str) -> str:
    """Return the warning in brackets that follows an implausible prediction; empty if there is none."""
    warning = row.get(IMPLAUSIBLE + suffix)
    return f" ({warning})" if warning and isinstance(warning, str) else ""


def _check_plausibility(output: OutputSpec, target_index: int, value: float) -> str:
    """Return why a predicted number is impossible or unusual; empty if it is not. Metrics still count its error."""
    from medvid.measuring.readings import validate_predicted_number

    return str(validate_predicted_number(output, target_index, value).reason) if math.isfinite(value) else ""
