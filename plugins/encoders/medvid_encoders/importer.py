"""Load a published file into the encoder of a model: all of the encoder, or nothing."""

from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import torch

from medvid_core.errors import CheckpointError, few
from medvid_core.weights import ImportReport, load_strictly
from medvid_encoders.backbones import Encoder, State, build_encoder, prefixed, renamed
from medvid_encoders.catalogue import ANY_OF_TIMM
from medvid_encoders.weights import adapt_backbone
from medvid_standard.layers import adopt_normalisation, match_backbone, recognise_backbone
from medvid_standard.pretrained import Backbone

_ADVICE = "Give the file without encoder=… and --source, so that its keys decide; or see: medvid-run plugins weights"


def import_encoder(state: State, model: Any) -> ImportReport:
    """Load the encoder from a published file, or from another model of this plugin; the head stays as it is.

    Raises:
        CheckpointError: the file holds something else, or only a part of the encoder.
    """
    name = model.config.encoder
    adapted = {key.replace(".base_layer.", "."): key for key in model.state_dict()}  # peft wraps the layers
    other = CheckpointError(f"The file does not hold the encoder {name}: its keys are {few(list(state))}. {_ADVICE}")
    if any(".lora_" in key for key in state) and not any(".lora_" in key for key in adapted):
        raise CheckpointError("The file's encoder has low-rank adapters, which would be lost. Set model.tuning=lora.")
    if "encoder.network.mask_token" in state:  # a model file of pretrain
        state = {key.removeprefix("encoder.network."): value for key, value in state.items()}
    if any(key.startswith("encoder.network.") for key in state):
        found = {key: value for key, value in state.items() if key.startswith("encoder.")}
        dropped = {key: "the head" for key in state if key not in found}
    else:
        try:
            converted, dropped = _find_encoder(state, model.encoder, getattr(model.config, "target_encoder", True))
        except (KeyError, RuntimeError, ValueError) as error:
            raise other from error
        found = prefixed("encoder.", converted)
    found, own = {adapted.get(key, key): value for key, value in found.items()}, model.state_dict()
    if 2 * sum(key in own and own[key].shape == value.shape for key, value in found.items()) <= len(found):
        raise other  # rather than a list of hundreds of keys
    report = load_strictly(model, found, source=name, dead={}, fresh=("head.*", "*.lora_*"), hint=_ADVICE)
    if model.encoder.design.backbone == ANY_OF_TIMM:
        adopt_normalisation(model, model.encoder.network)
    return replace(report, dropped=tuple(dropped.items()))


def recognise(given: Path) -> Backbone | None:
    """Describe any network of timm, by its repository or its file; see `ModelSpec.recognises`."""
    return recognise_backbone(given, adapt_backbone)


def _find_encoder(state: State, encoder: Encoder, target_encoder: bool) -> tuple[State, dict[str, str]]:
    """Return what `translate` does; for an encoder of images, also if a training script has wrapped it."""
    design = encoder.design
    if not design.backbone.startswith("images:"):
        return translate(state, encoder, target_encoder)
    with torch.device("meta"):
        plain = build_encoder(design, encoder.window, encoder.size)  # without any adapters

    def translate_published(tensors: State) -> State:
        return renamed(translate(tensors, plain, target_encoder)[0], {r"^network\.": ""})

    if design.backbone == ANY_OF_TIMM:
        match = match_backbone(state, plain.network, "encoder")
    else:
        with suppress(KeyError, RuntimeError, ValueError):  # a published file may hold a student beside its teacher
            converted, dropped = translate(state, plain, target_encoder)
            if _get_shapes(converted) == _get_shapes(plain.state_dict()):
                return converted, dropped
        match = match_backbone(state, plain.network, "encoder", (translate_published, dict))
    return prefixed("network.", match.tensors), match.dropped


def _get_shapes(state: State) -> dict[str, torch.Size]:
    return {key: tensor.shape for key, tensor in state.items()}


def translate(state: State, encoder: Encoder, target_encoder: bool = True) -> tuple[State, dict[str, str]]:
    """Return a published file under the encoder's names, and the keys that were dropped with the reason.

    Args:
        state: from `medvid_core.weights.read_state`.
        encoder: what it is for.
        target_encoder: see `medvid_encoders.config.EncoderConfig`.

    Raises:
        CheckpointError: a V-JEPA 2 file lacks the chosen encoder.
    """
    networks = {key.partition(".")[0] for key in state if ".backbone." in key}
    chosen = "teacher" if "teacher" in networks else ""
    if networks & {"encoder", "target_encoder"}:
        chosen = "target_encoder" if target_encoder else "encoder"
        if chosen not in networks:
            raise CheckpointError(
                f"The file has no {chosen}. Set model.target_encoder={str(not target_encoder).lower()}."
            )
    prefix = f"{chosen}." if chosen else ""
    dropped = {key: f"not the {chosen}" for key in state if not key.startswith(prefix)}
    state = {key.removeprefix(prefix): value for key, value in state.items() if key not in dropped}
    state = renamed(state, {r"^((module|backbone|_orig_mod)\.)+": ""})
    dropped |= {key: why for pattern, why in encoder.unused.items() for key in state if fnmatchcase(key, pattern)}
    return encoder.convert({key: value for key, value in state.items() if key not in dropped}), dropped
