"""On the stand-in for a GPU: the loss is read late, and what keeps a step out of a CUDA graph is noticed."""

import json
import os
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
import json, torch, on_cuda, standin
from medvid.system.graphs import warm_up
from medvid.training import finish
from medvid_core import send
from medvid_standard.losses.segmentation import Dice

def find_obstacles(work):
    with warm_up() as obstacles:
        work()
    return bool(obstacles)

def diverge(loss, *arguments, compute=Dice.__call__, calls=[]):
    calls.append(1)
    return {name: value * (torch.nan if len(calls) == 2 else 1) for name, value in compute(loss, *arguments).items()}

finish.load_best_weights = finish.choose_scored_cases = lambda *_: None
finish.fit_after_training = finish.evaluate = finish.write_report = lambda *_: None
command = (
    "--model unet preset=tiny loss=dice train.workers=0 dataset.cases=8 dataset.frames=5 dataset.size=[40,40] "
    "train.evaluate_every=99 --verbose"
)
with standin.cuda():
    x = torch.ones(3, device="cuda")
    seen = {name: find_obstacles(work) for name, work in {
        "item": lambda: float(x.sum()),
        "mask": lambda: x[x > 0],
        "nonzero": x.nonzero,
        "to the host": x.cpu,
        "from the host": lambda: send([1, 2], x.device),
        "host's generator": lambda: torch.rand(()),
        "arithmetic": lambda: 2 * x + torch.rand(3, device="cuda"),
        "index": lambda: x[x.long()],
    }.items()}
    seen["plain"] = on_cuda.run(command + " train.max_steps=6 --out plain")
    Dice.__call__ = diverge
    seen["diverged"] = on_cuda.run(command + " train.max_steps=2 --out diverged")
print(json.dumps(seen))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("late")


@pytest.fixture(scope="module")
def seen(folder):
    search_path = os.pathsep.join([str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")])
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": search_path, "MEDVID_EXPERIMENTAL_GPU": "1"}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_exchanges_with_the_host_are_obstacles_to_a_graph(seen):
    obstacles = [name for name, value in seen.items() if value is True]
    assert obstacles == ["item", "mask", "nonzero", "to the host", "from the host", "host's generator"]


def test_every_step_is_logged_and_none_is_waited_for(seen, folder):
    assert not seen["plain"]["error"]
    assert seen["plain"]["waits"][1:] == [{}] * 5
    lines = map(json.loads, (folder / "plain/metrics.jsonl").read_text("utf-8").splitlines())
    assert [(line["kind"], line["step"]) for line in lines] == [*(("train", n) for n in range(1, 7)), ("evaluation", 6)]


def test_a_refused_capture_leaves_the_steps_eager(seen):
    assert "not replayed as a CUDA graph: the stand-in cannot capture" in seen["plain"]["said"]


def test_weights_that_have_diverged_in_the_last_step_are_not_stored(seen, folder):
    assert "The loss is nan at step 2" in seen["diverged"]["said"]
    assert not list((folder / "diverged").rglob("*.safetensors"))
