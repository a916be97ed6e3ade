"""Whole recordings by the command: the rate of analysis, the decoder, resuming, and two processes."""

import json
import re

import av
import numpy as np
import pytest
import torch

from medvid import Predictor
from medvid.fitting import decoder_tuning
from medvid_cnn_mamba.network.encoder import FrameEncoder
from medvid_core.io import checkpoint
from medvid_core.training import loop

TINY = ("--model", "cnn-mamba", "preset=tiny", "evaluate.overlays=0", "clip.rate=2", "model.decoder=true")
PROBED = (*TINY, "model.frozen=true", "model.motion=false", "train.max_steps=0", "train.temporal_steps=2")


def film(seconds, fps, seed):
    """Return noisy frames that are red, green and blue for so many seconds each."""
    colours = 100 * np.eye(3, dtype=np.uint8).repeat(np.multiply(seconds, fps), 0)
    return colours[:, None, None] + np.random.default_rng(seed).integers(40, 120, (len(colours), 32, 32, 3), np.uint8)


@pytest.fixture(scope="module")
def operations(tmp_path_factory):
    """Six videos of 20 seconds, at 10 and at 20 frames a second."""
    folder, rows = tmp_path_factory.mktemp("operations"), ["file,split,frame_labels"]
    for number, split in enumerate(("train", "train", "train", "val", "val", "test")):
        fps, first = 10 * (1 + number % 2), 4 + number
        with av.open(str(folder / f"{number}.mkv"), "w") as file:
            stream = file.add_stream("ffv1", rate=fps, width=32, height=32)
            for frame in film((first, 14 - first, 6), fps, number):
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame)))
            file.mux(stream.encode())
        rows.append(f"{number}.mkv,{split},0s-{first}s:open;{first}s-14s:cut;14s-20s:close")
    (folder / "manifest.csv").write_text("\n".join(rows))
    return folder


def read_weights(run):
    return checkpoint.read(run / "model.safetensors")[0]


@pytest.mark.slow
@pytest.mark.parametrize("stride", [pytest.param(1, marks=pytest.mark.exhaustive), 2])
def test_frames_are_encoded_once_and_answers_keep_the_seconds(medvid, operations, tmp_path, monkeypatch, stride):
    encoded, forward = [], FrameEncoder.forward
    monkeypatch.setattr(FrameEncoder, "forward", lambda self, x: encoded.append(x.shape[1]) or forward(self, x))
    medvid(
        "--data", operations, "--out", tmp_path / "run", *PROBED, f"clip.stride={stride}", f"cache={tmp_path / 'cache'}"
    )
    assert sum(encoded) == 6 * 20 * 2
    record = json.loads((tmp_path / "run/run.json").read_text("utf-8"))
    assert record["results"]["frame-accuracy"] > 0.95 > record["baselines"]["position"]["frame-accuracy"]
    assert record["live"]["frame-accuracy"] > 0.9
    assert "single-frames" in record["baselines"]
    assert any("Mamba over the whole recording" in note for note in record["notes"])

    predictor = Predictor.load(tmp_path / "run")
    for fps in (4, 50):
        found = predictor(film((7, 4, 9), fps, 9), fps=fps)
        assert len(found.frame_rows) == 20 * fps
        assert [segment.start_s for segment in found.segments["frame_label"]] == pytest.approx([0, 7, 11], abs=0.5)
    assert "taken to be 20 fps" in " ".join(predictor(film((1, 1, 1), 20, 9)).notes)
    assert "analyses 2 frames a second" in " ".join(predictor(film((3, 3, 3), 1, 9), fps=1).notes)


@pytest.mark.slow
def test_scoring_each_frame_alone_encodes_none_again(medvid, operations, tmp_path, monkeypatch):
    encoded, forward = [], FrameEncoder.forward
    monkeypatch.setattr(FrameEncoder, "forward", lambda self, x: encoded.append(x.shape[1]) or forward(self, x))
    words = ("--model", "cnn-tcn", "preset=tiny", "clip.rate=2", "model.frozen=true", "train.epochs=1")
    medvid(
        "--data",
        operations,
        "--out",
        tmp_path / "run",
        *words,
        "evaluate.frames_alone=1",
        f"cache={tmp_path / 'cache'}",
    )
    assert sum(encoded) == 6 * 20 * 2


@pytest.mark.slow
@pytest.mark.parametrize("network", ["model.frozen=true model.motion_size=16", "clip.frames=1 model.motion=false"])
def test_a_run_resumes_bit_for_bit_in_training_and_in_fitting(medvid, operations, tmp_path, monkeypatch, network):
    words = ("--data", operations, *TINY, *network.split(), "train.max_steps=4", "train.temporal_steps=3")
    medvid("--out", tmp_path / "whole", *words)
    step = loop.train_step

    def kill(*_, **__):
        raise KeyboardInterrupt

    def kill_third_step(session, *others, **more):
        return (kill if session.state.step == 2 else step)(session, *others, **more)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(loop, "train_step", kill_third_step)
        medvid("--out", tmp_path / "cut", *words)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(decoder_tuning, "_train_mamba_unless_harmful", kill)
        medvid("train", "--resume", tmp_path / "cut")
    medvid("train", "--resume", tmp_path / "cut")
    assert read_weights(tmp_path / "cut")["decoders.is_fitted"]
    torch.testing.assert_close(read_weights(tmp_path / "cut"), read_weights(tmp_path / "whole"), atol=0, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 2])
def test_two_processes_fit_the_decoder_of_one(medvid, forked, operations, tmp_path, steps):
    words = ("--data", operations, *PROBED[:-2], "train.temporal_steps=2", f"train.max_steps={steps}")
    medvid("--out", tmp_path / "one", *words)
    forked.run_two("-m", "medvid", "--out", tmp_path / "two", *words)
    one, two = (Predictor.load(tmp_path / name)(film((7, 4, 9), 2, 9), fps=2).scored for name in ("one", "two"))
    np.testing.assert_allclose(one.predicted["frame_label"], two.predicted["frame_label"], atol=1e-3)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ((*TINY, "dataset.question=phase", "clip.blend=centre"), "Set clip.blend=mean"),
        (TINY, "only for classes of frames"),
        (("--model", "unet", "preset=tiny", "clip.rate=2"), "Set clip.rate=0"),
        (("--model", "cnn", "preset=tiny", "clip.rate=-1"), "clip.rate=-1.0 cannot be used"),
    ],
)
def test_settings_that_cannot_work_are_refused_before_a_run_exists(refused, tmp_path, words, advice):
    assert advice in refused("--out", tmp_path / "run", *words)
    assert not (tmp_path / "run/run.json").exists()


def test_the_plan_measures_segments_in_seconds(medvid, operations, capsys):
    medvid("--model", "cnn-mamba", "--data", operations, "--print-config")
    text = capsys.readouterr().out
    assert "segments usually last 6 s" in text
    assert re.search(r"^model\.decoder=true", text, re.MULTILINE)
