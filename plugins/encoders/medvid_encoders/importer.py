"""Strict loading of a checkpoint into a model's encoder: either all of its weights are loaded, or none.

A checkpoint is a published file, or another model of this plugin. The work is to find the encoder's tensors in it, and
to rename them. One tensor of a published DINO checkpoint gets these names in turn::

    teacher.backbone.norm.weight      in the file, beside a student network
    norm.weight                       in the library's network (timm, transformers or torchvision)
    network.norm.weight               in the `Encoder`, which wraps that network
    encoder.network.norm.weight       in the model, which is an encoder and a head
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

import torch

from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError, join_truncated
from medvid_core.weights import ImportReport, load_strictly
from medvid_encoders.backbones import Encoder, StateDict, add_key_prefix, build_encoder, rename_keys
from medvid_encoders.catalogue import GENERIC_TIMM_BACKBONE
from medvid_encoders.weights import adapt_backbone
from medvid_standard.layers import adopt_normalisation, match_backbone, recognise_backbone
from medvid_standard.pretrained import Backbone

_LAYOUT_ERRORS = (KeyError, RuntimeError, ValueError)
"""What the conversion of keys raises if a checkpoint holds another architecture."""


class Extracted(NamedTuple):
    """The tensors that were taken from a checkpoint, under their new names, and why each other key was dropped."""

    tensors: StateDict
    dropped: dict[str, str]


def recognise(given: Path) -> Backbone | None:
    """Identify the weights of any timm network, by repository or file; see `ModelSpec.recognises`."""
    return recognise_backbone(given, adapt_backbone)


def import_encoder(state: StateDict, model: Any) -> ImportReport:
    """Load the encoder from a published file, or from another model of this plugin; the head stays as it is.

    Raises:
        CheckpointError: the file holds something else, or only a part of the encoder.
    """
    name = model.config.encoder
    model_state = model.state_dict()
    if _has_adapters(state) and not _has_adapters(model_state):
        raise CheckpointError("The file's encoder has low-rank adapters, which would be lost. Set model.tuning=lora.")
    mismatch_error = CheckpointError(
        f"The file does not hold the encoder {name}: its keys are {join_truncated(list(state))}. {_suggest_detection()}"
    )
    try:
        encoder_state, dropped = _extract_encoder_state(state, model)
    except _LAYOUT_ERRORS as error:
        raise mismatch_error from error
    encoder_state = _rename_adapted_layers(encoder_state, model_state)
    if not _mostly_matches(encoder_state, model_state):
        raise mismatch_error  # one sentence helps more than the list of hundreds of keys from `load_strictly`
    may_be_missing = ("head.*", "*.lora_*")
    report = load_strictly(model, encoder_state, source=name, dead={}, fresh=may_be_missing, hint=_suggest_detection())
    if model.encoder.design.backbone == GENERIC_TIMM_BACKBONE:
        adopt_normalisation(model, model.encoder.network)  # use timm's mean and standard deviation for the input
    return replace(report, dropped=tuple(dropped.items()))


def _has_adapters(state: StateDict) -> bool:
    return any(".lora_" in key for key in state)


def _extract_encoder_state(state: StateDict, model: Any) -> Extracted:
    """Return a checkpoint's encoder under the model's keys, ``encoder.*``."""
    # The checkpoint of `medvid-run pretrain` is, without its prefix, a published VideoMAE in transformers' layout.
    is_from_pretraining = "encoder.network.mask_token" in state
    if is_from_pretraining:
        state = {key.removeprefix("encoder.network."): value for key, value in state.items()}

    is_probe_or_segmenter = any(key.startswith("encoder.network.") for key in state)
    if is_probe_or_segmenter:
        tensors = {key: value for key, value in state.items() if key.startswith("encoder.")}
        return Extracted(tensors, dropped={key: "the head" for key in state if key not in tensors})

    target_encoder = getattr(model.config, "target_encoder", True)  # the masked autoencoder lacks this setting
    is_from_timm = model.encoder.design.backbone.startswith("images:")
    if is_from_timm:
        tensors, dropped = _find_timm_encoder(state, model.encoder, target_encoder)
    else:
        tensors, dropped = translate(state, model.encoder, target_encoder)
    return Extracted(add_key_prefix("encoder.", tensors), dropped)


def _rename_adapted_layers(state: StateDict, model_state: StateDict) -> StateDict:
    """Rename the weights of layers that peft wraps in the model: ``fc.weight`` -> ``fc.base_layer.weight``."""
    model_key_by_plain_key = {key.replace(".base_layer.", "."): key for key in model_state}
    return {model_key_by_plain_key.get(key, key): value for key, value in state.items()}


def _mostly_matches(state: StateDict, model_state: StateDict) -> bool:
    """Return whether more than half of the tensors are in the model, with the same name and shape."""
    num_matching = sum(key in model_state and model_state[key].shape == value.shape for key, value in state.items())
    return 2 * num_matching > len(state)


def _find_timm_encoder(state: StateDict, encoder: Encoder, target_encoder: bool) -> Extracted:
    """Like `translate`, but also find a timm network under any prefix that a training script has given it."""
    with torch.device("meta"):  # only the names and shapes are needed, and without any LoRA adapters
        template = build_encoder(encoder.design, encoder.window, encoder.size)
    is_in_catalogue = encoder.design.backbone != GENERIC_TIMM_BACKBONE
    if not is_in_catalogue:
        return _search_prefixes(state, template)

    # The published layout is tried first: such a file may hold a student too, so that a search would find two networks.
    published = _translate_if_complete(state, template, target_encoder)
    if published is not None:
        return published

    def rename_published_keys(tensors: StateDict) -> StateDict:
        translated = translate(tensors, template, target_encoder)
        return rename_keys(translated.tensors, {r"^network\.": ""})

    def keep_timm_keys(tensors: StateDict) -> StateDict:
        return dict(tensors)

    return _search_prefixes(state, template, renamers=(rename_published_keys, keep_timm_keys))


def _search_prefixes(
    state: StateDict, template: Encoder, renamers: Sequence[Callable[[StateDict], StateDict]] = ()
) -> Extracted:
    """Return the tensors under the prefix that fits best. Without ``renamers``, timm's usual layouts are tried."""
    match = match_backbone(state, template.network, source="encoder", translations=renamers)
    return Extracted(add_key_prefix("network.", match.tensors), match.dropped)


