"""Runtime checks of the contract with plugins. Each error says where the mistake is and how to fix it.

The *contract* is what medvid expects of code that others write: the arguments of a plugin's functions, and the types
and shapes that networks, losses and metrics return. The core calls these checks wherever it calls such code, so that a
mistake does not surface later as an obscure error of PyTorch.

Two things here also change values: `OutputHook` converts regression outputs to their unit, and `wrap_user_batch` fills
in the entries that a batch from a user's own data loader lacks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import UnionType
from typing import TYPE_CHECKING, Any

from medvid_core.errors import ConfigError, MedvidError, PluginError, did_you_mean
from medvid_core.specs import OutputSpec, read_signature, resolve
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor, nn

    from medvid_core.cases import Batch

_PROBABILITY_SUM_TOLERANCE = 1e-5
"""Outputs whose sum over the classes is this close to 1 are taken for probabilities."""


def call_reference(reference: str, argument_names: str, *arguments: Any, **keywords: Any) -> Any:
    """Import a plugin's function, check its signature, and call it.

    Args:
        reference: ``"module:attribute"``.
        argument_names: the parameters that it must have, as text for the error message.
        arguments: the positional arguments.
        keywords: the keyword arguments.

    Raises:
        PluginError: it does not exist, or does not take these arguments.
    """
    function = resolve(reference)
    try:
        read_signature(function).bind(*arguments, **keywords)
    except ValueError:  # compiled functions may have no signature
        pass
    except TypeError as error:
        raise PluginError(f"{reference} must take the arguments ({argument_names}): {error}.") from error
    return function(*arguments, **keywords)


def require_type(returned: Any, expected_type: type | UnionType, subject: str, expectation: str) -> Any:
    """Return the result of a plugin's function, which must be of a type.

    Args:
        returned: the result.
        expected_type: the type.
        subject: the function, as the beginning of a sentence.
        expectation: what it must return, as the end of the sentence.

    Raises:
        PluginError: it is of another type.
    """
    if isinstance(returned, expected_type):
        return returned
    description = "nothing" if returned is None else f"a {type(returned).__name__}"
    raise PluginError(f"{subject} returned {description}; it must return {expectation}.")


def require_mapping(returned: Any, subject: str, expectation: str) -> Mapping[str, Any]:
    """Return the result of a plugin's function, which must be a mapping.

    Args:
        returned: the result.
        subject: the function, as the beginning of a sentence.
        expectation: what the mapping must hold, as the end of the sentence.

    Raises:
        PluginError: it is not a mapping.
    """
    mapping: Mapping[str, Any] = require_type(returned, Mapping, subject, f"a dict: {expectation}")
    return mapping


@contextlib.contextmanager
def describe_batch_on_error(batch: Mapping[str, Any]) -> Iterator[None]:
    """Add the shapes of the batch's tensors to the traceback of an unexpected error."""
    try:
        yield
    except MedvidError:
        raise
    except Exception as error:
        shapes = (f"{name} {list(value.shape)}" for name, value in batch.items() if hasattr(value, "shape"))
        error.add_note(f"The network was given a dict: {', '.join(shapes)}.")
        raise


def check_logits(outputs: Sequence[OutputSpec], predictions: Mapping[str, Tensor]) -> None:
    """Check that a network returns logits. With a second softmax in the loss, it would hardly learn.

    Raises:
        PluginError: an output looks like probabilities: it is never negative, and sums to 1 over the classes.
    """
    for output in outputs:
        task = task_of(output)
        values = predictions[output.name].detach().float()
        num_classes = len(output.classes)
        uses_softmax = num_classes >= 2 and (task.exclusive or task.belongs_to == "pixel")
        if not uses_softmax or values.min() < 0:
            continue
        possible_class_axes = [axis for axis in range(1, values.ndim) if values.shape[axis] == num_classes]
        if any((values.sum(axis) - 1).abs().max() < _PROBABILITY_SUM_TOLERANCE for axis in possible_class_axes):
            raise PluginError(
                f"The network returned probabilities for {output.name!r}: they are all positive, and those of the "
                "classes sum to 1. Return logits, and leave the softmax out."
            )


