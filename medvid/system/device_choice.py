"""The device that the user has requested. Imports no torch; `medvid.system.devices` checks that it exists."""

import os
import re

from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError

DEVICE = "MEDVID_DEVICE"
"""The environment variable that chooses the device; ``--device`` sets it while a command runs."""


def get_requested_device() -> str:
    """Return ``auto``, ``cpu``, ``cuda``, ``cuda:N`` or ``mps``.

    Raises:
        ConfigError: the name is none of these, or ``ACCELERATE_USE_CPU`` contradicts it.
    """
    name = os.environ.get(DEVICE, "").strip().lower() or "auto"
    if not re.fullmatch(r"auto|cpu|mps|cuda(:[0-9]+)?", name):
        raise ConfigError(
            f"There is no device {os.environ[DEVICE]!r}. Give {spell_option('device')} one of auto, cpu, cuda, "
            "cuda:N or mps."
        )
    if not _is_launched_on_cpu():
        return name
    if name not in ("auto", "cpu"):
        raise ConfigError(
            f"Unset ACCELERATE_USE_CPU, or leave out {spell_option('device')} {name}: they contradict each other."
        )
    return "cpu"


def device_origin() -> str:
    """Return where the choice of device came from, for the run's record."""
    if _is_launched_on_cpu():
        return "accelerate launch"
    return "default" if get_requested_device() == "auto" else "--device"


def _is_launched_on_cpu() -> bool:
    return os.environ.get("ACCELERATE_USE_CPU", "").lower() in ("1", "y", "yes", "t", "true", "on")
