"""Named rows: those of a plugin's table and the user's own, on their own test and on other data."""

import json
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace
from pathlib import Path

import pytest

from medvid.experiments.compare import untrained
from medvid.experiments.compare.row_planning import plan_training_rows
from medvid.experiments.compare.rows import build_training_rows, find_table, parse_row
from medvid.settings.composition import accepts_settings
from medvid.settings.parsing import parse_overrides
from medvid.settings.plan import Plan
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core import plugins
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows
from medvid_core.plan import Choice
from medvid_core.specs import ModelSpec, Row, Table

PHANTOM = ("preset=tiny", "dataset.cases=8", "dataset.frames=4", "dataset.size=[32,32]")
QUICK = (*PHANTOM, "train.max_steps=1", "evaluate.overlays=0", "metrics=[dice]", "--no-cost", "--resamples", "100")


@pytest.fixture
def offer(monkeypatch):
    """Give the U-Net a table ``lab``, as a third party's plugin would declare it."""
    return lambda table: monkeypatch.setitem(plugins.registry().get(ModelSpec, "unet").tables, "lab", table)


@pytest.mark.parametrize(
    ("model", "name"),
    [
        *(("vivim", name) for name in ("ablation", "memory", "ovarian")),
        ("medivista-sam", "hospitals"),
        ("two-stream", "ablation"),
        ("cnn-mamba", "efficiency"),
    ],
)
def test_the_rows_of_the_papers_tables_are_valid_and_differ(model, name):
    rows = build_training_rows(find_table([Row("", model=model)], name), [model], [])
    assert len({(row.model, *row.settings) for row in rows}) == len(rows) > 2
    for row in rows:
        assert accepts_settings(plugins.registry().get(ModelSpec, row.model), parse_overrides(row.settings))


def test_a_row_is_read_without_inner_quotes():
    assert parse_row("no flow: model.inputs=[rgb, mask]  optimizer.lr=0.1 model=two-stream") == Row(
        "no flow", parse_overrides(["model.inputs=[rgb,mask]", "optimizer.lr=0.1"]), "two-stream"
    )


def test_settings_of_a_model_stay_with_its_rows():
    words = ["model.variant=mit_b0", "clip.numerosity=equispaced"]
    _, random, unet = (
        parse_overrides(row.settings)
        for row in build_training_rows(find_table([Row("", model="vivim")], "ovarian"), ["vivim"], words)
    )
    assert random == {"train.method": "ovarian", "model.variant": "mit_b0", "clip.numerosity": "random"}
    assert unet == {"clip.numerosity": "equispaced"}


def test_rows_of_one_model_get_the_first_plans_clips_and_the_weights(monkeypatch, tmp_path):
    asked = []

    def plan(planner, is_search):
        asked.append(planner.options)
        return PlanAndWeights(
            plan=Plan((Choice("size", "", {"clip.size": (32 * len(asked),) * 2, "train.epochs": 3}),))
        )

    monkeypatch.setattr(Planner, "resolve", plan)
    table = Table(summary="", rows=(Row("a"), Row("b", model="unet"), Row("c", {"model.state_size": 4})))
    request = TrainingRequest(data="echo-phantom", settings=["train.minutes=2"])
    plan_training_rows(table, ["vivim"], replace(request, weights=Path("random")), tmp_path)
    assert [each.weights for each in asked] == [Path("random"), None, Path("random")]
    assert [each.fixed_settings.get("clip.size") and tuple(each.fixed_settings["clip.size"]) for each in asked] == [
        None,
        None,
        (32, 32),
    ]
    assert all(each.wants_plan() and each.fixed_settings["train.minutes"] == 2 for each in asked)
    plan_training_rows(table, ["vivim"], request, tmp_path)
    assert asked[-1].wants_plan(), "a row's own network has cost it the plan"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--models", "vivim", "--table", "ablaton"), "Did you mean 'ablation'?"),
        (("--models", "unet", "--table", "ablation"), "own rows with --row"),
        (("--models", "vivim,unet", "--table", "ablation"), "A table belongs to one model"),
        (("--models", "vivim", "--table", "memory"), "only measures costs"),
        (("--row", "a: model=unet"), "need --models"),
        (("--models", "unet", "--row", "optimizer.lr=1"), "is not a row"),
        (("--models", "unet", "--row", "a: fast"), "'fast' is not a setting"),
        (("--models", "unet", "--row", "a: split.seed=1"), "sets split.seed, which all rows share"),
        (("--models", "unet", "--row", "a b:", "--row", "A/B:"), "much the same name"),
        (("--models", "unet", "--row", "a: model=unett"), "No model is called 'unett'"),
        (("--models", "unet", "--row", "a: optimizer.rl=1"), "Unknown key 'optimizer.rl'"),
        (("--models", "unet", "--test-setting", "metrics=[dice]"), "Give both"),
        (("--models", "unet", "--test-data", "echo-phantom", "--test-setting", "clip.frames=2"), "was fixed when"),
        (("--models", "unet", "--test-data", "echo-phantom", "--test-setting", "evaluate.map=[x:y]"), "rule x:y"),
    ],
)
def test_bad_rows_are_refused_before_the_first_run(refused, tmp_path, words, message):
    assert message in refused("compare", *words, *QUICK, "--out", tmp_path / "out")
    assert not list(tmp_path.rglob("run.json"))


