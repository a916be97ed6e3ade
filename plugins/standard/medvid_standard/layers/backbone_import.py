"""Import a timm backbone from any checkpoint, by matching keys and shapes under every plausible key prefix.

For example, all of these keys load into ``layer1.0.conv1.weight`` of a ResNet::

    layer1.0.conv1.weight                   timm's own file
    module.backbone.layer1.0.conv1.weight   a larger model, saved from DistributedDataParallel
    encoder.4.0.conv1.weight                the network as nn.Sequential(*net.children())

`match_backbone` searches in three steps. It removes a *prefix* (``module.backbone.``), applies a *translation* of the
remaining keys (``4.`` to ``layer1.``), and counts the tensors that then do not fit. The match with the fewest wins.
``net`` is always the timm network, and ``model`` the whole model that contains it.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from medvid.runs.weights import list_prefixes, record_normalisation
from medvid_core.caller import spell_argument
from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_standard.layers.backbone_keys import (
    TRANSLATION_ERRORS,
    State,
    Translation,
    get_timm_config,
    list_config_layers,
    list_stems,
    list_translations,
)

BATCH_COUNTER_KEY = "num_batches_tracked"
"""BatchNorm's count of batches: old files lack it, and nothing here reads it."""

_WRAPPERS = ("module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""The components that PyTorch's wrappers insert into keys, at any depth."""


@dataclass(frozen=True)
class BackboneMatch:
    """The tensors under one key prefix of a checkpoint, matched to a network.

    Attributes:
        prefix: what its keys begin with in the file.
        tensors: its tensors, under the network's names. Any that the network lacks belong to another architecture.
        dropped: the other keys of the file, with the reason.
        num_mismatches: the number of entries that are missing, unexpected or of another shape.
    """

    prefix: str
    tensors: State
    dropped: dict[str, str]
    num_mismatches: int


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load the model's network of timm from a checkpoint that holds it; everything else stays as initialised.

    Raises:
        CheckpointError: the model has no such network, or the file holds none or several; the model is unchanged.
    """
    hint = "Set model.encoder to timm's name for the network in the file, e.g. model.encoder=resnet18."
    timm_networks = ((name, module) for name, module in model.named_modules() if hasattr(module, "pretrained_cfg"))
    name, net = next(timm_networks, ("", None))
    if net is None:
        raise CheckpointError(f"This model has no timm encoder to load. {hint}")
    match = match_backbone(state, net)
    encoder_prefix = f"{name}."
    non_encoder_keys = [key for key in model.state_dict() if not key.startswith(encoder_prefix)]
    report = load_strictly(
        model,
        {encoder_prefix + key: tensor for key, tensor in match.tensors.items()},
        source="timm",
        dead={},  # no key is dropped: the match has already done that
        fresh=[*non_encoder_keys, f"*.{BATCH_COUNTER_KEY}"],  # these may stay as initialised
        hint=f"The model's encoder is {get_timm_config(net)['architecture']}. {hint}",
    )
    adopt_normalisation(model, net)
    return replace(report, dropped=tuple(match.dropped.items()))


def adopt_normalisation(model: nn.Module, net: nn.Module) -> None:
    """Set a model's input normalisation to its backbone's default, unless catalogued weights have set their own."""
    weights_info = getattr(getattr(model, "medvid", None), "weights", {})
    is_from_catalogue = bool(weights_info.get("terms"))  # only catalogued weights have terms of use
    if not is_from_catalogue:
        config = get_timm_config(net)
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
    translations = translations or list_translations(net)
    prefixes = list_prefixes(state, min_keys=len(net.state_dict()) // 3)
    matches = [_match_prefix(state, prefix, net, translations) for prefix in prefixes]
    exact_matches = _list_distinct_exact_matches(matches)
    if len(exact_matches) > 1:
        raise CheckpointError(_describe_ambiguity(exact_matches, source))
    if exact_matches:
        return exact_matches[0]
    return min(matches, key=lambda match: match.num_mismatches)


def _match_prefix(
    state: Mapping[str, Tensor], prefix: str, net: nn.Module, translations: Sequence[Translation]
) -> BackboneMatch:
    """Return the best match of the keys under one prefix. Translations are tried until one fits exactly."""
    tensors = _select_prefix(state, prefix)
    outside_prefix = {key: "not part of the encoder" for key in state if not key.startswith(prefix)}
    best_match = BackboneMatch(prefix, tensors={}, dropped={}, num_mismatches=sys.maxsize)
    for translate in translations:
        try:
            match = _assign_tensors(translate(dict(tensors)), net, prefix)
        except TRANSLATION_ERRORS:
            continue
        if match.num_mismatches < best_match.num_mismatches:
            best_match = match
        if match.num_mismatches == 0:
            break
    return replace(best_match, dropped=outside_prefix | best_match.dropped)


def _select_prefix(state: Mapping[str, Tensor], prefix: str) -> State:
    """Return the tensors under a prefix, with shortened keys: ``encoder.module.conv1.weight`` → ``conv1.weight``."""
    tensors = {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
    unwrapped = {_remove_wrappers(key): tensor for key, tensor in tensors.items()}
    are_keys_still_unique = len(unwrapped) == len(tensors)  # not so if an averaged copy is kept under "module"
    return unwrapped if are_keys_still_unique else tensors


def _assign_tensors(tensors: State, net: nn.Module, prefix: str) -> BackboneMatch:
    """Match each tensor to a key of the network, or record why it is dropped.

    A tensor of a pruned layer, of the classifier or of a module that the network lacks is dropped. An unknown tensor
    within one of the network's modules, such as ``layer3.22`` of a ResNet-101 in a ResNet-50, counts as a mismatch.
    """
    net_state = net.state_dict()
    net_key_by_normalised = {_normalise_key(key): key for key in net_state}
    pruned_keys = {_normalise_key(key) for key in getattr(net, "pruned_keys", ())}
    head_modules = {layer.partition(".")[0] for layer in list_config_layers(net, "classifier")}
    stem_keys = list_stems(net)
    assigned: State = {}
    dropped = {}
    for key, tensor in tensors.items():
        top_module = key.partition(".")[0]
        net_key = key if key in net_state else net_key_by_normalised.get(_normalise_key(key))
        if net_key:
            assigned[net_key] = _adapt_channels(tensor, net_state[net_key]) if net_key in stem_keys else tensor
        elif _normalise_key(key) in pruned_keys:
            dropped[prefix + key] = "beyond the encoder's last level"
        elif top_module in head_modules:
            dropped[prefix + key] = "timm's classifier"
        elif hasattr(net, top_module):
            assigned[key] = tensor  # an unexpected key
        else:
            dropped[prefix + key] = "not part of the encoder"
    return BackboneMatch(prefix, assigned, dropped, num_mismatches=_count_differences(assigned, net_state))


def _count_differences(tensors: State, net_state: Mapping[str, Tensor]) -> int:
    """Return the number of tensors that are missing, unexpected or of another shape."""
    missing = [key for key in net_state if key not in tensors and not key.endswith(BATCH_COUNTER_KEY)]
    unexpected = [key for key in tensors if key not in net_state]
    misshapen = [key for key in tensors if key in net_state and net_state[key].shape != tensors[key].shape]
    return len(missing) + len(unexpected) + len(misshapen)


def _list_distinct_exact_matches(matches: Sequence[BackboneMatch]) -> list[BackboneMatch]:
    """Return the matches that fit exactly. Of several with equal tensors, keep the one with the innermost prefix."""
    distinct: list[BackboneMatch] = []
    for match in reversed(matches):  # the longest prefix first
        if match.num_mismatches > 0:
            continue
        is_copy = any(_are_equal(match.tensors, other.tensors) for other in distinct)
        if not is_copy:
            distinct.append(match)
    return distinct


def _describe_ambiguity(matches: Sequence[BackboneMatch], source: str) -> str:
    """Return the error message for a file in which several different encoders fit."""
    names = sorted(match.prefix.removesuffix(".") for match in matches if match.prefix)
    has_top_level_match = len(names) < len(matches)
    locations = " and ".join(["at its top level", *names] if has_top_level_match else names)
    options = " or ".join(spell_argument("source", f"{source}:{name}") for name in names)
    return f"The file holds {len(matches)} encoders that fit: {locations}. Choose one with {options}"


def _are_equal(first: State, second: State) -> bool:
    return all(torch.equal(first[key], second[key]) for key in first if not key.endswith(BATCH_COUNTER_KEY))


def _remove_wrappers(key: str) -> str:
    return ".".join(component for component in key.split(".") if component not in _WRAPPERS)


def _normalise_key(key: str) -> str:
    """Return a key without the difference that timm's ``features_only`` makes: ``stages_0`` for ``stages.0``."""
    return key.replace("_", ".")


def _adapt_channels(weight: Tensor, target: Tensor) -> Tensor:
    """Adapt a convolution [O,I,h,w] from or to one channel, so that it gives the same for a grey image."""
    if weight.ndim != 4 or target.ndim != 4:
        return weight
    file_channels = weight.shape[1]
    net_channels = target.shape[1]
    if file_channels == 1:
        return weight.float().repeat(1, net_channels, 1, 1) / net_channels
    if net_channels == 1:
        return weight.float().sum(1, keepdim=True)
    return weight
