"""Runs are compared only if they can be, patient by patient, and the tables say what was measured and what was not."""

import argparse
import csv
import dataclasses
import json
import math
import re
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import yaml

from medvid.evaluation.analysis import contrast
from medvid.evaluation.analysis.case_results import CaseResults
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import read_finished
from medvid.evaluation.analysis.stored_predictions import read_scored
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.tables import write_tables
from medvid.experiments.compare import compare as comparing
from medvid.experiments.compare.cost import Cost, PeakMemory, SpikingEnergyEstimate, VideoCost
from medvid.experiments.compare.energy import Energy
from medvid.experiments.compare.grouping import group_seeds, read_groups
from medvid.experiments.compare.operations import ENERGY_CAVEAT
from medvid.experiments.compare.page import log_comparison, write_comparison
from medvid.experiments.compare.tables import list_tables
from medvid.experiments.train_many import TrainingRow, check_folders, train_rows
from medvid.reports.render.latex_text import escape_tex
from medvid.statistics.bootstrap import bootstrap
from medvid.statistics.intervals import mean_interval
from medvid.statistics.patients import group_by_patient, pair_by_patient
from medvid.statistics.permutation import swap_test
from medvid.system.console import open_console
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError, DataError, MedvidError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.io import checkpoint
from medvid_core.metrics.base import CaseMetric
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks.scored_case import ScoredCase
from medvid_standard.tools.compare import command as cli

VIEW = OutputSpec(name="view", task="classification", classes=("a2c", "a4c", "plax"))
RESAMPLES = 200


def cases(accuracy, patients=25, per_patient=2, seed=0):
    """Cases of three classes, of which about so many are called right."""
    rng = np.random.default_rng(seed)
    truth = np.random.default_rng(99)  # the same for every model
    found = []
    for patient in range(patients):
        for clip in range(per_patient):
            true = truth.integers(3)
            logits = rng.normal(0, 0.5, 3)
            logits[true if rng.random() < accuracy else (true + 1) % 3] += 3
            p = np.exp(logits) / np.exp(logits).sum()
            case_id, group_id = f"p{patient:02d}-{clip}", f"p{patient:02d}"
            true = {"view": np.array(float(true))}
            found.append(ScoredCase(case_id=case_id, group_id=group_id, predicted={"view": p}, true=true))
    return found


def finish(directory, scored, model="lab/cnn", outputs=(VIEW,), metrics=("accuracy", "f1"), seed=0, **changes):
    """Write a run directory as training leaves it."""
    record = {
        "status": "done",
        "split": "test",
        "metrics": dict.fromkeys(metrics, True),
        "dataset": {"name": "views", "fingerprint": "ab" * 32},
        "baselines": {"constant": {"accuracy": 0.34}},
        "versions": {"torch": "2"},
    } | changes.pop("record", {})
    settings = {"seed": seed, "preset": "tiny", "metrics": list(metrics), "evaluate": {"at": "source"}}
    settings |= {"model": {"name": model}} | changes.pop("settings", {})
    assert not changes
    built = build_metrics(metrics, outputs)
    rows = []
    for case in scored:
        row = CaseRow(case_id=case.case_id, group_id=case.group_id, frames=4, scored_frames=4)
        row.scored = case
        row |= make_case_columns(case, outputs)
        for metric in built:
            row |= metric.per_case(case) if isinstance(metric, CaseMetric) else {}
        rows.append(row)
    info = ModelInfo(model, "1.0", {}, tuple(outputs), ClipSpec(), 4, (32, 32))
    checkpoint.write(directory / "model.safetensors", {"x": torch.zeros(1)}, {"kind": "model", "model": info.to_dict()})
    write_tables(directory, rows, outputs)
    splits = {"train": ["other"], "val": [], "test": [case.case_id for case in scored]}
    (directory / "splits.json").write_text(json.dumps(splits))
    (directory / "run.json").write_text(json.dumps(record))
    (directory / "config.yaml").write_text(yaml.safe_dump(settings))
    return directory


def compare(runs, out, resamples=RESAMPLES):
    found = comparing.compare(read_groups(runs), resamples)
    write_comparison(found, out)
    return found


def read(out, kind):
    return (out / f"comparison.{kind}").read_text("utf-8")


@pytest.fixture
def pair(tmp_path):
    """Two models, the second better."""
    return [finish(tmp_path / "one", cases(0.55)), finish(tmp_path / "two", cases(0.9, seed=1), "lab/cnn-mamba")]


def relabelled(scored):
    """The same cases, of which the first and the last are said to be of another class."""
    other = lambda case: dataclasses.replace(case, true={"view": (case.true["view"] + 1) % 3})  # noqa: E731
    return [other(scored[0]), *scored[1:-1], other(scored[-1])]


OUTPUTS = (
    VIEW,
    OutputSpec(name="signs", task="multilabel", classes=("effusion", "b-lines")),
    OutputSpec(name="ef", task="regression", classes=("ef",), center=(55.0,), scale=(10.0,)),
    OutputSpec(name="volumes", task="regression", classes=("edv", "esv")),
    OutputSpec(name="grade", task="ordinal", classes=("none", "mild", "severe")),
    OutputSpec(name="phase", task="frame_classification", classes=("systole", "diastole")),
    OutputSpec(name="stall", task="anomaly", classes=("stall",)),
)


def of_all_tasks(number, known):
    rng = np.random.default_rng(number)
    frames = 3 + number
    return ScoredCase(
        case_id=f"case-{number}",
        group_id=f"patient-{number}",
        predicted={
            "view": rng.dirichlet(np.ones(3)),
            "signs": rng.random(2),
            "ef": rng.random(1) * 60,
            "volumes": rng.random(2) * 100,
            "grade": rng.random(2),
            "phase": rng.dirichlet(np.ones(2), frames),
            "stall": rng.normal(size=frames),
        },
        true={
            "view": np.array(2.0),
            "signs": np.array([1.0, 0.0]),
            "ef": np.array([57.25]),
            "volumes": np.array([120.5, 55.0]),
            "grade": np.array(1.0),
            "stall": np.array(1.0),
        }
        if known
        else {"ef": np.array([31.0])},
        true_frames={
            "phase": np.array([math.nan, *rng.integers(0, 2, frames - 1)]),
            "stall": rng.integers(0, 2, frames).astype(float),
        }
        if known
        else {},
    )


