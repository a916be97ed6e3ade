"""List the plain defaults of all settings, which apply to runs that are older than a setting."""

import dataclasses
from contextlib import suppress
from typing import Any

from medvid.settings.run import SECTIONS, TOP_LEVEL
from medvid_core import plugins
from medvid_core.config.settings import CHOSEN, with_lists
from medvid_core.config.values import flatten
from medvid_core.errors import MedvidError
from medvid_core.specs import Settings, resolve


def default_settings(chosen: Settings) -> dict[str, Any]:
    """Return the plain default of every setting by dotted key, also for the model, data set and so on in ``chosen``."""
    classes = dict(SECTIONS)
    for section in CHOSEN:
        if name := chosen.get(f"{section}.name"):
            with suppress(MedvidError, ImportError):  # the tables of a run can be read without its plugins
                spec: Any = plugins.registry().find(section.replace("preprocess", "preprocessor"), name).spec
                classes[section] = resolve(spec.config)
    return flatten(with_lists({**TOP_LEVEL, **{name: read_defaults(config) for name, config in classes.items()}}))


def read_defaults(config: type) -> dict[str, Any]:
    """Return the default of each setting of a section's class."""
    fields = dataclasses.fields(config)
    return {each.name: each.default_factory() if callable(each.default_factory) else each.default for each in fields}
