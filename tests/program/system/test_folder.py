"""Two commands never write to one folder."""

import errno
import json
import multiprocessing
import os
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from medvid.system.abandoned import LOCK
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid_core.errors import DataError

QUICK = ("--model", "unet", "preset=tiny", "dataset.cases=4", "dataset.frames=5", "dataset.size=[40,40]")
SHORT = (*QUICK, "train.max_steps=2", "evaluate.overlays=0")


def in_use(folder: Path) -> tuple[str, ...]:
    named = f"{folder} is in use: process {os.getpid()} on "
    return (named, f"{folder} is in use: another process") if sys.platform == "win32" else (named,)


def take_new(accelerator, base: Path, start, names) -> None:
    start.wait()
    with reserve_folder(accelerator, base, new=True) as folder:
        (folder / "mine").write_text(str(os.getpid()))
        names.put(folder.name)


@pytest.mark.posix
def test_new_folders_are_taken_once(tmp_path):
    """Many begin at the same moment with the same name."""
    context = multiprocessing.get_context("fork")
    start, names = context.Barrier(8), context.Queue()
    words = (create_accelerator(), tmp_path / "runs" / "a", start, names)
    jobs = [context.Process(target=take_new, args=words) for _ in range(8)]
    for job in jobs:
        job.start()
    found = sorted(names.get(timeout=600) for _ in jobs)
    for job in jobs:
        job.join()
    assert found == ["a", *(f"a-{number}" for number in range(1, 8))]
    assert len({(tmp_path / "runs" / name / "mine").read_text("utf-8") for name in found}) == 8


