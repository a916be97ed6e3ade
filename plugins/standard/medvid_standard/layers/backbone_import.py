"""Import a timm backbone from any checkpoint, by matching keys and shapes under every plausible key prefix."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.runs.weights import list_prefixes, record_normalisation
from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_standard.layers.backbone import create_backbone
from medvid_standard.layers.dinov2 import dinov2_for_timm

type State = dict[str, Tensor]
type Translation = Callable[[State], State]
"""A function that renames the keys of a state dict from some other convention to timm's."""

BATCH_COUNTER_KEY = "num_batches_tracked"
"""BatchNorm's count of batches: old files lack it, and nothing here reads it."""

_WRAPPERS = ("module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""What PyTorch's own wrappers insert into keys, at any depth."""


@dataclass(frozen=True)
class BackboneMatch:
    """The tensors under one key prefix of a checkpoint, matched to a network.

    Attributes:
        prefix: what its keys begin with in the file.
        tensors: its tensors, under the network's names. Any that the network lacks belong to another architecture.
        dropped: the other keys of the file, with the reason.
        faults: the number of entries that are missing, unexpected or of another shape.
    """

    prefix: str
    tensors: State
    dropped: dict[str, str]
    faults: int


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load the model's network of timm from a checkpoint that holds it; everything else stays as initialised.

    Raises:
        CheckpointError: the model has no such network, or the file holds none or several; the model is unchanged.
    """
    hint = "Set model.encoder to timm's name for the network in the file, e.g. model.encoder=resnet18."
    networks = ((name, module) for name, module in model.named_modules() if hasattr(module, "pretrained_cfg"))
    name, net = next(networks, ("", None))
    if net is None:
        raise CheckpointError(f"This model has no timm encoder to load. {hint}")
    match = match_backbone(state, net)
    encoder_prefix = f"{name}."
    report = load_strictly(
        model,
        {encoder_prefix + key: tensor for key, tensor in match.tensors.items()},
        source="timm",
        dead={},
        fresh=[*(key for key in model.state_dict() if not key.startswith(encoder_prefix)), f"*.{BATCH_COUNTER_KEY}"],
        hint=f"The model's encoder is {_get_config(net)['architecture']}. {hint}",
    )
    adopt_normalisation(model, net)
    return replace(report, dropped=tuple(match.dropped.items()))


def adopt_normalisation(model: nn.Module, net: nn.Module) -> None:
    """Set a model's input normalisation to its backbone's default, unless catalogued weights have set their own."""
    weights_info = getattr(getattr(model, "medvid", None), "weights", {})
    if not weights_info.get("terms"):
        config = _get_config(net)
        record_normalisation(model, tuple(config["mean"]), tuple(config["std"]))


def match_backbone(
    state: Mapping[str, Tensor], net: nn.Module, source: str = "timm", translations: Sequence[Translation] = ()
) -> BackboneMatch:
    """Return the part of a checkpoint that holds this network or, if none does, the part that comes closest.

    Every prefix that enough keys share is tried. Under it, the keys may be the network's own, those of its authors or
    of transformers, or the indices of an ``nn.Sequential`` of its layers. A first convolution is adapted from or to one
    channel.

    Args:
        state: from `medvid_core.weights.read_state`.
        net: a network of timm.
        source: the name of the calling importer, for the advice in an error.
        translations: functions that rename the keys, to be tried in place of those for timm.

    Raises:
        CheckpointError: several parts fit, and their values differ.
    """
    translations = translations or (dict, _translate_published(net), _translate_sequential(net))
    prefixes = list_prefixes(state, min_keys=len(net.state_dict()) // 3)
    matches = [min(_try_translations(state, prefix, net, translations), key=_count_faults) for prefix in prefixes]
    distinct: list[BackboneMatch] = []
    for match in reversed(matches):  # the innermost prefix names a network best
        if not match.faults and not any(_are_equal(match.tensors, other.tensors) for other in distinct):
            distinct.append(match)
    if len(distinct) > 1:
        names = sorted(match.prefix.removesuffix(".") for match in distinct if match.prefix)
        has_top_level_match = len(names) < len(distinct)
        listed = " and ".join(["at its top level", *names] if has_top_level_match else names)
        options = " or ".join(f"--source {source}:{name}" for name in names)
        raise CheckpointError(f"The file holds {len(distinct)} encoders that fit: {listed}. Choose one with {options}")
    return distinct[0] if distinct else min(matches, key=_count_faults)


def _count_faults(match: BackboneMatch) -> int:
    return match.faults


def _are_equal(first: State, second: State) -> bool:
    return all(torch.equal(first[key], second[key]) for key in first if not key.endswith(BATCH_COUNTER_KEY))


def _get_config(net: nn.Module) -> dict[str, Any]:
    return dict(getattr(net, "pretrained_cfg", {}))


def _remove_wrappers(key: str) -> str:
    return ".".join(component for component in key.split(".") if component not in _WRAPPERS)


def _as_sequence(names: str | Sequence[str]) -> Sequence[str]:
    """Return an entry of timm's config, which may be one name or several, as a sequence."""
    return [names] if isinstance(names, str) else names


def _try_translations(
    state: Mapping[str, Tensor], prefix: str, net: nn.Module, translations: Sequence[Translation]
) -> Iterator[BackboneMatch]:
    """Yield how the keys under a prefix fit with each translation, up to the first that fits."""
    inside = {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
    unwrapped = {_remove_wrappers(key): tensor for key, tensor in inside.items()}
    if len(unwrapped) == len(inside):  # an averaged model keeps its copy under "module"
        inside = unwrapped
    outside = {key: "not part of the encoder" for key in state if not key.startswith(prefix)}
    for translate in translations:
        try:
            match = _assign_tensors(translate(dict(inside)), net, prefix)
        except LookupError, RuntimeError, ValueError, AttributeError, TypeError, AssertionError:
            continue  # a translation fails in many ways on keys for which it is not made
        yield replace(match, dropped=outside | match.dropped)
        if not match.faults:
            return
    yield BackboneMatch(prefix, {}, outside, faults=sys.maxsize)


def _flatten(key: str) -> str:
    """Return a key without the difference that timm's ``features_only`` makes: ``stages_0`` for ``stages.0``."""
    return key.replace("_", ".")


def _assign_tensors(tensors: State, net: nn.Module, prefix: str) -> BackboneMatch:
    """Match each tensor to a key of the network, or record why it is dropped."""
    net_state = net.state_dict()
    names = {_flatten(key): key for key in net_state}
    pruned = {_flatten(key) for key in getattr(net, "pruned_keys", ())}
    classifiers = _get_config(net).get("classifier") or ()
    heads = {name.partition(".")[0] for name in _as_sequence(classifiers)}
    stems = list_stems(net)
    assigned: State = {}
    dropped = {}
    for key, tensor in tensors.items():
        module = key.partition(".")[0]
        name = key if key in net_state else names.get(_flatten(key))
        if name:
            assigned[name] = _adapt_channels(tensor, net_state[name]) if name in stems else tensor
        elif _flatten(key) in pruned:
            dropped[prefix + key] = "beyond the encoder's last level"
        elif module in heads:
            dropped[prefix + key] = "timm's classifier"
        elif hasattr(net, module):  # further layers within the network, as those of a deeper one
            assigned[key] = tensor
        else:
            dropped[prefix + key] = "not part of the encoder"
    missing = [key for key in net_state if key not in assigned and not key.endswith(BATCH_COUNTER_KEY)]
    mismatched = [
        key for key, tensor in assigned.items() if key not in net_state or net_state[key].shape != tensor.shape
    ]
    return BackboneMatch(prefix, assigned, dropped, faults=len(missing) + len(mismatched))


def list_stems(net: nn.Module) -> list[str]:
    """Return the keys of the convolutions that read the frames."""
    layers = _get_config(net).get("first_conv") or ()
    stems = {f"{layer}.weight" for layer in _as_sequence(layers)}
    return [key for key, _ in net.named_parameters() if key in stems]


def _adapt_channels(weight: Tensor, target: Tensor) -> Tensor:
    """Adapt a convolution [O,I,h,w] from or to one channel, so that it gives the same for a grey image."""
    if weight.ndim != 4 or target.ndim != 4:
        return weight
    channels = target.shape[1]
    if weight.shape[1] == 1:
        return weight.float().repeat(1, channels, 1, 1) / channels
    return weight.float().sum(1, keepdim=True) if channels == 1 else weight


def _translate_published(net: Any) -> Translation:
    """Return the function that renames the keys of a network's authors, and resamples the positions of a ViT."""
    architecture = _get_config(net).get("architecture", "")

    def translate(state: State) -> State:
        sizes = {tensor.numel() for tensor in state.values()}
        if "dinov2" in architecture and "reg_token" not in state:
            state = dinov2_for_timm(state, net.patch_embed.grid_size)
            state.pop("mask_token", None)
        unpruned_net = net
        if getattr(net, "pruned_keys", ()):  # timm looks up the shapes of all layers
            with torch.device("meta"):
                unpruned_net = create_backbone(architecture)
        converted: dict[str, Tensor] = sys.modules[type(unpruned_net).__module__].checkpoint_filter_fn(
            state, unpruned_net
        )
        if any(converted[key].numel() not in sizes for key in list_stems(unpruned_net)):
            raise ValueError("timm has resampled the patches of another network")
        return converted

    return translate


def _translate_sequential(net: nn.Module) -> Translation:
    """Return the function that renames the keys of ``nn.Sequential(*net.children())``."""
    layers = {str(index): name for index, (name, _) in enumerate(net.named_children())}

    def translate(state: State) -> State:
        paths = (key.partition(".") for key in state)
        return {layers.get(first, first) + dot + rest: state[first + dot + rest] for first, dot, rest in paths}

    return translate
