"""The checks of ``medvid-run doctor``: compare every scan backend on this machine with the float64 reference.

`check_backend` is the entry point. Every comparison takes the same steps:

1. A `ScanCase` gives the sizes and options.
2. A `ScanProblem` holds seeded random inputs of those sizes.
3. `differentiate` runs an operator forward and backward on them, once with the backend and once with the reference.
4. `find_worst_error` returns the largest relative error of all outputs and gradients.

Besides the scan, a backend's other kernels are compared: the causal convolution, the depth-wise convolution (``cpu``),
and the fused mixer (``triton``).
"""

import functools
import importlib.metadata
import math
import platform
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from medvid_scan import conv
from medvid_scan.backends import (
    BACKENDS,
    explain_incompatibility,
    explain_unavailability,
    is_fusing_enabled,
    is_triton_interpreted,
)
from medvid_scan.depthwise import depthwise_conv
from medvid_scan.mamba import SpatioTemporalMixer
from medvid_scan.scan import grouped_scan

ERROR_LIMITS: Mapping[torch.dtype, float] = {torch.float32: 2e-5, torch.bfloat16: 8e-3, torch.float16: 1e-3}
"""Largest allowed relative error by dtype of u; in half precision, one unit in the last place of the result."""

MIXER_ROUNDINGS = 8
"""The error of a whole mixer is divided by this, since it rounds its intermediate results, forward and backward."""

LIBRARIES = ("medvid-scan", "torch", "numba", "triton", "mamba-ssm")


@dataclass(frozen=True, kw_only=True)
class ScanCase:
    """The sizes and options of a scan on which backends are compared.

    Attributes:
        length: number of positions L.
        states: number of states N.
        batch: batch size B.
        groups: number of groups G.
        channels: channels R per group.
        softplus: whether delta passes through softplus, after a bias; otherwise delta is sampled positive.
        has_gate: whether the gate z and the skip weights D are given.
        has_initial_state: whether an initial state is given.
        differentiates_last_state: whether gradients also flow through the last state.
        has_random_order: whether every group scans the positions in a different random order.
        channels_last: whether the channels of a position are contiguous in memory, as in the mixers.
    """

    length: int
    states: int
    batch: int = 1
    groups: int = 1
    channels: int = 1
    softplus: bool = False
    has_gate: bool = False
    has_initial_state: bool = False
    differentiates_last_state: bool = True
    has_random_order: bool = False
    channels_last: bool = False


CASES = (
    ScanCase(length=1, states=5, channels=3),
    ScanCase(length=63, states=1, groups=2, channels=3, softplus=True, has_initial_state=True),
    ScanCase(
        length=65,
        states=16,
        batch=2,
        channels=17,
        softplus=True,
        has_gate=True,
        has_initial_state=True,
        channels_last=True,
    ),
    ScanCase(length=257, states=5, groups=3, channels=5, has_gate=True, has_random_order=True),
    ScanCase(
        length=257,
        states=16,
        groups=3,
        channels=18,
        softplus=True,
        has_gate=True,
        has_initial_state=True,
        has_random_order=True,
        channels_last=True,
    ),
)
"""Sizes at which kernels tend to fail: a single step, just under and over a chunk of 64, no multiple of a vector."""

SPEED_CASE = ScanCase(length=1024, states=16, channels=128, softplus=True, has_gate=True)
"""The problem on which speed is measured."""

MAX_TIMING_ROUNDS = 5
"""The largest number of times that each backend is timed."""

TIMING_BUDGET_S = 0.5
"""No new round of timing starts after this many seconds."""


@dataclass(frozen=True)
class ScanProblem:
    """The tensors for one forward and backward pass.

    Attributes:
        inputs: the operator's differentiable arguments, by name.
        order: the scan order of each group, if there is one.
        grads: the incoming gradient of y and, optionally, that of the last state.
    """

    inputs: Mapping[str, Tensor]
    order: Tensor | None
    grads: tuple[Tensor, ...]

    def to(self, device: torch.device | str, dtype: torch.dtype | None = None) -> ScanProblem:
        """Return a copy on another device, with all tensors of one type."""
        return ScanProblem(
            {name: x.to(device, dtype) for name, x in self.inputs.items()},
            None if self.order is None else self.order.to(device),
            tuple(grad.to(device, dtype) for grad in self.grads),
        )


# -- What is installed


