"""The setting ``clip.adapt``, for commands that take no other."""

from __future__ import annotations

from collections.abc import Sequence

from medvid.settings.parsing import parse_overrides
from medvid_core.config.sections import build_section
from medvid_core.config.settings import ClipConfig
from medvid_core.errors import ConfigError


def parse_adapt(words: Sequence[str]) -> bool | None:
    """Return the value of ``clip.adapt``, or None. ConfigError: it cannot be used, or another setting is given."""
    if others := [word for word in words if not word.startswith("clip.adapt=")]:
        raise ConfigError(f"{others[0]} cannot be set here. Only clip.adapt=false or clip.adapt=true can.")
    asked = parse_overrides(words).get("clip.adapt")
    clip: ClipConfig = build_section(f"{ClipConfig.__module__}:ClipConfig", "clip", {"adapt": asked})
    return clip.adapt
