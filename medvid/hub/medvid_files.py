"""Describe a file that medvid wrote, when it is given as the initial weights of a new run.

The file's header names the model that wrote it. How much the new run takes over depends on its *target* model::

    target model                                    what is loaded     settings taken from the file
    the same model                                  the whole model    the architecture
    another; both have an importer "encoder"        the encoder        the architecture settings that both have
    any other                                       see ``--source``   none
"""

from collections.abc import Mapping, Sequence
from dataclasses import MISSING, fields, replace
from pathlib import Path
from typing import Any

from medvid.hub.weights_file import WeightsFile
from medvid.runs.weights import (
    describe_as_weights,
)
from medvid_core.models.info import ModelInfo
from medvid_core.specs import ModelSpec, Settings, resolve

_ENCODER_IMPORTER = "encoder"
"""The name of the importer that loads only the encoder. Models that both have one can exchange their encoders."""


def describe_medvid_file(
    models: Sequence[ModelSpec], file: Path, source: str | None, header: Mapping[str, Any]
) -> WeightsFile:
    """Describe a file with its settings, and with the licence terms of the weights that its training started from.

    Args:
        models: the candidates for the target model.
        file: the file.
        source: the importer that the user has named with ``--source``, if any.
        header: the metadata in the file.
    """
    info = ModelInfo.from_header(header)
    file_model = info.spec
    description = describe_as_weights(info, file_model, file.name)
    target_model = _choose_target_model(models, file_model, info.name)
    can_exchange_encoders = _ENCODER_IMPORTER in target_model.importers and _ENCODER_IMPORTER in file_model.importers

    if target_model is not file_model:
        if not can_exchange_encoders:
            return WeightsFile(file, source, replace(description, settings={}))
        settings = _select_inherited_settings(description.settings, target_model, is_same_model=False)
        return WeightsFile(file, source or _ENCODER_IMPORTER, replace(description, settings=settings))

    if can_exchange_encoders and not source:
        is_model_file = header.get("kind") == "model"  # and not, for example, a training checkpoint
        source = None if is_model_file else _ENCODER_IMPORTER
    settings = _select_inherited_settings(description.settings, target_model, is_same_model=True)
    is_loaded_whole = source is None
    was_trained_by_medvid = "imported" not in header  # and not converted by `medvid-run import`
    trained_model = info if is_loaded_whole and was_trained_by_medvid else None
    return WeightsFile(file, source, replace(description, settings=settings), trained_model=trained_model)


def _choose_target_model(models: Sequence[ModelSpec], file_model: ModelSpec, file_model_name: str) -> ModelSpec:
    """Return the model that will load a medvid file: the file's own model if that is wanted, else the first."""
    # A derived model loads the weights as its base model, and applies its change afterwards.
    is_wanted = file_model in models or models[0].base == file_model_name
    return file_model if is_wanted else models[0]


def _select_inherited_settings(file_settings: Settings, model: ModelSpec, is_same_model: bool) -> Settings:
    """Return the settings that a model takes over from a file: its architecture, and for some models its clips."""
    defaults = {f"model.{field.name}": field.default for field in fields(resolve(model.config))}
    defaults.pop("model.scan_backend", None)  # it suited the machine that the file was trained on
    inherits_clips = model.card.weights and model.inherits_clips
    settings = {
        key: value
        for key, value in file_settings.items()
        if key in defaults or (inherits_clips and key.startswith("clip."))
    }
    if is_same_model:  # a file of an earlier release lacks newer settings, which then take their defaults
        missing_keys = sorted(defaults.keys() - settings.keys())
        settings |= {key: defaults[key] for key in missing_keys if defaults[key] is not MISSING}
    return settings