def get_versions() -> dict[str, str]:
    """Return the versions of all software that affects the scan."""
    version_by_name = {"python": platform.python_version()}
    for name in LIBRARIES:
        try:
            version_by_name[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            version_by_name[name] = "absent"
    return version_by_name


def describe_devices() -> dict[str, str]:
    """Return the devices that PyTorch can use here, with descriptions."""
    capability = torch.backends.cpu.get_cpu_capability()
    descriptions = {"cpu": f"{platform.machine()}, {capability}"}
    for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0):
        descriptions[f"cuda:{index}"] = torch.cuda.get_device_name(index)
    if torch.backends.mps.is_available():
        descriptions["mps"] = "Apple's GPU"
    return descriptions


def list_backend_device_pairs() -> list[tuple[str, str]]:
    """Return every available backend with every device it runs on."""
    return [
        (name, device)
        for name in BACKENDS
        if explain_unavailability(name) is None
        for device in describe_devices()
        if explain_incompatibility(name, torch.device(device), torch.float32) is None
    ]


# -- Comparing a backend with the reference


def check_backend(backend: str, device: str) -> dict[str, Any]:
    """Compare a backend with the reference on `CASES`, in every dtype that it accepts, and time it.

    Triton's interpreter gets fewer and smaller cases, in float32 only, and is not timed.

    Returns:
        The results as ``--json`` prints them: the worst ``errors`` by dtype of u, any ``problem`` in one line, and,
        unless there is a problem, the speed of the forward and backward pass together.
    """
    errors = {}
    problems = []
    speed = None
    try:
        for dtype in _iterate_dtypes(backend, device):
            name = str(dtype).removeprefix("torch.")
            limit = ERROR_LIMITS[dtype]
            error, location = _compare_with_reference(backend, device, dtype)
            worst = error if math.isfinite(error) else None  # JSON has no infinity
            errors[name] = {"worst": worst, "where": location, "limit": limit}
            if error > limit:
                problems.append(f"{name}: relative error {error:.1e} in {location}, the limit is {limit:.0e}")
        if not problems and not _is_interpreted(backend):
            speed = _measure_speed(backend, device)
    except Exception as failure:  # any error: reporting it is the purpose of this check
        problems = [f"{type(failure).__name__}: {' '.join(str(failure).split())}"]
    problem = "; ".join(problems) or None
    return {
        "device": device,
        "ok": not problems,
        "problem": problem,
        "errors": errors,
        "speed_relative_to_torch": speed,
    }


def _iterate_dtypes(backend: str, device: str) -> Iterator[torch.dtype]:
    """Yield the dtypes in which a backend is compared."""
    dtypes = [torch.float32] if _is_interpreted(backend) else list(ERROR_LIMITS)
    for dtype in dtypes:
        if explain_incompatibility(backend, torch.device(device), dtype) is None:
            yield dtype


def _compare_with_reference(backend: str, device: str, dtype: torch.dtype) -> tuple[float, str]:
    """Compare a backend with the reference on all cases, and return the largest error with its location."""
    errors = []
    for case in _select_cases(backend):
        errors.append(_compare_scan(case, backend, device, dtype))
        if backend in conv.MODULES:
            errors.append(_compare_conv(case, backend, device, dtype))
    if backend == "cpu" and dtype == torch.float32:  # the only type that this kernel computes in
        errors.append(_compare_depthwise())
    if backend == "triton" and is_fusing_enabled():  # mixers then use the fused kernels
        errors.append(_compare_mixer(backend, device, dtype))
    return max(errors)


def _select_cases(backend: str) -> list[ScanCase]:
    """Return the cases a backend is compared on."""
    if backend == "mamba_ssm":  # it takes no initial state and gives no gradient through the last one
        return [replace(case, has_initial_state=False, differentiates_last_state=False) for case in CASES]
    if _is_interpreted(backend):  # a thousand times slower
        return [replace(case, batch=1, states=min(case.states, 2)) for case in CASES[:-1]]
    return [*CASES]


def _is_interpreted(backend: str) -> bool:
    return backend == "triton" and is_triton_interpreted()


