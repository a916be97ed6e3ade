"""Any timm network as a backbone: building it, fitting frames to its input size, and taking its last feature maps."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.caller import spell_argument
from medvid_core.errors import ConfigError, did_you_mean

_TRIAL_SIDE = 128
"""The height and width, in pixels, of the blank frame on which the shapes of feature maps are measured."""
_SIZE_ERRORS = (AssertionError, RuntimeError, ValueError)


def create_backbone(name: str, channels: int = 3, setting: str = "model.encoder", **options: Any) -> Any:
    """Build a timm network with random weights; for frames of any size, if the architecture allows it.

    Args:
        name: timm's name of the network, e.g. ``resnet18`` or ``vit_small_patch14_dinov2``.
        channels: the number of channels of the frames.
        setting: the setting that gave the name, for error messages.
        options: further arguments of ``timm.create_model``.

    Raises:
        ConfigError: timm has no such network, or it does not take these options.
    """
    import timm  # takes seconds, and networks without a backbone do not need it

    if "/" in name:  # timm would download the configuration of a repository
        raise ConfigError(
            f"{setting}={name} names weights, not a network. Replace it by {spell_argument('weights', name)}"
        )
    if not timm.is_model(name):
        raise ConfigError(f"{setting}={name!r}: timm has no such model.{did_you_mean(name, timm.list_models())}")
    options |= {"pretrained": False, "in_chans": channels}
    if name.startswith("swin_"):
        options["strict_img_size"] = False
    elif getattr(timm.models.get_pretrained_cfg(name), "fixed_input_size", False):
        with suppress(TypeError):  # only some networks can resample their positions
            return timm.create_model(name, dynamic_img_size=True, **options)
    try:
        return timm.create_model(name, **options)
    except TypeError as error:
        raise ConfigError(f"{setting}={name!r} cannot be made with these settings: {error}.") from error


def prune_backbone(net: Any, indices: list[int] | int = 1, prune_norm: bool = False) -> None:
    """Remove the head of a network, and the stages after the feature maps with these indices; by default, no stage.

    The removed keys are recorded in ``net.pruned_keys``, so that the importer can skip them in a checkpoint.
    """
    all_keys = set(net.state_dict())
    if hasattr(net, "prune_intermediate_layers"):
        net.prune_intermediate_layers(indices, prune_norm=prune_norm, prune_head=True)
    net.pruned_keys = all_keys - set(net.state_dict())


def get_fixed_input_size(net: Any) -> tuple[int, int] | None:
    """Return the height and width of the frames that a network is built for; None if it takes any."""
    embedding = getattr(net, "patch_embed", None)
    if _accepts_any_size(net, embedding) or not getattr(net, "pretrained_cfg", {}).get("fixed_input_size"):
        return None
    height, width = getattr(embedding, "img_size", None) or net.pretrained_cfg["input_size"][1:]
    return height, width


def _accepts_any_size(net: Any, embedding: Any) -> bool:
    """Whether a network with this patch embedding was built to take other input sizes than its own."""
    return bool(getattr(net, "dynamic_img_size", False)) or not getattr(embedding, "strict_img_size", True)


def fit_frames(net: Any, frames: Tensor) -> Tensor:
    """Enlarge frames [M,C,H,W] to the next multiple of a ViT's patches. Other networks get them unchanged."""
    patch = _find_patch_size(net)
    if patch is None:
        return frames
    size = tuple(side + (-side) % step for side, step in zip(frames.shape[2:], patch, strict=True))  # rounded up
    if size == frames.shape[2:]:
        return frames
    return F.interpolate(frames, size, mode="bilinear", align_corners=False)


def _find_patch_size(net: Any) -> tuple[int, int] | None:
    """Return the height and width of the patches of a network that takes any number of them, and else None."""
    body = getattr(net, "encoder", net)  # some classifiers wrap their ViT
    embedding: Any = getattr(body, "patch_embed", None)
    if hasattr(body, "pooling_kernel_size"):  # Gemma's ViT may pool squares of patches
        pooling_factor = body.pooling_kernel_size if body.global_pool == "soft" else 1
        return pooling_factor * embedding.patch_size[0], pooling_factor * embedding.patch_size[1]
    if not _accepts_any_size(net, embedding) or not hasattr(embedding, "feat_ratio"):
        return None
    height, width = embedding.feat_ratio(as_scalar=False)
    return height, width