def _translate_if_complete(state: StateDict, template: Encoder, target_encoder: bool) -> Extracted | None:
    """Return the result of `translate` if it has exactly the template's keys and shapes, and otherwise None."""
    try:
        translated = translate(state, template, target_encoder)
        is_complete = _get_shapes(translated.tensors) == _get_shapes(template.state_dict())
    except _LAYOUT_ERRORS:
        return None
    return translated if is_complete else None


def _get_shapes(state: StateDict) -> dict[str, torch.Size]:
    return {key: tensor.shape for key, tensor in state.items()}


def translate(state: StateDict, encoder: Encoder, target_encoder: bool = True) -> Extracted:
    """Rename the keys of a published checkpoint to those of the `Encoder`, and drop what it does not need.

    Args:
        state: from `medvid_core.weights.read_state`.
        encoder: the encoder to load it into.
        target_encoder: whether to take the moving average from a V-JEPA 2 file, and not the trained encoder.

    Raises:
        CheckpointError: a V-JEPA 2 file lacks the chosen encoder.
    """
    dropped: dict[str, str] = {}
    network_name = _choose_network(state, target_encoder)
    if network_name is not None:
        prefix = f"{network_name}."
        dropped = {key: f"not the {network_name}" for key in state if not key.startswith(prefix)}
        state = {key.removeprefix(prefix): value for key, value in state.items() if key.startswith(prefix)}
    # Remove the prefixes of training wrappers: ``module.backbone.norm.weight`` -> ``norm.weight``.
    state = rename_keys(state, {r"^((module|backbone|_orig_mod)\.)+": ""})
    for pattern, reason in encoder.unused.items():
        dropped |= {key: reason for key in state if fnmatchcase(key, pattern)}
    used_state = {key: value for key, value in state.items() if key not in dropped}
    return Extracted(encoder.convert(used_state), dropped)


def _choose_network(state: StateDict, target_encoder: bool) -> str | None:
    """Return the name of the network to load from a checkpoint that holds several; None if it holds only one.

    DINO's checkpoints hold a ``teacher`` beside a student, and V-JEPA 2's an ``encoder`` and a ``target_encoder``.
    """
    networks = {key.partition(".")[0] for key in state if ".backbone." in key}
    is_vjepa2 = bool(networks & {"encoder", "target_encoder"})
    if not is_vjepa2:
        return "teacher" if "teacher" in networks else None
    network_name = "target_encoder" if target_encoder else "encoder"
    if network_name not in networks:
        other_choice = "false" if target_encoder else "true"
        raise CheckpointError(f"The file has no {network_name}. Set model.target_encoder={other_choice}.")
    return network_name


def _suggest_detection() -> str:
    return (
        f"Give the file without encoder=… and {spell_option('source')}, so that its keys decide; or see: "
        "medvid-run plugins weights"
    )