def differentiate(problem: ScanProblem, compute: Callable[..., Sequence[Tensor]]) -> dict[str, Tensor]:
    """Run a function forward and backward. Return y, the last state if there is one, and each input's gradient."""
    inputs = {name: x.detach().requires_grad_() for name, x in problem.inputs.items()}
    outputs = compute(**inputs)
    grads = torch.autograd.grad(outputs[: len(problem.grads)], [*inputs.values()], problem.grads)
    results = {name: x.detach() for name, x in zip(("y", "last state"), outputs, strict=False)}
    return results | {f"the gradient of {name}": grad for name, grad in zip(inputs, grads, strict=True)}


def find_worst_error(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor], context: str) -> tuple[float, str]:
    """Return the largest error, relative to the largest expected value, and where it occurred."""
    errors = []
    for name, reference in expected.items():
        result = actual[name]
        if result.shape != reference.shape:
            raise ValueError(f"{name} {context} has shape {tuple(result.shape)}, not {tuple(reference.shape)}.")
        scale = reference.abs().max().clamp(min=torch.finfo(reference.dtype).tiny)
        error = float((result.cpu().double() - reference).abs().max() / scale)
        errors.append((math.inf if math.isnan(error) else error, f"{name} {context}"))
    return max(errors)


# -- The scan


def _compare_scan(case: ScanCase, backend: str, device: str, dtype: torch.dtype) -> tuple[float, str]:
    problem = make_random_problem(case, dtype).to(device)
    actual = differentiate_scan(problem, case.softplus, backend)
    return find_worst_error(actual, _compute_scan_reference(case, dtype), f"at length {case.length}")


@functools.cache
def _compute_scan_reference(case: ScanCase, dtype: torch.dtype) -> dict[str, Tensor]:
    problem = make_random_problem(case, dtype).to("cpu", torch.float64)
    return differentiate_scan(problem, case.softplus, "reference")


def differentiate_scan(problem: ScanProblem, softplus: bool, backend: str) -> dict[str, Tensor]:
    """Return the outputs and gradients of the scan."""
    scan = functools.partial(grouped_scan, delta_softplus=softplus, order=problem.order, backend=backend)
    return differentiate(problem, scan)


