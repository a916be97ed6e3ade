"""Numbers are shrunk towards their baseline, and forecasts are for visits that have not happened."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.evaluation.analysis.shortcuts.annotation import find_annotation_columns
from medvid.evaluation.analysis.shortcuts.columns import read_columns
from medvid.evaluation.metric_choice import resolve_metric_names
from medvid.fitting.shrinkage import estimate_network_weight
from medvid.fitting.shrinkage_forecasts import add_interval, choose_forecaster
from medvid.statistics.forecasting import Forecaster, list_courses
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, MedvidError
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import manifest
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.tools.explain.explain import explain

QUICK = {"preset": "tiny", "train.max_steps": 1, "train.workers": 0, "evaluate.overlays": 0, "train.shrink": True}
QUICK |= {"clip.size": [32, 32], "clip.frames": 4}
EYES = ["0.png,a,2020-01-01,58,L", "1.png,a,2021-01-01,40,L", "2.png,a,2020-01-01,58,R", "3.png,a,2021-01-01,50,R"]
NUMBERS = [f"{n}.png,p{n},,{20 + n}," for n in range(20)]


def write_table(folder, rows):
    """Write a manifest, and its pictures, which get brighter from row to row."""
    folder.mkdir(exist_ok=True)
    for n in range(len(rows)):
        noise = np.random.default_rng((n, len(rows))).integers(0, 40, (32, 32), dtype=np.uint8)
        Image.fromarray(noise + 4 * n).save(folder / f"{n}.png")
    (folder / "manifest.csv").write_text("\n".join(["file,group_id,visit_time,size,eye", *rows]))
    return folder / "manifest.csv"


def list_forecasts(folder, rows, **settings):
    config = ManifestConfig(**{"progression": "size", "series_column": "eye", **settings})
    return manifest.unlabelled(write_table(folder, rows), config)


def test_the_share_follows_the_evidence():
    rng, patients = np.random.default_rng(0), np.arange(40) // 4
    needed = rng.normal(size=40)
    assert estimate_network_weight(needed, needed, patients) == 1
    assert estimate_network_weight(2 * needed, needed, patients) == 0.5
    assert (
        estimate_network_weight(-needed, needed, patients) == estimate_network_weight(0 * needed, needed, patients) == 0
    )
    assert estimate_network_weight(needed * (patients == 0), needed, patients) == 0
    assert np.mean([estimate_network_weight(rng.normal(size=40), needed, patients) > 0 for _ in range(200)]) < 0.15


def test_intervals_hold_on_other_patients():
    rng, days = np.random.default_rng(0), np.arange(4) * 200.0
    values = rng.normal(50, 8, (900, 1)) + rng.normal(-0.02, 0.005, (900, 1)) * days + rng.normal(0, 2, (900, 4))
    cases = [
        Case(
            case_id=str(n),
            group_id=str(n),
            frames=1,
            streams={},
            visit_time=str(600 * 86400),
            targets={"x": row[3]},
            history={"x": tuple(zip(days[:3] * 86400, row[:3], strict=True))},
        )
        for n, row in enumerate(values[:200])
    ]
    forecaster, left_out = choose_forecaster(cases, [], "x")
    assert forecaster.methods == ("mixed-model",)
    errors = values[:200, 3] - left_out[:, 0]
    half_width = add_interval(forecaster, cases, "x", errors, errors).half_width
    new = [forecaster.forecast(list(zip(days[:3] - 600, row[:3], strict=True))) - row[3] for row in values[200:]]
    assert 0.85 < np.mean(np.abs(new) <= half_width) < 0.95
    assert add_interval(forecaster, cases[:8], "x", errors[:8], errors[:8]).half_width is None


def test_a_line_is_extended_no_further_than_it_was_observed():
    assert Forecaster(("trend",)).forecast([(-372, 55), (-365, 52)]) == pytest.approx(49)


def test_two_eyes_are_two_series_and_one_visit_is_no_fault(tmp_path):
    table = write_table(tmp_path, [*EYES, "4.png,b,2020-01-01,30,L", ",a,2022-01-01,,"])
    found = manifest.index(table, ManifestConfig(progression="size", series_column="eye"))
    assert {case.case_id: case.group_id for case in found.cases} == {"a/L/visit-2": "a", "a/R/visit-2": "a"}
    assert not found.skipped
    assert len(list_courses(found.cases, "next_size")) == 2
    columns = read_columns(found.cases)
    assert "size" not in columns.keys() - find_annotation_columns(columns, found.cases, found.outputs)


@pytest.mark.parametrize(
    ("rows", "horizon", "names"),
    [
        ([], "2weeks", ["a/L/in-14-days", "a/R/in-14-days"]),
        (["4.png,b,2021-01-09,30,L"], "2021-01-11", ["a/L/in-10-days", "a/R/in-10-days", "b/L/in-2-days"]),
        ([",a,2021-01-03,,", ",a,2021-01-04,,R"], "", ["a/L/in-2-days", "a/R/in-2-days", "a/R/in-3-days"]),
        ([",a,2020-06-01,,"], "2weeks", ["a/L/in-14-days", "a/R/in-14-days"]),
        (["4.png,a,2021-01-03,,L"], "", ["a/L/in-2-days"]),
    ],
)
def test_the_user_names_the_time(tmp_path, rows, horizon, names):
    found = list_forecasts(tmp_path, [*EYES, *rows], horizon=horizon)
    assert [case.case_id for case in found.cases if not case.targets] == names
    assert not found.skipped


@pytest.mark.parametrize(
    ("rows", "settings", "message"),
    [
        *((EYES, {"horizon": text}, "cannot be read") for text in ("soon", "6", "-1days", "2030-02-31", "2030-25-01")),
        (EYES, {"horizon": "2020-06-01"}, "name a later date"),
        (["0.png,a,0,58,L"], {"horizon": "2030-01-01"}, "has none"),
        (EYES[:1], {}, "dataset.horizon=6months"),
        (EYES, {"series_column": ""}, "dataset.series_column"),
        (EYES, {"series_column": "side"}, "no column 'side'"),
        ([*EYES, "4.png,a,2022-01-01,30,"], {}, "which series"),
    ],
)
def test_bad_input(tmp_path, rows, settings, message):
    with pytest.raises(MedvidError, match=message):
        list_forecasts(tmp_path, rows, **settings)


@pytest.mark.parametrize(
    ("name", "is_fraction"),
    [("LVEF", True), ("next_ef", True), ("SimpsonEF", True), ("DEFECT", False), ("delta_ef", False)],
)
def test_only_an_ejection_fraction_gets_its_thresholds(name, is_fraction):
    outputs = [OutputSpec(name=name, task="regression", classes=(name,))]
    assert ("auroc-below" in resolve_metric_names(["auto"], outputs)) == is_fraction


@pytest.mark.slow
def test_a_planned_forecast(tmp_path):
    rows = [f"{n}.png,p{n // 3},{100 * (n % 3)},{60 - n + n * n % 5}," for n in range(48)]
    settings = {"preset": "auto", "train.max_steps": 1, "train.workers": 0, "clip.size": [32, 32]}
    settings |= {"dataset.progression": "size", "evaluate.overlays": 0, "evaluate.changed_cases": 0}
    run = medvid.train(
        "cnn-gru", write_table(tmp_path / "data", rows), settings, weights="random", out=tmp_path / "run"
    )
    model = medvid.load_model(run)
    assert (model.medvid.config["history"], model.medvid.frames, model.medvid.stride) == (True, 3, 1)
    report = (tmp_path / "run" / "report.html").read_text()
    assert all(words in report for words in ("next_size starts from", "held the true value", "the model reaches"))
    table, out = write_table(tmp_path / "new", [*EYES[:2], ",a,2021-03-01,,"]), tmp_path / "out"
    medvid.predict(run, table, tmp_path / "carried", settings=["dataset.horizon=2years"], video=False)
    for row in read_rows(tmp_path / "carried" / "predictions.csv"):
        assert [row[f"{kind}/next_size"] for kind in ("lower", "predicted", "upper")] == [""] * 3
        assert "last measurement" in row["withheld/next_size"]
    shrinkage = {"next_size": {**model.medvid.shrinkage["next_size"], "shares": [0.5]}}
    model.medvid = replace(model.medvid, shrinkage=shrinkage)
    medvid.predict(model, table, out, settings=["dataset.progression=size", "dataset.horizon=2years"], video=False)
    near, far = read_rows(out / "predictions.csv")
    low, value, high, last = (float(near[f"{kind}/next_size"]) for kind in ("lower", "predicted", "upper", "last"))
    assert low < value < high
    assert last == 40
    assert float(far["upper/next_size"]) - float(far["lower/next_size"]) > high - low
    assert ["untested" in row["cautions"] for row in (near, far)] == [False, True]
    assert "course.svg" in (out / "predictions.html").read_text()
    with pytest.raises(DataError, match=r"dataset\.progression"):
        medvid.predict(run, tmp_path / "new" / "0.png", tmp_path / "single")
    table.write_text(table.read_text().replace("size", "area"))
    mapped = ["dataset.progression=area", "evaluate.map=[next_area:next_size]"]
    main(
        ["evaluate", str(tmp_path / "run"), "--split", "all", "--data", str(table), "--out", str(out / "area"), *mapped]
    )
    (row,) = read_rows(out / "area" / "cases.csv")
    assert float(row["lower/next_size"]) < float(row["upper/next_size"])


@pytest.mark.slow
def test_the_model_file_holds_the_share(tmp_path):
    table, settings = write_table(tmp_path / "data", NUMBERS), QUICK | {"dataset.targets": ["size"]}
    with pytest.raises(ConfigError, match="one value from 0 to 1"):
        medvid.train("cnn-gru", table, settings | {"train.video_shares": [2]}, out=tmp_path / "bad")
    run = medvid.train("cnn-gru", table, settings | {"train.video_shares": [0]}, out=tmp_path / "run")
    assert run.record["results"]["mae"] == pytest.approx(run.record["baselines"]["constant"]["mae"])
    model = medvid.load_model(run)
    assert model(torch.randn(1, 4, 3, 32, 32))["size"].item() == pytest.approx(model.medvid.outputs[0].center[0])
    assert "size is withheld" in medvid.Predictor.load(run).cautions()[0]
    with pytest.raises(ConfigError, match="no prediction to explain"):
        explain(run.path, table.parent / "0.png", tmp_path / "explained")
    settings |= {"train.max_steps": 0, "train.shrink": False}
    undone = medvid.train("cnn-gru", table, settings, weights=tmp_path / "run", out=tmp_path / "undone")
    assert not medvid.load_model(undone).medvid.shrinkage


@pytest.mark.slow
def test_a_probe_proves_itself_without_validation(tmp_path):
    settings = QUICK | {"dataset.targets": ["size"], "model.frozen": True, "model.linear_probe": True, "split.val": 0}
    run = medvid.train("cnn-gru", write_table(tmp_path / "data", NUMBERS), settings, out=tmp_path / "run")
    assert "held-out patients" in run.record["shrinkage"][0]
    assert run.record["video_shares"][0] > 0.8


@pytest.mark.slow
def test_the_final_model_gets_the_mean_share_of_the_folds(tmp_path):
    table, out = write_table(tmp_path / "data", NUMBERS), tmp_path / "cv"
    words = [f"{key}={value}" for key, value in (QUICK | {"dataset.targets": "[size]", "split.val": 0.3}).items()]
    assert not main(
        ["cv", "--model", "cnn-gru", "--data", str(table), "--folds", "2", "--final", "--out", str(out), *words]
    )
    shares = [StoredRun(fold).record["video_shares"][0] for fold in out.glob("fold*/")]
    assert StoredRun(out / "final").record["video_shares"] == pytest.approx([np.mean(shares)], abs=0.01)
    assert medvid.predict(out, tmp_path / "data" / "0.png", tmp_path / "out", video=False)
