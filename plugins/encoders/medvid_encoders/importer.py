"""Strict loading of a published checkpoint into a model's encoder: either all of its weights are loaded, or none."""

from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch

from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError, join_truncated
from medvid_core.weights import ImportReport, load_strictly
from medvid_encoders.backbones import Encoder, StateDict, add_key_prefix, build_encoder, rename_keys
from medvid_encoders.catalogue import GENERIC_TIMM_BACKBONE
from medvid_encoders.weights import adapt_backbone
from medvid_standard.layers import adopt_normalisation, match_backbone, recognise_backbone
from medvid_standard.pretrained import Backbone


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
    except (KeyError, RuntimeError, ValueError) as error:
        raise mismatch_error from error
    encoder_state = _rename_adapted_layers(encoder_state, model_state)
    if not _mostly_matches(encoder_state, model_state):
        raise mismatch_error  # one sentence helps more than the list of hundreds of keys from `load_strictly`
    report = load_strictly(
        model, encoder_state, source=name, dead={}, fresh=("head.*", "*.lora_*"), hint=_suggest_detection()
    )
    if model.encoder.design.backbone == GENERIC_TIMM_BACKBONE:
        adopt_normalisation(model, model.encoder.network)
    return replace(report, dropped=tuple(dropped.items()))


def _has_adapters(state: StateDict) -> bool:
    return any(".lora_" in key for key in state)


def _extract_encoder_state(state: StateDict, model: Any) -> tuple[StateDict, dict[str, str]]:
    """Return a file's encoder under the model's keys (``encoder.*``), and the dropped keys with the reason."""
    is_from_pretraining = "encoder.network.mask_token" in state
    if is_from_pretraining:  # without the prefix, it is an ordinary VideoMAE checkpoint in transformers' layout
        state = {key.removeprefix("encoder.network."): value for key, value in state.items()}
    is_probe_or_segmenter = any(key.startswith("encoder.network.") for key in state)
    if is_probe_or_segmenter:
        encoder_state = {key: value for key, value in state.items() if key.startswith("encoder.")}
        return encoder_state, {key: "the head" for key in state if key not in encoder_state}
    converted, dropped = _find_encoder(state, model.encoder, getattr(model.config, "target_encoder", True))
    return add_key_prefix("encoder.", converted), dropped


def _rename_adapted_layers(state: StateDict, model_state: StateDict) -> StateDict:
    """Rename the weights of layers that peft wraps in the model: ``fc.weight`` -> ``fc.base_layer.weight``."""
    model_key_by_plain_key = {key.replace(".base_layer.", "."): key for key in model_state}
    return {model_key_by_plain_key.get(key, key): value for key, value in state.items()}


def _mostly_matches(state: StateDict, model_state: StateDict) -> bool:
    """Return whether more than half of the tensors are in the model, with the same name and shape."""
    num_matching = sum(key in model_state and model_state[key].shape == value.shape for key, value in state.items())
    return 2 * num_matching > len(state)


def recognise(given: Path) -> Backbone | None:
    """Identify the weights of any timm network, by repository or file; see `ModelSpec.recognises`."""
    return recognise_backbone(given, adapt_backbone)


def _find_encoder(state: StateDict, encoder: Encoder, target_encoder: bool) -> tuple[StateDict, dict[str, str]]:
    """Like `translate`, but also find an image encoder that is nested inside a training script's checkpoint."""
    design = encoder.design
    if not design.backbone.startswith("images:"):
        return translate(state, encoder, target_encoder)
    with torch.device("meta"):
        plain_encoder = build_encoder(design, encoder.window, encoder.size)  # without any adapters

    def translate_published(tensors: StateDict) -> StateDict:
        converted, _dropped = translate(tensors, plain_encoder, target_encoder)
        return rename_keys(converted, {r"^network\.": ""})

    if design.backbone == GENERIC_TIMM_BACKBONE:
        match = match_backbone(state, plain_encoder.network, "encoder")
    else:
        with suppress(KeyError, RuntimeError, ValueError):  # a published file may hold a student beside its teacher
            converted, dropped = translate(state, plain_encoder, target_encoder)
            if _get_shapes(converted) == _get_shapes(plain_encoder.state_dict()):
                return converted, dropped
        key_translations = (translate_published, dict)  # `dict` keeps the keys, for a file in timm's own layout
        match = match_backbone(state, plain_encoder.network, "encoder", key_translations)
    return add_key_prefix("network.", match.tensors), match.dropped


def _get_shapes(state: StateDict) -> dict[str, torch.Size]:
    return {key: tensor.shape for key, tensor in state.items()}


def translate(state: StateDict, encoder: Encoder, target_encoder: bool = True) -> tuple[StateDict, dict[str, str]]:
    """Rename a checkpoint's keys to the encoder's. Return the new state dict, and the dropped keys with the reason.

    Args:
        state: from `medvid_core.weights.read_state`.
        encoder: the encoder to load it into.
        target_encoder: see `medvid_encoders.config.EncoderConfig`.

    Raises:
        CheckpointError: a V-JEPA 2 file lacks the chosen encoder.
    """
    network_name = _choose_network(state, target_encoder)
    prefix = f"{network_name}." if network_name else ""
    dropped = {key: f"not the {network_name}" for key in state if not key.startswith(prefix)}
    state = {key.removeprefix(prefix): value for key, value in state.items() if key not in dropped}
    state = rename_keys(state, {r"^((module|backbone|_orig_mod)\.)+": ""})  # the prefixes of training wrappers
    for pattern, reason in encoder.unused.items():
        dropped |= {key: reason for key in state if fnmatchcase(key, pattern)}
    used_state = {key: value for key, value in state.items() if key not in dropped}
    return encoder.convert(used_state), dropped


def _choose_network(state: StateDict, target_encoder: bool) -> str:
    """Return the name of the network to load from a checkpoint that holds several; empty if it holds only one.

    DINO's checkpoints hold a ``teacher`` beside a student, and V-JEPA 2's an ``encoder`` and a ``target_encoder``.
    """
    networks = {key.partition(".")[0] for key in state if ".backbone." in key}
    is_vjepa2 = bool(networks & {"encoder", "target_encoder"})
    if not is_vjepa2:
        return "teacher" if "teacher" in networks else ""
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
