"""The exact linear probe and the calibration at the end of training: their arithmetic, and whole runs."""

import csv
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scipy import special
from sklearn.linear_model import Ridge

from medvid.cli.main import main
from medvid.fitting.layers.linear_probe import LinearProbe
from medvid.fitting.ridge import STRENGTHS, compute_ridge_path, fit_ridge, fit_smallest_feature_set
from medvid.fitting.scales import FitTargets, fit_scales
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.predictor import Predictor
from medvid_core import OutputSpec, load_model
from medvid_core.training import loop

LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))


def test_left_out_predictions_are_those_of_refitting_without_the_patient():
    rng = np.random.default_rng(0)
    x, y, weights = rng.normal(size=(12, 20)), rng.normal(size=(12, 2)), rng.uniform(0.5, 2, 12)
    patients = np.array(list("aaabbcddddee"))
    for strength, (coefficients, intercept, left_out) in zip(
        STRENGTHS, compute_ridge_path(x, y, weights, patients), strict=True
    ):
        whole = Ridge(20 * strength).fit(x, y, weights)
        np.testing.assert_allclose(x @ coefficients + intercept, whole.predict(x), atol=1e-8)
        for own in (patients == patient for patient in "acd"):
            without = Ridge(20 * strength).fit(x[~own], y[~own], weights[~own])
            np.testing.assert_allclose(left_out[own], without.predict(x[own]), atol=1e-6)


@pytest.mark.parametrize("count", [4, 48])
def test_flawless_patients_justify_as_much_certainty_as_their_number(count):
    true = np.arange(count) % 2
    scores = np.eye(2)[true][..., None]
    factor = fit_scales(scores, FitTargets.from_output(LABEL, true, np.arange(count).astype(str))).factors[0]
    assert special.expit(factor) == pytest.approx((count + 1) / (count + 2), abs=1e-4)


def test_features_that_only_tell_patients_apart_give_no_confidence():
    """Videos of one patient are alike and share a random label: left out one by one, they would seem easy."""
    rng = np.random.default_rng(0)
    patient = np.repeat(np.arange(30), 4)
    x = rng.normal(size=(30, 200))[patient] + 0.1 * rng.normal(size=(120, 200))
    fit = fit_ridge(x, FitTargets.from_output(LABEL, patient % 2, patient.astype(str), balanced=True))
    new = special.softmax(rng.normal(size=(100, 200)) @ fit.weight.T + fit.bias, 1)
    assert np.abs(new - 0.5).mean() < 0.1