@pytest.mark.slow
def test_a_third_partys_table_is_trained_tested_elsewhere_and_resumed(medvid, offer, tmp_path):
    offer(Table(summary="rates", rows=(Row("as usual"), Row("slow", {"optimizer.lr": 1e-5}))))
    words = ("compare", "--models", "unet", "--table", "lab", "--row", "with time: model=vivim", *QUICK)
    words += ("--test-data", "echo-phantom", "--test-setting", "dataset.cases=5", "--out", tmp_path)
    medvid(*words)
    runs = [tmp_path / name / "seed0" for name in ("as-usual", "slow", "with-time")]
    assert len({(run / "splits.json").read_text("utf-8") for run in runs}) == 1
    assert read_json(tmp_path / "comparison.json")["entries"][1]["training"]["steps"] == 1
    elsewhere = list(read_rows(tmp_path / "test-data" / "comparison.csv"))
    assert [row["model"] for row in elsewhere[:3]] == ["as usual", "slow", "with time"]
    assert "temporal-consistency" in elsewhere[0]
    kept = [runs[0] / "model.safetensors", *tmp_path.glob("test-data/as-usual-*/cases.csv")]
    before = [file.stat().st_mtime_ns for file in kept]
    write_json(runs[1] / "run.json", read_json(runs[1] / "run.json") | {"status": "stopped"})
    medvid(*words)
    assert [file.stat().st_mtime_ns for file in kept] == before
    assert read_json(runs[1] / "run.json")["status"] == "done"
    assert len(list(tmp_path.glob("test-data/as-usual-*"))) == 1


@pytest.mark.slow
def test_a_difference_that_all_rows_share_is_said_once_and_whole(medvid, tmp_path):
    medvid("compare", "--models", "unet", "--row", "a:", "--row", "b: optimizer.lr=1e-5", *QUICK, "--out", tmp_path)
    departure = "its test clips are not mirrored (Section 3.2)"
    runs = {"plan": tmp_path / "a" / "seed0", "command line": tmp_path / "b" / "seed0"}
    for origin, run in runs.items():
        differences = [f"clip.frames=4 instead of 5 ({origin})", departure]
        method = {"name": "paper", "source": "the lab's paper", "differences": differences}
        method["without_origins"] = ["clip.frames=4 instead of 5", departure]
        write_json(run / "run.json", read_json(run / "run.json") | {"method": method})
    medvid("compare", *runs.values(), "--no-cost", "--resamples", "100", "--out", tmp_path / "both")
    table = (tmp_path / "both" / "comparison.md").read_text("utf-8")
    assert f"Every row that has one: clip.frames=4 instead of 5; {departure}." in table
    assert table.count("instead of 5") == 1


@pytest.mark.slow
def test_a_table_of_costs_trains_nothing_and_keeps_its_rows(medvid, offer, monkeypatch, tmp_path):
    offer(Table(summary="memory", rows=(Row("short"),), costs_only=True))
    words = ("compare", "--models", "unet", "--table", "lab", *PHANTOM, "--out", tmp_path)
    medvid(*words)
    monkeypatch.setattr(untrained, "_measure_in_subprocess", pytest.fail)
    medvid(*words)
    (row,) = read_rows(tmp_path / "comparison.csv")
    assert float(row["training, MiB"]) > float(row["inference, MiB"]) > 0
    assert not list(tmp_path.rglob("run.json"))


@pytest.mark.parametrize(
    "error",
    [
        BrokenProcessPool(),
        RuntimeError("CUDA out of memory"),
        RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes."),
        RuntimeError("DefaultCPUAllocator: not enough memory: you tried to allocate 9 bytes."),  # on Windows
        MemoryError(),
    ],
)
def test_a_row_that_runs_out_of_memory_does_not_end_the_table(medvid, offer, monkeypatch, tmp_path, error):
    def measure(row, data, file):
        file.write_text(json.dumps({"inference, ms": 2.0, "inference, MiB": 5.0}))

    def submit(pool, job):
        job()
        future = Future()
        future.set_exception(error)
        return future

    monkeypatch.setattr(untrained, "_measure", measure)
    monkeypatch.setattr(untrained.ProcessPoolExecutor, "submit", submit)
    offer(Table(summary="memory", rows=(Row("long", {"clip.frames": 9}), Row("short")), costs_only=True))
    medvid("compare", "--models", "unet", "--table", "lab", *PHANTOM, "--out", tmp_path)
    assert (tmp_path / "comparison.md").read_text("utf-8").count("| 2 | 5 | out of memory |") == 2
