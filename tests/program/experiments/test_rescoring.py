"""Other metrics or settings of scoring train nothing: the stored weights are scored again."""

import shutil
from dataclasses import replace
from pathlib import Path

import nibabel
import numpy as np
import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import medvid
from medvid.cli.main import main
from medvid.training import finish, rescoring
from medvid_core.errors import ConfigError, DataError
from medvid_core.io import checkpoint
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Candidate, PublishedMethod

pytestmark = pytest.mark.slow

QUICK = [
    *("preset=tiny", "dataset.cases=8", "dataset.frames=2", "dataset.size=[48,48]", "clip.size=[32,32]"),
    *("train.workers=0", "train.measure=false", "evaluate.overlays=0", "optimizer.lr=0.02"),
]
VALIDATED = [*QUICK, "train.epochs=2"]


def cross_validate(*settings, out="cv", **options):
    return medvid.cross_validate("unet", None, [*VALIDATED, *settings], folds=2, out=out, **options)


def pooled(result):
    return {row["metric"]: row["value"] for row in result.summary}


def read_files(folder, pattern="*"):
    return {file: file.read_bytes() for file in Path(folder).rglob(pattern) if file.is_file() and file.name != ".lock"}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rescoring")
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("MEDVID_KEEP_CHECKPOINTS")
        cross_validate("metrics=[dice]", out=folder / "cv")
        cross_validate("metrics=[dice,hd95]", "seed=0", out=folder / "both")
    return folder


@pytest.fixture
def steps(trained, tmp_path, monkeypatch):
    """Work beside a copy of the cross-validation, and count the steps of all optimisers."""
    shutil.copytree(trained / "cv", tmp_path / "cv")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MEDVID_KEEP_CHECKPOINTS")
    taken = []
    with register_optimizer_step_post_hook(lambda *_: taken.append(1)):
        yield taken


def test_an_added_metric_gives_what_training_with_it_gives(trained, steps):
    weights = checkpoint.read(Path("cv/fold0/model.safetensors"))[0]
    result = cross_validate("metrics=[dice,hd95]")
    expected = StoredRun(trained / "both")
    assert not steps
    assert "scoring  run 1 of 2, fold 0 again, with other metrics" in result.printed
    assert np.isfinite(pooled(result)["hd95"])
    np.testing.assert_equal(pooled(result), pooled(expected))
    for key in ("results", "baselines", "best", "metrics", "notes"):
        assert result.runs[0].record[key] == expected.runs[0].record[key]
    torch.testing.assert_close(checkpoint.read(Path("cv/fold0/model.safetensors"))[0], weights, rtol=0, atol=0)
    assert [file.name for file in Path("cv/fold0/checkpoints").iterdir()] == ["last.safetensors"]

    files = read_files("cv/fold0")
    assert "kept     run 2 of 2" in cross_validate("metrics=[dice,hd95]").printed
    assert read_files("cv/fold0") == files


def test_settings_that_validation_used_are_named_while_they_differ(steps):
    before = pooled(StoredRun("cv"))
    result = cross_validate("metrics=[dice]", "evaluate.at=model")
    assert pooled(result)["dice"] != before["dice"]
    assert any("Validation used evaluate.at=source" in note for note in result.notes)
    result = cross_validate("metrics=[dice]")
    assert pooled(result) == before
    assert not any("Validation used" in note for note in result.notes)
    assert not steps


def test_notes_of_an_earlier_scoring_are_dropped(steps, monkeypatch):
    before = StoredRun("cv/fold0").notes
    with monkeypatch.context() as patch:
        patch.setattr(finish.scores, "describe_absent_metrics", lambda *_: ["hd95 is left out"])
        assert cross_validate("metrics=[dice,hd95]").runs[0].notes == [*before, "hd95 is left out"]
    assert cross_validate("metrics=[dice]").runs[0].notes == before


def test_the_metric_that_chose_the_checkpoints_stays_first(steps):
    with pytest.raises(ConfigError, match=r"first metric dice, not hd95.*metrics=\[dice, ?hd95\]"):
        cross_validate("metrics=[hd95]")


@pytest.mark.exhaustive
@pytest.mark.parametrize("reason", ["split.val=0", "train.epochs=1"])
def test_the_first_metric_may_change_if_it_had_no_choice(reason, steps):
    cross_validate("metrics=[dice]", reason, out="once")
    steps.clear()
    result = cross_validate("metrics=[mae]", reason, out="once")
    assert not steps
    assert result.record["main"] == ["mae"]
    assert [fold["validation"] for fold in result.record["folds"]] == [None, None]  # those were values of Dice


