"""The scan's gradient kernel keeps its values in registers, at the shapes of the systems."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "triton_kernels.py"


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_gradient_kernel_spills_nothing(monkeypatch, tmp_path):
    pytest.importorskip("triton", "3.9", reason="how registers are allocated depends on the compiler's version")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    cases = ["80:vivim-1:float32", "90:vivim-3:bfloat16", "80:causal:bfloat16", "90:causal:float32"]
    found = json.loads(subprocess.check_output([sys.executable, SCRIPT, "--json", *cases], text=True))
    assert [each["spilt"] for each in found] == [0] * len(cases)
