"""Call a user's metric function with its arguments in one particular format."""

import copy
import functools
import math
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from medvid.own.conventions import is_from_library, takes_truth_first, unwrap_partial
from medvid.own.metric_forms.forms import (
    Form,
)
from medvid.own.metric_forms.synthetic import (
    SyntheticData,
)
from medvid_core.errors import ConfigError


@dataclass(frozen=True)
class Convention:
    """One way to call a metric function, and how the function scored synthetic data when called in this way.

    Attributes:
        function: the metric.
        form: converts predictions and targets to its arguments.
        takes_arrays: whether it gets NumPy arrays instead of tensors.
        data: the synthetic data on which it is tested.
        discriminates: whether it scores at least one poor prediction differently from the perfect one.
        higher_is_better: its direction. None if it does not discriminate, or if some poor predictions score above the
            perfect one and others below.
    """

    function: Any
    form: Form
    takes_arrays: bool
    data: SyntheticData
    discriminates: bool = False
    higher_is_better: bool | None = None

    @property
    def function_name(self) -> str:
        """The name of the function, or of its class, for messages."""
        function = unwrap_partial(self.function)
        name: str = getattr(function, "__name__", type(function).__name__)
        return name

    @functools.cached_property
    def _is_truth_first(self) -> bool:
        return takes_truth_first(self.function)

    def score(self, predicted: Tensor, true: Tensor) -> float:
        """Convert the arguments, call the function, and return its value. Its errors are passed on."""
        arguments: list[Any] = list(self.form(predicted.clone(), true.clone()))
        if self.takes_arrays:
            arguments = [argument.numpy() for argument in arguments]
        if self._is_truth_first:
            arguments.reverse()
        if is_from_library("monai", self.function):
            value = _call_monai(self.function, arguments)
        else:
            value = self.function(*arguments)
        try:
            return float(value)
        except TypeError, ValueError, RuntimeError:
            raise ConfigError(f"A metric must return one number, not this {type(value).__name__}.") from None

    def try_to_score(self, predicted: Tensor, true: Tensor) -> float:
        """Like `score`, but return NaN if the function fails."""
        try:
            return self.score(predicted, true)
        except Exception:  # an extreme prediction may cause a division by zero
            return math.nan

    def score_perfect(self) -> float:
        """Return the value of the perfect synthetic prediction, or NaN if the function fails."""
        return self.try_to_score(self.data.perfect, self.data.true)


def _call_monai(metric: Any, arguments: list[Tensor]) -> Any:
    """Return the value of a function or metric object of MONAI, as the mean over the classes where it is defined."""
    is_cumulative = hasattr(metric, "aggregate")
    if is_cumulative:
        # A metric object of MONAI accumulates the values of its calls. Start from an empty copy, to score only this.
        metric = copy.copy(metric)
        metric.reset()
    batch_values = metric(*arguments)
    value = batch_values
    has_nan = isinstance(batch_values, Tensor) and batch_values.isnan().any()
    if is_cumulative and not has_nan:  # `aggregate` would count NaN as 0
        metric.get_buffer = lambda: batch_values  # the real method waits for all processes, which score other cases
        value = metric.aggregate()
        if isinstance(value, list) and len(value) == 1:
            value = value[0]
        if getattr(metric, "get_not_nans", False):  # it is then the pair (value, number of defined values)
            value = value[0]
    return value.double().nanmean() if isinstance(value, Tensor) else value
