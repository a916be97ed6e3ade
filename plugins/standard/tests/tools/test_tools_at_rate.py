"""Streams, explanations and notes keep to a model's rate of analysis."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from medvid.media.subsampling import subsample_videos
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.timeline import CutFinder
from medvid.prediction.arrays import as_case
from medvid.prediction.out_of_distribution import warn_of_length
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.base import LiveFrame
from medvid.training.feeding.cache import _list_readers
from medvid_core import OutputSpec, create_model
from medvid_core.data.cases import Case, Source
from medvid_core.io.tables import read_rows
from medvid_core.models.training_videos import OodStatistics
from medvid_standard.tools.explain import explain, video_maps, writing
from medvid_standard.tools.stream.console import _describe_row
from medvid_standard.tools.stream.stream import stream
from medvid_standard.tools.stream.streamer import Streamer

PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b", "c"))
IMAGES = np.stack([np.random.default_rng(n).integers(0, 30 + 7 * n, (32, 40, 3), np.uint8) for n in range(28)])
TIMES = {"steady": np.arange(28) / 29.97, "varying": 7.13 + np.cumsum([0.03] * 20 + [0.9] + [0.1] * 7), "none": ()}
CPU = torch.device("cpu")


def build(output=PHASE, decoder=True, **changes):
    torch.manual_seed(0)
    model = create_model("cnn-mamba", outputs=[output], preset="tiny", decoder=decoder, motion=True).eval()
    if decoder:
        model.decoders.each[0].chain.fit([torch.arange(3).repeat_interleave(5)])
    model.medvid = replace(model.medvid, rate=5.0, frames=4, size=(32, 32), **changes)
    return model


@pytest.mark.parametrize("kind", TIMES)
def test_a_stream_gives_the_live_answers_of_predict(kind, tmp_path, monkeypatch):
    model, times_s, notes = build(), tuple(map(float, TIMES[kind])), []
    predictor = Predictor.load(model, device="cpu")
    with as_case(IMAGES) as untimed:
        case = replace(untimed, times_s=times_s)
        wanted = predictor.answers(case, predictor.open([case]).windows)["phase:live"]
    frames = [LiveFrame(number, image, times_s[number] if times_s else None) for number, image in enumerate(IMAGES)]
    streamer = Streamer(model, CPU, adapt=True)
    monkeypatch.setattr("medvid.prediction.stages.adapting.adapt_video", lambda *_, **__: Adaptation())
    streamer.warm_up()
    monkeypatch.setattr(CutFinder, "add", lambda self, image: 1)  # a cut does not reset the phase
    torch.testing.assert_close(torch.stack([streamer.push(f.image, f.time_s)["phase"] for f in frames]), wanted)

    streamer.begin(lambda remark: notes.append(remark.text))
    stream(streamer, iter(frames), tmp_path / "stream.csv")
    rows = list(read_rows(tmp_path / "stream.csv"))
    kept = list(subsample_videos(model.medvid, [case])[0].source_frames)
    assert [int(row["frame"]) for row in rows] == kept
    np.testing.assert_allclose([float(row["phase/b"]) for row in rows], wanted[kept, 1], atol=1e-5)
    assert ("25 fps" in "".join(notes)) == (kind == "none")


def test_a_stride_counts_analysed_frames(tmp_path):
    frames = (LiveFrame(number, image, number / 25) for number, image in enumerate(IMAGES))
    assert stream(Streamer(build(decoder=False, stride=2), CPU), frames, tmp_path / "stream.csv").skipped == 25
    assert [row["frame"] for row in read_rows(tmp_path / "stream.csv")] == ["0", "10", "20"]


def test_the_console_names_the_present_class():
    assert (
        _describe_row({"frame": 5, "phase/a": 0.1, "phase/b": 0.7, "phase/c": 0.2}, [PHASE])
        == "frame 5: phase b (0.70)"
    )


@pytest.mark.slow
def test_an_explanation_holds_the_analysed_frames_in_bounded_memory(tmp_path, monkeypatch):
    (tmp_path / "clip").mkdir()
    for number, image in enumerate(IMAGES):
        Image.fromarray(image).save(tmp_path / "clip" / f"{number:03}.png")
    monkeypatch.setattr(video_maps, "_MAX_MAP_VALUES", 6 * 16 * 16)
    model = build(replace(PHASE, task="classification"), decoder=False)
    (folder,) = explain.explain(model, tmp_path / "clip", tmp_path / "out")
    record = json.loads((folder / writing.RECORD_FILE).read_text("utf-8"))
    assert record["frame_index"] == [0, 5, 10, 15, 20, 25]
    assert np.diag(record["affine"]) == pytest.approx([16 / 40, 16 / 32, 1])
    assert load_file(folder / writing.MAPS_FILE)["video"].shape == (6, 16, 16)


def test_reduced_attributions_keep_their_sum():
    maps = torch.rand(2, 17, 23)
    torch.testing.assert_close(video_maps._downscale_maps(maps, (5, 7), keeps_sum=True).sum((1, 2)), maps.sum((1, 2)))


def make_case(frames):
    return Case(case_id="a", group_id="a", frames=frames, fps=25.0, streams={"video": Source(reader="other:read")})


def test_the_cache_asks_the_reader_behind_a_thinned_video():
    assert list(_list_readers(*subsample_videos(build().medvid, [make_case(20)]))) == ["other:read"]


def test_a_video_whose_analysed_frames_fill_one_window_is_not_too_long():
    info = build(pictures=OodStatistics(longest={"seconds": 0.1})).medvid
    assert not list(warn_of_length(info, make_case(20)))
    assert list(warn_of_length(info, make_case(21)))
