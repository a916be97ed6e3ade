"""Import of pretrained Kinetics and ImageNet weights into the backbones of a model.

A model has one or more streams, each a backbone (trunk) with a classifier. A trunk's first convolution is its stem.
"Slow" trunks are the 3D ResNets of SlowFast's slow pathway. "The original" is the two-stream paper's code, which
``model.compat`` reproduces; `upstream_importer` loads its checkpoints.

Each importer selects the trunks that a file fits, and `_load_trunks` copies the file into all of them:

| importer | key in the file | key in the model |
| --- | --- | --- |
| `import_slow` | ``blocks.0.conv.weight`` | ``streams.rgb.blocks.0.conv.weight`` |
| `import_torchvision` | ``conv1.weight`` | ``streams.rgb.body.conv1.weight`` |
| `import_timm`, into a slow trunk | ``conv1.weight`` | ``streams.rgb.blocks.0.conv.weight`` |
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.runs.weights import record_normalisation
from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_standard.layers import create_backbone, match_backbone, prune_backbone
from medvid_two_stream.config import (
    MODALITIES,
    RGB_MODALITIES,
    SLOW_BLOCKS,
    TORCHVISION_IMAGE,
    TrunkConfig,
    count_channels,
    is_image_trunk,
    split_modalities,
)
from medvid_two_stream.network.attention import OneStream
from medvid_two_stream.network.recurrent import CNNLSTM
from medvid_two_stream.network.slow import SlowResNet
from medvid_two_stream.network.stream import CheckpointLayout, Stream
from medvid_two_stream.network.trunks import IMAGENET_NORMALISATION
from medvid_two_stream.network.two_stream import TwoStream

BATCH_COUNTER_KEYS = "*.num_batches_tracked"
"""Batch normalisation's count of batches. Old files lack it, and nothing here reads it."""

UPSTREAM_PREFIXES = ("model_rgb.", "model_flow.")
"""The key prefixes of the two streams in a checkpoint of the original."""

_IMAGENET_MEAN, _IMAGENET_STD = IMAGENET_NORMALISATION
_RESNET_LAYOUT = CheckpointLayout(
    stem="conv1.weight", classifier="fc", key_prefix="", mean=_IMAGENET_MEAN, std=_IMAGENET_STD
)
"""The layout of a 2D ResNet's checkpoint."""

_SLOW_STEM_NAMES = {"conv1": "blocks.0.conv", "bn1": "blocks.0.norm"}
_SLOW_BLOCK_NAMES = {
    "conv1": "branch2.conv_a",
    "conv2": "branch2.conv_b",
    "conv3": "branch2.conv_c",
    "bn1": "branch2.norm_a",
    "bn2": "branch2.norm_b",
    "bn3": "branch2.norm_c",
    "downsample.0": "branch1_conv",
    "downsample.1": "branch1_norm",
}
"""The layer names of a ResNet block, mapped to those of a slow network's block."""


@dataclass(frozen=True)
class _TrunkInfo:
    """One trunk of a model, as a target for pretrained weights.

    Attributes:
        trunk: the architecture's name.
        prefix: the prefix of its keys in the model's state dict.
        input_name: the name of its input, such as ``rgb``.
        layout: how this architecture's published checkpoints name the stem and the classifier, and normalise images.
        is_slow: whether it is a slow 3D ResNet.
        classifier_keys: a pattern for the keys of its classifier, which keeps its random initialisation.
        keeps_stem: whether the pretrained first convolution is loaded.
    """

    trunk: str
    prefix: str
    input_name: str
    layout: CheckpointLayout
    is_slow: bool
    classifier_keys: str
    keeps_stem: bool = True


def _list_trunks(model: nn.Module) -> Iterator[_TrunkInfo]:
    """Yield the trunks of a model. Streams that a user has replaced are skipped."""
    if isinstance(model, CNNLSTM):
        layout = _RESNET_LAYOUT if model.config.trunk in TORCHVISION_IMAGE else model.cnn.body.published
        yield _TrunkInfo(
            trunk=model.config.trunk,
            prefix=f"cnn.{layout.key_prefix}",
            input_name=model.config.input,
            layout=layout,
            is_slow=False,
            classifier_keys="cnn.fc.*",
        )
        return
    if not isinstance(model, TwoStream | OneStream):
        return
    for name, stream in model.streams.items():
        if isinstance(stream, Stream):
            stream_prefix = f"streams.{name}."
            yield _TrunkInfo(
                trunk=model.config.get_trunk(name) if isinstance(model, TwoStream) else model.config.trunk,
                prefix=stream_prefix + stream.published.key_prefix,
                input_name=name,
                layout=stream.published,
                is_slow=isinstance(stream, SlowResNet),
                classifier_keys=f"{stream_prefix}{stream.head_name}.*",
                keeps_stem=not model.config.compat,
            )


