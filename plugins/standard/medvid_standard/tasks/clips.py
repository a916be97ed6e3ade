"""Tasks with an answer for each video: classes, grades, labels and numbers."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from medvid.formatting import UNDEFINED, joined
from medvid.formatting import number as as_text
from medvid.measuring.reasons import IMPLAUSIBLE
from medvid.measuring.vocabulary import find_normal, names_ejection_fraction, rate_health
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import WEIGHTED, ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Cells, Task, ends, index, numbers

if TYPE_CHECKING:
    from torch import Tensor

_LOWEST, _HIGHEST = 2.0**-150, 1 - 2.0**-25
"""In float64, the probabilities that float32 just rounds to 0 and 1."""
_MOST_NUMBERS = 4
"""At most this many numbers of an output have columns in the report; all are in ``cases.csv``."""


class Classification(Task):
    """One of several classes for a video."""

    has_probabilities = True
    name = "classification"
    exclusive = True
    fit_meaning = "the probability given to the true class"
    # not fooled by a frequent class, and defined whichever classes the cases contain
    metrics: tuple[str, ...] = ("balanced-accuracy", "accuracy", "f1", "auroc", "average-precision")

    def classes_in(self, case: Case, output: OutputSpec) -> Collection[str]:
        """Return the class of a case."""
        if output.name not in case.targets:
            return ()
        return (output.classes[int(np.asarray(case.targets[output.name]))],)

    def list_findings(self, output: OutputSpec) -> tuple[str, ...]:
        """Of two classes, leave out the healthy one, if their names tell which that is."""
        labels = self.labels(output)
        if labels != output.classes or len(labels) != 2 or rate_health(labels[0]) == rate_health(labels[1]):
            return labels
        return (labels[1 - find_normal(labels)],)

    def activate(self, raw: Tensor) -> Tensor:
        """Return probabilities that add up to 1."""
        return raw.softmax(-1)

    def logits(self, predicted: Tensor) -> Tensor:
        """Return the logarithms."""
        return predicted.clamp(min=_LOWEST).log()

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the logarithm of the share of each class."""
        shares = np.bincount(known.astype(int), minlength=len(output.classes)) + 1e-6
        logarithms: Floats = np.log(shares / shares.sum())
        return logarithms

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return float(predicted[int(true)])

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>``, ``predicted/<output>`` by name, and ``p/<output>/<class>``."""
        name, predicted, true = output.name, case.predicted[output.name], case.true.get(output.name)
        chosen = int(self.decide(case.get_weighted(name)))
        return {
            f"true/{name}": "" if true is None else output.classes[int(true)],
            f"predicted/{name}": "" if np.isnan(predicted).all() else output.classes[chosen],
            **{f"p/{name}/{label}": float(p) for label, p in zip(self.labels(output), predicted, strict=True)},
            **_list_weighted(output, case),
        }

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read probabilities and the true class."""
        true = np.array(index(row[f"true/{output.name}"], output.classes))
        return numbers(row, f"p/{output.name}", self.labels(output)), true, None

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return the predicted class with its probability, and the true one."""
        predicted, known = self.cells(output, self.columns(output, case))[::-1]
        return [f"{output.name}: {predicted}{'' if known == UNDEFINED else f', truly {known}'}"]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the labels of ground truth and prediction."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the true class, and the predicted one with its probability."""
        chosen = str(row.get(f"predicted/{output.name}") or UNDEFINED)
        sure = row.get(f"p/{output.name}/{chosen}", math.nan)
        known = str(row.get(f"true/{output.name}") or UNDEFINED)
        return [known, chosen if math.isnan(sure) else f"{chosen} ({sure:.2f})"]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return confusion matrix and ROC curves."""
        from medvid_standard.tasks import figures

        return figures.of_classes(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Say which of two classes is positive."""
        name, classes = output.name, output.classes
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
    # kappa says more, but is NaN, or always 0, if validation contains a single grade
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
        return predicted.clamp(_LOWEST, _HIGHEST).logit()

    def decide(self, predicted: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return how many grades a case probably exceeds."""
        above: npt.NDArray[np.int64] = (predicted > 0.5).sum(-1)
        return above

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the log odds of exceeding each grade."""
        return log_odds(known, np.arange(len(output.classes) - 1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return -float(np.abs(self.decide(predicted) - true).mean())

    def about_positive(self, output: OutputSpec) -> str:
        """Say that each grade is positive in turn."""
        return f"{output.name}: positive is each grade in turn, against all others."


class Multilabel(Task):
    """Any number of labels for a video."""

    has_probabilities = True
    name = "multilabel"
    fit_meaning = "the mean probability given to the ground truth of each label"
    several = True
    # the field's mean average precision: rare labels have no natural threshold
    metrics = ("average-precision", "auroc", "f1", "accuracy", "balanced-accuracy")

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Allow 0 and 1."""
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
        return predicted.clamp(_LOWEST, _HIGHEST).logit()

    def decide(self, predicted: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return 1 for each label that is probable, [...,K]."""
        return (predicted > 0.5).astype(np.int64)

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the log odds of each label."""
        return log_odds(known, np.zeros(1))

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return float(np.where(true > 0, predicted, 1 - predicted).mean())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/<output>/<label>`` and ``p/<output>/<label>``."""
        name, true = output.name, case.true.get(output.name)
        found = {}
        for number, label in enumerate(output.classes):
            found[f"true/{name}/{label}"] = math.nan if true is None else float(true[number])
            found[f"p/{name}/{label}"] = float(case.predicted[name][number])
        return found | _list_weighted(output, case)

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read probability and ground truth of each label."""
        kinds = (numbers(row, f"{kind}/{output.name}", output.classes) for kind in ("p", "true"))
        return next(kinds), next(kinds), None

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return all labels with their probabilities, and the true ones."""
        predicted, known = case.predicted[output.name], case.true.get(output.name, np.zeros(0))
        pairs = zip(output.classes, predicted, strict=True)
        labels = [f"{label} {UNDEFINED if math.isnan(p) else format(p, '.2f')}" for label, p in pairs]
        present = [label for label, value in zip(output.classes, known, strict=False) if value > 0]
        truly = f"; truly {', '.join(present) or 'none'}" if len(known) and not np.isnan(known).all() else ""
        return [f"{output.name}: {', '.join(labels)}{truly}"]

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the labels of ground truth and prediction."""
        return [f"true{of}", f"predicted{of}"]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return the true labels, and the predicted ones."""
        deciding = "weighted" if f"weighted/{output.name}/{output.classes[0]}" in row else "p"
        return [_present(row, f"{kind}/{output.name}", output.classes) for kind in ("true", deciding)]

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return ROC curves."""
        from medvid_standard.tasks import figures

        return figures.of_labels(output, cases)

    def about_positive(self, output: OutputSpec) -> str:
        """Say that the presence of a label is positive."""
        return f"{output.name}: positive is the presence of each label."


class Regression(Task):
    """One or several numbers for a video."""

    name = "regression"
    fit_meaning = "the error"
    several = True
    numeric = True
    # the last two if patients have a history
    metrics = (
        *("mae", "rmse", "r2", "squared-correlation", "bland-altman", "auroc-below", "mae-low"),
        *("auroc-worsened", "c-index"),
    )

    def choose_metrics(self, output: OutputSpec) -> tuple[str, ...]:
        """Leave out those with the thresholds of an ejection fraction, unless a number is one."""
        if any(map(names_ejection_fraction, (output.name, *output.classes))):
            return self.metrics
        return tuple(name for name in self.metrics if name not in ("auroc-below", "auroc-worsened"))

    def shrink(self, output: OutputSpec, values: Tensor, fit: Any, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Move the numbers towards their baseline, and give a forecast its interval."""
        from medvid_standard.tasks.shrinking import shrink

        return shrink(output, values, fit, batch)

    def wrong_values(self, output: OutputSpec, known: Floats) -> tuple[Floats, str]:
        """Allow finite numbers."""
        return known[~np.isfinite(known)], "a finite number"

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return none."""
        return ()

    def constant(self, output: OutputSpec, known: Floats) -> Floats:
        """Return the mean of each number."""
        count = len(output.classes)
        values = known.reshape(len(known), -1)
        return np.broadcast_to(np.nanmean(values, 0) if len(values) else np.zeros(count), (count,)).copy()

    def _fit(self, predicted: Floats, true: Floats) -> float:
        return -float(np.abs(predicted - true).mean())

    def columns(self, output: OutputSpec, case: ScoredCase) -> dict[str, Any]:
        """Return ``true/``, ``predicted/`` for every number; for a forecast, also ``last/`` and its interval."""
        from medvid_core.inference.running import INTERVAL

        name, true, last = output.name, case.true.get(output.name), case.last.get(output.name)
        found: dict[str, Any] = {}
        for number, end in enumerate(ends(output)):
            found[f"true/{end}"] = math.nan if true is None else float(true[number])
            found[f"predicted/{end}"] = float(case.predicted[name][number])
            if last is not None:
                found[f"last/{end}"] = float(last[number])
            if name + INTERVAL in case.predicted:
                found[f"lower/{end}"], found[f"upper/{end}"] = case.predicted[name + INTERVAL].tolist()
            if doubt := _doubt(output, number, found[f"predicted/{end}"]):
                found[IMPLAUSIBLE + end] = doubt
        return found

    def read(self, output: OutputSpec, row: Cells, frames: Sequence[Cells]) -> tuple[Floats, Floats, Floats | None]:
        """Read predicted and true numbers."""
        return numbers(row, "predicted", ends(output)), numbers(row, "true", ends(output)), None

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return a line for every number."""
        found, row = [], self.columns(output, case)
        for end in ends(output):
            known = row[f"true/{end}"]
            truly = "" if math.isnan(known) else f", truly {short(known)}"
            value = row[f"predicted/{end}"]
            found.append(f"{end}: {'no answer' if math.isnan(value) else short(value)}{_marked(row, end)}{truly}")
        return found

    def heads(self, output: OutputSpec, of: str) -> list[str]:
        """Return the values of ground truth and prediction; for several numbers, those of the first."""
        if len(output.classes) == 1:
            return [f"true{of}", f"predicted{of}"]
        return [f"{label}, {kind}" for label in output.classes[:_MOST_NUMBERS] for kind in ("true", "predicted")]

    def cells(self, output: OutputSpec, row: Mapping[str, Any]) -> list[str]:
        """Return true and predicted numbers."""
        found = []
        for end in ends(output)[:_MOST_NUMBERS]:
            true, predicted = (as_text(row.get(f"{kind}/{end}", math.nan)) for kind in ("true", "predicted"))
            found += [true, predicted + _marked(row, end)]
        return found

    def pictures(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> str:
        """Return predicted against true, and the agreement."""
        from medvid_standard.tasks import figures

        return figures.of_numbers(output, cases)


def short(value: float) -> str:
    """Return a number as shown next to a video."""
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.3g}"


def _list_weighted(output: OutputSpec, case: ScoredCase) -> dict[str, float]:
    """Return ``weighted/<output>/<class>``, if other probabilities than the reported ones decide."""
    weighted = case.predicted.get(output.name + WEIGHTED, ())
    return {f"weighted/{output.name}/{name}": float(p) for name, p in zip(output.classes, weighted, strict=False)}


def _present(row: Mapping[str, Any], start: str, labels: Sequence[str]) -> str:
    """Return the labels with a value above 0.5; ``–`` if none is known."""
    values = {label: row.get(f"{start}/{label}", math.nan) for label in labels}
    if all(math.isnan(value) for value in values.values()):
        return UNDEFINED
    return joined([label for label, value in values.items() if value > 0.5]) or "none"


def log_odds(known: Floats, thresholds: npt.NDArray[Any]) -> Floats:
    """Return the log odds that values [n,...] exceed thresholds [K]; NaN exceeds nothing."""
    values = known.reshape(len(known), -1)
    above, there = (values > thresholds).sum(0), (~np.isnan(values)).sum(0)
    share = np.where(there > 0, above / np.maximum(there, 1), 0.5).clip(1e-6, 1 - 1e-6)
    odds: Floats = np.log(share / (1 - share))
    return odds


def _marked(row: Mapping[str, Any], end: str) -> str:
    """Return the words that follow a predicted number which is no measurement."""
    doubt = row.get(IMPLAUSIBLE + end)
    return f" ({doubt})" if doubt and isinstance(doubt, str) else ""


def _doubt(output: OutputSpec, number: int, value: float) -> str:
    """Say whether a trained model's number is impossible or unusual. Metrics count its error all the same."""
    from medvid.measuring import gate

    return str(gate.learnt(output, number, value).reason) if math.isfinite(value) else ""