class OutputHook:
    """The forward hook on every network. It checks the outputs, and scales regression outputs to their unit.

    Args:
        name: the name of the model, for error messages.
        outputs: what the model predicts.
    """

    def __init__(self, name: str, outputs: Sequence[OutputSpec]) -> None:
        self.name = name
        # Tasks are looked up here, because the hook may run under torch.compile.
        self.outputs = [(output, task_of(output)) for output in outputs]
        axes = ", ".join(f"{output.name!r}: tensor {task.axes}" for output, task in self.outputs)
        self.expectation = f"{{{axes}}}"  # the dict that the network must return, as text for error messages

    def __call__(self, network: nn.Module, arguments: tuple[Batch, ...], returned: Any) -> dict[str, Tensor]:
        """Return the checked outputs of the network.

        In evaluation mode, the correction of regression outputs that was fitted after training is applied too; see
        `ModelInfo.shrinkage`.

        Raises:
            PluginError: it did not return a dict with every output in the shape of its task.
        """
        batch = arguments[0]
        predictions = self.validate_and_scale(returned, batch)
        info = getattr(network, "medvid", None)  # the network's `ModelInfo`
        shrinkage = {} if info is None or network.training else info.shrinkage
        for output, task in self.outputs:
            if output.name in shrinkage:
                predictions.update(task.shrink(output, predictions[output.name], shrinkage[output.name], batch))
        return predictions

    def validate_and_scale(self, returned: Any, batch: Batch) -> dict[str, Tensor]:
        """Check the names and shapes of a network's outputs, and undo the standardisation of regression outputs."""
        subject = f"The network of {self.name}"
        video_shape = tuple(batch["video"].shape)
        predictions = dict(require_mapping(returned, subject, self.expectation))
        for output, task in self.outputs:
            if output.name not in predictions:
                returned_names = ", ".join(map(repr, predictions)) or "none at all"
                raise PluginError(
                    f"{subject} returned no output {output.name!r}, but {returned_names}. "
                    "Return each under the name of its OutputSpec, which the build function is given."
                )
            shape = tuple(predictions[output.name].shape)
            expected_shape = task.shape(output, video_shape)
            if not task.fits(shape, expected_shape):
                remedy = " Swap two axes: .transpose(1, 2)." if _has_swapped_axes(shape, expected_shape) else ""
                raise PluginError(
                    f"{subject} returned {output.name!r} as {list(shape)}; for the task {output.task} it must be "
                    f"{task.axes}, here {list(expected_shape)}.{remedy}"
                )
            if output.scale:  # only regression outputs have one
                predictions[output.name] = _undo_standardisation(output, predictions[output.name])
        return predictions


def _has_swapped_axes(shape: tuple[int, ...], expected_shape: Sequence[object]) -> bool:
    """Return whether a shape is the expected one with axes 1 and 2 swapped, such as [B,K,T,H,W] for [B,T,K,H,W]."""
    if len(shape) < 3:
        return False
    clips, classes, frames, *image_size = shape
    return (clips, frames, classes, *image_size) == expected_shape


def _undo_standardisation(output: OutputSpec, z_scores: Tensor) -> Tensor:
    """Convert a regression output from standard deviations around the training mean to its unit."""
    is_half_precision = z_scores.dtype.itemsize < 4
    if is_half_precision:
        z_scores = z_scores.float()
    return _make_device_vector(output.center, z_scores) + _make_device_vector(output.scale, z_scores) * z_scores


def _make_device_vector(numbers: Sequence[float], like: Tensor) -> Tensor:
    """Return a few numbers as a vector on a tensor's device, without the synchronisation of a host-to-GPU copy."""
    import torch

    return torch.stack([like.new_full((), number) for number in numbers])


def require_output_specs(outputs: Any) -> tuple[OutputSpec, ...]:
    """Return the ``outputs`` that a model, loss or metric is to be built for. Raises ConfigError for anything else."""
    specs = tuple(outputs) if isinstance(outputs, Iterable) else (None,)  # None makes the check below fail
    if not all(isinstance(output, OutputSpec) for output in specs):
        raise ConfigError("outputs must be a list of OutputSpec, such as clips.outputs or model.medvid.outputs.")
    return specs


