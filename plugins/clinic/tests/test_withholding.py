"""What is known to be wrong reaches neither Python, nor a table, a page or a DICOM report."""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from medvid.apply import predict
from medvid.prediction.agreement import find_biases
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.predictor import Predictor
from medvid.prediction.segments import FrameClock
from medvid.prediction.withholding import Withheld
from medvid.testing.parity import load_module
from medvid_core import create_model
from medvid_core.io.tables import read_rows
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_standard.tools.explain.explain import explain

made = load_module(Path(__file__).with_name("test_results.py"))
EF = "ejection_fraction_percent"
SIZES = OutputSpec(name="size", task="regression", classes=("a", "b"), center=(5.0, 7.0), scale=(1.0, 1.0))


def describe(model, **fields):
    model.medvid = replace(model.medvid, **fields)
    return model


def list_reported(out):
    """Return the codes of all numbers in the DICOM report, and all its comments."""
    groups = made.groups(out).values()
    return {code for group in groups for code in made.numbers(group)}, " ".join(map(made.comments, groups))


def test_only_the_constant_among_several_numbers_is_withheld(tmp_path):
    model = describe(made.Known(SIZES, size=[5.0, 8.0]), shrinkage={"size": {"shares": [0, 0.5]}})
    made.cine(tmp_path / "a.dcm")
    found = Predictor.load(model)(tmp_path / "a.dcm")
    assert found.numbers == pytest.approx({"size/a": math.nan, "size/b": 8}, nan_ok=True)
    assert "training mean" in found.withheld["size/a"]
    (folder,) = predict(model, tmp_path / "a.dcm", tmp_path / "out", format="dicom")
    (row,) = read_rows(folder / "prediction.csv")
    assert row["predicted/size/a"] in ("", "nan")
    assert row["withheld/size/a"] == found.withheld["size/a"]
    codes, comments = list_reported(tmp_path / "out")
    assert codes == {"size/b"}
    assert "size/a is withheld" in comments
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert "withheld, because the network" in page
    assert ">nan<" not in page


def test_another_mode_gets_no_number_unless_the_manifest_expects_it(tmp_path):
    model = made.Known(made.EF, ef=[55.0])
    made.cine(tmp_path / "a.dcm", ImageType=["ORIGINAL", "PRIMARY", "", "0002"])
    found = Predictor.load(model)(tmp_path / "a.dcm")
    assert math.isnan(found.numbers["ef"])
    assert found.row["withheld/ef"] == "the file shows M-mode"
    (tmp_path / "manifest.csv").write_text("file,view\na.dcm,M-mode\n")
    assert Predictor.load(model)(tmp_path / "manifest.csv").numbers == pytest.approx({"ef": 55})


@pytest.mark.parametrize("keyword", ["CineRate", "RecommendedDisplayFrameRate"])
def test_a_playback_rate_gives_no_seconds(tmp_path, keyword):
    made.cine(tmp_path / "a.dcm", FrameTime=None, **{keyword: 10})
    predictor = Predictor.load(made.Known(made.MASKS))
    found = predictor(tmp_path / "a.dcm")
    assert ("time_s" in found.frame_rows[1]) == (keyword == "CineRate")
    assert (FrameClock.from_case(found.case).seconds is not None) == (keyword == "CineRate")
    assert predictor(tmp_path / "a.dcm", fps=50).frame_rows[1]["time_s"] == 0.02


@pytest.mark.slow
def test_explain_gives_no_number_that_predict_withholds(tmp_path, capsys):
    model = create_model("cnn", outputs=(SIZES,), preset="tiny").eval()
    made.cine(tmp_path / "a.dcm", ImageType=["ORIGINAL", "PRIMARY", "", "0002"])
    (folder,) = explain(model, tmp_path / "a.dcm", tmp_path / "out", wanted="b")
    record = json.loads((folder / "explanation.json").read_bytes())
    assert (record["number"], record["withheld"]) == (None, "the file shows M-mode")
    assert "b is withheld, because" in capsys.readouterr().err


def test_folds_give_a_constant_only_if_all_do():
    folds = [describe(made.Known(SIZES), shrinkage={"size": {"shares": shares}}) for shares in ([0, 0], [0, 1])]
    assert list(Withheld.for_model(Ensemble(folds))) == ["size/a"]


def test_folds_are_corrected_for_their_mean_class_weights():
    output = OutputSpec(name="x", task="classification", classes=("a", "b"))
    folds = [describe(made.Known(output), class_weights=weights) for weights in ({}, {"x": (1.0, 9.0)})]
    assert Ensemble(folds).medvid.class_weights["x"] == pytest.approx((1, 3))


