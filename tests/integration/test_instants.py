"""Flashes that are marked on their frames are learnt, and come out as one time each."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.prediction.stages.base import RecordedVideo
from medvid.prediction.stages.restoring import RateRestorer
from medvid_core import create_model
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_deploy.export.predict import gather_peaks


def film(flashes):
    frames = np.random.default_rng(flashes).integers(40, 80, (40, 32, 32), np.uint8)
    frames[flashes, 8:24, 8:24] = 240
    return frames


class Network(torch.nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.layer = torch.nn.Conv1d(1, len(outputs[0].classes), 3, padding=1)

    def forward(self, video):
        return self.layer(video.amax((2, 3, 4)).relu()[:, None]).mT


@pytest.mark.slow
def test_they_are_learnt_and_counted(tmp_path):
    rows = ["file,fps,frame_labels"]
    for number in range(6):
        (tmp_path / f"v{number}").mkdir()
        for place, frame in enumerate(film([5 + number, 30])):
            Image.fromarray(frame).save(tmp_path / f"v{number}/{place:02}.png")
        rows.append(f"v{number},20,{5 + number}:flash;30:flash")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    settings = {"preset": "tiny", "train.epochs": 60, "train.evaluate_every": 60, "optimizer.lr": 0.3}
    settings |= {"clip.frames": 20, "clip.rare_share": 0.5, "clip.adapt": False}
    run = medvid.train(Network, tmp_path / "manifest.csv", settings, out=tmp_path / "run")
    assert run.summary[0]["value"] == 1
    predictor = medvid.Predictor.load(run, model=Network)
    assert [each.start_s for each in predictor(film([4, 12, 33]), fps=20).segments["instant"]] == [0.2, 0.6, 1.65]
    assert not predictor(film([]), fps=20).segments["instant"]


@pytest.mark.parametrize(("probability", "count"), [(0.3, 0), (0.9, 1)])
def test_the_passes_over_a_faster_video_do_not_add_up(probability, count):
    output = OutputSpec(name="instant", task="instants", classes=("background", "a"))
    model = create_model("cnn", outputs=(output,), preset="tiny")
    curve = probability * torch.tensor([0, 0, 1, 1, 0, 0])
    unthinned = SimpleNamespace(restore=lambda values, looks_ahead: values)
    windows = SimpleNamespace(clip=model.medvid.clip_config(stride=2))
    analysed = RecordedVideo(None, windows, unthinned, predictions={"instant": torch.stack([1 - curve, curve], 1)})
    (found,) = RateRestorer(model.medvid, [output]).push(analysed)
    assert found.predictions["instant"].argmax(1).sum() == count


def test_the_exported_script_finds_the_same_ones():
    probabilities = np.random.default_rng(0).dirichlet([1, 0.05, 0.05], 300)
    task = task_of(OutputSpec(name="instant", task="instants", classes=("background", "a", "b")))
    np.testing.assert_array_equal(gather_peaks(probabilities), task.conclude(probabilities))
