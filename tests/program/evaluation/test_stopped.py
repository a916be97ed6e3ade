"""Evaluation and prediction go on where they were stopped, with the same result."""

import csv
import errno
import json
import math
import os
import re

import numpy as np
import pytest

from medvid.evaluation import cache as kept_rows
from medvid.evaluation.cache import RowCache
from medvid.evaluation.scorer import Scorer
from medvid.experiments.cv import evaluating
from medvid.prediction import case_folders
from medvid.system.devices import create_accelerator
from medvid_core.data.cases import Case, Source
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io import files
from medvid_core.tasks.scored_case import ScoredCase


@pytest.fixture
def stopped(medvid, monkeypatch, capsys):
    """Run a command that Ctrl-C stops as a function is called for the nth time; return what it says."""

    def run(module, name, call, *words):
        calls, function = [], getattr(module, name)

        def interrupted(*arguments, **named):
            calls.append(arguments)
            if len(calls) == call:
                raise KeyboardInterrupt
            return function(*arguments, **named)

        with monkeypatch.context() as patch:
            patch.setattr(module, name, interrupted)
            with pytest.raises(SystemExit) as exit_info:
                medvid(*words)
        assert exit_info.value.code == 2
        return capsys.readouterr().err

    return run


@pytest.mark.slow
def test_evaluation(medvid, stopped, tiny_run, tmp_path, capsys):
    words = ("evaluate", tiny_run, "--split", "all", "evaluate.overlays=0")
    medvid(*words, "--out", tmp_path / "whole")
    said = stopped(Scorer, "score", 4, *words, "--out", tmp_path / "parts")
    assert re.search(r"Stopped\. .* kept.* same command", said)
    medvid(*words, "--out", tmp_path / "parts")
    assert "3 of them were scored before this command was stopped" in capsys.readouterr().err
    for table in ("cases.csv", "pixels.csv"):
        assert (tmp_path / "parts" / table).read_bytes() == (tmp_path / "whole" / table).read_bytes()
    assert not (tmp_path / "parts" / kept_rows.FOLDER).exists()


@pytest.mark.slow
def test_an_evaluation_with_other_settings_starts_anew(medvid, stopped, tiny_run, tmp_path, capsys):
    words = ("evaluate", tiny_run, "--split", "all", "evaluate.overlays=0", "--out", tmp_path / "e")
    stopped(Scorer, "score", 3, *words)
    medvid(*words, "evaluate.at=model")
    assert "before this command was stopped" not in capsys.readouterr().err


@pytest.mark.slow
def test_an_evaluation_that_is_stopped_at_its_page(medvid, stopped, refused, tiny_run, tmp_path):
    words = ("evaluate", tiny_run, "evaluate.overlays=0", "--out", tmp_path / "e")
    assert "the same command resumes" in stopped(evaluating, "show_scored", 1, *words)
    assert "already holds another evaluation" in refused(*words, "evaluate.at=model")
    medvid(*words)
    assert (tmp_path / "e" / "evaluation.html").exists()
    assert "already holds an evaluation" in refused(*words)


def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_disk_that_is_full_when_the_tables_are_written(medvid, refused, tiny_run, tmp_path, monkeypatch, capsys):
    words = ("evaluate", tiny_run, "evaluate.overlays=0", "--out", tmp_path / "e")
    with monkeypatch.context() as patch:
        patch.setattr("medvid.evaluation.scored.write_json", full)
        assert "Make room, and repeat the command." in refused(*words)
    assert (tmp_path / "e" / "cases.csv").exists()
    medvid(*words)
    assert "1 of them were scored before" in capsys.readouterr().err


def test_a_disk_that_is_full_when_an_overlay_is_written(medvid, refused, tiny_run, tmp_path, monkeypatch):
    words = ("predict", tiny_run, "echo-phantom", "dataset.cases=1", "dataset.frames=5", "--out", tmp_path / "p")
    with monkeypatch.context() as patch:
        patch.setattr("medvid.reports.show.write_predicted", full)
        assert "Make room, and repeat the command." in refused(*words)
    medvid(*words)
    assert len(list((tmp_path / "p").glob("*/overlay.webm"))) == 1


