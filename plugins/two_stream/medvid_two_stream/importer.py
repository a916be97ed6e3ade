"""Checkpoint import: Kinetics and ImageNet weights for the trunks, and checkpoints of the original implementation.

A model has one or more streams, each a backbone (trunk) with a classifier. A trunk's first convolution is its stem.
"Slow" trunks are the 3D ResNets of SlowFast's slow pathway. Keys are renamed like this:

| importer | key in the file | key in the model |
| --- | --- | --- |
| `import_slow` | ``blocks.0.conv.weight`` | ``streams.rgb.blocks.0.conv.weight`` |
| `import_torchvision` | ``conv1.weight`` | ``streams.rgb.body.conv1.weight`` |
| `import_timm`, into a slow trunk | ``conv1.weight`` | ``streams.rgb.blocks.0.conv.weight`` |
| `import_upstream` | ``model_flow.blocks.0.conv.weight`` | ``streams.flow.blocks.0.conv.weight`` |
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

_RESNET_LAYOUT = CheckpointLayout("conv1.weight", "fc", "", *IMAGENET_NORMALISATION)
_UPSTREAM_STREAMS = ("model_rgb.", "model_flow.")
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
        layout: the layout of this architecture's published checkpoints.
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
    return _load_trunks(state, model, targets, "PyTorchVideo SLOW", hint)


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
    return _load_trunks(state, model, targets, "torchvision", "model.trunk must name the network of the file.")


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a 2D backbone into every stream that it fits. The checkpoint may hold it under any key prefix.

    A 2D network loads the weights unchanged. A slow network is a ResNet-50, -101 or -152 with some convolutions over
    time, and loads them inflated: the middle frame of each kernel gets the weights and the others 0, so that it
    starts with the ResNet's features of every frame. Stems are fitted to each input (see `fit_stem_to_input`).

    Raises:
        CheckpointError: the file fits no stream, or holds several such networks; the model is unchanged.
    """
    if any(key.startswith(_UPSTREAM_STREAMS) for key in state):
        raise CheckpointError(
            "This is a checkpoint of the original two-stream network. Add --source upstream, or take one of its image "
            "networks with --source timm:model_rgb (in Python: source=…)"
        )
    hint = (
        "Set model.trunk=resnet18 for a ResNet-18; resnet50, or slow_r50 with model.width=64, for a ResNet-50; and "
        "timm's name for any other network."
    )
    targets = [target for target in _list_trunks(model) if target.is_slow or is_image_trunk(target.trunk)]
    if not targets:
        raise CheckpointError(f"No network of the model fits this file. {hint}")
    matches = {target.trunk: match_backbone(state, _build_reference(target, model)) for target in targets}
    closest = min(targets, key=lambda target: matches[target.trunk].num_mismatches)
    match = matches[closest.trunk]
    # The closest trunk is kept even if it does not fit, so that loading reports what differs.
    targets = [target for target in targets if target is closest or matches[target.trunk].num_mismatches == 0]
    is_resnet = closest.is_slow or closest.trunk in TORCHVISION_IMAGE
    file_layout = _RESNET_LAYOUT if is_resnet else closest.layout
    report = _load_trunks(match.tensors, model, targets, source="timm", hint=hint, file_layout=file_layout)
    return replace(report, dropped=(*match.dropped.items(), *report.dropped))


def _build_reference(target: _TrunkInfo, model: nn.Module) -> nn.Module:
    """Build, on the meta device, the 2D RGB network whose weights a trunk can load."""
    with torch.device("meta"):
        if target.is_slow:
            layers = cast(TrunkConfig, model.config).blocks or SLOW_BLOCKS[target.trunk]
            return cast(nn.Module, create_backbone("resnet50", num_classes=0, layers=layers))
        net: nn.Module = create_backbone(target.trunk, num_classes=0)
    if target.trunk not in TORCHVISION_IMAGE:
        prune_backbone(net)
    return net


def _inflate_entry(key: str, value: Tensor, model_state: Mapping[str, Tensor], prefix: str) -> tuple[str, Tensor]:
    """Convert one entry of a 2D ResNet's state dict to its key and value in the slow network under ``prefix``.

    ``layer1.0.conv1.weight`` [O,I,h,w] becomes ``blocks.1.res_blocks.0.branch2.conv_a.weight`` [O,I,t,h,w].
    """
    module, _, entry = key.rpartition(".")
    if block_match := re.fullmatch(r"layer(\d)\.(\d+)\.(.+)", module):
        stage, block, layer = block_match.groups()
        module = f"blocks.{stage}.res_blocks.{block}.{_SLOW_BLOCK_NAMES.get(layer, layer)}"
    key = f"{_SLOW_STEM_NAMES.get(module, module)}.{entry}"
    is_conv_weight = value.ndim == 4
    if not is_conv_weight or prefix + key not in model_state:
        return key, value
    temporal_padding = model_state[prefix + key].shape[2] // 2
    return key, F.pad(value[:, :, None], (0, 0, 0, 0, temporal_padding, temporal_padding))


