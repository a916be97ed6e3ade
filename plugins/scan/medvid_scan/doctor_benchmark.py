"""``medvid-run doctor --benchmark``: time the scan and a training step, and write an anonymous Markdown report."""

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
from typing import Any, NamedTuple

import torch

from medvid.system import bfloat16
from medvid.system.devices import create_accelerator
from medvid.system.environment import describe_device
from medvid_core import ConfigError, ModelSpec
from medvid_core.plugins import registry
from medvid_core.runtime.stopping import end_with_parent
from medvid_scan import doctor, doctor_steps, timing
from medvid_scan.timing import BenchmarkRow

DEFAULT_MODELS = ("vivim", "medivista-sam", "two-stream", "cnn-mamba")

METHOD_TEXT = """\
Times are medians, after two calls that are not timed. A scan is forward and backward; its size is batch x channels x
length, and its error the worst of all outputs and gradients, relative to backend `torch` in float64. A step is network,
loss, backward pass and optimiser, with random weights and PyTorch's default switches; its size is batch x frames x
height x width, and its error the relative distance of the outputs from those of the CPU in float32. Memory is the peak
of all tensors on CUDA, what the driver holds on Apple's GPU, and the peak of the whole process on a CPU."""


class BenchmarkJob(NamedTuple):
    """One measurement, to be run in a process of its own.

    Attributes:
        empty_row: names the layer or model; it is reported with a note if the measurement fails.
        measure: the function that measures, and returns the rows of the report.
        arguments: the arguments of that function.
    """

    empty_row: BenchmarkRow
    measure: Callable[..., list[BenchmarkRow]]
    arguments: tuple[Any, ...]

    def run(self) -> list[BenchmarkRow]:
        """Run the measurement, and return its rows with anonymised notes."""
        print(f"measuring {self.empty_row.subject} {self.empty_row.dtype}".strip(), file=sys.stderr)
        rows = run_in_subprocess(self.empty_row, self.measure, *self.arguments)
        return [dataclasses.replace(row, note=anonymise(row.note)) for row in rows]


class Benchmark:
    """A benchmark on the device that training would use.

    Args:
        models: the names of the models; empty for those of `DEFAULT_MODELS` that are installed.
        preset: the models' preset; None for ``full`` on a GPU and ``small`` on a CPU.
        out: the report file; None for a new file in the working directory.

    Raises:
        PluginError: a model is unknown.
        ConfigError: the report cannot be written.
    """

    def __init__(self, models: Sequence[str], preset: str | None, out: Path | None) -> None:
        for name in models:
            registry().get(ModelSpec, name)
        self.models = list(models or DEFAULT_MODELS)
        self.missing_models = (
            [] if models else [name for name in DEFAULT_MODELS if name not in registry().names("model")]
        )
        device = create_accelerator().device
        self.device = f"cuda:{torch.cuda.current_device()}" if device.type == "cuda" else device.type
        self.preset = preset or ("small" if self.device == "cpu" else "full")
        self.dtypes = ["float32", "bfloat16"] if has_bfloat16(self.device) else ["float32"]
        self.scans: list[BenchmarkRow] = []
        self.steps = [BenchmarkRow(subject=name, note="not installed") for name in self.missing_models]
        self.out = out or next(path for path in _iterate_report_paths() if not path.exists())
        path_to_write = self.out if self.out.exists() else self.out.parent
        if self.out.is_dir() or not os.access(path_to_write, os.W_OK):
            raise ConfigError(f"{self.out} cannot be written. Give --out a file in a folder that you can write to.")

    def run(self, checks: dict[str, Any]) -> None:
        """Run all measurements, rewriting the report after each. ``checks`` are the results of ``doctor``."""
        for job in self._iterate_scan_jobs():
            self.scans += job.run()
            self.out.write_text(self.format_page(checks), "utf-8")
        for job in self._iterate_step_jobs():
            self.steps += job.run()
            self.out.write_text(self.format_page(checks), "utf-8")

    def _iterate_scan_jobs(self) -> Iterator[BenchmarkJob]:
        """Yield a job for the scan of each layer, which covers all dtypes."""
        for layer, case in timing.LAYERS.items():
            yield BenchmarkJob(
                empty_row=BenchmarkRow(subject=layer),
                measure=timing.benchmark_scan,
                arguments=(layer, case, self.device, self.dtypes),
            )

    def _iterate_step_jobs(self) -> Iterator[BenchmarkJob]:
        """Yield a job for the training step of each installed model, in each dtype."""
        installed_models = [model for model in self.models if model not in self.missing_models]
        for model in installed_models:
            for dtype in self.dtypes:
                yield BenchmarkJob(
                    empty_row=BenchmarkRow(subject=model, dtype=dtype),
                    measure=doctor_steps.benchmark_training_step,
                    arguments=(model, self.preset, self.device, dtype),
                )

    @property
    def ok(self) -> bool:
        """Whether nothing has failed or computed wrong numbers."""
        return not any(row.failed for row in (*self.scans, *self.steps))

    def describe(self) -> dict[str, Any]:
        """Return the measurements as plain data."""
        return {
            "device": self.device,
            "preset": self.preset,
            "scans": [dataclasses.asdict(row) for row in self.scans],
            "steps": [dataclasses.asdict(row) for row in self.steps],
        }

    def format_page(self, checks: dict[str, Any]) -> str:
        """Return the report, in Markdown. It names no host, user or path."""
        facts = [
            f"Device: {describe_hardware(self.device)}",
            f"System: {platform.system()} {platform.machine()}, {os.cpu_count()} CPUs, {checks['threads']} threads",
            "Versions: " + ", ".join(f"{name} {version}" for name, version in checks["versions"].items()),
        ]
        for backend in checks["backends"]:
            verdicts = [f"{check['problem'] or 'agrees'} on {check['device']}" for check in backend["checks"]]
            facts.append(f"Backend `{backend['name']}`: {anonymise(backend['absence'] or ', '.join(verdicts))}")
        if "bfloat16" not in self.dtypes:
            facts.append("bfloat16 is not measured, because this device would only emulate it")
        sections = [
            "# medvid benchmark",
            "\n".join(f"- {fact}" for fact in facts),
            "## The scan",
            _format_table("layer", self.scans),
            f"## A training step, preset {self.preset}",
            _format_table("model", self.steps),
            METHOD_TEXT,
        ]
        return "\n\n".join(sections) + "\n"


