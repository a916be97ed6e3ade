"""Benchmark the time, peak memory and accuracy of the scan at the sizes of real layers, against mamba-ssm's kernel."""

import functools
import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from medvid_scan import doctor
from medvid_scan.backends import choose_backend, explain_unavailability
from medvid_scan.doctor import ScanCase, ScanProblem

MAMBA_SSM = "mamba-ssm"

_LAYER = ScanCase(length=1, states=16, softplus=True, differentiates_last_state=False, channels_last=True)
LAYERS: Mapping[str, ScanCase] = {
    "Vivim, stage 1": replace(_LAYER, groups=3, channels=128, length=20480),
    "Vivim, stage 3": replace(_LAYER, groups=3, channels=640, length=1280),
    "CNN-Mamba": replace(_LAYER, batch=8, channels=512, length=64, has_gate=True),
}
"""The scans of one clip of the full Vivim, and of a batch of CNN-Mamba."""

ERROR_LIMITS: Mapping[str, float] = {"float32": 2e-4, "bfloat16": 2e-2}
"""Largest allowed relative error by type; larger than `doctor.ERROR_LIMITS`, because the sums are much longer."""

MAX_ROUNDS = 20
"""The number of timed calls, unless they exceed the time budget."""

TIMING_BUDGET_S = 3.0
"""Timing stops after this many seconds, but not before three calls."""


@dataclass(frozen=True, kw_only=True)
class BenchmarkRow:
    """One measurement, or the reason why there is none.

    Attributes:
        subject: the layer or model.
        dtype: ``float32`` or ``bfloat16``.
        size: the size of the input, as text.
        backend: the scan backend; empty if the model has no scan.
        ms: the median time of a call.
        peak_mib: the peak memory; None if the device does not report it.
        error: the relative distance from the reference; None for the reference itself.
        note: a comment, such as why nothing was measured.
        failed: whether the numbers are wrong, or there was an error other than a lack of memory.
    """

    subject: str
    dtype: str = ""
    size: str = ""
    backend: str = ""
    ms: float | None = None
    peak_mib: float | None = None
    error: float | None = None
    note: str = ""
    failed: bool = False

    def with_error(self, error: float, limit: float) -> BenchmarkRow:
        """Return a copy with its numerical error, marked as failed if that exceeds the limit or is not finite."""
        if error <= limit:
            return replace(self, error=error)
        return replace(self, error=error if error < float("inf") else None, note="WRONG numbers", failed=True)

    def with_exception(self, error: Exception) -> BenchmarkRow:
        """Return a copy that records the exception which prevented the measurement."""
        if is_out_of_memory(error):
            return replace(self, note="out of memory")
        first_line = str(error).strip().partition("\n")[0]
        return replace(self, note=f"FAILED with {type(error).__name__}: {first_line}", failed=True)


def is_out_of_memory(error: Exception) -> bool:
    """Whether an exception means out of memory. Only CUDA's allocator has a class for it, so messages are matched."""
    messages = ("out of memory", "can't allocate memory", "not enough memory", "Invalid buffer size")
    return any(message in str(error) for message in messages) or isinstance(error, torch.OutOfMemoryError | MemoryError)


def measure_median_ms(call: Callable[[], object], device: str) -> float:
    """Return the median time of a call, after two warm-up calls that compile kernels and fill caches."""
    call()
    call()
    times: list[float] = []
    while len(times) < MAX_ROUNDS and (len(times) < 3 or sum(times) < TIMING_BUDGET_S):
        started = doctor.get_synchronised_time(device)
        call()
        times.append(doctor.get_synchronised_time(device) - started)
    return 1000 * statistics.median(times)


def reset_peak(device: str) -> None:
    """Release cached GPU memory, and reset the peak statistics."""
    if device.startswith("cuda"):
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats(device)
    elif device.startswith("mps"):
        torch.mps.empty_cache()


def get_peak_mib(device: str) -> float | None:
    """Return the peak GPU memory since `reset_peak`; None on a CPU. MPS has no peak, so its cache size is used."""
    if device.startswith("cuda"):
        return torch.cuda.max_memory_allocated(device) / 2**20
    return torch.mps.driver_allocated_memory() / 2**20 if device.startswith("mps") else None


def benchmark_scan(name: str, case: ScanCase, device: str, dtypes: list[str]) -> list[BenchmarkRow]:
    """Measure forward and backward of one layer's scan: by our kernels, in plain PyTorch, and by mamba-ssm."""
    size = f"{case.batch} x {case.groups * case.channels} x {case.length}"
    rows = []
    for dtype in dtypes:
        problem = doctor.make_random_problem(case, getattr(torch, dtype))
        float64_problem = problem.to("cpu" if device.startswith("mps") else device, torch.float64)
        expected = {
            key: x.cpu() for key, x in doctor.differentiate_scan(float64_problem, case.softplus, "torch").items()
        }
        del float64_problem
        for backend in _list_backends(device):
            row = BenchmarkRow(subject=name, dtype=dtype, size=size, backend=backend)
            try:
                rows.append(_measure_backend(row, problem, expected, device))
            except Exception as error:  # any error: the other rows are still of use
                rows.append(row.with_exception(error))
    return rows


def _list_backends(device: str) -> list[str]:
    """Return the backends to time: the default one, plain PyTorch, and mamba-ssm if it is available."""
    default = choose_backend("auto", device).name
    backends = ["torch"] if default in ("torch", "mamba_ssm") else [default, "torch"]
    if device.startswith("cuda") and explain_unavailability("mamba_ssm") is None:
        backends.append(MAMBA_SSM)
    return backends


def _measure_backend(
    row: BenchmarkRow, problem: ScanProblem, expected: Mapping[str, Tensor], device: str
) -> BenchmarkRow:
    """Fill in a row; each kernel gets its inputs in the layout that it is made for."""
    if row.backend == MAMBA_SSM:
        packed = {name: x.contiguous() for name, x in problem.inputs.items()}
        problem = ScanProblem(packed, None, (problem.grads[0].contiguous(),))
        call = functools.partial(doctor.differentiate, problem.to(device), _run_mamba_ssm)
    else:
        call = functools.partial(doctor.differentiate_scan, problem.to(device), True, row.backend)
    error, _ = doctor.find_worst_error(call(), expected, "")
    reset_peak(device)
    ms = measure_median_ms(call, device)
    return replace(row, ms=ms, peak_mib=get_peak_mib(device)).with_error(error, ERROR_LIMITS[row.dtype])


def _run_mamba_ssm(**inputs: Tensor) -> tuple[Tensor, Tensor]:
    """Call mamba-ssm's function directly, since backend ``mamba_ssm`` would convert and copy the inputs."""
    from mamba_ssm.ops.selective_scan_interface import selective_scan_fn

    channel_axes = {"u": 1, "delta": 1, "z": 1, "A": 0, "D": 0, "delta_bias": 0}
    flat = inputs | {
        name: inputs[name].flatten(axis, axis + 1) for name, axis in channel_axes.items() if name in inputs
    }
    y, last = selective_scan_fn(**flat, delta_softplus=True, return_last_state=True)
    return y.view(inputs["u"].shape), last.unflatten(1, inputs["u"].shape[1:3])