def same(one, other):
    assert one.keys() == other.keys()
    for name in one:
        np.testing.assert_array_equal(one[name], other[name])


def test_what_a_run_predicted_is_read_back_to_the_bit(tmp_path):
    """Every task, known and unknown, several frames: what the engine writes is what comparisons read."""
    wanted = [of_all_tasks(0, known=True), of_all_tasks(1, known=False)]
    finish(tmp_path / "run", wanted, outputs=OUTPUTS, metrics=("accuracy",))
    found = read_scored(tmp_path / "run", OUTPUTS)
    for one, other in zip(found, wanted, strict=True):
        assert (one.case_id, one.group_id) == (other.case_id, other.group_id)
        same(one.predicted, other.predicted)
        same(one.true, other.true)
        same(one.true_frames, other.true_frames)


def test_tables_that_do_not_hold_what_is_needed_are_refused(tmp_path):
    """A missing column, a class the model does not know, a missing table."""
    run = finish(tmp_path / "run", cases(0.5))
    more = dataclasses.replace(VIEW, classes=("a2c", "a4c", "plax", "psax"))
    with pytest.raises(DataError, match="lack the column 'p/view/psax'"):
        read_scored(run, [more])
    renamed = dataclasses.replace(VIEW, classes=("a2c", "a4c", "subcostal"))
    table = run / "cases.csv"
    table.write_text(table.read_text("utf-8").replace("p/view/plax", "p/view/subcostal"))
    with pytest.raises(DataError, match="'plax' is none of the classes a2c, a4c, subcostal"):
        read_scored(run, [renamed])
    with pytest.raises(DataError, match=r"There is no file .*frames\.csv"):
        read_scored(run, [OUTPUTS[-1]])


def values(comparison, label):
    return next(entry for entry in comparison.rows if entry.label == label).values


def test_values_and_intervals_are_those_of_the_statistics(pair, tmp_path):
    """Accuracy, a mean over cases, by the t-interval over patients; F1, of all together, by the bootstrap."""
    found = values(compare(pair, tmp_path / "out", resamples=RESAMPLES), "cnn")
    scored = cases(0.55)
    accuracy, f1 = build_metrics(("accuracy", "f1"), (VIEW,))
    right = {
        group: [accuracy.per_case(c)["accuracy"] for c in mine] for group, mine in group_by_patient(scored).items()
    }
    wanted = mean_interval(right)
    assert (found["accuracy"].value, found["accuracy"].low) == pytest.approx((wanted.value, wanted.low))
    drawn = bootstrap(group_by_patient(scored), f1.summarise, RESAMPLES)["f1"]
    assert (found["f1"].value, found["f1"].low, found["f1"].high) == pytest.approx((drawn.value, drawn.low, drawn.high))
    assert found["f1/plax"].value == pytest.approx(f1.summarise(scored)["f1/plax"])


def test_differences_are_found_where_they_are(pair, tmp_path):
    """The better model is better in both kinds of metric; one compared with its like is not."""
    like = finish(tmp_path / "like", cases(0.55, seed=2), "lab/gru")
    result = compare([*pair, like], tmp_path / "out", resamples=RESAMPLES)
    first, better, alike = result.rows
    assert not first.differences
    for name in ("accuracy", "f1"):
        found = better.differences[name]
        assert found.difference == pytest.approx(better.values[name].value - first.values[name].value)
        assert 0 < found.low < found.difference < found.high
        assert found.p_value < 0.02
        assert found.p_holm == pytest.approx(min(1, 2 * found.p_value))  # the smaller of two
        assert alike.differences[name].p_value > 0.05
        assert alike.differences[name].p_holm == pytest.approx(
            max(alike.differences[name].p_value, better.differences[name].p_holm)
        )


def test_differences_are_those_of_the_statistics(pair, tmp_path):
    """Drawing places of cases whose arrays stand ready gives, to the bit, what drawing the cases themselves gives."""
    found = compare(pair, tmp_path / "out", resamples=RESAMPLES).rows[1].differences["f1"]
    (f1,) = build_metrics(("f1",), (VIEW,))
    pairs = pair_by_patient(cases(0.9, seed=1), cases(0.55))

    def subtract(drawn):
        first, second = (f1.summarise(list(side))["f1"] for side in zip(*drawn, strict=True))
        return {"f1": first - second}

    wanted = bootstrap(pairs, subtract, RESAMPLES)["f1"]
    assert (found.difference, found.low, found.high) == (wanted.value, wanted.low, wanted.high)
    test = swap_test(pairs, f1.summarise, RESAMPLES)["f1"]
    assert (found.p_value, found.discordant) == (test.p_value, test.discordant)


class Counted(dict):
    """Says how often it was looked into."""

    looks = 0

    def __getitem__(self, name):
        Counted.looks += 1
        return super().__getitem__(name)


def test_resampling_does_not_gather_the_cases_anew():
    """Else a difference on a thousand cases takes minutes: what is drawn thousands of times is gathered once."""
    metrics = build_metrics(("f1", "auroc"), (VIEW,))
    scored = [dataclasses.replace(case, predicted=Counted(case.predicted)) for case in cases(0.6)]
    runs = [CaseResults(case.case_id, case.group_id, ({},), (case,)) for case in scored]
    Counted.looks = 0
    ModelScores(runs, metrics, {}, RESAMPLES).estimate_values()
    assert 0 < Counted.looks <= 4 * len(scored)


def test_each_model_is_resampled_once_however_many_rivals_it_has(tmp_path, monkeypatch):
    """Its own intervals and those of its differences come from the same draws."""
    resample = Mock(wraps=contrast.resample)
    monkeypatch.setattr(contrast, "resample", resample)
    runs = [finish(tmp_path / name, cases(0.6, seed=seed), f"lab/{name}") for seed, name in enumerate("abc")]
    found = compare(runs, tmp_path / "out", resamples=RESAMPLES)
    assert resample.call_count == 3
    assert all(row.differences["f1"].low < row.differences["f1"].high for row in found.rows[1:])


def test_patients_stay_paired_if_their_pseudonyms_come_in_another_order():
    """The same answers then still differ by nothing, in every resample."""
    metrics = build_metrics(("f1",), (VIEW,))

    def score(sign):
        runs = [
            CaseResults(case.case_id, f"{1000 + sign * number:016x}", ({},), (case,))
            for number, case in enumerate(cases(0.6))
        ]
        return ModelScores(runs, metrics, {}, RESAMPLES)

    ours = score(1)
    theirs = score(-1)
    assert theirs.estimate_values()["f1"].low < theirs.estimate_values()["f1"].high
    found = ours.estimate_differences(theirs)["f1"]
    assert found.difference == 0
    assert np.isnan([found.low, found.high]).all()