def test_rows_are_read_as_they_were_written(tmp_path):
    scored = ScoredCase(
        case_id="é/1",
        group_id="g",
        predicted={"ef": np.array([0.1]), "phase": np.random.default_rng(0).random((5, 3))},
        true={"ef": np.array(55.0)},
        spacing=(0.1, math.nan),
        alarms={"fall": {"frame": 0.5}},
    )
    row = CaseRow({"case_id": "é/1", "frames": 5, "dice": np.float64(0.1) * 3, "hd95": math.nan, "kept": np.arange(3)})
    row.scored, row.classes, row.pixels = scored, frozenset({"phase: up"}), np.eye(2, dtype=np.int64)
    mask = tmp_path / "mask.png"
    mask.write_bytes(b"old")
    streams = {"video": Source(reader="frames"), "mask": Source(reader="frames", paths=(str(mask),))}
    cases = [Case(case_id=name, group_id="g", frames=5, streams=streams) for name in ("é/1", "bad", "torn")]

    def kept(**asked):
        return RowCache(tmp_path, asked, cases, create_accelerator())

    kept(a=1)["é/1"] = row
    kept(a=1)["bad"] = CaseRow({"case_id": "bad", "problem": "the drive is away"})
    kept(a=1)["torn"] = row
    max((tmp_path / kept_rows.FOLDER).glob("*.npz"), key=lambda path: path.stat().st_mtime_ns).write_bytes(b"PK")
    (found,) = kept(a=1).values()
    np.testing.assert_equal(dict(found), dict(row))
    np.testing.assert_equal(vars(found.scored), vars(scored))
    assert (found.classes, found.frames_per_class, found.pixels.tolist()) == (row.classes, None, [[1, 0], [0, 1]])
    mask.write_bytes(b"new")
    os.utime(mask, (1, 1))
    assert not kept(a=1), "its masks have changed"
    mask.write_bytes(b"old")
    kept(a=1)["é/1"] = row
    assert not kept(a=2)
    kept(a=1)["é/1"] = row
    cases[0] = Case(case_id="é/1", group_id="g", frames=5, streams=streams, spacing=(0.5, 0.5))
    assert not kept(a=1), "its distances are in another unit"


@pytest.mark.slow
def test_prediction(medvid, stopped, tiny_run, tmp_path, capsys):
    """What is there is not predicted again, what a killed command left is removed, and one table lists all."""
    out = tmp_path / "p"
    words = ("predict", tiny_run, "echo-phantom", "dataset.cases=4", "dataset.frames=5", "--no-video", "--out", out)
    said = stopped(case_folders, "write_json", 3, *words)
    assert "Stopped after 2 of 4 cases. The same command goes on from there." in said
    first = {path: path.stat().st_mtime_ns for path in out.glob("*/masks/*")}
    assert len(first) == 10
    (out / f".medvid-{files.hash_host()}-0123abcd" / "new" / "masks").mkdir(parents=True)
    medvid(*words)
    assert "kept     2 of 4 cases" in capsys.readouterr().err
    assert {path: path.stat().st_mtime_ns for path in first} == first
    rows = list(csv.DictReader((out / "predictions.csv").open()))
    assert [row["folder"] for row in rows] == sorted(folder.name for folder in out.glob("*/"))
    assert {name for name in rows[0] if "/" in name} == {
        f"{column}/{name}"
        for column in ("frames", "pixels", "largest_area_mm2", "smallest_area_mm2")
        for name in ("lv", "myocardium")
    }
    assert not list(out.glob(".*"))
    assert (
        json.loads((out / rows[0]["folder"] / "made.json").read_text("utf-8"))["model"]["name"]
        == "medvid-standard/unet"
    )
    medvid(*words)
    assert "kept     4 of 4 cases" in capsys.readouterr().err
