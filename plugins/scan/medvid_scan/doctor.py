"""The checks of ``medvid-run doctor``: whether every backend on this machine computes the scan as defined."""

import functools
import importlib.metadata
import math
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from medvid_scan import conv
from medvid_scan.backends import BACKENDS, absence, interpreted, is_fusing_enabled, misfit
from medvid_scan.depthwise import depthwise_conv
from medvid_scan.mamba import SpatioTemporalMixer
from medvid_scan.scan import grouped_scan

LIMITS: Mapping[torch.dtype, float] = {torch.float32: 2e-5, torch.bfloat16: 8e-3, torch.float16: 1e-3}
"""Largest allowed relative error by type of u; in half precision one unit in the last place of the result."""

MIXER_ROUNDINGS = 8
"""The error of a mixer is divided by this: it rounds what passes between its steps, forward and backward."""

LIBRARIES = ("medvid-scan", "torch", "numba", "triton", "mamba-ssm")


@dataclass(frozen=True, kw_only=True)
class Case:
    """A problem on which backends are compared.

    Attributes:
        length: number of positions L.
        states: number of states N.
        batch: batch size B.
        groups: number of groups G.
        channels: channels R per group.
        softplus: whether delta passes through softplus, after a bias; otherwise delta is drawn positive.
        gate: whether z and D are given.
        start: whether an initial state is given.
        through_last: whether gradients also flow through the last state.
        order: whether every group visits the positions in a random order of its own.
        by_position: whether the channels of a position are contiguous in memory, as in the mixers.
    """

    length: int
    states: int
    batch: int = 1
    groups: int = 1
    channels: int = 1
    softplus: bool = False
    gate: bool = False
    start: bool = False
    through_last: bool = True
    order: bool = False
    by_position: bool = False


CASES = (
    Case(length=1, states=5, channels=3),
    Case(length=63, states=1, groups=2, channels=3, softplus=True, start=True),
    Case(length=65, states=16, batch=2, channels=17, softplus=True, gate=True, start=True, by_position=True),
    Case(length=257, states=5, groups=3, channels=5, gate=True, order=True),
    Case(
        length=257,
        states=16,
        groups=3,
        channels=18,
        softplus=True,
        gate=True,
        start=True,
        order=True,
        by_position=True,
    ),
)
"""Sizes at which kernels tend to fail: a single step, just under and over a chunk of 64, no multiple of a vector."""

SPEED = Case(length=1024, states=16, channels=128, softplus=True, gate=True)
"""The problem on which speed is measured."""

ENOUGH_S = 0.5
"""No new round of timing starts after this many seconds."""


@dataclass(frozen=True)
class Problem:
    """Inputs by name, the order of each group, and the incoming gradients of y and the last state."""

    inputs: Mapping[str, Tensor]
    order: Tensor | None
    grads: tuple[Tensor, ...]

    def to(self, device: torch.device | str, dtype: torch.dtype | None = None) -> Problem:
        """Return a copy on another device, with all tensors of one type."""
        return Problem(
            {name: x.to(device, dtype) for name, x in self.inputs.items()},
            None if self.order is None else self.order.to(device),
            tuple(grad.to(device, dtype) for grad in self.grads),
        )


def versions() -> dict[str, str]:
    """Return the versions of all software that affects the scan."""
    found = {"python": platform.python_version()}
    for name in LIBRARIES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = "absent"
    return found


def devices() -> dict[str, str]:
    """Return the devices that PyTorch can use here, with descriptions."""
    capability = torch.backends.cpu.get_cpu_capability()
    found = {"cpu": f"{platform.machine()}, {capability}"}
    for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0):
        found[f"cuda:{index}"] = torch.cuda.get_device_name(index)
    if torch.backends.mps.is_available():
        found["mps"] = "Apple's GPU"
    return found


def pairs() -> list[tuple[str, str]]:
    """Return every available backend with every device it runs on."""
    return [
        (name, device)
        for name in BACKENDS
        if absence(name) is None
        for device in devices()
        if misfit(name, torch.device(device), torch.float32) is None
    ]


