"""A GPU gets the batches that the CPU would make, whoever augments them, and the host does not wait for it."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

SCRIPT = Path(__file__).with_name("fed_batches.py")


def assert_routes_agree(routes):
    assert [name for name, route in routes.items() if not route["on_device"]] == ["host, with workers"]
    for name, route in routes.items():
        is_interpolated_anew = name.startswith("device")
        assert route["video_levels"] <= (5 if is_interpolated_anew else 0), name
        assert route["mask_fraction"] <= (0.002 if is_interpolated_anew else 0), name
        assert route["failed"] == ["case-5"]
    assert routes["device, with workers"]["as_first"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux")
def test_batches_on_the_standin_equal_those_of_the_cpu(tmp_path):
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run([sys.executable, SCRIPT, tmp_path], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    assert [seen["default"][key] for key in ("feeder", "video_levels", "mask_fraction")] == ["HostFeeder", 0, 0]
    assert seen["waits"] == {}
    assert_routes_agree(seen["routes"])


@pytest.mark.gpu
def test_batches_on_a_real_gpu_equal_those_of_the_cpu(tmp_path, monkeypatch):
    monkeypatch.setenv("MEDVID_EXPERIMENTAL_GPU", "1")
    assert_routes_agree(runpy.run_path(str(SCRIPT))["compare_all"](tmp_path))
