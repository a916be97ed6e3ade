"""A command that hangs ends on a signal, and a training can then be resumed to the bit."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from medvid.cli.main import main
from medvid.system.signals.command_watchdog import watch_command
from medvid.system.signals.stop_request import StopRequest
from medvid_core.io import checkpoint
from medvid_core.training import step

pytestmark = pytest.mark.posix

WORDS = (
    *("--model", "unet", "preset=tiny", "dataset.cases=5", "dataset.frames=3", "dataset.size=[32,32]"),
    *("evaluate.overlays=0", "train.epochs=100", "train.max_steps=6", "train.evaluate_every=1", "train.ema=0.9"),
)

HANGING = """
import os, signal, sys, time
from pathlib import Path
from medvid.system.signals import timeouts
from medvid.cli.main import main
from medvid_core.training import feeder, loop, step, validate

name, call, how, *words = sys.argv[1:]
timeouts.GRACE_S, timeouts.STALLED_S = 0.5, 1.5
module = next(each for each in (feeder, loop, step, validate) if hasattr(each, name))
real, calls = getattr(module, name), []

def hanging(*given, **more):
    calls.append(None)
    if len(calls) == int(call):
        if how == "deaf":  # as a decoder: the signal does not interrupt its read
            signal.siginterrupt(signal.SIGTERM, False)
        Path("hangs").touch()
        time.sleep(3) if how == "slow" else os.read(os.pipe()[0], 1)
    return real(*given, **more)

setattr(module, name, hanging)
main(words)
"""


def wait_for(file, process):
    while not file.exists():
        assert process.poll() is None, process.communicate()
        time.sleep(0.02)


@pytest.fixture(scope="module")
def undisturbed(medvid, tmp_path_factory):
    out = tmp_path_factory.mktemp("undisturbed") / "run"
    medvid(*WORDS, "--out", out)
    return out


def contents(run):
    lines = [json.loads(line) | {"seconds": 0} for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    files = [checkpoint.read(run / "checkpoints" / f"{name}.safetensors")[0] for name in ("last", "best")]
    return repr(lines), [{name: tensor.numpy().tobytes() for name, tensor in file.items()} for file in files]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "call", "how", "said"),
    [
        ("start_loader", 1, "deaf", "Stopped at step 0."),
        ("_take_micro_batches", 4, "blocked", "Stopped at step 3."),
        ("_take_micro_batches", 4, "deaf", "Stopped at step 3."),
        ("score_cases", 1, "blocked", "Stopped at step"),
        ("score_cases", 1, "deaf", "Stopped at step"),
        ("_compute_loss", 5, "deaf", "Resume from its last checkpoint"),
        ("save_model", 1, "slow", "Stopped at step"),
    ],
)
def test_a_hung_training_ends_and_resumes(medvid, forked, undisturbed, tmp_path, name, call, how, said):
    process = forked.Child("-c", HANGING, name, call, how, *WORDS, "--out", "run", cwd=tmp_path)
    wait_for(tmp_path / "hangs", process)
    process.send_signal(signal.SIGTERM)
    _, errors = process.communicate()
    assert (process.returncode, said in errors, "Traceback" in errors) == (2, True, False), errors
    assert json.loads((tmp_path / "run/run.json").read_text("utf-8"))["status"] == "stopped"
    medvid("train", "--resume", tmp_path / "run")
    assert contents(tmp_path / "run") == contents(undisturbed)
    assert [path.name for path in (tmp_path / "run").rglob(".*")] == [".lock"]


@pytest.mark.slow
def test_a_thread_can_train(medvid, undisturbed, tmp_path):
    with ThreadPoolExecutor() as pool:
        pool.submit(medvid, *WORDS, "--out", tmp_path / "run").result()
    assert contents(tmp_path / "run") == contents(undisturbed)


@pytest.mark.slow
def test_one_process_saves_its_step_though_it_is_told_to_shard(medvid, monkeypatch, tmp_path):
    real = step._compute_loss
    monkeypatch.setattr(step, "_compute_loss", lambda *given: signal.raise_signal(signal.SIGTERM) or real(*given))
    with pytest.raises(SystemExit, match="2"):
        medvid(*WORDS, "train.shard=true", "train.evaluate_every=100", "--out", tmp_path / "run")
    assert checkpoint.read_header(tmp_path / "run/checkpoints/last.safetensors")["state"]["step"] == 1


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_signal_to_a_forked_process_is_its_own():
    with StopRequest() as stop:
        if not (child := os.fork()):
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert (code, stop.signals) == (-signal.SIGTERM, [])


def test_no_watchdog_stays_in_the_process_of_a_caller(monkeypatch):
    def watched():
        return "watchdog" in {thread.name for thread in threading.enumerate()}

    monkeypatch.setattr(sys, "argv", ["medvid-run", "--version"])
    with pytest.raises(SystemExit):
        main()
    assert not watched()
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    with watch_command():
        assert not watched()


ONE_OF_TWO = """
import os, signal, sys
from medvid.system.signals import timeouts
from medvid.cli.main import main
from medvid_core.training import feeder

timeouts.GRACE_S, real, calls = 2.0, feeder._take_micro_batches, []

def hanging(*given):
    calls.append(None)
    if len(calls) == 3:
        os.kill(os.getpid(), signal.SIGTERM)
        if os.environ["RANK"] == "1":
            os.read(os.pipe()[0], 1)
    return real(*given)

feeder._take_micro_batches = hanging
main(sys.argv[1:])
"""


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_main_process_saves_while_another_hangs(forked, tmp_path):
    words = (*WORDS, "train.batch_size=2", "train.evaluate_every=100", "--out", "run")
    forked.run_two("-c", ONE_OF_TWO, *words, cwd=tmp_path, check=False)
    assert checkpoint.read_header(tmp_path / "run/checkpoints/last.safetensors")["state"]["step"] == 2
    assert json.loads((tmp_path / "run/run.json").read_text("utf-8"))["status"] == "stopped"


BLOCKED = """
import multiprocessing, os, signal, sys, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from medvid.system.signals.command_watchdog import watch_command
from medvid.system.signals import timeouts
from medvid_core.runtime.stopping import end_with_parent

def work():
    end_with_parent()
    Path("pid").write_text(str(os.getpid()))
    Path("hangs").touch()
    time.sleep(600)

if __name__ == "__main__":
    timeouts.GRACE_S = 0.3
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with watch_command():  # Python waits for the thread after the command has ended
        read = ThreadPoolExecutor().submit(os.read, os.pipe()[0], 1)
        multiprocessing.get_context("spawn").Process(target=work).start()
        read.result()
"""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_neither_a_blocked_thread_nor_a_worker_outlives_a_signal(tmp_path, number, code):
    (tmp_path / "blocked.py").write_text(BLOCKED)
    with subprocess.Popen([sys.executable, "blocked.py"], cwd=tmp_path) as process:
        wait_for(tmp_path / "hangs", process)
        worker = psutil.Process(int((tmp_path / "pid").read_text("utf-8")))
        os.kill(process.pid, number)
        assert process.wait(120) == code
    for _ in range(2400):
        try:
            if worker.status() == psutil.STATUS_ZOMBIE:
                return
        except psutil.NoSuchProcess:
            return
        time.sleep(0.05)
    worker.kill()
    pytest.fail("the worker is still there")
