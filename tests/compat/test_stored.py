"""What a release stored opens today, and gives the answers that it gave then."""

import csv
import json
import math
import re
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load_file

from medvid.evaluation.analysis.finished import read_settings
from medvid.prediction.loading import load
from medvid.settings.composition import resolve_config
from medvid.testing.parity import load_module
from medvid_core import plugins
from medvid_core.config.values import flatten

OF_THE_MACHINE = ("seconds", "memory", "version", "work_ms", "latency_ms")
TRAINED = (
    "interrupted",
    "cv",
    "comparison",
    "plugin",
    "phases-cv",
    "findings-interrupted",
)
"""Answers that come from further training, which magnifies rounding."""
ESTIMATED = ("estimated_dice", "doubtful", "lesion_confidence")
"""Columns that must be there, but whose values a later release may correct. They also order ``predictions.csv``."""
CAUSE_OF_DOUBT = re.compile(r"(?<=masks cannot be trusted), because [^.]+")
"""A caution about masks must stay, but a later release may correct the cause that it names."""
REWORDED = {
    "training pictures": "training images",
    "the answer may be wrong": "the prediction may be wrong",
    "The pictures may be separate stills": "The images may be separate stills",
    "cut to its ultrasound sector": "cropped to the imaging area",
    "made grey": "converted to greyscale",
}
"""Phrases in the cautions and the column ``adapted`` of earlier releases, with today's wording."""


def slow(name):
    return pytest.param(name, marks=pytest.mark.slow)


def update_wording(text):
    for earlier, current in REWORDED.items():
        text = text.replace(earlier, current)
    return text


def agree(then, now, column, table):
    """Compare a cell of two rows. Other processors round differently, which may flip a few pixels of a mask."""
    measure, _, end = column.rpartition(":")
    if end in ("low", "high") and then[f"{measure}:low"][:9] == then[f"{measure}:high"][:9] != "":
        return True  # an interval without width was a wrong result
    if table.name in ("pixels.csv", "confusion.csv") and column != "frames":
        tolerance = {"abs_tol": 5 + 0.005 * sum(int(cell) for cell in then.values() if cell.isdecimal())}
    elif column == "mae" or column.startswith("p/"):
        tolerance = {"abs_tol": 2e-3 if table.parts[1] in TRAINED else 2e-4}
    elif column == "step_time_asymmetry_percent":
        tolerance = {"abs_tol": 2.5}  # heel strikes lie on a grid of 0.01 s
    elif table.name == "times.csv" and column.endswith("_frame"):
        tolerance = {"abs_tol": 1}
    elif column == "cautions":
        return CAUSE_OF_DOUBT.sub("", update_wording(then[column])) == CAUSE_OF_DOUBT.sub("", now[column])
    elif column == "adapted":
        return update_wording(then[column]) == now[column]
    elif table.name == "frames.csv" and column == "doubt":
        return bool(then[column]) == bool(now[column])
    elif column == "findings" and "steps" in then:
        return bool(now[column]) or not then[column]  # the reasons for withheld values are prose
    else:
        tolerance = {"rel_tol": 0.02, "abs_tol": 0.02}
    try:
        return then[column] == now[column] or math.isclose(float(then[column]), float(now[column]), **tolerance)
    except ValueError:
        return False


def rows(path):
    return list(csv.DictReader(path.read_text("utf-8-sig").splitlines()))


def assert_same_mask(stored: Path, found: Path) -> None:
    """Compare two masks pixel by pixel. Other processors round differently, which may flip a few pixels."""
    with Image.open(stored) as then, Image.open(found) as now:
        assert now.size == then.size, found
        assert np.count_nonzero(np.asarray(now) != np.asarray(then)) <= 2 + 0.002 * then.width * then.height, found


def assert_same_fields(name: str, folder: str) -> None:
    """Check that each JSON file still has its fields. Releases before 0.7.0 did not list them."""
    check = json.loads(Path("checks.json").read_bytes())[name]
    for file, fields in check.get("fields", {}).items():
        assert set(fields) - json.loads(Path(folder, file).read_bytes()).keys() == set(), file


def assert_same_answers(name, folder):
    """New files, fields and columns are welcome; the stored ones must be there, and the columns with their values."""
    assert_same_fields(name, folder)
    answers = Path("answers", name)
    files = [path for path in answers.rglob("*") if path.is_file()]
    assert files
    for path in files:
        found = Path(folder, path.relative_to(answers))
        if path.suffix == ".safetensors":
            tensors = load_file(found)
            close = [np.isclose(tensors[key], tensor, atol=3e-4).ravel() for key, tensor in load_file(path).items()]
            assert np.concatenate(close).mean() > 0.95, found  # where a gradient is only rounding, Adam magnifies it
            continue
        if path.suffix == ".png":
            assert_same_mask(path, found)
            continue
        order = (lambda row: row["folder"]) if path.name == "predictions.csv" else (lambda row: 0)
        for then, now in zip(sorted(rows(path), key=order), sorted(rows(found), key=order), strict=True):
            assert then.keys() <= now.keys(), found
            if "peak" in now.keys() - then.keys():  # release 0.7.0 gave a lesion's peak as its confidence
                now["confidence"] = now["peak"]
            # Release 0.8.0 did not correct probabilities for class weights.
            if name == "findings-interrupted" and not any(key.startswith("weighted/") for key in then):
                now |= {key.replace("weighted/", "p/"): now[key] for key in now if key.startswith("weighted/")}
            steady = [column for column in then if not any(word in column for word in (*OF_THE_MACHINE, *ESTIMATED))]
            other = [key for key in steady if not agree(then, now, key, path)]
            assert not other, (found, then, now)


