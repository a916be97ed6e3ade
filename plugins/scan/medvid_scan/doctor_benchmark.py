"""``medvid-run doctor --benchmark``: run the measurements, and write them as a page that can be sent in."""

import contextlib
import dataclasses
import getpass
import multiprocessing
import os
import platform
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import torch

from medvid.system import bfloat16
from medvid.system.devices import create_accelerator
from medvid.system.environment import describe_device
from medvid_core import ConfigError, ModelSpec
from medvid_core.plugins import registry
from medvid_core.runtime.stopping import end_with_parent
from medvid_scan import doctor, doctor_steps, timing
from medvid_scan.timing import Row

SYSTEMS = ("vivim", "medivista-sam", "two-stream", "cnn-mamba")

METHOD = """\
Times are medians, after two calls that are not timed. A scan is forward and backward; its size is batch x channels x
length, and its error the worst of all outputs and gradients, relative to backend `torch` in float64. A step is network,
loss, backward pass and optimiser, with random weights and PyTorch's default switches; its size is batch x frames x
height x width, and its error the relative distance of the outputs from those of the CPU in float32. Memory is the peak
of all tensors on CUDA, what the driver holds on Apple's GPU, and the peak of the whole process on a CPU."""


class Benchmark:
    """The measurements on the device that training would use.

    Args:
        models: their names; none for those of `SYSTEMS` that are installed.
        preset: of the models; None for ``full`` on a GPU and ``small`` on a CPU.
        out: the page to write; None for a new file in the working directory.

    Raises:
        PluginError: a model is unknown. ConfigError: the page cannot be written.
    """

    def __init__(self, models: Sequence[str], preset: str | None, out: Path | None) -> None:
        for name in models:
            registry().get(ModelSpec, name)
        self.models = list(models or SYSTEMS)
        self.absent = [] if models else [name for name in SYSTEMS if name not in registry().names("model")]
        device = create_accelerator().device
        self.device = f"cuda:{torch.cuda.current_device()}" if device.type == "cuda" else device.type
        self.preset = preset or ("small" if self.device == "cpu" else "full")
        self.dtypes = ["float32", "bfloat16"] if has_bfloat16(self.device) else ["float32"]
        self.scans: list[Row] = []
        self.steps = [Row(subject=name, note="not installed") for name in self.absent]
        self.out = out or next(path for path in _names() if not path.exists())
        if self.out.is_dir() or not os.access(self.out if self.out.exists() else self.out.parent, os.W_OK):
            raise ConfigError(f"{self.out} cannot be written. Give --out a file in a folder that you can write to.")

    def run(self, found: dict[str, Any]) -> None:
        """Measure, and write the page after each result; ``found`` is what the checks of ``doctor`` have found."""
        for rows, blank, *job in self._jobs():
            print(f"measuring {blank.subject} {blank.dtype}".strip(), file=sys.stderr)
            rows += [dataclasses.replace(row, note=anonymous(row.note)) for row in isolated(blank, *job)]
            self.out.write_text(self.page(found), "utf-8")

    def _jobs(self) -> Iterator[tuple[Any, ...]]:
        for name, case in timing.LAYERS.items():
            yield self.scans, Row(subject=name), timing.scan_rows, name, case, self.device, self.dtypes
        for model in (name for name in self.models if name not in self.absent):
            for dtype in self.dtypes:
                blank = Row(subject=model, dtype=dtype)
                yield self.steps, blank, doctor_steps.step_rows, model, self.preset, self.device, dtype

    @property
    def ok(self) -> bool:
        """Whether nothing has failed or computed wrong numbers."""
        return not any(row.failed for row in (*self.scans, *self.steps))

    def describe(self) -> dict[str, Any]:
        """Return the measurements as plain data."""
        rows = {name: [dataclasses.asdict(row) for row in getattr(self, name)] for name in ("scans", "steps")}
        return {"device": self.device, "preset": self.preset, **rows}

    def page(self, found: dict[str, Any]) -> str:
        """Return the page, in Markdown. It names no host, user or path."""
        facts = [
            f"Device: {hardware(self.device)}",
            f"System: {platform.system()} {platform.machine()}, {os.cpu_count()} CPUs, {found['threads']} threads",
            "Versions: " + ", ".join(f"{name} {version}" for name, version in found["versions"].items()),
        ]
        for backend in found["backends"]:
            verdicts = [f"{each['problem'] or 'agrees'} on {each['device']}" for each in backend["checks"]]
            facts.append(f"Backend `{backend['name']}`: {anonymous(backend['absence'] or ', '.join(verdicts))}")
        if "bfloat16" not in self.dtypes:
            facts.append("bfloat16 is left out: this device would only emulate it")
        parts = [
            "# medvid benchmark",
            "\n".join(f"- {fact}" for fact in facts),
            "## The scan",
            _table("layer", self.scans),
            f"## A training step, preset {self.preset}",
            _table("model", self.steps),
            METHOD,
        ]
        return "\n\n".join(parts) + "\n"


