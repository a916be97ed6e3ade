"""The backends of the selective scan: their availability on this machine, and the choice of one for a tensor."""

import difflib
import functools
import importlib
import importlib.util
import os
import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor
from torch.autograd import forward_ad

from medvid_scan.errors import ScanError


@dataclass(frozen=True, kw_only=True)
class Backend:
    """An implementation of the selective scan.

    Attributes:
        summary: a short description.
        devices: the device types that it runs on; empty for all.
        dtypes: the dtypes of the input u that it accepts; empty for every floating-point dtype.
        module: the module that must be importable.
        installer: the module that builds and installs it; empty if pip is enough.
    """

    summary: str
    devices: tuple[str, ...] = ()
    dtypes: tuple[torch.dtype, ...] = ()
    module: str = "torch"
    installer: str = ""

    @property
    def is_installed(self) -> bool:
        """Whether its module can be found, although it may not load."""
        return importlib.util.find_spec(self.module) is not None

    @property
    def install(self) -> str:
        """The command that installs it, as the manual shows it."""
        return f"python -m {self.installer}" if self.installer else f"pip install {self.module}"

    @property
    def install_here(self) -> str:
        """The install command with this interpreter's full path, since ``python`` may be another environment's."""
        return f"{shlex.quote(sys.executable)} -m {self.installer}" if self.installer else self.install


_HALF_AND_SINGLE = (torch.float32, torch.bfloat16, torch.float16)

BACKENDS: Mapping[str, Backend] = MappingProxyType(
    {
        "reference": Backend(summary="the definition, step by step"),
        "torch": Backend(summary="chunked, in plain PyTorch"),
        "cpu": Backend(
            summary="compiled for this processor by Numba",
            devices=("cpu", "meta"),
            dtypes=_HALF_AND_SINGLE,
            module="numba",
        ),
        "triton": Backend(
            summary="compiled for this GPU by Triton",
            devices=("cuda",),
            dtypes=_HALF_AND_SINGLE,
            module="triton",
        ),
        "mamba_ssm": Backend(
            summary="the CUDA kernel of mamba-ssm",
            devices=("cuda",),
            dtypes=_HALF_AND_SINGLE,
            module="selective_scan_cuda",
            installer="medvid_scan.install_mamba_ssm",
        ),
    }
)
"""Every backend by name. ``reference`` defines the scan; the others must agree with it (``medvid-run doctor``)."""

PREFERRED_BACKENDS = ("cpu", "triton", "mamba_ssm", "torch")
"""The backends that ``auto`` tries, in this order."""


@dataclass(frozen=True)
class BackendChoice:
    """A chosen backend, with the reason. ``is_routine`` is false if the user should be told, as after a fallback."""

    name: str
    reason: str
    is_routine: bool = False


def is_triton_interpreted() -> bool:
    """Whether Triton's interpreter is on; it runs Triton kernels on a CPU (slowly, for tests)."""
    return os.environ.get("TRITON_INTERPRET") == "1"


def is_fusing_enabled() -> bool:
    """Whether ``MEDVID_EXPERIMENTAL_GPU=1`` enables the mixers' fused kernels, which have not run on a real GPU."""
    return os.environ.get("MEDVID_EXPERIMENTAL_GPU") == "1"


@functools.cache
def explain_unavailability(name: str) -> str | None:
    """Return why a backend cannot be used on this machine, or None if it can."""
    module = BACKENDS[name].module
    if not BACKENDS[name].is_installed:
        return f"{module} is not installed"
    needs_gpu = name == "mamba_ssm" or (name == "triton" and not is_triton_interpreted())
    if needs_gpu and not torch.cuda.is_available():
        return "there is no GPU that PyTorch can use"
    try:  # it may be installed but fail to load: built for another library, for example
        importlib.import_module(module)
        if name == "mamba_ssm":
            importlib.import_module("mamba_ssm.ops.selective_scan_interface")
    except Exception as error:
        return f"{module} does not load: {error}"
    if name == "triton" and not is_triton_interpreted():
        from medvid_scan import probe_triton

        return probe_triton.explain_launch_failure()
    return None


def has_cpu_kernels() -> bool:
    """Whether backend ``cpu`` can be used. ``torch.compile`` takes this as a constant, but would trace
    `explain_unavailability`.
    """
    return explain_unavailability("cpu") is None