@pytest.mark.parametrize(
    "name",
    [
        "unet",
        "vivim",
        "medivista-sam",
        "cnn-mamba",
        slow("two-stream"),
        "prediction",
        "unlike-unet",
        "unlike-vivim",
        "unlike-planned",
        "interrupted",
        "shards",
        slow("comparison"),
        "planned",
        "predictions",
        "annotated",
        "annotate",
        "stage",
        "stage-prediction",
        "phases",
        "phases-prediction",
        slow("phases-cv"),
        "lesions",
        "lesions-prediction",
        "lesions-stream",
        "lesions-report",
        "findings-prediction",
        "findings-interrupted",
    ],
)
def test_the_answers_are_the_same(name, checks, medvid):
    if name not in checks:
        pytest.skip("this release stored no such thing")
    medvid(*checks[name]["words"])
    if name.startswith("unlike") and json.loads(Path("planned/run.json").read_bytes())["model"]["version"] == "0.4.0":
        # Release 0.4.0 also changed this video's brightness, although only its content differs.
        assert rows(Path(checks[name]["writes"], "predictions.csv"))[0]["adapted"] == "converted to greyscale"
        return
    assert_same_answers(name, checks[name]["writes"])


@pytest.mark.parametrize(
    "name", ["planned-again", "planned-interrupted", slow("planned-cv"), slow("method-interrupted")]
)
def test_an_augmented_run_continues_with_other_random_numbers(name, checks, medvid):
    """It ends with the same files, the same test cases, and nearly the same weights after its few steps."""
    if name not in checks:
        pytest.skip("this release stored no such thing")
    medvid(*checks[name]["words"])
    answers = Path("answers", name)
    folder = Path(checks[name]["writes"])
    assert_same_fields(name, folder)
    for path in answers.rglob("*.csv"):
        for then, now in zip(rows(path), rows(folder / path.relative_to(answers)), strict=True):
            assert then.keys() <= now.keys(), path
            assert then.get("case_id") == now.get("case_id"), path
    for path in answers.rglob("*.safetensors"):
        tensors = load_file(folder / path.relative_to(answers))
        close = [np.isclose(tensors[key], tensor, atol=0.02).ravel() for key, tensor in load_file(path).items()]
        assert np.concatenate(close).mean() > 0.95, path


@pytest.mark.parametrize("name", ["gait-measurements", "gait-prediction"])
def test_the_same_joints_give_the_same_measurements_and_classes(name, checks, medvid, monkeypatch):
    if name not in checks:
        pytest.skip("this release stored no such thing")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    with load_module(Path(__file__).with_name("stand_ins.py")).replace_pose_network():
        medvid(*checks[name]["words"])
    assert_same_answers(name, checks[name]["writes"])


@pytest.mark.slow
def test_a_cross_validation_continues_and_its_folds_predict_together(checks, medvid):
    finished = Path("cv/fold0/run.json").read_bytes()
    medvid(*checks["cv"]["words"])
    assert_same_answers("cv", "cv")
    assert Path("cv/fold0/run.json").read_bytes() == finished
    assert len(load(Path("cv")).model) == 3
    medvid("compare", "cv", "--no-cost", "--resamples", "100", "--out", "compared")
    compared = json.loads(Path("compared/comparison.json").read_text("utf-8"))
    headline = compared["main"][0]
    pooled = json.loads(Path("cv/cv.json").read_text("utf-8"))["pooled"]
    assert compared["entries"][0]["values"][headline]["value"] == pytest.approx(pooled[headline]["value"])


def test_a_pushed_model_is_pulled(checks, medvid):
    Path("pushed").rename("source")
    medvid("pull", "source", "--out", "pushed")
    medvid(*checks["pushed"]["words"])
    assert_same_answers("pushed", checks["pushed"]["writes"])


def test_an_export_runs_with_todays_script(stored):
    from medvid_deploy.export.predict import Model

    for folder in (stored / "onnx", *stored.glob("*-onnx")):
        model = Model(folder / "model.onnx")
        assert model.check(folder / "golden.npz") <= model.about["tolerance"]


@pytest.fixture
def plugin(stored, monkeypatch):
    """The stored plugin, installed."""

    def forget():
        plugins.registry.cache_clear()
        for name in [name for name in sys.modules if name.partition(".")[0] == "medvid_pulse"]:
            del sys.modules[name]

    monkeypatch.syspath_prepend(stored / "site")
    forget()
    yield
    forget()


@pytest.mark.slow
@pytest.mark.usefixtures("plugin")
def test_a_plugin_trains_with_its_data_loss_and_metric(checks, medvid):
    medvid(*checks["plugin"]["words"])
    assert json.loads(Path("found/plugin/run.json").read_text("utf-8"))["plugins"]["medvid-pulse"] == "1.0"
    assert_same_answers("plugin", checks["plugin"]["writes"])


def test_settings_that_are_newer_than_a_run_have_their_plain_defaults(stored):
    """No recipe, preset or data set may switch on what the run did not know."""
    run = stored / "interrupted"
    composed = resolve_config(plugins.registry(), config_file=run / "config.yaml")
    place = {"dataset.root": None}  # Windows adds a drive to the stored path
    assert flatten(composed.config.to_dict()) | place == read_settings(run) | place


def test_a_configuration_from_before_lesions_knows_none(checks):
    """Since 0.7.0, the stored value is null, which lets the masks decide."""
    assert read_settings(Path("cv/fold0"))["train.lesions"] == (None if "lesions" in checks else [])