@pytest.mark.exhaustive
def test_a_grid_keeps_what_has_ranked_its_points(steps):
    grid = ["train.epochs=1", "optimizer.weight_decay=0,0.1"]
    cross_validate("metrics=[dice]", *grid, out="grid")
    with pytest.raises(ConfigError, match="first metric dice, not mae"):
        cross_validate("metrics=[mae]", *grid, out="grid")
    with pytest.raises(ConfigError, match=r"validated with evaluate\.at=source"):
        cross_validate("metrics=[dice]", grid[0], f"{grid[1]},0.2", "evaluate.at=model", out="grid")


@pytest.mark.exhaustive
def test_a_function_is_added_edited_and_dropped(steps):
    def score(value):
        def constant(predicted, true):
            return value

        return pooled(cross_validate(metrics=["dice", constant]))["own-constant"]

    assert [score(0.25), score(0.5)] == [0.25, 0.5]
    assert "own-constant" not in pooled(cross_validate(metrics=["dice"]))
    assert not steps


def interrupt(*_, **__):
    raise KeyboardInterrupt


def test_an_interruption_loses_nothing(trained, steps, monkeypatch):
    files = read_files("cv/fold0")
    with monkeypatch.context() as patch:
        patch.setattr("medvid.training.finish.scores._score_baselines", interrupt)
        with pytest.raises(KeyboardInterrupt, match="what is finished is kept"):
            cross_validate("metrics=[dice,hd95]")
    assert read_files("cv/fold0").keys() == files.keys()
    assert read_files("cv/fold0", "*.[cjy]*") == {file: text for file, text in files.items() if file.suffix[1] in "cjy"}

    with monkeypatch.context() as patch:
        patch.setattr(rescoring, "write_report", interrupt)
        with pytest.raises(KeyboardInterrupt):
            cross_validate("metrics=[dice,hd95]")
    assert StoredRun("cv/fold0").finished
    with pytest.raises(DataError, match="stopped while its tables were replaced"):
        medvid.compare([Path("cv")], out="comparison")
    np.testing.assert_equal(pooled(cross_validate("metrics=[dice,hd95]")), pooled(StoredRun(trained / "both")))
    assert not steps


