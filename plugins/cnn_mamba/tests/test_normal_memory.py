"""A memory of normal videos finds what looks or moves otherwise."""

import json

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.fitting.layers.normal_memory.cues import MemoryBank, estimate_flow
from medvid.fitting.memory_weights import fit_weighting
from medvid_core import OutputSpec, create_model
from medvid_core.errors import DataError

ANOMALY = OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",))


def film(speeds, seed=0):
    """A blob that starts at x = 20 and y = 40, and moves sideways by so many pixels in each frame."""
    y, x = np.mgrid[:64, :96]
    frames = np.array([180 * np.exp(-((x - place) ** 2 + (y - 40) ** 2) / 50) for place in 20 + np.cumsum(speeds)])
    return (frames + np.random.default_rng(seed).integers(30, 34, frames.shape)).astype(np.uint8)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("memory") / "normal"
    for number in range(6):
        (root / f"v{number}").mkdir(parents=True)
        for place, frame in enumerate(film([0.4 + number / 25] * 100, number)):
            Image.fromarray(frame).save(root / f"v{number}/{place:03}.png")
    return root


def test_the_flow_of_a_known_shift():
    y, x = torch.meshgrid(torch.arange(67), torch.arange(67), indexing="ij")
    grey = torch.stack([5 * ((x - 0.5 * t) / 3).sin() + 5 * ((y + 0.25 * t) / 3).sin() for t in range(2)])
    first, second = estimate_flow(grey[None])[0]
    assert not first.any()
    assert second.tolist() == pytest.approx([0.5] * 64 + [-0.25] * 64, abs=0.03)


def test_flicker_is_no_motion():
    grey = torch.randn(1, 2, 67, 67, generator=torch.Generator().manual_seed(0))
    assert estimate_flow(grey)[0, 1].abs().mean() < 0.05


def test_labels_of_videos_find_the_cue_and_the_time_of_a_brief_event():
    normal, abnormal = np.random.default_rng(0).normal(size=(2, 12, 500, 7))
    abnormal[:, 200:205, [1, 3]] += [5, 8]
    assert not fit_weighting(list(normal), []).weights[2:].any()
    weighting = fit_weighting(list(normal), list(abnormal[1:]))
    assert weighting.weights.argmax() == 3
    assert sorted(weighting.score(abnormal[0]).argsort()[-5:]) == list(range(200, 205))


def test_the_distances_count_even_if_the_labels_teach_nothing():
    videos = [np.zeros((9, 7))] * 3
    assert (fit_weighting(videos, videos).weights > 0).tolist() == [True] * 2 + [False] * 5


def test_hidden_entries_are_not_found():
    bank = MemoryBank(4, 1, neighbours=2)
    bank.entries[:, 0], bank.is_hidden[0] = torch.tensor([0, 1, 4, 9]), 1
    assert bank(torch.zeros(1, 1)).item() == 2.5


def create_memory(tick_s=0.1):
    torch.manual_seed(0)
    model = create_model("cnn-mamba", outputs=(ANOMALY,), preset="tiny", anomaly="memory").eval()
    model.set_tick(tick_s and torch.tensor(tick_s))
    model.motions.entries.normal_(std=0.1)
    model.frames.bank.entries.normal_(std=0.2)
    return model.requires_grad_(False)


def measure_swing(model, times_s):
    """Return the cues of stripes that swing from side to side."""
    stripes = 3 * ((torch.arange(64) - 2 * (2 * times_s[:, None]).sin()) / 4).sin()
    batch = {"video": stripes[None, :, None, None].expand(-1, -1, 3, 64, -1), "time_s": times_s[None]}
    return model.step(batch, model.initial_state(1))[0]["anomaly:cues"][0]


def test_speeds_do_not_depend_on_the_gaps_between_frames():
    model, even = create_memory(), torch.arange(41) / 10
    uneven = even - 0.04 * (torch.arange(41) % 2)
    torch.testing.assert_close(
        measure_swing(model, uneven)[::2, 2:6], measure_swing(model, even)[::2, 2:6], atol=0.03, rtol=0
    )


@pytest.mark.parametrize("start", [30, 37, 45])
def test_an_excerpt_of_remembered_motion_is_normal_from_its_start(start):
    model, times_s, seen = create_memory(), torch.arange(70) / 10, []
    with model.motions.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0][0])):
        measure_swing(model, times_s)
    model.motions.entries[:350] = seen[0].repeat(5, 1)
    assert measure_swing(model, times_s[start:])[:, 1].max() < 1e-3


def test_familiar_looks_do_not_excuse_unusual_motion():
    assert create_memory().score(torch.tensor([-3.0, 4, 0, 0, 0, 0, 0])) == 4


@pytest.mark.parametrize("tick_s", [None, 0.1])
def test_a_stream_gives_the_scores_of_the_whole_video_five_frames_later(tick_s):
    model = create_memory(tick_s)
    video, state, steps = torch.randn(1, 40, 3, 32, 32), model.initial_state(1), []
    times_s = (0.04 + 0.1 * torch.rand(1, 40)).cumsum(1)
    for part in (slice(1), slice(1, 31), slice(31, None)):
        found, state = model.step({"video": video[:, part], "time_s": times_s[:, part]}, state)
        steps.append(found)
    revised = model.revise_answers({name: torch.cat([each[name][0] for each in steps]) for name in found})
    whole = model({"video": video, "time_s": times_s, "frame_real": torch.ones(1, 40, dtype=torch.bool)})["anomaly"][0]
    torch.testing.assert_close(revised["anomaly"], whole)
    torch.testing.assert_close(revised["anomaly:live"][5:], whole[:-5])


