"""``stream``, ``explain``, ``export`` and ``push`` with a model that records the form of its training videos."""

import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import Predictor
from medvid.prediction.adapting.form import assume_sectors, get_appearance_statistics
from medvid.prediction.frame_rates import warn_of_pace
from medvid.prediction.stages.adapting import LiveAdapter
from medvid.prediction.stages.base import LiveFrame
from medvid_core import ConfigError, DataError, OutputSpec, create_model, save_model
from medvid_core.io.tables import read_rows
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import AppearanceStatistics, TrainingStatistics, ValueRange
from medvid_deploy.publish.header import sanitise_model_info
from medvid_standard.tools.explain import heat_map
from medvid_standard.tools.explain.explain import explain
from medvid_standard.tools.stream.stream import stream
from medvid_standard.tools.stream.streamer import Streamer

VIEW = OutputSpec(name="view", task="classification", classes=("a", "b"))
FORM = assume_sectors(AppearanceStatistics(is_grey=True, spans={"fps": ValueRange(24.87, 25.13, 25.21)}))
CPU = torch.device("cpu")
Y, X = np.mgrid[:128, :160]
SECTOR = (np.hypot(110 - Y, X - 90) < 80) & (abs(np.arctan2(X - 90, 110 - Y)) < 0.6)
FAMILIAR = np.random.default_rng(0).integers(70, 200, (12, 128, 160, 1), np.uint8).repeat(3, -1)
FOREIGN = (FAMILIAR * SECTOR[..., None] * (1, 0.8, 0.5)).astype(np.uint8)
"""A tinted sector that stands on its apex, on a larger screen."""


def make_model(name="cnn", output=VIEW):
    torch.manual_seed(0)
    model = create_model(name, outputs=[output], preset="tiny").eval()
    model.medvid = replace(model.medvid, form=TrainingStatistics(scanner=FORM))
    return model


def live(images, fps=25):
    return (LiveFrame(number, image, number / fps) for number, image in enumerate(images))


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "clip").mkdir()
    for number, image in enumerate(FOREIGN[:4]):
        Image.fromarray(image).save(tmp_path / f"clip/{number}.png")
    return tmp_path / "clip"


@pytest.mark.parametrize("settings", [[], ["clip.adapt=false"]])
def test_stream_and_explain_answer_as_predict_does(medvid, folder, tmp_path, capsys, settings):
    save_model(make_model(), file := tmp_path / "model.safetensors")
    wanted = pytest.approx(Predictor.load(file)(folder, settings=settings).probabilities["view"]["a"], abs=1e-6)
    medvid("stream", file, folder, "--idle", "0.05", "--out", tmp_path / "live", *settings)
    medvid("explain", file, folder, "--class", "a", "--out", tmp_path / "why", *settings)
    assert float(list(read_rows(tmp_path / "live/stream.csv"))[-1]["view/a"]) == wanted
    assert json.loads((tmp_path / "why/clip/explanation.json").read_text("utf-8"))["probability"] == wanted
    assert capsys.readouterr().err.count("flipped vertically") == (0 if settings else 2)


@pytest.mark.parametrize("words", [("stream", "run", "clip"), ("serve", "run")])
def test_other_settings_are_refused(refused, words):
    assert "Only clip.adapt" in refused(*words, "clip.frames=3")
    assert "clip.adapt" in refused(*words, "clip.adapt=maybe")


def test_no_frame_of_a_familiar_stream_waits_or_changes():
    streamer = Streamer(make_model(), CPU)
    arrived = []
    streamer.begin(pytest.fail)
    for frame in streamer.admit(arrived.append(one) or one for one in live(FAMILIAR)):
        assert frame.number == arrived[-1].number
        assert streamer.analyse(frame).network_input is arrived[-1].image
    assert len(arrived) == len(FAMILIAR)


def test_a_fast_stream_that_starts_black_and_breaks_off_is_adapted(tmp_path):
    def frames():
        yield from live([*0 * FOREIGN[:2], *FOREIGN[:5]], fps=50)
        raise DataError("It broke off.")

    seen = []
    with pytest.raises(DataError, match="broke off"):
        stream(
            Streamer(make_model(), CPU),
            frames(),
            tmp_path / "stream.csv",
            show=lambda one, _: seen.append(one.network_input),
        )
    assert [int(row["frame"]) for row in read_rows(tmp_path / "stream.csv")] == [0, 2, 4, 6]
    assert not np.ptp(seen[1:], axis=-1).any()  # the cautions are about grey frames


@pytest.mark.parametrize("zoom", [1, 2])
def test_places_in_a_stream_lead_back_to_its_own_pixels_even_if_its_size_changes(zoom):
    adapter = LiveAdapter(make_model().medvid, True, print)
    spot = np.zeros_like(FOREIGN[0])
    next(adapter.push(LiveFrame(0, FOREIGN[0], None)))
    spot[49:52, 69:72] = 255
    (frame,) = adapter.push(LiveFrame(1, spot.repeat(zoom, 0).repeat(zoom, 1), None))
    seen = frame.normalised_image
    affine = frame.to_normalised
    y, x = np.unravel_index(seen[..., 0].argmax(), seen.shape[:2])
    assert (affine.inverse().numpy() @ (x, y, 1))[:2] / zoom == pytest.approx((70, 50), abs=3)


def test_heat_lies_only_where_the_network_looked(folder, tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(heat_map, "write_heat", lambda stem, case, found, *_: drawn.append(found))
    explain(make_model(), folder, tmp_path / "why")
    (everywhere,) = replace(drawn[0], values=torch.ones_like(drawn[0].values)).resample([0], SECTOR.shape)
    assert everywhere[SECTOR].mean() > 0.95
    assert not everywhere[:, :30].any()
    assert not everywhere[95:, :65].any()  # beside the apex


def test_the_form_is_published_whole_but_without_identifiers():
    info = make_model().medvid
    own, sent = (
        get_appearance_statistics(info),
        get_appearance_statistics(ModelInfo.from_header(sanitise_model_info(info, {}, {}).to_header())),
    )
    assert sent == own
    with pytest.raises(ConfigError, match="a date"):
        sanitise_model_info(
            replace(info, form=TrainingStatistics(scanner=replace(FORM, turns=("2021-03-04",)))), {}, {}
        )


def test_a_caution_says_that_flow_is_not_adapted_to_the_frame_rate(assert_mentions):
    info = make_model().medvid
    info = replace(info, fps=(30, 30), clip=replace(info.clip, streams=("video", "flow")))
    same, fast, unknown = (warn_of_pace(info, SimpleNamespace(fps=fps, source_frames=())) for fps in (29.97, 60, None))
    assert_mentions(fast[0], "60 frames a second", "trained at 30")
    assert same == unknown == []
