"""Every published method and each row of its tables, with the preprocessor's networks, on a GPU and its stand-in."""

import functools
import itertools
import json
import os
import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import av
import numpy as np
import pytest
import torch

from medvid import StoredRun
from medvid.settings.parsing import format_override
from medvid_core import plugins
from medvid_core.specs import ModelSpec
from medvid_two_stream.preprocess.config import DETECTORS, FLOW_NETWORKS, SEGMENTERS
from medvid_vivim.losses.regressor import WEIGHT_SHAPES

pytestmark = [
    pytest.mark.slow,
    pytest.mark.exhaustive,
    pytest.mark.skipif(sys.platform != "linux" or not torch.version.cuda, reason="needs PyTorch for CUDA on Linux"),
]

BRIEF = (
    "--weights random train.measure=false train.max_steps=2 train.batch_size=2 train.workers=0 split.val=0.25 "
    "split.test=0.25 evaluate.overlays=0 evaluate.changed_cases=0 evaluate.frames_alone=0 clip.size=[32,32] "
    "clip.frames=3"
)
HEARTS = "dataset.cases=4 dataset.frames=4 dataset.size=[32,32]"
SMALL = {
    "vivim": f"{HEARTS} model.depths=[1,1,1,1] model.widths=[4,4,8,8] model.heads=[1,1,2,2] model.decoder_width=8 "
    "model.mamba_depths=[1,1,1,1]",
    "medivista-sam": f"{HEARTS} model.variant=tiny",
    "two-stream": "--data gait-phantom dataset.patients=6 dataset.videos_per_patient=[1,1] dataset.assistants=0 "
    "dataset.frames=10 dataset.size=[80,120] model.width=4 model.blocks=[1,1,1,1] preprocess.size=32",
}


def list_variants(model, method):
    """Return the settings of a method's two recipes, of its own precision, and of the rows that change its network."""
    parts = {key: method.settings[key] for key in method.parts}  # a phantom would do without them
    if "preprocess.mask" in parts:  # MediaPipe keeps to the CPU, and its file is not at hand
        parts["preprocess.mask"] = "lraspp_mobilenet_v3_large"
    paper = {**parts, "train.method": method.name, "train.short_run": False}
    variants = {"recipe": paper, "short": paper | {"train.short_run": True}}
    if precision := method.settings.get("train.precision"):
        variants[precision] = paper | {"train.precision": precision}
    for table in model.tables.values():
        for row in table.rows if table.settings.get("train.method") == method.name else ():
            changed = [key for key, value in row.settings.items() if method.settings.get(key) != value]
            if any(key.startswith(("model.", "loss")) for key in changed):
                variants[row.name.replace(" ", "-")] = paper | row.settings
    return variants


def list_runs():
    runs = {}
    for model in plugins.registry().specs(ModelSpec):
        for method in model.methods:
            for name, settings in list_variants(model, method).items():
                words = shlex.join(format_override(key, value) for key, value in settings.items())
                runs[f"{model.name}-{method.name}-{name}"] = f"--model {model.name} {BRIEF} {SMALL[model.name]} {words}"
    return runs


RUNS = list_runs()
RUNS["vivim-attention-and-regressor"] = (
    f"{RUNS['vivim-paper-recipe']} model.mixer=attention loss.regressor=regressor.pth"
)


def write_video(path):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("mpeg4", rate=16, width=64, height=48)
        for number in range(6):
            picture = np.full((48, 64, 3), 40, np.uint8)
            picture[10:40, 10 + 2 * number : 24 + 2 * number] = 220
            file.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "rgb24")))
        file.mux(stream.encode())


def write_inputs(folder):
    write_video(folder / "clip.mp4")
    torch.save(
        {name: torch.tensor(1e-3).expand(shape) for name, shape in WEIGHT_SHAPES.items()}, folder / "regressor.pth"
    )


def list_commands(name):
    return {
        name: f"{RUNS[name]} --out {name}",
        f"predict-{name}": f"predict {name} clip.mp4 --no-video --out predicted-{name}",
    }