def explain_incompatibility(name: str, device: torch.device, dtype: torch.dtype) -> str | None:
    """Return why a backend does not accept tensors of this device and dtype, or None if it does."""
    backend = BACKENDS[name]
    is_interpreted = name == "triton" and device.type == "cpu" and is_triton_interpreted()
    if backend.devices and device.type not in backend.devices and not is_interpreted:
        return f"it does not run on {device.type} tensors"
    if backend.dtypes and dtype not in backend.dtypes:
        return f"it does not compute in {str(dtype).removeprefix('torch.')}"
    return None


def choose_backend(name: str, device: torch.device | str, dtype: torch.dtype = torch.float32) -> BackendChoice:
    """Resolve a backend name for tensors of this device and dtype.

    ``auto`` is the first of `PREFERRED_BACKENDS` that fits. During an export to ONNX every name resolves to ``cpu``,
    whose operators `medvid_scan.onnx` translates: the loops of other backends would be unrolled.

    Raises:
        ScanError: the backend is unknown, not available here, or does not accept such tensors.
    """
    if is_exporting_onnx():
        return BackendChoice("cpu", "translated to ONNX")
    device = torch.device(device)
    if name == "auto":
        rejections: list[str] = []
        for candidate in PREFERRED_BACKENDS:
            reason = explain_incompatibility(candidate, device, dtype) or explain_unavailability(candidate)
            if reason is None:
                explanation = "; ".join(["preferred on this device", *rejections])
                return BackendChoice(candidate, explanation, is_routine=not rejections)
            supports_device = not BACKENDS[candidate].devices or device.type in BACKENDS[candidate].devices
            if supports_device:  # backends for other devices are not worth mentioning
                rejections.append(f"not {candidate}: {reason}")
    _require_usable_backend(name, device, dtype)
    return BackendChoice(name, "asked for by name", is_routine=True)


def _require_usable_backend(name: str, device: torch.device, dtype: torch.dtype) -> None:
    """Raise a `ScanError` unless the backend is known, is available here, and accepts such tensors."""
    if name not in BACKENDS:
        valid_names = ("auto", *BACKENDS)
        close_matches = difflib.get_close_matches(name, valid_names, n=1)
        suggestion = f" Did you mean {close_matches[0]!r}?" if close_matches else ""
        raise ScanError(f"No scan backend {name!r}; known: {', '.join(valid_names)}.{suggestion}")
    unavailability = explain_unavailability(name)
    if unavailability is not None:
        advice = "." if BACKENDS[name].is_installed else f", or install it: {BACKENDS[name].install_here}"
        raise ScanError(f"Scan backend {name!r} cannot be used here: {unavailability}. Choose auto{advice}")
    incompatibility = explain_incompatibility(name, device, dtype)
    if incompatibility is not None:
        raise ScanError(f"Scan backend {name!r} cannot be used here: {incompatibility}. Choose auto.")


def is_exporting_onnx() -> bool:
    """Whether ``torch.onnx.export`` is tracing this call."""
    return torch.compiler.is_exporting() and torch.onnx.is_in_onnx_export()


def reject_forward_mode(*tensors: Tensor | None) -> None:
    """Reject forward-mode differentiation, which would silently give the custom operators a derivative of zero.

    Raises:
        NotImplementedError: one of the tensors carries a tangent.
    """
    if torch.compiler.is_compiling():
        return
    unpack: Any = forward_ad.unpack_dual
    if any(x is not None and unpack(x).tangent is not None for x in tensors):
        raise NotImplementedError("No forward-mode derivative (torch.func.jvp) here: use scan backend 'reference'.")


def has_cached_kernels() -> bool:
    """Whether compiled kernels of backend ``cpu`` are cached on this machine; if not, the first call compiles them."""
    from medvid_scan.lanes import get_cache_folder

    try:
        return any(get_cache_folder().rglob("*.nbc"))
    except OSError, RuntimeError:  # without a home directory nothing is cached
        return False


# The effect of torch.compiler.assume_constant_result, without importing the compiler, which takes seconds.
choose_backend._dynamo_marked_constant = True  # type: ignore[attr-defined]
has_cpu_kernels._dynamo_marked_constant = True  # type: ignore[attr-defined]
is_fusing_enabled._dynamo_marked_constant = True  # type: ignore[attr-defined]
