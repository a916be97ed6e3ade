"""Detect a run that would use bfloat16 on a CPU that only emulates it, which is slow."""

from medvid.settings.origins import DEFAULT, OriginKind
from medvid.system.bfloat16 import has_bfloat16
from medvid.training.run_setup import RunSetup
from medvid_core.errors import ConfigError

PRECISION_KEYS = ("train.precision", "train.feature_precision")
"""The settings that a run may change when it moves to another processor."""


def check_precision(setup: RunSetup) -> list[str]:
    """Return a note if the user has requested bfloat16 on a CPU that emulates it.

    Raises:
        ConfigError: a plan has chosen bfloat16 for another CPU.
    """
    device = setup.accelerator.device
    keys = [key for key in PRECISION_KEYS if setup.resolved.settings[key] == "bf16"]
    if not keys or device.type != "cpu" or has_bfloat16(device):
        return []
    origins = setup.initial_origins
    began_on_cpu = setup.resume_state is None or setup.resume_state.ran_on_cpu
    overrides = " ".join(f"{key}=no" for key in keys)
    if began_on_cpu and any(origins.get(key, DEFAULT).kind is OriginKind.PLAN for key in keys):
        raise ConfigError(
            f"This run was planned for a processor with bfloat16, and this one has none. Add {overrides} to the "
            "command to go on in float32. That takes longer than planned, and the result differs by rounding."
        )
    return [f"This processor only emulates bfloat16, which is slow. For float32, add {overrides} to the command."]
