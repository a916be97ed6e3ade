"""Check what plugins return where it is used: an error names the place of the mistake and its remedy."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator, Mapping, Sequence
from types import UnionType
from typing import TYPE_CHECKING, Any

from medvid_core.errors import MedvidError, PluginError, did_you_mean
from medvid_core.specs import OutputSpec, resolve
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor, nn

    from medvid_core.data.cases import Batch


def call(reference: str, wanted: str, *arguments: Any, **named: Any) -> Any:
    """Call a function that a plugin names.

    Args:
        reference: ``"module:attribute"``.
        wanted: the names of its arguments, as text.
        arguments: their values.
        named: those given by name.

    Raises:
        PluginError: it does not exist, or does not take these arguments.
    """
    function = resolve(reference)
    try:
        inspect.signature(function).bind(*arguments, **named)
    except ValueError:  # compiled functions may not say what they take
        pass
    except TypeError as error:
        raise PluginError(f"{reference} must take the arguments ({wanted}): {error}.") from error
    return function(*arguments, **named)


def require(returned: Any, kind: type | UnionType, whose: str, wanted: str) -> Any:
    """Return the result of a plugin's function, which must be of a type.

    Args:
        returned: the result.
        kind: the type.
        whose: the function, as the beginning of a sentence.
        wanted: what it must return, as the end of the sentence.

    Raises:
        PluginError: it is of another type.
    """
    if isinstance(returned, kind):
        return returned
    what = "nothing" if returned is None else f"a {type(returned).__name__}"
    raise PluginError(f"{whose} returned {what}; it must return {wanted}.")


def mapping_of(returned: Any, whose: str, wanted: str) -> Mapping[str, Any]:
    """Return the result of a plugin's function, which must be a mapping.

    Args:
        returned: the result.
        whose: the function, as the beginning of a sentence.
        wanted: what the mapping must hold, as the end of the sentence.

    Raises:
        PluginError: it is not a mapping.
    """
    found: Mapping[str, Any] = require(returned, Mapping, whose, f"a dict: {wanted}")
    return found


@contextlib.contextmanager
def given(batch: Mapping[str, Any]) -> Iterator[None]:
    """Add what the network was given to the traceback of an unexpected error."""
    try:
        yield
    except MedvidError:
        raise
    except Exception as error:
        shapes = (f"{name} {list(value.shape)}" for name, value in batch.items() if hasattr(value, "shape"))
        error.add_note(f"The network was given a dict: {', '.join(shapes)}.")
        raise


def check_logits(outputs: Sequence[OutputSpec], found: Mapping[str, Tensor]) -> None:
    """Refuse probabilities where logits are wanted: the network would hardly learn.

    Raises:
        PluginError: naming the output.
    """
    for output in outputs:
        task, value, count = task_of(output), found[output.name].detach().float(), len(output.classes)
        if count < 2 or not (task.exclusive or task.belongs_to == "pixel") or value.min() < 0:
            continue
        if any((value.sum(axis) - 1).abs().max() < 1e-5 for axis in range(1, value.ndim) if value.shape[axis] == count):
            raise PluginError(
                f"The network returned probabilities for {output.name!r}: they are all positive, and those of the "
                "classes sum to 1. Return logits, and leave the softmax out."
            )


class Outputs:
    """A forward hook of every network: checks its outputs, and converts numbers to their unit.

    Args:
        name: the model.
        outputs: what it predicts.
    """

    def __init__(self, name: str, outputs: Sequence[OutputSpec]) -> None:
        self.name, self.outputs = name, [(output, task_of(output)) for output in outputs]  # no look-up while compiled
        axes = ", ".join(f"{output.name!r}: tensor {task.axes}" for output, task in self.outputs)
        self.wanted = f"{{{axes}}}"

    def __call__(self, network: nn.Module, arguments: tuple[Batch, ...], returned: Any) -> dict[str, Tensor]:
        """Return the outputs of the network.

        Raises:
            PluginError: it did not return a dict with every output in the shape of its task.
        """
        return self.read(returned, arguments[0])

    def read(self, returned: Any, batch: Batch) -> dict[str, Tensor]:
        """Return outputs that a network gave for a batch; see `__call__`."""
        whose, video = f"The network of {self.name}", tuple(batch["video"].shape)
        found = dict(mapping_of(returned, whose, self.wanted))
        for output, task in self.outputs:
            if output.name not in found:
                raise PluginError(
                    f"{whose} returned no output {output.name!r}, but {', '.join(map(repr, found)) or 'none at all'}. "
                    "Return each under the name of its OutputSpec, which the build function is given."
                )
            shape, right = tuple(found[output.name].shape), task.shape(output, video)
            if not task.fits(shape, right):
                swapped = len(shape) > 2 and (shape[0], shape[2], shape[1], *shape[3:]) == right
                remedy = " Swap two axes: .transpose(1, 2)." if swapped else ""
                raise PluginError(
                    f"{whose} returned {output.name!r} as {list(shape)}; of the task {output.task} it must be "
                    f"{task.axes}, here {list(right)}.{remedy}"
                )
            if output.scale:
                raw = found[output.name]
                raw = raw.float() if raw.dtype.itemsize < 4 else raw  # of mixed precision
                found[output.name] = raw.new_tensor(output.center) + raw.new_tensor(output.scale) * raw
        return found


def check_parts(name: str, parts: Any, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Check and return the sums of a loss.

    Args:
        name: the loss.
        parts: the sums.
        counts: what they are averaged over.

    Raises:
        PluginError: they are not a dict of scalars, or one has no count.
    """
    whose = f"The loss {name!r}"
    found = dict(mapping_of(parts, whose, "the sum of each part, {'part': tensor []}, beside counts(batch)"))
    for part, value in found.items():
        if part not in counts:
            raise PluginError(
                f"{whose} returned the part {part!r}, for which counts(batch) has no number."
                f"{did_you_mean(part, counts)} It has: {', '.join(counts) or 'none'}. Let both name the same parts."
            )
        if value.ndim:
            raise PluginError(
                f"{whose} returned the part {part!r} as {list(value.shape)}; it must be a scalar: the sum over "
                "all that counts(batch) counts."
            )
    return found
