"""Stored models with a rate of analysis and a decoder, and their exports, give the answers that they gave."""

import tarfile
from pathlib import Path

import numpy as np
import pytest

from medvid import Predictor
from medvid_deploy.export import predict

ARCHIVES = sorted(Path(__file__).with_name("stored").glob("decoders/*.tar.xz"))
OF_LESIONS = sorted(Path(__file__).with_name("stored").glob("lesions/*.tar.xz"))
OF_ADAPTING = sorted(Path(__file__).with_name("stored").glob("adapting/*.tar.xz"))


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name)
def answers(request, tmp_path, monkeypatch):
    """Unpack an archive into the working folder, and return its answers."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(request.param) as archive:
        archive.extractall(filter="data")
    with np.load("answers.npz") as stored:
        return dict(stored)


def test_the_present_onnx_format_has_a_sample():
    assert f"{predict.FORMAT}.tar.xz" in [path.name for path in ARCHIVES + OF_LESIONS + OF_ADAPTING]


@pytest.mark.parametrize("answers", OF_ADAPTING, indirect=True, ids=lambda path: path.name)
def test_an_export_that_adapts_gives_its_answers_with_its_own_modules(answers):
    model = predict.Model(Path("onnx/model.onnx"))
    found = model.answer({"video": answers.pop("video")})
    assert "cut to its ultrasound sector" in found.adaptation  # the wording of the stored archive
    assert np.mean(found.arrays["mask"] != answers.pop("mask")) < 0.001
    for name, wanted in answers.items():
        np.testing.assert_allclose(found.arrays[name], wanted, atol=0.01)


@pytest.mark.parametrize("answers", OF_LESIONS, indirect=True, ids=lambda path: path.name)
def test_an_export_with_a_threshold_gives_its_masks(answers):
    model, data = predict.Model(Path("onnx/model.onnx")), {"video": answers["video"]}
    np.testing.assert_array_equal(predict.classes(model.predict(data)["mask"], (32, 32)), answers["mask"])
    assert predict.classes(model.run_network(data)["mask"], (32, 32)).sum() > answers["mask"].sum() > 0


@pytest.mark.slow
def test_the_model_file_gives_its_answers(answers):
    found = Predictor.load("model.safetensors", device="cpu")(np.load("video.npy")).scored.predicted
    for name in ("phase", "phase:live", "phase:single-frames"):
        np.testing.assert_allclose(found[name], answers[name], atol=1e-3)


@pytest.mark.slow
def test_the_export_gives_its_answers(answers):
    found = predict.Model(Path("onnx/model.onnx")).predict({"video": np.load("video.npy")})
    np.testing.assert_allclose(found["phase"], answers["phase"], atol=1e-3)
