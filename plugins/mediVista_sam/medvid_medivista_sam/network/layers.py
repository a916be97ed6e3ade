"""Basic layers, position embeddings and gradient checkpointing, shared by the network's modules."""

import itertools
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint


class MLP(nn.Module):
    """Linear layers with ReLU between them; parameter names are those of SAM's decoder."""

    def __init__(self, in_dim: int, hidden_dim: int, out_dim: int, depth: int) -> None:
        super().__init__()
        widths = (in_dim, *[hidden_dim] * (depth - 1), out_dim)
        self.layers = nn.ModuleList(nn.Linear(a, b) for a, b in itertools.pairwise(widths))

    def forward(self, x: Tensor) -> Tensor:
        """[..., in_dim] -> [..., out_dim]."""
        for layer in self.layers[:-1]:
            x = F.relu(layer(x))
        return cast(Tensor, self.layers[-1](x))


def conv_norm(in_channels: int, out_channels: int, kernel: int, dilation: int = 1) -> list[nn.Module]:
    """Convolution that keeps the size, and batch norm."""
    pad = dilation * (kernel // 2)
    return [nn.Conv2d(in_channels, out_channels, kernel, padding=pad, dilation=dilation), nn.BatchNorm2d(out_channels)]


def conv_relu(in_channels: int, out_channels: int, kernel: int) -> list[nn.Module]:
    """Convolution, batch norm, ReLU in place: only the convolution's result is kept in memory."""
    return [*conv_norm(in_channels, out_channels, kernel), nn.ReLU(inplace=True)]


def double_conv(in_channels: int, out_channels: int) -> nn.Sequential:
    """Twice a 3x3 convolution, batch norm, ReLU."""
    return nn.Sequential(*conv_relu(in_channels, out_channels, 3), *conv_relu(out_channels, out_channels, 3))


def full_precision(like: Tensor) -> AbstractContextManager[Any]:
    """Return a context that disables autocast on the tensor's device."""
    has_autocast = torch.amp.is_autocast_available(like.device.type)  # not on the meta device
    return torch.autocast(like.device.type, enabled=False) if has_autocast else nullcontext()


def compute_sinusoidal_positions(x: Tensor) -> Tensor:
    """Return the 2D sinusoidal position embedding [1,C,H,W] for a feature map [M,C,H,W].

    With h = C/2 and f_j = 10000^(-2j/h), j < h/2: channels 0 to h-1 are sin(row f), then cos(row f); the others hold
    the same for the column. C is a multiple of 4.
    """
    channels, height, width = x.shape[1:]
    half = channels // 2
    steps = torch.arange(0, half, 2, device=x.device, dtype=torch.float32)
    frequencies = torch.exp(steps * (-math.log(10000.0) / half))

    def encode_axis(size: int) -> Tensor:
        angle = torch.arange(size, device=x.device, dtype=torch.float32)[:, None] * frequencies
        return torch.cat([angle.sin(), angle.cos()], 1).T  # [h,size]

    rows = encode_axis(height)[:, :, None].expand(half, height, width)
    columns = encode_axis(width)[:, None, :].expand(half, height, width)
    return torch.cat([rows, columns])[None].to(x.dtype)


def resize_positions(table: Tensor, grid: tuple[int, int]) -> Tensor:
    """Interpolate a position embedding [1,h,w,D] bilinearly to another grid: [1,*grid,D]."""
    if table.shape[1:3] == grid:
        return table
    resized = F.interpolate(table.permute(0, 3, 1, 2), size=grid, mode="bilinear", align_corners=False)
    return resized.permute(0, 2, 3, 1)


@contextmanager
def _override_batch_norms(module: nn.Module, **values: Any) -> Iterator[None]:
    """Temporarily set attributes of all batch norms in a module to other values."""
    with ExitStack() as stack:
        for norm in module.modules():
            if isinstance(norm, nn.modules.batchnorm._BatchNorm):
                for name, value in values.items():
                    stack.callback(setattr, norm, name, getattr(norm, name))
                    setattr(norm, name, value)
        yield


def use_running_statistics(module: nn.Module) -> AbstractContextManager[None]:
    """Return a context in which batch norms use their running statistics, without updating them."""
    return _override_batch_norms(module, training=False)


def run_module(module: nn.Module, checkpointing: bool, *inputs: Any) -> Any:
    """Run a module. With ``checkpointing``, only its inputs are kept, and the backward pass recomputes the rest.

    Batch norms update their statistics once per batch, not again in the second pass.
    """
    if not (checkpointing and torch.is_grad_enabled()):
        return module(*inputs)
    return checkpoint(
        module,
        *inputs,
        use_reentrant=False,
        context_fn=lambda: (nullcontext(), _override_batch_norms(module, momentum=0.0, num_batches_tracked=None)),
    )
