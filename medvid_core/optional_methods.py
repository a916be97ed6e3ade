"""The optional methods through which a network, one of its layers or a loss takes part in training.

A network needs no base class of medvid. If it defines a method with one of these names, medvid calls it. For example,
this network unfreezes its encoder halfway through training::

    def before_step(self, finished_steps: int, total_steps: int) -> None:
        self.encoder.requires_grad_(finished_steps >= total_steps // 2)

`find_optional_methods` looks the methods up by name, so that callers need no ``getattr``.
"""

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from medvid_core.specs import read_signature


class _ChangesPlan(Protocol):
    """A method that takes a `ClipPlan` and returns one. The type is generic, since the loader imports this module."""

    def __call__[Plan](self, plan: Plan, /) -> Plan: ...


class _MayChangePlan(Protocol):
    """Like `_ChangesPlan`, but it may return None to keep the plan as it is."""

    def __call__[Plan](self, plan: Plan, /) -> Plan | None: ...


@dataclass(frozen=True)
class OptionalMethods:
    """The methods of one object, as `ModelSpec` describes them. A method that the object lacks is None.

    Attributes:
        owner: the name of the object's class.
        cached_clips: given the `ClipPlan` (how frames become the input), returns one that loads cached features.
        training_clips: given the `ClipPlan`, returns another that is used only in training, or None to keep it.
        place: chooses the kernels for a device.
        before_step: is called before each optimiser step, and may change which parameters learn. Call it through
            `call_before_step`.
        after_step: is called after each step, and may do the same. Call it through `call_after_step`.
        after_training: fits a layer after the last step.
    """

    owner: str
    cached_clips: _ChangesPlan | None
    training_clips: _MayChangePlan | None
    place: Callable[..., tuple[str, str] | tuple[str, str, bool]] | None
    before_step: Callable[[int, int], object] | None
    after_step: Callable[[int], object] | None
    after_training: Callable[[Any], object] | None

    @property
    def has_step_hooks(self) -> bool:
        """Whether the object is called around each step, and so may freeze or unfreeze parameters."""
        return self.before_step is not None or self.after_step is not None

    def call_before_step(self, finished_steps: int, total_steps: int) -> None:
        """Call the object's ``before_step``, if it has one."""
        self._call("before_step", self.before_step, finished_steps, total_steps)

    def call_after_step(self, finished_steps: int) -> None:
        """Call the object's ``after_step``, if it has one."""
        self._call("after_step", self.after_step, finished_steps)

    def _call(self, name: str, method: Callable[..., object] | None, *arguments: int) -> None:
        if method is None:
            return
        try:
            read_signature(method).bind(*arguments)
        except TypeError as error:  # the method may have this name by coincidence, so warn instead of failing
            warnings.warn(f"medvid cannot call {self.owner}.{name}: {error}.", stacklevel=1)
        else:
            method(*arguments)


def find_optional_methods(owner: object) -> OptionalMethods:
    """Collect the optional methods of a network, a layer or a loss, without those of its submodules."""
    return OptionalMethods(
        owner=type(owner).__name__,
        # These two have no side effects, so they may also be reached through a wrapper such as torch.compile's.
        cached_clips=getattr(owner, "cached_clips", None),
        training_clips=getattr(owner, "training_clips", None),
        place=_get_method(owner, "place"),
        before_step=_get_method(owner, "before_step"),
        after_step=_get_method(owner, "after_step"),
        after_training=_get_method(owner, "after_training"),
    )


def _get_method(owner: object, name: str) -> Any:
    """Return a method of the owner's class, or None. A submodule of that name is no method."""
    return getattr(owner, name) if callable(getattr(type(owner), name, None)) else None
