"""Find out which backbone an unrecognised checkpoint holds, for models that accept any timm network as their backbone.

Such a checkpoint is typically a whole network that was trained elsewhere, with the backbone as one of its submodules.
Its *source* names the importer that converts it, optionally followed by the submodule to read, as in ``timm:encoder``.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from medvid.hub.matching import are_interchangeable, describe_key_match, has_keys, recognise_weights
from medvid.hub.weights_file import WeightsFile
from medvid.runs.weights import (
    find_backbone_importer,
    list_backbone_settings,
    list_prefixes,
)
from medvid_core.errors import CheckpointError
from medvid_core.io import checkpoint
from medvid_core.specs import ModelSpec, Settings, Weights
from medvid_core.weights import read_state

MIN_BACKBONE_KEYS = 50
"""The state dict of every listed backbone has more keys than this."""


def find_backbone(model: ModelSpec, weights_file: WeightsFile, user_settings: Settings) -> WeightsFile:
    """Add the settings of its backbone to a file from `find_weights`. The first rule that applies decides:

    1. If the file is not read as a backbone, or is already identified, it is returned unchanged.
    2. If the user's settings name a backbone, the file is taken to hold that one.
    3. If a submodule of the file has the keys of published weights of the model, the file holds their backbone.
    4. Otherwise the file is returned unchanged.
    """
    backbone_importer = find_backbone_importer(model)  # empty if the model accepts no timm backbone
    source = weights_file.source or backbone_importer
    importer, _, submodule = source.partition(":")
    is_read_as_backbone = bool(backbone_importer) and importer == backbone_importer
    description = weights_file.description
    if not is_read_as_backbone or description is None or _is_identified(weights_file):
        return weights_file

    user_backbones = [user_settings[key] for key in list_backbone_settings(model) if user_settings.get(key)]
    if user_backbones:
        settings = _list_backbone_requirements(model, str(user_backbones[0]))
        description = replace(description, source=importer, settings=settings)
        return WeightsFile(weights_file.path, source, description)

    key_matches = _find_nested_backbones(model, read_state(weights_file.path, submodule))
    if not key_matches or not are_interchangeable(key_matches):
        return weights_file
    description = describe_key_match(weights_file.path, key_matches)
    return WeightsFile(weights_file.path, weights_file.source or description.source, description)


def _is_identified(weights_file: WeightsFile) -> bool:
    """Whether these are named weights, or have been matched to published settings, or were written by medvid."""
    has_settings = weights_file.description is not None and weights_file.description.settings
    return bool(weights_file.is_named or has_settings or checkpoint.read_header(weights_file.path))


def _list_backbone_requirements(model: ModelSpec, backbone: str) -> Settings:
    """Return the settings that a timm backbone needs with any weights. The importer adds its default normalisation."""
    try:
        default_weights = recognise_weights([model], Path("timm", backbone))
    except CheckpointError:  # timm has no weights for it
        return {}
    if default_weights is None:
        return {}
    excluded_keys = (*list_backbone_settings(model), "clip.mean", "clip.std")
    return {key: value for key, value in default_weights.settings.items() if key not in excluded_keys}


def _find_nested_backbones(model: ModelSpec, state: Mapping[str, Tensor]) -> list[Weights]:
    """Return the card's weights whose keys occur in any large submodule of a state dict, without its prefix."""
    modules = [
        {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
        for prefix in list_prefixes(state, MIN_BACKBONE_KEYS)
    ]
    return [weights for weights in model.card.weights if any(has_keys(module, weights) for module in modules)]
