"""`StoredRun` reads the folder of a run, of an evaluation and of a cross-validation, and nothing else does."""

import ast
import json
import math
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from medvid.runs.records import truncate_log
from medvid_core import CheckpointError, DataError, StoredRun
from medvid_core.runs.record import Run

ROOT = Path(__file__).parents[2]
GRADE = {"name": "grade", "task": "classification", "classes": ["0", "1"]}


def folder(path, files):
    path.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (path / name).write_text(content if isinstance(content, str) else json.dumps(content), "utf-8")
    return StoredRun(path)


def test_a_finished_run(tiny_run):
    run, record = StoredRun(str(tiny_run)), json.loads((tiny_run / "run.json").read_text("utf-8"))
    assert (run.kind, run.status, run.finished, run.model_name, run.synthetic) == ("run", "done", True, "unet", True)
    assert run.record == record
    assert (Path(run), os.fspath(run), str(run)) == (tiny_run, str(tiny_run), str(tiny_run))
    assert (run.model_file, run.config_file) == (tiny_run / "model.safetensors", tiny_run / "config.yaml")
    assert run.report == tiny_run / "report.html"
    baselines = {f"baseline/{name}": record["baselines"][name]["dice"] for name in ("untrained", "constant")}
    no_interval = {"low": math.nan, "high": math.nan}  # there are too few test patients
    wanted = {"metric": "dice", "value": record["results"]["dice"], **no_interval, **baselines}
    assert run.summary[0] == pytest.approx(wanted, nan_ok=True)
    assert [row["metric"] for row in run.summary] == list(record["results"])
    assert [row["case_id"] for row in run.cases] == run.splits["test"]
    assert sum(row["dice"] for row in run.cases) / len(run.cases) == pytest.approx(record["results"]["dice"])
    assert (run.frames, run.runs) == ([], ())
    assert (run.log[0]["kind"], run.log[-1]["kind"]) == ("train", "result")
    assert StoredRun.of_model(run / run.BEST) == StoredRun.of_model(run.model_file) == StoredRun(run)
    assert repr(run) == f"<StoredRun {tiny_run}: run of unet, done, dice {record['results']['dice']:.4f}>"


def test_an_evaluation_has_numbers_but_ids_and_classes_stay_text(tmp_path):
    record = {"model": {"name": "a/b"}, "dataset": {"outputs": [GRADE]}, "results": {"accuracy": 0.5, "auc": None}}
    record["intervals"] = {"accuracy": [0.25, 0.75]}
    cases = (
        "case_id,group_id,frames,true/grade,predicted/grade,p/grade/1,why,problem\n007,1,8,0,1,0.75,cut,\n8,1,9,,0,,,\n"
    )
    frames = "case_id,frame,predicted/grade\n007,0,1\n"
    run = folder(tmp_path, {"summary.json": record, "cases.csv": cases, "frames.csv": frames})
    assert (run.kind, run.is_run, run.finished, run.report.name) == ("evaluation", False, True, "evaluation.html")
    assert (run.model_name, run.config_file, run.splits, run.log, run.training_record) == ("b", None, {}, [], {})
    first, second = run.cases
    assert list(first.values()) == ["007", "1", 8, "0", "1", 0.75, "cut", ""]
    assert type(first["frames"]) is int
    assert math.isnan(second["p/grade/1"])
    assert run.frames == [{"case_id": "007", "frame": 0, "predicted/grade": "1"}]
    assert run.summary[0] == {"metric": "accuracy", "value": 0.5, "low": 0.25, "high": 0.75}
    assert math.isnan(run.summary[1]["value"])


def test_a_cross_validation_knows_its_runs(tmp_path):
    run = folder(tmp_path, {"folds.json": {"folds": [{}, {}]}})
    with pytest.raises(CheckpointError, match=r"has not finished: it holds no cv\.json"):
        _ = run.runs
    pooled = {"dice": {"value": 0.5, "low": 0.25, "high": 0.75, "level": 0.95}}
    record = {"model": "a/b", "runs": ["fold0", "fold1"], "pooled": pooled, "outputs": [GRADE]}
    run = folder(tmp_path, {"cv.json": record, "cases.csv": "case_id,fold,predicted/grade\nx,1,0\n"})
    assert run.runs == (StoredRun(tmp_path / "fold0"), StoredRun(tmp_path / "fold1"))
    assert (run.kind, run.model_name, run.finished, run.report.name) == ("cv", "b", True, "cv.html")
    assert run.summary == [{"metric": "dice", "value": 0.5, "low": 0.25, "high": 0.75}]
    assert run.cases == [{"case_id": "x", "fold": 1, "predicted/grade": "0"}]


