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
import json, on_cuda, standin
from test_fitting import fit_stage, learn
import test_fitting

def counted_fit(*arguments):
    global counts
    with standin.counting() as counts:
        fit_stage(*arguments)

expected = learn("attention", "cpu", is_capturable=False, steps=10)
test_fitting.fit_stage = counted_fit
with standin.cuda():
    error = (learn("attention", "cuda", is_capturable=True, steps=10) - expected).norm() / expected.norm()
waits = [line for line in counts.waits if not line.endswith("synchronize")]  # a capture is tried once
print(json.dumps({"error": float(error), "waits": waits, "convolutions": counts.launches["convolution"]}))
"""


def test_the_stage_learns_on_the_gpu_without_a_wait(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=Path(__file__).parent, text=True)
    seen = json.loads(printed.splitlines()[-1])
    assert seen["error"] == pytest.approx(0, abs=1e-3)
    assert seen["waits"] == []
    assert seen["convolutions"] >= 50