def test_seeds_of_one_model_are_one_row(tmp_path):
    """Each case counts with its mean over seeds; the spread over seeds is told beside the interval."""
    runs = [finish(tmp_path / f"s{k}", cases(0.6, seed=k), seed=k) for k in range(3)]
    other = [finish(tmp_path / f"o{k}", cases(0.7, seed=k), "lab/gru", seed=k) for k in range(3)]
    result = compare([*runs, *other], tmp_path / "out", resamples=RESAMPLES)
    assert [(entry.label, tuple(run.seed for run in entry.runs)) for entry in result.rows] == [
        ("cnn", (0, 1, 2)),
        ("gru", (0, 1, 2)),
    ]
    accuracy, f1 = build_metrics(("accuracy", "f1"), (VIEW,))
    for metric, name in ((accuracy, "accuracy"), (f1, "f1")):
        each = [metric.summarise(cases(0.6, seed=k))[name] for k in range(3)]
        found = values(result, "cnn")[name]
        assert found.of_seeds == pytest.approx(each)
        assert found.value == pytest.approx(np.mean(each))
        assert found.deviation == pytest.approx(np.std(each, ddof=1))
    shown = read(tmp_path / "out", "md")
    assert f"± {values(result, 'cnn')['accuracy'].deviation:.3f}" in shown
    assert "the ± describes the effect of another seed" in shown


def test_different_numbers_of_seeds_have_no_swap_test(tmp_path):
    """F1 of three seeds cannot be exchanged with that of one; accuracy, averaged per case, can."""
    runs = [finish(tmp_path / f"s{k}", cases(0.6, seed=k), seed=k) for k in range(2)]
    other = finish(tmp_path / "o", cases(0.7), "lab/gru")
    differences = compare([*runs, other], tmp_path / "out", resamples=RESAMPLES).rows[1].differences
    assert math.isnan(differences["f1"].p_value)
    assert "numbers of runs, not 1 and 2" in differences["f1"].note
    assert not math.isnan(differences["accuracy"].p_value)


def test_one_run_alone_is_a_table_with_one_row(pair, tmp_path):
    result = compare(pair[:1], tmp_path / "out", resamples=RESAMPLES)
    assert [table.title for table in list_tables(result)] == ["Accuracy on views", "Results"]
    rows = list(csv.DictReader((tmp_path / "out" / "comparison.csv").open(encoding="utf-8")))
    assert [row["model"] for row in rows] == ["cnn", "constant prediction"]


def test_every_recorded_trivial_predictor_is_copied(tmp_path):
    """What looks at no video stands in every table; what depends on the model, with the model."""
    baselines = {
        "untrained": {"accuracy": 0.11, "f1": None},
        "constant": {"accuracy": 0.34},
        "carry-forward": {"accuracy": 0.52, "f1": 0.51},
        "trend": {"accuracy": 0.53},
    }
    run = finish(tmp_path / "run", cases(0.6), record={"baselines": baselines})
    compare([run], tmp_path / "out")
    assert json.loads(read(tmp_path / "out", "json"))["entries"][0]["untrained"] == {"accuracy": 0.11}
    shown = (tmp_path / "out" / "comparison.md").read_text("utf-8")
    assert "| constant prediction |  | 0.340 | – |" in shown
    assert "| last value carried forward |  | 0.520 | 0.510 |" in shown
    assert "| straight line through earlier values |  | 0.530 | – |" in shown
    assert "untrained" not in shown
    written = json.loads((tmp_path / "out" / "comparison.json").read_text("utf-8"))
    assert written["baselines"] == {
        "constant": {"accuracy": 0.34},
        "carry-forward": {"accuracy": 0.52, "f1": 0.51},
        "trend": {"accuracy": 0.53},
    }
    model, *others = csv.DictReader((tmp_path / "out" / "comparison.csv").open(encoding="utf-8"))
    assert (model["accuracy:untrained"], model["f1:untrained"]) == ("0.11", "")
    assert [row["accuracy"] for row in others] == ["0.34", "0.52", "0.53"]
    assert "last value carried forward" in (tmp_path / "out" / "comparison.html").read_text("utf-8")
    assert "last value carried forward" in (tmp_path / "out" / "comparison.tex").read_text("utf-8")


def test_intervals_end_where_the_metric_does(tmp_path):
    """Three patients, half of them right: no table says that an accuracy may be negative, or above 1."""
    runs = [finish(tmp_path / str(k), cases(0.5, patients=3, seed=k), f"lab/{k}") for k in range(2)]
    first, other = compare(runs, tmp_path / "out", resamples=RESAMPLES).rows
    right = {
        group: [case.predicted["view"].argmax() == case.true["view"] for case in mine]
        for group, mine in group_by_patient(cases(0.5, patients=3)).items()
    }
    uncut = mean_interval(right)
    assert uncut.low < 0
    assert uncut.high > 1
    assert (first.values["accuracy"].low, first.values["accuracy"].high) == (0, 1)
    assert -1 <= other.differences["accuracy"].low <= other.differences["accuracy"].high <= 1
    for kind in ("md", "html"):
        assert f"{uncut.value:.3f} (0.000 to 1.000)" in read(tmp_path / "out", kind)
    assert re.search(rf"0 & {uncut.value:.3f} & .*\n & \(0.000 to 1.000\) & ", read(tmp_path / "out", "tex"))
    (row, *_) = csv.DictReader((tmp_path / "out" / "comparison.csv").open(encoding="utf-8"))
    assert (row["accuracy:low"], row["accuracy:high"]) == ("0.0", "1.0")


def test_an_error_that_may_be_large_is_not_cut_above(tmp_path):
    """Errors of a number end at 0, not at 1, however small they happen to be."""
    ef = OUTPUTS[2]

    def guessed(errors):
        return [
            ScoredCase(
                case_id=f"c{n}",
                group_id=f"p{n}",
                predicted={"ef": np.array([50.0 + error])},
                true={"ef": np.array([50.0])},
            )
            for n, error in enumerate(errors)
        ]

    run = finish(
        tmp_path / "run", guessed([0.0, 0.0, 0.9]), outputs=(ef,), metrics=("mae",), record={"metrics": {"mae": False}}
    )
    found = compare([run], tmp_path / "out", resamples=RESAMPLES).rows[0].values["mae"]
    assert found.low == 0
    assert found.high == pytest.approx(0.3 + 4.302653 * 0.3, rel=1e-5)


