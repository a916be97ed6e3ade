"""The stand-in's own counters, streams and events."""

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
import json, torch, standin

with standin.cuda(), standin.counting() as counts:
    stream, copied = torch.cuda.Stream(), torch.cuda.Event()
    with torch.cuda.stream(stream):
        frames = torch.ones(10, dtype=torch.uint8).pin_memory().to("cuda", non_blocking=True)
    torch.cuda.current_stream().wait_stream(stream)
    frames.record_stream(torch.cuda.current_stream())
    doubled = (frames.float() * 2).view(2, 5).to("cpu", non_blocking=True)
    copied.record()
    total = frames.sum()
    early = doubled[0, 0].item()
    copied.synchronize()
    late = doubled[0, 0].item()
    torch.cuda.current_stream().record_event().synchronize()
    total.item()
    try:
        torch.cuda.CUDAGraph()
    except RuntimeError as error:
        refusal = str(error)
totals = {name: counter.total() for name, counter in vars(counts).items()}

with standin._in_this_thread():
    staging = torch.ones(3).pin_memory()
    staging.to("cuda", non_blocking=True)
    staging.numpy()[0] = 5
    try:
        torch.cuda.synchronize()
    except AssertionError as error:
        race = str(error)
print(json.dumps([totals, refusal, early, late, race]))
"""


def test_the_standin_counts_work_refuses_graphs_and_shows_unfinished_copies():
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=Path(__file__).parent, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    counts, refusal, early, late, race = json.loads(done.stdout)
    assert counts == {"sent": 10, "returned": 40 + 8, "launches": 3, "waits": 2, "late_waits": 1}
    assert "cannot capture" in refusal
    assert (early, late) == (123, 2)
    assert "changed before its copy" in race
