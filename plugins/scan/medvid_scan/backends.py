"""The backends of the scan: which are available on this machine, and which one a tensor gets."""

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
    """One way to compute the scan.

    Attributes:
        summary: description in a few words.
        devices: types of devices it runs on; empty for all.
        dtypes: types of u it takes; empty for every floating type.
        module: the module that must be importable.
        installer: the module that builds and installs it; empty if pip does.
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
        """The same with the path of this Python: the shell may find that of another environment."""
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

PREFERRED = ("cpu", "triton", "mamba_ssm", "torch")
"""What ``auto`` tries, in this order."""


@dataclass(frozen=True)
class Choice:
    """A backend and why it was chosen. The choice is routine if the user gets the backend that they want."""

    name: str
    reason: str
    is_routine: bool = False


def interpreted() -> bool:
    """Whether Triton's interpreter is on; it runs Triton kernels on a CPU (slowly, for tests)."""
    return os.environ.get("TRITON_INTERPRET") == "1"


def is_fusing_enabled() -> bool:
    """Whether ``MEDVID_EXPERIMENTAL_GPU=1`` asks for the mixers' fused kernels, which have not run on a real GPU."""
    return os.environ.get("MEDVID_EXPERIMENTAL_GPU") == "1"


@functools.cache
def absence(name: str) -> str | None:
    """Why a backend cannot be used on this machine, or None if it can."""
    module = BACKENDS[name].module
    if not BACKENDS[name].is_installed:
        return f"{module} is not installed"
    if name in ("triton", "mamba_ssm") and not torch.cuda.is_available() and not (name == "triton" and interpreted()):
        return "there is no GPU that PyTorch can use"
    try:  # it may be installed but fail to load: built for another library, for example
        importlib.import_module(module)
        if name == "mamba_ssm":
            importlib.import_module("mamba_ssm.ops.selective_scan_interface")
    except Exception as error:
        return f"{module} does not load: {error}"
    if name == "triton" and not interpreted():
        from medvid_scan import probe_triton

        return probe_triton.failure()
    return None


def has_cpu_kernels() -> bool:
    """Whether backend ``cpu`` can be used. ``torch.compile`` takes this as a constant, but would trace `absence`."""
    return absence("cpu") is None


def misfit(name: str, device: torch.device, dtype: torch.dtype) -> str | None:
    """Why a backend does not take tensors of this device and type, or None if it does."""
    backend = BACKENDS[name]
    simulated = name == "triton" and device.type == "cpu" and interpreted()
    if backend.devices and device.type not in backend.devices and not simulated:
        return f"it does not run on {device.type} tensors"
    if backend.dtypes and dtype not in backend.dtypes:
        return f"it does not compute in {str(dtype).removeprefix('torch.')}"
    return None


def choose_backend(name: str, device: torch.device | str, dtype: torch.dtype = torch.float32) -> Choice:
    """The backend that ``name`` stands for, for tensors of this device and type.

    ``auto`` is the first of `PREFERRED` that fits. During an export to ONNX every name stands for ``cpu``, whose
    operators `medvid_scan.onnx` translates: the loops of other backends would be unrolled.

    Raises:
        ScanError: the backend is unknown, not available here, or does not take such tensors.
    """
    if exporting_onnx():
        return Choice("cpu", "translated to ONNX")
    device = torch.device(device)
    if name == "auto":
        passed_over: list[str] = []
        for candidate in PREFERRED:
            reason = misfit(candidate, device, dtype) or absence(candidate)
            if reason is None:
                why = "; ".join(["preferred on this device", *passed_over])
                return Choice(candidate, why, is_routine=not passed_over)
            if not BACKENDS[candidate].devices or device.type in BACKENDS[candidate].devices:
                passed_over.append(f"not {candidate}: {reason}")
    if name not in BACKENDS:
        known = ("auto", *BACKENDS)
        close = difflib.get_close_matches(name, known, n=1)
        meant = f" Did you mean {close[0]!r}?" if close else ""
        raise ScanError(f"No scan backend {name!r}; known: {', '.join(known)}.{meant}")
    missing = absence(name)
    if missing is not None:
        advice = "." if BACKENDS[name].is_installed else f", or install it: {BACKENDS[name].install_here}"
        raise ScanError(f"Scan backend {name!r} cannot be used here: {missing}. Choose auto{advice}")
    unfit = misfit(name, device, dtype)
    if unfit is not None:
        raise ScanError(f"Scan backend {name!r} cannot be used here: {unfit}. Choose auto.")
    return Choice(name, "asked for by name", is_routine=True)


def exporting_onnx() -> bool:
    """Whether ``torch.onnx.export`` is tracing this call."""
    return torch.compiler.is_exporting() and torch.onnx.is_in_onnx_export()


def refuse_tangents(*tensors: Tensor | None) -> None:
    """Refuse forward-mode differentiation, which would silently give our own operators a derivative of zero.

    Raises:
        NotImplementedError: one of the tensors carries a tangent.
    """
    if torch.compiler.is_compiling():
        return
    unpack: Any = forward_ad.unpack_dual
    if any(x is not None and unpack(x).tangent is not None for x in tensors):
        raise NotImplementedError("No forward-mode derivative (torch.func.jvp) here: use scan backend 'reference'.")


def kernels_compiled() -> bool:
    """Whether compiled kernels of backend ``cpu`` are cached on this machine; if not, the first call compiles them."""
    from medvid_scan.lanes import cache_folder

    try:
        return any(cache_folder().rglob("*.nbc"))
    except OSError, RuntimeError:  # without a home directory nothing is cached
        return False


# what torch.compiler.assume_constant_result does, without importing the compiler, which takes seconds
choose_backend._dynamo_marked_constant = True  # type: ignore[attr-defined]
has_cpu_kernels._dynamo_marked_constant = True  # type: ignore[attr-defined]
is_fusing_enabled._dynamo_marked_constant = True  # type: ignore[attr-defined]
