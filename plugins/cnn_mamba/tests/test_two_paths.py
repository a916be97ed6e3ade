"""Appearance against motion, and brief findings in long videos, on drawn cells that are unlike any real data."""

import json

import av
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from medvid import create_model
from medvid_cnn_mamba.network.motion import resize_frames
from medvid_core import OutputSpec
from medvid_core.runs.stored import StoredRun

SIDE = 32
TWO_PATHS = (
    *("preset=tiny", "model.layers=1", "model.motion=true", "model.motion_size=16", "model.motion_width=16"),
    *("model.frozen=true", "model.linear_probe=true", "model.probe_stride=2", "clip.windows=2", "optimizer.lr=3e-3"),
    *("train.batch_size=8", "train.evaluate_every=99", "split.val=0.25", "evaluate.overlays=0"),
)


def draw_cell(random, frames, speed=0, brightness=220, shown=slice(None)):
    """Return grey frames in which a cell drifts sideways, and comes in again at the other side."""
    video = random.integers(40, 60, (frames, SIDE, SIDE), dtype=np.uint8)
    row, column = random.integers(4, SIDE - 12), random.integers(SIDE)
    for number in range(frames)[shown]:
        video[number, row : row + 8, (column + speed * number + np.arange(8)) % SIDE] = brightness
    return video


def write_classes(folder, draw, count=32, fps=25):
    random = np.random.default_rng(0)
    for number in range(count):
        (path := folder / "ab"[number % 2] / f"{number}.mkv").parent.mkdir(parents=True, exist_ok=True)
        with av.open(str(path), "w") as file:
            stream = file.add_stream("ffv1", rate=fps, width=SIDE, height=SIDE, pix_fmt="gray")
            for frame in draw(random, number % 2):
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
            file.mux(stream.encode())
    return folder


def train(medvid, tmp_path, draw, *words):
    data = write_classes(tmp_path / "data", draw)
    medvid("--model", "cnn-mamba", "--data", data, "--out", tmp_path / "run", f"cache={tmp_path}", *TWO_PATHS, *words)
    return StoredRun(tmp_path / "run")


@pytest.mark.slow
def test_validation_patients_choose_motion_where_it_carries_the_label(medvid, tmp_path):
    words = ("train.epochs=15", "evaluate.frames_alone=99", "augment.translate=0.1")
    run = train(medvid, tmp_path, lambda random, label: draw_cell(random, 8, 2 - 4 * label), *words)
    assert any(note.endswith("Appearance counts 0% and motion 100%.") for note in run.notes)
    assert (run.record["results"]["accuracy"], run.record["caveat"]) == (1, "")
    alone = run.record["frames_alone"]
    assert alone["whole"] == 1 > alone["alone"]
    assert alone["difference"] == pytest.approx(1 - alone["alone"])
    assert "with each frame alone" in run.report.read_text("utf-8")


@pytest.mark.slow
def test_the_result_says_so_if_appearance_answers_alone(medvid, tmp_path, capsys):
    run = train(medvid, tmp_path, lambda random, label: draw_cell(random, 8, 0, 240 - 140 * label), "train.epochs=1")
    assert any(note.endswith("Appearance counts 100% and motion 0%.") for note in run.notes)
    (result,) = (line for line in capsys.readouterr().err.splitlines() if "; constant" in line)
    assert result.endswith("the temporal layers are not used)")
    assert "the temporal layers are not used" in run.report.read_text("utf-8")


@pytest.mark.slow
def test_a_refitted_probe_is_that_of_a_run_without_validation(medvid, refused, tmp_path):
    def draw(random, label):
        return draw_cell(random, 8, 0, 240 - 140 * label)

    refitted = train(medvid, tmp_path / "a", draw, "train.max_steps=1", "train.refit_probe=true")
    plain = train(medvid, tmp_path / "b", draw, "train.max_steps=1", "split.val=0", "evaluate.frames_alone=4")
    weights = (load_file(run.model_file)["linear.lines.0.weight"] for run in (refitted, plain))
    torch.testing.assert_close(*weights, atol=1e-3, rtol=1e-3)
    assert plain.record["frames_alone"]["cases"] == 4 < len(plain.splits["test"])
    assert "train.refit_probe=false" in refused("calibrate", refitted.path)
    words = (
        "--data",
        tmp_path / "a" / "data",
        "--out",
        tmp_path / "c",
        "train.refit_probe=true",
        "train.calibrate=true",
    )
    assert "needs them unseen" in refused("--model", "cnn-mamba", *words, *TWO_PATHS)


@pytest.mark.slow
def test_the_final_model_weighs_the_paths_as_its_folds_did(medvid, tmp_path):
    data = write_classes(tmp_path / "data", lambda random, label: draw_cell(random, 8, 2 - 4 * label), count=16)
    words = ("--folds", "2", "--final", "--resamples", "100", f"cache={tmp_path}", *TWO_PATHS, "train.epochs=1")
    medvid("cv", "--model", "cnn-mamba", "--data", data, "--out", tmp_path / "cv", *words)
    *folds, final = (StoredRun(tmp_path / "cv" / name) for name in ("fold0", "fold1", "final"))
    mean = np.mean([fold.record["motion_shares"] for fold in folds])
    assert load_file(final.model_file)["linear.lines.0.share"].item() == pytest.approx(mean, abs=0.01)
    assert any("train.motion_share weighs it" in note for note in final.notes)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_planned_run_finds_two_seconds_in_a_minute(medvid, tmp_path):
    def draw(random, label):
        first = random.integers(116)
        return draw_cell(random, 120, shown=slice(first, first + 4 * label))

    data = write_classes(tmp_path / "data", draw, count=40, fps=2)
    words = ("preset=auto", "--weights", "random", "train.max_steps=40", "model.motion_size=16", "clip.size=[16,16]")
    medvid("--model", "cnn-mamba", "--data", data, "--out", tmp_path / "run", *words, "evaluate.overlays=0")
    assert json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))["results"]["auroc"] == 1


@pytest.mark.parametrize(("size", "side"), [((120, 160), 64), ((16, 24), 32)])
def test_the_network_shrinks_frames_as_the_loader_does(size, side):
    frames = torch.rand(2, 3, *size, generator=torch.Generator().manual_seed(0))
    expected = F.interpolate(frames, (side, side), mode="bilinear", antialias=True)
    torch.testing.assert_close(resize_frames(frames, side), expected, atol=1e-5, rtol=0)


def test_a_stream_gives_the_probe_the_same_frames_as_the_whole_clip():
    torch.manual_seed(0)
    output = OutputSpec(name="label", task="classification", classes=("a", "b"))
    settings = {"frozen": True, "linear_probe": True, "probe_stride": 3, "motion": True, "motion_size": 16}
    model = create_model("cnn-mamba", preset="tiny", outputs=(output,), **settings).eval()
    model.linear.lines[0].weight.normal_()
    video, state = torch.randn(1, 8, 3, SIDE, SIDE), model.initial_state(1)
    for piece in video.split(2, 1):
        found, state = model.step({"video": piece}, state)
    whole = model({"video": video, "frame_real": torch.ones(1, 8, dtype=torch.bool)})
    torch.testing.assert_close(found["label"], whole["label"], atol=1e-3, rtol=1e-3)
