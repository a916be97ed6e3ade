"""Nothing lost: a run that was killed or stopped resumes to the bit."""

import errno
import hashlib
import json
import multiprocessing
import os
import shutil
import signal
import time

import numpy as np
import pytest
from PIL import Image

from medvid.training import outcome
from medvid_core.errors import shell_quote
from medvid_core.io import checkpoint
from medvid_core.runs.record import Run
from medvid_core.training import feeder, loop

WORDS = (
    "preset=tiny",
    "dataset.cases=5",
    "dataset.frames=5",
    "dataset.size=[40,40]",
    "evaluate.overlays=0",
    "train.epochs=1000",
    "train.max_steps=60",
    "train.evaluate_every=8",
    "train.ema=0.9",
    "train.save_every_s=0",
    "model.dropout=0.2",
    "augment.horizontal_flip=0.5",
    "augment.noise=0.02",
    "clip.sampling=all",
    "clip.max_numerosity=2",
    "clip.numerosity=random",
)


def log(run, *without):
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    return [{key: value for key, value in line.items() if key not in without} for line in lines]


def digest(path) -> str:
    """Of names and values of all tensors, bit by bit."""
    found = hashlib.sha256()
    tensors, _ = checkpoint.read(path)
    for name in sorted(tensors):
        found.update(name.encode() + str(tensors[name].dtype).encode() + tensors[name].numpy().tobytes())
    return found.hexdigest()


@pytest.fixture(scope="module")
def whole(medvid, tmp_path_factory):
    """The run nobody disturbed."""
    out = tmp_path_factory.mktemp("whole") / "run"
    medvid("--model", "unet", *WORDS, "--out", out)
    return out


PAUSING = """
import sys, time
from pathlib import Path
from medvid.cli.main import main
from medvid_core.runs.record import Run

def log(self, *, write=Run.log, **line):
    write(self, **line)
    if line["kind"] == "train" and line["step"] == int(sys.argv[1]):
        waiting.touch()
        while waiting.exists():
            time.sleep(0.01)

waiting, Run.log = Path("waiting"), log
main(sys.argv[2:])
"""
"""A run that waits after a step for as long as there is a file ``waiting``."""


def interrupted(forked, out, after: int, number: signal.Signals) -> tuple[int, str]:
    """Start the same run in a process of its own and send it a signal after a step, however busy the machine is."""
    process = forked.Child("-c", PAUSING, after, "--model", "unet", *WORDS, "--out", out, cwd=out.parent)
    waiting = out.parent / "waiting"
    while not waiting.exists():
        assert process.poll() is None, process.communicate()[1]
        time.sleep(0.01)
    process.send_signal(number)
    waiting.unlink()
    _, errors = process.communicate()
    return process.returncode, errors


def assert_same_run(run, whole):
    for file in ("model.safetensors", "checkpoints/last.safetensors", "checkpoints/best.safetensors"):
        assert digest(run / file) == digest(whole / file), file
    assert log(run, "seconds") == log(whole, "seconds")
    assert (run / "cases.csv").read_bytes() == (whole / "cases.csv").read_bytes()
    assert json.loads((run / "run.json").read_text("utf-8"))["status"] == "done"


@pytest.mark.slow
@pytest.mark.posix
def test_a_killed_run_goes_on_to_the_bit(medvid, whole, tmp_path, forked):
    """SIGKILL in the middle, then --resume: weights, moments, average, every loss and the table are the same."""
    out = tmp_path / "run"
    code, _ = interrupted(forked, out, 13, signal.SIGKILL)
    assert code == -signal.SIGKILL
    assert not (out / "model.safetensors").exists()
    with open(out / "metrics.jsonl", "a") as file:
        file.write('{"kind": "train", "step": 99')  # torn in the middle of a line
    medvid("train", "--resume", out)
    assert_same_run(out, whole)


@pytest.mark.slow
@pytest.mark.posix
def test_sigterm_stops_in_order_and_says_how_to_go_on(medvid, whole, tmp_path, forked):
    """What a cluster's scheduler sends: exit code 2, the state saved, the words to type."""
    out = tmp_path / "run"
    code, errors = interrupted(forked, out, 5, signal.SIGTERM)
    assert code == 2, errors
    step = log(out)[-1]["step"]
    assert f"medvid-run: Stopped at step {step}. Resume with: medvid-run train --resume {out}\n" in errors
    assert "Traceback" not in errors
    record = json.loads((out / "run.json").read_text("utf-8"))
    assert record["status"] == "stopped"
    medvid("train", "--resume", out)
    assert_same_run(out, whole)


@pytest.mark.slow
def test_a_killed_loading_process_costs_nothing(refused, medvid, whole, tmp_path, monkeypatch):
    """As when memory runs out: the run says so, and resumes without such processes, as it advises."""
    out, step = tmp_path / "run", loop.train_step

    def killing(session, *rest):
        if session.state.step == 20:
            for process in multiprocessing.active_children():
                process.kill()
        return step(session, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "train_step", killing)
        said = refused("--model", "unet", *WORDS, "train.workers=1", "--out", out)
    assert "A process that loads clips was killed" in said
    assert "add train.workers=0" in said
    assert log(out)[-1]["step"] >= 20
    advice = said.rpartition("medvid-run ")[2]
    assert advice == f"train --resume {out}"
    medvid(*advice.split(), "train.workers=0")
    assert_same_run(out, whole)


def test_a_loading_process_that_dies_during_the_handover_counts_as_killed(tmp_path):
    def dying():
        yield {}
        raise ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")

    with pytest.raises(RuntimeError) as caught:
        feeder._take_micro_batches(dying(), 2)
    assert "A process that loads clips was killed" in outcome._explain_system_error(caught.value, tmp_path)