def test_the_same_runs_give_the_same_files(pair, tmp_path):
    for name in ("a", "b"):
        compare(pair, tmp_path / name, resamples=RESAMPLES)
    names = sorted(path.name for path in (tmp_path / "a").iterdir())
    assert names == ["comparison-details.tex", *(f"comparison.{kind}" for kind in ("csv", "html", "json", "md", "tex"))]
    for name in names:
        assert (tmp_path / "a" / name).read_bytes() == (tmp_path / "b" / name).read_bytes()


@pytest.mark.parametrize(
    "root", ["/home/ann/knees", "/home/ann/knees/manifest.csv", "C:\\Users\\ann\\knees", "s3://ann/knees"]
)
def test_the_data_are_named_after_their_folder(tmp_path, root):
    run = finish(tmp_path / "run", cases(0.6, 3), record={"dataset": {"name": "manifest", "root": root}})
    assert read_finished(run).data_name == "knees"


def test_few_patients_are_called_few(tmp_path):
    runs = [finish(tmp_path / str(k), cases(0.6, patients=3, seed=k), f"lab/{k}") for k in range(2)]
    compare(runs, tmp_path / "out", resamples=RESAMPLES)
    assert "n too small: 3 patients" in (tmp_path / "out" / "comparison.md").read_text("utf-8")
    assert "so that p cannot fall below" in (tmp_path / "out" / "comparison.html").read_text("utf-8")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"scored": relabelled(cases(0.6, seed=1))},
            r"ground truth of 2 .* 50 test cases.*true/view of 'p00-0': plax and a2c",
        ),
        (
            {"record": {"dataset": {"name": "views", "fingerprint": "cd" * 32}}},
            "differ in the fingerprint of their data",
        ),
        ({"record": {"split": "val"}}, "differ in the split"),
        ({"settings": {"evaluate": {"at": "model"}}}, r"differ in evaluate\.at \(source and model\)"),
        ({"settings": {"train": {"partial_classes": ["la"]}}}, r"differ in train\.partial_classes"),
        ({"metrics": ("balanced-accuracy",)}, "have no metric in common"),
        ({"outputs": (dataclasses.replace(VIEW, classes=("a", "b", "c")),)}, "differ in what they predict"),
        ({"record": {"status": "stopped"}}, r"has not finished \(status 'stopped'\)"),
        ({"model": "lab/cnn"}, "same model.*same settings and seed"),
    ],
)
def test_runs_that_cannot_be_compared_are_refused(tmp_path, change, message):
    """What differs is named, and nothing is written."""
    one = finish(tmp_path / "one", cases(0.6))
    two = finish(tmp_path / "two", **{"scored": cases(0.6, seed=1), "model": "lab/gru", **change})
    with pytest.raises(MedvidError, match=message):
        compare([one, two], tmp_path / "out", resamples=RESAMPLES)
    assert not any(tmp_path.glob("out/[!.]*"))


def test_runs_from_other_weights_are_not_averaged_as_seeds(tmp_path):
    starts = {"random": None, "tuned": {"file": "a", "sha256": "ab"}, "again": {"file": "copy", "sha256": "ab"}}
    runs = [
        read_finished(finish(tmp_path / name, cases(0.6), seed=seed, record={"begun_from": start}))
        for seed, (name, start) in enumerate(starts.items())
    ]
    seeds = {label: [run.seed for run in group] for label, group in group_seeds(runs).items()}
    assert seeds == {"cnn (random)": [0], "cnn (tuned)": [1, 2]}


def test_recordings_damaged_between_two_runs_are_told_of(tmp_path):
    data = {"name": "views", "fingerprint": "ab" * 32}
    one, two = (
        finish(tmp_path / model, cases(0.6, seed=n), model, record={"dataset": {**data, "recordings": f"{n}"}})
        for n, model in enumerate(("lab/cnn", "lab/gru"))
    )
    found = compare([one, two], tmp_path / "out", resamples=RESAMPLES)
    assert "Some recordings were damaged, repaired or replaced between the runs." in map(str, found.notes)


def test_other_labels_of_frames_are_refused(tmp_path):
    """What is true of frames stands in a table of its own; so does what was measured before, in a column."""
    stall, ef = OUTPUTS[-1], OUTPUTS[2]

    def runs(name, output, change):
        scored = [of_all_tasks(n, known=True) for n in range(3)]
        other = [*scored[:2], change(scored[2])]
        words = {"outputs": (output,), "metrics": ("mae",) if output is ef else ("frame-auroc",)}
        one = finish(tmp_path / f"{name}-one", scored, **words)
        return [one, finish(tmp_path / f"{name}-two", other, "lab/gru", **words)]

    def turned(case):
        return dataclasses.replace(case, true_frames={"stall": 1 - case.true_frames["stall"]})

    message = r"ground truth of 1 .* 3 test cases.*stall.*frames of 'case-2'"
    with pytest.raises(DataError, match=message):
        compare(runs("frames", stall, turned), tmp_path / "out")
    with pytest.raises(DataError, match=message):
        compare(runs("unknown", stall, lambda case: dataclasses.replace(case, true_frames={})), tmp_path / "out")
    with pytest.raises(DataError, match=r"e\.g\. true/ef of 'case-2': 57\.25 and unknown\."):
        compare(runs("number", ef, lambda case: dataclasses.replace(case, true={})), tmp_path / "out")


def test_alarm_thresholds_are_those_of_each_run(assert_mentions, tmp_path):
    """Recorded ones are kept, also while resampling; where none are, a note says on what they were chosen."""
    stall, name = OUTPUTS[-1], "sensitivity-at-95-specificity"
    scored = [of_all_tasks(n, known=True) for n in range(6)]
    words = {"outputs": (stall,), "metrics": (name,)}
    low, high = {"frame": -9.0, "video": -9.0}, {"frame": 9.0, "video": 9.0}
    runs = [
        finish(tmp_path / kind, scored, f"lab/{kind}", **words, record={"alarm_thresholds": {"stall": limits}})
        for kind, limits in (("low", low), ("high", high))
    ]
    found = compare(runs, tmp_path / "out", resamples=RESAMPLES)
    shown = [(entry.values[name].low, entry.values[name].value, entry.values[name].high) for entry in found.rows]
    assert np.round(shown, 2).tolist() == [[0.57, 1, 1], [0, 0, 0.43]]  # five patients have abnormal frames
    assert found.rows[1].differences[name].difference == -1
    assert not found.notes
    without = finish(tmp_path / "without", scored, "lab/without", **words)
    assert_mentions(
        compare([without], tmp_path / "alone", resamples=RESAMPLES).notes[0].text,
        "without:",
        "alarm thresholds of stall",
        "very cases",
        "(test)",
    )


