"""Every published method trains, resumes and predicts, and says how it differs from its paper."""

import json
import re
import runpy
import shlex
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import medvid as api
from medvid.hub import weights_file
from medvid.settings.method import describe_method
from medvid.training.planner import resolve_run
from medvid.training.request import TrainingRequest
from medvid_core import plugins
from medvid_core.errors import CheckpointError
from medvid_core.specs import Candidate, PublishedMethod
from medvid_deploy.publish.card import PublisherStatement
from medvid_deploy.publish.pack import pack

ROOT = Path(__file__).parents[2]
BRIEF = ("train.max_steps=3", "train.batch_size=2", "train.save_every_s=0", "evaluate.overlays=0")
UNCHECKED = ("evaluate.changed_cases=0", "evaluate.frames_alone=0", "train.measure=false")
HEARTS = ("dataset.cases=5", "dataset.frames=6", "dataset.size=[32,32]", "clip.size=[32,32]")
SMALL = {
    "vivim": (
        *("model.depths=[1,1,1,1]", "model.widths=[4,4,8,8]", "model.heads=[1,1,2,2]", "model.decoder_width=8"),
        *("model.mamba_depths=[1,1,1,1]", *HEARTS),
    ),
    "medivista-sam": ("model.variant=tiny", *HEARTS),
    "two-stream": ("model.width=4", "model.blocks=[1,1,1,1]", "dataset.patients=8", "dataset.frames=40"),
}
METHODS = [
    ("vivim", "paper"),
    pytest.param("vivim", "released", marks=pytest.mark.exhaustive),
    pytest.param("vivim", "ovarian", marks=pytest.mark.exhaustive),
    pytest.param("medivista-sam", "paper", marks=pytest.mark.exhaustive),
    pytest.param("medivista-sam", "fusion", marks=pytest.mark.exhaustive),
    pytest.param("two-stream", "paper", marks=pytest.mark.exhaustive),
]


@pytest.mark.slow
@pytest.mark.parametrize(("model", "method"), METHODS)
def test_a_method_takes_steps_in_two_processes_resumes_and_predicts(forked, medvid, vtus, tmp_path, model, method):
    words = ("--model", model, f"train.method={method}", "--weights", "random", *SMALL[model], *BRIEF, *UNCHECKED)
    forked.run_two("-c", forked.KILLED_AT_STEP_TWO, *words, "--out", "run", cwd=tmp_path, check=False)
    run = tmp_path / "run"
    begun = json.loads((run / "run.json").read_text("utf-8"))
    assert not (run / "model.safetensors").exists()
    forked.run_two("-m", "medvid", "--resume", "run", cwd=tmp_path)
    record = json.loads((run / "run.json").read_text("utf-8"))
    assert (record["status"], record["hardware"]["processes"]) == ("done", 2)
    assert record["method"] == begun["method"] | {"epochs": record["method"]["epochs"]}
    assert f"the schedule has {record['method']['epochs'][0]:g} epoch" in " ".join(begun["method"]["differences"])
    assert record["method"]["differences"][0].startswith("the initial weights are random instead of ")
    assert "train.max_steps=3 instead of null (command line)" in (run / "report.html").read_text("utf-8")
    assert all(torch.isfinite(each).all() for each in load_file(run / "model.safetensors").values())
    videos = vtus() / "Test" / "d"
    if model == "two-stream":
        walkers = runpy.run_path(str(ROOT / "plugins" / "two_stream" / "tests" / "walkers.py"))
        videos = tmp_path / "walk.mp4"
        walkers["write"](videos, walkers["scene"]())
    medvid("predict", run, videos, "--no-video", "--out", tmp_path / "predicted")
    assert len((tmp_path / "predicted" / "predictions.csv").read_text("utf-8").splitlines()) > 1


@pytest.mark.slow
def test_a_row_may_leave_layers_out_and_further_training_keeps_the_method(medvid, tmp_path):
    rows = ("--row", "no Mamba: model.mamba_depths=[0,0,0,0]")
    words = ("train.method=ovarian", "--weights", "random", *SMALL["vivim"], *BRIEF, *UNCHECKED)
    medvid("compare", "--models", "vivim,unet", *rows, *words, "--no-cost", "--out", tmp_path)
    runs = {path.parent.name: api.StoredRun(path) for path in tmp_path.glob("*/seed0")}
    assert {name: "method" in run.record for name, run in runs.items()} == {
        "vivim": True,
        "unet": False,
        "no-Mamba": True,
    }
    assert runs["no-Mamba"].record["origins"]["train.short_run"] == "command line"  # that of the first row
    assert "model.start=quick instead of published" in (tmp_path / "comparison.md").read_text("utf-8")
    further = TrainingRequest(weights=runs["vivim"].path, settings=["train.epochs=1"], print_config=True)
    method = describe_method(resolve_run(further)[0])
    assert method["name"] == "ovarian"
    assert method["differences"][0] == "the initial weights are taken from a trained model instead of segformer-b3"


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="PyTorch starts several processes this way only on Linux")
def test_the_readme_launches_two_processes_with_accelerate(vtus, tmp_path):
    line = re.search(r"^accelerate launch (.*)$", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE)[1]
    vtus().rename(tmp_path / "my_data")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    launcher = [sys.executable, "-m", "accelerate.commands.launch", "--main_process_port", str(port)]
    small = [word for word in SMALL["vivim"] if not word.startswith("dataset.")]
    words = [*shlex.split(line), "--weights", "random", *small, *BRIEF, *UNCHECKED]
    subprocess.run([*launcher, *words], cwd=tmp_path, check=True, timeout=600)
    record = json.loads((tmp_path / "runs" / "paper" / "run.json").read_text("utf-8"))
    assert (record["status"], record["hardware"]["processes"], record["method"]["name"]) == ("done", 2, "paper")


