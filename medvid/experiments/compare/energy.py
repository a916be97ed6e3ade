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
from typing import Any, NamedTuple

import torch

from medvid_core.errors import DataError

POWERCAP = Path("/sys/class/powercap")
"""Where Linux exposes RAPL (kernel documentation, power/powercap). Each zone is a folder::

    intel-rapl:0/name                  package-0
    intel-rapl:0/energy_uj             the counter, in microjoules
    intel-rapl:0/max_energy_range_uj   the value at which it wraps around
"""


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
    """A cumulative energy counter in joules, which wraps around to 0 at ``wraparound_joules``.

    A wrap takes minutes and a measurement seconds, so there is at most one wrap between two readings.
    """

    read: Callable[[], float]
    wraparound_joules: float = 0.0

    def count_since(self, start_reading: float) -> float:
        joules = self.read() - start_reading
        return joules + self.wraparound_joules if joules < 0 else joules


class _Measurement(NamedTuple):
    """The energy that a device used while some work was repeated."""

    joules: float
    seconds: float
    num_calls: int


@dataclass(frozen=True)
class _Meter:
    """The counters of a device. For ``source`` and ``note``, see `Energy`."""

    counters: Sequence[_Counter]
    source: str
    note: str = ""

    def measure(self, work: Callable[[], object], seconds: float) -> _Measurement:
        """Repeat ``work`` for at least ``seconds``, and at least once."""
        start_time = time.perf_counter()
        readings = [counter.read() for counter in self.counters]
        num_calls = 0
        while num_calls == 0 or time.perf_counter() - start_time < seconds:
            work()
            num_calls += 1
        elapsed_s = time.perf_counter() - start_time
        joules = sum(counter.count_since(reading) for counter, reading in zip(self.counters, readings, strict=True))
        return _Measurement(joules, elapsed_s, num_calls)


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
        idle = meter.measure(lambda: time.sleep(idle_seconds), seconds=0.0)
        busy = meter.measure(call, seconds)
        if busy.joules <= 0:
            raise DataError(f"{meter.source}: it did not move in {busy.seconds:.1f} s")
    except DataError as error:
        return Energy(joules_per_call=None, joules_per_call_minus_idle=None, source=f"n/a on this machine: {error}")
    idle_w = idle.joules / idle.seconds if idle.seconds > 0 else 0.0
    joules_above_idle = busy.joules - idle_w * busy.seconds
    return Energy(
        joules_per_call=busy.joules / busy.num_calls,
        joules_per_call_minus_idle=joules_above_idle / busy.num_calls,
        source=meter.source,
        window_s=busy.seconds,
        calls=busy.num_calls,
        idle_w=idle_w,
        note=meter.note,
    )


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
    zone_names = {zone: _read_rapl(zone / "name") for zone in zones}
    packages = {zone: name for zone, name in zone_names.items() if name.startswith("package")}
    if not packages:
        raise DataError(f"the processor shows no RAPL counter (no intel-rapl:* in {POWERCAP})")
    counters = [
        _Counter(functools.partial(_read_joules, zone / "energy_uj"), _read_joules(zone / "max_energy_range_uj"))
        for zone in packages
    ]
    source = f"RAPL counter of the whole processor ({', '.join(packages.values())})"
    return _Meter(counters, source, note="memory is not included")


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
    """Open the energy counter of an NVIDIA GPU, which NVML reports in millijoules."""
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
        is_mig_enabled, _pending_mode = nvml.nvmlDeviceGetMigMode(gpu)
        if is_mig_enabled:
            raise DataError("the GPU is partitioned (MIG), and its instances have no energy counter of their own")
    counter = _Counter(lambda: call_nvml(nvml.nvmlDeviceGetTotalEnergyConsumption, gpu) / 1e3)
    return _Meter([counter], "NVML energy counter of the whole card")