def fit_stem_to_input(weight: Tensor, input_name: str) -> Tensor:
    """Adapt a first convolution [O,3,…] for RGB images to another input.

    RGB keeps its weights. Channels joined to RGB start at 0, so that the network's features are unchanged at first. For
    an input of n channels without RGB, each channel gets the mean over RGB times 3/n, which keeps the scale (for flow:
    3/2).
    """
    modalities = split_modalities(input_name)
    out_channels, _, *kernel_size = weight.shape
    if RGB_MODALITIES.isdisjoint(modalities):
        in_channels = count_channels(input_name)
        channel_weight = weight.mean(1, keepdim=True) * 3 / in_channels
        return channel_weight.expand(out_channels, in_channels, *kernel_size).contiguous()
    modality_weights = []
    for modality in modalities:
        if modality in RGB_MODALITIES:
            modality_weights.append(weight)
        else:
            modality_weights.append(weight.new_zeros(out_channels, MODALITIES[modality].num_channels, *kernel_size))
    return torch.cat(modality_weights, dim=1)


def import_slow(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load PyTorchVideo's ``SLOW_8x8_R50``, ``_R101`` or ``_R152`` weights into every slow stream.

    The classifier stays as initialised. The stem is fitted to each input (see `fit_stem_to_input`); with ``compat`` it
    stays as initialised, as in the original, which discards the published stem.

    Raises:
        CheckpointError: the model has no slow stream, or keys are missing, unexpected or of another shape; the model is
            unchanged.
    """
    targets = [target for target in _list_trunks(model) if target.is_slow]
    if not targets:
        raise CheckpointError("The model has no slow network. Set model.trunk=slow_r50, slow_r101 or slow_r152.")
    hint = 'model.trunk must name the depth of the file, with model.width=64 "model.blocks=[]" model.scratch=false.'
    return _load_trunks(state, model, targets, source="PyTorchVideo SLOW", hint=hint, file_layout=targets[0].layout)


def import_torchvision(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load torchvision's weights of ``r3d_18``, ``r2plus1d_18``, ``mvit_v2_s``, ``swin3d_t`` or a ResNet.

    They go into every stream whose trunk names its first convolution as the file does; classifiers stay as initialised,
    and stems are fitted to each input (see `fit_stem_to_input`).

    Raises:
        CheckpointError: no stream is of that kind, or keys are missing, unexpected or of another shape; the model is
            unchanged.
    """
    targets = [target for target in _list_trunks(model) if not target.is_slow and target.layout.stem in state]
    if not targets:
        raise CheckpointError("No network of the model fits this torchvision file. Set model.trunk.")
    hint = "model.trunk must name the network of the file."
    return _load_trunks(state, model, targets, source="torchvision", hint=hint, file_layout=targets[0].layout)


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a 2D backbone into every stream that it fits. The checkpoint may hold it under any key prefix.

    A 2D network loads the weights unchanged. A slow network is a ResNet-50, -101 or -152 with some convolutions over
    time, and loads them inflated: the middle frame of each kernel gets the weights and the others 0, so that it
    starts with the ResNet's features of every frame. Stems are fitted to each input (see `fit_stem_to_input`).

    Raises:
        CheckpointError: the file fits no stream, or holds several such networks; the model is unchanged.
    """
    if any(key.startswith(UPSTREAM_PREFIXES) for key in state):
        raise CheckpointError(
            "This is a checkpoint of the original two-stream network. Add --source upstream, or take one of its image "
            "networks with --source timm:model_rgb (in Python: source=…)"
        )
    hint = (
        "Set model.trunk=resnet18 for a ResNet-18; resnet50, or slow_r50 with model.width=64, for a ResNet-50; and "
        "timm's name for any other network."
    )
    candidates = [target for target in _list_trunks(model) if target.is_slow or is_image_trunk(target.trunk)]
    if not candidates:
        raise CheckpointError(f"No network of the model fits this file. {hint}")

    # For each architecture: the part of the file that resembles it most, and how many keys or shapes still differ.
    matches = {target.trunk: match_backbone(state, _build_2d_equivalent(target, model)) for target in candidates}
    closest = min(candidates, key=lambda target: matches[target.trunk].num_mismatches)
    # The closest trunk is kept even if it does not fit, so that loading reports what differs.
    targets = [target for target in candidates if target is closest or matches[target.trunk].num_mismatches == 0]

    backbone = matches[closest.trunk]
    is_resnet = closest.is_slow or closest.trunk in TORCHVISION_IMAGE
    file_layout = _RESNET_LAYOUT if is_resnet else closest.layout
    report = _load_trunks(backbone.tensors, model, targets, source="timm", hint=hint, file_layout=file_layout)
    return replace(report, dropped=(*backbone.dropped.items(), *report.dropped))


def _build_2d_equivalent(target: _TrunkInfo, model: nn.Module) -> nn.Module:
    """Build, on the meta device, the 2D RGB network whose weights a trunk can load."""
    with torch.device("meta"):
        if target.is_slow:
            layers = cast(TrunkConfig, model.config).blocks or SLOW_BLOCKS[target.trunk]
            return cast(nn.Module, create_backbone("resnet50", num_classes=0, layers=layers))
        net: nn.Module = create_backbone(target.trunk, num_classes=0)
    if target.trunk not in TORCHVISION_IMAGE:
        prune_backbone(net)
    return net


def _load_trunks(
    state: Mapping[str, Tensor],
    model: nn.Module,
    targets: Sequence[_TrunkInfo],
    source: str,
    hint: str,
    file_layout: CheckpointLayout,
) -> ImportReport:
    """Load one pretrained state dict into several trunks. The rest of the model keeps its initial weights.

    Args:
        state: the file's tensors.
        model: receives them.
        targets: the trunks of the model to load.
        source: the name of the file's format, for the report.
        hint: the advice to give if the keys do not match.
        file_layout: how the file names its stem and classifier, and how its images were normalised.
    """
    keeps_stem = targets[0].keeps_stem  # the same for all trunks of a model
    model_state = model.state_dict()
    trunk_prefixes = tuple(target.prefix for target in targets)
    unloaded_keys = [key for key in model_state if not key.startswith(trunk_prefixes)]
    unloaded_keys += [BATCH_COUNTER_KEYS, *(target.classifier_keys for target in targets)]

    converted_state: dict[str, Tensor] = {}
    dropped: list[tuple[str, str]] = []
    for key, value in state.items():
        if key.startswith(f"{file_layout.classifier}."):
            dropped.append((key, "the classifier of the published network"))
        elif key == file_layout.stem and not keeps_stem:
            dropped.append((key, "the original discards the published stem, and so does model.compat=true"))
            unloaded_keys += [target.prefix + target.layout.stem for target in targets]
        else:
            for target in targets:
                model_key, weight = _convert_pretrained_entry(key, value, target, file_layout, model_state)
                converted_state[model_key] = weight

    report = load_strictly(model, converted_state, source=source, dead={}, fresh=unloaded_keys, hint=hint)
    if keeps_stem:
        record_normalisation(model, file_layout.mean, file_layout.std)
    return replace(report, dropped=(*dropped, *report.dropped))


def _convert_pretrained_entry(
    key: str, value: Tensor, target: _TrunkInfo, file_layout: CheckpointLayout, model_state: Mapping[str, Tensor]
) -> tuple[str, Tensor]:
    """Convert one entry of a pretrained state dict to its key in the model, and its value for one trunk."""
    if key == file_layout.stem:
        value = fit_stem_to_input(value, target.input_name)
    is_2d_file_for_3d_trunk = target.is_slow and file_layout is _RESNET_LAYOUT
    if not is_2d_file_for_3d_trunk:
        return target.prefix + key, value
    model_key = target.prefix + _rename_resnet_key(key)
    is_conv_weight = value.ndim == 4
    if is_conv_weight and model_key in model_state:
        value = _inflate_kernel(value, num_frames=model_state[model_key].shape[2])
    return model_key, value


def _rename_resnet_key(key: str) -> str:
    """Return a 2D ResNet's key as a slow network names it.

    ``layer1.0.conv1.weight`` becomes ``blocks.1.res_blocks.0.branch2.conv_a.weight``.
    """
    module, _, parameter = key.rpartition(".")
    block_match = re.fullmatch(r"layer(\d)\.(\d+)\.(.+)", module)
    if block_match is None:
        return f"{_SLOW_STEM_NAMES.get(module, module)}.{parameter}"
    stage, block, layer = block_match.groups()
    return f"blocks.{stage}.res_blocks.{block}.{_SLOW_BLOCK_NAMES.get(layer, layer)}.{parameter}"


def _inflate_kernel(weight: Tensor, num_frames: int) -> Tensor:
    """Turn a 2D kernel [O,I,h,w] into a 3D one [O,I,num_frames,h,w] that is zero except in its middle frame."""
    frames_per_side = num_frames // 2
    return F.pad(weight[:, :, None], (0, 0, 0, 0, frames_per_side, frames_per_side))
