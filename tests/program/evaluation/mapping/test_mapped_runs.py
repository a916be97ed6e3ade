"""``evaluate`` on data with other classes, through the command."""

import json
import re

import nibabel
import numpy as np
import pytest
import torch
from PIL import Image

from medvid.evaluation.scorer import Scorer
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.loading import MODEL_FILE
from medvid_standard.prompts.follow import Prompted


def manifest(folder, **columns):
    """Write four videos of noise, random masks of four values, and a manifest with some columns."""
    rng = np.random.default_rng(0)
    folder.mkdir()
    for n in range(4):
        for name, top in ((f"{n}.nii", 60 * (n + 1)), (f"m{n}.nii", 4)):
            nibabel.save(nibabel.Nifti1Image(rng.integers(0, top, (32, 32, 3), np.uint8), np.eye(4)), folder / name)
    rows = [{"file": f"{n}.nii", **{name: cells[n] for name, cells in columns.items()}} for n in range(4)]
    write_rows(folder / "manifest.csv", rows)
    return folder / "manifest.csv"


def saved(folder, model, *outputs):
    torch.manual_seed(0)
    folder.mkdir(parents=True)
    save_model(create_model(model, outputs=outputs, preset="tiny"), folder / MODEL_FILE)
    return folder / MODEL_FILE


def column(table, name):
    return np.array([float(row[name]) for row in read_rows(table)])


def summary(folder):
    return json.loads((folder / "summary.json").read_text("utf-8"))


@pytest.fixture
def chambers(tmp_path):
    data = manifest(tmp_path / "data", mask=[f"m{n}.nii" for n in range(4)])
    return "--data", data, "dataset.classes=[background,ra,LVmyo,cavity]"


@pytest.mark.slow
def test_the_worst_case_of_other_data_is_drawn(medvid, tiny_run, chambers, tmp_path):
    out = tmp_path / "e"
    medvid("evaluate", tiny_run, *chambers, "evaluate.map=[cavity:~lv]", "evaluate.overlays=1", "--out", out)
    _, worst = json.loads((out / "overlays" / "index.json").read_text("utf-8"))
    assert (worst["kind"], worst["value"]) == ("worst", pytest.approx(column(out / "cases.csv", "dice").min()))
    assert (out / "overlays" / worst["still"]).is_file()
    assert (out / "evaluation.html").read_text("utf-8").count("<video") == 2


@pytest.mark.slow
def test_dice_is_that_of_the_predicted_masks(medvid, tiny_run, chambers, tmp_path, capsys):
    out = tmp_path / "e"
    medvid("evaluate", tiny_run, *chambers, "evaluate.map=[cavity:~lv]", "--out", out)
    printed, page = capsys.readouterr().out, (out / "evaluation.html").read_text("utf-8")
    medvid("predict", tiny_run, tmp_path / "data" / "3.nii", "--out", tmp_path / "p")
    predicted = np.stack([Image.open(path) for path in sorted((tmp_path / "p").rglob("0*.png"))])
    true = np.asarray(nibabel.load(tmp_path / "data" / "m3.nii").dataobj).T
    for name, ours, theirs in (("lv", predicted == 1, true == 3), ("myocardium", predicted == 2, true == 2)):
        dice = np.mean(2 * (ours & theirs).sum((1, 2)) / (ours.sum((1, 2)) + theirs.sum((1, 2))))
        assert 0 < dice == pytest.approx(column(out / "cases.csv", f"dice/{name}")[3])
    line = "Output mask: The scores cover only lv, myocardium."
    assert printed.startswith(f"mapped   {line}")
    assert line in summary(out)["mapping"]["said"]
    assert page.index(line) < page.index("<table")
    assert re.search(r"4 scored cases.* lv in 4, myocardium in 4", printed)
    lv = column(out / "pixels.csv", "pixels/lv").reshape(4, 3).sum(1)
    areas = [(nibabel.load(tmp_path / "data" / f"m{n}.nii").get_fdata() == 3).sum() for n in range(4)]
    assert f"~lv has a mean bias of {100 * np.mean(lv / areas - 1):+.1f} %" in printed
    assert "ejection-fraction/edv/bias" in printed


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("before", "resumed"), [("cavity:lv", True), ("ra:lv", False)])
def test_a_stopped_evaluation_goes_on_under_the_same_rules(medvid, tiny_run, chambers, capsys, before, resumed):
    words, folder = ("evaluate", tiny_run, *chambers), chambers[1].parents[1]
    score = Scorer.score

    def stopping(scorer, model, case):
        if case.case_id == "2":
            raise KeyboardInterrupt
        return score(scorer, model, case)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Scorer, "score", stopping)
        with pytest.raises(SystemExit):
            medvid(*words, f"evaluate.map=[{before}]", "--out", folder / "parts")
    for name in ("parts", "whole"):
        medvid(*words, "evaluate.map=[cavity:lv]", "--out", folder / name)
    assert ("2 of them were scored before" in capsys.readouterr().err) == resumed
    assert (folder / "parts/cases.csv").read_bytes() == (folder / "whole/cases.csv").read_bytes()
    assert summary(folder / "parts")["mapping"] == summary(folder / "whole")["mapping"]


