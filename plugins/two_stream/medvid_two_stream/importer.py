"""Published weights: Kinetics and ImageNet for the trunks, and checkpoints of the original."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.runs.weights import normalised_as
from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_standard.layers import create_backbone, match_backbone, prune_backbone
from medvid_two_stream.config import (
    CUES,
    SLOW_BLOCKS,
    TORCHVISION_IMAGE,
    TrunkConfig,
    channels_of,
    cues_of,
    sees_single_frames,
)
from medvid_two_stream.network.attention import OneStream
from medvid_two_stream.network.recurrent import CNNLSTM
from medvid_two_stream.network.slow import SlowResNet
from medvid_two_stream.network.stream import Published, Stream
from medvid_two_stream.network.trunks import IMAGENET
from medvid_two_stream.network.two_stream import TwoStream

COUNTERS = "*.num_batches_tracked"
"""Number of batches seen by a normalisation: old files lack it, and nothing here reads it."""

_RESNET = Published("conv1.weight", "fc", "", *IMAGENET)
_UPSTREAM_STREAMS = ("model_rgb.", "model_flow.")
_SLOW_STEM = {"conv1": "blocks.0.conv", "bn1": "blocks.0.norm"}
_SLOW_BLOCK = {
    **{f"conv{number}": f"branch2.conv_{letter}" for number, letter in enumerate("abc", 1)},
    **{f"bn{number}": f"branch2.norm_{letter}" for number, letter in enumerate("abc", 1)},
    "downsample.0": "branch1_conv",
    "downsample.1": "branch1_norm",
}
"""What a slow network calls the layers of a ResNet's block."""


@dataclass(frozen=True)
class _Part:
    """A trunk of a model: its name, its path, its input, and the names in published files."""

    trunk: str
    prefix: str
    input: str
    published: Published
    slow: bool
    fresh: str
    keeps_stem: bool = True


def _parts(model: nn.Module) -> Iterator[_Part]:
    if isinstance(model, CNNLSTM):
        published = _RESNET if model.config.trunk in TORCHVISION_IMAGE else model.cnn.body.published
        yield _Part(model.config.trunk, f"cnn.{published.inside}", model.config.input, published, False, "cnn.fc.*")
        return
    if not isinstance(model, TwoStream | OneStream):
        return
    for name, stream in model.streams.items():
        if isinstance(stream, Stream):
            inside = f"streams.{name}."
            yield _Part(
                trunk=model.config.trunk_of(name) if isinstance(model, TwoStream) else model.config.trunk,
                prefix=inside + stream.published.inside,
                input=name,
                published=stream.published,
                slow=isinstance(stream, SlowResNet),
                fresh=f"{inside}{stream.head_name}.*",
                keeps_stem=not model.config.compat,
            )


def fitted_stem(weight: Tensor, name: str) -> Tensor:
    """Adapt a first convolution [O,3,…] for RGB images to another input.

    RGB keeps its weights. Channels joined to RGB start at 0, so that the network's features are unchanged at first. For
    an input of n channels without RGB, each channel gets the mean over RGB times 3/n, which keeps the scale (for flow:
    3/2).
    """
    cues = cues_of(name)
    if not {"rgb", "masked-rgb"} & set(cues):
        channels = channels_of(name)
        shape = (weight.shape[0], channels, *weight.shape[2:])
        return (weight.mean(1, keepdim=True) * 3 / channels).expand(shape).contiguous()
    pieces = [
        weight if CUES[cue][1] == 3 else weight.new_zeros(weight.shape[0], CUES[cue][1], *weight.shape[2:])
        for cue in cues
    ]
    return torch.cat(pieces, 1)


