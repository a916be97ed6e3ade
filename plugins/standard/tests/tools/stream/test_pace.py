"""Files, arrays and cameras at another frame rate than the model's get the answers of predict from the first frame."""

from dataclasses import replace
from fractions import Fraction

import av
import numpy as np
import pytest
import torch

from medvid import Predictor
from medvid.prediction.stages.base import LiveFrame
from medvid_core import OutputSpec, create_model
from medvid_core.io.tables import read_rows
from medvid_core.models.training_videos import AppearanceStatistics, TrainingStatistics, ValueRange
from medvid_standard.tools.stream.live import iterate_live_frames
from medvid_standard.tools.stream.stream import stream
from medvid_standard.tools.stream.streamer import Streamer

PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
IMAGES = np.stack([np.random.default_rng(n).integers(40, 90 + 37 * n % 160, (32, 32, 1), np.uint8) for n in range(12)])
IMAGES = IMAGES.repeat(3, -1)
CPU = torch.device("cpu")


def build(fps, stride=1, name="cnn-gru", output=PHASE, **settings):
    torch.manual_seed(0)
    model = create_model(name, outputs=[output], preset="tiny", **settings).eval()
    form = AppearanceStatistics(is_grey=True, spans={"fps": ValueRange(fps, fps, fps)})
    model.medvid = replace(model.medvid, form=TrainingStatistics(scanner=form), size=(32, 32), stride=stride)
    return model


def write_video(path, images, times_ms):
    with av.open(str(path), "w") as container:
        video = container.add_stream("ffv1", rate=25, width=32, height=32, pix_fmt="bgr0", time_base=Fraction(1, 1000))
        for image, time_ms in zip(images, times_ms, strict=True):
            frame = av.VideoFrame.from_ndarray(image, format="rgb24")
            frame.pts, frame.time_base = int(time_ms), Fraction(1, 1000)
            container.mux(video.encode(frame))
        container.mux(video.encode(None))
    return path


def follow(model, frames, table):
    stream(Streamer(model, CPU), iter(frames), table)
    return {int(row["frame"]): float(row["phase/b"]) for row in read_rows(table)}


@pytest.mark.parametrize(
    ("fps", "stride", "images", "step"),
    [
        pytest.param(5, 1, IMAGES, 5, id="faster"),
        pytest.param(50, 4, IMAGES, 2, id="slower"),
        pytest.param(25, 3, IMAGES, 3, id="own stride"),
        pytest.param(10, 1, IMAGES, 2, id="between two strides"),
        pytest.param(8, 1, IMAGES * (np.arange(12) > 1)[:, None, None, None], 3, id="black start"),
        pytest.param(8, 1, (IMAGES * (1, 0.8, 0.5)).astype(np.uint8), 3, id="tinted"),
    ],
)
def test_every_source_keeps_the_pace_of_predict(fps, stride, images, step, tmp_path):
    model, file = build(fps, stride), write_video(tmp_path / "clip.mkv", images, 40 * np.arange(12))
    wanted = Predictor.load(model)(file).scored.predicted["phase"][:, 1]
    camera = [LiveFrame(number, image, 5000.1 + number / 25) for number, image in enumerate(images)]
    for name, frames in {"file": iterate_live_frames(str(file)), "camera": camera}.items():
        found = follow(model, frames, tmp_path / f"{name}.csv")
        assert found == pytest.approx({number: wanted[number] for number in range(0, 12, step)}, abs=1e-5)
    streamer = Streamer(model, CPU)
    np.testing.assert_allclose([streamer.push(f.image, f.time_s)["phase"][1] for f in camera], wanted, atol=1e-5)


def test_a_file_whose_frame_rate_varies_has_one_pace(tmp_path):
    model, file = build(5), write_video(tmp_path / "clip.mkv", IMAGES, np.cumsum([0, *[100] * 4, *[20] * 7]))
    wanted = Predictor.load(model)(file).scored.predicted["phase"][:, 1]
    found = follow(model, iterate_live_frames(str(file)), tmp_path / "stream.csv")
    assert len(found) > 1
    assert found == pytest.approx({number: wanted[number] for number in found}, abs=1e-5)


@pytest.mark.parametrize("pause_s", [0, 2])
def test_rounded_time_stamps_and_a_pause_do_not_change_the_pace(pause_s, tmp_path):
    camera = [LiveFrame(number, IMAGES[0], round(number / 60, 3) + pause_s * (number > 3)) for number in range(130)]
    assert list(follow(build(1), camera, tmp_path / "stream.csv")) == [0, 60, 120]


@pytest.mark.parametrize("time_s", [None, 0.0, np.nan])
def test_frames_without_usable_times_have_the_stride_of_training(time_s, tmp_path):
    camera = [LiveFrame(number, image, time_s) for number, image in enumerate(IMAGES)]
    assert list(follow(build(1, stride=5), camera, tmp_path / "stream.csv")) == [0, 5, 10]


def test_a_decoder_repeats_the_live_answer_of_its_first_pass():
    model = build(25, 3, "cnn-mamba", decoder=True)
    wanted, streamer = Predictor.load(model)(IMAGES).scored.predicted["phase:live"], Streamer(model, CPU)
    np.testing.assert_allclose(np.stack([streamer.push(image)["phase"] for image in IMAGES]), wanted, atol=1e-5)


def test_a_temporal_stage_follows_every_frame(tmp_path):
    mask = OutputSpec(name="mask", task="segmentation", classes=("background", "lesion"))
    model = build(5, 2, "vivim", mask, encoder="test_resnet", temporal_stage=True, causal=True)
    camera = (LiveFrame(number, image, number / 25) for number, image in enumerate(IMAGES[:3]))
    assert stream(Streamer(model, CPU), camera, tmp_path / "stream.csv").predicted == 3
