"""The parameters and buffers of a loss. They are trained and stored, whether a plugin or the user has brought it."""

import functools
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from medvid.own.loss_sum import split_loss
from medvid.settings.run import RunConfig
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, few
from medvid_core.losses.base import Loss
from medvid_core.runtime.processes import Accelerator

UNTRAINED_PARAMETERS = "your loss uses parameters that are not trained. To train them, hold them in a torch.nn.Module"

_IMPOSSIBLE = -1e4
"""The logit of a class that is ruled out. An infinite one would make some losses NaN."""


def place_loss(loss: Loss, accelerator: Accelerator, config: RunConfig, is_shared: bool) -> nn.Module | None:
    """Move a loss to the device, and return its module if that holds anything to train or to store.

    Its parts in ``eval()`` are frozen. If it ``is_shared``, all processes get the weights of the main one.
    """
    module = inspect.unwrap(loss)
    if not isinstance(module, nn.Module):
        return None
    module.to(accelerator.device)
    if _find_obstacle(module):
        return None
    for part in module.modules():
        if not getattr(part, "training", False):  # such as the network of a perceptual loss
            for weight in part.parameters():
                weight.requires_grad_(False)
        if not isinstance(part, torch.jit.ScriptModule):  # it takes no hooks
            hook = functools.partial(_resize_buffers, accelerator.device)
            part.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
    for weight in module.parameters() if is_shared and accelerator.num_processes > 1 else ():
        if config.train.shard and weight.requires_grad:
            raise ConfigError("train.shard cannot train the parameters of your loss. Leave it out, or freeze them.")
        accelerator.wait_for_everyone()  # NCCL would not wait long
        torch.distributed.broadcast(weight.detach(), src=0)
    return module if module.state_dict() or any(part._buffers for part in module.modules()) else None


def _find_obstacle(module: nn.Module) -> str:
    """Say why a checkpoint cannot hold a loss, and what to change; empty if it can."""
    for name, value in module.state_dict().items():
        if nn.parameter.is_lazy(value):
            return f"{name} is lazy. State its size, as in nn.Linear(64, 2)"
        if not isinstance(value, Tensor):
            return f"{name} is not a tensor. Keep such state in buffers"
    return ""


def _resize_buffers(
    device: torch.device, module: nn.Module, stored: Mapping[str, Tensor], prefix: str, *_: object
) -> None:
    """Give buffers their stored shape: a loss may replace them as it runs, as MONAI's do with class weights."""
    for name in list(module._buffers):  # named_buffers leaves out those that begin as None
        if prefix + name in stored:
            setattr(module, name, stored[prefix + name].to(device, copy=True))


def describe_loss_parameters(loss: Loss) -> Iterator[str]:
    """Yield a note if a loss has parameters that require a gradient, or cannot be stored."""
    bare = inspect.unwrap(loss)
    if isinstance(bare, nn.Module):
        if obstacle := _find_obstacle(bare):
            yield f"your loss is neither trained nor stored, because its {obstacle}"
        elif trained := [name for name, weight in bare.named_parameters() if weight.requires_grad]:
            yield f"the parameters of your loss are trained with the network: {few(trained)}"
    plain_terms = [term for term in map(inspect.unwrap, split_loss(loss)) if not isinstance(term, nn.Module)]
    for held in (value for term in plain_terms for value in getattr(term, "__dict__", {}).values()):
        weights = held.parameters() if isinstance(held, nn.Module) else [held]
        if any(isinstance(weight, nn.Parameter) and weight.requires_grad for weight in weights):
            yield UNTRAINED_PARAMETERS


@dataclass(frozen=True)
class MarginalLoss:
    """Wraps a loss so that, where a class was not outlined, it costs the same to predict it as to predict background.

    The probabilities of both are added up before the loss sees them (Shi et al., Medical Image Analysis 2021).

    Attributes:
        loss: the run's own loss.
        output: the name of the masks.
        unknown: the id of a case → the classes that its masks leave out.
    """

    loss: Loss
    output: str
    unknown: Mapping[str, tuple[int, ...]]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of the wrapped loss."""
        return self.loss.counts(batch)

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return its sums for the merged logits."""
        clips = zip(outputs[self.output], batch["case_id"], strict=True)
        merged = torch.stack([_merge(logits, self.unknown.get(case_id, ())) for logits, case_id in clips])
        return self.loss({**outputs, self.output: merged}, batch)


def _merge(logits: Tensor, classes: tuple[int, ...]) -> Tensor:
    """Add some classes of logits [T,K,H,W] to the background."""
    if not classes:
        return logits
    merged = logits.clone()
    merged[:, 0] = logits[:, [0, *classes]].logsumexp(1)
    merged[:, list(classes)] = _IMPOSSIBLE
    return merged
