"""Turn a user's function ``(predicted, true) -> number`` into a medvid metric.

If the model predicts masks, the function is called once for each labelled frame. Otherwise it is called once for each
output, with all labelled videos or frames. A `MetricCall` converts the arguments to the format that it expects.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor

from medvid.own.conventions import unwrap_partial
from medvid.own.metric_forms import MetricCall
from medvid.own.specs import get_registered_object, set_direction
from medvid_core.errors import PluginError
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of
from medvid_core.tasks.scored_case import ScoredCase


def build_metric(name: str, outputs: tuple[OutputSpec, ...]) -> Metric | CaseMetric:
    """Build the metric for a function ``(predicted, true) -> number``. It scores masks if the model predicts any."""
    masks = find_mask_output(outputs)
    metric = _MaskMetric((masks,)) if masks else _PredictionMetric(outputs)
    metric.name = name
    with suppress(PluginError):  # the tables of a stored run can be read without the function
        # A metric whose direction is unknown counts as one for which higher is better.
        set_direction(name, metric.find_direction() is not False)
    return metric


class FunctionMetric:
    """Base class of the metrics that wrap a user's function."""

    name: str
    outputs: tuple[OutputSpec, ...]

    @functools.cached_property
    def calls(self) -> dict[str, MetricCall]:
        """An adapter that calls the function, for each output by name."""
        return {output.name: MetricCall(get_registered_object("metric", self.name), output) for output in self.outputs}

    def find_direction(self) -> bool | None:
        """Return whether higher is better, or None if that is unknown.

        The function's attribute ``higher_is_better`` decides. Without it, the scores of synthetic predictions do.
        """
        directions = {call.higher_is_better for call in self.calls.values()}
        function = get_registered_object("metric", self.name)
        for source in (function, unwrap_partial(function)):
            declared_direction = getattr(source, "higher_is_better", None)
            if declared_direction is not None:
                return bool(declared_direction)
        return directions.pop() if len(directions) == 1 else None

    def find_failure(self) -> Exception | None:
        """Return the error that the function raised on synthetic predictions, if any."""
        return next((call.failure for call in self.calls.values() if call.failure), None)


class _MaskMetric(FunctionMetric, Metric):
    """Calls the function for each labelled frame. Unlabelled pixels count as correctly predicted background."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        call = self.calls[self.outputs[0].name]
        values = []
        for probabilities, mask, valid in zip(frames.probabilities, frames.mask.cpu(), frames.valid.cpu(), strict=True):
            # Unlabelled pixels get probability 0 for every structure, and 1 for the background if it has a channel.
            valid_probabilities = probabilities.cpu() * valid
            if len(valid_probabilities) > 1:
                valid_probabilities[0] += ~valid
            values.append(call(valid_probabilities, mask * valid))
        return {self.name: torch.tensor(values, dtype=torch.float64)}


class _PredictionMetric(FunctionMetric, CaseMetric):
    """Calls the function once for each output, with the predictions and labels of all labelled videos or frames."""

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {self.column(output): self._score(output, cases) for output in self.outputs}

    def _score(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> float:
        name = output.name
        task = task_of(output)
        pairs = []
        for case in cases:
            prediction = case.get_weighted(name) if self.calls[name].takes_predicted_classes else case.predicted[name]
            if task.belongs_to == "clip":
                if name in case.true:
                    pairs.append((prediction[None], case.true[name][None]))
            elif name in case.true_frames:
                pairs.append((prediction, case.true_frames[name]))
        if not pairs:
            return math.nan
        predictions, targets = (torch.from_numpy(np.concatenate(arrays)) for arrays in zip(*pairs, strict=True))
        is_labelled = targets.reshape(len(targets), -1).isfinite().all(1)
        targets = targets[is_labelled]
        return self.calls[name](predictions[is_labelled], targets.long() if task.exclusive else targets)
