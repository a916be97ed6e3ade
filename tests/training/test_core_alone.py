"""The core's loops train and score a plugin without the program."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

WITHOUT_THE_PROGRAM = """
import importlib.metadata, runpy, sys

sys.modules["medvid"] = sys.modules["medvid_standard"] = None  # importing them fails
toy = importlib.metadata.EntryPoint("toy", "__main__", "medvid.plugins")
importlib.metadata.entry_points = importlib.metadata.EntryPoints([toy]).select  # as if nothing else were installed
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.slow
def test_a_toy_plugin_is_trained_and_scored_without_medvid(tmp_path):
    command = [sys.executable, "-c", WITHOUT_THE_PROGRAM, Path(__file__).with_name("core_alone.py"), tmp_path]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    before, after = json.loads(ended.stdout)
    assert after < 0.02 < before