@pytest.mark.exhaustive
def test_a_stopped_run_goes_on_as_it_began_and_is_then_scored_as_asked(trained, steps, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("medvid.training.finish.model.run_fitting_steps", interrupt)
        with pytest.raises(KeyboardInterrupt):
            cross_validate("metrics=[dice]", out="stopped")
    fold = cross_validate("metrics=[dice,hd95]", "evaluate.at=model", out="stopped").runs[0]
    expected = cross_validate("metrics=[dice,hd95]", "evaluate.at=model").runs[0]
    assert (fold.record["best"], fold.record["results"]) == (expected.record["best"], expected.record["results"])


def test_evaluate_pools_the_folds_and_goes_on_after_a_stop(trained, steps, monkeypatch):
    files = read_files("cv")
    with monkeypatch.context() as patch:
        patch.setattr("medvid.experiments.cv.evaluating.pool_folds", interrupt)
        with pytest.raises(KeyboardInterrupt):
            medvid.evaluate("cv", metrics=["dice", "hd95"], by="group")
    result = medvid.evaluate("cv", metrics=["dice", "hd95"], by="group")
    expected = StoredRun(trained / "both")
    assert result.path == Path("cv/evaluation-folds")
    assert "were scored before this command was stopped" in result.printed
    assert pooled(result) == pytest.approx(pooled(expected), nan_ok=True)
    assert [(row["fold"], row["case_id"]) for row in result.cases] == [
        (r["fold"], r["case_id"]) for r in expected.cases
    ]
    assert [fold["best_epoch"] for fold in result.record["folds"]] == [
        f["best_epoch"] for f in expected.record["folds"]
    ]
    assert next(result.table("by_group.csv"))["cases"] == "8"
    assert not list(result.path.rglob("unfinished"))
    assert files.items() <= read_files("cv").items()
    with pytest.raises(DataError, match="already holds an evaluation"):
        medvid.evaluate("cv", out=result.path)


def test_a_further_metric_leaves_the_baselines_as_they_were(trained, steps):
    baselines = medvid.evaluate("cv/fold0", metrics=["dice", "hd95"]).record["baselines"]
    expected = StoredRun(trained / "both/fold0").record["baselines"]
    assert baselines["constant"] == pytest.approx(expected["constant"])
    assert baselines["untrained"]["dice"] == pytest.approx(expected["untrained"]["dice"])


def test_finished_runs_get_the_metrics_that_they_lack(trained, steps, capsys):
    files = read_files("cv")
    words = ["compare", "A=cv", f"B={trained / 'both'}", "metrics=[hd95]", "--no-cost", "--out", "comparison"]
    main(words)
    rows = {row["model"].split()[0]: row for row in StoredRun("comparison").table("comparison.csv")}
    assert float(rows["A"]["hd95"]) == pytest.approx(pooled(StoredRun(trained / "both"))["hd95"], abs=1e-4)
    assert float(rows["A"]["dice"]) == pytest.approx(float(rows["B"]["dice"]))
    assert read_files("cv") == files
    capsys.readouterr()
    main(words)
    assert capsys.readouterr().err.count("kept     the scores of") == 2
    assert len(list(Path("comparison/scores").glob("[!.]*"))) == 2


@pytest.mark.parametrize("folds", [None, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_rows_get_the_same_metrics_and_keep_their_first(folds, steps):
    settings = [*QUICK, "train.max_steps=1"]
    rows = {"A": "unet", "B": ("unet", {"metrics": ["hd95"]})}
    medvid.compare({"A": "unet"}, None, settings, folds=folds, out="comparison")
    steps.clear()
    result = medvid.compare(rows, None, settings, folds=folds, out="comparison")
    assert len(steps) == (folds or 1)
    first, second = (list(StoredRun.find(Path("comparison", name))[0].record["metrics"]) for name in rows)
    assert (first[0], second[0]) == ("dice", "hd95")
    assert set(first) == set(second)
    assert {"dice", "hd95"} <= read_json(result.path / "comparison.json")["metrics"].keys()
    printed = medvid.compare(rows, None, settings, folds=folds, out="comparison").printed
    assert "scoring  run" not in printed
    assert "defaults have changed" not in printed


@pytest.mark.exhaustive
def test_a_new_metric_of_alarms_gets_its_thresholds_from_validation(steps):
    settings = ["preset=tiny", "dataset.question=stall", "dataset.patients=12", "dataset.size=[32,32]", "split.val=0.3"]
    settings += ["clip.size=[32,32]", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0"]

    def score(metrics, out):
        return medvid.cross_validate("cnn-mamba", None, settings, metrics=metrics, folds=2, out=out).runs[0].record

    expected = score(["frame-auroc", "false-alarms"], "both")
    score(["frame-auroc"], "alarms")
    steps.clear()
    record = score(["frame-auroc", "false-alarms"], "alarms")
    assert not steps
    assert record["alarm_thresholds"] == expected["alarm_thresholds"]
    assert record["results"] == expected["results"]


@pytest.mark.exhaustive
def test_two_processes_score_again_and_evaluate(trained, steps, forked):
    expected = pytest.approx(pooled(StoredRun(trained / "both")), abs=1e-4, nan_ok=True)
    forked.run_two("-m", "medvid", "evaluate", "cv", "metrics=[dice,hd95]", "--out", "scored")
    assert pooled(StoredRun("scored")) == expected
    words = ["cv", "--model", "unet", *VALIDATED, "metrics=[dice,hd95]", "--folds", "2", "--out", "cv"]
    forked.run_two("-m", "medvid", *words)
    assert pooled(StoredRun("cv")) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("folds", [None, 2])
def test_a_row_that_follows_a_method_gets_other_metrics(folds, steps, monkeypatch):
    provided = registry().find("model", "unet")
    network = Candidate(summary="a narrow U-Net", sides=(32,), least_steps=1)
    published = {**provided.spec.presets["tiny"], "loss": "dice", "train.epochs": 2, "metrics": ["dice", "mae"]}
    method = PublishedMethod(name="mine", source="my paper", settings=published, network=network, short=network)
    spec = replace(provided.spec, methods=(method,))
    monkeypatch.setitem(registry().provided, "model", [replace(provided, spec=spec)])

    def compare(*scoring):
        settings = [*VALIDATED[1:], "train.short_run=true", *scoring]
        words = ["--models", "unet", "--row", "Paper: train.method=mine", "--data", "echo-phantom", "--no-cost"]
        main(["compare", *words, *settings, *(["--folds", str(folds)] if folds else []), "--out", "comparison"])
        return [StoredRun.find(Path("comparison", name))[0].record for name in ("Paper", "unet")]

    trained, _ = compare()
    steps.clear()
    paper, plain = compare("metrics=[dice,hd95]")
    assert list(paper["metrics"]) == list(plain["metrics"]) == ["dice", "hd95"]
    assert paper["results"]["dice"] == trained["results"]["dice"]
    assert paper["method"] == trained["method"]
    for metrics in ("metrics=[dice,hd95]", "metrics=[dice]"):
        paper, _ = compare(metrics, "evaluate.at=model")
        added = set(paper["method"]["differences"]) ^ set(trained["method"]["differences"])
        assert added == {"evaluate.at=model instead of source (command line)"}
    paper, _ = compare()
    assert not steps
    assert (paper["metrics"], paper["method"]) == (trained["metrics"], trained["method"])


def test_pooled_folds_are_mapped_and_say_so(steps):
    settings = ["evaluate.map=[myocardium:-]"]
    of_folds = [row for fold in ("cv/fold0", "cv/fold1") for row in medvid.evaluate(fold, settings=settings).cases]
    result = medvid.evaluate("cv", settings=settings)
    assert "dice/myocardium" not in pooled(result)
    dice = [float(row["dice"]) for row in result.cases]
    assert dice == [float(row["dice"]) for row in of_folds]
    assert pooled(result)["dice"] == pytest.approx(np.mean(dice))
    assert "only lv." in (result.path / "cv.md").read_text("utf-8")


@pytest.fixture
def labelled(steps):
    """A cross-validation on videos of noise, whose column ``code`` restates their label."""
    rows = []
    for number in range(36):
        frames = np.random.default_rng(number).integers(0, 255, (32, 32, 2), np.uint8)
        nibabel.save(nibabel.Nifti1Image(frames, np.eye(4)), f"{number}.nii")
        rows.append({"file": f"{number}.nii", "label": "abc"[number % 3], "code": "abc"[number % 3]})
    write_rows(Path("manifest.csv"), rows)
    settings = ["preset=tiny", "clip.size=[32,32]", "clip.frames=2", "train.max_steps=1", "train.workers=0"]
    settings += ["train.measure=false", "evaluate.overlays=0", "evaluate.changed_cases=0"]
    return medvid.cross_validate("cnn-mamba", "manifest.csv", settings, metrics=["accuracy"], folds=2, out="labels")


@pytest.mark.exhaustive
def test_finished_runs_are_not_scored_on_edited_labels(labelled):
    shutil.copytree("labels", "copy")
    words = ["compare", "A=labels", "B=copy", "metrics=[f1]", "--no-cost", "--out"]
    main([*words, "before"])
    assert "f1" in read_json(Path("before/comparison.json"))["metrics"]
    swap = str.maketrans("ab", "ba")
    rows = list(read_rows(Path("manifest.csv")))
    write_rows(Path("manifest.csv"), [row | {"label": row["label"].translate(swap)} for row in rows])
    with pytest.raises(DataError, match=r"annotations of the test cases of .* have changed"):
        medvid.compare([Path("labels"), Path("copy")], None, ["metrics=[f1]"], out="after")
    assert "f1" in pooled(medvid.evaluate("labels", metrics=["f1"]))


@pytest.mark.exhaustive
def test_pooled_folds_with_merged_labels_know_the_columns_that_restate_them(labelled):
    result = medvid.evaluate("labels", settings=["evaluate.map=[a+b:ill]"])
    merged = [float(row["p/label/a"]) + float(row["p/label/b"]) for row in labelled.cases]
    assert [float(row["p/label/ill"]) for row in result.cases] == pytest.approx(merged, abs=1e-4)
    assert result.record["shortcuts"] == labelled.record["shortcuts"] == []


def test_resuming_a_run_that_was_scored_again_changes_nothing(steps, monkeypatch):
    scored = cross_validate("metrics=[dice,hd95]", "evaluate.at=model").runs[0].record
    fits = []
    monkeypatch.setattr("medvid.training.finish.model.run_fitting_steps", lambda *_: fits.append(1))
    main(["--resume", "cv/fold0"])
    resumed = StoredRun("cv/fold0").record
    for key in ("status", "results", "baselines", "best", "metrics", "notes", "validated_with"):
        assert resumed[key] == scored[key]
    assert not steps
    assert not fits  # they would be fitted with other settings of validation than the record says
    assert "kept     run 1 of 2" in cross_validate("metrics=[dice,hd95]", "evaluate.at=model").printed