class _MissingEntryError(KeyError):
    """A key is missing from a batch. The arguments are that key, followed by the keys that the batch has."""

    def __str__(self) -> str:
        missing_key, *present_keys = self.args
        return (
            f"The batch holds no {missing_key!r}, only {', '.join(present_keys)}. Add it as medvid_core.Batch "
            "describes, or take batches from medvid.clips."
        )


class _UserBatch(dict[str, Any]):
    """A batch from the user's own data loader, which may hold no more than a video and its labels.

    A missing entry that marks valid frames or labels (``frame_real``, ``mask_labelled``, ``…_present``) defaults to all
    true. Any other missing entry raises an error that says what the batch holds.
    """

    def __missing__(self, key: str) -> Any:
        frames = self.get("video", self.get("mask"))
        if frames is not None and key in ("frame_real", "mask_labelled"):
            return frames.new_ones(frames.shape[:2]).bool()
        if key == "targets_present":
            return {name: target.new_ones(len(target)).bool() for name, target in self["targets"].items()}
        if key == "frame_targets_present":
            return {name: target.new_ones(target.shape).bool() for name, target in self["frame_targets"].items()}
        raise _MissingEntryError(key, *self)


def wrap_user_batch(batch: Any) -> Any:
    """Wrap a user's batch so that a missing key gets a default or a helpful error.

    medvid's own batches, which are recognised by their ``case_id``, are complete and are returned unchanged.
    """
    return _UserBatch(batch) if type(batch) is dict and "case_id" not in batch else batch


def check_arguments(subject: str, specs: Sequence[OutputSpec], outputs: Any, batch: Any) -> Any:
    """Check the arguments of a loss or a metric that is called from a custom loop, and return the batch.

    Args:
        subject: the loss or metric, as the beginning of a sentence.
        specs: the outputs that it was built for.
        outputs: what should be the model's result.
        batch: what should be the model's input, with the annotation.

    Raises:
        ConfigError: they are no dicts, or swapped; or an output is missing, or does not fit the mask.
    """
    usage = f"{subject} takes (outputs, batch): first the dict that the model returned, then the batch"
    if not isinstance(outputs, Mapping) or not isinstance(batch, Mapping):
        raise ConfigError(f"{usage}. It was given ({type(outputs).__name__}, {type(batch).__name__}).")
    names = {spec.name for spec in specs}
    outputs_look_like_batch = bool({"video", "frame_real", "targets"} & (outputs.keys() - names))
    if outputs_look_like_batch and "video" not in batch:
        raise ConfigError(f"{usage}. Swap them.")
    for spec in specs:
        if spec.name not in outputs:
            raise ConfigError(f"{usage}. The first holds no {spec.name!r}, only {', '.join(outputs) or 'nothing'}.")
        if task_of(spec).belongs_to == "pixel" and "mask" in batch:
            logits_shape = list(outputs[spec.name].shape)
            mask_shape = list(batch["mask"].shape)
            shape_without_classes = logits_shape[:2] + logits_shape[3:]
            if len(mask_shape) != 4 or shape_without_classes != mask_shape:
                raise ConfigError(
                    f"{usage}, with logits [B,T,K,H,W] and a mask [B,T,H,W], not {logits_shape} and {mask_shape}."
                )
    return wrap_user_batch(batch)


def check_loss_terms(name: str, returned: Any, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Check and return the terms of a loss.

    Args:
        name: the name of the loss.
        returned: what the loss returned, which should be the sum of each term over the batch.
        counts: for each term, the number of labels that its sum is divided by.

    Raises:
        PluginError: they are not a dict of scalars, or one has no count.
    """
    subject = f"The loss {name!r}"
    terms = dict(require_mapping(returned, subject, "the sum of each term, {'term': tensor []}, beside counts(batch)"))
    for term, value in terms.items():
        if term not in counts:
            raise PluginError(
                f"{subject} returned the term {term!r}, for which counts(batch) has no number."
                f"{did_you_mean(term, counts)} It has: {', '.join(counts) or 'none'}. Let both name the same terms."
            )
        if value.ndim:
            raise PluginError(
                f"{subject} returned the term {term!r} as {list(value.shape)}; it must be a scalar: the sum over "
                "all that counts(batch) counts."
            )
    return terms
