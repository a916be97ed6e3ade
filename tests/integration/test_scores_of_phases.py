"""A result for phases stands beside its live score and its baselines, and long videos get the right cautions."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid import open_dataset
from medvid.fitting.training_statistics import summarise_videos
from medvid.prediction import pipeline
from medvid.prediction.capabilities import LIVE_SUFFIX, SINGLE_FRAMES_SUFFIX
from medvid.prediction.cautions import warn_of_unused
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import StreamMonitor
from medvid_core import Answers, DataError, OutputSpec, StoredRun, create_model, read_images
from medvid_core.config.settings import ClipConfig

QUICK = ("preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0", "clip.size=[32,32]")


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    """Eight videos, in which the place of a bright bar shows the phase."""
    root, rng = tmp_path_factory.mktemp("phases"), np.random.default_rng(0)
    for video in range(8):
        (root / f"v{video}").mkdir()
        for frame in range(12):
            image = rng.integers(60, 110, (32, 32), np.uint8)
            image[frame // 4 * 8 :][:8] = 220
            Image.fromarray(image).save(root / f"v{video}/{frame}.png")
    rows = "".join(f"v{video},2,0-3:a;4-7:b;8-11:c\n" for video in range(8))
    (root / "manifest.csv").write_text(f"file,fps,frame_labels\n{rows}")
    return root / "manifest.csv"


def watch(info, image):
    return next(StreamMonitor(info, print).push(LiveFrame(0, image, None))).cautions


@pytest.fixture
def predicted(monkeypatch):
    """The cases that networks have predicted. Their live answers are all right, and their single frames all wrong."""
    names = []
    predict_case = pipeline.predict_case

    def predict(model, outputs, case, windows):
        found = predict_case(model, outputs, case, windows)
        if isinstance(model, Answers):
            return found
        names.append(case.case_id)
        right = torch.eye(3).repeat_interleave(4, 0)
        return found | {outputs[0].name + LIVE_SUFFIX: right, outputs[0].name + SINGLE_FRAMES_SUFFIX: right.roll(1, 1)}

    monkeypatch.setattr("medvid.evaluation.scorer.predict_case", predict)
    return names


@pytest.mark.slow
def test_training_and_evaluation_show_the_live_score_and_both_baselines(manifest, predicted, medvid, tmp_path, capsys):
    run, merged = StoredRun(tmp_path / "run"), StoredRun(tmp_path / "merged")
    medvid("--model", "cnn-gru", "--data", manifest, *QUICK, "--out", run)
    assert all(predicted.count(name) == 1 for name in run.splits["test"])
    medvid("evaluate", run, "--split", "all", "evaluate.map=[a+b:ab]", "--out", merged)
    assert capsys.readouterr().err.count("live     frame-f1 1.000") == 2
    for stored, constant, single in ((run, 1 / 3, 0), (merged, 2 / 3, 1 / 3)):
        accuracy = {name: scores["frame-accuracy"] for name, scores in stored.record["baselines"].items()}
        assert accuracy == pytest.approx({"constant": constant, "position": 1, "single-frames": single})
        assert stored.summary[0]["live"] == stored.record["live"]["phase-jaccard"] == 1
        page = stored.report.read_text("utf-8")
        assert all(words in page for words in ("this model, live", "position in the video", "from single frames"))


@pytest.mark.slow
def test_a_cross_validation_shows_them_too(manifest, predicted, medvid, tmp_path, capsys):
    cv = StoredRun(tmp_path / "cv")
    medvid("cv", "--model", "cnn-gru", "--data", manifest, *QUICK, "--folds", 2, "--resamples", 100, "--out", cv)
    printed = "".join(capsys.readouterr())
    page = cv.report.read_text("utf-8")
    assert "Baseline: position in the video, mean over folds" in printed
    assert "live, mean over folds: Frame F1 1.000" in printed
    assert all(f"{words}, mean over folds" in page for words in ("live", "in the video", "single frames"))
    assert cv.record["pooled"]["duration-error"]["value"] > 0


@pytest.mark.slow
def test_baselines_leave_out_a_video_that_the_model_could_not_read(manifest, medvid, tmp_path, monkeypatch):
    run = StoredRun(tmp_path / "run")
    answered = set()
    predict_case = pipeline.predict_case

    def predict(model, outputs, case, windows):
        if isinstance(model, Answers):
            answered.add(case.case_id)
        elif case.case_id in run.splits.get("test", [])[:1]:
            raise DataError("The video is damaged.")
        return predict_case(model, outputs, case, windows)

    monkeypatch.setattr("medvid.evaluation.scorer.predict_case", predict)
    medvid("--model", "cnn-gru", "--data", manifest, *QUICK, "split.test=0.4", "--out", run)
    assert list(run.record["damaged"]) == run.splits["test"][:1]
    assert answered == set(run.splits["test"][1:])


def describe_model(outputs, videos):
    info = replace(create_model("cnn-gru", outputs=outputs, preset="tiny").medvid, frames=4, stride=1)
    return replace(info, pictures=summarise_videos(info, videos))


def test_a_stream_knows_each_phase_but_not_other_pictures(manifest):
    index = open_dataset(manifest)
    info = describe_model(index.outputs, index.cases[1:])
    for frame in read_images(index.cases[0].streams["video"], [0, 5, 11]):
        assert not watch(info, frame)
        assert "unlike" in watch(info, frame.swapaxes(0, 1))


def test_a_number_for_a_much_longer_video_gets_a_caution(manifest):
    index = open_dataset(manifest)
    long = replace(index.cases[0], frame_targets={})
    short = replace(long, frames=4)
    counter = describe_model([OutputSpec(name="count", task="regression", classes=("count",))], [short])
    assert "about 2 seconds" in warn_of_unused(counter, long, ClipConfig())[0]
    assert "about 4 frames" in warn_of_unused(counter, replace(long, fps=None), ClipConfig())[0]
    assert not warn_of_unused(counter, short, ClipConfig())
    assert not warn_of_unused(counter, replace(long, fps=6.0), ClipConfig())
    assert not warn_of_unused(describe_model(index.outputs, [short]), long, ClipConfig())
