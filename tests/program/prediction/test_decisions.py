"""The thresholds that calibrate chose are applied to every kind of finding."""

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from medvid import predict
from medvid.prediction.calibration import Decision
from medvid.prediction.ensemble import Ensemble
from medvid.runs.model_warnings import list_model_warnings
from medvid_core import create_model
from medvid_core.io.tables import read_rows
from medvid_core.models.calibration import Calibration
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def calibrated(task, classes, threshold=0.2, answers="single videos"):
    output = OutputSpec(name="o", task=task, classes=classes)
    model, labels = create_model("cnn", outputs=[output], preset="tiny"), task_of(output).labels(output)
    ones, cuts = (1.0,) * len(labels), {label: {"sensitive": threshold, "Youden": 0.99} for label in labels}
    fit = Calibration(output="o", slope=ones, intercept=ones, prior=ones, cases="", answers=answers, thresholds=cuts)
    model.medvid = replace(model.medvid, calibration=(fit,))
    return model.eval()


@pytest.mark.parametrize(
    ("task", "classes", "p", "expected"),
    [
        ("classification", ("normal", "stenosis"), [0.8, 0.2], {"stenosis": True}),
        ("classification", ("effusion", "no_effusion"), [0.1, 0.9], {"effusion": False}),
        ("classification", ("covid", "regular"), [0.3, 0.7], {"covid": True, "regular": True}),
        ("classification", ("a", "b", "c"), [0.1, 0.3, 0.6], {"a": False, "b": True, "c": True}),
        ("multilabel", ("x", "normal"), [0.3, 0.1], {"x": True, "normal": False}),
        ("ordinal", ("none", "mild", "severe"), [0.3, 0.1], {">none": True, ">mild": False}),
        ("multilabel", ("x", "y"), [np.nan, 0.3], {"y": True}),
    ],
)
def test_a_finding_is_positive_from_its_threshold_on(task, classes, p, expected):
    found = Decision.all_for(calibrated(task, classes).medvid, {"o": np.array(p)})
    assert {each.label: each.positive for each in found if each.rule == "sensitive"} == expected
    assert [each.positive for each in found if each.rule == "Youden"] == [False] * len(expected)


def test_thresholds_of_studies_come_with_a_caution_for_single_videos():
    info = calibrated("multilabel", ("x", "y"), answers="studies pooled by mean").medvid
    assert "for single videos, they may not hold" in list_model_warnings(info)[0]
    assert list_model_warnings(replace(info, pooling={"pool": "mean", "views": []})) == ()


def test_predict_writes_decisions_but_none_for_a_mean_of_models_with_their_own(tmp_path, capsys):
    Image.new("L", (32, 32), 90).save(tmp_path / "clip.gif")
    one, other = (calibrated("classification", ("normal", "ill"), threshold) for threshold in (0.01, 0.02))
    (folder,) = predict(one, tmp_path / "clip.gif", tmp_path / "one")
    (row,) = read_rows(folder / "prediction.csv")
    assert (row["decision/o/ill/sensitive"], row["decision/o/ill/Youden"]) == ("positive", "negative")
    assert float(row["threshold/o/ill/sensitive"]) == 0.01
    assert "cautions" not in row
    (folder,) = predict(Ensemble([one, other]), tmp_path / "clip.gif", tmp_path / "mean", video=False)
    assert not any("decision" in name for name in next(read_rows(folder / "prediction.csv")))
    assert "do not hold for their mean" in capsys.readouterr().err
