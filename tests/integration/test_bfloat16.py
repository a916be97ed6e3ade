"""bfloat16 changes the speed, but neither what is stored nor how exactly a run resumes."""

import json
from dataclasses import replace

import numpy as np
import pytest
import timm
import torch
from safetensors.torch import load_file
from torch import nn

import medvid as api
from medvid.fitting.layers.base import FittedLayer
from medvid.planning import choices
from medvid.prediction import predictor as predicting
from medvid.system.bfloat16 import enable_bfloat16, has_bfloat16, uses_bfloat16
from medvid.training import precision as _precision
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.errors import ConfigError
from medvid_core.plan import Choice
from medvid_core.training.trainer import Trainer
from medvid_standard.prepare import CachedFeatures
from medvid_standard.tools.stream.streamer import Streamer

CPU = torch.device("cpu")
BOTH = ("train.precision=bf16", "train.feature_precision=bf16")
SHORT = ("preset=tiny", "train.max_steps=4", "train.epochs=99", "train.save_every_s=0", "evaluate.overlays=0")
SAM = ("--model", "medivista-sam", "model.wiring=sam", "model.frozen=true", "clip.sampling=all", "dataset.cases=5")
VIVIM = ("--model", "vivim", "model.encoder=test_resnet", "model.details=0", "optimizer.name=muon", "dataset.cases=5")


@pytest.fixture
def with_bfloat16(monkeypatch):
    """Let any processor pass for one with bfloat16. The networks here are small enough to emulate it."""
    monkeypatch.setattr(predicting, "has_bfloat16", lambda device: True)


def record_types(layers):
    """Return a list to which each call of these layers adds whether it ran under autocast, and its input's type."""
    calls = []
    for layer in layers:
        layer.register_forward_pre_hook(lambda _, x: calls.append((torch.is_autocast_enabled("cpu"), x[0].dtype)))
    return calls


def test_only_large_layers_that_were_trained_take_bfloat16():
    torch.manual_seed(0)
    fitted = FittedLayer()
    fitted.line = nn.Linear(128, 128)
    network = nn.ModuleDict({"large": nn.Linear(128, 128), "head": nn.Linear(128, 2), "fitted": fitted})
    x = torch.randn(4, 128)
    layers = (network["large"], network["head"], fitted.line)
    before = [layer(x) for layer in layers]
    enable_bfloat16(network, CPU)
    after = [layer(x) for layer in layers]
    assert [torch.equal(*pair) for pair in zip(before, after, strict=True)] == [False, True, True]
    torch.testing.assert_close(after, before, atol=0.02, rtol=0)  # which also compares the types
    assert {weight.dtype for weight in network.parameters()} == {torch.float32}


def test_a_network_that_is_fitted_as_a_whole_stays_in_float32():
    memory = FittedLayer()
    memory.encoder = nn.Linear(128, 128)
    enable_bfloat16(memory, CPU)
    assert not uses_bfloat16(memory)


def test_the_blocks_of_an_image_network_stay_in_bfloat16_throughout():
    network = nn.Sequential(timm.create_model("resnet10t")).eval()
    calls = record_types([network[0].layer4[0].bn2])
    enable_bfloat16(network, CPU)
    maps = network[0].forward_intermediates(torch.rand(1, 3, 32, 32), intermediates_only=True)
    assert (calls, maps[-1].dtype) == ([(True, torch.bfloat16)], torch.float32)


def build_vivim():
    torch.manual_seed(0)
    output = OutputSpec(name="mask", task="segmentation", classes=("nodule",))
    settings = {"encoder": "resnet10t", "details": 0, "temporal_stage": True, "causal": True}
    return create_model("vivim", outputs=[output], preset="tiny", **settings).eval()


def test_a_predictor_in_bfloat16_leaves_the_given_model_alone(with_bfloat16):
    model = build_vivim()
    video = np.random.default_rng(0).integers(0, 255, (3, 32, 32, 3), np.uint8)
    exact = api.Predictor.load(model)(video, mask_probabilities=True).mask_probabilities
    quick = api.Predictor.load(model, precision="bf16")
    assert 0 < abs(quick(video, mask_probabilities=True).mask_probabilities - exact).max() < 0.02
    assert (uses_bfloat16(quick.model), uses_bfloat16(model)) == (True, False)
    assert (api.Predictor.load(model)(video, mask_probabilities=True).mask_probabilities == exact).all()


def test_the_state_of_a_stream_stays_in_float32(with_bfloat16):
    streamer = Streamer(api.Predictor.load(build_vivim(), precision="bf16").model, CPU)
    streamer.push(np.full((32, 32, 3), 100, np.uint8))
    kept = [each for each in torch.utils._pytree.tree_leaves(streamer.state) if isinstance(each, torch.Tensor)]
    assert {each.dtype for each in kept if each.is_floating_point()} == {torch.float32}


@pytest.mark.slow
def test_commands_take_the_precision_and_never_mix_it_in_a_folder(medvid, refused, with_bfloat16, vtus, tmp_path):
    save_model(build_vivim(), model := tmp_path / "model.safetensors")
    video = vtus() / "Test" / "d"
    medvid("predict", model, video, "--no-video", "--precision", "bf16", "--out", tmp_path / "predicted")
    assert "another --out" in refused("predict", model, video, "--no-video", "--out", tmp_path / "predicted")
    medvid("evaluate", model, "--data", video.parents[1], "evaluate.overlays=0", "--precision", "bf16")
    (summary,) = tmp_path.glob("*-bf16/summary.json")
    assert json.loads(summary.read_text("utf-8"))["precision"] == "bf16"
    medvid("stream", model, video, "--idle", 0, "--precision", "bf16", "--out", tmp_path / "streamed")
    assert len(list((tmp_path / "streamed" / "masks").glob("*.png"))) == 5