def _iterate_report_paths() -> Iterator[Path]:
    yield Path("medvid-benchmark.md")
    yield from (Path(f"medvid-benchmark-{number}.md") for number in range(2, sys.maxsize))


def run_in_subprocess(
    empty_row: BenchmarkRow, measure: Callable[..., list[BenchmarkRow]], *arguments: Any
) -> list[BenchmarkRow]:
    """Measure in a new process, so that a crashing kernel or a lack of memory loses only this row."""
    with ProcessPoolExecutor(
        max_workers=1,
        mp_context=multiprocessing.get_context("spawn"),
        initializer=_initialise_worker,
        initargs=(torch.get_num_threads(),),
    ) as pool:
        try:
            return pool.submit(run_catching_errors, empty_row, measure, *arguments).result()
        except BrokenProcessPool:
            return [
                dataclasses.replace(empty_row, note="its process was ended: out of memory, or a crash", failed=True)
            ]


def _initialise_worker(threads: int) -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"
    torch.set_num_threads(threads)
    end_with_parent()


def run_catching_errors(
    empty_row: BenchmarkRow, measure: Callable[..., list[BenchmarkRow]], *arguments: Any
) -> list[BenchmarkRow]:
    """Return the rows of a measurement, or a single row with the error that stopped it."""
    try:
        with contextlib.redirect_stdout(sys.stderr):
            return measure(*arguments)
    except Exception as error:  # any error: reporting it is the purpose
        return [empty_row.with_exception(error)]


def has_bfloat16(device: str) -> bool:
    """Whether a device has kernels for bfloat16."""
    if device == "mps":
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    return bfloat16.has_bfloat16(torch.device(device))


def describe_hardware(device: str) -> str:
    """Describe a device."""
    name = doctor.describe_devices()[device]
    if device == "mps":
        return f"{name}, {torch.mps.recommended_max_memory() / 2**30:.0f} GiB, macOS {platform.mac_ver()[0]}"
    if device == "cpu":
        return f"{describe_device(torch.device(device))}, {torch.backends.cpu.get_cpu_capability()}"
    gpu = torch.cuda.get_device_properties(device)
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    return f"{name}, {gpu.total_memory / 2**30:.0f} GiB, compute capability {gpu.major}.{gpu.minor}, {runtime}"


def anonymise(text: str) -> str:
    """Return the text of an error without paths, and without the names of host and user."""
    # a folder's name may hold spaces, so a path is taken to reach up to its last separator
    text = re.sub(r"(?<![\w/\\])(?:[A-Za-z]:|~)?[/\\](?=\S)(?:[^'\"\n]*[/\\])?[^\s'\"]*", "<path>", text)
    names = [platform.node(), platform.node().partition(".")[0]]
    with contextlib.suppress(OSError, KeyError, ImportError):  # a container's user may have no name
        names.append(getpass.getuser())
    for name in filter(None, names):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "<name>", text, flags=re.IGNORECASE)
    return text


def _format_table(subject: str, rows: Sequence[BenchmarkRow]) -> str:
    """Return rows as a table; scans get their time as a multiple of mamba-ssm's, if that was measured."""
    baseline_ms = {(row.subject, row.dtype): row.ms for row in rows if row.backend == timing.MAMBA_SSM and row.ms}
    ratio_header = ["time / mamba-ssm's"] if baseline_ms else []
    header = [subject, "size", "type", "scan", "ms", *ratio_header, "peak MiB", "error", "note"]
    lines = [header, ["---"] * len(header)]
    for row in rows:
        figures = [_format_number(row.ms, ".2f")]
        if baseline_ms:
            baseline = baseline_ms.get((row.subject, row.dtype))
            ratio = row.ms / baseline if row.ms and baseline else None
            figures.append(_format_number(ratio, ".2f"))
        figures += [_format_number(row.peak_mib, ".0f"), _format_number(row.error, ".0e")]
        lines.append([row.subject, row.size, row.dtype, row.backend, *figures, row.note.replace("|", r"\|")])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _format_number(value: float | None, format_spec: str) -> str:
    return "" if value is None else format(value, format_spec)
