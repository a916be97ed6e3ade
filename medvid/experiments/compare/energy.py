"""Energy measurement with hardware counters. Without a counter nothing is reported, and nothing is estimated.

NVML reports the energy used by an NVIDIA GPU (Volta or newer). RAPL reports that of the CPU packages, if the kernel
permits reading it. Both cover the whole device, including other processes, so the idle power is measured first.
"""

import contextlib
import functools
import importlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from medvid_core.errors import DataError

POWERCAP = Path("/sys/class/powercap")
"""Where Linux exposes RAPL (kernel documentation, power/powercap)."""


@dataclass(frozen=True)
class Energy:
    """The energy of one call; None for values that were not measured.

    Attributes:
        joules_per_call: the energy of the whole device, including its idle power.
        joules_per_call_minus_idle: the same without the energy that the idle device uses in that time.
        source: the counter that was read, or ``n/a on this machine: <reason>``.
        window_s: length of the measurement in seconds.
        calls: number of calls during the measurement.
        idle_w: mean power while idle, in watts.
        note: what the counter does not include.
    """

    joules_per_call: float | None
    joules_per_call_minus_idle: float | None
    source: str
    window_s: float = 0.0
    calls: int = 0
    idle_w: float | None = None
    note: str = ""


@dataclass(frozen=True)
class _Counter:
    """An energy counter in joules that wraps around at ``limit``.

    A wrap takes minutes and a measurement seconds, so there is at most one wrap between two readings.
    """

    read: Callable[[], float]
    limit: float = 0.0

    def count_since(self, start_reading: float) -> float:
        joules = self.read() - start_reading
        return joules + self.limit if joules < 0 else joules


@dataclass(frozen=True)
class _Meter:
    """The counters of a device. For ``source`` and ``note``, see `Energy`."""

    counters: Sequence[_Counter]
    source: str
    note: str = ""

    def measure(self, work: Callable[[], object], seconds: float) -> tuple[float, float, int]:
        """Repeat ``work`` for at least ``seconds``; return the joules, the elapsed seconds and the number of calls."""
        start_time = time.perf_counter()
        readings = [counter.read() for counter in self.counters]
        num_calls = 0
        while num_calls == 0 or time.perf_counter() - start_time < seconds:
            work()
            num_calls += 1
        elapsed = time.perf_counter() - start_time
        return sum(map(_Counter.count_since, self.counters, readings, strict=True)), elapsed, num_calls


def measure_energy(call: Callable[[], object], device: torch.device, seconds: float, idle_seconds: float) -> Energy:
    """Measure the energy of a call. It is repeated, because the counters are updated only at intervals.

    Args:
        call: the workload. It must block until the device has finished.
        device: an NVIDIA GPU is read through NVML, and a CPU through RAPL.
        seconds: minimum time for which to repeat the call.
        idle_seconds: how long to measure the idle device beforehand.
    """
    try:
        meter = _open_meter(device)
        idle_joules, idle_s, _ = meter.measure(lambda: time.sleep(idle_seconds), 0.0)
        joules, window_s, calls = meter.measure(call, seconds)
        if joules <= 0:
            raise DataError(f"{meter.source}: it did not move in {window_s:.1f} s")
    except DataError as error:
        return Energy(None, None, f"n/a on this machine: {error}")
    idle_w = idle_joules / idle_s if idle_s > 0 else 0.0
    above_idle = joules - idle_w * window_s
    return Energy(joules / calls, above_idle / calls, meter.source, window_s, calls, idle_w, meter.note)


def _open_meter(device: torch.device) -> _Meter:
    """Return the meter of a device, or raise a `DataError` with the reason why it has none."""
    if device.type == "cuda":
        return _open_nvml(device)
    if device.type == "cpu":
        return _open_rapl()
    raise DataError(f"no counter is known for devices of type {device.type!r}")


def _open_rapl() -> _Meter:
    """Open the counters of whole CPU packages, without subzones (``intel-rapl:0:0``) and the enclosing ``psys``."""
    zones = [zone for zone in sorted(POWERCAP.glob("intel-rapl:*")) if zone.name.count(":") == 1]
    packages = {zone: name for zone in zones if (name := _read_rapl(zone / "name")).startswith("package")}
    if not packages:
        raise DataError(f"the processor shows no RAPL counter (no intel-rapl:* in {POWERCAP})")
    counters = [
        _Counter(functools.partial(_read_joules, zone / "energy_uj"), _read_joules(zone / "max_energy_range_uj"))
        for zone in packages
    ]
    source = f"RAPL counter of the whole processor ({', '.join(packages.values())})"
    return _Meter(counters, source, "memory is not included")


def _read_rapl(file: Path) -> str:
    try:
        return file.read_text("utf-8").strip()
    except PermissionError as error:
        raise DataError(f"the RAPL counter {file} can only be read by root") from error
    except OSError as error:
        raise DataError(f"the RAPL counters in {POWERCAP} cannot be read: {error}") from error


def _read_joules(file: Path) -> float:
    microjoules = _read_rapl(file)
    if not microjoules.isdecimal():
        raise DataError(f"{file} holds no number")
    return int(microjoules) / 1e6


def _open_nvml(device: torch.device) -> _Meter:
    try:
        nvml = importlib.import_module("pynvml")
    except ImportError as error:
        raise DataError("the package that reads NVML's counter is not installed (pip install nvidia-ml-py)") from error

    def call_nvml(function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return function(*arguments)
        except nvml.NVMLError as error:
            raise DataError(f"NVML says: {error}") from error

    call_nvml(nvml.nvmlInit)
    uuid = f"GPU-{torch.cuda.get_device_properties(device).uuid}"  # NVML may number the GPUs differently
    gpu = call_nvml(nvml.nvmlDeviceGetHandleByUUID, uuid)
    with contextlib.suppress(nvml.NVMLError):  # raised by a GPU that does not support MIG
        if nvml.nvmlDeviceGetMigMode(gpu)[0]:
            raise DataError("the card is divided (MIG), and its parts have no energy counter of their own")
    counter = _Counter(lambda: call_nvml(nvml.nvmlDeviceGetTotalEnergyConsumption, gpu) / 1e3)
    return _Meter([counter], "NVML energy counter of the whole card")