def check(backend: str, device: str) -> dict[str, Any]:
    """Compare a backend with the definition on `CASES`, in every type it takes, and time it.

    Triton's interpreter gets fewer and smaller cases, in float32 only, and is not timed.

    Returns:
        The findings as ``--json`` prints them: the worst ``errors`` by the name of u's type, any ``problem`` in one
        line, and the speed of forward and backward together unless there is a problem.
    """
    errors = {}
    wrong = []
    speed = None
    try:
        for dtype in [torch.float32] if _simulated(backend) else LIMITS:
            if misfit(backend, torch.device(device), dtype) is None:
                name = str(dtype).removeprefix("torch.")
                limit = LIMITS[dtype]
                error, where = _compare(backend, device, dtype)
                worst = error if math.isfinite(error) else None  # JSON has no infinity
                errors[name] = {"worst": worst, "where": where, "limit": limit}
                if error > limit:
                    wrong.append(f"{name}: relative error {error:.1e} in {where}, the limit is {limit:.0e}")
        speed = None if wrong or _simulated(backend) else _speed(backend, device)
    except Exception as failure:  # any error: reporting it is the purpose of this check
        wrong = [f"{type(failure).__name__}: {' '.join(str(failure).split())}"]
    problem = "; ".join(wrong) or None
    return {"device": device, "ok": not wrong, "problem": problem, "errors": errors, "speed_relative_to_torch": speed}


