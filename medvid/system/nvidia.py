"""Why PyTorch cannot use an NVIDIA card that is present, and what to install."""

import importlib.util
import os
import re
import shutil
import subprocess
import sysconfig
import warnings
from dataclasses import dataclass
from pathlib import Path

import torch

from medvid.system.device_choice import wanted_device
from medvid_core.installer import TORCH_FOR_MONAI, uv_command

PCI_DEVICES = Path("/sys/bus/pci/devices")

DRIVERS = {12: 525, 13: 580}
"""Major version of CUDA → the oldest driver that runs it (NVIDIA, CUDA Compatibility)."""

BUILDS = {"cu130": (13, range(75, 130)), "cu126": (12, range(50, 100))}
"""PyTorch's builds, the preferred one first → their version of CUDA, and the compute capabilities they run on."""


@dataclass(frozen=True)
class Card:
    """A card as nvidia-smi lists it. ``capability`` is 75 for 7.5; None if the driver is too old to report it."""

    name: str
    driver: int
    capability: int | None


def cuda_works(index: int = 0) -> bool:
    """Whether PyTorch finds a GPU and has kernels for it; it calls a card available that it has none for."""
    if not torch.cuda.is_available():
        return False
    if torch.version.cuda is None:  # ROCm
        return True
    with warnings.catch_warnings(action="ignore"):  # `unusable_card` says it
        major, minor = torch.cuda.get_device_capability(index)
    return _has_kernels(10 * major + minor)


def need_no_compiler() -> None:
    """Without a C compiler or Python's headers, let PyTorch use its built-in kernels alone.

    By default it leaves a few operations, such as some ``bmm``, to Triton, which needs both and would fail.
    """
    compiler = any(map(shutil.which, [os.environ["CC"]] if os.environ.get("CC") else ["gcc", "clang"]))
    headers = Path(sysconfig.get_config_var("INCLUDEPY") or "", "Python.h").is_file()
    triton = getattr(getattr(torch.backends, "python_native", None), "triton", None)
    if triton is not None and not (compiler and headers):
        triton.disable()


def unusable_card() -> str:
    """Return why the NVIDIA card is not used, and the remedy; empty if it works, is hidden on purpose, or is absent."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1") or cuda_works():
        return ""
    card = _best_card()
    if card is not None:
        return f"{card.name} is not used: {_diagnose(card)}"
    if _on_the_bus():
        return (
            f"An NVIDIA card is not used: its driver does not answer. Install driver {DRIVERS[13]} or later and "
            "restart; a container or a cluster job must also be given the card."
        )
    return ""


def card_lines(device: torch.device) -> list[str]:
    """Return the header's warning for a command that runs on the CPU only because the card is unusable."""
    reason = unusable_card() if device.type == "cpu" and wanted_device() == "auto" else ""
    return [f"warning  {reason}"] if reason else []


def _diagnose(card: Card) -> str:
    """Return the reason and the remedy."""
    if card.capability is None:
        return f"its driver, {card.driver}, is too old. Install driver {DRIVERS[13]} or later."
    capability = f"compute capability {card.capability / 10}"
    builds = {name: DRIVERS[cuda] for name, (cuda, capabilities) in BUILDS.items() if card.capability in capabilities}
    if not builds:
        return f"no build of PyTorch that medvid knows runs on {capability}."
    if torch.version.cuda is None:
        reason = "this PyTorch is built without CUDA."
    elif not _has_kernels(card.capability):
        reason = f"this PyTorch has no kernels for {capability}."
    elif card.driver < (needed := DRIVERS.get(int(torch.version.cuda.partition(".")[0]), 0)):
        reason = f"this PyTorch needs driver {needed} or later, not {card.driver}."
    else:
        return "CUDA does not start, though driver and PyTorch fit. Check CUDA_VISIBLE_DEVICES, or restart the machine."
    build = next((name for name, driver in builds.items() if card.driver >= driver), None)
    if build is None:
        return f"{reason} First install driver {max(builds.values())} or later."
    again = "--reinstall-package torch --reinstall-package torchvision"
    requirement = f'"{TORCH_FOR_MONAI}"' if importlib.util.find_spec("monai") else "torch"
    command = f"{uv_command()} --no-config --torch-backend {build} {again} {requirement} torchvision"
    keep = ", and from then on add --no-sync to uv run" if "UV" in os.environ else ""
    return f"{reason} Install one that fits{keep}: {command}"


def _has_kernels(capability: int) -> bool:
    """Whether this build runs on a card: binaries serve later cards of their generation, PTX all later cards."""
    flags = torch._C._cuda_getArchFlags() or ""  # torch.cuda.get_arch_list is empty unless the driver fits
    built = [(kind, int(number)) for kind, number in re.findall(r"(sm|compute)_(\d+)", flags)]
    return not built or any(
        number <= capability and (kind == "compute" or number // 10 == capability // 10) for kind, number in built
    )


def _best_card() -> Card | None:
    """Return the newest card that nvidia-smi lists; old drivers refuse to be asked for its capability."""
    listing = _query("name,driver_version,compute_cap") or _query("name,driver_version")
    cards = [
        Card(name, int(driver), int(major + minor) if major else None)
        for name, driver, major, minor in re.findall(r"(?m)^(.+?), (\d+)\.[\d.]+(?:, (\d+)\.(\d))?", listing)
    ]
    return max(cards, key=lambda card: card.capability or 0, default=None)


def _query(fields: str) -> str:
    program = shutil.which("nvidia-smi")
    if program is None:
        return ""
    command = [program, f"--query-gpu={fields}", "--format=csv,noheader"]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=10, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return ""


def _on_the_bus() -> bool:
    """Whether Linux lists a display controller (class 03) of NVIDIA's (vendor 10de)."""
    try:
        return any(
            (device / "vendor").read_text("ascii").startswith("0x10de")
            and (device / "class").read_text("ascii").startswith("0x03")
            for device in PCI_DEVICES.iterdir()
        )
    except OSError:
        return False
