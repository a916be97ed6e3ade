"""On the stand-in, the temporal stage learns on the GPU, and the host never waits for one of its steps."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux"),
]

SCRIPT = """
import json, os, on_cuda, standin
from test_fitting import fit_stage, learn
import test_fitting

def counted_fit(*arguments):
    global counts
    with standin.counting() as counts:
        fit_stage(*arguments)

expected = learn("attention", "cpu", is_capturable=False, steps=10)
test_fitting.fit_stage = counted_fit
seen = {}
with standin.cuda():
    for variable in "01":
        os.environ["MEDVID_EXPERIMENTAL_GPU"] = variable
        error = (learn("attention", "cuda", is_capturable=True, steps=10) - expected).norm() / expected.norm()
        seen[variable] = {"error": float(error), "waits": list(counts.waits), "launches": counts.launches}
print(json.dumps(seen))
"""


def test_the_stage_learns_on_the_gpu_without_a_wait(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=Path(__file__).parent, text=True)
    plain, experimental = json.loads(printed.splitlines()[-1]).values()
    for seen in (plain, experimental):
        assert seen["error"] == pytest.approx(0, abs=1e-3)
        assert seen["launches"]["convolution"] >= 50
    assert plain["waits"] == []
    assert {line.split()[-1] for line in experimental["waits"]} == {"synchronize"}  # only here is a capture tried