@pytest.mark.parametrize(
    ("files", "shown", "sentence"),
    [
        ({}, "no run", r"not a run directory.* run\.json"),
        ({"run.json": "{"}, "damaged", r"run\.json is damaged"),
        ({"run.json": {"format": 99}}, "damaged", "written by a later version"),
        ({"run.json": {"status": "stopped"}}, "run of model, stopped", r"not finished \(status 'stopped', no model"),
    ],
)
def test_a_folder_without_a_result_says_why_and_can_be_shown(tmp_path, files, shown, sentence):
    run = folder(tmp_path, files)
    with pytest.raises(DataError, match=sentence):
        _ = run.summary
    assert repr(run) == f"<StoredRun {tmp_path}: {shown}>"
    assert shown in run._repr_html_()


def test_what_is_no_path_is_refused():
    with pytest.raises(DataError, match=r"NoneType is not a path.* run directory"):
        StoredRun(None)


def test_a_notebook_gets_an_escaped_table(tmp_path):
    shown = folder(tmp_path, {"summary.json": {"model": {"name": "<b>"}, "results": {"<i>": 0.5}}})._repr_html_()
    assert "evaluation of &lt;b&gt;, done" in shown
    assert ">metric</th><th>value</th></tr></thead>" in shown  # no columns for an interval that no metric has
    assert ">&lt;i&gt;</th><td>0.5000</td></tr></tbody></table>" in shown


def test_a_notebook_names_the_interval_and_marks_a_missing_number(tmp_path):
    record = {"results": {"dice": 0.5, "hd95": None}, "intervals": {"dice": [0.25, 0.75]}}
    shown = folder(tmp_path, {"summary.json": record})._repr_html_()
    assert "<th>value</th><th>95 % from</th><th>95 % to</th></tr>" in shown
    assert ">dice</th><td>0.5000</td><td>0.2500</td><td>0.7500</td></tr>" in shown
    assert ">hd95</th><td>–</td><td>–</td><td>–</td></tr>" in shown


def test_a_resumed_run_keeps_the_earlier_lines_of_its_log_as_they_are(tmp_path):
    run = Run(tmp_path)
    run.log(kind="train", step=1, loss=0.1 + 0.2, norm=math.nan, name="é")
    first = (tmp_path / "metrics.jsonl").read_text("utf-8")
    folder(tmp_path, {"metrics.jsonl": first + '{"kind": "result", "step": 1}\n{"step": 2}\n{"step": 3, "lo'})
    assert [line["step"] for line in run.stored.log] == [1, 1, 2]
    truncate_log(run, 1)
    assert (tmp_path / "metrics.jsonl").read_text("utf-8") == first


def test_reading_a_run_needs_no_torch(tiny_run):
    code = "import sys, medvid_core; assert medvid_core.StoredRun(sys.argv[1]).cases; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code, str(tiny_run)], check=True)


def test_no_other_code_spells_the_files_of_a_run():
    """Docstrings may describe them. A data set's table and that of ``data check`` only share a name with one."""
    names = re.compile(
        r"\b((run|summary|cv|splits|identities)\.json|config\.yaml|metrics\.jsonl|(cases|pixels)\.csv)\b"
    )
    found = set()
    for path in (*ROOT.glob("medvid*/**/*.py"), *ROOT.glob("plugins/*/medvid_*/**/*.py")):
        if "template" not in path.relative_to(ROOT).parts and names.search(text := path.read_text("utf-8")):
            nodes = list(ast.walk(ast.parse(text)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
            if any(map(names.search, texts)):
                found.add("/".join(path.parts[-2:]))
    assert found == {
        "runs/stored.py",
        "manifest_parts/case_table.py",
        "manifest_parts/nnunet_folder.py",
        "check/page.py",
    }
