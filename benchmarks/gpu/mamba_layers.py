"""Time our Mamba layers beside mamba-ssm with causal-conv1d: forward and backward, in bfloat16 on a GPU.

Each layer is timed as users call it, and replayed as a CUDA graph, which leaves only the time of its kernels. The rival
uses the same parameters. It has a fused function and separate ones, and the better of the two counts. For three scan
orders it is called once for each. The last line of the output is JSON. The exit status is 1 if the results differ.
Our layers use their fused kernels if MEDVID_EXPERIMENTAL_GPU=1 is set.
"""

import argparse
import functools
import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_scan import MambaMixer, ScanMixer, SpatioTemporalMixer
from medvid_scan.backends import is_fusing_enabled
from medvid_scan.orders import ScanOrder


class Layer(NamedTuple):
    """The size of a layer's input. Without frames it makes one causal scan, and with them Vivim's three."""

    batch: int
    length: int
    width: int
    frames: int | None = None


LAYERS = {
    "Vivim 1": Layer(4, 20480, 64, frames=5),
    "Vivim 2": Layer(4, 5120, 128, frames=5),
    "Vivim 3": Layer(4, 1280, 320, frames=5),
    "Vivim 4": Layer(4, 320, 512, frames=5),
    "Vivim 1, one clip": Layer(1, 20480, 64, frames=5),
    "CNN-Mamba": Layer(8, 64, 256),
    "an operation": Layer(1, 8192, 128),
    "language model": Layer(8, 2048, 768),
}
TOLERANCE = 0.03
"""Largest relative distance of the output or any gradient from the rival's. Both round to bfloat16 several times."""


class Measurement(NamedTuple):
    """Milliseconds as called and as a graph, the peak of memory, and the output followed by all gradients."""

    ms: float
    kernels_ms: float
    mib: float
    results: list[Tensor]


def describe_rival() -> str | None:
    """Return the rival's versions, or None if it cannot be imported."""
    try:
        import causal_conv1d
        import mamba_ssm.ops.selective_scan_interface
    except ImportError:
        return None
    return f"mamba-ssm {mamba_ssm.__version__}, causal-conv1d {causal_conv1d.__version__}"


def reorder(x: Tensor, axis: int, order: ScanOrder, shape: tuple[int, int]) -> Tensor:
    """Reverse an axis, or transpose it as a matrix of this shape."""
    if order is ScanOrder.REVERSED:
        return x.flip(axis)
    if order is ScanOrder.INTERLEAVED:
        return torch.unflatten(x, axis, shape).transpose(axis, axis + 1).flatten(axis, axis + 1)
    return x


def run_rival(mixer: Any, tokens: Tensor, frames: int, is_fused: bool) -> Tensor:
    """Compute a mixer's output with mamba-ssm's public functions, in the layout that its own layer uses."""
    from causal_conv1d import causal_conv1d_fn
    from mamba_ssm.ops.selective_scan_interface import mamba_inner_fn, selective_scan_fn

    batch, length, _ = tokens.shape
    xz = (mixer.in_proj.weight @ tokens.flatten(0, 1).T).view(-1, batch, length).transpose(0, 1)
    outputs = []
    for suffix, order in zip(mixer.branches, mixer.orders, strict=True):
        conv, x_proj, dt_proj = (getattr(mixer, name + suffix) for name in ("conv1d", "x_proj", "dt_proj"))
        A, D = -getattr(mixer, f"A{suffix}_log").exp(), getattr(mixer, f"D{suffix}")
        visited = reorder(xz, 2, order, (frames, -1))
        if is_fused:
            weights = (conv.weight, conv.bias, x_proj.weight, dt_proj.weight, mixer.out_proj.weight, None)
            y = mamba_inner_fn(visited, *weights, A, None, None, D, dt_proj.bias)
        else:
            x, z = visited.chunk(2, 1)
            u = causal_conv1d_fn(x, conv.weight[:, 0], conv.bias, activation="silu")
            low, B, C = x_proj(u.mT).mT.split([mixer.dt_rank, mixer.d_state, mixer.d_state], 1)
            y = selective_scan_fn(
                u, dt_proj.weight @ low, A, B.contiguous(), C.contiguous(), D, z, dt_proj.bias, True
            ).mT
        outputs.append(reorder(y, 1, order, (-1, frames)))
    first, *others = outputs
    mean: Tensor = sum(others, first) / len(outputs) if others else first
    return mean if is_fused else F.linear(mean, mixer.out_proj.weight)


