"""Registers, spills and instructions of the scan's gradient kernel, compiled for the layers of the systems.

Run from the repository: ``python benchmarks/triton_kernels.py``. It needs Triton, but no GPU: layers run on tensors
without data, and each launch is compiled as Triton would specialise it. Nothing is timed.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import torch
import triton
from torch.utils._python_dispatch import TorchDispatchMode
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from medvid_scan import mamba, scan_op, scan_triton
from medvid_scan.backends import BackendChoice


def vivim(width: int, side: int) -> Callable[[], torch.Tensor]:
    """Return a stage of the full Vivim, on 8 clips of 5 frames."""
    return lambda: mamba.SpatioTemporalMixer(width)(torch.empty(8, 5 * side * side, width), 5)


LAYERS: dict[str, Callable[[], torch.Tensor]] = {
    "vivim-1": vivim(64, 64),
    "vivim-2": vivim(128, 32),
    "vivim-3": vivim(320, 16),
    "vivim-4": vivim(512, 8),
    "causal": lambda: mamba.MambaMixer(256)(torch.empty(8, 16, 256)),
    "bidirectional": lambda: mamba.BidirectionalMixer(256)(torch.empty(8, 16, 256)),
}
CASES = [
    f"{sm}:{layer}:{dtype}"
    for sm, dtype in ((80, "float32"), (80, "bfloat16"), (90, "float32"), (90, "bfloat16"))
    for layer in ("vivim-1", "vivim-3", "causal")
]


class Driver:
    """Stands in for the driver of a GPU with a given compute capability."""

    def __init__(self, sm: int) -> None:
        self.sm = sm

    def get_current_device(self) -> int:
        return self.sm  # Triton keeps a cache for each device

    def get_current_stream(self, device: int) -> int:
        return 0

    def get_current_target(self) -> GPUTarget:
        return GPUTarget("cuda", self.sm, 32)


class Launching(TorchDispatchMode):
    """Launches the scan's backward pass, which tensors without data skip."""

    def __torch_dispatch__(self, op: Any, types: Any, given: Any = (), named: Any = None) -> Any:
        found = op(*given, **(named or {}))
        if op is torch.ops.medvid.selective_scan_backward.default:
            scan_triton.backward(*given[:3], scan_op.ScanInputs(*given[3:-1]), scan_op.ScanGradients(*found))
        return found


def usage(case: str) -> dict[str, int]:
    """Compile the gradient kernel for ``SM:LAYER:DTYPE``, and return what its machine code uses."""
    sm, layer, dtype = case.split(":")
    compiled = []

    def launcher(kernel: Any, grid: tuple[int, ...]) -> Callable[..., None]:
        def launch(*given: Any, **options: Any) -> None:
            if kernel is scan_triton.compute_gradients:
                compiled.append(kernel.run(*given, grid=grid, warmup=True, **options))

        return launch

    triton.runtime.driver.set_active(Driver(int(sm)))
    torch.set_default_dtype(getattr(torch, dtype))
    with (
        mock.patch.object(JITFunction, "__getitem__", launcher),
        mock.patch("medvid_scan.scan.choose_backend", return_value=BackendChoice("triton", "")),
        torch.device("meta"),
        Launching(),
    ):
        y = LAYERS[layer]()
        y.backward(torch.empty_like(y))
    (kernel,) = compiled
    return resources(kernel.asm["cubin"])


def resources(cubin: bytes) -> dict[str, int]:
    """Return registers and spilt bytes per thread, and the instructions: all, and those of the loop over states."""
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(cubin)
        file.flush()
        command = [triton.knobs.nvidia.cuobjdump.path, "-res-usage", "-sass", file.name]
        said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    ((registers, stack),) = re.findall(r"REG:(\d+) STACK:(\d+)", said)
    code = {int(at, 16): text for at, text in re.findall(r"/\*([0-9a-f]{4,})\*/\s+(.*?);", said)}
    jumps = [(int(to, 16), at) for at, text in code.items() for to in re.findall(r"BRA\S* .*?0x([0-9a-f]+)", text)]
    loops = [[text for at, text in code.items() if begin <= at <= end] for begin, end in jumps if begin < end]
    inner = min((loop for loop in loops if any("MUFU.EX2" in text for text in loop)), key=len)
    return {"registers": int(registers), "spilt": int(stack), "instructions": len(code), "per state": len(inner)}


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=CASES, metavar="SM:LAYER:DTYPE", help=", ".join(LAYERS))
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    arguments = parser.parse_args(words)
    found = [usage(case) for case in arguments.cases]
    if arguments.json:
        print(json.dumps(found))
        return 0
    print(f"Triton {triton.__version__}.\n")
    print("| GPU | layer | type | registers | spilt, bytes | instructions | in the loop over states |")
    print("| --- " * 7 + "|")
    for case, each in zip(arguments.cases, found, strict=True):
        print(f"| sm_{' | '.join([*case.split(':'), *map(str, each.values())])} |")
    return int(any(each["spilt"] for each in found))


if __name__ == "__main__":
    sys.exit(main())
