"""Energy is read from a counter, with its source, or it is absent, with the reason."""

import sys
import types

import pytest
import torch

from medvid.experiments.compare.energy import measure_energy

CPU, CUDA = torch.device("cpu"), torch.device("cuda")
ENERGY = "medvid.experiments.compare.energy"
RANGE = 1_000_000  # microjoules


class Machine:
    """A processor that draws 5 W idle and 30 W at work, with RAPL counters and a clock of its own."""

    def __init__(self, root, packages=("package-0",), start=0):
        self.root, self.now, self.energy = root, 0.0, [start] * len(packages)
        for number, name in enumerate(packages):
            self.zone(f"intel-rapl:{number}", name)
            self.zone(f"intel-rapl:{number}:0", "core")  # a part of the package: not to be added to it
        self.zone("intel-rapl:9", "psys")
        self.write()

    def zone(self, folder, name):
        (self.root / folder).mkdir(parents=True)
        (self.root / folder / "name").write_text(f"{name}\n")
        (self.root / folder / "max_energy_range_uj").write_text(f"{RANGE}\n")
        (self.root / folder / "energy_uj").write_text("77\n")

    def write(self):
        for number, energy in enumerate(self.energy):
            (self.root / f"intel-rapl:{number}" / "energy_uj").write_text(f"{round(energy) % RANGE}\n")

    def pass_time(self, seconds, watts=5.0):
        self.now += seconds
        self.energy = [energy + watts * seconds * 1e6 for energy in self.energy]
        self.write()

    def measure(self, watts=30.0):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(f"{ENERGY}.time", types.SimpleNamespace(perf_counter=lambda: self.now, sleep=self.pass_time))
            return measure_energy(lambda: self.pass_time(0.001, watts), CPU, seconds=0.03, idle_seconds=0.02)


@pytest.fixture(autouse=True)
def powercap(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{ENERGY}.POWERCAP", tmp_path)


def absence(device):
    """Return why a device gives no figure."""
    energy = measure_energy(lambda: None, device, 0, 0)
    assert (energy.joules_per_call, energy.joules_per_call_minus_idle) == (None, None)
    assert energy.source.startswith("n/a on this machine: ")
    return energy.source.removeprefix("n/a on this machine: ")


@pytest.mark.parametrize("packages", [("package-0",), ("package-0", "package-1")])
def test_rapl_gives_the_joules_of_a_call_and_those_above_idle(tmp_path, packages):
    """Each package draws 30 W: 30 mJ in a millisecond, 25 of them above idle. Parts and psys are not added."""
    energy = Machine(tmp_path, packages).measure()
    assert energy.joules_per_call == pytest.approx(0.030 * len(packages))
    assert energy.joules_per_call_minus_idle == pytest.approx(0.025 * len(packages))
    assert energy.idle_w == pytest.approx(5.0 * len(packages))
    assert energy.window_s == pytest.approx(0.001 * energy.calls)
    assert energy.calls in (30, 31)  # seconds are a floor
    assert energy.source == f"RAPL counter of the whole processor ({', '.join(packages)})"
    assert energy.note == "memory is not included"


@pytest.mark.parametrize("start", [RANGE - 50_000, RANGE - 400_000])
def test_rapl_counter_may_start_anew(tmp_path, start):
    """Once while idle, once at work: the same figures as without."""
    energy = Machine(tmp_path, start=start).measure()
    assert energy.joules_per_call == pytest.approx(0.030)
    assert energy.joules_per_call_minus_idle == pytest.approx(0.025)


def test_a_machine_without_rapl_says_so(assert_mentions, tmp_path):
    assert_mentions(absence(CPU), "no RAPL counter", tmp_path)


def test_rapl_without_permission_says_so(assert_mentions, tmp_path, monkeypatch):
    """Readable by root only since 2020; tests may run as root, so the refusal is acted."""
    Machine(tmp_path)
    counter = tmp_path / "intel-rapl:0" / "energy_uj"

    def refuse(path, *args, **kwargs):
        if path.name == "energy_uj":
            raise PermissionError(13, "Permission denied", str(path))
        return open_text(path, *args, **kwargs)

    open_text = type(counter).read_text
    monkeypatch.setattr(type(counter), "read_text", refuse)
    assert_mentions(absence(CPU), counter, "root")


def test_a_counter_that_is_no_number_is_no_source(tmp_path):
    Machine(tmp_path)
    (tmp_path / "intel-rapl:0" / "energy_uj").write_text("none\n")
    assert "holds no number" in absence(CPU)


def test_a_counter_that_stands_still_gives_no_figure(tmp_path):
    """Zero joules would look like a very good model."""
    energy = Machine(tmp_path).measure(watts=0.0)
    assert energy.joules_per_call is None
    assert "did not move in 0.0 s" in energy.source


class Refusal(Exception):
    """pynvml's NVMLError."""


def nvml(monkeypatch, counter=True, mig=0, starts=True):
    """A card that draws 200 W; each reading of its counter is a second later."""
    state = {"seconds": 0}

    def count(_):
        if not counter:
            raise Refusal("Not Supported")
        state["seconds"] += 1
        return 200_000 * state["seconds"]  # mJ

    def start():
        if not starts:
            raise Refusal("Driver Not Loaded")

    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: types.SimpleNamespace(uuid="abc"))
    module = types.SimpleNamespace(
        NVMLError=Refusal,
        nvmlInit=start,
        nvmlDeviceGetHandleByUUID=lambda uuid: {"GPU-abc": "card"}[uuid],
        nvmlDeviceGetMigMode=lambda card: (mig, mig),
        nvmlDeviceGetTotalEnergyConsumption=count,
    )
    monkeypatch.setitem(sys.modules, "pynvml", module)


def test_nvml_counter_is_in_millijoules(monkeypatch):
    """Two seconds by the counter's clock, one idle and one at work."""
    nvml(monkeypatch)
    energy = measure_energy(lambda: None, CUDA, seconds=0, idle_seconds=0)
    assert energy.source == "NVML energy counter of the whole card"
    assert energy.calls == 1
    assert energy.joules_per_call == pytest.approx(200.0)


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ({"counter": False}, "NVML says: Not Supported"),
        ({"mig": 1}, "(MIG)"),
        ({"starts": False}, "NVML says: Driver Not Loaded"),
    ],
)
def test_nvml_that_tells_nothing_says_why(monkeypatch, how, reason):
    nvml(monkeypatch, **how)
    assert reason in absence(CUDA)


def test_nvml_that_is_not_installed_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "pynvml", None)
    assert "pip install nvidia-ml-py" in absence(CUDA)


def test_devices_of_other_kinds_have_no_meter(assert_mentions):
    assert_mentions(absence(torch.device("mps")), "no counter", "'mps'")
