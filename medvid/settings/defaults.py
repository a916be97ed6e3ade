"""List the plain defaults of all settings, which apply to runs that are older than a setting."""

import dataclasses
from contextlib import suppress
from typing import Any

from medvid.settings.run import SECTIONS, TOP_LEVEL
from medvid_core import plugins
from medvid_core.config.settings import COMPONENT_SECTIONS, tuples_to_lists
from medvid_core.config.values import flatten
from medvid_core.errors import MedvidError
from medvid_core.specs import Settings, resolve


def list_default_settings(component_names: Settings) -> dict[str, Any]:
    """Return the default of every setting by dotted key, including those of the model, data set and loss named."""
    classes = dict(SECTIONS)
    for section in COMPONENT_SECTIONS:
        if name := component_names.get(f"{section}.name"):
            with suppress(MedvidError, ImportError):  # the tables of a run can be read without its plugins
                spec: Any = plugins.registry().find(section.replace("preprocess", "preprocessor"), name).spec
                classes[section] = resolve(spec.config)
    section_defaults = {name: read_defaults(config_class) for name, config_class in classes.items()}
    return flatten(tuples_to_lists({**TOP_LEVEL, **section_defaults}))


def read_defaults(config_class: type) -> dict[str, Any]:
    """Return the default of each setting of a section's class."""
    fields = dataclasses.fields(config_class)
    return {
        field.name: field.default_factory() if callable(field.default_factory) else field.default for field in fields
    }
