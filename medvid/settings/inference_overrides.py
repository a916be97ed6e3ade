"""The few clip settings that can be overridden when a trained model is used.

One is ``clip.adapt``, which switches test-time normalisation on or off.
"""

from collections.abc import Sequence
from typing import Any

from medvid.settings.parsing import parse_overrides
from medvid_core.config.sections import build_section
from medvid_core.config.settings import ClipConfig
from medvid_core.errors import ConfigError

TEMPORAL_STAGE_KEY = "model.temporal_stage"


def parse_adapt(overrides: Sequence[str]) -> bool | None:
    """Return the value of ``clip.adapt``, or None. Raises a `ConfigError` for an invalid value or any other setting."""
    unsupported = [override for override in overrides if not override.startswith("clip.adapt=")]
    if unsupported:
        raise ConfigError(f"{unsupported[0]} cannot be set here. Only clip.adapt=false or clip.adapt=true can.")
    return parse_clip_settings(overrides).get("adapt")


def expand_stage_setting(overrides: Sequence[str], has_stage: bool) -> list[str]:
    """Replace ``model.temporal_stage=false`` by single-frame clip settings, which disable the temporal refinement.

    Raises:
        ConfigError: the model has no temporal stage, or the value is neither true nor false.
    """
    stage_overrides = [override for override in overrides if TEMPORAL_STAGE_KEY in parse_overrides([override])]
    if stage_overrides and not has_stage:
        raise ConfigError(f"This model has no temporal stage. Leave {TEMPORAL_STAGE_KEY} out.")
    is_enabled = parse_overrides(stage_overrides).get(TEMPORAL_STAGE_KEY, True)
    if not isinstance(is_enabled, bool):
        raise ConfigError(f"{TEMPORAL_STAGE_KEY} must be true or false, not {is_enabled!r}.")
    single_frame_overrides = [] if is_enabled else ["clip.frames=1", "clip.overlap=0", "clip.blend=centre"]
    return [override for override in overrides if override not in stage_overrides] + single_frame_overrides


def parse_clip_settings(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse and validate ``clip.KEY=VALUE`` overrides, and return their typed values by key.

    Raises:
        ConfigError: a key or a value is invalid.
    """
    values = {key.removeprefix("clip."): value for key, value in parse_overrides(overrides).items()}
    # The class needs a length and a size. The length is huge, so that any overlap passes: that is checked later,
    # against the model's own clips.
    placeholders = {"frames": 2**16, "size": (1, 1)}
    clip = build_section(f"{ClipConfig.__module__}:ClipConfig", "clip", {**placeholders, **values})
    return {key: getattr(clip, key) for key in values}
