"""Rows share their folds and their plan, what differs is named, and differences are paired over folds and seeds."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy import stats
from torch import nn

import medvid as api
from medvid.experiments.compare.row_planning import plan_training_rows
from medvid.experiments.compare.rows import build_training_rows, tabulate_models
from medvid.experiments.train_many import resolve_first_config, resolve_row_config
from medvid.own.models import register_model_temporarily
from medvid.training import benchmark
from medvid.training.request import TrainingRequest
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Row, Table

PHANTOM = ["dataset.cases=6", "dataset.frames=2", "dataset.size=[32,32]", "outputs=[mask]"]
QUICK = [*PHANTOM, "preset=tiny", "train.max_steps=1", "evaluate.overlays=0", "metrics=[dice]", "train.workers=0"]


def widen(network):
    layer = [each for each in network.modules() if isinstance(each, nn.Conv2d)][-1]
    layer.bias.data += 0.5


def leave(network):
    pass


def compare(out, change=widen, **further):
    rows = {"U-Net": "unet", "Ours": (api.derive("unet", name="wide", change=change), {"optimizer.lr": 0.0321})}
    return api.compare(rows, "echo-phantom", QUICK, out=out, **{"folds": 2, "seeds": 2, **further})


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    return compare(tmp_path_factory.mktemp("fair"))


@pytest.mark.slow
def test_differences_are_paired_by_patient_over_all_folds_and_seeds(compared):
    def read_dice(row, seed):
        folds = [list(read_rows(compared.path / row / f"seed{seed}/fold{fold}/cases.csv")) for fold in range(2)]
        tested = [sorted(line["case_id"] for line in fold) for fold in folds]
        assert tested == [sorted(fold["test"]) for fold in read_json(compared.path / "folds.json")["folds"]]
        dice = {line["group_id"]: float(line["dice"]) for fold in folds for line in fold}
        return [dice[patient] for patient in sorted(dice)]

    base, ours = (np.mean([read_dice(row, 0), read_dice(row, 1)], axis=0) for row in ("U-Net", "Ours"))
    assert len(base) == 6
    assert np.std(ours - base) > 0
    wanted = [np.mean(ours - base), *stats.ttest_rel(ours, base).confidence_interval()]
    line = compared.rows[1]
    assert [float(line[f"dice:difference{end}"]) for end in ("", "_low", "_high")] == pytest.approx(wanted)


@pytest.mark.slow
def test_the_settings_that_differ_are_named(compared):
    assert list(compared.differing_settings) == ["model", "optimizer.lr"]
    assert compared.differing_settings["model"] == {"U-Net": "unet", "Ours": "wide"}
    assert " 0.0321 |" in str(compared)
    assert "0.0321" in (compared.path / "comparison.html").read_text("utf-8")


@pytest.mark.slow
def test_the_page_says_which_row_is_a_changed_network(compared):
    assert "<br>Ours: a changed unet" in (compared.path / "comparison.html").read_text("utf-8")


@pytest.mark.slow
def test_the_folder_of_a_row_points_to_one_of_its_runs(compared):
    with pytest.raises(MedvidError, match=r"such as \S*U-Net.seed\d.fold\d"):
        api.load_model(compared.path / "U-Net")


@pytest.mark.slow
@pytest.mark.parametrize("folds", [None, 2])
def test_a_change_with_a_wrong_shape_fails_before_the_original_is_trained(folds, tmp_path):
    def misfit(network):
        name = [name for name, each in network.named_modules() if isinstance(each, nn.Conv2d)][-1]
        network.set_submodule(name, nn.Conv2d(999, 2, 1))

    with pytest.raises(ConfigError, match="modified by wide, fails"):
        compare(tmp_path, misfit, folds=folds)
    assert not StoredRun.find(tmp_path)


@pytest.mark.slow
def test_a_stopped_comparison_goes_on_but_never_with_other_code(compared):
    out = compared.path
    kept = out / "Ours/seed0/fold1/model.safetensors"
    before = kept.stat().st_mtime_ns, compared.rows[1]["dice:difference"]
    shutil.rmtree(out / "Ours/seed1/fold1")
    with pytest.raises(ConfigError, match="was trained with other code for wide") as refusal:
        compare(out, lambda network: widen(network) or widen(network))
    assert f"give this row a new name, or remove {out / 'Ours'}." in str(refusal.value)
    with pytest.raises(ConfigError, match="holds 2 folds, not 3"):
        compare(out, folds=3)
    with pytest.raises(ConfigError, match="holds cross-validations"):
        compare(out, folds=None)
    again = compare(out, lambda network: widen(network))
    assert (kept.stat().st_mtime_ns, again.rows[1]["dice:difference"]) == before


@pytest.mark.slow
def test_finished_cross_validations_need_the_same_folds(compared, medvid, refused, capsys, tmp_path):
    first = compared.path / "U-Net/seed0"
    second = shutil.copytree(compared.path / "U-Net/seed1", tmp_path / "second")
    words = ("--no-cost", "--resamples", 100, "--out", tmp_path / "out")
    medvid("compare", f"one seed={first}", f"two seeds={compared.path}/U-Net/seed*", *words)
    assert "differ   only in seeds" in capsys.readouterr().err
    assert [line["seeds"] for line in read_rows(tmp_path / "out/comparison.csv")][:2] == ["0", "0 1"]
    assert f"only {first} is a cross-validation" in refused("compare", first, second / "fold0", *words)
    record = read_json(second / StoredRun.CV)
    write_json(second / StoredRun.CV, record | {"runs": record["runs"][:1]})
    assert "has trained only 1 of its 2 folds" in refused("compare", first, second, *words)
    division = read_json(second / "folds.json")
    write_json(second / "folds.json", division | {"folds": division["folds"][::-1]})
    assert "they have other folds" in (message := refused("compare", first, second, *words))
    assert f"split.file={first / 'folds.json'}" in message
    (second / StoredRun.CV).unlink()
    assert "has not finished" in refused("compare", first, second, *words)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_two_processes_compare_on_folds_and_elsewhere_and_a_row_is_added(forked, medvid, tmp_path):
    words = ["compare", "--models", "A=unet", "--folds", "2", *QUICK, "--no-cost", "--resamples", "100"]
    words += [
        "--test-data",
        "echo-phantom",
        "--test-setting",
        "dataset.cases=3",
        "--test-setting",
        "dataset.seed=99",
        "--out",
        str(tmp_path),
    ]
    forked.run_two("-m", "medvid", *words)
    kept = tmp_path / "A/seed0/fold0/model.safetensors"
    before = kept.stat().st_mtime_ns
    medvid(*words, "--row", "B: loss=dice-ce")
    assert kept.stat().st_mtime_ns == before
    assert [line["model"] for line in read_rows(tmp_path / "test-data/comparison.csv")][:2] == ["A", "B"]
    assert "ensemble of the models of its folds" in (tmp_path / "test-data/comparison.md").read_text("utf-8")


def plan(rows, out, *further):
    """Return the settings of each row other than its model."""
    settings = [*PHANTOM, "train.minutes=2", f"cache={out / 'cache'}", *further]
    request = TrainingRequest(data="echo-phantom", settings=settings, weights=Path("random"))
    planned = plan_training_rows(Table(summary="", rows=rows), [row.model for row in rows], request, out)
    first = resolve_first_config(planned, request.data)
    return planned, {row.name: {**resolve_row_config(row, first).settings, "model.name": ""} for row in planned}


@pytest.mark.slow
def test_relatives_get_one_plan_that_suits_the_most_costly(monkeypatch, tmp_path):
    def rehearse(composed, cases, seconds):
        if composed.model.name == "heavy":
            return {"training_s": 0.2, "clip_gb": 0.01}
        return {"training_s": 0.01, "clip_gb": 0.02, "training_bf16_s": 0.001}

    monkeypatch.setattr("medvid.planning.timing_cache.probe_load", lambda device: {"host_s": 0.01})
    monkeypatch.setattr(benchmark, "benchmark_run", rehearse)
    with register_model_temporarily(api.derive("unet", name="heavy", change=leave)):
        rows = (Row("base", model="unet"), Row("ours", {"optimizer.lr": 0.0321}, "heavy"))
        _, alone = plan(rows[:1], tmp_path)
        planned, together = plan(rows, tmp_path)
        assert plan(rows[::-1], tmp_path)[1] == together
        assert together["ours"] == together["base"] | {"optimizer.lr": 0.0321}
        assert together["base"] != alone["base"]
        measured = planned[0].plan_and_weights.plan.timings["rehearsals"][0]["measured"]
        assert measured == pytest.approx({"training_s": 0.2, "clip_gb": 0.02}, rel=0.2)

        begun = tmp_path / "base/seed0"
        begun.mkdir(parents=True)
        write_json(begun / StoredRun.RECORD, {"format": 2, "plan": planned[0].plan_and_weights.plan.to_dict()})
        monkeypatch.setattr("medvid.planning.planner.assess", pytest.fail)
        assert plan((Row("added", model="heavy"), rows[0]), tmp_path)[1]["added"] == together["base"]


@pytest.mark.slow
def test_rows_that_0_8_0_has_begun_keep_their_plans_and_the_clips_of_the_first(tmp_path):
    rows = (Row("base", model="unet"), Row("ours", {"optimizer.lr": 0.0321}, "unet"))
    planned, before = plan(rows, tmp_path, "train.measure=false")
    first = planned[0].plan_and_weights.plan
    without_clips = [  # the later rows were given these as settings
        replace(choice, settings={key: value for key, value in choice.settings.items() if key != "clip.frames"})
        for choice in first.choices
    ]
    assert tuple(without_clips) != first.choices
    for name, own in (("base", first), ("ours", replace(first, choices=tuple(without_clips)))):
        (tmp_path / name / "seed0").mkdir(parents=True)
        write_json(tmp_path / name / "seed0" / StoredRun.RECORD, {"format": 2, "plan": own.to_dict()})
    assert plan(rows, tmp_path, "train.measure=false")[1] == before


def test_an_own_network_keeps_the_folder_that_0_8_0_has_given_it(tmp_path):
    with register_model_temporarily(widen) as model:
        assert tabulate_models([Row("", model=model)], tmp_path).rows[0].name == "widen"
        (tmp_path / model).mkdir()
        assert tabulate_models([Row("", model=model)], tmp_path).rows[0].name == model


def test_a_method_and_settings_reach_derived_models_but_no_baseline():
    with register_model_temporarily(api.derive("vivim", name="ours", change=leave)):
        table = Table(summary="", rows=(Row("ours"), Row("base", model="vivim"), Row("other", model="unet")))
        rows = build_training_rows(table, ["ours"], ["train.method=ovarian", "model.state_size=4"])
    assert [len(row.settings) for row in rows] == [2, 2, 0]


@pytest.mark.parametrize(
    ("models", "further", "message"),
    [
        ({"": "unet"}, {}, "are not all named"),
        ({"a": ("unet", "vivim")}, {}, "is not a row"),
        ({"a": None}, {}, "is not a row"),
        ({"a": ("unet", {"seed": 1})}, {}, "sets seed, which all rows share"),
        ({"a": "unet"}, {"folds": 0}, "at least 2"),
        ({"a": "unet", "b": ("unet", {"optimizer.rl": 1})}, {"folds": 2}, "Unknown key 'optimizer.rl'"),
    ],
)
def test_bad_rows_are_refused_before_the_first_run(tmp_path, models, further, message):
    with pytest.raises(MedvidError, match=message):
        api.compare(models, "echo-phantom", QUICK, out=tmp_path, **further)
    assert not StoredRun.find(tmp_path)
