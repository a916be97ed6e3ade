"""Models with a rate of analysis or a decoder give the answers of predict when they are exported or served."""

import base64
import io
import os
import re
import subprocess
import sys
from dataclasses import replace
from fractions import Fraction
from types import SimpleNamespace

import av
import numpy as np
import pytest
import torch

import medvid
from medvid.cli.main import main
from medvid.media.subsampling import subsample_videos
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.restoring import _blend_passes
from medvid_core import OutputSpec, create_model, load_model, save_model
from medvid_core.io.tables import read_rows
from medvid_deploy.export import predict
from medvid_deploy.export.about import build_metadata
from medvid_deploy.export.golden import make_golden_case
from medvid_deploy.export.write import export
from medvid_deploy.serve import view
from medvid_deploy.serve.clips import UploadedClip
from medvid_deploy.serve.limits import FRAMES_AT_RATE, Limits
from medvid_deploy.serve.service import InferenceService
from medvid_standard.tools.checklist.facts.dataset import describe_preprocessing

PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b", "c"))
KIND = OutputSpec(name="kind", task="classification", classes=("a", "b"))
IMAGES = (np.random.default_rng(0).random((63, 32, 40, 3)) * (np.arange(63) * 37 % 255)[:, None, None, None]).astype(
    "B"
)
STEADY_MS, VARYING_MS = 40 * np.arange(63), np.cumsum([0, *[20] * 30, 700, *[70] * 31])


def build(settings, seed=0, outputs=(PHASE,), **changes):
    """A tiny model in which every part counts."""
    torch.manual_seed(seed)
    model = create_model("cnn-mamba", outputs=outputs, preset="tiny", **settings).eval()
    for parameter in model.parameters():
        parameter.data += 0.05 * torch.randn_like(parameter)
    for _, decoder in model.decoders.items() if settings.get("decoder") else ():
        decoder.chain.fit([torch.arange(3).repeat_interleave(5)])
        decoder.blend.fill_(0.6)
        for probe in (decoder.plain, decoder.relative):
            probe.weight.normal_(std=0.1)
    model.medvid = replace(model.medvid, **{"rate": 5.0, "frames": 4, "size": (32, 32), **changes})
    return model


def write_video(path, times_ms, taken_fps=None):
    with av.open(str(path), "w", options={"movflags": "use_metadata_tags"} if taken_fps else {}) as container:
        if taken_fps:
            container.metadata["com.android.capture.fps"] = taken_fps
        stream = container.add_stream("ffv1", rate=25, width=40, height=32, pix_fmt="bgr0", time_base=Fraction(1, 1000))
        for image, time_ms in zip(IMAGES, times_ms, strict=True):
            frame = av.VideoFrame.from_ndarray(image, format="rgb24")
            frame.pts, frame.time_base = int(time_ms), Fraction(1, 1000)
            container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    return path


@pytest.mark.parametrize(("tag", "fps"), [("100", 100), ("2", 2), ("25", 25), ("30", 25), ("nan", 25), ("fast", 25)])
def test_the_script_reads_the_true_times_of_slow_motion(tmp_path, tag, fps):
    video = write_video(tmp_path / "phone.mp4", STEADY_MS, tag)
    assert predict.read_video(video)["time_s"] == pytest.approx(np.arange(len(IMAGES)) / fps, rel=0.01)


