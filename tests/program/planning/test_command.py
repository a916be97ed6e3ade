"""``medvid-run --model M --data FOLDER`` plans, says so, and records it."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest
import timm
import torch
from PIL import Image
from safetensors.torch import save_file

from medvid.cohort.folds import Folds
from medvid.cohort.index import index_data
from medvid.hub import weights_file
from medvid.planning.dataset_statistics import compute_dataset_statistics
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid_core import ConfigError, OutputSpec, create_model, load_model, plugins
from medvid_core.errors import CheckpointError

QUICK = ("train.max_steps=1", "clip.size=[32,32]", "evaluate.overlays=0")


@pytest.fixture
def offline(monkeypatch, tmp_path):
    def fail(weights, path):
        raise CheckpointError(f"{weights.name} cannot be downloaded: no connection.")

    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(weights_file, "download", fail)


@pytest.fixture
def served(monkeypatch, tmp_path):
    """Stand in for the downloads from timm; return the state of each encoder that has been fetched."""
    states = {}

    def fetch(found, agreed=False):
        encoder = found.description.settings["model.encoder"]
        if encoder not in states:
            states[encoder] = timm.create_model(encoder).state_dict()
            save_file(states[encoder], tmp_path / f"{encoder}.safetensors")
        return tmp_path / f"{encoder}.safetensors"

    monkeypatch.setattr(weights_file.WeightsFile, "fetch", fetch)
    return states


def printed(medvid, capsys, *words):
    medvid(*words, "--print-config")
    lines = capsys.readouterr().out.splitlines()
    return dict(line.partition("  #")[0].strip().split("=", 1) for line in lines if not line.startswith("#"))


def test_the_survey_measures_the_data(vtus):
    found = compute_dataset_statistics(resolve_config(plugins.registry(), "vivim", str(vtus()), plan=Plan()))
    assert replace(found, outputs=(), smallest_class_area=None) == replace(
        found,
        outputs=(),
        smallest_class_area=None,
        level="pixel",
        videos=4,
        patients=4,
        test_fraction=0.25,
        length=5,
        labelled_frames=5,
        fps=None,
        size=(36, 40),
        aspect=40 / 36,
        class_counts=(),
    )
    assert found.smallest_class_area == pytest.approx(16 * 18 / (36 * 40))


@pytest.mark.parametrize(
    ("words", "preset"),
    [
        ((), "auto"),
        (("train.epochs=3", "model.scan_backend=auto"), "auto"),
        (("--weights", "random"), "auto"),
        (("preset=auto", "--weights", "resnet50"), "auto"),
        (("preset=small",), "small"),
        (("model.variant=mit_b0",), "full"),
        (("--weights", "resnet18"), "full"),
        (("loss.frames=all",), "full"),
    ],
)
def test_when_auto_is_the_default(medvid, capsys, vtus, offline, words, preset):
    assert printed(medvid, capsys, "--model", "vivim", "--data", vtus(), *words)["preset"] == preset


def test_a_file_without_a_preset_keeps_its_meaning(medvid, capsys, vtus, tmp_path):
    (tmp_path / "own.yaml").write_text("train:\n  epochs: 3\n")
    words = ("--model", "vivim", "--data", vtus(), "--config", tmp_path / "own.yaml")
    assert printed(medvid, capsys, *words)["preset"] == "full"
    assert printed(medvid, capsys, *words, "preset=auto")["model.encoder"] == "convnext_tiny"


@pytest.mark.slow
def test_a_planned_run_starts_from_its_weights_and_can_be_repeated(medvid, refused, capsys, vtus, served, tmp_path):
    run, again = tmp_path / "run", tmp_path / "again"
    medvid("--model", "vivim", "--data", vtus(), *QUICK, "optimizer.lr=1e-9", "schedule.final_lr=0", "--out", run)
    shown = capsys.readouterr().err
    assert "plan     validation: none, and the last weights are kept" in shown
    record = json.loads((run / "run.json").read_text("utf-8"))
    assert record["preset"] == "auto"
    assert record["weights"]["name"] == record["plan"]["weights"] == "convnext-tiny"
    assert record["origins"]["clip.frames"] == "plan: motion"
    trained = load_model(run).state_dict()
    torch.testing.assert_close(trained["encoder.net.stem.0.weight"], served["convnext_tiny"]["stem.0.weight"])
    medvid("--config", run / "config.yaml", "--out", again)
    torch.testing.assert_close(load_model(again).state_dict(), trained, rtol=0, atol=0)
    assert json.loads((again / "run.json").read_text("utf-8"))["plan"]["weights"] == "convnext-tiny"
    assert "give its --weights again" not in capsys.readouterr().err
    (again / "run.json").write_text(json.dumps(record | {"plan": record["plan"] | {"weights": ""}}), "utf-8")
    medvid("--config", again / "config.yaml", "--out", tmp_path / "third")
    assert "begins from random ones. To repeat that run, give its --weights again" in capsys.readouterr().err
    (tmp_path / "copy.yaml").write_text((run / "config.yaml").read_text("utf-8"))
    assert "Name the weights to start from" in refused("--config", tmp_path / "copy.yaml")
    medvid("evaluate", run, "--out", tmp_path / "scores")
    assert (tmp_path / "scores" / "cases.csv").is_file()


@pytest.mark.slow
def test_offline_the_run_says_what_it_could_not_get(medvid, capsys, vtus, offline, tmp_path):
    medvid("--model", "unet", "--data", vtus(), *QUICK, "--out", tmp_path / "run")
    note = "expect a worse model. resnet18 cannot be downloaded: no connection."
    assert note in capsys.readouterr().err
    report = (tmp_path / "run" / "report.html").read_text("utf-8")
    assert note in report
    assert "none, and the last weights are kept" in report
    assert json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))["plan"]["weights"] == ""


SPOILT = {
    "unreadable": ("ab", "abcd", "No training case can be read"),
    "one class": ("aa", "abcd", "Only one label occurs"),
    "one patient": ("ab", "aaaa", "none can be held out"),
    "fan": ("ab", "abcd", "is 8x4 pixels while the frames are 32x32"),
}
"""For each way in which data are unusable: the labels and the patients of four videos, and the message."""


@pytest.mark.parametrize("start", [(), ("--weights", "resnet18"), ("preset=auto", "--weights", "resnet18")])
@pytest.mark.parametrize("fault", SPOILT)
def test_unusable_data_are_refused_before_any_timing_or_download(refused, offline, monkeypatch, tmp_path, fault, start):
    labels, patients, message = SPOILT[fault]
    rows = ["video,label,patient"]
    for number, (label, patient) in enumerate(zip(2 * labels, patients, strict=True)):
        (folder := tmp_path / "data" / f"video{number}").mkdir(parents=True)
        for frame in range(3):
            Image.effect_noise((32, 32), 60).save(folder / f"{frame}.png")
            if fault == "unreadable":
                (folder / f"{frame}.png").write_bytes(b"no picture")
        Image.new("L", (8, 4) if fault == "fan" else (32, 32), 255).save(f"{folder}_fan.png")
        rows.append(f"{folder.name},{label},{patient}")
    (table := tmp_path / "data" / "cases.csv").write_text("\n".join(rows), "utf-8")
    words = ("clip.fan_crop=mask", "dataset.labels=[a,b]", *start)
    timer = Mock()
    fetch = Mock()
    monkeypatch.setattr("medvid.training.benchmark.benchmark_run", timer)
    monkeypatch.setattr(weights_file.WeightsFile, "fetch", fetch)
    assert message in refused("--model", "cnn-mamba", "--data", table, *words)
    assert not timer.called
    assert not fetch.called


def test_a_model_cannot_be_created_from_a_plan_that_nobody_made():
    with pytest.raises(ConfigError, match="has no preset 'auto'"):
        create_model("unet", outputs=(OutputSpec(name="mask", task="segmentation", classes=("a",)),), preset="auto")


def test_a_model_that_needs_weights_and_has_no_candidates_refuses_auto(refused):
    assert "has no preset 'auto'" in refused("--model", "sam3-video", "preset=auto", "--print-config")


@pytest.mark.slow
def test_a_cross_validation_keeps_its_plan_on_another_machine(medvid, vtus, served, monkeypatch, tmp_path):
    words = ("cv", "--model", "unet", "--data", vtus(), *QUICK, "--folds", "2", "--out", tmp_path / "cv")
    medvid(*words, "--max-folds", "1", "--resamples", "100")
    monkeypatch.setattr("medvid.planning.machine.CORE_SCALING_EXPONENT", 0.0)
    monkeypatch.setattr("medvid.planning.machine.DEFAULT_MINUTES", {"cpu": 1.0, "mps": 1.0, "cuda": 1.0})
    medvid(*words, "--resamples", "100")
    first, second = (
        json.loads((tmp_path / "cv" / fold / "run.json").read_text("utf-8")) for fold in ("fold0", "fold1")
    )
    assert first["plan"] == second["plan"]
    assert second["weights"]["name"] == "resnet18"


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_comparison_plans_each_model_on_the_same_split(medvid, vtus, served, tmp_path):
    words = ("compare", "--models", "vivim,unet", "--data", vtus(), *QUICK, "--no-cost", "--out", tmp_path / "both")
    medvid(*words)
    medvid(*words)  # accepts its own runs
    runs = [tmp_path / "both" / model / "seed0" for model in ("vivim", "unet")]
    weights = {json.loads((run / "run.json").read_text("utf-8"))["weights"]["name"] for run in runs}
    assert weights == {"convnext-tiny", "resnet18"}
    assert len({(run / "splits.json").read_text("utf-8") for run in runs}) == 1


@pytest.mark.slow
def test_a_cross_validation_begun_without_a_plan_continues_without(medvid, capsys, vtus, offline, tmp_path):
    words = ("cv", "--model", "unet", "--data", vtus(), *QUICK, "--folds", "2", "--out", tmp_path / "cv")
    medvid(*words, "preset=full", "--max-folds", "1")
    medvid(*words)
    assert json.loads((tmp_path / "cv" / "fold1" / "run.json").read_text("utf-8"))["preset"] == "full"


@pytest.fixture
def planned_cv(refused, offline, monkeypatch, tmp_path):
    """Runs a planned cross-validation of four patients, and returns its error: "timed" if it has come so far."""
    monkeypatch.setattr("medvid.planning.planner.assess", Mock(side_effect=ConfigError("timed")))
    words = ("--model", "unet", "--data", "echo-phantom", "dataset.cases=4", "dataset.frames=4", "preset=auto")
    return lambda *more: refused("cv", *words, "--out", tmp_path / "cv", *more)


def test_too_few_patients_for_the_folds_are_refused_before_any_timing(planned_cv):
    assert "4 patients cannot be divided into 5 folds. Choose fewer with --folds." in planned_cv()
    assert "timed" in planned_cv("--folds", 4)


@pytest.mark.parametrize("is_named", [True, False])
def test_a_planned_cross_validation_takes_the_folds_of_a_file(planned_cv, tmp_path, is_named):
    composed = resolve_config(plugins.registry(), "unet", "echo-phantom", ["dataset.cases=4", "dataset.frames=4"])
    ids = tuple(case.case_id for case in index_data(composed).cases)
    file = tmp_path / ("mine" if is_named else "cv") / "folds.json"
    file.parent.mkdir()
    file.write_text(json.dumps(Folds(test=(ids[:2], ids[2:]), val=((), ())).to_dict()), "utf-8")
    assert "timed" in planned_cv(*[f"split.file={file}"] * is_named)


def test_an_unplanned_comparison_checks_the_data_before_any_download(refused, offline, monkeypatch, tmp_path):
    fetch = Mock()
    monkeypatch.setattr(weights_file.WeightsFile, "fetch", fetch)
    words = ("--data", "motion-phantom", "dataset.patients=1", "--weights", "resnet18", "preset=small")
    assert "none can be held out" in refused("compare", "--models", "cnn-mamba", *words, "--out", tmp_path / "out")
    assert not fetch.called