def import_slow(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load PyTorchVideo's ``SLOW_8x8_R50``, ``_R101`` or ``_R152`` weights into every slow stream.

    The classifier stays as initialised. The stem is fitted to each input (see `fitted_stem`); with ``compat`` it stays
    as initialised, as in the original, which discards the published stem.

    Raises:
        CheckpointError: the model has no slow stream, or keys are missing, unexpected or of another shape; the model is
            unchanged.
    """
    parts = [part for part in _parts(model) if part.slow]
    if not parts:
        raise CheckpointError("The model has no slow network. Set model.trunk=slow_r50, slow_r101 or slow_r152.")
    hint = 'model.trunk must name the depth of the file, with model.width=64 "model.blocks=[]" model.scratch=false.'
    return _load_trunks(state, model, parts, "PyTorchVideo SLOW", hint)


def import_torchvision(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load torchvision's weights of ``r3d_18``, ``r2plus1d_18``, ``mvit_v2_s``, ``swin3d_t`` or a ResNet.

    They go into every stream whose trunk names its first convolution as the file does; classifiers stay as initialised,
    and stems are fitted to each input (see `fitted_stem`).

    Raises:
        CheckpointError: no stream is of that kind, or keys are missing, unexpected or of another shape; the model is
            unchanged.
    """
    parts = [part for part in _parts(model) if not part.slow and part.published.stem in state]
    if not parts:
        raise CheckpointError("No network of the model fits this torchvision file. Set model.trunk.")
    return _load_trunks(state, model, parts, "torchvision", "model.trunk must name the network of the file.")


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load an image network into every stream that it fits, from a checkpoint that holds it anywhere.

    A network of single frames takes it as it is. A slow network is a ResNet-50, -101 or -152 with some convolutions
    over time, and takes it inflated: the middle frame of each kernel gets the weights and the others 0, so that it
    starts with the ResNet's features of every frame. Stems are fitted to each input (see `fitted_stem`).

    Raises:
        CheckpointError: the file fits no stream, or holds several such networks; the model is unchanged.
    """
    if any(key.startswith(_UPSTREAM_STREAMS) for key in state):
        raise CheckpointError(
            "This is a checkpoint of the original two-stream network. Add --source upstream, or take one of its image "
            "networks with --source timm:model_rgb"
        )
    hint = (
        "Set model.trunk=resnet18 for a ResNet-18; resnet50, or slow_r50 with model.width=64, for a ResNet-50; and "
        "timm's name for any other network."
    )
    parts = [part for part in _parts(model) if part.slow or sees_single_frames(part.trunk)]
    if not parts:
        raise CheckpointError(f"No network of the model fits this file. {hint}")
    matches = {part.trunk: match_backbone(state, _build_reference(part, model)) for part in parts}
    closest = min(parts, key=lambda part: matches[part.trunk].faults)
    match = matches[closest.trunk]
    parts = [part for part in parts if part is closest or not matches[part.trunk].faults]
    is_resnet = closest.slow or closest.trunk in TORCHVISION_IMAGE
    report = _load_trunks(match.tensors, model, parts, "timm", hint, _RESNET if is_resnet else closest.published)
    return replace(report, dropped=(*match.dropped.items(), *report.dropped))


def _build_reference(part: _Part, model: nn.Module) -> nn.Module:
    """Return, without memory, the network of RGB images whose weights a trunk takes."""
    with torch.device("meta"):
        if part.slow:
            layers = cast(TrunkConfig, model.config).blocks or SLOW_BLOCKS[part.trunk]
            return cast(nn.Module, create_backbone("resnet50", num_classes=0, layers=layers))
        net: nn.Module = create_backbone(part.trunk, num_classes=0)
    if part.trunk not in TORCHVISION_IMAGE:
        prune_backbone(net)
    return net


def _inflated(key: str, value: Tensor, own: Mapping[str, Tensor], prefix: str) -> tuple[str, Tensor]:
    """Return the name and value, in the slow network under ``prefix``, of an entry of a ResNet."""
    module, _, entry = key.rpartition(".")
    if block := re.fullmatch(r"layer(\d)\.(\d+)\.(.+)", module):
        module = f"blocks.{block[1]}.res_blocks.{block[2]}.{_SLOW_BLOCK.get(block[3], block[3])}"
    key = f"{_SLOW_STEM.get(module, module)}.{entry}"
    if value.ndim != 4 or prefix + key not in own:
        return key, value
    around = own[prefix + key].shape[2] // 2
    return key, F.pad(value[:, :, None], (0, 0, 0, 0, around, around))


def _load_trunks(
    state: Mapping[str, Tensor],
    model: nn.Module,
    parts: Sequence[_Part],
    source: str,
    hint: str,
    published: Published | None = None,
) -> ImportReport:
    """Load a file into several trunks; ``published`` describes the file if it is not of the trunks' own kind."""
    published, own = published or parts[0].published, model.state_dict()
    found: dict[str, Tensor] = {}
    dropped: list[tuple[str, str]] = []
    fresh = [name for name in own if not any(name.startswith(part.prefix) for part in parts)]
    fresh += [COUNTERS, *(part.fresh for part in parts)]
    for key, value in state.items():
        if key.startswith(f"{published.classifier}."):
            dropped.append((key, "the classifier of the published network"))
        elif key == published.stem and not parts[0].keeps_stem:
            dropped.append((key, "the original discards the published stem, and so does model.compat=true"))
            fresh += [part.prefix + part.published.stem for part in parts]
        else:
            for part in parts:
                name, fitted = key, fitted_stem(value, part.input) if key == published.stem else value
                if part.slow and published is _RESNET:
                    name, fitted = _inflated(key, fitted, own, part.prefix)
                found[part.prefix + name] = fitted
    report = load_strictly(model, found, source=source, dead={}, fresh=fresh, hint=hint)
    if parts[0].keeps_stem:
        normalised_as(model, published.mean, published.std)
    return replace(report, dropped=(*dropped, *report.dropped))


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
    pictures = [name for name in model.streams if name != "flow"]
    if len(pictures) > 1:
        raise CheckpointError(f"The original has one stream beside flow, and the model has {', '.join(pictures)}.")
    places = {"model_rgb.": pictures, "model_flow.": [name for name in model.streams if name == "flow"]}
    dead = {"optical_flow_model.*": "RAFT, which preprocessing runs, not the network"}
    dead |= {f"{theirs}*": "the model has no such stream" for theirs, ours in places.items() if not ours}
    found: dict[str, Tensor] = {}
    for key, value in state.items():
        theirs = next((prefix for prefix in places if key.startswith(prefix) and places[prefix]), None)
        if theirs is None:
            found[key] = value
            continue
        input_name = places[theirs][0]
        name, fitted = _original(key.removeprefix(theirs), value, model.stream(input_name))
        found[f"streams.{input_name}.{name}"] = fitted
    hint = (
        "model.trunk and model.flow_trunk must be those of the checkpoint: slow_r50 for 3D, resnet50 for 2D; "
        "model.scratch=true where it was trained from nothing."
    )
    return load_strictly(model, found, source="Two_Stream_PyTorch", dead=dead, fresh=[COUNTERS, "weights"], hint=hint)


def _original(key: str, value: Tensor, stream: Stream) -> tuple[str, Tensor]:
    """Return our name, within a stream, for a name of the original, and the converted value."""
    classifier = f"{stream.published.classifier}."
    if not key.startswith(classifier):
        return stream.published.inside + key, value
    if not stream.classifier.one_logit:
        value = torch.cat([torch.zeros_like(value), value])
    return f"{stream.head_name}.proj.{key.removeprefix(classifier)}", value