def run_on_standin(folder, commands, **variables):
    """Run named commands in one process, and return what `on_cuda.run` saw of each."""
    write_inputs(folder)
    environment = {**os.environ, **variables, "CUDA_VISIBLE_DEVICES": "", "XDG_CACHE_HOME": str(folder / "cache")}
    script = [sys.executable, Path(__file__).with_name("untrained_parts.py"), *commands.values()]
    done = subprocess.run(script, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return dict(zip(commands, json.loads(done.stdout.splitlines()[-1]), strict=True))


@pytest.fixture(scope="module")
def run_model(tmp_path_factory, route):
    """Train and predict with all methods and rows of a model, once. Return their folder and what was seen."""

    @functools.cache
    def run(model):
        commands = {}
        for name in filter(lambda name: name.startswith(model), RUNS):
            commands |= list_commands(name)
        folder = tmp_path_factory.mktemp(model)
        return folder, run_on_standin(folder, commands, **route)

    return run


@pytest.mark.parametrize("name", RUNS)
def test_a_method_trains_validates_and_predicts(run_model, name):
    folder, seen = run_model(RUNS[name].split()[1])
    for command in (seen[name], seen[f"predict-{name}"]):
        assert not command["error"], command["said"] + command["error"]
        assert not re.search("same device|cuda:0|excluded [^ ]+:", command["said"])  # as the reason for skipping a case
        assert command["elsewhere"] == [["torch.float32", False, False]]  # only steps take mixed precision
    half = "torch.float16" if name.endswith("fp16") else "torch.bfloat16"
    assert half in [dtype for dtype, *_ in seen[name]["in_steps"]]
    assert '"split": "val"' in (folder / name / "metrics.jsonl").read_text("utf-8")
    assert sum(seen[name]["waits"][-1].values()) == 0, seen[name]["waits"]  # the first step checks the outputs
    assert len((folder / f"predicted-{name}" / "predictions.csv").read_text("utf-8").splitlines()) == 2


@pytest.fixture
def untrained_parts(monkeypatch):
    runpy.run_path(str(Path(__file__).with_name("untrained_parts.py")))["replace_networks"](monkeypatch)


@pytest.mark.gpu
@pytest.mark.usefixtures("untrained_parts")
@pytest.mark.parametrize("name", RUNS)
def test_a_method_trains_validates_and_predicts_on_a_real_gpu(on_card, tmp_path, enough_steps, name):
    write_inputs(tmp_path)
    training, prediction = list_commands(name).values()
    on_card(tmp_path, f"{training} {enough_steps}")
    on_card(tmp_path, prediction)
    run = StoredRun(tmp_path / name)
    assert (run.status, run.record["hardware"]["device_type"]) == ("done", "cuda")
    assert np.isfinite([line["loss"] for line in run.log if line["kind"] == "train"]).all()
    assert len((tmp_path / f"predicted-{name}" / "predictions.csv").read_text("utf-8").splitlines()) == 2


def list_preprocessing():
    """Return commands that use every network of the preprocessor, by the name of their segmenter."""
    words = f"preprocess --model two-stream {SMALL['two-stream']} dataset.patients=2 model.inputs=[masked-rgb,flow]"
    networks = zip(itertools.cycle(DETECTORS), SEGMENTERS, itertools.cycle(FLOW_NETWORKS))
    return {
        mask: f"{words} preprocess.person={person} preprocess.mask={mask} preprocess.flow={flow}"
        for person, mask, flow in networks
    }


@pytest.mark.gpu
@pytest.mark.usefixtures("untrained_parts")
@pytest.mark.parametrize("mask", SEGMENTERS)
def test_every_network_of_the_preprocessor_runs_on_a_real_gpu(on_card, tmp_path, mask):
    output = on_card(tmp_path, list_preprocessing()[mask])
    assert "person, mask, flow of 2 cases, 0 from the cache, 2 computed" in output


def test_every_network_of_the_preprocessor_runs_on_the_standin(tmp_path):
    for command in run_on_standin(tmp_path, list_preprocessing()).values():
        assert not command["error"], command["said"] + command["error"]
        assert "person, mask, flow of 2 cases, 0 from the cache, 2 computed" in command["said"]
        assert command["elsewhere"] == [["torch.float32", False, False]]