def test_what_was_measured_before_is_read_back(tmp_path):
    """Of the cases that have a history; a table in which none has does not know the column."""
    known = [of_all_tasks(n, known=True) for n in range(2)]
    first = dataclasses.replace(known[0], last={"ef": np.array([61.5]), "volumes": np.array([120.0, math.nan])})
    run = finish(tmp_path / "run", [first, known[1]], outputs=OUTPUTS, metrics=("accuracy",))
    found = read_scored(run, OUTPUTS)
    same(found[0].last, first.last)
    assert [dict(case.last) for case in found[1:]] == [{}]
    run = finish(tmp_path / "without", known, outputs=OUTPUTS, metrics=("accuracy",))
    assert "last/" not in (run / "cases.csv").read_text("utf-8")
    assert [dict(case.last) for case in read_scored(run, OUTPUTS)] == [{}, {}]


def test_other_test_cases_are_refused(tmp_path):
    """A case more, or one that could not be read: the mean of the others is no comparison."""
    one = finish(tmp_path / "one", cases(0.6))
    two = finish(tmp_path / "two", cases(0.6, patients=24), "lab/gru")
    with pytest.raises(DataError, match=r"same test cases \(2 .*'p24-0'"):
        compare([one, two], tmp_path / "out")
    with pytest.raises(DataError, match="not a run directory"):
        compare([one, tmp_path], tmp_path / "out")
    with pytest.raises(ConfigError, match="There is nothing to compare"):
        compare([], tmp_path / "out")


@pytest.mark.parametrize(
    ("other", "labels"),
    [
        ({}, ["cnn (optimizer.lr=0.1)", "cnn (optimizer.lr=0.2)", "gru"]),
        ({"betas": "x" * 80}, ["cnn (first)", "cnn (second)", "gru"]),  # too long to name
    ],
)
def test_models_of_one_name_are_told_apart(tmp_path, other, labels):
    """By the settings in which they differ; where these are too many, by their folders."""
    runs = [
        finish(tmp_path / "first", cases(0.6), settings={"optimizer": {"lr": 0.1}}),
        finish(tmp_path / "second", cases(0.6, seed=1), settings={"optimizer": {"lr": 0.2, **other}}),
        finish(tmp_path / "third", cases(0.6, seed=2), "lab/gru"),
    ]
    assert list(group_seeds([read_finished(run) for run in runs])) == labels


def a_cost(joules=None, rates=None, acs=0):
    source = "n/a on this machine: no counter" if joules is None else "RAPL counter of the whole processor"
    return Cost(
        parameters=1_500_000,
        trained_parameters=1_500_000,
        gflop_per_clip=2.5,
        gflop_per_frame=0.5,
        latency_s=0.012,
        latency_p95_s=0.015,
        latency_min_s=0.011,
        timed_calls=100,
        clips_per_s=140.0,
        best_batch=8,
        memory=PeakMemory(12.0, 34.0),
        energy=Energy(joules, None if joules is None else joules / 2, source),
        estimate=SpikingEnergyEstimate(1_250_000_000, acs, rates or {}, 5.75e-3),
        frames=5,
        size=(32, 32),
        device="x86_64, CPU",
        threads=2,
        precision="float32",
        scan="",
        versions={"python": "3", "torch": "2"},
        load_average=4.2,
        video=VideoCost(20, 0.004, 0.001, None if joules is None else joules / 4, 2e-3),
    )


@pytest.fixture
def with_cost(pair, tmp_path):
    found = compare(pair, tmp_path / "plain", resamples=RESAMPLES)
    costs = (a_cost(joules=0.8), a_cost(rates={"lif1": 0.18, "lif2": 0.0}, acs=7_800_000))
    entries = [dataclasses.replace(entry, cost=cost) for entry, cost in zip(found.rows, costs, strict=True)]
    return dataclasses.replace(found, rows=tuple(entries))


def test_measured_and_estimated_stand_apart(with_cost, tmp_path):
    """An estimate never fills the gap of a measurement, and never stands without its caveat."""
    by_title = {table.title: table for table in list_tables(with_cost)}
    assert list(by_title) == [
        "Accuracy on views",
        "Results",
        "Differences from cnn",
        "Settings that differ",
        "Cost of a video",
        "Cost, measured",
        "Energy, estimated",
        "Spike rates of cnn-mamba",
    ]
    measured, estimated = by_title["Cost, measured"], by_title["Energy, estimated"]
    assert not any("estimate" in name or "MAC" in name for name in measured.head)
    assert [row[-2:] for row in measured.rows] == [["0.8", "0.4"], ["n/a", "n/a"]]
    assert [row[measured.head.index("memory, MiB")] for row in measured.rows] == ["12", "12"]
    assert measured.after.count("5 frames of 32 x 32 per clip") == 1
    assert measured.after.startswith("All rows: measured on x86_64, CPU, 2 threads, float32, torch 2; ")
    assert "cnn-mamba: energy: n/a on this machine: no counter." in measured.after
    assert measured.after.count("load average 4.2") == 1
    assert [row[1:] for row in estimated.rows] == [
        ["–", "1,250", "0", "5,750", "2,000"],
        ["9", "1,250", "7.8", "5,750", "2,000"],
    ]
    assert estimated.after == f"cnn-mamba: 1 layer never received a spike. {ENERGY_CAVEAT}"
    assert [row[-1] for row in by_title["Cost of a video"].rows] == ["0.2", "n/a"]
    assert by_title["Spike rates of cnn-mamba"].rows == [["lif1", "18"], ["lif2", "0"]]
    write_comparison(with_cost, tmp_path / "out")
    assert "| lif1 | 18 |" in (tmp_path / "out" / "comparison.md").read_text("utf-8")
    assert '<th scope="row">lif1</th><td>18</td>' in (tmp_path / "out" / "comparison.html").read_text("utf-8")
    for kind in ("md", "html", "json"):
        assert "arXiv 2409.08290" in (tmp_path / "out" / f"comparison.{kind}").read_text("utf-8")
    rows = list(csv.DictReader((tmp_path / "out" / "comparison.csv").open(encoding="utf-8")))
    assert [row["energy per clip, J"] for row in rows] == ["0.8", "", ""]  # the last is the constant prediction
    assert [row["(estimated) estimated energy per clip, µJ"] for row in rows] == ["5750.0", "5750.0", ""]
    assert (
        json.loads((tmp_path / "out" / "comparison.json").read_text("utf-8"))["entries"][0]["cost"]["latency_s"]
        == 0.012
    )


