"""Networks with a temporal stage, from training to export."""

import runpy
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

import medvid as api
from medvid_core.errors import ConfigError, StoppedError
from medvid_core.io import checkpoint
from medvid_core.specs import OutputSpec
from medvid_deploy.export.golden import answers, arrays, golden_case
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.write import export
from medvid_deploy.publish import pack
from medvid_standard.layers._temporal_stage import fitting

pytestmark = pytest.mark.slow

SHORT = "preset=tiny clip.frames=1 model.temporal_stage=true train.max_steps=3 evaluate.overlays=0 split.val=0"
NETWORKS = {
    "vivim": "model.encoder=test_resnet model.coarsest=8",
    "medivista-sam": "model.wiring=sam train.trainable=branches",
}


@pytest.mark.parametrize("model", NETWORKS)
def test_a_run_that_is_stopped_in_its_stage_resumes_to_the_bit(model, vtus, tmp_path):
    data, settings = vtus(), f"{SHORT} {NETWORKS[model]} evaluate.frames_alone=1".split()
    whole = api.train(model, data, settings, out=tmp_path / "whole")
    with (
        mock.patch.object(fitting, "draw_example", side_effect=KeyboardInterrupt),
        pytest.raises((StoppedError, KeyboardInterrupt)),
    ):
        api.train(model, data, settings, out=tmp_path / "stopped")
    resumed = api.train(resume=tmp_path / "stopped")
    wanted, found = (checkpoint.read(run.model_file)[0] for run in (whole, resumed))
    assert wanted["temporal_stage.strength"] == 1
    assert all(torch.equal(wanted[name], found[name]) for name in wanted)
    assert not api.Predictor.load(whole).notes()
    assert "this is a checkpoint" in api.Predictor.load(whole / whole.BEST).notes()[-1]
    assert whole.record["frames_alone"]["cases"] == 1
    assert pack._record(whole, wanted, api.load_model(whole))["results"] == whole.record["results"]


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


def test_the_stage_stays_off_if_the_structures_jump(vtus, tmp_path):
    with mock.patch.object(fitting, "measure_overlap", return_value=0.5):
        run = api.train("vivim", vtus(), f"{SHORT} {NETWORKS['vivim']}".split(), out=tmp_path / "run")
    assert "the temporal stage stays off" in run.printed
    assert api.load_model(run).temporal_stage.strength == 0
    assert "each frame is segmented alone" in api.Predictor.load(run).notes()[-1]


def test_a_network_of_clips_gets_no_stage_without_training(vtus, tmp_path):
    settings = f"{SHORT} {NETWORKS['vivim']} clip.frames=3 model.temporal_stage=false train.max_steps=0".split()
    first = api.train("vivim", vtus(), settings, out=tmp_path / "first")
    with pytest.raises(ConfigError, match="has learnt from clips of 3 frames"):
        api.train(settings=["model.temporal_stage=true", "train.max_steps=0"], weights=first, out=tmp_path / "second")


@pytest.mark.parametrize("shard", [False, True])
def test_two_processes_train_the_stage(shard, forked, vtus, tmp_path):
    settings = f"{SHORT} {NETWORKS['vivim']} train.shard={shard} train.ema=0.5".split()
    forked.run_two("-m", "medvid", "--model", "vivim", "--data", vtus(), "--out", tmp_path / "run", *settings)
    assert api.load_model(tmp_path / "run").temporal_stage.strength == 1


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("vivim", {"encoder": "test_resnet", "mamba_depths": (0, 0, 0, 0)}),
        pytest.param("vivim", {"encoder": "test_resnet", "causal": True}, marks=pytest.mark.exhaustive),
        pytest.param("medivista-sam", {"wiring": "sam"}, marks=pytest.mark.exhaustive),
    ],
)
def test_the_exported_script_follows_a_long_video(name, settings, tmp_path):
    torch.manual_seed(0)
    outputs = [OutputSpec(name="mask", task="segmentation", classes=("disc",))]
    model = api.create_model(name, outputs=outputs, preset="tiny", temporal_stage=True, **settings)
    model.medvid = replace(model.medvid, frames=1)
    (model.out.weight if name == "vivim" else model.mask_decoder.class_bias).data.normal_()
    case = golden_case(model.medvid, 40)
    alone = answers(model, case, 0)["mask"]
    model.temporal_stage.strength.data.fill_(1)
    export(model, tmp_path)
    script = runpy.run_path(str(tmp_path / "predict.py"))["Model"](tmp_path / "model.onnx")
    wanted, found = answers(model, case, 0)["mask"], script.predict(arrays(case))["mask"]
    assert np.abs(found - wanted).mean() < 0.1 * np.abs(alone - wanted).mean()


def test_a_failed_export_of_a_stage_gives_its_own_reason(tmp_path):
    outputs = [OutputSpec(name="mask", task="segmentation", classes=("disc",))]
    model = api.create_model("vivim", outputs=outputs, preset="tiny", encoder="test_resnet", temporal_stage=True)
    failing = mock.patch("medvid_deploy.export.write.convert", side_effect=ExportError("an operator is unknown"))
    with failing as convert, pytest.raises(ExportError, match="an operator is unknown"):
        export(model, tmp_path)
    assert convert.call_count == 1  # a graph of a fixed length could not follow a video
