"""Time, peak memory and accuracy of the scan at the sizes of real layers, beside the kernel of mamba-ssm."""

import functools
import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from medvid_scan import doctor
from medvid_scan.backends import absence, choose_backend
from medvid_scan.doctor import Case, Problem

MAMBA_SSM = "mamba-ssm"

_LAYER = Case(length=1, states=16, softplus=True, through_last=False, by_position=True)
LAYERS: Mapping[str, Case] = {
    "Vivim, stage 1": replace(_LAYER, groups=3, channels=128, length=20480),
    "Vivim, stage 3": replace(_LAYER, groups=3, channels=640, length=1280),
    "CNN-Mamba": replace(_LAYER, batch=8, channels=512, length=64, gate=True),
}
"""The scans of one clip of the full Vivim, and of a batch of CNN-Mamba."""

LIMITS: Mapping[str, float] = {"float32": 2e-4, "bfloat16": 2e-2}
"""Largest allowed relative error by type; larger than `doctor.LIMITS`, because the sums are much longer."""

ROUNDS, ENOUGH_S = 20, 3.0
"""Timed calls; fewer, but three at least, if they take longer than this."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One measurement, or the reason why there is none.

    Attributes:
        subject: the layer or model.
        dtype: ``float32`` or ``bfloat16``.
        size: of the input, in words.
        backend: what computed the scan; empty if there is none.
        ms: median time of a call.
        peak_mib: the most memory in use; None if the device does not tell.
        error: relative distance from the reference; None for the reference itself.
        note: what else a reader should know, such as why nothing was measured.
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

    def judged(self, error: float, limit: float) -> Row:
        """Return the row with its error, marked if that is too large or not finite."""
        if error <= limit:
            return replace(self, error=error)
        return replace(self, error=error if error < float("inf") else None, note="WRONG numbers", failed=True)

    def stopped_by(self, error: Exception) -> Row:
        """Return the row with the reason why it has no figures."""
        if out_of_memory(error):
            return replace(self, note="out of memory")
        first = str(error).strip().partition("\n")[0]
        return replace(self, note=f"FAILED with {type(error).__name__}: {first}", failed=True)


def out_of_memory(error: Exception) -> bool:
    """Whether an error says so; only CUDA's allocator has a class for it."""
    messages = ("out of memory", "can't allocate memory", "not enough memory", "Invalid buffer size")
    return any(words in str(error) for words in messages) or isinstance(error, torch.OutOfMemoryError | MemoryError)


def median_ms(call: Callable[[], object], device: str) -> float:
    """Return the median time of a call, after two that compile kernels and fill caches."""
    call()
    call()
    times: list[float] = []
    while len(times) < ROUNDS and (len(times) < 3 or sum(times) < ENOUGH_S):
        started = doctor.now(device)
        call()
        times.append(doctor.now(device) - started)
    return 1000 * statistics.median(times)


def reset_peak(device: str) -> None:
    """Give cached memory back, and begin to watch for a new peak."""
    if device.startswith("cuda"):
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats(device)
    elif device.startswith("mps"):
        torch.mps.empty_cache()


def peak_mib(device: str) -> float | None:
    """Return the peak of a GPU's memory since `reset_peak`. Apple's keeps none, but its cache holds what was needed."""
    if device.startswith("cuda"):
        return torch.cuda.max_memory_allocated(device) / 2**20
    return torch.mps.driver_allocated_memory() / 2**20 if device.startswith("mps") else None


def scan_rows(name: str, case: Case, device: str, dtypes: list[str]) -> list[Row]:
    """Measure forward and backward of one layer's scan: by our kernels, in plain PyTorch, and by mamba-ssm."""
    size = f"{case.batch} x {case.groups * case.channels} x {case.length}"
    rows = []
    for dtype in dtypes:
        problem = doctor.random_problem(case, getattr(torch, dtype))
        exact = problem.to("cpu" if device.startswith("mps") else device, torch.float64)
        wanted = {key: x.cpu() for key, x in doctor.solve(exact, case.softplus, "torch").items()}
        del exact
        for way in _ways(device):
            row = Row(subject=name, dtype=dtype, size=size, backend=way)
            try:
                rows.append(_measured(row, problem, wanted, device))
            except Exception as error:  # any error: the other rows are still of use
                rows.append(row.stopped_by(error))
    return rows


def _ways(device: str) -> list[str]:
    usual = choose_backend("auto", device).name
    rival = [MAMBA_SSM] if device.startswith("cuda") and absence("mamba_ssm") is None else []
    return [*([] if usual in ("torch", "mamba_ssm") else [usual]), "torch", *rival]


def _measured(row: Row, problem: Problem, wanted: Mapping[str, Tensor], device: str) -> Row:
    """Fill in a row; each kernel gets its inputs in the layout that it is made for."""
    if row.backend == MAMBA_SSM:
        packed = {name: x.contiguous() for name, x in problem.inputs.items()}
        problem = Problem(packed, None, (problem.grads[0].contiguous(),))
        call = functools.partial(doctor.differentiate, problem.to(device), _by_mamba_ssm)
    else:
        call = functools.partial(doctor.solve, problem.to(device), True, row.backend)
    error, _ = doctor.worst_error(call(), wanted, "")
    reset_peak(device)
    ms = median_ms(call, device)
    return replace(row, ms=ms, peak_mib=peak_mib(device)).judged(error, LIMITS[row.dtype])


def _by_mamba_ssm(**inputs: Tensor) -> tuple[Tensor, Tensor]:
    """Scan by mamba-ssm's own function: backend ``mamba_ssm`` would convert and copy the inputs."""
    from mamba_ssm.ops.selective_scan_interface import selective_scan_fn

    channel_axes = {"u": 1, "delta": 1, "z": 1, "A": 0, "D": 0, "delta_bias": 0}
    flat = inputs | {name: inputs[name].flatten(at, at + 1) for name, at in channel_axes.items() if name in inputs}
    y, last = selective_scan_fn(**flat, delta_softplus=True, return_last_state=True)
    return y.view(inputs["u"].shape), last.unflatten(1, inputs["u"].shape[1:3])