@pytest.mark.parametrize(
    ("outputs", "metrics", "shown"),
    [
        ((VIEW,), ("f1", "accuracy"), ["F1 ↑", "F1, a2c ↑", "F1, a4c ↑", "F1, plax ↑"]),
        ((VIEW,), ("accuracy", "recall"), ["Accuracy ↑", "Recall, a2c ↑", "Recall, a4c ↑", "Recall, plax ↑"]),
        (
            (VIEW,),
            ("balanced-accuracy",),
            ["Balanced accuracy ↑", "Sensitivity, a2c ↑", "Sensitivity, a4c ↑", "Sensitivity, plax ↑"],
        ),
        ((OUTPUTS[2],), ("r2", "mae"), ["R² ↑"]),
        ((OUTPUTS[2], OUTPUTS[3]), ("r2", "mae"), ["R², ef ↑", "R², volumes ↑"]),
    ],
)
def test_the_first_table_has_the_first_metric_and_its_classes(tmp_path, outputs, metrics, shown):
    run = finish(tmp_path / "run", [of_all_tasks(n, known=True) for n in range(3)], outputs=outputs, metrics=metrics)
    assert list_tables(comparing.compare(read_groups([run]), RESAMPLES))[0].head == ["model", *shown]


def test_the_first_table_has_the_difference_and_the_cost_under_a_short_caption(with_cost):
    table = list_tables(with_cost)[0]
    gap = with_cost.rows[1].differences["accuracy"]
    better = dict(zip(table.head, table.rows[1], strict=True))
    assert better["difference"] == f"{gap.difference:.3f} ({gap.low:.3f} to {gap.high:.3f})"
    assert [better[name] for name in ("parameters, M", "GFLOP per frame", "frames/s")] == ["1.5", "0.5", "250"]
    assert table.lead == (
        "50 cases of 25 patients, test split; one seed. Brackets hold 95 % intervals over patients. "
        "Differences from cnn are paired by patient; p is from a permutation test. The rows differ in network. "
        "Operations and speed are those of a whole video (x86_64, CPU, 2 threads, not idle)."
    )


def test_rows_without_spikes_or_a_counter_have_no_energy(with_cost):
    rows = tuple(dataclasses.replace(entry, cost=a_cost()) for entry in with_cost.rows)
    tables = list_tables(dataclasses.replace(with_cost, rows=rows))
    assert [table.title for table in tables[-2:]] == ["Cost of a video", "Cost, measured"]
    assert not any("energy" in heading for table in tables for heading in table.head)


PAPER = {"name": "paper", "source": "its paper", "differences": ["one", "two"]}


@pytest.mark.parametrize(
    ("record", "settings", "label", "sentence"),
    [
        ({"method": PAPER}, {"train.short_run": True}, "cnn (short run)", "a short run with a recipe of its own"),
        ({"method": PAPER}, {"train.short_run": False}, "cnn (modified)", "2 differences from the method of its paper"),
        ({"model": {"variant": "smaller"}}, {}, "cnn (modified)", "a variant, not the published network"),
        ({"method": PAPER | {"differences": []}, "model": {"variant": "the method"}}, {}, "cnn", ""),
    ],
)
def test_the_table_for_a_paper_marks_what_is_not_as_published(tmp_path, record, settings, label, sentence):
    found = comparing.compare(read_groups([finish(tmp_path / "run", cases(0.9), record=record)]), RESAMPLES)
    found.rows[0].trained.settings.update(settings)
    table = list_tables(found)[0]
    assert table.rows[0][0] == label
    assert (f"cnn: {sentence}" in table.lead) == bool(sentence)


def test_the_caption_names_no_setting(with_cost):
    keys = ("optimizer.lr", "loss.name", "loss.edge", "train.accumulate")
    differing = {key: {"cnn": "1", "other": "2"} for key in keys}
    table = list_tables(dataclasses.replace(with_cost, differing_settings=differing))[0]
    assert "The rows differ in loss, optimiser and other details of training." in table.lead


@pytest.mark.parametrize(
    ("keys", "sentences"),
    [
        (["evaluate.frames_alone", "evaluate.changed_cases", "evaluate.overlays"], []),
        (["evaluate.prevalence", "evaluate.consecutive", "evaluate.batch_size"], []),
        (["model", "evaluate.frames_alone"], ["The rows differ in network"]),
        (["evaluate.at", "evaluate.frames_alone"], ["The rows differ in scoring"]),
    ],
)
def test_the_caption_leaves_out_settings_that_change_no_score(with_cost, keys, sentences):
    differing = {key: {"cnn": "1", "other": "2"} for key in keys}
    table = list_tables(dataclasses.replace(with_cost, differing_settings=differing))[0]
    assert [sentence for sentence in table.lead.split(". ") if "rows differ" in sentence] == sentences


def test_the_latex_keeps_the_cautions(tmp_path):
    record = {"split": "val", "dataset": {"name": "views", "synthetic": True}}
    compare([finish(tmp_path / "run", cases(0.6, 3), record=record)], tmp_path / "out")
    for caution in ("The data are synthetic.", "the results are too optimistic", "n too small: 3 patients"):
        assert caution in read(tmp_path / "out", "tex")


def test_runs_whose_code_is_absent_are_compared_without_their_speed(tmp_path):
    run = finish(tmp_path / "run", cases(0.9), record={"model": {"parameters": 84}})
    command(run, "--out", tmp_path / "out", "--resamples", 100)
    shown = read(tmp_path / "out", "md")
    assert "cnn: Operations and speed were not measured. " in shown
    assert " | 0.000084 |\n" in shown
    assert "frames/s" not in shown


