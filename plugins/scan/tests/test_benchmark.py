"""``doctor --benchmark`` at small sizes, with a stand-in for mamba-ssm and with measurements that fail."""

import getpass
import json
import os
import platform
import socket
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from medvid_scan import doctor, doctor_benchmark, doctor_steps, selective_scan, timing
from medvid_scan.timing import BenchmarkRow

ISOLATED = doctor_benchmark.run_in_subprocess
CASE = replace(timing.LAYERS["CNN-Mamba"], batch=2, groups=2, channels=3, length=9)


@pytest.fixture(autouse=True)
def quick(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MEDVID_DEVICE", "cpu")
    monkeypatch.setattr(doctor, "list_backend_device_pairs", list)
    monkeypatch.setattr(timing, "LAYERS", {"small": CASE})
    monkeypatch.setattr(timing, "MAX_ROUNDS", 1)
    monkeypatch.setattr(doctor_benchmark, "run_in_subprocess", doctor_benchmark.run_catching_errors)
    monkeypatch.setattr(doctor_benchmark, "has_bfloat16", lambda device: True)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("nothing may be downloaded"))


@pytest.mark.slow
def test_the_page_has_every_measurement_and_replaces_no_other(medvid, capsys, tmp_path):
    (tmp_path / "medvid-benchmark.md").write_text("earlier")
    medvid("doctor", "--benchmark", "--preset", "tiny", "--models", "cnn-mamba", "--json")
    found = json.loads(capsys.readouterr().out)["benchmark"]
    assert [(row["dtype"], row["backend"]) for row in found["scans"]] == [
        (dtype, backend) for dtype in ("float32", "bfloat16") for backend in ("cpu", "torch")
    ]
    assert all(0 < row["error"] < timing.ERROR_LIMITS[row["dtype"]] for row in found["scans"])
    single, half = found["steps"]
    assert (single["size"], single["error"], single["note"]) == ("2 x 4 x 32 x 32", None, "")
    assert 0 < half["error"] < 0.1
    page = (tmp_path / "medvid-benchmark-2.md").read_text("utf-8")
    assert f"| cnn-mamba | 2 x 4 x 32 x 32 | bfloat16 | cpu | {half['ms']:.2f} | {half['peak_mib']:.0f} |" in page
    assert f"torch {doctor.get_versions()['torch']}" in page
    assert (tmp_path / "medvid-benchmark.md").read_text("utf-8") == "earlier"


def test_a_system_that_fails_costs_only_its_rows(medvid, monkeypatch, tmp_path):
    def step_rows(model, preset, device, dtype):
        if model == "vivim":
            raise torch.OutOfMemoryError("CUDA")
        if model == "two-stream":
            raise OSError(f"cannot open '{tmp_path / 'a b' / 'c.so'}'")
        return [BenchmarkRow(subject=model, dtype=dtype, ms=1.5)]

    monkeypatch.setattr(doctor_steps, "benchmark_training_step", step_rows)
    installed = doctor_benchmark.registry()
    names = installed.names
    monkeypatch.setattr(installed, "names", lambda kind: names(kind) - {"medivista-sam"})
    with pytest.raises(SystemExit, match="1"):
        medvid("doctor", "--benchmark", "--out", "page.md")
    rows = {line.split()[1]: line for line in (tmp_path / "page.md").read_text("utf-8").splitlines() if "|" in line}
    assert rows["vivim"].endswith("| out of memory |")
    assert rows["two-stream"].endswith("| FAILED with OSError: cannot open '<path>' |")
    assert rows["medivista-sam"].endswith("| not installed |")
    assert "| 1.50 |" in rows["cnn-mamba"]


def test_a_batch_that_does_not_fit_is_halved_and_a_wrong_loss_is_found(monkeypatch):
    def step(network, loss, optimizer, batch, *rest):
        if len(batch["video"]) > 1:
            raise RuntimeError("MPS backend out of memory")
        return torch.tensor(torch.nan)

    monkeypatch.setattr(doctor_steps, "_train_step", step)
    (row,) = doctor_steps.benchmark_training_step("cnn-mamba", "tiny", "cpu", "float32")
    assert (row.size, row.failed) == ("1 x 4 x 32 x 32", True)
    assert row.note == "WRONG: the loss is not finite; a batch of 2 does not fit"


@pytest.mark.parametrize("factor", [1.0, 1.01])
def test_mamba_ssm_is_checked_and_compared(monkeypatch, factor):
    def selective_scan_fn(u, delta, A, B, C, D=None, z=None, delta_bias=None, **named):
        assert all(x.is_contiguous() for x in (u, delta, B, C, z))
        y, last = selective_scan(u, delta, A, B, C, D, z, delta_bias, **named, backend="reference")
        return factor * y, last

    interface = SimpleNamespace(selective_scan_fn=selective_scan_fn)
    for name in ("mamba_ssm", "mamba_ssm.ops", "mamba_ssm.ops.selective_scan_interface"):
        monkeypatch.setitem(sys.modules, name, interface)
    monkeypatch.setattr(timing, "_list_backends", lambda device: ["torch", timing.MAMBA_SSM])
    ours, theirs = timing.benchmark_scan("small", CASE, "cpu", ["float32"])
    assert (ours.failed, theirs.note) == (False, "" if factor == 1 else "WRONG numbers")
    table = doctor_benchmark._format_table("layer", [replace(ours, ms=3.0), replace(theirs, ms=2.0)])
    assert "| torch | 3.00 | 1.50 |" in table


def test_a_card_is_described_and_mamba_ssm_joins_on_it(monkeypatch):
    card = SimpleNamespace(total_memory=24 * 2**30, major=8, minor=9)
    monkeypatch.setattr(doctor, "describe_devices", lambda: {"cuda:1": "RTX 4090"})
    monkeypatch.setattr(torch.cuda, "get_device_properties", {"cuda:1": card}.get)
    assert doctor_benchmark.describe_hardware("cuda:1").startswith("RTX 4090, 24 GiB, compute capability 8.9, ")
    for module in ("backends", "timing"):
        monkeypatch.setattr(f"medvid_scan.{module}.explain_unavailability", {}.get)
    assert timing._list_backends("cuda:1") == ["triton", "torch", "mamba-ssm"]


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("/home/ann/lib/x.so: undefined symbol", "<path> undefined symbol"),
        (r"cannot open 'C:\Users\Ann Lee\x.dll' now", "cannot open '<path>' now"),
        ("ann@ws7.clinic.org and WS7, in a channel", "<name>@<name> and <name>, in a channel"),
        ("3 / 4 and/or more", "3 / 4 and/or more"),
    ],
)
def test_errors_name_nobody(monkeypatch, text, left):
    monkeypatch.setattr(platform, "node", lambda: "ws7.clinic.org")
    monkeypatch.setattr(getpass, "getuser", lambda: "ann")
    assert doctor_benchmark.anonymise(text) == left


def test_options_are_checked_first(refused):
    assert refused("doctor", "--models", "vivim").endswith("Add --benchmark, or leave out --models.")
    assert "vivim" in refused("doctor", "--benchmark", "--models", "vivm")
    assert "cannot be written" in refused("doctor", "--benchmark", "--out", "nowhere/page.md")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_process_that_dies_costs_only_its_row():
    (row,) = ISOLATED(BenchmarkRow(subject="vivim"), os._exit, 9)
    assert (row.subject, row.failed, row.note) == ("vivim", True, "its process was ended: out of memory, or a crash")
