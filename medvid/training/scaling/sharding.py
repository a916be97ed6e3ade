"""``train.shard``: each process holds a shard of the weights, gradients and optimiser state (FSDP2).

Model files and checkpoints are stored unsharded, so a run can resume on any number of processes.

An *optional* parameter is one that, as its model declares, may get no gradient in a step. DDP leaves its gradient None
if no process has used it, whereas FSDP exchanges gradients for all parameters. So `Sharded` notes which optional
parameters each step has used, and drops the gradients of the others.
"""

import copy
from collections.abc import Mapping
from typing import Any

import torch
from accelerate import FullyShardedDataParallelPlugin
from accelerate.utils import fsdp2_prepare_model
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.utils._pytree import tree_map_only

from medvid.fitting.session import Session
from medvid.own.copying import copy_module
from medvid.training.scaling.strategies import DataParallel, find_blocks
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.training.trainer import Trainer


class Sharded(DataParallel):
    """Fully sharded data parallelism (Zhao et al., PyTorch FSDP, VLDB 2023).

    Attributes:
        block_class_names: the classes of the modules that are each sharded, and gathered, as one unit.
        hooked_names: the optional parameters that have a hook, which adds them to `used_names`.
        used_names: the optional parameters that have got a gradient in this process during the current step.
        meta_network: the network's structure without data, which `distribute` sets.

    Raises:
        ConfigError: the network cannot be sharded, or not in this precision.
    """

    is_sharded = True

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        blocks = find_blocks(session, "train.shard")
        self.block_class_names = sorted({type(block).__name__ for block in blocks})
        self._require_shardable()
        self.hooked_names: set[str] = set()
        self.used_names: set[str] = set()
        self.notes.append(
            f"The network is sharded over {self.accelerator.num_processes} processes in {len(blocks)} blocks."
        )

    def _require_shardable(self) -> None:
        session = self.session
        if session.config.optimizer.is_custom:
            raise ConfigError("train.shard cannot shard the state of your own optimiser. Leave one of them out.")
        if self.train.precision == "fp16":
            raise ConfigError("train.shard does not scale gradients, as fp16 needs. Use train.precision=bf16.")
        if self.accelerator.device.type == "cpu" and torch.accelerator.is_available():  # FSDP would use the GPU anyway
            raise ConfigError("train.shard cannot run on the CPU of a machine with a GPU. Leave it out.")
        if scalars := [name for name, weight in session.network.named_parameters() if not weight.ndim]:
            raise ConfigError(f"train.shard cannot shard scalar weights: {join_truncated(scalars)}. Leave it out.")
        if self.optional_names and not hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
            raise ConfigError("This model leaves some weights unused. To shard it, install PyTorch 2.15 or later.")

    def distribute(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Shard the network, its moving average and the optimiser's state."""
        session = self.session
        network = session.network
        unsharded = dict(network.named_parameters())
        # The structure without data, from which unsharded copies are built.
        self.meta_network = _copy_with_tensors(network, {name: weight.to("meta") for name, weight in unsharded.items()})
        self._shard(network)
        if session.average is not None:
            self._shard(session.average)
        if self.optional_names:
            self._track_optional_weights(network)
        shard_by_weight = {unsharded[name]: shard for name, shard in network.named_parameters()}
        _shard_optimizer(session.optimizer, shard_by_weight)
        return network, session.optimizer

    def _track_optional_weights(self, network: nn.Module) -> None:
        """Let the processes use different optional weights, and note which ones this process uses."""
        assert isinstance(network, FSDPModule)
        network.set_reduce_scatter_unused_params(True)  # all processes must exchange the same gradients
        for module in network.modules():
            if isinstance(module, FSDPModule):  # its weights are unsharded only once its forward pass begins
                module.register_forward_pre_hook(torch.compiler.disable(self._hook_optional_weights))  # type: ignore[no-untyped-call]

    def _shard(self, network: nn.Module) -> None:
        """Shard a network with Accelerate. Its ``prepare`` would do so only on GPUs, and silently use DDP on a CPU."""
        network.to(memory_format=torch.contiguous_format)
        blocks = [module for module in network.modules() if type(module).__name__ in self.block_class_names]
        for module in (network, *blocks):
            module.register_forward_hook(_clone_views)
        self.accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(
            fsdp_version=2,
            auto_wrap_policy="transformer_based_wrap",
            transformer_cls_names_to_wrap=self.block_class_names,
        )
        fsdp2_prepare_model(self.accelerator, network)
        assert all(isinstance(weight, DTensor) for weight in network.parameters())

    def _hook_optional_weights(self, *_: object) -> None:
        """Register hooks on the optional weights that FSDP has just gathered, to note when they get a gradient."""
        for name in set(self.optional_names) - self.hooked_names:
            weight = self.session.network.get_parameter(name)
            if weight.requires_grad and not isinstance(weight, DTensor):
                weight.register_post_accumulate_grad_hook(lambda _, name=name: self.used_names.add(name))  # type: ignore[no-untyped-call]
                self.hooked_names.add(name)

    def backward(self, loss: Tensor) -> None:
        """Add the gradients. As with DDP, a weight that no process has used in this step gets none, and stays as is."""
        network = self.session.network
        # A parameter without a gradient has not been used in this step yet, so forget its use in the last one.
        self.used_names -= {name for name in self.optional_names if network.get_parameter(name).grad is None}
        super().backward(loss)
        if self.optional_names:
            usage_flags = self.accelerator.reduce_max([int(name in self.used_names) for name in self.optional_names])
            for name, is_used in zip(self.optional_names, usage_flags, strict=True):
                if not is_used:
                    network.get_parameter(name).grad = None

    def gather_weights(self, network: nn.Module) -> nn.Module:
        """Return an unsharded copy: processes score different numbers of cases, so they cannot exchange weights."""
        return super().gather_weights(self._build_unsharded_copy(network, self.accelerator.device))

    def should_save(self, due: bool) -> bool:
        """Return whether a checkpoint is due in any process, since all of them must take part in saving."""
        return bool(self.accelerator.reduce_max([int(due)])[0])

    def gather_checkpoint(self, trainer: Trainer) -> tuple[nn.Module, torch.optim.Optimizer, nn.Module | None]:
        """Gather everything, tensor by tensor, in the main process's CPU memory."""
        self.accelerator.wait_for_everyone()  # the main process may still be writing the best weights
        device = torch.device("cpu" if trainer.run.main else "meta")
        network = self._build_unsharded_copy(trainer.network, device)
        average = None if trainer.average is None else self._build_unsharded_copy(trainer.average, device)
        optimizer = copy.copy(trainer.optimizer)
        optimizer.state = copy.copy(optimizer.state)
        for weight in trainer.network.parameters():
            if weight in optimizer.state:
                entries = sorted(optimizer.state[weight].items())
                optimizer.state[weight] = {name: _gather_tensor(value, device) for name, value in entries}
        return network, optimizer, average

    def _build_unsharded_copy(self, sharded: nn.Module, device: torch.device) -> nn.Module:
        tensors = [*sharded.named_parameters(), *sharded.named_buffers()]
        return _copy_with_tensors(self.meta_network, {name: _gather_tensor(tensor, device) for name, tensor in tensors})


def _clone_views(module: nn.Module, inputs: Any, outputs: Any) -> Any:
    """Copy outputs that are views: changed in place, they would lose FSDP's hook and give wrong gradients."""
    return tree_map_only(Tensor, lambda tensor: tensor if tensor._base is None else tensor.clone(), outputs)


def _gather_tensor(value: Any, device: torch.device) -> Any:
    """Return the unsharded value of a sharded tensor on a device; anything else as it is."""
    return value.full_tensor().detach().to(device) if isinstance(value, DTensor) else value


def _shard_optimizer(optimizer: torch.optim.Optimizer, shard_by_weight: Mapping[Any, Any]) -> None:
    """Point an optimiser to the shards that have replaced its parameters, and shard its state in the same way."""
    for group in optimizer.param_groups:
        group["params"] = [shard_by_weight[weight] for weight in group["params"]]
    for weight in list(optimizer.state):
        shard = shard_by_weight[weight]
        entries = optimizer.state.pop(weight)
        optimizer.state[shard] = {name: _shard_like(value, shard) for name, value in entries.items()}


def _shard_like(value: Tensor, weight: DTensor) -> Tensor:
    """Return this process's shard of a tensor of the optimiser's state. Scalars, such as step counts, stay whole."""
    if not value.ndim:
        return value.to(weight.device)
    shard = distribute_tensor(value.contiguous(), weight.device_mesh, weight.placements, src_data_rank=None)
    return shard.clone()  # a view would keep the full tensor alive


def _copy_with_tensors(network: nn.Module, tensors: Mapping[str, Tensor]) -> nn.Module:
    """Return a copy of a network in which the named parameters and buffers are replaced; tied ones stay tied."""
    replaced: dict[int, Any] = {id(old): tensors[name] for name, old in network.named_buffers() if name in tensors}
    for name, old in network.named_parameters():
        replaced[id(old)] = nn.Parameter(tensors[name].detach(), old.requires_grad)
    return copy_module(network, replaced)