@contextmanager
def explain_wrong_size(net: Any, frames: Tensor) -> Iterator[None]:
    """Raise a `ConfigError` if a network fails on frames [M,C,H,W] for which it is not built."""
    try:
        yield
    except _SIZE_ERRORS as error:
        if "memory" in str(error):  # out of memory, and not a wrong size
            raise
        size = get_fixed_input_size(net) or _suggest_size(net, frames)
        if size is None or size == frames.shape[2:]:
            raise
        raise ConfigError(
            f"The backbone {net.pretrained_cfg['architecture']} cannot take frames of {frames.shape[3]}x"
            f'{frames.shape[2]} pixels. Set "clip.size=[{size[0]},{size[1]}]", or choose a backbone for any size, '
            "such as convnext_tiny."
        ) from error


def _suggest_size(net: Any, frames: Tensor) -> tuple[int, int] | None:
    """Return a network's default height and width, if it accepts that size but not that of the frames [M,C,H,W]."""
    timm_config = getattr(net, "pretrained_cfg", {})
    if "architecture" not in timm_config or _runs_at_size(timm_config["architecture"], frames.shape[2:]):
        return None
    _, height, width = timm_config["input_size"]
    return (height, width) if _runs_at_size(timm_config["architecture"], (height, width)) else None


def _runs_at_size(name: str, size: Sequence[int]) -> bool:
    """Whether timm's network, without any changes of a user, runs on frames of this height and width."""
    try:
        with torch.device("meta"), torch.no_grad():
            net = create_backbone(name).eval()
            net(fit_frames(net, torch.zeros(1, 3, *size)))
    except _SIZE_ERRORS:
        return False
    return True


def compute_last_maps(net: Any, frames: Tensor) -> tuple[Tensor, Tensor]:
    """Run a backbone on frames [M,C,H,W].

    Returns:
        Its last feature maps [M,D,h,w], and the same features as its ``forward_head`` takes them.
    """
    frames = fit_frames(net, frames)
    with explain_wrong_size(net, frames):
        features = net.forward_features(frames)
    if isinstance(features, Tensor) and features.ndim == 4:
        has_channels_last = str(getattr(net, "output_fmt", "")).endswith("NHWC")
        maps = features.permute(0, 3, 1, 2) if has_channels_last else features
        return maps, features
    is_token_sequence = isinstance(features, Tensor) and features.ndim == 3
    grid = _find_grid(features.shape[1], frames) if is_token_sequence else None
    if grid is None:
        raise ConfigError(
            f"The backbone {net.pretrained_cfg['architecture']} does not end in a feature map. Choose another, such as "
            "convnext_tiny or vit_small_patch14_dinov2."
        )
    patches = features[:, -grid[0] * grid[1] :]  # class tokens and registers come first
    return torch.unflatten(patches.mT, 2, grid), features


def _find_grid(num_tokens: int, frames: Tensor) -> tuple[int, int] | None:
    """Return the rows and columns of the finest grid of square patches that has at most ``num_tokens`` cells."""
    height, width = frames.shape[2:]
    for patch in range(1, min(height, width) + 1):
        rows = height // patch
        columns = width // patch
        divides_frame = height % patch == 0 and width % patch == 0
        if divides_frame and rows * columns <= num_tokens:
            return rows, columns
    return None


@contextmanager
def try_backbone(net: Any, channels: int) -> Iterator[Tensor]:
    """Yield a blank frame [1,C,H,W] for measuring the shapes of feature maps, in eval mode and without gradients."""
    size = get_fixed_input_size(net) or (_TRIAL_SIDE, _TRIAL_SIDE)
    net.eval()
    with torch.no_grad():
        yield fit_frames(net, torch.zeros(1, channels, *size))
    net.train()
