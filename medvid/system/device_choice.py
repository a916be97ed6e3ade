"""The device that the user asks for. Imports no torch; `medvid.system.devices` finds out whether it is there."""

import os
import re

from medvid_core.errors import ConfigError

DEVICE = "MEDVID_DEVICE"
"""The environment variable that chooses the device; ``--device`` sets it while a command runs."""


def wanted_device() -> str:
    """Return ``auto``, ``cpu``, ``cuda``, ``cuda:N`` or ``mps``.

    Raises:
        ConfigError: something else is asked for, or Accelerate's own switch for the CPU contradicts it.
    """
    name = os.environ.get(DEVICE, "").strip().lower() or "auto"
    if not re.fullmatch(r"auto|cpu|mps|cuda(:[0-9]+)?", name):
        raise ConfigError(
            f"There is no device {os.environ[DEVICE]!r}. Give --device one of auto, cpu, cuda, cuda:N or mps."
        )
    if not _launched_on_cpu():
        return name
    if name not in ("auto", "cpu"):
        raise ConfigError(f"Unset ACCELERATE_USE_CPU, or leave out --device {name}: they contradict each other.")
    return "cpu"


def device_origin() -> str:
    """Return who has chosen the device, for the record."""
    return "accelerate launch" if _launched_on_cpu() else "default" if wanted_device() == "auto" else "--device"


def _launched_on_cpu() -> bool:
    return os.environ.get("ACCELERATE_USE_CPU", "").lower() in ("1", "y", "yes", "t", "true", "on")
