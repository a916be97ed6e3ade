"""Data-parallel training, and the options that save time or memory: ``train.compile`` and ``train.checkpointing``.

A *strategy* is the object through which the training loop does whatever depends on how the network is distributed over
processes: the backward pass, the exchange of gradients, and collecting the weights to score or save them.
`DataParallel` is the default, also for a single process. `medvid.training.scaling.sharding` has the other one.

A network may train in *phases*: its step hooks, ``before_step`` and ``after_step``, may change which parameters are
trainable. A *derived model* is an installed model that a function of the user modifies.
"""

import fnmatch
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch
from accelerate.utils import DistributedDataParallelKwargs
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from medvid.fitting.session import Session
from medvid.own.changes import get_changes
from medvid.training.buffers import broadcast_buffers
from medvid_core.errors import ConfigError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.remarks import Note, Remark
from medvid_core.runtime.processes import Accelerator
from medvid_core.training.trainer import Strategy


class DataParallel(Strategy):
    """Each process holds the whole network (DistributedDataParallel). Create it before any step or checkpoint loading.

    Attributes:
        optional_names: the names of the parameters that, as the model declares, may receive no gradient.
        always_trained_names: the parameters that a derived model has added; no phase may freeze them.
        first_phase_flags: whether each parameter is trainable in the first phase.
        late_parameters: the parameters that begin frozen, if the network may unfreeze them in a later phase.
        recomputed_blocks: the blocks with activation checkpointing.
        notes: messages for the user.

    Raises:
        ConfigError: a setting cannot be used with this model, or on this machine.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(session.accelerator)
        self.session = session
        self.train = session.config.train
        parameters = dict(session.network.named_parameters())
        unused_patterns = session.composed.model.unused_parameters
        self.optional_names = [name for pattern in unused_patterns for name in fnmatch.filter(parameters, pattern)]
        is_trained_by_name = get_changes(session.network).requires_grad
        self.always_trained_names = [name for name, is_trained in is_trained_by_name.items() if is_trained]
        self.first_phase_flags = self._get_trainable_flags()
        self.late_parameters: list[nn.Parameter] = []
        self.notes: list[Note] = []
        if self.train.shard and self.accelerator.num_processes == 1:  # no error: a sharded run may resume on one
            self.notes.append("The setting train.shard has no effect on a single process.")
        if self.train.compile:
            _require_compiler(self.accelerator.device)
            self.notes.append("The network is compiled for training: the first step may take minutes.")
        self.recomputed_blocks = find_blocks(session, "train.checkpointing") if self.train.checkpointing else []
        if self.recomputed_blocks:
            self.notes.append(
                Remark("note", f"The activations of {len(self.recomputed_blocks)} blocks are recomputed, not kept.")
            )

    def prepare(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return the module that a step calls, and its optimiser. Call it once any checkpoint is loaded.

        The network is wrapped as in its first phase, so that a resumed run computes the same. Only what training calls
        is compiled; evaluation runs the network as it is, like every other command.
        """
        network = self.session.network
        current_flags = self._get_trainable_flags()
        self.accelerator.wait_for_everyone()
        self._set_trainable_flags(self.first_phase_flags)
        model, optimizer = self.distribute()
        if self._trains_in_phases():
            self.late_parameters = [weight for weight in network.parameters() if not weight.requires_grad]
            self._set_trainable_flags(current_flags)
        if self.accelerator.num_processes > 1:
            _register_stride_hooks(network)
        if self.session.state.scaler and self.accelerator.scaler is not None:
            self.accelerator.scaler.load_state_dict(self.session.state.scaler)
        if self.train.compile:
            model = cast(nn.Module, torch.compile(model, dynamic=False))
        return model, optimizer

    def distribute(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return the network and the optimiser, wrapped for the processes."""
        is_modified_by_user = bool(self.session.composed.model.change)
        may_have_unused = bool(self.optional_names) or is_modified_by_user or self._trains_in_phases()
        self.accelerator.ddp_handler = DistributedDataParallelKwargs(find_unused_parameters=may_have_unused)
        model, optimizer = self.accelerator.prepare(self.session.network, self.session.optimizer)
        # Accelerate has made every call of the network use mixed precision. Undo that, so that scoring uses float32.
        self.accelerator.unwrap_model(model, keep_fp32_wrapper=False)
        return model, optimizer

    def before_step(self, step: int, steps: int) -> None:
        """Keep new layers trainable, and reject a new phase if a setting relies on parameters staying frozen."""
        for name in self.always_trained_names:  # by name, since sharding replaces the parameters
            self.session.network.get_parameter(name).requires_grad_(True)
        omits_frozen_weights = self.session.base is not None  # from the model file, for train.save=trained
        must_stay_frozen = self.train.shard or omits_frozen_weights
        if must_stay_frozen and any(weight.requires_grad for weight in self.late_parameters):
            setting = "train.shard" if self.train.shard else "train.save=trained"
            raise ConfigError(
                f"At step {step + 1} of {steps}, the network begins to train parameters that were frozen, which "
                f"{setting} cannot follow. Start a new run without that setting."
            )

    def backward(self, loss: Tensor) -> None:
        """Add the gradients; batch normalisation must not count a batch again when it is recomputed."""
        with preserve_buffers([buffer for block in self.recomputed_blocks for buffer in block.buffers()]):
            super().backward(loss)

    def sync_gradients(self) -> None:
        """Synchronise what DDP does not: the gradients of the loss and of `late_parameters`, and some buffers."""
        accelerator = self.accelerator
        if accelerator.num_processes == 1:
            return
        loss_module = self.session.loss_module
        loss_parameters = () if loss_module is None else loss_module.parameters()
        weights = [weight for weight in (*self.late_parameters, *loss_parameters) if weight.requires_grad]
        if weights:
            _average_gradients(accelerator, weights)
        # With a mean teacher, all processes take the main one's batch-norm statistics after each step. A checkpoint
        # stores only those, so the teachers then predict the same whether or not the run was resumed.
        if self.session.data.unlabelled:
            broadcast_buffers(accelerator, self.session.network)
        # A memory bank of the loss may grow unevenly, and is then not shared.
        if loss_module is not None and _have_same_buffer_shapes(accelerator, loss_module):
            share_buffers(accelerator, loss_module)

    def gather_weights(self, network: nn.Module) -> nn.Module:
        """Return the network with the main process's batch-norm statistics."""
        share_buffers(self.accelerator, network)
        return network

    def _trains_in_phases(self) -> bool:
        return find_optional_methods(self.session.network).has_step_hooks

    def _get_trainable_flags(self) -> list[bool]:
        return [weight.requires_grad for weight in self.session.network.parameters()]

    def _set_trainable_flags(self, flags: list[bool]) -> None:
        for weight, flag in zip(self.session.network.parameters(), flags, strict=True):
            weight.requires_grad_(flag)


def _average_gradients(accelerator: Accelerator, weights: Sequence[nn.Parameter]) -> None:
    """Average the gradients that any process has. A process that lacks one contributes zeros."""
    has_gradient_anywhere = accelerator.reduce_max([int(weight.grad is not None) for weight in weights])
    for weight in itertools.compress(weights, has_gradient_anywhere):
        local_gradient = torch.zeros_like(weight) if weight.grad is None else weight.grad
        weight.grad = accelerator.reduce(local_gradient, "mean")


def _have_same_buffer_shapes(accelerator: Accelerator, module: nn.Module) -> bool:
    """Return whether all processes agree on the shapes of a module's buffers."""
    shapes_by_process = accelerator.gather_objects(tuple(buffer.shape for buffer in module.buffers()))
    return len(set(shapes_by_process)) == 1


def share_buffers(accelerator: Accelerator, module: nn.Module) -> None:
    """Wait for all processes, and give a module the buffers of the main one, such as its batch-norm statistics."""
    accelerator.wait_for_everyone()  # the main process may be saving, and NCCL would not wait for that
    broadcast_buffers(accelerator, module)


@contextmanager
def preserve_buffers(buffers: Sequence[Tensor]) -> Iterator[None]:
    """Restore buffers, such as batch statistics, after the block."""
    saved = [buffer.clone() for buffer in buffers]
    try:
        yield
    finally:
        for buffer, values in zip(buffers, saved, strict=True):
            buffer.copy_(values)


def _register_stride_hooks(network: nn.Module) -> None:
    """Apply `_match_strides` after each backward pass to the trained, unsharded weights with an axis of length 1."""
    for weight in network.parameters():
        is_unsharded = type(weight) is nn.Parameter
        if is_unsharded and weight.requires_grad and 1 in weight.shape:
            weight.register_post_accumulate_grad_hook(_match_strides)  # type: ignore[no-untyped-call]


def _match_strides(weight: nn.Parameter) -> None:
    """Give a gradient its weight's strides on axes of length 1. They mean nothing, but DDP warns if they differ."""
    if weight.grad is not None and not weight.grad.is_sparse:
        strides = [(weight if size == 1 else weight.grad).stride(axis) for axis, size in enumerate(weight.shape)]
        weight.grad = weight.grad.as_strided(weight.shape, strides)


def find_blocks(session: Session, setting: str) -> list[nn.Module]:
    """Return the blocks that the model names in ``shard_units``, for ``setting``: sharding or checkpointing.

    Raises:
        ConfigError: training runs no such block, so that the setting would save nothing.
    """
    spec = session.composed.model
    if session.training_clip_plan.features is not None:
        raise ConfigError(f"{setting} saves nothing: only a head is trained, on cached features. Leave it out.")
    blocks = [module for module in session.network.modules() if type(module).__name__ in spec.shard_units]
    if not blocks:
        raise ConfigError(
            f"{setting} works block by block, and this {spec.name!r} has none of the blocks that its plugin names "
            f"(ModelSpec.shard_units: {', '.join(spec.shard_units) or 'none'}). Leave it out."
        )
    return blocks


def enable_checkpointing(session: Session) -> None:
    """With ``train.checkpointing``, let the network's blocks compute their activations again in the backward pass."""
    if not session.config.train.checkpointing:
        return
    for block in find_blocks(session, "train.checkpointing"):
        # A wrapper module would change the names of the weights.
        block.forward = functools.partial(_forward_with_checkpointing, block.forward)


def _forward_with_checkpointing(forward: Callable[..., Any], *inputs: Any, **kwargs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*inputs, **kwargs)
    return checkpoint(forward, *inputs, use_reentrant=False, **kwargs)


def _require_compiler(device: torch.device) -> None:
    """Compile something small, so that a missing compiler is noticed before a run is begun."""
    try:
        torch.compile(lambda values: values.sin() + 1)(torch.ones(8, device=device))
    except RuntimeError as error:
        reason = str(error).strip().splitlines()[0]
        raise ConfigError(
            f"train.compile cannot be used on this machine: {reason}. It needs a C++ compiler, and on a GPU also "
            "Triton and a C compiler, with Python's headers. Install them, or leave it out."
        ) from error
