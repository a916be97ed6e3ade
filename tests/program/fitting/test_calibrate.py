"""Fitting a calibration, and that every command then gives the same probabilities."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scipy.special import expit, softmax
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from medvid.fitting.calibration import CalibrationGoals, add_calibration
from medvid.prediction.calibration import apply_calibration
from medvid.reports.calibration import format_calibration
from medvid_core import CheckpointError, ConfigError, DataError, OutputSpec, load_model
from medvid_core.io import files
from medvid_core.io.tables import read_rows
from medvid_core.models.build import get_model_info, make_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.tasks.scored_case import ScoredCase
from medvid_standard.tools.stream.streamer import Streamer

SMALL = ("preset=tiny", "clip.frames=2", "train.epochs=6", "train.evaluate_every=6", "evaluate.overlays=0")
Z, U = np.random.default_rng(0).normal(0, 1.5, (1500, 3)), np.random.default_rng(1).random((1500, 3))
CLASSES = (U[:, :1] > softmax(Z, 1).cumsum(1)).sum(1)


def fitted(task, p, y, **aims):
    info = make_model_info("cnn", [OutputSpec(name="y", task=task, classes=tuple("abc"))], "tiny", {})
    CalibrationGoals(**aims).check(info.outputs)
    cases = [
        ScoredCase(case_id=str(k), group_id=str(k), predicted={"y": p[k]}, true={"y": np.array(y[k], float)})
        for k in range(len(p))
    ]
    info = add_calibration(info, cases, "here", CalibrationGoals(**aims))
    return info, info.calibration[0], apply_calibration(info, {"y": torch.tensor(p)})["y"].numpy()


def test_the_temperature_minimises_the_log_loss():
    info, fit, after = fitted("classification", softmax(3 * Z, 1), CLASSES)
    assert fit.slope == pytest.approx([1 / 3] * 3, rel=0.1)
    assert all(log_loss(CLASSES, after) < log_loss(CLASSES, softmax(3 * Z * fit.slope * f, 1)) for f in (0.999, 1.001))
    plain = json.loads(json.dumps(info.to_dict()))
    assert ModelInfo.from_dict(plain).calibration == info.calibration
    for damage in ({"slope": [1.0]}, {"output": "x"}, {"thresholds": {"a": 1}}, {"intercept": [np.nan] * 3}):
        with pytest.raises(CheckpointError):
            ModelInfo.from_dict(plain | {"calibration": [plain["calibration"][0] | damage]})


def test_grades_share_a_temperature():
    z = Z[:, :1] + [1, -1]
    assert fitted("ordinal", expit(2 * z), (U[:, :1] < expit(z)).sum(1))[1].slope == pytest.approx([0.5] * 2, rel=0.1)


def test_platt_for_labels_but_not_for_rare_or_reversed_ones():
    y = np.c_[U[:, 0] < expit(Z[:, 0] / 2 - 1), U[:, 1] > expit(Z[:, 1]), np.arange(1500) < 4].astype(float)
    y[:100, 0] = np.nan
    info, fit, after = fitted("multilabel", expit(Z), y)
    theirs = LogisticRegression(C=1e12, tol=1e-9).fit(Z[100:, :1], y[100:, 0]).predict_proba(Z[:, :1])[:, 1]
    assert np.allclose(after, np.c_[theirs, expit(Z[:, 1:])], atol=1e-5)
    assert (fit.unfitted, list(fit.thresholds)) == (("b", "c"), ["a", "b"])
    assert apply_calibration(info, {"y": torch.ones(3)})["y"].max() < 1


def test_no_temperature_without_an_error_without_skill_or_without_patients():
    for y in (Z.argmax(1), Z.argmin(1)):
        _, fit, _ = fitted("classification", softmax(Z, 1), y)
        assert (fit.slope, fit.unfitted) == ((1, 1, 1), tuple("abc"))
    with pytest.raises(DataError, match="Too few validation cases"):
        fitted("classification", softmax(Z[:9], 1), CLASSES)


@pytest.mark.parametrize("data", [("classification", softmax(Z, 1), CLASSES), ("multilabel", expit(Z), expit(Z) > U)])
def test_a_prevalence_multiplies_the_odds(data):
    p, q = (fitted(*data, prevalence=named)[2][:, 1] for named in ({}, {"b": 0.05}))
    assert np.allclose(q / (1 - q), p / (1 - p) * (0.05 / 0.95) / (p.mean() / (1 - p.mean())))


@pytest.mark.parametrize("named", [{"d": 0.1}, {"a": 5}, {"a": 0.6, "b": 0.4}, dict.fromkeys("abc", 0.1)])
def test_impossible_prevalences(named):
    with pytest.raises(ConfigError, match="--prevalence"):
        fitted("classification", [], [], prevalence=named)


@pytest.fixture(scope="module")
def trained(medvid, tmp_path_factory):
    """Studies of two pictures, brighter with the class; every seventh looks like the next class."""
    folder, rng = tmp_path_factory.mktemp("calibrate"), np.random.default_rng(0)
    rows = ["file,study_id,label,split"]
    for study in range(45):
        for view in "AB":
            shade = 70 * ((study + (study % 7 == 6)) % 3) + rng.integers(30)
            Image.fromarray(rng.integers(shade, shade + 60, (32, 32), np.uint8)).save(folder / f"{study}{view}.png")
            rows.append(f"{study}{view}.png,s{study},{'abc'[study % 3]},{('train', 'val', 'test')[study // 15]}")
    (folder / "data.csv").write_text("\n".join(rows))
    medvid("--model", "cnn", "--data", folder / "data.csv", *SMALL, "metrics=[brier]", "--out", folder / "run")
    medvid("calibrate", folder / "run")
    return folder


@pytest.fixture
def model(trained, monkeypatch):
    monkeypatch.chdir(trained)
    monkeypatch.setattr("medvid.evaluation.analysis.calibration.RESAMPLES", 50)
    return "run/calibrated.safetensors"


@pytest.mark.slow
def test_a_repeat_removes_what_a_killed_one_left_even_if_it_is_refused(model, refused):
    left = Path("run", f".medvid-{files.hash_host()}-0123abcd")
    left.mkdir()
    assert "exists already" in refused("calibrate", "run")
    assert not left.exists()


def probabilities(table):
    return {row["case_id"]: [float(row[f"p/label/{c}"]) for c in "abc"] for row in read_rows(Path(table))}


@pytest.mark.slow
def test_evaluate_and_predict_calibrate_the_pooled_answer(model, medvid):
    (fit,) = get_model_info(load_model(model)).calibration
    assert fit.cases.startswith("15 validation cases (15 patients)")
    assert abs(fit.slope[0] - 1) > 1e-3  # enough for the comparison below to fail without calibration
    medvid("evaluate", model, "evaluate.prevalence=0.1", "evaluate.consecutive=true")
    medvid("predict", model, "data.csv", "--no-video")
    (out,) = Path("run").glob("evaluation-*-test-calibrated")
    before, after, predicted = map(probabilities, ("run/cases.csv", out / "cases.csv", "predictions/predictions.csv"))
    assert after.items() <= predicted.items()
    assert "calibration" in next(read_rows(Path("predictions/predictions.csv")))["model"]
    raw, p = np.array([*before.values()]), np.array([*after.values()])
    assert np.allclose(p, softmax(np.log(raw) * fit.slope, 1))
    validation, true = np.log([predicted[f"s{k}"] for k in range(15, 30)]), np.arange(15) % 3
    assert np.argmin([log_loss(true, softmax(validation * f, 1)) for f in (0.99, 1, 1.01)]) == 1

    found, y = json.loads((out / "summary.json").read_text("utf-8"))["probabilities"][2], true == 2
    for state, values in (("uncalibrated", raw), ("calibrated", p)):
        assert found[state]["brier"][0] == pytest.approx(np.mean((values[:, 2] - y) ** 2))
    point = found["operating_points"][0]
    assert point["threshold"] == fit.thresholds["c"]["sensitivity at least 0.9"]
    called = p[:, 2] >= point["threshold"]
    assert point["values"]["ppv@0.1"][0] == pytest.approx(1 / (1 + 9 * called[~y].mean() / called[y].mean()))
    for words in ("After calibration", "Decision curve of label: c", "PPV at 10 % prevalence", "best possible"):
        assert words in (out / "evaluation.html").read_text("utf-8")


@pytest.mark.slow
def test_classes_are_mapped_after_calibration(model, medvid, refused):
    rules = "evaluate.map=[a+b:well,c:ill]"
    medvid("evaluate", model, rules, "--out", "ill")
    medvid("evaluate", model, "evaluate.map=[b+c:any]", "--out", "any")
    (fit,), raw = get_model_info(load_model(model)).calibration, np.array([*probabilities("run/cases.csv").values()])
    (renamed,), (merged,) = (
        json.loads(Path(out, "summary.json").read_text("utf-8"))["probabilities"] for out in ("ill", "any")
    )
    assert {point["rule"]: point["threshold"] for point in renamed["operating_points"][:2]} == fit.thresholds["c"]
    assert [point["rule"] for point in merged["operating_points"]] == ["best possible"]
    assert merged["prevalence"]["assumed"] == pytest.approx(1 - fit.prior[0])
    for state, p in (("uncalibrated", raw), ("calibrated", softmax(np.log(raw) * fit.slope, 1))):
        assert merged[state]["brier"][0] == pytest.approx(np.mean((p[:, 0] - (np.arange(15) % 3 == 0)) ** 2), abs=1e-6)
    assert "own classes" in refused("calibrate", "run", rules, "--name", "mapped")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_labels_and_grades_through_the_commands(model, medvid):
    for name, task in (("labels", "dataset.multilabel=true"), ("grades", "dataset.ordinal=true")):
        medvid("--model", "cnn", "--data", "data.csv", task, "dataset.labels=[a,b,c]", *SMALL, "--out", name)
        medvid("calibrate", name, *(["--prevalence", "a=0.1"] if name == "labels" else []))
        medvid(
            "evaluate",
            f"{name}/calibrated.safetensors",
            "evaluate.map=[b+c:any]",
            "metrics=[ece]",
            "--out",
            f"{name}/e",
        )
        first, *merged = json.loads(Path(name, "e/summary.json").read_text("utf-8"))["probabilities"]
        assert first["method"].startswith("Platt" if name == "labels" else "temperature")
        assert ["calibrated" in entry for entry in merged] == [False] * (name == "labels")


@pytest.mark.slow
def test_the_page_says_what_does_not_hold(model, medvid):
    medvid("evaluate", model, "--split", "val", "study.pool=none", "--out", "videos")
    page = Path("videos/evaluation.html").read_text("utf-8")
    for words in ("for single videos, the calibration may not hold", "no independent test", "no decision curve"):
        assert words in page
    assert "Decision curve of" not in page


@pytest.mark.slow
def test_a_stream_is_calibrated(model):
    network, image = load_model(model), np.array(Image.open("0A.png").convert("RGB"))
    after, info = Streamer(network, torch.device("cpu")).push(image)["label"], get_model_info(network)
    network.medvid = replace(info, calibration=())
    before = Streamer(network, torch.device("cpu")).push(image)["label"].numpy()
    assert np.allclose(after, softmax(np.log(before) * info.calibration[0].slope))


@pytest.mark.slow
def test_only_the_runs_validation_cases_and_nothing_overwritten(model, medvid, refused, tiny_run, tmp_path):
    assert "choose another --name" in refused("calibrate", "run")
    medvid("calibrate", model, "--name", "again")
    assert Path("run/again.safetensors").read_bytes() == Path(model).read_bytes()
    assert "nothing to calibrate" in refused("calibrate", tiny_run)
    assert "records no validation cases" in refused("calibrate", shutil.copy("run/model.safetensors", tmp_path))
    for file in Path().glob("*.png"):
        Image.open(file).rotate(90).save(tmp_path / file)
    theirs = shutil.copy("data.csv", tmp_path)
    assert "not the validation cases" in refused("calibrate", "run", "--data", theirs, "--name", "theirs")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_two_processes_are_refused_and_write_nothing(model, forked):
    ended = forked.run_two("-m", "medvid", "calibrate", "run", "--name", "two", check=False)
    assert "calibrate works in one process" in ended.stderr
    assert not Path("run/two.safetensors").exists()


@pytest.mark.slow
def test_thresholds_and_prevalence_are_those_of_the_disease_not_of_normal(model, medvid):
    medvid("evaluate", model, "evaluate.map=[a:abnormal,b+c:normal]", "--out", "abnormal")
    (found,) = json.loads(Path("abnormal/summary.json").read_text("utf-8"))["probabilities"]
    (fit,) = get_model_info(load_model(model)).calibration
    assert (found["finding"], found["positive"]) == ("abnormal", 5)
    assert found["prevalence"]["assumed"] == pytest.approx(fit.prior[0])
    assert {point["rule"]: point["threshold"] for point in found["operating_points"][:2]} == fit.thresholds["a"]

    del found["calibrated"]  # as for a model that is flawless in validation
    assert "largest Youden index" in format_calibration([found])[-1]