@pytest.mark.posix
def test_whoever_opened_the_lock_of_a_refused_command_keeps_later_ones_out(tmp_path):
    fcntl = pytest.importorskip("fcntl")
    with reserve_folder(create_accelerator(), tmp_path / "a") as folder:
        waiting = (folder / LOCK).open("a")
    with waiting:
        fcntl.flock(waiting, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(DataError, match="is in use"):
            reserve_folder(create_accelerator(), folder).__enter__()


def test_an_unused_folder_whose_name_nobody_gave_is_removed(tmp_path):
    (tmp_path / "a").mkdir()
    with pytest.raises(FileNotFoundError), reserve_folder(create_accelerator(), tmp_path / "a", new=True) as folder:
        (folder / "absent").read_text("utf-8")
    assert [path.name for path in tmp_path.rglob("*")] == ["a"]


@pytest.mark.slow
def test_the_folder_of_a_refused_command_is_in_nobodys_way(medvid, refused, tiny_run, vtus, tmp_path):
    def leave_folder(name):
        refused(*SHORT, "train.accumulate=64", "--out", tmp_path / name)
        assert os.listdir(tmp_path / name) == [LOCK]
        return tmp_path / name

    medvid("evaluate", tiny_run, "--out", leave_folder("evaluation"))
    medvid("data", "check", vtus(), "--out", leave_folder("check"))
    medvid("compare", tiny_run, leave_folder("run"), "--no-cost", "--out", leave_folder("comparison"))
    medvid(*SHORT, "--out", tmp_path / "run")
    for written in ("evaluation/cases.csv", "check/check.html", "comparison/*.html", "run/run.json"):
        assert any(tmp_path.glob(written))


def test_a_refused_folder_gets_no_lock(tmp_path):
    def refuse(_):
        raise DataError("It is not empty.")

    with pytest.raises(DataError, match="not empty"):
        reserve_folder(create_accelerator(), tmp_path, check=refuse).__enter__()
    assert not os.listdir(tmp_path)


def test_a_file_system_without_locks_is_named_and_used(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(pytest.importorskip("fcntl"), "flock", refuse)
    with (
        pytest.warns(UserWarning, match="has no locks"),
        reserve_folder(create_accelerator(), tmp_path / "a") as folder,
    ):
        assert folder == tmp_path / "a"


def test_a_folder_that_cannot_be_made(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(DataError, match=r"file is a file.*--out"):
        reserve_folder(create_accelerator(), tmp_path / "file").__enter__()
    with pytest.raises(DataError, match=r"cannot be made(: Not a directory|, as .* is a file). Choose another --out"):
        reserve_folder(create_accelerator(), tmp_path / "file" / "a").__enter__()


@pytest.mark.parametrize("command", ["train", "resume", "evaluate", "cv", "compare"])
def test_a_folder_in_use_is_refused(assert_mentions, refused, tiny_run, tmp_path, command):
    """The command that is at work is named; nothing is touched."""
    folder = tiny_run if command == "resume" else tmp_path / "out"
    words = {
        "train": (*SHORT, "--out", folder),
        "resume": ("train", "--resume", folder),
        "evaluate": ("evaluate", tiny_run, "--out", folder),
        "cv": ("cv", *SHORT, "--out", folder),
        "compare": ("compare", tiny_run, "--no-cost", "--out", folder),
    }
    with reserve_folder(create_accelerator(), folder):
        before = sorted(folder.rglob("*"))
        text = refused(*words[command])
        assert text.startswith(in_use(folder))
        assert_mentions(text, "is writing there")
        assert sorted(folder.rglob("*")) == before


def test_predictions_of_several_commands_share_a_folder_but_no_case(medvid, refused, tiny_run, tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / name).mkdir()
        Image.fromarray(np.zeros((40, 36), np.uint8)).save(tmp_path / name / "0.png")
    out = tmp_path / "out"
    medvid("predict", tiny_run, tmp_path / "b", "--out", out)
    move = os.replace

    def move_after_another_command(source, target):
        if target == out / "a":
            target.mkdir()
            (target / "theirs").touch()
        move(source, target)

    monkeypatch.setattr(os, "replace", move_after_another_command)
    assert "written by another command meanwhile" in refused("predict", tiny_run, tmp_path / "a", "--out", out)
    assert sorted(path.name for path in out.glob("*/")) == ["a", "b"]
    assert os.listdir(out / "a") == ["theirs"]


@pytest.mark.slow
def test_a_new_run_takes_nothing_over_from_a_start_that_was_killed(medvid, tmp_path, monkeypatch):
    """It was divided otherwise: evaluate would take training cases for test cases."""

    def killed(*_) -> None:
        raise SystemExit(9)

    with monkeypatch.context() as patch:
        patch.setattr("medvid.training.begin.record.describe_environment", killed)
        with pytest.raises(SystemExit):
            medvid(*SHORT, "dataset.cases=8", "split.seed=1", "--out", tmp_path / "run")
    before = {name: (tmp_path / "run" / name).read_text("utf-8") for name in ("splits.json", "identities.json")}
    medvid(*SHORT, "dataset.cases=8", "split.test=0.5", "--out", tmp_path / "run")
    medvid(*SHORT, "dataset.cases=8", "split.test=0.5", "--out", tmp_path / "other")
    splits = (tmp_path / "run" / "splits.json").read_text("utf-8")
    assert splits == (tmp_path / "other" / "splits.json").read_text("utf-8") != before["splits.json"]
    assert (tmp_path / "run" / "identities.json").read_text("utf-8") != before["identities.json"]


ONE_SECOND = """
import sys
from pathlib import Path
from medvid.cli.main import main
from medvid.training import outcome
outcome.make_run_folder_name = lambda *names: Path("runs/same-second")
main()
"""


@pytest.mark.exhaustive
@pytest.mark.slow
def test_three_runs_at_once_give_three_results(tmp_path, forked):
    """As a job array starts them, without --out."""
    jobs = [forked.Child("-c", ONE_SECOND, *SHORT, f"seed={seed}", cwd=tmp_path) for seed in range(3)]
    for job in jobs:
        _, errors = job.communicate(timeout=600)
        assert job.returncode == 0, errors
    records = [json.loads(path.read_text("utf-8")) for path in sorted((tmp_path / "runs").glob("*/run.json"))]
    assert [record["status"] for record in records] == ["done"] * 3
    assert sorted(record["seed"] for record in records) == [0, 1, 2]
    assert len(list(tmp_path.glob("runs/*/model.safetensors"))) == 3
