"""A user's metric function, called in the argument format that tests on synthetic data have shown it to expect."""

import math
from typing import Any

from torch import Tensor

from medvid.own.metric_forms.behaviour import score_reference_masks
from medvid.own.metric_forms.choosing import choose_convention
from medvid.own.metric_forms.forms import list_mask_forms, list_prediction_forms, needs_swapped_classes
from medvid.own.metric_forms.synthetic import make_synthetic_masks, make_synthetic_predictions
from medvid.own.probing import preserve_random_state
from medvid_core.metrics.scored_frames import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class MetricCall:
    """A metric function together with the argument format that suits it.

    Attributes:
        convention: the chosen way to call the function.
        higher_is_better: the metric's direction, or None if the synthetic predictions do not reveal it.
        scores_empty_as_perfect: whether it scores an empty mask like a perfect one.
        takes_predicted_classes: whether it receives predicted classes instead of probabilities.
        failure: the function's error, if it could not score the synthetic predictions in any format.

    Raises:
        ConfigError: several formats work but disagree, or the function scores a perfect mask wrongly.
    """

    def __init__(self, function: Any, output: OutputSpec) -> None:
        self.function = function
        self.num_classes = max(2, len(output.classes))
        self.is_mask = task_of(output).belongs_to == "pixel"
        self.scores_empty_as_perfect = False
        self._swaps_classes = needs_swapped_classes(function, output)
        forms = list_mask_forms(function) if self.is_mask else list_prediction_forms(function, output)
        data = make_synthetic_masks(output) if self.is_mask else make_synthetic_predictions(output)
        with preserve_random_state():
            self.convention, self.failure = choose_convention(function, output, forms, data)
            self.higher_is_better = self.convention.higher_is_better
            converted_prediction, _ = self.convention.form(data.perfect, data.true)
            self.takes_predicted_classes = not converted_prediction.is_floating_point()
            if self.is_mask and self.higher_is_better is not None:
                scores = score_reference_masks(self.convention)
                self.scores_empty_as_perfect = scores.empty == scores.perfect

    def __call__(self, predicted: Tensor, true: Tensor) -> float:
        """Return the metric's value, or NaN if the function fails because a class is absent.

        ``predicted`` holds probabilities or numbers: [N,K] for N clips or frames, or [K,H,W] for one mask.
        """
        if self._swaps_classes:
            # Swap the two classes, so that the finding is scikit-learn's positive class.
            predicted = predicted.flip(-1)
            true = 1 - true
        try:
            return self.convention.score(predicted, true)
        except ValueError, RuntimeError, IndexError, ZeroDivisionError:
            if self._is_undefined_for(predicted, true):
                return math.nan
            raise

    def _is_undefined_for(self, predicted: Tensor, true: Tensor) -> bool:
        """Return whether an absent class explains the function's error, as for the AUC of only healthy cases."""
        label_sets = [true, to_classes(predicted[None])] if self.is_mask else [true]
        lacks_class = any(len(set(labels.flatten().tolist())) < self.num_classes for labels in label_sets)
        has_class_indices = not true.is_floating_point()
        return lacks_class and has_class_indices and not self.failure
