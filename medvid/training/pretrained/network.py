"""Build a run's network at step 0, and describe the weights from which it starts."""

import dataclasses
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from medvid.fitting.session import Session
from medvid.own.changes import get_changes, is_changed
from medvid.own.network import CustomNetwork
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.runs.weights import (
    describe_weights_by_name,
    find_backbone_importer,
    hash_weights,
    list_backbone_settings,
    record_normalisation,
)
from medvid.settings.evaluation import StudyConfig
from medvid.settings.origins import COMMAND_LINE, DEFAULT, Origin, OriginKind
from medvid.settings.resolved import ResolvedConfig
from medvid.training.run_setup import RunSetup
from medvid.training.transfer import TransferReport, are_outputs_equivalent, build_for_outputs, transfer_weights
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    join_truncated,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.build import (
    FrozenWeightsFile,
    build_model,
    derive_model,
    get_model_info,
    holds_base_model_weights,
    import_weights,
    load_model,
    read_model_info,
    set_model_info,
)
from medvid_core.models.info import INFERENCE_FLAG_FIELDS, ModelInfo
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import RANDOM, OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_core.weights import MAX_EXAMPLE_KEYS, ImportReport, compare, load_strictly, read_state
from medvid.training.pretrained.loading import build_from_weights
from medvid.training.pretrained.inheriting import inherit_from_model_file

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