def test_a_device_without_bfloat16_does_not_emulate_it_for_predictions(monkeypatch, tiny_run):
    monkeypatch.setattr(predicting, "has_bfloat16", lambda device: False)
    with pytest.raises(ConfigError, match="Leave --precision bf16 out"):
        api.Predictor.load(tiny_run, precision="bf16")
    with pytest.raises(ConfigError, match="precision"):
        api.Predictor.load(tiny_run, precision="half")


@pytest.mark.parametrize(("has_avx2", "has_instructions"), [(True, False), (True, True), (False, False)])
def test_kernels_that_only_emulate_bfloat16_do_not_count(monkeypatch, has_avx2, has_instructions):
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: True, raising=False)
    monkeypatch.setattr(torch.cpu, "_is_avx2_supported", lambda: has_avx2)
    monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: has_instructions)
    assert has_bfloat16(CPU) == (has_instructions or not has_avx2)  # without AVX2, it is an Arm processor


def test_a_cache_keeps_each_precision_apart(vtus, tmp_path):
    samples = api.clips(str(vtus()), model="unet", settings={"preset": "tiny", "cache": str(tmp_path)})._samples
    torch.manual_seed(0)
    encoder = nn.Sequential(nn.Flatten(2), nn.LazyLinear(8))
    encoder(samples.clip_plan.read(samples.cases[0], *samples.clip_plan.window(samples.cases[0]))["video"][None])

    def read(precision):
        clips = CachedFeatures(encoder, encoder, replace(samples.clip_plan, feature_precision=precision), {}).plan()
        return clips.read(samples.cases[0], *clips.window(samples.cases[0]))["features"]

    quick = read("bf16")
    exact = read("no")
    assert 0 < (quick - exact).abs().max() < 0.05
    assert torch.equal(read("bf16"), quick)
    enable_bfloat16(encoder, CPU)
    read("no")
    assert len(list(tmp_path.glob("features/**/features.safetensors"))) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("words", "processes"), [(SAM, 1), (VIVIM, 2)], ids=["features", "two processes"])
def test_a_killed_run_resumes_to_the_bit(forked, tmp_path, words, processes):
    run = forked.run if processes == 1 else forked.run_two
    words = (*words, *SHORT, *BOTH)
    run("-m", "medvid", *words, "cache=first", "--out", "whole", cwd=tmp_path)
    run("-c", forked.KILLED_AT_STEP_TWO, *words, "cache=second", "--out", "killed", cwd=tmp_path, check=False)
    assert not (tmp_path / "killed" / "model.safetensors").exists()
    run("-m", "medvid", "--resume", "killed", "cache=third", cwd=tmp_path)
    resumed, whole = (load_file(tmp_path / name / "model.safetensors") for name in ("killed", "whole"))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert {each.dtype for each in whole.values() if each.is_floating_point()} == {torch.float32}


@pytest.mark.slow
def test_a_run_reports_the_scores_of_float32(medvid, tmp_path):
    medvid(*SAM, *SHORT, *BOTH, "metrics=[dice,mae]", f"cache={tmp_path / 'one'}", "--out", run := tmp_path / "run")
    scored = api.evaluate(run, settings={"cache": str(tmp_path / "other")})
    assert scored.record["results"]["mae"] == json.loads((run / "run.json").read_text("utf-8"))["results"]["mae"]


@pytest.mark.slow
@pytest.mark.parametrize("command", [("train",), ("cv", "--folds", 2, "--resamples", 100)], ids=["train", "cv"])
def test_a_planned_run_on_another_processor_says_what_to_type(medvid, refused, vtus, tmp_path, monkeypatch, command):
    plan_bfloat16 = Choice("precision", "as if timed", {"train.precision": "bf16"})
    monkeypatch.setattr(choices, "_plan_precision", lambda schedule: plan_bfloat16)
    monkeypatch.setattr(_precision, "has_bfloat16", lambda device: True)
    small = ("preset=auto", "model.encoder=test_resnet", "--weights", "random", "evaluate.changed_cases=0", *SHORT[1:])
    words = (*command, "--model", "unet", "--data", vtus(), *small, "--out", out := tmp_path / "out")

    def save_and_stop(session, save=Trainer.save):
        save(session)
        raise SystemExit(9)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(Trainer, "save", save_and_stop)
        medvid(*words)
    monkeypatch.setattr(_precision, "has_bfloat16", lambda device: False)
    again = ("train", "--resume", out) if command == ("train",) else words
    assert "Add train.precision=no to the command" in refused(*again)
    medvid(*again, "train.precision=no")
    records = [json.loads(path.read_text("utf-8")) for path in (*out.glob("run.json"), *out.glob("fold*/run.json"))]
    assert {(each["status"], each["precision"]) for each in records if "precision" in each} == {("done", "no")}


@pytest.mark.slow
def test_a_user_who_asks_for_bfloat16_is_told_that_it_is_emulated(medvid, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_precision, "has_bfloat16", lambda device: False)
    medvid("--model", "unet", "dataset.cases=5", *SHORT, "train.precision=bf16", "--out", tmp_path / "run")
    assert "only emulates bfloat16, which is slow. For float32, add train.precision=no" in capsys.readouterr().err
