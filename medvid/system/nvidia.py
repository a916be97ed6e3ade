"""Diagnose why PyTorch cannot use an installed NVIDIA GPU, and suggest the driver or PyTorch build that fixes it."""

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

from medvid.system.device_choice import get_requested_device
from medvid_core.installer import TORCH_FOR_MONAI, uv_command

PCI_DEVICES = Path("/sys/bus/pci/devices")

MIN_DRIVER_BY_CUDA = {12: 525, 13: 580}
"""Major version of CUDA → the oldest driver that runs it (NVIDIA, CUDA Compatibility)."""

TORCH_BUILDS = {"cu130": (13, range(75, 130)), "cu126": (12, range(50, 100))}
"""PyTorch's builds, the preferred one first → their version of CUDA, and the compute capabilities they run on."""


@dataclass(frozen=True)
class GpuInfo:
    """A GPU as listed by nvidia-smi.

    Attributes:
        name: the product name.
        driver: the major version of the driver.
        capability: the compute capability times ten (75 for 7.5); None if the driver is too old to report it.
    """

    name: str
    driver: int
    capability: int | None


def is_cuda_usable(index: int = 0) -> bool:
    """Return whether PyTorch finds a GPU and has kernels for it. ``torch.cuda.is_available`` checks only the former."""
    if not torch.cuda.is_available():
        return False
    if torch.version.cuda is None:  # ROCm
        return True
    with warnings.catch_warnings(action="ignore"):  # `explain_unusable_gpu` reports the problem instead
        major, minor = torch.cuda.get_device_capability(index)
    return _has_kernels(10 * major + minor)


def disable_triton_without_compiler() -> None:
    """Restrict PyTorch to its built-in kernels if there is no C compiler or Python's headers are missing.

    By default PyTorch runs a few operations, such as some ``bmm``, with Triton, which needs both and would fail.
    """
    compiler_names = [os.environ["CC"]] if os.environ.get("CC") else ["gcc", "clang"]
    has_compiler = any(map(shutil.which, compiler_names))
    has_headers = Path(sysconfig.get_config_var("INCLUDEPY") or "", "Python.h").is_file()
    triton = getattr(getattr(torch.backends, "python_native", None), "triton", None)
    if triton is not None and not (has_compiler and has_headers):
        triton.disable()


def explain_unusable_gpu() -> str:
    """Return why the NVIDIA GPU is not used, and the remedy; empty if it works, is hidden on purpose, or is absent."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1") or is_cuda_usable():
        return ""
    gpu = _find_newest_gpu()
    if gpu is not None:
        return f"{gpu.name} is not used: {_diagnose(gpu)}"
    if _has_nvidia_pci_device():
        return (
            f"An NVIDIA card is not used: its driver does not answer. Install driver {MIN_DRIVER_BY_CUDA[13]} or "
            "later and restart; a container or a cluster job must also be given the card."
        )
    return ""


def format_gpu_warning(device: torch.device) -> list[str]:
    """Return the header's warning, if a command runs on the CPU only because the GPU is unusable."""
    reason = explain_unusable_gpu() if device.type == "cpu" and get_requested_device() == "auto" else ""
    return [f"warning  {reason}"] if reason else []


def _diagnose(gpu: GpuInfo) -> str:
    """Return why PyTorch cannot use this GPU, followed by the remedy."""
    if gpu.capability is None:
        return f"its driver, {gpu.driver}, is too old. Install driver {MIN_DRIVER_BY_CUDA[13]} or later."
    capability = f"compute capability {gpu.capability / 10}"
    min_driver_by_build = {
        name: MIN_DRIVER_BY_CUDA[cuda]
        for name, (cuda, capabilities) in TORCH_BUILDS.items()
        if gpu.capability in capabilities
    }
    if not min_driver_by_build:
        return f"no build of PyTorch that medvid knows runs on {capability}."
    if torch.version.cuda is None:
        reason = "this PyTorch is built without CUDA."
    elif not _has_kernels(gpu.capability):
        reason = f"this PyTorch has no kernels for {capability}."
    elif gpu.driver < (min_driver := _get_min_driver(torch.version.cuda)):
        reason = f"this PyTorch needs driver {min_driver} or later, not {gpu.driver}."
    else:
        return "CUDA does not start, though driver and PyTorch fit. Check CUDA_VISIBLE_DEVICES, or restart the machine."
    build = next((name for name, driver in min_driver_by_build.items() if gpu.driver >= driver), None)
    if build is None:
        return f"{reason} First install driver {max(min_driver_by_build.values())} or later."
    return f"{reason} {_suggest_reinstalling(build)}"


def _get_min_driver(cuda_version: str) -> int:
    """Return the oldest driver that runs a version of CUDA, such as ``12.6``; 0 if that is unknown."""
    major_version, _, _ = cuda_version.partition(".")
    return MIN_DRIVER_BY_CUDA.get(int(major_version), 0)


def _suggest_reinstalling(build: str) -> str:
    """Return the advice to install one of the `TORCH_BUILDS`, with the command."""
    reinstall_flags = "--reinstall-package torch --reinstall-package torchvision"
    requirement = f'"{TORCH_FOR_MONAI}"' if importlib.util.find_spec("monai") else "torch"
    command = f"{uv_command()} --no-config --torch-backend {build} {reinstall_flags} {requirement} torchvision"
    no_sync_hint = ", and from then on add --no-sync to uv run" if "UV" in os.environ else ""
    return f"Install one that fits{no_sync_hint}: {command}"


def _has_kernels(capability: int) -> bool:
    """Return whether this build of PyTorch has kernels for a compute capability (75 for 7.5).

    A binary (``sm_XY``) also runs on later GPUs of the same major version, and PTX (``compute_XY``) on all later GPUs.
    """
    flags = torch._C._cuda_getArchFlags() or ""  # torch.cuda.get_arch_list is empty unless the driver is compatible
    targets = [(kind, int(target)) for kind, target in re.findall(r"(sm|compute)_(\d+)", flags)]
    return not targets or any(
        target <= capability and (kind == "compute" or target // 10 == capability // 10) for kind, target in targets
    )


def _find_newest_gpu() -> GpuInfo | None:
    """Return the GPU with the highest compute capability. Old drivers reject that field, hence the second query."""
    listing = _query_nvidia_smi("name,driver_version,compute_cap") or _query_nvidia_smi("name,driver_version")
    gpus = [
        GpuInfo(name, int(driver), int(major + minor) if major else None)
        for name, driver, major, minor in re.findall(r"(?m)^(.+?), (\d+)\.[\d.]+(?:, (\d+)\.(\d))?", listing)
    ]
    return max(gpus, key=lambda gpu: gpu.capability or 0, default=None)


def _query_nvidia_smi(fields: str) -> str:
    """Return nvidia-smi's CSV listing of some fields; empty if the program is missing or fails."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return ""
    command = [program, f"--query-gpu={fields}", "--format=csv,noheader"]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=10, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return ""


def _has_nvidia_pci_device() -> bool:
    """Return whether Linux lists a PCI display controller (class 03) made by NVIDIA (vendor 10de)."""
    try:
        return any(
            (device / "vendor").read_text("ascii").startswith("0x10de")
            and (device / "class").read_text("ascii").startswith("0x03")
            for device in PCI_DEVICES.iterdir()
        )
    except OSError:
        return False