def _names() -> Iterator[Path]:
    yield Path("medvid-benchmark.md")
    yield from (Path(f"medvid-benchmark-{number}.md") for number in range(2, sys.maxsize))


def isolated(blank: Row, measure: Callable[..., list[Row]], *arguments: Any) -> list[Row]:
    """Measure in a new process: a kernel that crashes, or a lack of memory, then costs only this row."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _begin, (torch.get_num_threads(),)) as pool:
        try:
            return pool.submit(guarded, blank, measure, *arguments).result()
        except BrokenProcessPool:
            return [dataclasses.replace(blank, note="its process was ended: out of memory, or a crash", failed=True)]


def _begin(threads: int) -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"
    torch.set_num_threads(threads)
    end_with_parent()


def guarded(blank: Row, measure: Callable[..., list[Row]], *arguments: Any) -> list[Row]:
    """Return the rows of a measurement, or one that says what stopped it."""
    try:
        with contextlib.redirect_stdout(sys.stderr):
            return measure(*arguments)
    except Exception as error:  # any error: reporting it is the purpose
        return [blank.stopped_by(error)]


def has_bfloat16(device: str) -> bool:
    """Whether a device has kernels for bfloat16."""
    if device == "mps":
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    return bfloat16.has_bfloat16(torch.device(device))


def hardware(device: str) -> str:
    """Describe a device."""
    name = doctor.devices()[device]
    if device == "mps":
        return f"{name}, {torch.mps.recommended_max_memory() / 2**30:.0f} GiB, macOS {platform.mac_ver()[0]}"
    if device == "cpu":
        return f"{describe_device(torch.device(device))}, {torch.backends.cpu.get_cpu_capability()}"
    card = torch.cuda.get_device_properties(device)
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    return f"{name}, {card.total_memory / 2**30:.0f} GiB, compute capability {card.major}.{card.minor}, {runtime}"


def anonymous(text: str) -> str:
    """Return the text of an error without paths, and without the names of host and user."""
    # a folder's name may hold spaces, so a path is taken to reach up to its last separator
    text = re.sub(r"(?<![\w/\\])(?:[A-Za-z]:|~)?[/\\](?=\S)(?:[^'\"\n]*[/\\])?[^\s'\"]*", "<path>", text)
    names = [platform.node(), platform.node().partition(".")[0]]
    with contextlib.suppress(OSError, KeyError, ImportError):  # a container's user may have no name
        names.append(getpass.getuser())
    for name in filter(None, names):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "<name>", text, flags=re.IGNORECASE)
    return text


def _table(subject: str, rows: Sequence[Row]) -> str:
    """Return rows as a table; scans get their time as a multiple of mamba-ssm's, if that was measured."""
    rival = {(row.subject, row.dtype): row.ms for row in rows if row.backend == timing.MAMBA_SSM and row.ms}
    head = [subject, "size", "type", "scan", "ms", *["time / mamba-ssm's"] * bool(rival), "peak MiB", "error", "note"]
    lines = [head, ["---"] * len(head)]
    for row in rows:
        other = rival.get((row.subject, row.dtype))
        ratio = [_number(row.ms / other if row.ms and other else None, ".2f")] * bool(rival)
        figures = [_number(row.ms, ".2f"), *ratio, _number(row.peak_mib, ".0f"), _number(row.error, ".0e")]
        lines.append([row.subject, row.size, row.dtype, row.backend, *figures, row.note.replace("|", r"\|")])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _number(value: float | None, form: str) -> str:
    return "" if value is None else format(value, form)
