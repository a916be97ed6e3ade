"""Strict loading of a published checkpoint into a model's encoder: either all of its weights are loaded, or none."""

from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch

from medvid_core.errors import CheckpointError, join_truncated
from medvid_core.weights import ImportReport, load_strictly
from medvid_encoders.backbones import Encoder, StateDict, add_key_prefix, build_encoder, rename_keys
from medvid_encoders.catalogue import GENERIC_TIMM_BACKBONE
from medvid_encoders.weights import adapt_backbone
from medvid_standard.layers import adopt_normalisation, match_backbone, recognise_backbone
from medvid_standard.pretrained import Backbone

_ADVICE = "Give the file without encoder=… and --source, so that its keys decide; or see: medvid-run plugins weights"


def import_encoder(state: StateDict, model: Any) -> ImportReport:
    """Load the encoder from a published file, or from another model of this plugin; the head stays as it is.

    Raises:
        CheckpointError: the file holds something else, or only a part of the encoder.
    """
    name = model.config.encoder
    model_key_by_plain_key = {
        key.replace(".base_layer.", "."): key for key in model.state_dict()
    }  # peft wraps the layers
    mismatch_error = CheckpointError(
        f"The file does not hold the encoder {name}: its keys are {join_truncated(list(state))}. {_ADVICE}"
    )
    if any(".lora_" in key for key in state) and not any(".lora_" in key for key in model_key_by_plain_key):
        raise CheckpointError("The file's encoder has low-rank adapters, which would be lost. Set model.tuning=lora.")
    if "encoder.network.mask_token" in state:  # a model file of pretrain
        state = {key.removeprefix("encoder.network."): value for key, value in state.items()}
    if any(key.startswith("encoder.network.") for key in state):
        encoder_state = {key: value for key, value in state.items() if key.startswith("encoder.")}
        dropped = {key: "the head" for key in state if key not in encoder_state}
    else:
        try:
            converted, dropped = _find_encoder(state, model.encoder, getattr(model.config, "target_encoder", True))
        except (KeyError, RuntimeError, ValueError) as error:
            raise mismatch_error from error
        encoder_state = add_key_prefix("encoder.", converted)
    encoder_state = {model_key_by_plain_key.get(key, key): value for key, value in encoder_state.items()}
    model_state = model.state_dict()
    num_matching = sum(
        key in model_state and model_state[key].shape == value.shape for key, value in encoder_state.items()
    )
    if 2 * num_matching <= len(encoder_state):
        raise mismatch_error  # at most half of the keys match: one sentence helps more than a list of hundreds
    report = load_strictly(model, encoder_state, source=name, dead={}, fresh=("head.*", "*.lora_*"), hint=_ADVICE)
    if model.encoder.design.backbone == GENERIC_TIMM_BACKBONE:
        adopt_normalisation(model, model.encoder.network)
    return replace(report, dropped=tuple(dropped.items()))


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
        return rename_keys(translate(tensors, plain_encoder, target_encoder)[0], {r"^network\.": ""})

    if design.backbone == GENERIC_TIMM_BACKBONE:
        match = match_backbone(state, plain_encoder.network, "encoder")
    else:
        with suppress(KeyError, RuntimeError, ValueError):  # a published file may hold a student beside its teacher
            converted, dropped = translate(state, plain_encoder, target_encoder)
            if _get_shapes(converted) == _get_shapes(plain_encoder.state_dict()):
                return converted, dropped
        match = match_backbone(state, plain_encoder.network, "encoder", (translate_published, dict))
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
    networks = {key.partition(".")[0] for key in state if ".backbone." in key}
    network_name = "teacher" if "teacher" in networks else ""
    if networks & {"encoder", "target_encoder"}:
        network_name = "target_encoder" if target_encoder else "encoder"
        if network_name not in networks:
            raise CheckpointError(
                f"The file has no {network_name}. Set model.target_encoder={str(not target_encoder).lower()}."
            )
    prefix = f"{network_name}." if network_name else ""
    dropped = {key: f"not the {network_name}" for key in state if not key.startswith(prefix)}
    state = {key.removeprefix(prefix): value for key, value in state.items() if key not in dropped}
    state = rename_keys(state, {r"^((module|backbone|_orig_mod)\.)+": ""})
    dropped |= {key: reason for pattern, reason in encoder.unused.items() for key in state if fnmatchcase(key, pattern)}
    return encoder.convert({key: value for key, value in state.items() if key not in dropped}), dropped