@pytest.mark.slow
def test_prompts_point_at_the_classes_of_the_model(medvid, chambers, tmp_path, monkeypatch):
    given, follow = set(), Prompted.batches

    def noting(self, *arguments):
        given.update(prompt.label for prompt in self.prompts)
        return follow(self, *arguments)

    monkeypatch.setattr(Prompted, "batches", noting)
    # The baselines have the data's classes.
    monkeypatch.setattr("medvid.evaluation.evaluator.record._score_baselines", lambda *_: {})
    own = OutputSpec(name="mask", task="segmentation", classes=("background", "la", "rv", "ra"))
    medvid("evaluate", saved(tmp_path / "m", "medivista-sam", own), *chambers, "evaluate.prompt=box")
    assert given == {3}


def test_training_takes_no_rules(refused, tmp_path):
    assert "no effect on training" in refused("--model", "unet", "evaluate.map=[lv:-]", "--out", tmp_path / "r")


@pytest.mark.slow
def test_studies_with_merged_classes_and_another_unit(medvid, refused, tmp_path):
    kind = OutputSpec(name="kind", task="classification", classes=("a", "b", "c"))
    ef = OutputSpec(name="lvef", task="regression", classes=("lvef",), center=(55.0,), scale=(9.0,))
    model = saved(tmp_path / "m", "cnn-mamba", kind, ef)
    data = manifest(tmp_path / "d", label="ccax", ef=[0.5, 0.5, 0.6, ""], study_id="1123", group_id="ppqr")
    words = ("evaluate", model, "--data", data, "dataset.targets=[ef]", "study.pool=mean", "metrics=[auto]")
    assert "Here it is called 'ef'" in refused(*words[:4], "dataset.targets=[lvef]")
    medvid(*words, "--out", tmp_path / "plain")
    medvid(*words, "evaluate.map=[b+c:ill]", "--by", "group", "--out", tmp_path / "merged")
    for table in ("cases.csv", "clips.csv"):
        parts = sum(column(tmp_path / "plain" / table, f"p/kind/{name}") for name in "bc")
        np.testing.assert_allclose(column(tmp_path / "merged" / table, "p/kind/ill"), parts, atol=1e-6)
    rows = read_rows(tmp_path / "merged" / "cases.csv")
    assert [(row["true/kind"], float(row["true/lvef"])) for row in rows] == [("ill", 50), ("a", 60)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "columns", "words", "metric"),
    [
        ("ordinal", {"label": "xxcc"}, ["evaluate.map=[a+b:x]"], "grade-mae"),
        ("multilabel", {"label": ["c|z", "a", "z", "a|c"]}, ["dataset.multilabel=true"], "f1/c"),
        ("frame_classification", {"frame_labels": ["0:C;1:z;2:A"] * 4}, [], "frame-accuracy"),
        ("points", {"points": ["p.csv"] * 4}, ["evaluate.map=[z:a]"], "point-error/a"),
    ],
)
def test_other_tasks(medvid, tmp_path, task, columns, words, metric):
    own = OutputSpec(name="own", task=task, classes=("a", "b", "c"))
    model = saved(tmp_path / "m", "unet-points" if task == "points" else "cnn-mamba", own)
    data = manifest(tmp_path / "d", **columns)
    (data.parent / "p.csv").write_text("frame,point,x,y\n1,c,3,4\n1,z,9,9\n")
    medvid("evaluate", model, "--data", data, *words, "--out", tmp_path / "e")
    assert np.isfinite(summary(tmp_path / "e")["results"][metric])


@pytest.mark.exhaustive
@pytest.mark.slow
def test_an_ensemble_in_one_process_and_in_two(medvid, chambers, tmp_path, forked):
    small = ("preset=tiny", "dataset.cases=8", "dataset.frames=4", "dataset.size=[32,32]", "train.max_steps=2")
    medvid("cv", "--model", "unet", "--folds", 2, *small, "metrics=[dice,ejection-fraction]", "--out", tmp_path / "cv")
    words = ("evaluate", tmp_path / "cv", *chambers, "evaluate.map=[lv+myo+cavity:heart]", "--out")
    medvid(*words, tmp_path / "one")
    forked.run_two("-m", "medvid", *words, tmp_path / "two")
    one, other = summary(tmp_path / "one"), summary(tmp_path / "two")
    assert (len(one["model"]["mean_of"]), one["metrics"], one["mapping"]) == (2, ["dice"], other["mapping"])
    assert 0 < one["results"]["dice"] == pytest.approx(other["results"]["dice"], abs=1e-3)
    assert any("metric ejection-fraction applies to none" in note for note in one["mapping"]["said"])
