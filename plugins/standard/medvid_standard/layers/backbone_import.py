"""Find a backbone in a checkpoint by its keys and shapes, whatever wraps or accompanies it."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.runs.weights import list_prefixes, normalised_as
from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_standard.layers.backbone import create_backbone
from medvid_standard.layers.dinov2 import dinov2_for_timm

type State = dict[str, Tensor]
type Translation = Callable[[State], State]

COUNTER = "num_batches_tracked"
"""Number of batches seen by a normalisation: old files lack it, and nothing here reads it."""

_WRAPPERS = ("module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""What PyTorch's own wrappers insert into keys, at any depth."""


@dataclass(frozen=True)
class Match:
    """The part of a checkpoint that fits a network best.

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
    inside = f"{name}."
    report = load_strictly(
        model,
        {inside + key: tensor for key, tensor in match.tensors.items()},
        source="timm",
        dead={},
        fresh=[*(key for key in model.state_dict() if not key.startswith(inside)), f"*.{COUNTER}"],
        hint=f"The model's encoder is {_get_config(net)['architecture']}. {hint}",
    )
    adopt_normalisation(model, net)
    return replace(report, dropped=tuple(match.dropped.items()))


def adopt_normalisation(model: nn.Module, net: nn.Module) -> None:
    """Give a model the usual normalisation of its backbone, unless its weights are known and have brought their own."""
    described = getattr(getattr(model, "medvid", None), "weights", {})
    if not described.get("terms"):
        config = _get_config(net)
        normalised_as(model, tuple(config["mean"]), tuple(config["std"]))


def match_backbone(
    state: Mapping[str, Tensor], net: nn.Module, source: str = "timm", translations: Sequence[Translation] = ()
) -> Match:
    """Return the part of a checkpoint that holds this network or, if none does, the part that comes closest.

    Every prefix that enough keys share is tried. Under it, the keys may be the network's own, those of its authors or
    of transformers, or the numbers of an ``nn.Sequential`` of its layers. A first convolution is adapted from or to one
    channel.

    Args:
        state: from `medvid_core.weights.read_state`.
        net: a network of timm.
        source: the name of the calling importer, for the advice in an error.
        translations: functions that rename the keys, to be tried in place of those for timm.

    Raises:
        CheckpointError: several parts fit, and their values differ.
    """
    translations = translations or (dict, _translate_published(net), _translate_numbers(net))
    prefixes = list_prefixes(state, least_keys=len(net.state_dict()) // 3)
    matches = [min(_try_translations(state, prefix, net, translations), key=_count_faults) for prefix in prefixes]
    distinct: list[Match] = []
    for match in reversed(matches):  # the innermost prefix names a network best
        if not match.faults and not any(_are_equal(match.tensors, other.tensors) for other in distinct):
            distinct.append(match)
    if len(distinct) > 1:
        names = sorted(match.prefix.removesuffix(".") for match in distinct if match.prefix)
        listed = " and ".join(names if len(names) == len(distinct) else ["at its top level", *names])
        options = " or ".join(f"--source {source}:{name}" for name in names)
        raise CheckpointError(f"The file holds {len(distinct)} encoders that fit: {listed}. Choose one with {options}")
    return distinct[0] if distinct else min(matches, key=_count_faults)


def _count_faults(match: Match) -> int:
    return match.faults


def _are_equal(one: State, other: State) -> bool:
    return all(torch.equal(one[key], other[key]) for key in one if not key.endswith(COUNTER))


def _get_config(net: nn.Module) -> dict[str, Any]:
    return dict(getattr(net, "pretrained_cfg", {}))


def _try_translations(
    state: Mapping[str, Tensor], prefix: str, net: nn.Module, translations: Sequence[Translation]
) -> Iterator[Match]:
    """Yield how the keys under a prefix fit with each translation, up to the first that fits."""
    inside = {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
    unwrapped = {".".join(part for part in key.split(".") if part not in _WRAPPERS): inside[key] for key in inside}
    if len(unwrapped) == len(inside):  # an averaged model keeps its copy under "module"
        inside = unwrapped
    outside = {key: "not part of the encoder" for key in state if not key.startswith(prefix)}
    for translate in translations:
        try:
            match = _assign(translate(dict(inside)), net, prefix)
        except LookupError, RuntimeError, ValueError, AttributeError, TypeError, AssertionError:
            continue  # a translation fails in many ways on keys for which it is not made
        yield replace(match, dropped=outside | match.dropped)
        if not match.faults:
            return
    yield Match(prefix, {}, outside, faults=sys.maxsize)


def _flatten(key: str) -> str:
    """Return a key without the difference that timm's ``features_only`` makes: ``stages_0`` for ``stages.0``."""
    return key.replace("_", ".")


def _assign(tensors: State, net: nn.Module, prefix: str) -> Match:
    """Give each tensor its entry of the network, or a reason why it needs none."""
    own = net.state_dict()
    names = {_flatten(key): key for key in own}
    pruned = {_flatten(key) for key in getattr(net, "pruned_keys", ())}
    classifiers = _get_config(net).get("classifier") or ()
    heads = {name.partition(".")[0] for name in ([classifiers] if isinstance(classifiers, str) else classifiers)}
    stems = list_stems(net)
    assigned: State = {}
    dropped = {}
    for key, tensor in tensors.items():
        module = key.partition(".")[0]
        if name := key if key in own else names.get(_flatten(key)):
            assigned[name] = _adapt_channels(tensor, own[name]) if name in stems else tensor
        elif _flatten(key) in pruned:
            dropped[prefix + key] = "beyond the encoder's last level"
        elif module in heads:
            dropped[prefix + key] = "timm's classifier"
        elif hasattr(net, module):  # further layers within the network, as those of a deeper one
            assigned[key] = tensor
        else:
            dropped[prefix + key] = "not part of the encoder"
    missing = [key for key in own if key not in assigned and not key.endswith(COUNTER)]
    misfits = [key for key, tensor in assigned.items() if key not in own or own[key].shape != tensor.shape]
    return Match(prefix, assigned, dropped, faults=len(missing) + len(misfits))


def list_stems(net: nn.Module) -> list[str]:
    """Return the keys of the convolutions that read the frames."""
    layers = _get_config(net).get("first_conv") or ()
    stems = {f"{layer}.weight" for layer in ([layers] if isinstance(layers, str) else layers)}
    return [key for key, _ in net.named_parameters() if key in stems]


def _adapt_channels(weight: Tensor, wanted: Tensor) -> Tensor:
    """Adapt a convolution [O,I,h,w] from or to one channel, so that it gives the same for a grey image."""
    if weight.ndim != 4 or wanted.ndim != 4:
        return weight
    channels = wanted.shape[1]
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
        whole = net
        if getattr(net, "pruned_keys", ()):  # timm looks up the shapes of all layers
            with torch.device("meta"):
                whole = create_backbone(architecture)
        converted: dict[str, Tensor] = sys.modules[type(whole).__module__].checkpoint_filter_fn(state, whole)
        if any(converted[key].numel() not in sizes for key in list_stems(whole)):
            raise ValueError("timm has resampled the patches of another network")
        return converted

    return translate


def _translate_numbers(net: nn.Module) -> Translation:
    """Return the function that renames the keys of ``nn.Sequential(*net.children())``."""
    layers = {str(number): name for number, (name, _) in enumerate(net.named_children())}

    def translate(state: State) -> State:
        paths = (key.partition(".") for key in state)
        return {layers.get(first, first) + dot + rest: state[first + dot + rest] for first, dot, rest in paths}

    return translate
