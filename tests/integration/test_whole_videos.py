"""Networks with a temporal stage, from training to export."""

import runpy
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

import medvid as api
from medvid.fitting import stage as fitting
from medvid.fitting import stage_training
from medvid_core.errors import ConfigError, StoppedError
from medvid_core.io import checkpoint
from medvid_core.specs import OutputSpec
from medvid_deploy.export.golden import compute_reference_outputs, make_golden_case, read_case_arrays
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.write import export
from medvid_deploy.publish import pack
from medvid_standard.layers import TemporalStage

pytestmark = pytest.mark.slow

SHORT = "preset=tiny clip.frames=1 model.temporal_stage=true train.max_steps=3 evaluate.overlays=0 split.val=0"
NETWORKS = {
    "vivim": "model.encoder=test_resnet model.coarsest=8",
    "medivista-sam": "model.wiring=sam train.trainable=branches",
}


@pytest.mark.parametrize("model", ["vivim", pytest.param("medivista-sam", marks=pytest.mark.exhaustive)])
def test_a_run_that_is_stopped_in_its_stage_resumes_to_the_bit(model, vtus, tmp_path):
    data, settings = vtus(), f"{SHORT} {NETWORKS[model]} evaluate.frames_alone=1".split()
    whole = api.train(model, data, settings, out=tmp_path / "whole")
    with (
        mock.patch.object(stage_training, "sample_example", side_effect=KeyboardInterrupt),
        pytest.raises((StoppedError, KeyboardInterrupt)),
    ):
        api.train(model, data, settings, out=tmp_path / "stopped")
    resumed = api.train(resume=tmp_path / "stopped")
    wanted, found = (checkpoint.read(run.model_file)[0] for run in (whole, resumed))
    assert wanted["temporal_stage.strength"] == 1
    assert all(torch.equal(wanted[name], found[name]) for name in wanted)
    assert not api.Predictor.load(whole).notes()
    assert "this is a checkpoint" in api.Predictor.load(whole / whole.BEST).notes()[-1]
    assert "The temporal stage is kept: on 1 held-out" in whole.printed
    assert whole.record["frames_alone"]["cases"] == 1
    assert pack._find_training_record(whole, wanted, api.load_model(whole))["results"] == whole.record["results"]


def test_a_trained_network_gets_a_causal_stage_and_streams(medvid, vtus, tmp_path):
    data = vtus()
    first = api.train("vivim", data, f"{SHORT} {NETWORKS['vivim']}".split(), out=tmp_path / "first")
    more = "model.causal=true train.max_steps=0 train.temporal_steps=2 evaluate.overlays=0 evaluate.changed_cases=0"
    causal = api.train(settings=more.split(), weights=first, out=tmp_path / "causal")
    before, after = (checkpoint.read(run.model_file)[0] for run in (first, causal))
    assert torch.equal(before["out.weight"], after["out.weight"])
    assert after["temporal_stage.strength"] == 1
    medvid("stream", causal.path, data / "Test/d", "--idle", "0.1", "--out", tmp_path / "live")
    assert len(list((tmp_path / "live/masks").iterdir())) == 5
    overlapping = api.evaluate(first, settings=["clip.overlap=2"])
    assert overlapping.summary[0]["value"] == pytest.approx(first.summary[0]["value"])


@pytest.mark.parametrize(
    ("name", "value", "note"),
    [
        ("measure_overlap", 0.5, "stays off, because the structures jump"),
        ("validate_stage", (False, "worse"), "is dropped"),
    ],
)
def test_a_stage_that_would_do_harm_is_off(name, value, note, vtus, tmp_path):
    with mock.patch.object(fitting, name, return_value=value):
        run = api.train("vivim", vtus(), f"{SHORT} {NETWORKS['vivim']}".split(), out=tmp_path / "run")
    assert f"The temporal stage {note}" in run.printed
    assert api.load_model(run).temporal_stage.strength == 0
    assert "segmented alone" in api.Predictor.load(run).notes()[-1]


def test_the_stage_of_an_earlier_release_is_kept_until_it_is_trained_again(vtus, tmp_path):
    first = api.train("vivim", vtus(), f"{SHORT} {NETWORKS['vivim']}".split(), out=tmp_path / "first")
    tensors, header = checkpoint.read(first.model_file)
    tensors = {name: tensor.clone() for name, tensor in tensors.items() if name != "temporal_stage.revision"}
    checkpoint.write(first.model_file, tensors, header)
    for steps in (0, 2):
        more = f"train.max_steps=0 train.temporal_steps={steps} evaluate.overlays=0 evaluate.changed_cases=0"
        run = api.train(settings=more.split(), weights=first, out=tmp_path / str(steps))
        model = api.load_model(run)
        assert (model.temporal_stage.strength, model.temporal_stage.revision) == (1, 1 if steps else None)
        assert pack._find_training_record(run, model.state_dict(), model)["results"]


