"""What planned runs switch on resumes to the bit: Muon, patches, shuffling, OpenCV's augmentation, and two paths."""

import pytest
import torch
from safetensors.torch import load_file

from medvid_core.training.trainer import Trainer

COMMON = (
    "preset=tiny",
    "train.max_steps=4",
    "train.save_every_s=0.000001",
    "evaluate.overlays=0",
    "optimizer.name=muon",
)
AUGMENTED = ("augment.rotation_deg=10", "augment.contrast=0.2")
PYRAMID = ("model.encoder=test_resnet", "model.details=0", "model.coarsest=8", "model.shuffle_frames=true")
TWO_PATHS = ("model.motion=true", "model.motion_size=16", "model.frozen=true", "model.linear_probe=true")


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("--model", "vivim", *PYRAMID, "clip.size=[32,32]", "clip.patch=[16,16]", "dataset.cases=6"),
        ("--model", "cnn-mamba", *TWO_PATHS, "model.probe_stride=2", "clip.windows=1", "dataset.patients=12"),
    ],
    ids=["patches", "two paths"],
)
def test_a_killed_run_ends_with_the_same_weights(medvid, tmp_path, monkeypatch, words):
    words = (*words, *COMMON, *AUGMENTED, f"cache={tmp_path}")
    save = Trainer.save
    medvid(*words, "--out", tmp_path / "whole")

    def save_and_die(session):
        save(session)
        if session.state.step == 2:
            raise SystemExit(9)

    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "save", save_and_die)
        with pytest.raises(SystemExit):
            medvid(*words, "--out", tmp_path / "killed")
    medvid("train", "--resume", tmp_path / "killed")
    resumed, whole = (load_file(tmp_path / name / "model.safetensors") for name in ("killed", "whole"))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
