"""Where the value of a setting came from."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any


class OriginKind(Enum):
    """The possible sources of a setting. The values are format strings that ``run.json`` stores, so they must stay."""

    DEFAULT = "default"
    COMMAND_LINE = "command line"
    LAUNCHER = "accelerate launch"
    OPTION = "--{}"
    MODEL = "model {}"
    RECIPE = "recipe of {}"
    DERIVED_MODEL = "derived model {}"
    PRESET = "preset {}"
    DATASET = "data set {}"
    METHOD = "method {}"
    MODEL_SETTINGS = "settings of {}"
    UNTRAINED_HEAD = "the loss does not train the {}"
    WEIGHTS = "weights {}"
    PLAN = "plan: {}"
    AUGMENT_PRESET = "augment.preset={}"
    MODEL_ON_DATASET = "{} on {}"
    FILE = "{}"


@dataclass(frozen=True)
class Origin:
    """The source of a setting, with the names that identify it, such as a preset's name or a file's path."""

    kind: OriginKind
    names: tuple[str, ...] = ()

    @property
    def is_from_user(self) -> bool:
        """Whether the user has given the value for this run."""
        return self.kind in (OriginKind.COMMAND_LINE, OriginKind.LAUNCHER, OriginKind.OPTION, OriginKind.FILE)

    @property
    def is_automatic(self) -> bool:
        """Whether medvid has chosen the value, so that another release may choose another."""
        return not self.is_from_user and self.kind not in (OriginKind.METHOD, OriginKind.DERIVED_MODEL)

    @property
    def is_derived(self) -> bool:
        """Whether the value was worked out from the data or from other settings."""
        return self.kind in (OriginKind.PLAN, OriginKind.MODEL_SETTINGS)

    def __str__(self) -> str:
        return self.kind.value.format(*self.names)


DEFAULT = Origin(OriginKind.DEFAULT)
COMMAND_LINE = Origin(OriginKind.COMMAND_LINE)
FROM_LAUNCHER = Origin(OriginKind.LAUNCHER)


def read_origins(record: Mapping[str, Any]) -> dict[str, Origin]:
    """Return the origins that the record of a run stores, by dotted key."""
    return {key: _parse_origin(text) for key, text in (record.get("origins") or {}).items()}


def _parse_origin(text: str) -> Origin:
    if not text.endswith((".yaml", ".yml")):  # a file may be called "preset for lungs.yaml"
        # The first kind that matches wins, so `OriginKind` lists the most general patterns last.
        for kind in OriginKind:
            name_pattern = r"(\S+)" if kind is OriginKind.MODEL_ON_DATASET else "(.+)"
            if match := re.fullmatch(kind.value.replace("{}", name_pattern), text):
                return Origin(kind, match.groups())
    return Origin(OriginKind.FILE, (text,))