def random_problem(case: Case, dtype: torch.dtype) -> Problem:
    """A random problem; tensors that a layer keeps in float32 are float32 here too."""
    g = torch.Generator().manual_seed(0)
    sequence = (case.batch, case.groups, case.channels, case.length)
    weights = (case.batch, case.groups, case.states, case.length)
    state = (case.batch, case.groups, case.channels, case.states)
    parameter = sequence[1:3]

    def normal(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
        x = torch.randn(shape, generator=g).to(dtype)
        by_position = case.by_position and shape[-1] == case.length
        return x.transpose(-1, -2).contiguous().transpose(-1, -2) if by_position else x

    delta = normal(*sequence, dtype=dtype)
    inputs = {
        "u": normal(*sequence, dtype=dtype),
        "delta": delta if case.softplus else delta.abs() / 2,
        "A": -2 * torch.rand(state[1:], generator=g),  # some states decay slowly, and so reach across chunks
        "B": normal(*weights, dtype=dtype),
        "C": normal(*weights, dtype=dtype),
    }
    if case.gate:
        inputs |= {"D": normal(*parameter), "z": normal(*sequence, dtype=dtype)}
    if case.softplus:
        inputs["delta_bias"] = normal(*parameter)
    if case.start:
        inputs["initial_state"] = normal(*state)
    order = torch.stack([torch.randperm(case.length, generator=g) for _ in range(case.groups)]).int()
    grads = (normal(*sequence, dtype=dtype), normal(*state))
    return Problem(inputs, order if case.order else None, grads[: 1 + case.through_last])


def differentiate(problem: Problem, compute: Callable[..., Sequence[Tensor]]) -> dict[str, Tensor]:
    """Return what a function makes of the inputs, which is y and perhaps the last state, and the gradient of each."""
    inputs = {name: x.detach().requires_grad_() for name, x in problem.inputs.items()}
    outputs = compute(**inputs)
    grads = torch.autograd.grad(outputs[: len(problem.grads)], [*inputs.values()], problem.grads)
    found = {name: x.detach() for name, x in zip(("y", "last state"), outputs, strict=False)}
    return found | {f"the gradient of {name}": grad for name, grad in zip(inputs, grads, strict=True)}


def solve(problem: Problem, softplus: bool, backend: str) -> dict[str, Tensor]:
    """`differentiate` the scan."""
    scan = functools.partial(grouped_scan, delta_softplus=softplus, order=problem.order, backend=backend)
    return differentiate(problem, scan)


def _convolve(problem: Problem, backend: str) -> dict[str, Tensor]:
    """`differentiate` the convolution in front of the scan."""
    return differentiate(problem, lambda **x: [conv.grouped_causal_conv(**x, order=problem.order, backend=backend)])


@functools.cache
def _wanted(case: Case, dtype: torch.dtype) -> dict[str, Tensor]:
    return solve(random_problem(case, dtype).to("cpu", torch.float64), case.softplus, "reference")


@functools.cache
def _conv_problem(case: Case, dtype: torch.dtype) -> Problem:
    """The convolution of u, with the orders and incoming gradients of the scan's problem."""
    scan = random_problem(case, dtype)
    g = torch.Generator().manual_seed(1)
    weight = torch.randn(case.groups, case.channels, 4, generator=g)
    inputs = {"x": scan.inputs["u"][:, 0], "weight": weight, "bias": weight.mean(-1)}
    return Problem(inputs, scan.order, scan.grads[:1])


@functools.cache
def _conv_wanted(case: Case, dtype: torch.dtype) -> dict[str, Tensor]:
    return _convolve(_conv_problem(case, dtype).to("cpu", torch.float64), "reference")


def _depthwise(dtype: torch.dtype) -> dict[str, Tensor]:
    """Return y and the gradients of the convolution of tokens: PyTorch's in float64, the kernel's in float32."""
    g = torch.Generator().manual_seed(2)
    shapes = {"x": (2, 3, 7, 5, 17), "weight": (17, 3, 3, 3), "bias": (17,)}
    inputs = {name: torch.randn(shape, generator=g) for name, shape in shapes.items()}
    problem = Problem(inputs, None, (torch.randn(shapes["x"], generator=g),))
    return differentiate(problem.to("cpu", dtype), lambda **x: [depthwise_conv(**x)])


def _mix(backend: str, device: str, dtype: torch.dtype, rounding: torch.dtype) -> dict[str, Tensor]:
    """Return the output and the gradients of a whole mixer with three orders, whose inputs are rounded to a type."""
    g = torch.Generator().manual_seed(3)
    width, states, frames, length = (4, 2, 3, 9) if _simulated("triton") else (40, 16, 5, 135)
    with torch.device("meta"):  # its own initialisation would draw from the global generator
        mixer = SpatioTemporalMixer(width, states, scan_backend=backend)
    shapes = {"tokens": (2, length, width)} | {name: x.shape for name, x in mixer.named_parameters()}
    inputs = {name: torch.randn(shape, generator=g) / math.sqrt(shape[-1]) for name, shape in shapes.items()}
    problem = Problem(inputs, None, (torch.randn(shapes["tokens"], generator=g),)).to("cpu", rounding)

    def compute(tokens: Tensor, **parameters: Tensor) -> list[Tensor]:
        return [torch.func.functional_call(mixer, parameters, (tokens, frames))]

    return differentiate(problem.to(device, dtype), compute)


def _compare(backend: str, device: str, dtype: torch.dtype) -> tuple[float, str]:
    """Compare a backend with the definition on all cases; return the `worst_error`."""
    found = []
    for case in _cases(backend):
        got = solve(random_problem(case, dtype).to(device), case.softplus, backend)
        found.append(worst_error(got, _wanted(case, dtype), f"at length {case.length}"))
        if backend in conv.MODULES:
            got = _convolve(_conv_problem(case, dtype).to(device), backend)
            found.append(worst_error(got, _conv_wanted(case, dtype), f"of the convolution at length {case.length}"))
    if backend == "cpu" and dtype == torch.float32:  # the only type that our kernel computes in
        wanted = _depthwise(torch.float64)
        found.append(worst_error(_depthwise(torch.float32), wanted, "of the depth-wise convolution"))
    if backend == "triton" and is_fusing_enabled():  # mixers then have kernels of their own
        wanted = _mix("reference", "cpu", torch.float64, dtype)
        error, where = worst_error(_mix(backend, device, dtype, dtype), wanted, "of a mixer")
        found.append((error / MIXER_ROUNDINGS, where))
    return max(found)


def _cases(backend: str) -> list[Case]:
    """Return the cases a backend is compared on."""
    if backend == "mamba_ssm":  # it takes no initial state and gives no gradient through the last one
        return [replace(case, start=False, through_last=False) for case in CASES]
    if _simulated(backend):  # a thousand times slower
        return [replace(case, batch=1, states=min(case.states, 2)) for case in CASES[:-1]]
    return [*CASES]


def _simulated(backend: str) -> bool:
    return backend == "triton" and interpreted()


def worst_error(found: Mapping[str, Tensor], wanted: Mapping[str, Tensor], when: str) -> tuple[float, str]:
    """Return the largest error, relative to the largest expected value, and where it occurred."""
    errors = []
    for name, want in wanted.items():
        got = found[name]
        if got.shape != want.shape:
            raise ValueError(f"{name} {when} has shape {tuple(got.shape)}, not {tuple(want.shape)}.")
        scale = want.abs().max().clamp(min=torch.finfo(want.dtype).tiny)
        error = float((got.cpu().double() - want).abs().max() / scale)
        errors.append((math.inf if math.isnan(error) else error, f"{name} {when}"))
    return max(errors)


def _speed(backend: str, device: str) -> float:
    """Return the speed as a multiple of backend ``torch``'s; both are timed in turn, the best time of each counts."""
    problem = random_problem(SPEED, torch.float32).to(device)
    best = {"torch": math.inf, backend: math.inf}
    started = time.perf_counter()
    for _ in range(5):
        for name in best:
            before = now(device)
            solve(problem, SPEED.softplus, name)
            best[name] = min(best[name], now(device) - before)
        if time.perf_counter() - started > ENOUGH_S:
            break
    return best["torch"] / best[backend]


def now(device: str) -> float:
    """Return the time in seconds, once the device has finished its work."""
    if device != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
