"""The plugin in ``medvid_methods``, to which the plugin guide points, passes the conformance suite and trains."""

import json
import os
from pathlib import Path

import pytest

from medvid.testing.installed import install

QUICK = "preset=tiny dataset.cases=5 dataset.frames=4 dataset.size=[48,48] train.max_steps=8 evaluate.overlays=0"
TRAIN = f"""
from medvid.cli.main import main
from medvid_methods.memory import MemoryNetwork

forward, frames = MemoryNetwork.forward, []
MemoryNetwork.forward = lambda self, batch: frames.append(batch["frame_index"][0].tolist()) or forward(self, batch)
for model in ("edge-net", "memory-net"):
    main(["--model", model, "--out", model, *{QUICK!r}.split()])
assert any(len(set(clip)) < 3 for clip in frames), "only the sampler repeats a frame"
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    files = Path(__file__).with_name("medvid_methods").glob("*.py")
    sources = {f"medvid_methods/{path.name}": path.read_text("utf-8") for path in files}
    assert len(sources) == 4
    site = install(tmp_path_factory.mktemp("site"), "medvid-methods", sources, {"methods": "medvid_methods.plugin"})
    return {"PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}


def test_they_pass_the_suite(forked, environment, tmp_path):
    words = ("-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "--medvid-plugin", "medvid-methods")
    printed = forked.run(*words, cwd=tmp_path, env=environment).stdout
    assert "passed" in printed
    assert "further outputs" not in printed


def test_they_train(forked, environment, tmp_path):
    forked.run("-c", TRAIN, cwd=tmp_path, env=environment)
    log = map(json.loads, (tmp_path / "edge-net" / "metrics.jsonl").read_text("utf-8").splitlines())
    edges = [line["edges"] for line in log if line["kind"] == "train"]
    assert edges[0] == 0 < edges[1] < edges[2]