def test_a_study_hides_the_constant_of_its_videos_too(tmp_path):
    model = describe(made.Known(made.EF, ef=[55.0]), shrinkage={"ef": {"shares": [0]}})
    for number in (1, 2):
        made.cine(tmp_path / f"data/{number}.dcm", made.heart(width=20 + number))
    (tmp_path / "data/manifest.csv").write_text("file,study_id,group_id\n1.dcm,s,p\n2.dcm,s,p\n")
    (folder,) = predict(model, tmp_path / "data", tmp_path / "out", video=False, settings=["study.pool=mean"])
    rows = [row for name in ("prediction", "studies", "clips") for row in read_rows(folder / f"{name}.csv")]
    assert len(rows) == 4
    assert all(row["predicted/ef"] in ("", "nan") and "training mean" in row["withheld/ef"] for row in rows)


@pytest.mark.parametrize(
    ("task", "constant", "reported"),
    [("classification", "x", set()), ("multilabel", "x/a", {"Probability of b (x)"})],
)
def test_probabilities_that_ignore_the_video_give_no_class(tmp_path, task, constant, reported):
    output = OutputSpec(name="x", task=task, classes=("a", "b"))
    model = describe(made.Known(output, x=[1.0, 0.0]), constants=(constant,))
    made.cine(tmp_path / "a.dcm")
    found = Predictor.load(model)(tmp_path / "a.dcm")
    assert found.labels == {}
    assert math.isnan(found.probabilities["x"]["a"])
    predict(model, tmp_path / "a.dcm", tmp_path / "out", format="dicom")
    codes, comments = list_reported(tmp_path / "out")
    assert codes == reported
    assert f"{constant} is withheld" in comments


@pytest.mark.parametrize(("value", "withheld"), [(48.0, ["ef"]), (48.1, [])])
def test_a_forecast_must_say_more_than_the_last_value(value, withheld):
    last = {"ef": np.array([48.0])}
    scored = ScoredCase(case_id="a", group_id="a", predicted={"ef": np.array([value])}, true={}, last=last)
    assert list(Withheld.for_video(scored, [made.EF], "")) == withheld


@pytest.mark.parametrize(
    ("check", "is_withheld"),
    [({"bias": -9, "margin": 3}, True), ({"bias": -9, "margin": 4.5}, False), ({"bias": 4.9, "margin": 0}, False)],
)
def test_a_bias_is_proven_by_its_interval(check, is_withheld):
    assert (EF in Withheld(find_biases({EF: {"patients": 20, **check}}))) == is_withheld


@pytest.mark.parametrize(
    ("biased", "single", "biplane"),
    [
        (EF, set(), set()),
        (f"biplane/{EF}", {EF, "edv_ml", "esv_ml"}, set()),
        ("edv_ml", {EF, "esv_ml"}, {EF, "esv_ml"}),
    ],
)
def test_a_biased_measurement_is_in_no_output(tmp_path, biased, single, biplane):
    model = describe(made.Known(made.MASKS), agreement={biased: {"patients": 30, "bias": -12, "margin": 2}})
    for view in ("A4C", "A2C"):
        made.cine(tmp_path / f"data/{view}.dcm", ViewName=view)
    out = tmp_path / "out"
    folder, _ = predict(model, tmp_path / "data", out, format="dicom", video=False)

    def list_given(table):
        return {name for row in read_rows(table) for name in (EF, "edv_ml", "esv_ml") if row.get(name)}

    assert list_given(out / "predictions.csv") == list_given(folder / "beats.csv") == single
    assert list_given(out / "biplane.csv") == biplane
    counts = sorted(len(made.numbers(group)) for group in made.groups(out).values())
    assert sum(counts) == 2 * len(single) + len(biplane)
    for text in (list_reported(out)[1], (out / "predictions.html").read_text("utf-8")):
        assert "too low on average" in text
    found = Predictor.load(model)(tmp_path / "data/A4C.dcm")
    for value in found.values:
        if value.column in {EF, "edv_ml", "esv_ml"} - single:
            assert math.isnan(value.value)
            assert value.withheld in " ".join(found.findings)
    raw = Predictor.load(model).unchecked()(tmp_path / "data/A4C.dcm").measurements
    assert (f"{raw['edv_ml']:.0f} ml" in " ".join(found.findings)) == ("edv_ml" in single)
