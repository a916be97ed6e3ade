"""Reduce tensors to a few numbers that can be stored, and compared on another processor or with another PyTorch.

A sketch is a count sketch (Charikar et al., ICALP 2002): the values get fixed signs, and are summed in a few buckets.
The distance between two sketches estimates that between their tensors, wherever these differ.

``fingerprints/`` stores sketches of what a user's code computes, to detect later edits. A hash would not do, since
another processor rounds differently. So `take_sketches` runs the code twice, the second time with slightly perturbed
inputs, and stores a tolerance with each sketch:

    tolerance = _MIN_TOLERANCE * norm(sketch) + _SAFETY_FACTOR * distance(sketch, perturbed sketch)
"""

import functools
import math
import platform
import random
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import msgspec
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.own.probing import preserve_random_state
from medvid.own.stored_fingerprints import Sketch

_NUM_BUCKETS = 16

_NOISE_PERIOD = 65537
"""The fixed noise repeats after this many values. It is a prime, so that the rows of a matrix differ."""

_PERTURBATION = 2e-6
"""The relative change of inputs and weights that simulates another processor: 30 times float32's rounding error."""

_SAFETY_FACTOR = 10
"""A result may differ by this multiple of the perturbation's effect."""

_MIN_TOLERANCE = 5e-5
"""A result may also differ by this fraction of its norm."""

_KINK_TOLERANCE = 0.03
"""The same for a `LayerGradient`. Another processor may cross a ReLU's kink that the perturbed pass did not."""


@dataclass(frozen=True)
class LayerGradient:
    """A gradient through layers. It jumps if rounding moves a single value across the kink of a ReLU."""

    values: Tensor


type Result = Tensor | LayerGradient | str

type ProbeResults = Iterator[tuple[str, Result | tuple[Result, ...]]]
"""Named results. They are computed lazily, so that each starts from the same random state.

The tensors of a tuple come from one computation. They are sketched separately, since their scales differ.
"""

type ProbeFunction = Callable[[float], ProbeResults]
"""Runs code on fixed inputs, which it perturbs by the given fraction."""


def draw_noise(name: str, shape: Sequence[int]) -> Tensor:
    """Return standard normal values, float32, that depend on the name alone, on any machine."""
    count = math.prod(shape)
    start = zlib.crc32(name.encode()) % _NOISE_PERIOD
    period = _make_noise_table().roll(-start)[:count]
    return period.repeat(math.ceil(count / _NOISE_PERIOD))[:count].reshape(tuple(shape))


@functools.cache
def _make_noise_table() -> Tensor:
    legacy_generator = np.random.RandomState(0)  # NumPy promises that only this one never changes
    return torch.from_numpy(legacy_generator.standard_normal(_NOISE_PERIOD)).float()


def perturb(values: Tensor, fraction: float) -> Tensor:
    """Return the values, each changed by about this fraction of itself."""
    if not fraction:
        return values
    return values * (1 + fraction * draw_noise("perturbation", values.shape))


def sum_buckets(tensors: Iterable[tuple[str, Tensor]]) -> Tensor:
    """Return the count sketch of named tensors, float64 [16]. Values that are not finite count as 0."""
    buckets = torch.zeros(_NUM_BUCKETS, dtype=torch.float64)
    for name, tensor in tensors:
        values = tensor.detach().flatten().float().nan_to_num(0, 0, 0)
        signed = values * draw_noise(f"signs of {name}", values.shape).sign()
        buckets += F.pad(signed, (0, -len(signed) % _NUM_BUCKETS)).reshape(-1, _NUM_BUCKETS).sum(0, dtype=torch.float64)
    return buckets


def take_sketches(probe: ProbeFunction) -> dict[str, Sketch]:
    """Return the sketches to store. A second, perturbed pass measures how much the code amplifies rounding."""
    exact = run_probe(probe)
    perturbed = run_probe(probe, _PERTURBATION)
    sketches: dict[str, Sketch] = {}
    for name, sketch in exact.items():
        if len(sketch.values) == _NUM_BUCKETS:  # otherwise it is the checksum of a text, which must match exactly
            sensitivity = math.dist(sketch.values, perturbed.get(name, sketch).values)
            tolerance = sketch.tolerance + _SAFETY_FACTOR * sensitivity
            sketch = msgspec.structs.replace(sketch, tolerance=tolerance)
        sketches[name] = sketch
    return sketches


def run_probe(probe: ProbeFunction, perturbation: float = 0.0) -> dict[str, Sketch]:
    """Return a sketch of each result, with the minimum tolerance. An exception in the probe ends the results."""
    sketches: dict[str, Sketch] = {}
    with isolate_computation():
        seeded_state = seed_generators()
        try:
            for name, result in probe(perturbation):
                # If the result consumed random numbers, it is comparable only within this build of PyTorch.
                generator = "" if torch.get_rng_state().equal(seeded_state) else identify_build()
                items = result if isinstance(result, tuple) else (result,)
                for index, item in enumerate(items):
                    key = f"{name} #{index}" if index else name
                    sketches[key] = _make_sketch(item, generator)
                seed_generators()
        except Exception:  # the code may need a GPU or real data; a real fault is reported when it is used
            return sketches
    return sketches


def _make_sketch(result: Result, generator: str) -> Sketch:
    if isinstance(result, str):
        return Sketch((zlib.crc32(result.encode()),), generator=generator)
    if isinstance(result, LayerGradient):
        values = result.values
        fraction = _KINK_TOLERANCE
    else:
        values = result
        fraction = _MIN_TOLERANCE
    buckets = sum_buckets([("", values)]).tolist()
    return Sketch(tuple(buckets), fraction * math.hypot(*buckets), generator)


def seed_generators() -> Tensor:
    """Seed the generators of Python, NumPy and PyTorch, and return the state of the last."""
    random.seed(0)
    np.random.seed(0)
    return torch.default_generator.manual_seed(0).get_state()


def identify_build() -> str:
    """Describe the PyTorch build and processor, which determine the random numbers that a seed produces."""
    return f"{torch.__version__} {sys.platform} {platform.machine()} {torch.backends.cpu.get_cpu_capability()}"


@contextmanager
def isolate_computation() -> Iterator[None]:
    """Context manager for eager float32 computation, whatever the user has enabled. It restores the random state."""
    with (
        ExitStack() as stack,
        preserve_random_state(),
        torch.inference_mode(False),
        torch.autocast("cpu", enabled=False),
    ):
        for operation in ("matmul", "conv", "rnn"):
            backend = getattr(torch.backends.mkldnn, operation, None)
            if backend is not None and backend.fp32_precision not in ("none", "ieee"):
                stack.callback(setattr, backend, "fp32_precision", backend.fp32_precision)
                backend.fp32_precision = "ieee"
        if "torch._dynamo" in sys.modules:  # otherwise nothing is compiled, and importing it takes a second
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield
