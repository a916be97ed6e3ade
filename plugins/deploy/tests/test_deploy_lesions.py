"""Lesions in the exported script, and on the routes and the page of ``serve``."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from medvid import Predictor, create_model
from medvid.testing.parity import load_module
from medvid_core import OutputSpec
from medvid_deploy.export import predict
from medvid_deploy.export.about import build_metadata
from medvid_deploy.export.write import export
from medvid_deploy.serve.clips import UploadedClip

api = load_module(Path(__file__).with_name("test_serve_api.py"))
OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "polyp"), lesions=("polyp",))


def build(threshold, name="unet", **settings):
    torch.manual_seed(0)
    model = create_model(name, outputs=[OUTPUT], preset="tiny", **settings).eval()
    model.medvid = replace(model.medvid, size=(32, 32), frames=1, lesions={"threshold": threshold})
    return model


@pytest.mark.parametrize(("threshold", "count"), [(0.6, 1), (0.99, 0)])
def test_serve_lists_lesions(tmp_path, threshold, count):
    model = build(threshold, "vivim", encoder="test_resnet", mamba_depths=(0, 0, 0, 0))
    model.out.weight.data.zero_()
    model.out.bias.data = torch.tensor([0.0, 2.0])
    served = api.Served(tmp_path / "private", model)
    answer, page = served().json, served.trial.answer(UploadedClip("clip.mkv", api.VIDEO))
    assert [each["box"] for each in answer["lesions"]] == [
        [0, 0, answer["clip"]["width"], answer["clip"]["height"]]
    ] * count
    assert answer["row"]["lesion_count"] == page.count('class="picture"') == page.count('class="timeline"') == count
    assert ("No lesion was found" in page) == (not count)


def test_the_script_follows_lesions_only_if_they_have_a_threshold():
    rules = [build_metadata(build(threshold), None)["outputs"][0]["lesions"] for threshold in (0, 0.9)]
    assert rules == [None, {"classes": [1], "threshold": 0.9}]


@pytest.mark.slow
def test_the_script_gives_the_masks_of_predict(tmp_path, monkeypatch):
    model = build(0.9, "vivim", encoder="test_resnet", temporal_stage=True, mamba_depths=(0, 0, 0, 0))
    model.temporal_stage.strength.data.fill_(1)
    model.temporal_stage.is_lesion = torch.tensor([0.0, 1.0])
    model._segment = lambda video, real: {"mask": torch.stack([0 * video[:, :, 0], 3 * video[:, :, 0]], 2)}
    frames = np.random.default_rng(0).integers(30, size=(70, 48, 40, 3), dtype=np.uint8)
    frames[:, 4:18, 4:18] = frames[:, 32:44, 24:36] = 150
    frames[60:62, 4:18, 4:18] = 255
    np.save(tmp_path / "frames.npy", frames)
    wanted = Predictor.load(model)(frames).masks
    assert not wanted[:, 30:].any()
    assert wanted.any((1, 2)).tolist() == [False] * 11 + [True] * 59
    export(model, folder := tmp_path / "onnx")
    assert {file.name for file in folder.iterdir()} == {"model.onnx", "predict.py", "following.py", "golden.npz"}
    subprocess.run([sys.executable, "-I", folder / "predict.py", "frames.npy"], cwd=tmp_path, check=True)
    with np.load(tmp_path / "answers.npz") as found:
        assert np.count_nonzero(found["mask"] != wanted) <= 2
    monkeypatch.setitem(sys.modules, "scipy", None)
    with pytest.raises(ValueError, match="pip install scipy"):
        predict.Model(folder / "model.onnx")
    (folder / "following.py").unlink()
    with pytest.raises(ValueError, match="Copy the whole folder"):
        predict.Model(folder / "model.onnx")