DECODER = {"decoder": True, "layers": 0, "motion": False}
MODELS = {
    "decoder": lambda: build(DECODER | {"frozen": True}, overlap=1, stride=2, blends_passes=True),
    "folds": lambda: Ensemble(
        [build({"layers": 0, "motion": True}, seed, (PHASE, KIND), stride=2, blends_passes=True) for seed in range(2)]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODELS)
def test_the_script_agrees_with_predict(kind, tmp_path):
    model, out = MODELS[kind](), tmp_path / "export"
    export(model, out)
    predictor, exported = Predictor.load(model, device="cpu"), predict.Model(out / "model.onnx")
    videos = (("steady.mkv", STEADY_MS, None), ("varying.mkv", VARYING_MS, None), ("slowed.mp4", STEADY_MS, "100"))
    for name, times_ms, taken_fps in videos:
        video = write_video(tmp_path / name, times_ms, taken_fps)
        subprocess.run([sys.executable, out / "predict.py", video, "--out", tmp_path / "answers.npz"], check=True)
        wanted = predictor(video).scored.predicted
        with np.load(tmp_path / "answers.npz") as found:
            for output in predictor.info.outputs:
                np.testing.assert_allclose(found[output.name], wanted[output.name], atol=1e-4)
        tick_ms = 800 if taken_fps else 200
        assert len(predict.read_subsampled(exported.clip, video, None)["video"]) == len(set(times_ms // tick_ms))

    lengths, encode = [], exported.encode
    exported.encode = lambda batch: lengths.append(batch["video"].shape[1]) or encode(batch)
    for frames in (IMAGES[1:3], IMAGES[:12], IMAGES):  # one analysed frame, less than a clip, several chunks
        wanted = predictor(frames).scored.predicted["phase"]
        np.testing.assert_allclose(exported.predict({"video": frames})["phase"], wanted, atol=1e-4)
    assert max(lengths) <= predict.ENCODER_CHUNK_FRAMES + 1
    assert "taken to be 25 fps" in predict.list_cautions(exported, {"video": IMAGES})[-1]
    (tmp_path / "model.onnx").write_bytes((out / "model.onnx").read_bytes())
    with pytest.raises(ValueError, match="Copy the whole folder"):
        predict.Model(tmp_path / "model.onnx")


@pytest.mark.parametrize("stride", [2, 3, 8])
def test_passes_are_blended_as_in_medvid(stride):
    values = torch.rand(7, 3)
    np.testing.assert_allclose(predict.blend_passes(values.numpy(), stride), _blend_passes(values, stride), atol=1e-6)


def test_an_export_assumes_the_same_frame_rate_as_its_model():
    model = build({}, fps=(25.0, 29.97))
    assert build_metadata(model, None)["clip"]["assumed_fps"] == model.medvid.assumed_fps == 30


def test_the_golden_video_is_short_at_a_low_rate():
    info = build({}, rate=0.3).medvid
    case = make_golden_case(info)
    assert info.frames < subsample_videos(info, [case])[0].frames < case.frames < 10


@pytest.mark.slow
def test_the_server_answers_for_all_frames_and_plays_some_at_their_times(tmp_path, monkeypatch):
    model, video = MODELS["decoder"](), write_video(tmp_path / "clip.mkv", STEADY_MS)
    trial = InferenceService(model, tmp_path, Limits())
    wanted = Predictor.load(model, device="cpu")(video).scored.predicted["phase"]
    torch.testing.assert_close(trial.predict(video, ()).scored.predicted["phase"], wanted)
    monkeypatch.setattr(view, "_MAX_SHOWN_FRAMES", 3)
    page = trial.answer(UploadedClip("clip.mkv", video.read_bytes()))
    with av.open(io.BytesIO(base64.b64decode(re.search(r'webm;base64,([^"]+)', page)[1]))) as container:
        assert [frame.time for frame in container.decode(video=0)] == pytest.approx([0, 1.24, 2.48])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "options", "frames"), [(1.0, [], FRAMES_AT_RATE), (0.0, [], 1000), (1.0, ["--max-frames", "1000"], 1000)]
)
def test_the_server_takes_long_recordings_for_a_model_with_a_rate(rate, options, frames, tmp_path, monkeypatch):
    pytest.importorskip("uvicorn")
    from medvid_deploy.serve import server

    served = []
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(server, "set_stop_handler", lambda *_: None)
    monkeypatch.setattr(server, "create_page", lambda trial, *_: served.append(trial.limits.frames))
    monkeypatch.setattr(server, "run_server", lambda *_: None)
    save_model(build(DECODER, rate=rate), tmp_path / "model.safetensors")
    main(["serve", str(tmp_path / "model.safetensors"), "--port", "0", *options])
    assert served == [frames]


@pytest.mark.slow
def test_a_trained_decoder_keeps_its_answers_when_published_and_streamed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("medvid_deploy.publish.card.MIN_PATIENTS", 1)
    settings = "preset=tiny dataset.question=phase dataset.patients=10 model.decoder=true model.frozen=true clip.rate=5"
    settings += " train.temporal_steps=2 train.max_steps=2 evaluate.changed_cases=1"
    run = medvid.train(data="motion-phantom", model="cnn-mamba", out="run", settings=settings.split())
    assert not any(change["unanswered"] for change in run.record["changed_cases"]["changes"].values())
    assert "subsampled to 5 fps" in next(describe_preprocessing(SimpleNamespace(run=Predictor.load("run"))))[0]
    clip = medvid.clips(model="run", split="test")[0]
    assert clip["time_s"][clip["frame_real"]].diff().mean() == pytest.approx(0.2, abs=0.03)

    video = write_video(tmp_path / "clip.mkv", VARYING_MS)
    for command in (
        "push run shared",
        "pull shared --out pulled",
        "stream pulled clip.mkv clip.adapt=false --out live",
    ):
        main(command.split())
    card = (tmp_path / "shared" / "README.md").read_text("utf-8")
    assert "that it analyses | 5" in card
    assert "model, live" in card
    wanted, found = (
        Predictor.load(model)(video, settings={"clip.adapt": False}).scored.predicted
        for model in ("run", load_model("pulled/model.safetensors"))
    )
    torch.testing.assert_close(found, wanted)
    rows = list(read_rows(tmp_path / "live" / "stream.csv"))
    live = [[float(value) for name, value in row.items() if name.startswith("phase/")] for row in rows]
    np.testing.assert_allclose(live, wanted["phase:live"][[int(row["frame"]) for row in rows]], atol=2e-3)
