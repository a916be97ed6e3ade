"""Masks of streams, and the state of a streaming segmenter in prediction."""

import csv
import errno
import os
from dataclasses import replace

import av
import numpy as np
import pytest
import torch
from PIL import Image

import medvid as api
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.stages.base import LiveFrame
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_standard.tools import Streamer
from medvid_standard.tools.stream.stream import predict_stream, stream

OUTPUTS = [OutputSpec(name="mask", task="segmentation", classes=("background", "left", "right"))]
STAGE = {"encoder": "test_resnet", "temporal_stage": True}
FRAMES = np.random.default_rng(0).integers(256, size=(14, 5, 6, 3), dtype=np.uint8).repeat(8, 1).repeat(8, 2)
CPU = torch.device("cpu")


def build(name, **settings):
    torch.manual_seed(0)
    model = api.create_model(name, outputs=OUTPUTS, preset="tiny", **settings).eval()
    if name == "vivim":
        model.out.bias.data.zero_()
    if settings.get("temporal_stage"):
        model.temporal_stage.strength.data.fill_(1)
    return model


@pytest.mark.parametrize(("name", "settings"), [("unet", {}), ("vivim", {**STAGE, "causal": True})])
def test_a_stream_gives_the_masks_and_areas_of_predict(name, settings):
    model = build(name, **settings)
    whole, streamer = api.Predictor.load(model)(FRAMES), Streamer(model, CPU)
    assert len(np.unique(whole.masks)) > 1
    for number, frame in enumerate(FRAMES):
        found = streamer.push(frame)
        assert np.count_nonzero(found["mask"].numpy() != whole.masks[number]) <= 2
        assert streamer.measure_areas(found) == pytest.approx({k: v[number] for k, v in whole.areas.items()}, abs=2)
    assert np.array_equal((streamer.draw_overlay(frame, found) != frame).any(2), found["mask"] > 0)


@pytest.mark.parametrize(
    ("name", "settings", "advice"),
    [("vivim", {}, "causal=true"), ("unet", {"time": "channels"}, "time=none")],
)
def test_a_model_that_looks_ahead_says_what_to_train(name, settings, advice):
    with pytest.raises(ConfigError, match=advice):
        Streamer(build(name, **settings), CPU)


@pytest.mark.parametrize("settings", [STAGE, {"encoder": "test_resnet"}])
def test_a_vivim_that_has_learnt_from_single_frames_segments_each_alone(settings):
    model = build("vivim", **settings)
    model.medvid = replace(model.medvid, frames=1)
    predictor, streamer = api.Predictor.load(model), Streamer(model, CPU)
    for frame in FRAMES[:3]:
        assert np.count_nonzero(streamer.push(frame)["mask"].numpy() != predictor(frame[None]).masks[0]) <= 2


@pytest.mark.parametrize("count", [1, 4])
def test_all_is_written_if_the_size_changes_and_the_source_breaks_off(tmp_path, count):
    def record():
        yield from (LiveFrame(number, FRAMES[number, : 40 - number], number / 20) for number in range(count))
        raise DataError("unplugged")

    streamer = Streamer(build("unet"), CPU)
    with pytest.raises(DataError, match="unplugged"):
        stream(streamer, record(), tmp_path / "stream.csv")
    rows = list(csv.DictReader((tmp_path / "stream.csv").read_text("utf-8").splitlines()))
    masks = [np.array(Image.open(file)) for file in sorted((tmp_path / "masks").iterdir())]
    assert [mask.shape for mask in masks] == [(40 - number, 48) for number in range(count)]
    assert [float(row["area_pixels/left"]) for row in rows] == [(mask == 1).sum() for mask in masks]
    with av.open(tmp_path / "overlay.webm") as video:
        assert [frame.time for frame in video.decode(video=0)] == pytest.approx(np.arange(count) / 20)
    with pytest.raises(DataError, match="masks is there already"):
        stream(streamer, record(), tmp_path / "another.csv")


def test_a_full_disk_does_not_cost_what_a_pipe_or_a_device_has_shown(tmp_path, monkeypatch):
    def record(*source):
        yield from (LiveFrame(number, FRAMES[number], number / 20) for number in range(3))
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("medvid_standard.tools.stream.stream.iterate_live_frames", record)
    with pytest.raises(OSError, match="No space"):
        predict_stream(build("unet"), os.devnull, tmp_path)
    assert sorted(os.listdir(tmp_path / "masks")) == ["000000.png", "000001.png", "000002.png"]
    assert len((tmp_path / "stream.csv").read_text("utf-8").splitlines()) == 4


def test_a_stream_goes_on_when_its_frames_are_searched_for_text_again(tmp_path):
    frames = (LiveFrame(number, FRAMES[0, : 40 - number // 30], number / 20) for number in range(52))
    assert stream(Streamer(build("unet"), CPU), frames, tmp_path / "stream.csv").predicted == 52
    assert len(list((tmp_path / "masks").iterdir())) == 52


class Counting(torch.nn.Module):
    """Marks the whole frame once it remembers four earlier ones."""

    def initial_state(self, clips):
        return 0

    def step(self, batch, seen):
        logits = torch.zeros_like(batch["video"])
        logits[:, :, 1] = seen + torch.arange(logits.shape[1]).view(-1, 1, 1) - 3.5
        return {"mask": logits}, seen + logits.shape[1]


@pytest.mark.parametrize("is_ensemble", [False, True])
@pytest.mark.parametrize("stride", [1, 2, 3, 20])
def test_a_streaming_segmenter_keeps_its_state_through_a_video(stride, is_ensemble):
    model = Counting()
    model.medvid = replace(build("unet").medvid, stride=stride)
    masks = api.Predictor.load(Ensemble([model, model]) if is_ensemble else model)(FRAMES).masks
    assert masks.any((1, 2)).tolist() == [frame >= 4 * stride for frame in range(14)]