def _load_trunks(
    state: Mapping[str, Tensor],
    model: nn.Module,
    targets: Sequence[_TrunkInfo],
    source: str,
    hint: str,
    file_layout: CheckpointLayout | None = None,
) -> ImportReport:
    """Load one pretrained state dict into several trunks. The rest of the model keeps its initial weights.

    Args:
        state: the file's tensors.
        model: receives them.
        targets: the trunks of the model to load.
        source: the name of the file's format, for the report.
        hint: the advice to give if the keys do not match.
        file_layout: how the file names its stem and classifier; None: as the trunks' own checkpoints do.
    """
    file_layout = file_layout or targets[0].layout
    keeps_stem = targets[0].keeps_stem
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
    needs_inflation = target.is_slow and file_layout is _RESNET_LAYOUT
    if needs_inflation:
        key, value = _inflate_entry(key, value, model_state, target.prefix)
    return target.prefix + key, value


def import_upstream(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load both streams from a checkpoint of the original; RAFT, which each of them also contains, is dropped.

    Its one logit z becomes that of the second class: with two logits, the pair (0, z). The model's classes must be in
    its order, ASD before non-ASD.

    Raises:
        CheckpointError: the model is not a ``two-stream`` with separate or summed logits and two classes, or keys are
            missing, unexpected or of another shape; the model is unchanged.
    """
    if not isinstance(model, TwoStream) or model.config.fusion == "concat" or len(model.output.classes) != 2:
        raise CheckpointError(
            "Checkpoints of the original are for the model two-stream with two classes and model.fusion=separate, sum "
            "or learnt."
        )
    input_by_prefix = _match_upstream_streams(model)
    unused_keys = {"optical_flow_model.*": "RAFT, which preprocessing runs, not the network"}
    for upstream_prefix in _UPSTREAM_STREAMS:
        if upstream_prefix not in input_by_prefix:
            unused_keys[f"{upstream_prefix}*"] = "the model has no such stream"
    converted_state: dict[str, Tensor] = {}
    for key, value in state.items():
        key_prefix = next((prefix for prefix in input_by_prefix if key.startswith(prefix)), None)
        if key_prefix is None:
            converted_state[key] = value
            continue
        input_name = input_by_prefix[key_prefix]
        name, weight = _convert_upstream_entry(key.removeprefix(key_prefix), value, model.stream(input_name))
        converted_state[f"streams.{input_name}.{name}"] = weight
    hint = (
        "model.trunk and model.flow_trunk must be those of the checkpoint: slow_r50 for 3D, resnet50 for 2D; "
        "model.scratch=true if it was trained from scratch."
    )
    return load_strictly(
        model,
        converted_state,
        source="Two_Stream_PyTorch",
        dead=unused_keys,
        fresh=[BATCH_COUNTER_KEYS, "weights"],
        hint=hint,
    )


def _match_upstream_streams(model: TwoStream) -> dict[str, str]:
    """Map the key prefix of each of the original's streams to the input name of the model's stream, if it has one."""
    appearance_inputs = [name for name in model.streams if name != "flow"]
    if len(appearance_inputs) > 1:
        raise CheckpointError(
            f"The original has one stream beside flow, and the model has {', '.join(appearance_inputs)}."
        )
    input_by_prefix = {}
    if appearance_inputs:
        input_by_prefix["model_rgb."] = appearance_inputs[0]
    if "flow" in model.streams:
        input_by_prefix["model_flow."] = "flow"
    return input_by_prefix


def _convert_upstream_entry(key: str, value: Tensor, stream: Stream) -> tuple[str, Tensor]:
    """Convert one entry of the original's state dict to its key within a stream, and its value."""
    classifier = f"{stream.published.classifier}."
    if not key.startswith(classifier):
        return stream.published.key_prefix + key, value
    if not stream.classifier.one_logit:
        value = torch.cat([torch.zeros_like(value), value])
    return f"{stream.head_name}.proj.{key.removeprefix(classifier)}", value
