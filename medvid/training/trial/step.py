"""Try one training step, forward and backward, on a copy of a network that involves user-defined code.

What cannot work raises a ConfigError, and what is only suspicious is returned as a warning. A *user network* is wholly
the user's code. A *derived model* is an installed model that a function of the user modifies, and gets fewer checks.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress

from accelerate.utils import convert_to_fp32
from torch import Tensor, nn

from medvid.fitting.session import Session
from medvid.own.changes import get_changes
from medvid.own.copying import copy_module
from medvid.own.network import describe_unclear_heads
from medvid.own.probing import (
    describe_foreign_parameters,
    describe_probabilities,
)
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.system.gpu_errors import is_out_of_memory
from medvid.training.trial.batches import has_labels, load_labelled_batch
from medvid.training.trial.failures import explain_failure
from medvid.training.trial.loss import try_loss
from medvid.training.trial.rebuilding import try_rebuilding
from medvid_core.cases import Batch
from medvid_core.errors import ConfigError, join_truncated


def try_training_step(session: Session) -> list[str]:
    """Test a training step on a whole micro-batch or, if the GPU runs out of memory, on two clips."""
    for max_clips in (session.batches.batch_size, 2):
        try:
            return _try_step(session, max_clips)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
    return ["Your code was not tried before training, because the trial does not fit into the GPU's memory."]


def _try_step(session: Session, max_clips: int) -> list[str]:
    """Run a copy of the network and the loss forward and backward on at most ``max_clips`` clips; return warnings."""
    # Loading a clip may run the network's frozen encoder, so that must be where training will have it.
    network = copy_module(session.network.to(session.accelerator.device))
    batch = load_labelled_batch(session, max_clips)
    outputs = _try_forward(session, network, batch)
    will_train = session.batches.last_step != 0
    if not will_train or not has_labels(session, batch):
        return []
    with explain_failure("The loss fails on a training batch"):
        notes = try_loss(session, network, outputs, batch)
    is_user_network = is_custom_name(session.info.name)
    if is_user_network:
        try_rebuilding(session, network, batch)
    names_without_gradient = [
        name for name, weight in network.named_parameters() if weight.requires_grad and weight.grad is None
    ]
    notes += _describe_unreached_new_layers(network, names_without_gradient)
    if is_user_network:
        notes += _describe_untrained_layers(network, names_without_gradient)
    return notes


def _try_forward(session: Session, network: nn.Module, batch: Batch) -> Mapping[str, Tensor]:
    """Return the network's outputs in training mode. Raises a ConfigError if it fails, or they cannot be trained."""
    is_user_network = is_custom_name(session.info.name)
    evaluation_problem = _describe_probabilities_in_evaluation(session, network, batch) if is_user_network else ""
    outputs = _forward_in_training_mode(session, network, batch)
    if is_user_network:  # it must return logits, not probabilities
        _reject(evaluation_problem)
        _reject(describe_probabilities(session.info.outputs, outputs))
    _reject(describe_foreign_parameters(network, outputs))
    _reject(describe_unclear_heads(network, outputs))
    return outputs


def _describe_probabilities_in_evaluation(session: Session, network: nn.Module, batch: Batch) -> str:
    """Return an error message if the network adds a sigmoid or softmax in evaluation mode; else an empty string."""
    problem = ""
    # Errors are ignored, because a network need not support gradients in evaluation mode.
    with suppress(Exception), session.accelerator.autocast():
        problem = describe_probabilities(session.info.outputs, network.eval()(batch))
    return problem


def _forward_in_training_mode(session: Session, network: nn.Module, batch: Batch) -> Mapping[str, Tensor]:
    spec = session.info.spec
    subject = f"The network, as modified by {spec.name}," if spec.base else "The network"
    failure = f"{subject} fails on a training batch {list(batch['video'].shape)}"
    with explain_failure(failure), session.accelerator.autocast():
        outputs: dict[str, Tensor] = convert_to_fp32(network.train()(batch))
    return outputs


def _reject(problem: str) -> None:
    """Raise a problem as a ConfigError. An empty string means that there is none."""
    if problem:
        raise ConfigError(problem)


def _describe_unreached_new_layers(network: nn.Module, names_without_gradient: list[str]) -> list[str]:
    """Return a warning about parameters that a derived model has added, but that get no gradient."""
    # Layers that are fitted only after training get no gradient by design.
    exempt_prefixes = tuple(f"{name}." for name in detect_capabilities(network).post_training_layers)
    new_names = get_changes(network).new
    unreached = [name for name in names_without_gradient if name in new_names and not name.startswith(exempt_prefixes)]
    if not unreached:
        return []
    return [
        f"The loss does not reach the new {join_truncated(unreached)} on a trial batch. Does the network call them?"
    ]


def _describe_untrained_layers(network: nn.Module, names_without_gradient: list[str]) -> Iterator[str]:
    """Yield warnings about parameters that get no gradient, and frozen batch norms whose statistics still change."""
    if names_without_gradient:
        yield (
            f"The loss does not reach {join_truncated(names_without_gradient)} on a trial batch. "
            "To train auxiliary heads, write a loss of (heads: list, target)."
        )
    layers = network.named_modules()
    norms = [(name, layer) for name, layer in layers if isinstance(layer, nn.modules.batchnorm._BatchNorm)]
    updating_norms = [name for name, norm in norms if norm.training and norm.affine and not norm.weight.requires_grad]
    if updating_norms:
        yield (
            f"The batch-norm statistics of the frozen {join_truncated(updating_norms)} still change. "
            "To keep them, call .eval() on them."
        )