def test_the_load_of_the_machine_is_read_before_our_own(pair, tmp_path, monkeypatch):
    """Once, as the command begins: from then on the load is ours, and every model but the first would be accused."""
    loads = iter([0.25])
    monkeypatch.setattr(cli.os, "getloadavg", lambda: (next(loads), 9.0, 9.0), raising=False)
    given = []
    monkeypatch.setattr(
        "medvid.experiments.compare.experiment.measure_cost", lambda *words: given.append(words[-1]) or a_cost()
    )
    command(*pair, "--out", tmp_path / "out", "--resamples", 100)
    assert given == [0.25, 0.25]


@pytest.mark.slow
def test_time_is_drawn_only_where_it_was_measured(with_cost, pair, tmp_path):
    write_comparison(with_cost, tmp_path / "timed")
    assert "Accuracy of every model against the time of a frame" in read(tmp_path / "timed", "html")
    compare(pair, tmp_path / "out", resamples=RESAMPLES)
    assert "against the time of a frame" not in read(tmp_path / "out", "html")
    assert "Accuracy of every row with 95 % interval" in read(tmp_path / "out", "html")


def test_a_row_that_learnt_nothing_is_marked_and_is_still_compared(tmp_path):
    runs = [
        finish(tmp_path / name, cases(share, seed=n), f"lab/{name}", record={"results": {"accuracy": share}})
        for n, (name, share) in enumerate({"blind": 0.3, "fair": 0.6, "good": 0.9, "lucky": 0.36}.items())
    ]
    found = compare(runs, tmp_path / "out", resamples=RESAMPLES)
    assert found.reference == "blind"
    assert [bool(entry.differences) for entry in found.rows] == [False, True, True, True]
    second = compare([runs[1], runs[0]], tmp_path / "second").rows
    assert second[1].label == "blind (no result)"
    assert second[1].differences["accuracy"].difference == -found.rows[1].differences["accuracy"].difference < 0
    assert found.notes[1].text == "lucky: The model does not beat the constant prediction (0.340)."
    for kind in ("md", "tex", "html"):
        assert "blind (no result)" in (tmp_path / "out" / f"comparison.{kind}").read_text("utf-8")
    for kind in ("csv", "json"):
        assert "does not beat the constant prediction" in (tmp_path / "out" / f"comparison.{kind}").read_text("utf-8")


def test_methods_are_named_with_their_differences_and_the_length_of_each_row(tmp_path):
    runs = []
    for name, own in {"cnn": [], "gru": ["it has no flow."]}.items():
        method = {"name": "paper", "source": "the lab's paper", "without_origins": ["frames are smaller.", *own]}
        method["differences"] = method["without_origins"]
        runs.append(finish(tmp_path / name, cases(0.6), f"lab/{name}", record={"method": method, "seconds": 90}))
        (runs[-1] / StoredRun.LOG).write_text(json.dumps({"kind": "result", "step": 120}))
    table = next(
        each for each in list_tables(compare(runs, tmp_path / "out", resamples=100)) if each.title == "Training"
    )
    assert table.rows[1] == ["gru", "paper (the lab's paper)", "4 x 32 x 32", "120", "1.5"]
    assert table.after.count("frames are smaller") == 1
    assert table.after.endswith(" gru: it has no flow.")


def test_the_console_gives_each_row_one_line_and_says_a_shared_doubt_once(tmp_path, capsys):
    record = {"baselines": {"constant": {"accuracy": 0.55}}}
    runs = [finish(tmp_path / str(n), cases(0.55, 6, seed=n), f"lab/m{n}", record=record) for n in range(3)]
    found = compare(runs, tmp_path / "out")
    with open_console("compare"):
        log_comparison(Progress(), found, tmp_path / "out")
    printed = capsys.readouterr()
    head, *lines, legend = printed.out.strip().splitlines()
    assert head.split() == ["model", "Accuracy", "↑", "difference", "p"]
    assert [line.split()[0] for line in lines] == ["m0", "m1", "m2", "constant"]
    assert lines[1].split()[1] == f"{found.rows[1]['accuracy'].value:.3f}"
    assert legend.startswith("12 cases of 6 patients of views; in brackets the 95 % interval. Differences are from m0")
    assert printed.err.splitlines()[:-1] == [
        "differ   only in model",
        "caution  All rows: The model may be no better than the constant prediction (0.550).",
    ]


def test_names_cannot_break_the_tables(tmp_path):
    """A name is a name: in LaTeX, in Markdown, in HTML."""
    evil = "a|b_<script>alert(1)</script>&amp;%$#{}~^\\"
    run = finish(tmp_path / "one", cases(0.6), f"lab/{evil.replace('/', '')}")
    out = tmp_path / "out"
    shown = compare([run], out)
    assert "<script" not in read(out, "html")
    assert "not a medical device" in read(out, "html")
    for synthetic in (True, False):
        shown.first_run.data["synthetic"] = synthetic
        write_comparison(shown, out)
        assert ("The data are synthetic" in read(out, "html")) == synthetic
    assert "a|b_&lt;script&gt;" in read(out, "html")
    assert "a\\|b_&lt;script>" in read(out, "md")
    row = next(line for line in read(out, "tex").splitlines() if line.startswith(r"a\textbar{}b"))
    assert row.startswith(r"a\textbar{}b\_\textless{}script\textgreater{}alert(1)")
    assert escape_tex("±µ5 % ↑") == r"$\pm$$\mu$5 \% $\uparrow$"
    assert escape_tex("\\^~{}$#&_") == r"\textbackslash{}\textasciicircum{}\textasciitilde{}\{\}\$\#\&\_"


QUICK = ("preset=tiny", "dataset.cases=8", "dataset.frames=3", "dataset.size=[32,32]", "train.max_steps=1")
QUICK += ("evaluate.overlays=0", "split.test=0.5", "metrics=[dice,mae]")


