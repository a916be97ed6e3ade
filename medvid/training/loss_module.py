"""Losses with parameters or buffers, which are trained and stored with the network; and the marginal loss.

A user's loss may be an ``nn.Module`` with state, such as learnable term weights or a memory bank. `prepare_loss_module`
returns that module, for the optimiser and the checkpoints. `MarginalLoss` is unrelated to this: it wraps any loss for
masks in which only some classes are annotated.
"""

import functools
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from medvid.own.loss_sum import split_loss
from medvid.settings.run import RunConfig
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.losses.base import Loss
from medvid_core.runtime.processes import Accelerator

UNTRAINED_PARAMETERS = "Your loss uses parameters that are not trained. To train them, hold them in a torch.nn.Module."

_EXCLUDED_LOGIT = -1e4
"""The logit of a class that is ruled out. An infinite one would make some losses NaN."""


def prepare_loss_module(loss: Loss, accelerator: Accelerator, config: RunConfig, is_shared: bool) -> nn.Module | None:
    """Move a loss to the device, and return its module if that holds anything to train or to store.

    Its submodules in ``eval()`` mode are frozen. With ``is_shared``, all processes get the weights of the main one.
    """
    module = inspect.unwrap(loss)
    if not isinstance(module, nn.Module):
        return None
    module.to(accelerator.device)
    if _explain_unstorable(module):
        return None
    for submodule in module.modules():
        if not getattr(submodule, "training", False):  # such as the network of a perceptual loss
            for weight in submodule.parameters():
                weight.requires_grad_(False)
        if not isinstance(submodule, torch.jit.ScriptModule):  # TorchScript modules do not support hooks
            hook = functools.partial(_resize_buffers, accelerator.device)
            submodule.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
    if is_shared and accelerator.num_processes > 1:
        for weight in module.parameters():
            if config.train.shard and weight.requires_grad:
                raise ConfigError("train.shard cannot train the parameters of your loss. Leave it out, or freeze them.")
            # Wait here first, because NCCL's broadcast would soon time out if a process is late.
            accelerator.wait_for_everyone()
            torch.distributed.broadcast(weight.detach(), src=0)
    # `_buffers` also has those that are still None, and so are not in the state dict yet.
    has_state = module.state_dict() or any(submodule._buffers for submodule in module.modules())
    return module if has_state else None


def _explain_unstorable(module: nn.Module) -> str:
    """Return why a checkpoint cannot store a loss, and what to change; an empty string if it can."""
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
    for name in list(module._buffers):  # `named_buffers` skips those that are still None
        if prefix + name in stored:
            setattr(module, name, stored[prefix + name].to(device, copy=True))


def describe_loss_parameters(loss: Loss) -> Iterator[str]:
    """Yield a note if a loss has parameters that require a gradient, or cannot be stored."""
    unwrapped = inspect.unwrap(loss)
    if isinstance(unwrapped, nn.Module):
        if reason := _explain_unstorable(unwrapped):
            yield f"Your loss is neither trained nor stored, because its {reason}."
        elif trained_names := [name for name, weight in unwrapped.named_parameters() if weight.requires_grad]:
            yield f"The parameters of your loss are trained with the network: {join_truncated(trained_names)}."
    # Warn about parameters in a loss that is a plain object and no module, since the optimiser does not get these.
    plain_terms = [term for term in map(inspect.unwrap, split_loss(loss)) if not isinstance(term, nn.Module)]
    for attribute in (value for term in plain_terms for value in getattr(term, "__dict__", {}).values()):
        weights = attribute.parameters() if isinstance(attribute, nn.Module) else [attribute]
        if any(isinstance(weight, nn.Parameter) and weight.requires_grad for weight in weights):
            yield UNTRAINED_PARAMETERS


@dataclass(frozen=True)
class MarginalLoss:
    """Wraps a loss for partially annotated masks: a class that a case's annotation omits counts as background.

    The probabilities of such classes are added to the background's before the loss is computed, so predicting either
    costs the same (Shi et al., Medical Image Analysis 2021).

    Attributes:
        loss: the wrapped loss.
        output: the name of the segmentation output.
        unknown_classes: the id of a case → the indices of the classes that are not annotated in its masks.
    """

    loss: Loss
    output: str
    unknown_classes: Mapping[str, tuple[int, ...]]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of the wrapped loss."""
        return self.loss.counts(batch)

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums of the wrapped loss for the merged logits."""
        clips = zip(outputs[self.output], batch["case_id"], strict=True)
        merged = torch.stack(
            [_merge_into_background(logits, self.unknown_classes.get(case_id, ())) for logits, case_id in clips]
        )
        return self.loss({**outputs, self.output: merged}, batch)


def _merge_into_background(logits: Tensor, classes: tuple[int, ...]) -> Tensor:
    """Return logits [T,K,H,W] in which the probability of ``classes`` has moved to the background, class 0."""
    if not classes:
        return logits
    merged = logits.clone()
    merged[:, 0] = logits[:, [0, *classes]].logsumexp(1)
    merged[:, list(classes)] = _EXCLUDED_LOGIT
    return merged