@pytest.mark.slow
def test_a_full_disk_costs_nothing(refused, medvid, whole, tmp_path, monkeypatch):
    """Nothing can be written any more, not even that the run has failed; what a torn save left is removed."""
    out, write = tmp_path / "run", Run.log

    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    def log_until_full(run, **line):
        if line.get("step") == 20:
            patch.setattr("medvid_core.io.json.write_text", full)
            full()
        write(run, **line)

    with monkeypatch.context() as patch:
        patch.setattr(Run, "log", log_until_full)
        said = refused("--model", "unet", *WORDS, "--out", out)
    advice = f"medvid-run train --resume {out}"
    assert said == f"{out}: No space left on device. Make room. Then resume: {advice}"
    torn = out / "checkpoints" / ".medvid-0000-0123abcd"
    torn.mkdir()
    medvid(*advice.split()[1:])
    assert_same_run(out, whole)
    assert not torn.exists()


def copied(whole, tmp_path):
    return shutil.copytree(whole, tmp_path / "run")


def test_resuming_a_finished_run_changes_nothing(medvid, whole, tmp_path):
    run = copied(whole, tmp_path)
    medvid("train", "--resume", run)
    assert_same_run(run, whole)


@pytest.mark.slow
def test_a_run_killed_before_its_first_record_starts_anew(medvid, whole, tmp_path):
    """Only ``config.yaml`` was written: the same run results."""
    run = tmp_path / "run"
    run.mkdir()
    shutil.copy(whole / "config.yaml", run)
    medvid("train", "--resume", run)
    assert_same_run(run, whole)


@pytest.mark.slow
def test_a_run_killed_before_its_first_checkpoint_logs_no_step_twice(medvid, whole, tmp_path):
    """What the first life logged is written again (checkpoints come every five minutes)."""
    run = copied(whole, tmp_path)
    shutil.rmtree(run / "checkpoints")
    (run / "metrics.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in log(whole)[:5]))
    medvid("train", "--resume", run)
    assert_same_run(run, whole)


def test_a_damaged_checkpoint_is_named(assert_mentions, refused, whole, tmp_path):
    run = copied(whole, tmp_path)
    path = run / "checkpoints" / "last.safetensors"
    path.write_bytes(path.read_bytes()[:-100])
    assert_mentions(refused("train", "--resume", run), path, "not a safetensors file")


def test_resume_is_given_alone(assert_mentions, refused, tiny_run, tmp_path):
    facts = ("--resume alone", "--data", "--device", f"medvid-run --weights {shell_quote(tiny_run)} train.epochs=N")
    for more in (("--model", "unet"), ("seed=3",), ("--out", tmp_path)):
        assert_mentions(refused("train", "--resume", tiny_run, *more), *facts)
    assert refused("train", "--resume", tmp_path).startswith(f"There is no {tmp_path / 'config.yaml'}. ")


@pytest.mark.slow
def test_a_run_whose_data_have_moved_is_told_where_they_are(medvid, refused, tmp_path, capsys):
    """Local disks of clusters have another name for each job. Only the masks of test cases may have changed."""
    for case in range(5):
        for frame in range(3):
            for folder, value in (("JPEGImages", 90), ("Annotations", 1)):
                picture = np.zeros((32, 32), np.uint8)
                picture[4 + case : 20, 8 : 16 + frame] = value
                path = tmp_path / "job1" / folder / f"p{case}" / f"{frame}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray(picture).save(path)
    run = tmp_path / "run"
    medvid("--model", "unet", "preset=tiny", "--data", tmp_path / "job1", "train.max_steps=1", "--out", run)
    scored = (run / "cases.csv").read_bytes()
    moved = tmp_path / "job 2 \N{ANATOMICAL HEART}"
    os.rename(tmp_path / "job1", moved)
    assert "job1 does not exist. Name with --data a folder" in refused("train", "--resume", run)
    capsys.readouterr()
    medvid("train", "--resume", run, "--data", moved)
    assert (run / "cases.csv").read_bytes() == scored
    assert "have changed" not in capsys.readouterr().err
    splits = json.loads((run / "splits.json").read_text("utf-8"))
    for case in splits["test"]:
        Image.fromarray(np.eye(32, dtype=np.uint8)).save(moved / "Annotations" / case / "0.png")
    medvid("train", "--resume", run)
    assert (run / "cases.csv").read_bytes() != scored
    trained = splits["train"][0]
    Image.fromarray(np.eye(32, dtype=np.uint8)).save(moved / "Annotations" / trained / "0.png")
    assert f"the masks of 1 case(s) have changed ({trained})" in refused("train", "--resume", run)


def test_a_run_whose_cache_is_full_goes_on_with_another(medvid, whole, tmp_path):
    run = copied(whole, tmp_path)
    medvid("train", "--resume", run, f"cache={tmp_path / 'elsewhere'}")
    assert f"cache: {tmp_path / 'elsewhere'}" in (run / "config.yaml").read_text("utf-8")
    assert_same_run(run, whole)


def test_a_run_is_not_overwritten(assert_mentions, refused, tiny_run):
    before = {path: path.stat().st_mtime_ns for path in tiny_run.rglob("[!.]*")}
    assert refused("--model", "unet", "preset=tiny", "--out", tiny_run) == (
        f"{tiny_run} already holds a run. Choose another --out, or resume it: medvid-run train --resume {tiny_run}"
    )
    assert {path: path.stat().st_mtime_ns for path in tiny_run.rglob("[!.]*")} == before
    file = tiny_run / "cases.csv"
    assert_mentions(refused("--model", "unet", "preset=tiny", "--out", file), file, "is a file", "--out")
    assert os.path.getsize(file)