def train_missing(models, data, seeds, settings, out, say):
    check_folders(out, models)
    runs = train_rows([TrainingRow(model, model, settings) for model in models], data, seeds, out, say)
    return [run for of_model in runs.values() for run in of_model]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A comparison of one model with two seeds, trained by the command, and what it said."""
    out = tmp_path_factory.mktemp("compare")
    said = []
    runs = train_missing(["unet"], None, 2, QUICK, out, said.append)
    return out, runs, said


def command(*words):
    parser = argparse.ArgumentParser()
    cli.add_arguments(parser)
    with open_console("compare"):
        cli.run(parser.parse_args([str(word) for word in words]))


@pytest.mark.slow
def test_models_are_trained_and_masks_compared(trained, tmp_path, capsys):
    """Two seeds on the same split; the values are those the runs report."""
    out, runs, said = trained
    assert runs == [out / "unet" / "seed0", out / "unet" / "seed1"]
    assert said == ["training run 1 of 2, unet with seed 0", "training run 2 of 2, unet with seed 1"]
    finished = [read_finished(run) for run in runs]
    assert finished[0].splits == finished[1].splits
    command(*runs, "--out", tmp_path / "out", "--no-cost", "--resamples", 200)
    printed = capsys.readouterr().out
    assert "4 cases of 4 patients of echo-phantom" in printed
    assert "\nconstant prediction  " in printed
    row, _ = csv.DictReader((tmp_path / "out" / "comparison.csv").open(encoding="utf-8"))
    for name in ("dice", "dice/lv", "mae"):
        each = [run.record["results"][name] for run in finished]
        assert float(row[name]) == pytest.approx(np.mean(each), nan_ok=True)
    assert "dice:low" in row
    assert "clips/s" not in row


@pytest.mark.slow
def test_finished_runs_are_kept_and_stopped_ones_go_on(trained):
    """Nothing is trained twice; a run that lost its end gets the same end again."""
    out, runs, _ = trained
    before = (runs[0] / "model.safetensors").read_bytes(), (runs[1] / "cases.csv").read_bytes()
    record = json.loads((runs[1] / "run.json").read_text("utf-8"))
    (runs[1] / "run.json").write_text(json.dumps(record | {"status": "stopped"}))
    touched = (runs[0] / "model.safetensors").stat().st_mtime_ns
    said = []
    assert train_missing(["unet"], None, 2, QUICK, out, said.append) == runs
    assert said.pop(0) == "reusing  1 of 2 runs, trained earlier"
    assert said[0] == f"kept     run 1 of 2, unet with seed 0: {runs[0]}"
    assert said[1] == "resuming run 2 of 2, unet with seed 1"
    assert (runs[0] / "model.safetensors").stat().st_mtime_ns == touched
    assert (runs[0] / "model.safetensors").read_bytes() == before[0]
    assert (runs[1] / "cases.csv").read_bytes() == before[1]
    (runs[1] / "cases.csv").unlink()  # as a run leaves it that was killed before it wrote its tables
    with pytest.raises(DataError, match=r"has not finished \(status 'done', no cases\.csv\)\. Resume with: medvid-run"):
        read_finished(runs[1])
    train_missing(["unet"], None, 2, QUICK, out, said.append)
    assert said[-1] == "resuming run 2 of 2, unet with seed 1"
    assert (runs[1] / "cases.csv").read_bytes() == before[1]


@pytest.mark.slow
def test_trackers_may_differ(trained):
    """They change nothing of what is learnt: the runs are kept, and are still seeds of one model."""
    out, runs, _ = trained
    said = []
    train_missing(["unet"], None, 2, (*QUICK, "train.trackers=[tensorboard]"), out, said.append)
    assert [line.split()[0] for line in said] == ["reusing", "kept", "kept"]
    one, other = map(read_finished, runs)
    told = dataclasses.replace(other, settings={**other.settings, "train.trackers": ["tensorboard"]})
    assert len(group_seeds([one, told])) == 1


def test_what_cannot_be_trained_is_refused_before_anything_is(trained, tmp_path):
    """Other settings than those of a run that is there; models twice; no seeds."""
    out, runs, _ = trained
    plan = lambda models, settings=QUICK, seeds=1: train_missing(  # noqa: E731
        models, None, seeds, settings, out, pytest.fail
    )
    with pytest.raises(ConfigError, match=re.escape(f"{runs[0]} was trained with train.max_steps=1, not 2")):
        plan(["unet"], (*QUICK, "train.max_steps=2"))
    with pytest.raises(ConfigError, match="--models names unet twice"):
        plan(["unet", "unet"])
    with pytest.raises(ConfigError, match="--seeds 0 cannot be used"):
        plan(["unet"], seeds=0)
    with pytest.raises(MedvidError, match="No model is called 'unett'"):
        plan(["unet", "unett"])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "takes either finished runs"),
        (("--models", "unet", "some/run"), "takes either finished runs"),
        (("some/run", "train.epochs=3"), "Finished runs have their settings and data"),
        (("some/run", "--data", "views"), "Finished runs have their settings and data"),
        (("some/run", "--resamples", "3"), "--resamples 3 cannot be used"),
    ],
)
def test_arguments_that_do_not_go_together_are_refused(tmp_path, words, message):
    with pytest.raises(ConfigError, match=message):
        command(*words, "--out", tmp_path / "out")


def test_no_private_folder_reaches_the_names_of_rows_or_the_latex(tmp_path):
    def start(folder, labels):
        return finish(tmp_path / folder, cases(0.9), settings={"dataset": {"labels": str(tmp_path / labels)}})

    found = compare([start("a/run", "x/labels.csv"), start("b/run", "y/labels.csv")], tmp_path / "out")
    assert [entry.name.rpartition(" ")[2] for entry in found.rows] == ["(a/run)", "(b/run)"]
    details = (tmp_path / "out/comparison-details.tex").read_text("utf-8")
    assert "/labels.csv" in details
    assert escape_tex(tmp_path.name) not in details + read(tmp_path / "out", "tex")


def test_runs_without_a_name_are_called_after_their_model_beside_named_ones(pair, refused, tmp_path):
    words = ("--no-cost", "--resamples", 100, "--out", tmp_path / "out")
    runs, _ = cli._separate_runs_and_settings([str(pair[0]), f"Ours={pair[1]}"], takes_settings=False)
    assert list(read_groups(runs)) == ["cnn", "Ours"]
    assert "Two rows would be called cnn" in refused("compare", pair[0], f"cnn={pair[1]}", *words)


def test_rows_that_were_scored_on_other_frames_get_a_caution(pair, tmp_path):
    assert "same frames" not in str(compare(pair, tmp_path / "out").notes)
    table = pair[1] / "cases.csv"
    table.write_text(table.read_text("utf-8").replace(",4,4,", ",4,3,"), "utf-8")
    compare(pair, tmp_path / "out")
    assert "The rows were not scored on the same frames." in read(tmp_path / "out", "tex")
