"""Batch normalisation does not learn from single clips, however a batch is divided."""

import runpy

import pytest
import torch
from safetensors.torch import load_file

import medvid

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys
import medvid
from torch import nn

class Norm(nn.BatchNorm2d):
    def forward(self, frames):
        if self.training and frames.shape[-1] == 24:
            with open(f"clips{os.environ.get('RANK', '')}.txt", "a", encoding="utf-8") as file:
                print(len(frames), file=file)
        return super().forward(frames)

def build():
    return medvid.FrameByFrame(nn.Sequential(nn.Conv2d(3, 2, 1, bias=False), Norm(2), nn.ReLU(), nn.Conv2d(2, 1, 1)))

def train(data, out, *settings):
    quick = "preset=tiny clip.frames=1 clip.size=[24,24] train.max_steps=4 evaluate.overlays=0 split.val=0"
    return medvid.train(build, data, [*quick.split(), *settings], out=out)

if __name__ == "__main__":
    train(*sys.argv[1:])
"""


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Train a network whose batch normalisation writes down the number of clips that it learns from."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT, "utf-8")
    return runpy.run_path("train.py")["train"]


def read_clips(path):
    return [int(line) for line in path.read_text("utf-8").split()]


def test_two_processes_with_a_batch_of_two_learn_as_one(forked, vtus, tmp_path, train):
    data = vtus()
    train(data, "one", "train.batch_size=2")
    forked.run_two("train.py", data, "two", "train.batch_size=2", cwd=tmp_path)
    one, two = (load_file(tmp_path / name / "model.safetensors") for name in ("one", "two"))
    torch.testing.assert_close(two, one, rtol=1e-4, atol=1e-5)
    assert read_clips(tmp_path / "clips1.txt")[-4:] == [2, 2, 2, 2]
    assert any("also computes the next clip" in note for note in medvid.StoredRun("two").training_record["notes"])


def test_a_clip_whose_partner_is_unreadable_leaves_the_statistics_alone(vtus, tmp_path, train):
    data = vtus([("Train", name) for name in "abcd"] + [("Test", "t")])
    (data / "Train" / "c" / "003.jpg").write_text("no image")
    run = train(data, "run", "train.batch_size=2", "clip.sampling=all", "train.max_steps=12")
    assert set(read_clips(tmp_path / "clips.txt")) == {2}
    tensors = load_file(run.path / "model.safetensors")
    (counted,) = (value for name, value in tensors.items() if name.endswith("num_batches_tracked"))
    assert 0 < counted < 12