def time_call(call: Callable[[], object], seconds: float) -> float:
    """Return the median milliseconds of a call that starts and ends with an idle GPU."""
    times: list[float] = []
    while len(times) < 5 or sum(times) < seconds:
        torch.cuda.synchronize()
        start = time.perf_counter()
        call()
        torch.cuda.synchronize()
        times.append(time.perf_counter() - start)
    return 1000 * statistics.median(times)


def measure(forward: Callable[[], Tensor], leaves: list[Tensor], gradient: Tensor, seconds: float) -> Measurement:
    """Measure the forward pass together with the backward pass from `gradient` to `leaves`."""

    def step() -> Tensor:
        for leaf in leaves:
            leaf.grad = None
        with torch.autocast("cuda", torch.bfloat16):
            output = forward()
        torch.autograd.backward(output, gradient)
        return output.detach()

    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        results = [step(), *(leaf.grad for leaf in leaves if leaf.grad is not None)]
        torch.cuda.reset_peak_memory_stats()
        allocated = torch.cuda.memory_allocated()
        ms = time_call(step, seconds)
        mib = (torch.cuda.max_memory_allocated() - allocated) / 2**20
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        step()
    return Measurement(ms, time_call(graph.replay, seconds / 2), mib, results)


def compare(layer: Layer, has_rival: bool, seconds: float) -> dict[str, float | None]:
    """Return our figures for a layer, the better of the rival's, and the largest relative difference of a result."""
    torch.manual_seed(0)
    with torch.device("cuda"):
        mixer: ScanMixer = SpatioTemporalMixer(layer.width) if layer.frames else MambaMixer(layer.width)
        tokens = torch.randn(layer.batch, layer.length, layer.width, requires_grad=True)
    gradient = torch.randn_like(tokens, dtype=torch.bfloat16)
    leaves = [tokens, *mixer.parameters()]
    arguments = (tokens, layer.frames) if layer.frames else (tokens,)
    ours = measure(functools.partial(mixer, *arguments), leaves, gradient, seconds)
    rivals = []
    if has_rival:
        for is_fused in (True, False):
            forward = functools.partial(run_rival, mixer, tokens, layer.frames or 1, is_fused)
            rivals.append(measure(forward, leaves, gradient, seconds))

    figures: dict[str, float | None] = {}
    for name in ("ms", "kernels_ms", "mib"):
        figures[f"ours_{name}"] = getattr(ours, name)
        figures[f"rival_{name}"] = min((getattr(rival, name) for rival in rivals), default=None)
    distances = [
        torch.dist(result.float(), expected.float()) / expected.float().norm()
        for rival in rivals
        for result, expected in zip(ours.results, rival.results, strict=True)
    ]
    figures["difference"] = torch.stack(distances).max().item() if distances else None
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.15, help="how long each call is repeated")
    options = parser.parse_args()
    if not torch.cuda.is_available():
        parser.error("this needs a GPU that PyTorch can use")
    rival = describe_rival()
    print(f"Our kernels: {'fused' if is_fusing_enabled() else 'separate'}")
    print(f"{torch.cuda.get_device_name()}, PyTorch {torch.__version__}; rival: {rival or 'not installed'}\n")
    print("| layer | ms as called | rival | ms of kernels | rival | MiB | rival | relative difference |")
    print("| --- " + "| ---: " * 7 + "|")
    layers = {}
    for name, layer in LAYERS.items():
        layers[name] = compare(layer, rival is not None, options.seconds)
        formats = (".2f", ".2f", ".2f", ".2f", ".0f", ".0f", ".0e")
        cells = [
            "" if value is None else format(value, spec)
            for value, spec in zip(layers[name].values(), formats, strict=True)
        ]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)
    differing = [name for name, figures in layers.items() if not (figures["difference"] or 0) <= TOLERANCE]
    if differing:
        print(f"\nThe results differ by more than {TOLERANCE}: {', '.join(differing)}.")
    print(json.dumps({"rival": rival, "layers": layers}))
    return int(bool(differing))


if __name__ == "__main__":
    sys.exit(main())
