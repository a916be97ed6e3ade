"""Build a run's network at step 0, and describe the weights from which it starts."""

import dataclasses
from pathlib import Path

import torch
from torch import nn

from medvid.own.specs import is_custom_name
from medvid.runs.weights import (
    describe_weights_by_name,
)
from medvid.settings.origins import Origin, OriginKind
from medvid.training.pretrained.inheriting import inherit_from_model_file
from medvid.training.pretrained.loading import build_from_weights
from medvid.training.run_setup import RunSetup
from medvid_core.caller import spell_option
from medvid_core.errors import (
    CheckpointError,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.build import (
    get_model_info,
    set_model_info,
)
from medvid_core.models.info import ModelInfo
from medvid_core.specs import RANDOM
from medvid_core.weights import ImportReport

OWN_WEIGHTS = "those of your code"
"""The recorded origin of a user-defined network's weights: medvid cannot tell whether they are random or pretrained."""


def build_initial_network(setup: RunSetup, info: ModelInfo) -> tuple[nn.Module, ModelInfo, ImportReport | None]:
    """Return the network at step 0, its description as updated from the initial weights, and the import report.

    If the weights prescribe a normalisation, ``clip.mean`` and ``clip.std`` of the run's settings are changed in place.
    """
    resolved = setup.resolved
    torch.manual_seed(resolved.config.seed)
    header = checkpoint.read_header(setup.weights) if setup.weights else {}
    model, import_report = build_from_weights(info, setup.weights, setup.source)
    if get_model_info(model).clip != info.clip:  # the weights have set the normalisation that they were trained with
        info = get_model_info(model)
        _copy_normalisation_to_settings(setup, info)
    info = _add_weights_origin(info, setup.weights)
    if setup.weights and header.get("model"):  # a model file of medvid
        info, import_report = inherit_from_model_file(setup, info, setup.weights, header, import_report)
    set_model_info(model, info)
    return model, info, import_report


def _copy_normalisation_to_settings(setup: RunSetup, info: ModelInfo) -> None:
    """Set ``clip.mean`` and ``clip.std`` of the run in place, and record that they come from the weights."""
    resolved = setup.resolved
    resolved.config.clip.mean = info.clip.mean
    resolved.config.clip.std = info.clip.std
    origin = Origin(OriginKind.WEIGHTS, (str(setup.weights),))
    resolved.origins.update(dict.fromkeys(("clip.mean", "clip.std"), origin))


def _add_weights_origin(info: ModelInfo, weights_file: Path | None) -> ModelInfo:
    """Name weights that no model card describes: by their file, the setting ``model.weights``, or as the user's own."""
    origin = Path(weights_file or str(info.config.get("weights") or "")).name
    if not origin and is_custom_name(info.name):
        origin = OWN_WEIGHTS
    if info.weights or origin in ("", RANDOM):
        return info
    return dataclasses.replace(info, weights=describe_weights_by_name(origin))


def describe_weights_file(weights: Path | None, source: str | None) -> dict[str, str | None] | None:
    """Return the name, hash and importer of initial weights, the record's ``begun_from``; None for random weights.

    Raises:
        CheckpointError: there is no such file.
    """
    if weights is None:
        return None
    if not weights.is_file():
        raise CheckpointError(f"There is no model file {weights}. Give another with {spell_option('weights')}.")
    return {"file": weights.name, "sha256": sha256(weights), "source": source}