def make_random_problem(case: ScanCase, dtype: torch.dtype) -> ScanProblem:
    """Return seeded random inputs for a case. Tensors that a layer keeps in float32 are float32 here too."""
    generator = torch.Generator().manual_seed(0)
    sequence_shape = (case.batch, case.groups, case.channels, case.length)
    bc_shape = (case.batch, case.groups, case.states, case.length)
    state_shape = (case.batch, case.groups, case.channels, case.states)
    parameter_shape = (case.groups, case.channels)

    def sample_normal(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
        x = torch.randn(shape, generator=generator).to(dtype)
        is_channels_last = case.channels_last and shape[-1] == case.length
        return x.transpose(-1, -2).contiguous().transpose(-1, -2) if is_channels_last else x

    delta = sample_normal(*sequence_shape, dtype=dtype)
    inputs = {
        "u": sample_normal(*sequence_shape, dtype=dtype),
        "delta": delta if case.softplus else delta.abs() / 2,
        # Some states decay slowly, and so reach across chunks.
        "A": -2 * torch.rand(state_shape[1:], generator=generator),
        "B": sample_normal(*bc_shape, dtype=dtype),
        "C": sample_normal(*bc_shape, dtype=dtype),
    }
    if case.has_gate:
        inputs |= {"D": sample_normal(*parameter_shape), "z": sample_normal(*sequence_shape, dtype=dtype)}
    if case.softplus:
        inputs["delta_bias"] = sample_normal(*parameter_shape)
    if case.has_initial_state:
        inputs["initial_state"] = sample_normal(*state_shape)
    # All of these are sampled in every case, so that the options do not change the random numbers.
    order = torch.stack([torch.randperm(case.length, generator=generator) for _ in range(case.groups)]).int()
    grad_y = sample_normal(*sequence_shape, dtype=dtype)
    grad_last_state = sample_normal(*state_shape)
    grads = (grad_y, grad_last_state) if case.differentiates_last_state else (grad_y,)
    return ScanProblem(inputs, order if case.has_random_order else None, grads)


# -- The convolutions and the mixer


def _compare_conv(case: ScanCase, backend: str, device: str, dtype: torch.dtype) -> tuple[float, str]:
    actual = _differentiate_conv(_make_conv_problem(case, dtype).to(device), backend)
    expected = _compute_conv_reference(case, dtype)
    return find_worst_error(actual, expected, f"of the convolution at length {case.length}")


@functools.cache
def _compute_conv_reference(case: ScanCase, dtype: torch.dtype) -> dict[str, Tensor]:
    return _differentiate_conv(_make_conv_problem(case, dtype).to("cpu", torch.float64), "reference")


def _differentiate_conv(problem: ScanProblem, backend: str) -> dict[str, Tensor]:
    """Return the output and gradients of the causal convolution that precedes the scan."""
    return differentiate(problem, lambda **x: [conv.grouped_causal_conv(**x, order=problem.order, backend=backend)])


@functools.cache
def _make_conv_problem(case: ScanCase, dtype: torch.dtype) -> ScanProblem:
    """The convolution of u, with the orders and incoming gradients of the scan's problem."""
    scan_problem = make_random_problem(case, dtype)
    generator = torch.Generator().manual_seed(1)
    weight = torch.randn(case.groups, case.channels, 4, generator=generator)
    inputs = {"x": scan_problem.inputs["u"][:, 0], "weight": weight, "bias": weight.mean(-1)}
    return ScanProblem(inputs, scan_problem.order, scan_problem.grads[:1])


def _compare_depthwise() -> tuple[float, str]:
    expected = _differentiate_depthwise(torch.float64)
    actual = _differentiate_depthwise(torch.float32)
    return find_worst_error(actual, expected, "of the depth-wise convolution")


def _differentiate_depthwise(dtype: torch.dtype) -> dict[str, Tensor]:
    """Return y and the gradients of the convolution of tokens: PyTorch's in float64, the kernel's in float32."""
    generator = torch.Generator().manual_seed(2)
    shapes = {"x": (2, 3, 7, 5, 17), "weight": (17, 3, 3, 3), "bias": (17,)}
    inputs = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    grad_y = torch.randn(shapes["x"], generator=generator)
    problem = ScanProblem(inputs, order=None, grads=(grad_y,))
    return differentiate(problem.to("cpu", dtype), lambda **x: [depthwise_conv(**x)])


def _compare_mixer(backend: str, device: str, dtype: torch.dtype) -> tuple[float, str]:
    expected = _differentiate_mixer("reference", "cpu", torch.float64, input_dtype=dtype)
    actual = _differentiate_mixer(backend, device, dtype, input_dtype=dtype)
    error, location = find_worst_error(actual, expected, "of a mixer")
    return error / MIXER_ROUNDINGS, location


def _differentiate_mixer(backend: str, device: str, dtype: torch.dtype, input_dtype: torch.dtype) -> dict[str, Tensor]:
    """Return a mixer's output and gradients, computed in `dtype` from inputs that were rounded to `input_dtype`."""
    generator = torch.Generator().manual_seed(3)
    width, states, frames, length = (4, 2, 3, 9) if _is_interpreted("triton") else (40, 16, 5, 135)
    with torch.device("meta"):  # its own initialisation would draw from the global generator
        mixer = SpatioTemporalMixer(width, states, scan_backend=backend)
    shapes = {"tokens": (2, length, width)} | {name: x.shape for name, x in mixer.named_parameters()}
    inputs = {name: torch.randn(shape, generator=generator) / math.sqrt(shape[-1]) for name, shape in shapes.items()}
    grad_y = torch.randn(shapes["tokens"], generator=generator)
    problem = ScanProblem(inputs, order=None, grads=(grad_y,)).to("cpu", input_dtype)

    def compute(tokens: Tensor, **parameters: Tensor) -> list[Tensor]:
        return [torch.func.functional_call(mixer, parameters, (tokens, frames))]

    return differentiate(problem.to(device, dtype), compute)


# -- Speed


def _measure_speed(backend: str, device: str) -> float:
    """Return the speed as a multiple of backend ``torch``'s; both are timed in turn, the best time of each counts."""
    problem = make_random_problem(SPEED_CASE, torch.float32).to(device)
    best_seconds = {"torch": math.inf, backend: math.inf}
    started = time.perf_counter()
    for _ in range(MAX_TIMING_ROUNDS):
        for name in best_seconds:
            before = get_synchronised_time(device)
            differentiate_scan(problem, SPEED_CASE.softplus, name)
            best_seconds[name] = min(best_seconds[name], get_synchronised_time(device) - before)
        if time.perf_counter() - started > TIMING_BUDGET_S:
            break
    return best_seconds["torch"] / best_seconds[backend]


def get_synchronised_time(device: str) -> float:
    """Return the time in seconds, once the device has finished its work."""
    if device != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