def test_normal_videos_train_no_supervised_model(folder, tmp_path):
    with pytest.raises(DataError, match="All training videos are normal"):
        medvid.train("cnn-gru", folder, {"preset": "tiny"}, out=tmp_path / "run")


@pytest.mark.slow
def test_from_a_folder_to_an_alarm(folder, tmp_path):
    settings = {"preset": "auto", "model.encoder": "none", "evaluate.changed_cases": 0, "evaluate.overlays": 0}
    settings["train.false_alarms_per_hour"] = 3600  # videos without a frame rate support no lower one
    run = medvid.train("cnn-mamba", folder, settings, out=tmp_path / "run")
    predictor = medvid.Predictor.load(run)
    step_back = film([0.5] * 60 + [-1] * 10 + [0.5] * 30, seed=9)
    found = predictor(step_back, fps=25)
    (alarm,) = (each for each in found.segments["anomaly"] if each.label == "abnormal")
    assert 50 <= alarm.start_frame <= 62
    assert alarm.peak == pytest.approx((65, 45, 40), abs=12)
    assert "from beginning to end" not in str(found.cautions)
    assert "from beginning to end" in str(predictor(film([2] * 30), fps=25).cautions)

    main(["push", str(tmp_path / "run"), str(tmp_path / "shared")])
    (restriction,) = json.loads((tmp_path / "shared/medvid.json").read_text())["restrictions"]
    assert "patient data" in restriction
    assert "untrained" not in run.record["baselines"]


@pytest.mark.slow
def test_a_trained_memory_is_filled_anew_and_validation_may_be_abnormal(folder, tmp_path):
    rows = [f"{folder}/v{n},{cells}" for n, cells in enumerate(["0,train"] * 3 + ["1,val", "0,val", "0,test"])]
    (tmp_path / "manifest.csv").write_text("\n".join(["file,anomaly,split", *rows]))
    words = [
        "--model",
        "cnn-mamba",
        "--data",
        str(tmp_path / "manifest.csv"),
        "preset=auto",
        "evaluate.changed_cases=0",
    ]
    main([*words, "model.encoder=none", "--out", str(tmp_path / "one")])
    main([*words, "--weights", str(tmp_path / "one"), "--out", str(tmp_path / "two")])
    for name in ("one", "two"):
        assert "features of 3 normal videos" in (tmp_path / name / "log.txt").read_text("utf-8")


@pytest.mark.slow
def test_the_folds_of_a_cv_learn_from_labels_of_videos(folder, tmp_path):
    rows = [f"{folder}/v{number},0" for number in range(6)]
    for number in range(4):
        (tmp_path / f"a{number}").mkdir()
        for place, frame in enumerate(film(np.roll([-1] * 10 + [0.5] * 90, 20 * number + 15), number)):
            Image.fromarray(frame).save(tmp_path / f"a{number}/{place:03}.png")
        rows.append(f"a{number},1")
    (tmp_path / "manifest.csv").write_text("\n".join(["file,anomaly", *rows]))
    words = ["--model", "cnn-mamba", "--weights", "random", "evaluate.changed_cases=0", "evaluate.overlays=0"]
    main(["cv", "--folds", "2", *words, "--data", str(tmp_path / "manifest.csv"), "--out", str(tmp_path / "cv")])
    predictor = medvid.Predictor.load(tmp_path / "cv")
    assert all(fold.gains[4] > 0 for fold in predictor.model)  # the speed to the left
    found = predictor(film([0.5] * 60 + [-1] * 10 + [0.5] * 30, seed=9), fps=25)
    assert 60 <= found.scored.predicted["anomaly"].argmax() < 70
    assert {each.label for each in found.segments["anomaly"]} == {"unusual"}  # too little video for an alarm
    assert any(each.start_frame <= 65 <= each.end_frame for each in found.segments["anomaly"])


@pytest.mark.slow
def test_two_processes_and_an_export_give_the_same_scores(folder, forked, tmp_path):
    from medvid_deploy.export.predict import Model

    words = ["preset=tiny", "model.anomaly=memory", "clip.rate=5", "clip.adapt=false", "evaluate.overlays=0"]
    medvid.train("cnn-mamba", folder, words, out=tmp_path / "one")
    forked.run_two("-m", "medvid", "--model", "cnn-mamba", "--data", folder, "--out", tmp_path / "two", *words)
    main(["export", str(tmp_path / "one"), "--out", str(tmp_path / "export")])
    frames = film([0.5] * 60 + [-1] * 10)[..., None].repeat(3, 3)
    one, two = (medvid.Predictor.load(tmp_path / name)(frames).scored.predicted["anomaly"] for name in ("one", "two"))
    exported = Model(tmp_path / "export/model.onnx").predict({"video": frames})["anomaly"]
    np.testing.assert_allclose([two, exported], [one, one], atol=0.01)
