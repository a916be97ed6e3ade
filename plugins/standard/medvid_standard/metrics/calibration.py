"""Calibration metrics: expected calibration error and Brier score. The formulas: `medvid.statistics.calibration`."""

from collections.abc import Sequence

from medvid.evaluation.findings import encode_binary_targets, list_findings
from medvid.evaluation.gather import stack_predictions
from medvid.prediction.pooling.bags import is_distribution
from medvid.statistics.calibration import adaptive_ece, brier, ece, intercept, slope
from medvid_core.metrics import CaseMetric, ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric

TOP_CLASS_BINS = 15
"""The number of bins of the top-class ECE, as in CardioBench."""


class ECE(OutputMetric):
    """Expected calibration error (`ece`) of the positive class, or its mean over classes, labels or grades.

    Parts, each also by class: ``adaptive``, ``intercept``, ``slope``. For classes also ``top-class``: the ECE of the
    highest probability against whether that class is right.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the means over classes, and each class."""
        parts = {}
        binary_tasks = list_findings(output, cases)
        for part, measure in (("", ece), ("adaptive", adaptive_ece), ("intercept", intercept), ("slope", slope)):
            prefix = f"{part}/" if part else ""
            values = {prefix + finding.name: measure(finding.p, finding.y) for finding in binary_tasks}
            parts[part] = mean(list(values.values()))
            if len(values) > 1:
                parts |= values
        if is_distribution(output):
            probabilities, true = stack_predictions(cases, output)
            parts["top-class"] = ece(probabilities.max(1), probabilities.argmax(1) == true, TOP_CLASS_BINS)
        return parts


class Brier(CaseMetric):
    """Brier score of the positive class; its sum over three or more classes (0 to 2); its mean over labels, grades."""

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the squared error of the case's probabilities."""
        row = {}
        for output in self.outputs:
            if output.name not in case.true:
                continue
            probabilities = case.predicted[output.name]
            outcomes = encode_binary_targets(output, case.true[output.name][None])[0]
            is_multiclass = is_distribution(output) and len(probabilities) > 2
            mean_to_sum = len(probabilities) if is_multiclass else 1
            row[self.column(output)] = brier(probabilities, outcomes) * mean_to_sum
        return row
