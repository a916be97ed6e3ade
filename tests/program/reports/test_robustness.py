"""Reports say where a model breaks, what it loses on other data, and whether it notices."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from medvid.evaluation.analysis import robustness
from medvid.evaluation.analysis.quality_estimate import evaluate_quality_estimate
from medvid.media.fan import fan_box
from medvid.prediction.adapting.changes import PERTURBATIONS, perturb_case
from medvid.reports.robustness import describe_changes, describe_findings
from medvid_core.data.cases import Case, Source
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.runs.stored import StoredRun

SHORT = ("preset=tiny", "train.max_steps=2", "evaluate.overlays=0", "evaluate.changed_cases=2")
MASKS = ("--model", "unet", "dataset.cases=7", "dataset.frames=6", "dataset.size=[48,48]", *SHORT)
GAIT = (
    *("--model", "two-stream", "--data", "gait-phantom", "preprocess=gait", "preprocess.person=background"),
    *("preprocess.mask=background", "preprocess.flow=dis", "preprocess.size=48", "dataset.patients=4"),
    *("dataset.assistants=0", "dataset.frames=36", "dataset.size=[80,120]", "dataset.videos_per_patient=[1,1]"),
    *("split.val=0.25", "split.test=0.25", "metrics=[accuracy]", *SHORT),
)


@pytest.mark.parametrize(
    ("higher", "value", "lost", "words"),
    [
        (True, 0.85, 0, "None of"),
        (True, 0.5, 0, "worse on videos that are tilted (0.500), against Dice 0.900 unchanged, but that may be chance"),
        (True, 0.9, 1, "tilted (0.900, no prediction for 1 case)"),
        (True, None, 0, "tilted (undefined)"),
        (False, 0.5, 0, "None of"),
        (False, 1.2, 0, "worse on"),
    ],
)
def test_the_verdict(higher, value, lost, words):
    found = {"metric": "dice", "higher_is_better": higher, "cases": 4, "patients": 3, "unchanged": 0.9}
    found |= {"changes": {"tilted": {"changed": value, "unchanged": 0.9, "unanswered": lost}}}
    said = describe_changes(found | {"after_preparation": False, "quality_estimate": {"bad": 3, "bad_cautioned": 2}})
    assert words in said
    assert "2 of 3 perturbed videos" in said
    assert said.endswith("4 cases of 3 patients, so it is only a hint.")


def test_the_estimate_is_compared_with_dice():
    cells = [(0.5, 0.6, "yes"), (0.6, 0.9, "no"), (0.8, 0.6, "yes"), (0.9, 0.9, "no"), (math.nan, 0.1, "yes")]
    rows = [dict(zip(("dice", "estimated_dice", "doubtful"), each, strict=True)) for each in cells]
    said = describe_findings({"quality_estimate": evaluate_quality_estimate(rows)})["estimate"]
    assert "0.150 on average; 1 of 2 cases below Dice 0.7 got a caution, and 0 of 1 case above" in said
    assert not evaluate_quality_estimate([{"dice": 0.5}])


def test_cases_are_spread_over_classes_and_patients():
    rows = [CaseRow(group_id=str(min(place, 4)), scored_frames=place) for place in range(40)]
    for place, row in enumerate(rows):
        row.classes = frozenset(["rare" if place in (0, 17) else "common"])
    scorer = SimpleNamespace(metrics=[SimpleNamespace(name="auroc")], non_mask_outputs=())
    scored = SimpleNamespace(rows=rows, cases=range(40), scorer=scorer)
    assert 17 in robustness.choose_cases(scored, 2)
    assert {1, 2, 3, 17} < set(robustness.choose_cases(scored, 5))
    assert robustness.choose_cases(scored, 99) == list(range(1, 40))
    rows[2]["scored_frames"] = 1000
    assert 2 not in robustness.choose_cases(scored, 38)


def test_a_fan_mask_moves_and_a_study_survives_an_unreadable_video(tmp_path):
    for name in ("0.png", "fan.png"):
        Image.fromarray(np.pad(np.full((10, 10), 255, np.uint8), ((2, 8), (4, 26)))).save(tmp_path / name)
    good, bad = (
        Case(
            case_id=name,
            group_id="a",
            frames=1,
            streams={"video": Source(reader="frames", paths=(str(tmp_path / name),))},
        )
        for name in ("0.png", "missing.png")
    )
    assert fan_box(perturb_case(good, "on a whole screen", 0), "auto") == (5, 14, 10, 10)
    study = Case(case_id="study", group_id="a", frames=1, streams=bad.streams, clips=(bad, good))
    assert fan_box(perturb_case(study, "mirrored", 0).clips[1], "mask") == (2, 26, 10, 10)


@pytest.mark.slow
@pytest.mark.parametrize("is_sided", [False, True])
def test_a_run_records_the_changes_for_its_report(medvid, vtus, tmp_path, capsys, monkeypatch, is_sided):
    monkeypatch.setattr(robustness, "get_appearance_statistics", lambda info: SimpleNamespace(is_sided=is_sided))
    run = StoredRun(tmp_path / "run")
    medvid("--model", "unet", "--data", vtus(), *SHORT, "clip.fan_crop=auto", "--out", run.path)
    found = run.record["changed_cases"]
    assert PERTURBATIONS.keys() - found["changes"].keys() == ({"mirrored"} if is_sided else set())
    assert found["unchanged"] == pytest.approx(run.record["results"]["dice"])
    assert len({each["changed"] for each in found["changes"].values()}) > 1
    assert f"changes  {describe_changes(found)}" in capsys.readouterr().err
    run.report.unlink()
    medvid("report", run.path)
    for words in (describe_changes(found), "Dice under each perturbation", "own estimate of Dice"):
        assert words in run.report.read_text("utf-8")


@pytest.mark.slow
def test_a_failure_costs_neither_run_nor_report(medvid, tmp_path, monkeypatch):
    monkeypatch.setattr(robustness, "perturb_case", lambda case, name, seed: 1 / 0)
    medvid(*MASKS, "--out", tmp_path / "run")
    run = StoredRun(tmp_path / "run")
    assert run.record["status"] == "done"
    assert "could not be scored on perturbed videos: division by zero" in run.report.read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_one_process_prepares_again_and_two_change_the_prepared_clips(medvid, forked, tmp_path, processes):
    words = (*GAIT, f"cache={tmp_path / 'cache'}", "--out", tmp_path / "run")
    if processes == 1:
        medvid(*words)
    else:
        forked.run_two("-m", "medvid", *words, cwd=tmp_path, check=True)
    record = StoredRun(tmp_path / "run").record
    assert (found := record["changed_cases"]), record["notes"]
    assert not found["changes"]["tinted"]["unanswered"]
    assert ("perturbed after preprocessing" in describe_changes(found)) == (processes == 2)


@pytest.mark.slow
def test_other_data_are_shown_beside_the_own_test(medvid, tiny_run, tmp_path, capsys):
    medvid("evaluate", tiny_run, "dataset.seed=5", "--split", "all", "--by", "view", "--out", tmp_path / "other")
    other, said = StoredRun(tmp_path / "other"), capsys.readouterr()
    own, here = (run.record["results"]["dice"] for run in (StoredRun(tiny_run), other))
    assert other.record["own_test"]["dice"] == {"own": own, "here": here}
    assert other.record["worst_cases"][0]["value"] == pytest.approx(min(row["dice"] for row in other.cases))
    assert {row["doubtful"] for row in other.cases} <= {"yes", "no"}
    for words in ("own test cases", "does worst on", "own estimate of Dice"):
        assert words in said.err
        assert words in other.report.read_text("utf-8")
        assert words not in said.out
    assert "estimated_dice" not in said.out + str(other.record)


@pytest.mark.slow
@pytest.mark.parametrize("words", [(), ("dataset.seed=5", "evaluate.at=model")])
def test_the_own_test_is_left_out_on_the_same_data_or_if_scored_otherwise(medvid, tiny_run, tmp_path, words):
    medvid("evaluate", tiny_run, *words, "evaluate.overlays=0", "--out", tmp_path / "other")
    assert not StoredRun(tmp_path / "other").record["own_test"]


@pytest.mark.slow
def test_a_single_structure_is_compared_with_the_same_structure(medvid, tiny_run, vtus, tmp_path):
    medvid("evaluate", tiny_run, "--data", vtus(), "dataset.classes=[lv]", "--out", tmp_path / "other")
    record, own = StoredRun(tmp_path / "other").record, StoredRun(tiny_run).record["results"]
    assert record["own_test"]["dice/lv"] == {"own": own["dice/lv"], "here": record["results"]["dice"]}
    assert "dice" not in record["own_test"]
