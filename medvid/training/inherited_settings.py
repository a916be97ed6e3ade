"""Choose the settings that a new run inherits from the run that ``--weights`` names. Imports no torch.

A run that continues from an earlier one on the same data takes over:

1. the settings that describe the data, so that it has the same splits;
2. the lesion classes, loss, metrics and augmentation, if these were set explicitly for the earlier run.

What the user sets now is never inherited. A setting's *origin* says where its value came from, such as the command
line or a default.
"""

import os
from pathlib import Path

from medvid.settings.config_file import read_config_file
from medvid.settings.layers import SAFETY_OPT_OUTS
from medvid.settings.origins import COMMAND_LINE, OriginKind, read_origins
from medvid.settings.parsing import format_override
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings

_INHERITED_PREFIXES = ("dataset.", "split.", "study.", "outputs")
"""The settings that describe the data. A run that continues from another one on the same data inherits them."""


def list_data_settings(run: Path, data: str | None, user_settings: Settings) -> list[str]:
    """Return, as ``key=value`` overrides, a run's data set and split settings, method, loss, metrics and augmentation.

    Nothing is returned if the user names other data. ``run`` may also be a model file in a run's folder.
    """
    earlier_run = StoredRun.of_model(run) if run.is_file() else StoredRun(run)
    if (file := earlier_run.config_file) is None or user_settings.keys() & {"dataset.name", "dataset.root"}:
        return []
    stored_settings = read_config_file(file)
    if data and os.path.realpath(data) != stored_settings.get("dataset.root"):
        return []
    inherited_keys = _choose_inherited_keys(earlier_run, stored_settings, user_settings)
    return [format_override(key, stored_settings[key]) for key in inherited_keys]


def _choose_inherited_keys(earlier_run: StoredRun, stored_settings: Settings, user_settings: Settings) -> list[str]:
    """Return the keys of an earlier run's settings that a new run on the same data takes over."""
    data_keys = _list_data_keys(stored_settings, user_settings)
    origins = read_origins(earlier_run.record)
    # A setting that turns off a safety check is inherited only if the user gave it on the earlier command line.
    data_keys = [key for key in data_keys if key not in SAFETY_OPT_OUTS or origins.get(key) == COMMAND_LINE]
    explicit_keys = {
        key for key, origin in origins.items() if origin.kind in (OriginKind.COMMAND_LINE, OriginKind.DERIVED_MODEL)
    }
    training_keys = _list_training_keys(stored_settings, user_settings, explicit_keys)
    return [*data_keys, *training_keys]


def _list_data_keys(stored_settings: Settings, user_settings: Settings) -> list[str]:
    """Return the stored keys that describe the data and the method, apart from those that the user now sets."""
    keys = [key for key in stored_settings if key.startswith(_INHERITED_PREFIXES)]
    keys += [key for key in ("train.unlabelled_data", "train.partial_classes") if stored_settings.get(key)]
    if stored_settings.get("train.method") and "preset" not in user_settings:
        keys.append("train.method")
    return [key for key in keys if key not in user_settings]


def _list_training_keys(stored_settings: Settings, user_settings: Settings, explicit_keys: set[str]) -> list[str]:
    """Return the keys of lesion classes, loss, metrics and augmentation that were set explicitly for the earlier run.

    One setting of the user replaces its whole section: with ``loss.name=dice``, no ``loss.…`` setting is inherited.
    """
    keys = []
    if "train.lesions" in explicit_keys and "train.lesions" not in user_settings:
        keys.append("train.lesions")
    overridden_sections = {key.partition(".")[0] for key in user_settings}
    for section in {"loss", "metrics", "augment"} - overridden_sections:
        keys += [key for key in stored_settings if key.partition(".")[0] == section and key in explicit_keys]
    # A transform is a Python object, which the caller passes again.
    return [key for key in keys if key != "augment.transform"]
