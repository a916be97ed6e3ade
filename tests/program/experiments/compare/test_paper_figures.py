"""The figures of a comparison show what its tables say, and say why if they cannot."""

import re

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure
from matplotlib.text import Text
from PIL import Image

import medvid
from medvid.experiments.compare.compare import compare
from medvid.experiments.compare.difference_figure import subtract_by_patient
from medvid.experiments.compare.examples import choose_examples
from medvid.experiments.compare.figures import write_figures
from medvid.experiments.compare.grouping import read_groups
from medvid.experiments.compare.page import write_comparison
from medvid.formatting import number
from medvid.prediction.predictor import Predictor
from medvid_core.specs import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

from .test_compare import cases, finish

CPU = torch.device("cpu")


@pytest.fixture
def texts(monkeypatch):
    """The texts of each figure that is written as PDF, in one line."""
    found = []
    save = Figure.savefig

    def record(figure, file, **options):
        save(figure, file, **options)
        if options["format"] == "pdf":
            found.append(" ".join(" ".join(text.get_text() for text in figure.findobj(Text)).split()))

    monkeypatch.setattr(Figure, "savefig", record)
    return found


@pytest.mark.parametrize(
    ("gains", "expected"),
    [
        ((0.3, -0.2, 0.1), {"c": "Median case", "a": "Largest gain", "b": "Largest loss"}),
        ((0.3, 0.2, 0.1), {"b": "Median case", "a": "Largest gain", "c": "Smallest gain (no case loses)"}),
        ((-3, -2, -1), {"b": "Median case", "c": "Smallest loss (no case gains)", "a": "Largest loss"}),
        ((0, 0, 0), {"b": "Median case", "c": "A tie (no case gains)", "a": "A tie (no case loses)"}),
        ((1, -1), {"b": "Median case, and largest loss", "a": "Largest gain"}),
    ],
)
def test_examples_are_called_what_they_are(gains, expected):
    assert choose_examples(dict(zip("abc", gains, strict=False))) == expected


def compare_classifiers(folder, metrics):
    ours = [finish(folder / f"ours{seed}", cases(0.9, seed=seed), metrics=metrics, seed=seed) for seed in (1, 2)]
    return compare(read_groups({"$a_$": [finish(folder / "base", cases(0.55), metrics=metrics)], "Ours": ours}), 50)


def test_patients_average_to_the_difference_of_the_table(tmp_path):
    found = compare_classifiers(tmp_path, ("accuracy",))
    dots = subtract_by_patient(found, found.rows[1], "accuracy")
    assert len(dots) == 25
    assert np.mean(dots) == pytest.approx(found.rows[1].differences["accuracy"].difference)


def test_no_patient_gains_by_the_scale_of_anomaly_scores(tmp_path):
    def score(name, scale):
        scored = [
            ScoredCase(
                case_id=f"p{n}",
                group_id=f"p{n}",
                predicted={"stall": np.full(4, scale * (1.0 + n))},
                true={"stall": np.array(float(n % 2))},
            )
            for n in range(6)
        ]
        stall = OutputSpec(name="stall", task="anomaly", classes=("stall",))
        return [finish(tmp_path / name, scored, outputs=(stall,), metrics=("video-auroc",))]

    found = compare(read_groups({"Base": score("base", 1), "Ours": score("ours", 10)}), 50)
    assert found.rows[1].differences["video-auroc"].difference == 0
    assert subtract_by_patient(found, found.rows[1], "") == []


def test_a_figure_that_fails_is_left_out_with_the_reason(tmp_path, monkeypatch):
    def fail(*arguments, **options):
        raise ValueError("Axis limits cannot be NaN")

    found = compare_classifiers(tmp_path, ("accuracy",))
    monkeypatch.setattr(Figure, "suptitle", fail)
    figures = write_figures(found, tmp_path, CPU, lambda line: None)
    assert [each.problem for each in figures] == ["Axis limits cannot be NaN"] * 2


@pytest.mark.slow
def test_classes_get_curves_and_matrices_and_no_patient_gets_an_auroc(tmp_path, texts):
    found = compare_classifiers(tmp_path, ("auroc",))
    figures = write_figures(found, tmp_path, CPU, pytest.fail)
    assert [each.pdf.name for each in figures] == ["comparison-differences.pdf", "comparison-predictions-view.pdf"]
    differences, predictions = texts
    gap = found.rows[1].differences["auroc"]
    assert f"{number(gap.difference)} ({number(gap.low)} to {number(gap.high)})" in differences
    assert "from $a_$ on views, 50 cases of 25 patients" in differences
    assert "gain, judged by the probability given to the true class" in differences
    assert "AUROC has no value for one patient" in differences
    assert "$a_$ Confusion" in predictions
    assert "Ours Confusion" in predictions
    assert predictions.count("plax (AUROC") >= 2
    for figure in figures:
        assert b"/FontFile2" in figure.pdf.read_bytes()  # an embedded TrueType font
        with Image.open(figure.pdf.with_suffix(".png")) as picture:
            assert picture.width > 1500


@pytest.mark.slow
def test_masks_come_from_the_fold_that_tested_them(tmp_path, texts, monkeypatch):
    settings = {"preset": "tiny", "dataset.cases": 6, "dataset.frames": 3, "dataset.size": [32, 32]}
    settings |= {"train.max_steps": 1, "evaluate.overlays": 1, "metrics": ["mae", "dice"]}
    runs = {
        name: [medvid.cross_validate("unet", None, settings | {"seed": seed}, folds=2, out=tmp_path / name).path]
        for seed, name in enumerate(("Base", "Ours"))
    }
    found = compare(read_groups(runs), 50)
    loaded = []
    load = Predictor.load
    monkeypatch.setattr(Predictor, "load", lambda run, **options: loaded.append(run) or load(run, **options))
    out = tmp_path / "out"
    write_comparison(found, out, write_figures(found, out, CPU, pytest.fail))
    assert (out / "comparison.html").read_text("utf-8").count('src="data:image/png') == 2

    base, ours = (entry.runs[0] for entry in found.rows)
    rise = {case_id: ours.number(case_id, "mae") - base.number(case_id, "mae") for case_id in base.rows}
    ranked = sorted(rise, key=rise.get, reverse=True)  # lower is better
    median, best, worst = (ranked[place] for place in (2, -1, 0))
    assert texts[1].index(f"in {median},") < texts[1].index(f"in {best},") < texts[1].index(f"in {worst},")
    assert number(ours.number(best, "mae")) in texts[1]
    assert set(loaded) == {entry.find_run(name) for entry in found.rows for name in (median, best, worst)}

    said = []
    found.rows[0].find_run(median).joinpath("model.safetensors").write_bytes(b"damaged")
    write_comparison(found, out, write_figures(found, out, CPU, said.append))
    assert re.match(r"note +The figure comparison-cases\.pdf .* cannot be predicted again by Base", said[0])
    assert "cannot be predicted again by Base" in (out / "comparison.html").read_text("utf-8")
    assert not list(out.glob("comparison-cases.*"))

    base.settings["evaluate.overlays"] = 0
    assert "evaluate.overlays=0" in write_figures(found, out, CPU, said.append)[1].problem
