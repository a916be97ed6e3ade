"""The base class and helpers of the standard metrics."""

from collections.abc import Callable, Sequence

from medvid_core.errors import ConfigError
from medvid_core.metrics import CaseMetric, Metric, ScoredCase, mean
from medvid_core.specs import OutputSpec

type MetricValues = dict[str, float]
"""The main value of a metric under ``""``, and its parts (sub-metrics, such as one per class) under their names."""

type MetricBuilder[T] = Callable[[tuple[OutputSpec, ...]], T]


class OutputMetric(CaseMetric):
    """A metric that scores each output by itself.

    Attributes:
        is_mean: whether it is a mean over cases. Then each case has values too: the metric of that case alone.
    """

    is_mean = False

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the main value and the sub-metrics of one output."""
        raise NotImplementedError

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the metric of one case alone, for the outputs that have ground truth."""
        labelled_outputs = [
            output for output in self.outputs if output.name in case.true or output.name in case.true_frames
        ]
        return self._score_outputs([case], labelled_outputs) if self.is_mean else {}

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the metric over all cases."""
        return self._score_outputs(cases, self.outputs)

    def _score_outputs(self, cases: Sequence[ScoredCase], outputs: Sequence[OutputSpec]) -> dict[str, float]:
        return {
            self.column(output, part): value for output in outputs for part, value in self.score(cases, output).items()
        }


def average_classes(names: Sequence[str], values: Sequence[float]) -> MetricValues:
    """Return the mean of the defined values and, if there are several, each of them under its name."""
    averaged = {"": mean(values)}
    if len(values) > 1:
        averaged |= dict(zip(names, values, strict=True))
    return averaged


def build_for_masks_or_cases(
    name: str, outputs: tuple[OutputSpec, ...], of_masks: MetricBuilder[Metric], of_cases: MetricBuilder[CaseMetric]
) -> Metric | CaseMetric:
    """Build a metric, such as ``precision``, that has a pixel-level version and a case-level version.

    Raises:
        ConfigError: there are outputs of both kinds.
    """
    other_task = next((output.task for output in outputs if output.task != "segmentation"), None)
    if other_task is None:
        return of_masks(outputs)
    if any(output.task == "segmentation" for output in outputs):
        raise ConfigError(
            f"The metric {name!r} means one thing for a segmentation and another for a {other_task}, and the model has "
            "both. Choose one with outputs=[…], or other metrics."
        )
    return of_cases(outputs)