@pytest.mark.parametrize(("signal", "is_constant"), [(0, True), (5, False)])
def test_a_fit_knows_when_only_its_bias_answers(signal, is_constant):
    labels = np.arange(20) % 2
    x = (np.arange(20) // 2 + signal * 10 * labels)[:, None].astype(float)
    fit = fit_ridge(x, FitTargets.from_output(LABEL, labels, np.arange(20).astype(str), balanced=True))
    assert fit.are_constant == (is_constant,)
    assert (np.ptp(x @ fit.weight.T, axis=0).max() < 0.01) == is_constant


@pytest.mark.parametrize("task", ["classification", "ordinal", "multilabel", "regression"])
@pytest.mark.parametrize("column", [0, 9])
def test_every_task_is_learnt_and_further_features_only_if_they_help(task, column):
    rng = np.random.default_rng(1)
    x, new = rng.normal(size=(2, 90, 12))
    output = OutputSpec(
        name="y", task=task, classes=("a",) if task in ("multilabel", "regression") else ("a", "b", "c")
    )
    cuts = {"classification": [0], "ordinal": [-0.5, 0.5], "multilabel": [0.5]}.get(task)

    def truth(x):
        true = x[:, column] if cuts is None else np.digitize(x[:, column], cuts).astype(float)
        return FitTargets.from_output(
            output, true[:, None] if len(output.classes) == 1 else true, np.arange(90).astype(str), True
        )

    fit = fit_smallest_feature_set(x, 4, truth(x), graded=task == "ordinal")
    assert fit.weight[:, 4:].any() == (column == 9)
    scores, wanted = new @ fit.weight.T + fit.bias, truth(new).values
    if cuts is None:
        np.testing.assert_allclose(scores, wanted, atol=0.01)
    else:
        right = scores.argmax(1) == wanted.argmax(1) if task == "classification" else (scores > 0) == wanted
        assert right.mean() > 0.85


def test_summaries_ignore_padding_and_continue_in_a_stream():
    probe, x = LinearProbe(3, [LABEL]), torch.randn(1, 7, 3, generator=torch.Generator().manual_seed(0))
    real, time = torch.arange(7)[None] < 5, torch.arange(5.0)[:, None]
    trend = ((time - 2) / time.std(correction=0) * x[0, :5]).mean(0)
    wanted = torch.cat([x[0, :5].mean(0), x[0, :5].std(0, correction=0), trend])[None]
    torch.testing.assert_close(probe.summary(probe.sums(x, real)), wanted, atol=1e-3, rtol=0)
    torch.testing.assert_close(
        probe.sums(x[:, 2:], real[:, 2:], probe.sums(x[:, :2], real[:, :2])), probe.sums(x, real)
    )


@pytest.fixture(scope="module")
def fading(tmp_path_factory):
    """Videos that grow brighter or darker: both classes hold the same frames, so only their order tells."""
    root, rng, rows = tmp_path_factory.mktemp("fading"), np.random.default_rng(0), ["file,label,group_id"]
    for number in range(24):
        (root / f"v{number}").mkdir()
        levels = np.linspace(40, 200, 4)[:: 1 if number % 2 else -1]
        for frame, level in enumerate(levels):
            picture = (level + rng.integers(-20, 20, (32, 32))).astype(np.uint8)
            Image.fromarray(picture).save(root / f"v{number}" / f"{frame}.png")
        rows.append(f"v{number},{('down', 'up')[number % 2]},p{number // 2}")
    (root / "manifest.csv").write_text("\n".join(rows))
    return root


def words(data, out, *more):
    settings = [
        "preset=tiny",
        "evaluate.overlays=0",
        "clip.windows=1",
        "clip.sampling=all",
        f"cache={out.parent}/cache",
    ]
    return ["--model", "cnn-mamba", "--data", str(data), "--out", str(out), *settings, *more]


PROBED = ("model.frozen=true", "model.linear_probe=true", "model.motion=true")


def results(run):
    with open(run / "cases.csv") as file:
        sure = [float(row[f"p/label/{row['true/label']}"]) for row in csv.DictReader(file)]
    return np.array(sure), "\n".join(json.loads(Path(run, "run.json").read_text("utf-8"))["notes"])


@pytest.mark.slow
def test_the_baseline_without_time_cannot_tell_the_order_of_frames(fading, tmp_path):
    settings = ("model.frozen=true", "model.linear_probe=true", "split.val=0", "train.max_steps=0")
    main(["--model", "cnn", *words(fading, tmp_path / "run", *settings)[2:]])
    probe = load_model(tmp_path / "run").linear
    assert not probe.lines[0].weight[:, 2 * probe.width :].any()
    assert results(tmp_path / "run")[0].mean() < 0.6
    found = Predictor.load(tmp_path / "run")(fading / "v1")
    assert found.labels == {}
    assert "learnt nothing" in found.withheld["label"]


@pytest.mark.slow
def test_without_validation_the_probe_answers_alone_and_its_file_agrees(fading, tmp_path):
    main(words(fading, tmp_path / "run", *PROBED, "split.val=0", "train.max_steps=0"))
    sure, notes = results(tmp_path / "run")
    assert 0.7 < sure.min() <= sure.max() < 0.99
    assert "mean features and their changes" in notes
    model = load_model(tmp_path / "run")
    assert (model.medvid.windows, float(model.linear.lines[0].share)) == (1, 0)
    frames = np.stack([Image.open(path) for path in sorted((fading / "v1").iterdir())])
    mean, std = (torch.tensor(each)[:, None, None] for each in (model.medvid.clip.mean, model.medvid.clip.std))
    batch = {"video": (torch.tensor(frames)[None, :, None] / 255 - mean) / std, "frame_real": torch.ones(1, 4) > 0}
    state = model.initial_state(1)
    for frame in range(4):
        streamed, state = model.step({"video": batch["video"][:, frame : frame + 1]}, state)
    torch.testing.assert_close(streamed, model(batch), atol=1e-3, rtol=0)
    assert streamed["label"].softmax(1)[0, 1] > 0.7


@pytest.mark.slow
def test_a_probe_is_fitted_anew_for_other_classes(fading, tmp_path):
    """The class that both runs have changes its meaning, so the first probe would be wrong on every video."""
    fit = (*PROBED, "split.val=0", "train.max_steps=0")
    main(words(fading, tmp_path / "first", *fit))
    other = shutil.copytree(fading, tmp_path / "other")
    manifest = other / "manifest.csv"
    manifest.write_text(manifest.read_text("utf-8").replace(",down,", ",fading,").replace(",up,", ",down,"))
    main(words(other, tmp_path / "second", *fit, "--weights", str(tmp_path / "first")))
    assert results(tmp_path / "second")[0].min() > 0.7


@pytest.mark.slow
def test_a_probed_and_calibrated_run_resumes_to_the_bit(fading, tmp_path, monkeypatch):
    more, step = (*PROBED, "split.val=0.3", "train.max_steps=6", "train.calibrate=true"), loop.train_step
    main(words(fading, tmp_path / "whole", *more))
    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(loop, "train_step", lambda session, *rest: (step(session, *rest)[0], session.state.step == 2))
        main(words(fading, tmp_path / "stopped", *more))
    main(["train", "--resume", str(tmp_path / "stopped")])
    assert (tmp_path / "whole/cases.csv").read_bytes() == (tmp_path / "stopped/cases.csv").read_bytes()
    assert "on the validation patients" in results(tmp_path / "whole")[1]


@pytest.mark.slow
def test_training_calibrates_the_model_file_and_folds_may_differ(fading, tmp_path):
    from medvid_deploy.export.graph import ExportModule

    for name, val in (("with", 0.3), ("without", 0)):
        main(words(fading, tmp_path / name, f"split.val={val}", "train.max_steps=20", "train.calibrate=true"))
    assert "label is not calibrated" in results(tmp_path / "without")[1]
    main(["evaluate", str(tmp_path / "with"), "--out", str(tmp_path / "again")])
    assert (tmp_path / "with/cases.csv").read_bytes() == (tmp_path / "again/cases.csv").read_bytes()
    one, other = load_model(tmp_path / "with"), load_model(tmp_path / "without")
    slope = one.medvid.calibration[0].slope[0]
    assert slope != 1
    batch = {"video": torch.randn(1, 4, 3, 32, 32), "frame_real": torch.ones(1, 4) > 0}
    wanted = ((slope * one(batch)["label"]).softmax(1) + other(batch)["label"].softmax(1)) / 2
    torch.testing.assert_close(ExportModule(Ensemble([one, other]))(batch)[0], wanted)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_two_processes_fit_the_probe_of_one(fading, tmp_path, forked):
    more = (*PROBED, "split.val=0.3", "train.max_steps=0", "train.calibrate=true")
    main(words(fading, tmp_path / "one", *more))
    forked.run_two("-m", "medvid", *words(fading, tmp_path / "two", *more))
    np.testing.assert_allclose(results(tmp_path / "two")[0], results(tmp_path / "one")[0], atol=1e-4)
