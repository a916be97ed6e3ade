"""A mixin that makes a plugin's loss convenient to use in a custom training loop.

A `Loss` returns a sum and a count for each of its terms, so that it can be averaged correctly over processes.
`PlainLoss.mean` reduces these to the scalar that an ordinary PyTorch loop expects.

`PlainLoss.of` adds the mixin to an existing object, by changing its class. A ``DiceLoss`` becomes an instance of::

    class DiceLoss(PlainLoss, DiceLoss): ...

In the methods of `PlainLoss`, ``super()`` is therefore the original loss.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NoReturn, cast

from medvid_core.contract import check_arguments, check_loss_terms, wrap_user_batch
from medvid_core.errors import ConfigError
from medvid_core.losses.base import Loss
from medvid_core.specs import OutputSpec

if TYPE_CHECKING:
    from torch import Tensor

    from medvid_core.data.cases import Batch


class _TermSums(dict[str, "Tensor"]):
    """The sum of each loss term. Calling ``backward`` on it, a likely mistake, raises a helpful error."""

    def backward(self) -> NoReturn:
        raise ConfigError(
            "loss(outputs, batch) returns the sum of each loss term. Call loss.mean(outputs, batch) instead."
        )


class PlainLoss:
    """What `create_loss` adds to a plugin's `Loss`: `mean`, and a check of the arguments.

    It is mixed into the loss's class rather than wrapped around it, so that the loss keeps its type and attributes.
    """

    _built_as: tuple[str, tuple[OutputSpec, ...]]  # the loss's name, and the outputs for which it was built

    @staticmethod
    def of(loss: Loss, name: str, outputs: tuple[OutputSpec, ...]) -> PlainLoss:
        """Mix this class into a loss instance in place. ``name`` and ``outputs`` are those it was built with."""
        try:
            object.__setattr__(loss, "__class__", _make_mixed_class(type(loss)))
        except TypeError:  # a function, or an object with slots
            return PlainLoss.of(_Holder(loss), name, outputs)
        vars(loss)["_built_as"] = name, outputs
        return cast(PlainLoss, loss)

    def mean(self, outputs: Mapping[str, Tensor], batch: Batch) -> Tensor:
        """Return the scalar that training minimises: each term's sum divided by its count, added up.

        Args:
            outputs: what the model returned.
            batch: the model's input, with the annotation.
        """
        sums = self(outputs, batch)
        counts = self.counts(batch)
        name, _ = self._built_as
        term_sums = check_loss_terms(name, sums, counts)
        term_means = (total / counts[term].where(counts[term] > 0, 1) for term, total in term_sums.items())
        return cast("Tensor", sum(term_means))

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of elements that each term is averaged over, see `Loss`."""
        return cast(Loss, super()).counts(wrap_user_batch(batch))

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of each term, see `Loss`. Raises ConfigError for invalid or swapped arguments."""
        name, specs = self._built_as
        batch = check_arguments(f"The loss {name!r}", specs, outputs, batch)
        return _TermSums(cast(Loss, super()).__call__(outputs, batch))

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the original class and the attributes, because the mixed class cannot be imported by name."""
        original_class = type(self).__bases__[1]
        return _blank, (original_class,), vars(self)


class _Holder:
    """A wrapper for a loss whose class cannot be replaced, such as a plain function."""

    def __init__(self, loss: Loss) -> None:
        self.loss = loss

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        return self.loss.counts(batch)

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        return self.loss(outputs, batch)


@functools.cache
def _make_mixed_class(loss_class: type) -> type:
    """Return a subclass of ``loss_class`` with `PlainLoss` mixed in."""
    if issubclass(loss_class, PlainLoss):
        return loss_class
    return type(loss_class.__name__, (PlainLoss, loss_class), {})


def _blank(loss_class: type) -> object:
    """Create an uninitialised instance of the mixed class, for unpickling. Pickles refer to this function by name."""
    return object.__new__(_make_mixed_class(loss_class))
