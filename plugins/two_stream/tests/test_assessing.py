"""From a folder of videos to measurements, plans and predictions. A phantom's joints stand in for the pose network."""

import dataclasses
import functools
import hashlib
import http.server
import importlib.util
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

import medvid
from medvid.cli.main import main
from medvid.cohort.index import find_loose_videos
from medvid.training.request import TrainingRequest
from medvid_core.errors import DataError, shell_quote
from medvid_core.io.tables import read_rows
from medvid_deploy.serve.clips import UploadedClip
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.service import InferenceService
from medvid_two_stream.preprocess import assessment, landmarker, planning
from medvid_two_stream.preprocess.pose_tracking import PoseTrack
from medvid_two_stream.preprocess.poses import BodyPose
from medvid_two_stream.pretrained import POSE

_SPEC = importlib.util.spec_from_file_location("two_stream_walkers", Path(__file__).with_name("walkers.py"))
walkers = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(walkers)

SHOWS = {"nobody": 40, "stands": 80, "walks": 120, "two": 160}
"""The grey level by which a video tells the stand-in what it shows."""

BY_POSE = f"preprocess.person={POSE.name}"
QUICK = ["train.max_steps=1", "train.measure=false", "clip.size=[32,32]", "train.workers=0", "evaluate.overlays=0"]
QUICK += ["evaluate.frames_alone=0", "evaluate.changed_cases=0"]


def follow_phantoms(detect, read, times_s):
    shown = min(SHOWS, key=lambda name: abs(SHOWS[name] - read(0).mean()))
    joints = walkers.film(walkers.stand(len(times_s)) if shown == "stands" else walkers.stride(times_s)) * 0.6
    people = {"nobody": [], "two": [joints * 0.5, joints]}.get(shown, [joints])
    return [PoseTrack({time_s: make_pose(one) for time_s, one in zip(times_s, each, strict=True)}) for each in people]


def make_pose(joints):
    (left, top), (right, bottom) = joints.min(0), joints.max(0)
    return BodyPose(joints, np.ones(17), [np.array([[left, top], [right, top], [right, bottom], [left, bottom]])], 0)


