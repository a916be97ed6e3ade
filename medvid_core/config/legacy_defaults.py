"""Fill in the settings that files of releases up to 0.8.0 lack, so that later defaults do not change their runs.

A ``config.yaml`` or a model file of those releases lacks the settings that were introduced after it was written. They
get their values from ``earlier_defaults.yaml``, beside this file, instead of today's defaults. That table has an entry
for each section of the settings, such as ``clip``. Where a plugin's component defines the section's settings, the entry
is named after the component instead: ``model DISTRIBUTION/NAME``.
"""

import functools
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from medvid_core import plugins
from medvid_core.config.settings import COMPONENT_SECTIONS, tuples_to_lists
from medvid_core.errors import PluginError

FORMAT = 1
"""The version of the settings in a run's ``config.yaml`` and in a model file. Up to 0.8.0, they had none."""


@functools.cache
def read_earlier_defaults() -> Mapping[str, Mapping[str, Any]]:
    """Return the defaults of 0.8.0 by setting, for each section or component (``KIND FULL_NAME``)."""
    return dict(yaml.safe_load(Path(__file__).with_name("earlier_defaults.yaml").read_bytes()))


def list_missing_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of 0.8.0 for the dotted keys that are missing from the sections of stored settings."""
    missing: dict[str, Any] = {}
    for section in dict.fromkeys(key.partition(".")[0] for key in stored):
        entry_name = section
        if section in COMPONENT_SECTIONS:
            kind = section.replace("preprocess", "preprocessor")
            with suppress(PluginError):  # the tables of a run can be read without its plugins
                entry_name = f"{kind} {plugins.registry().find(kind, stored.get(f'{section}.name', '')).full_name}"
        missing |= {f"{section}.{name}": value for name, value in read_earlier_defaults().get(entry_name, {}).items()}
    return {key: tuples_to_lists(value) for key, value in missing.items() if key not in stored}