@pytest.fixture
def offline(monkeypatch, tmp_path):
    """Let every download fail, except that of the ResNet, which is never read."""

    def fetch(found, agreed=False):
        if found.description.name != "resnet50":
            raise CheckpointError(f"No connection to get {found.description.name}.")
        return found.path

    monkeypatch.setattr(weights_file.WeightsFile, "fetch", fetch)


def compose_walks(*words, weights=None):
    settings = ["dataset.patients=6", "train.measure=false", *words]
    return resolve_run(TrainingRequest(model="two-stream", data="motion-phantom", settings=settings, weights=weights))[
        0
    ]


@pytest.mark.slow
def test_one_error_names_all_substitutes_and_they_become_differences(offline):
    with pytest.raises(CheckpointError, match="raft_large") as refusal:
        compose_walks("train.method=paper")
    option, weights, *words = shlex.split(re.search(r"add: (.*)", str(refusal.value))[1])
    assert (option, weights) == ("--weights", "resnet50")
    composed = compose_walks("train.method=paper", *words, weights=Path(weights))
    differences = describe_method(composed)["differences"]
    assert "the initial weights are resnet50 instead of slow-r50-kinetics" in differences
    assert "preprocess.flow=dis instead of raft_large (command line)" in differences


@pytest.mark.slow
def test_any_plugin_can_declare_a_method_and_python_can_follow_it(monkeypatch, tmp_path):
    registry = plugins.registry()
    provided = registry.find("model", "unet")
    network = Candidate(summary="a narrow U-Net", sides=(32,), least_steps=1)
    settings = {**provided.spec.presets["tiny"], "loss": "dice", "optimizer.lr": 0.02, "train.epochs": 1}
    method = PublishedMethod(name="mine", source="my paper", settings=settings, network=network, short=network)
    spec = replace(provided.spec, candidates=(), methods=(method,))
    monkeypatch.setitem(registry.provided, "model", [replace(provided, spec=spec)])
    words = ["train.method=mine", "optimizer.lr=0.01", *HEARTS[:3], *UNCHECKED, "evaluate.overlays=0"]
    run = api.train("unet", "echo-phantom", words, out=tmp_path / "run")
    assert run.record["method"] == {
        "name": "mine",
        "source": "my paper",
        "differences": ["optimizer.lr=0.01 instead of 0.02 (command line)"],
        "without_origins": ["optimizer.lr=0.01 instead of 0.02"],
        "epochs": [1],
    }


@pytest.mark.slow
def test_folds_and_the_final_model_state_the_epochs_and_the_clips_that_they_had(medvid, tmp_path):
    words = ("train.method=paper", "--weights", "random", *SMALL["vivim"], *BRIEF, *UNCHECKED, "clip.per_case=2")
    medvid("cv", "--model", "vivim", *words, "split.val=0", "--folds", "2", "--final", "--out", tmp_path)
    found = json.loads((tmp_path / "cv.json").read_text("utf-8"))
    assert "the method of Vivim's paper for 1 to 1.5 epochs" in found["variant"]
    assert (
        "in fold 0, an epoch has 4 clips instead of 12; in fold 1, an epoch has 6 clips instead of 18"
        in found["method"]["differences"]
    )
    assert sum("the schedule has" in each for each in found["method"]["differences"]) == 1
    assert found["final"]["epochs"] == 1
    assert api.StoredRun(tmp_path / "final").record["method"]["epochs"] == [0.6]
    (tmp_path / "card").mkdir()
    pack(tmp_path / "final", tmp_path / "card", PublisherStatement(), [], {})
    assert "paper for 0.6 epochs, with " in (tmp_path / "card" / "README.md").read_text("utf-8")


@pytest.mark.slow
def test_a_derived_model_that_stops_early_says_both(tmp_path):
    ours = api.derive("vivim", name="vivim-plain", change=renew_normalisation)
    stalled = ("optimizer.lr=1e-12", "train.epochs=100", "train.patience=1", "clip.per_case=1", "train.batch_size=4")
    words = ["train.method=paper", "train.short_run=true", *SMALL["vivim"], *stalled, *UNCHECKED, "evaluate.overlays=0"]
    run = api.train(ours, "echo-phantom", words, weights="random", out=tmp_path / "run")
    method = run.record["method"]
    epochs = max(line["epoch"] for line in run.log if line["kind"] == "train") + 1
    assert method["epochs"] == [epochs]
    assert epochs < 100
    assert method["differences"][0] == "the network is changed: vivim-plain instead of vivim"
    summary = f"paper on a changed vivim for {epochs} epochs, with {len(method['differences'])} differences"
    assert summary in (run.path / "report.html").read_text("utf-8")


def renew_normalisation(network):
    network.decoder.batch_norm = torch.nn.BatchNorm2d(8, momentum=0.0)
