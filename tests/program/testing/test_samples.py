"""The drawn clips also serve the ONNX export, on machines without the extra ``test``."""

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_samples_need_neither_pytest_nor_hypothesis():
    code = "import sys; sys.modules.update(pytest=None, hypothesis=None); import medvid.testing.samples"
    subprocess.run([sys.executable, "-c", code], check=True)