@pytest.fixture
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.hub, "_hub_dir", str(tmp_path / "hub"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(landmarker, "_start_network", lambda file: None)
    monkeypatch.setattr(assessment, "track_poses", follow_phantoms)
    pytest.importorskip("mediapipe")
    return tmp_path / "hub/checkpoints"


@pytest.fixture
def with_network(checkpoints):
    checkpoints.mkdir(parents=True)
    (checkpoints / POSE.file).write_bytes(b"weights")


def write(path, shown, number=0):
    path.parent.mkdir(parents=True, exist_ok=True)
    return walkers.write(path, [np.full((200, 320, 3), SHOWS[shown] + number, np.uint8)] * 66)


def test_preprocess_measures_a_folder_without_labels(with_network, tmp_path):
    for shown in SHOWS:
        write(tmp_path / f"videos/{shown}.mp4", shown)
    (tmp_path / "videos/broken.mp4").write_bytes(b"no video")
    words = ["preprocess", "--model", "two-stream", "--data", str(tmp_path / "videos"), "--out", str(tmp_path / "out")]
    main(words)
    rows = {row["case_id"]: row for row in read_rows(tmp_path / "out/measurements.csv")}
    assert float(rows["walks"]["cadence_steps_min"]) == pytest.approx(120 / 1.1, rel=0.02)
    assert not rows["walks"]["cautions"]
    assert rows["two"]["cautions"].startswith("Several people walk")
    assert rows["stands"]["cautions"].endswith("is standing.")
    assert rows["nobody"]["cautions"].endswith("nobody is in view.")
    assert [rows[name]["cadence_steps_min"] for name in ("stands", "nobody", "broken.mp4")] == [""] * 3
    page = (tmp_path / "out/measurements.html").read_text("utf-8")
    for text in ("109 steps/min", "left heel strike", "walks/measured.webm", "No measurement for broken"):
        assert text in page
    strikes = [row for row in read_rows(tmp_path / "out/walks/times.csv") if "heel" in row["label"]]
    assert np.diff([float(row["start_s"]) for row in strikes]) == pytest.approx([0.55] * 3, abs=0.02)

    (tmp_path / "out/measurements.json").unlink()
    with pytest.raises(SystemExit):  # the table may be the user's own
        main(words)


@pytest.mark.slow
def test_a_cohort_may_grow_but_does_not_replace_another(with_network, tmp_path, monkeypatch, capsys):
    def measure(cohort):
        main(["preprocess", "--model", "two-stream", "--data", cohort])
        return {row["case_id"]: row["cautions"] for row in read_rows(tmp_path / "measurements/measurements.csv")}

    monkeypatch.chdir(tmp_path)
    write(tmp_path / "monday/a.mp4", "nobody")
    assert list(measure("monday")) == ["a"]
    write(tmp_path / "monday/b.mp4", "stands")
    assert list(measure("monday")) == ["a", "b"]
    table = (tmp_path / "measurements/measurements.csv").read_bytes()
    write(tmp_path / "friday/a.mp4", "stands", 2)
    write(tmp_path / "friday/b.mp4", "stands", 4)
    with pytest.raises(SystemExit):
        measure("friday")
    assert "holds the measurements of other videos" in capsys.readouterr().err
    assert (tmp_path / "measurements/measurements.csv").read_bytes() == table


@pytest.mark.parametrize("settings", [[], [BY_POSE], [BY_POSE, "preset=tiny", "preprocess.flow=dis"]])
def test_a_single_video_without_a_walk_gets_its_row(with_network, tmp_path, settings):
    video = write(tmp_path / "room.mp4", "nobody")
    main(["preprocess", "--model", "two-stream", "--data", str(video), "--out", str(tmp_path / "out"), *settings])
    (row,) = read_rows(tmp_path / "out/measurements.csv")
    assert row["cadence_steps_min"] == ""
    assert row["cautions"].endswith("nobody is in view.")


def test_both_legs_drawn_on_one_do_not_split_a_step():
    times_s = np.arange(120) / 30
    true = walkers.film(walkers.stride(times_s))
    spread, drawn = abs(true[:, 11, 0] - true[:, 12, 0]), true.copy()
    is_merged = spread > 0.9 * spread.max()
    drawn[is_merged, 10::2] = true[is_merged, 9::2]
    found = {"places": list(range(120)), "joints": drawn, "visibility": 1, "outlines": true.reshape(120, 1, -1)}
    (person,) = assessment.analyse_people({"times_s": times_s, "size": (5000, 5000), "people": [found]})
    (bout,) = person.walk.bouts
    assert bout.cadence == pytest.approx(120 / 1.1, rel=0.02)


@pytest.mark.slow
def test_a_planned_model_shows_the_walk_and_gives_no_class_without_one(
    with_network, checkpoints, tmp_path, monkeypatch
):
    for number in range(7):
        write(tmp_path / f"data/{'ab'[number % 2]}/v{number}.mp4", "stands" if number == 3 else "walks", 2 * number)
    run = medvid.train(
        "two-stream",
        tmp_path / "data",
        ["model.inputs=[skeleton,mask]", *QUICK],
        weights="random",
        out=tmp_path / "run",
    )
    assert run.record["dataset"]["skipped"] == {"b/v3": "No walk is shown: the person is standing."}
    assert (run.record["preprocess"]["person"], run.record["preprocess"]["rate"]) == (POSE.name, 15)
    for shown in ("walks", "stands", "nobody"):
        write(tmp_path / f"new/{shown}.mp4", shown, 1)
    medvid.predict(run, tmp_path / "new", tmp_path / "out", progress=False)
    nobody, stands, walks = read_rows(tmp_path / "out/predictions.csv")
    assert walks["predicted/label"] in ("a", "b")
    assert float(walks["cadence_steps_min"]) == pytest.approx(120 / 1.1, rel=0.02)
    assert (stands["predicted/label"], nobody["predicted/label"]) == ("", "")
    assert stands["cautions"].endswith("the person is standing.")
    assert "frames a second" not in walks["cautions"]
    assert "109 steps/min" in (tmp_path / "out/predictions.html").read_text("utf-8")
    predictor = medvid.Predictor.load(run)
    assert predictor(tmp_path / "new/walks.mp4").measurements["steps"] == 3
    with pytest.raises(DataError, match="the person is standing"):
        predictor(tmp_path / "new/stands.mp4")
    medvid.predict(run, tmp_path / "new/stands.mp4", tmp_path / "alone", progress=False)
    assert [row["refused"] for row in read_rows(tmp_path / "alone/predictions.csv")] == ["yes"]

    server = InferenceService(predictor.model, tmp_path, Limits())
    walking, standing = (
        UploadedClip(name, (tmp_path / "new" / name).read_bytes()) for name in ("walks.mp4", "stands.mp4")
    )
    assert "109 steps/min" in server.answer(walking)
    with pytest.raises(DataError, match="the person is standing"):
        server.answer(standing)


@pytest.mark.slow
def test_a_model_without_a_rate_cautions_another_one(checkpoints, tmp_path):
    for number in range(4):
        write(tmp_path / f"data/{'ab'[number % 2]}/v{number}.mp4", "walks", 2 * number)
    settings = ["preset=tiny", "preprocess.person=none", "preprocess.flow=dis", "preprocess.size=32", *QUICK]
    predictor = medvid.Predictor.load(medvid.train("two-stream", tmp_path / "data", settings, out=tmp_path / "run"))
    usual, fast = (" ".join(predictor(tmp_path / "data/a/v0.mp4", fps=fps).cautions) for fps in (30, 60))
    assert "frames a second" not in usual
    assert "The video has 60 frames a second, and the model was trained at 30: movements seem slower" in fast


@pytest.mark.parametrize("served", [b"weights", b"something else", None])
def test_the_plan_downloads_the_network_or_says_how_to_get_it(served, checkpoints, tmp_path, monkeypatch):
    if served:
        (tmp_path / "served").write_bytes(served)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url, digest = f"http://127.0.0.1:{server.server_port}/served", hashlib.sha256(b"weights").hexdigest()
        monkeypatch.setattr(planning, "POSE", dataclasses.replace(POSE, url=url, sha256=digest))
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        cases = find_loose_videos(write(tmp_path / "walk.mp4", "walks")).cases
        choice = planning.choose_framing(cases, {}, TrainingRequest().try_fetching([planning.find_missing_network({})]))
        server.shutdown()
    is_there = served == b"weights"
    assert (checkpoints / POSE.file).exists() == is_there
    assert choice.settings["preprocess.person"] == (POSE.name if is_there else "none")
    assert (f"-o {shell_quote(checkpoints / POSE.file)} {POSE.url}" in choice.reason) != is_there