def test_validation_patients_judge_the_stage_and_a_setting_turns_it_off(medvid, vtus, tmp_path):
    data, off = vtus(), "model.temporal_stage=false"
    run = api.train("vivim", data, f"{SHORT} {NETWORKS['vivim']} split.val=0.3".split(), out=tmp_path / "run")
    assert "The temporal stage is kept: on 1 validation patient" in run.printed
    with mock.patch.object(TemporalStage, "compute_blend_weights", side_effect=AssertionError("the stage has run")):
        medvid("predict", run.path, data / "Test/d", off, "--no-video", "--out", tmp_path / "masks")
        medvid("evaluate", run.path, off)
        alone = api.Predictor.load(run)(data / "Test/d", settings=[off], mask_probabilities=True)
    staged = api.Predictor.load(run)(data / "Test/d", mask_probabilities=True)
    assert not np.array_equal(staged.mask_probabilities, alone.mask_probabilities)
    with pytest.raises(ConfigError, match="must be true or false"):
        api.evaluate(run, settings=["model.temporal_stage=2"])


def test_a_model_without_a_stage_refuses_to_turn_it_off():
    model = api.create_model(
        "unet", outputs=[OutputSpec(name="mask", task="segmentation", classes=("disc",))], preset="tiny"
    )
    with pytest.raises(ConfigError, match="has no temporal stage"):
        api.Predictor.load(model)(np.zeros((2, 32, 32), np.uint8), settings=["model.temporal_stage=false"])


def test_a_network_of_clips_gets_no_stage_without_training(vtus, tmp_path):
    settings = f"{SHORT} {NETWORKS['vivim']} clip.frames=3 model.temporal_stage=false train.max_steps=0".split()
    first = api.train("vivim", vtus(), settings, out=tmp_path / "first")
    with pytest.raises(ConfigError, match=r"clips of 3 frames.*train.max_steps=0"):
        api.train(settings=["model.temporal_stage=true", "train.max_steps=0"], weights=first, out=tmp_path / "second")


@pytest.mark.parametrize("shard", [False, True])
def test_two_processes_train_the_stage(shard, forked, vtus, tmp_path):
    settings = f"{SHORT} {NETWORKS['vivim']} train.shard={shard} train.ema=0.5".split()
    forked.run_two("-m", "medvid", "--model", "vivim", "--data", vtus(), "--out", tmp_path / "run", *settings)
    assert api.load_model(tmp_path / "run").temporal_stage.strength == 1


@pytest.mark.parametrize(
    ("name", "settings", "is_old"),
    [
        ("vivim", {"encoder": "test_resnet", "mamba_depths": (0, 0, 0, 0)}, False),
        pytest.param("vivim", {"encoder": "test_resnet"}, True, marks=pytest.mark.exhaustive),
        pytest.param("vivim", {"encoder": "test_resnet", "causal": True}, False, marks=pytest.mark.exhaustive),
        pytest.param("medivista-sam", {"wiring": "sam"}, False, marks=pytest.mark.exhaustive),
    ],
)
def test_the_exported_script_gives_the_masks_of_medvid_at_any_length(name, settings, is_old, tmp_path):
    torch.manual_seed(0)
    outputs = [OutputSpec(name="mask", task="segmentation", classes=("disc",))]
    model = api.create_model(name, outputs=outputs, preset="tiny", temporal_stage=True, **settings)
    model.medvid = replace(model.medvid, frames=1)
    (model.out.weight if name == "vivim" else model.mask_decoder.class_bias).data.normal_()
    alone = compute_reference_outputs(model, make_golden_case(model.medvid, 101), 0)["mask"]
    model.temporal_stage.strength.data.fill_(1)
    if is_old:
        model.temporal_stage.revision = None
    export(model, tmp_path)
    script = runpy.run_path(str(tmp_path / "predict.py"))["Model"](tmp_path / "model.onnx")
    effect = np.abs(compute_reference_outputs(model, make_golden_case(model.medvid, 101), 0)["mask"] - alone).max()
    for case in (make_golden_case(model.medvid, frames) for frames in (1, 33, 101)):
        found = script.predict(read_case_arrays(case))["mask"]
        assert np.abs(found - compute_reference_outputs(model, case, 0)["mask"]).max() < min(1e-4, 0.05 * effect)


def test_a_failed_export_of_a_stage_gives_its_own_reason(tmp_path):
    outputs = [OutputSpec(name="mask", task="segmentation", classes=("disc",))]
    model = api.create_model("vivim", outputs=outputs, preset="tiny", encoder="test_resnet", temporal_stage=True)
    failing = mock.patch(
        "medvid_deploy.export.write.convert_to_onnx", side_effect=ExportError("an operator is unknown")
    )
    with failing as convert, pytest.raises(ExportError, match="an operator is unknown"):
        export(model, tmp_path)
    assert convert.call_count == 1  # a graph of a fixed length could not follow a video
