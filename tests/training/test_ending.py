"""A job of several processes ends as a whole, says why once, and can be resumed as it says."""

import gc
import json
import os
import shlex
import signal
import subprocess
import sys
import time
import weakref
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

from medvid.cli.main import main
from medvid.settings import launch_command
from medvid.system import devices, error_reporting, groups
from medvid_core.errors import ConfigError, MedvidError
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime import processes

UNET = "--model unet preset=tiny dataset.cases=7 dataset.frames=6 dataset.size=[48,48] evaluate.overlays=0"

FAILING = """
import os, sys, time
import medvid
from medvid.cli.main import main
from medvid.system import error_reporting, peers
from medvid.system.devices import create_accelerator
from medvid import run as runs
from medvid_core.errors import DataError

error_reporting.HEAD_START_S = 0
caller, fault, ranks, others = sys.argv[1:]
if others == "blocked":
    peers.GRACE_S = 1

def work(request):
    accelerator = create_accelerator()
    error_reporting.ExitReport.advice = "Resume it."
    accelerator.wait_for_everyone()
    if os.environ["RANK"] in ranks:
        if fault == "kill":
            os.kill(os.getpid(), 9)
        raise {"error": DataError, "crash": ZeroDivisionError}[fault]("the " + "reason" + os.environ.get("NAME", ""))
    if others == "blocked":  # as within NCCL, which does not notice that a process has gone
        time.sleep(3600)
    if others == "waiting":
        accelerator.wait_for_everyone()
    return "run"

runs.train = work
if caller == "command":
    main(["--model", "unet"])
for attempt in range(2 if caller == "loop" else 0):
    try:
        medvid.train("unet")
    except DataError as error:
        print("caught", error)
if caller == "script":
    try:
        medvid.train("unet")
    except Exception:  # the interpreter does this, but multiprocessing does not
        sys.excepthook(*sys.exc_info())
        sys.exit(1)
"""


def run_failing(forked, folder, *words):
    """Start two processes, with no launcher that would end one for the other."""
    (folder / "failing.py").write_text(FAILING)
    return forked.run_two(folder / "failing.py", *words, cwd=folder, check=False)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
@pytest.mark.parametrize(
    ("caller", "fault", "ranks", "others"),
    [
        ("command", "error", "01", "waiting"),
        ("script", "crash", "1", "blocked"),
        *(
            pytest.param(*each.split(), marks=pytest.mark.exhaustive)
            for each in (
                "command error 0 finished",
                "command error 1 waiting",
                "command crash 0 waiting",
                "command crash 01 waiting",
                "command kill 0 blocked",
                "command kill 1 waiting",
                "script error 01 waiting",
                "script error 0 waiting",
                "script kill 1 waiting",
            )
        ),
    ],
)
def test_all_processes_end_and_one_says_why(forked, tmp_path, caller, fault, ranks, others):
    ended = run_failing(forked, tmp_path, caller, fault, ranks, others)
    reason = "was killed, perhaps because memory ran out. Resume it." if fault == "kill" else "the reason"
    assert ended.stderr.count(reason) == 1, ended.stderr
    has_traceback = fault == "crash" or (caller == "script" and fault == "error")
    assert ended.stderr.count("Traceback") == has_traceback, ended.stderr
    assert ended.returncode != 0
    assert fault == "kill" or ended.returncode != -signal.SIGKILL  # the fixture kills a process that stays


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform == "win32", reason="names are always Unicode there")
def test_an_error_may_name_a_file_that_is_not_utf_8(forked, tmp_path):
    name = {"NAME": os.fsdecode(b" is caf\xe9.avi")}
    ended = forked.run_two("-c", FAILING, "command", "error", "1", "waiting", cwd=tmp_path, env=name, check=False)
    assert ended.stderr.count("the reason is caf") == 1
    assert "Traceback" not in ended.stderr


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_script_catches_an_error_in_every_process_and_goes_on(forked, tmp_path):
    ended = run_failing(forked, tmp_path, "loop", "error", "01", "waiting")
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("caught the reason") == 4


@pytest.mark.parametrize(
    ("backend", "have_all_finished", "left"),
    [("nccl", False, ["hosts"]), ("nccl", True, ["all"]), ("gloo", False, ["all"])],
)
def test_nccl_is_left_only_if_all_have_finished(monkeypatch, backend, have_all_finished, left):
    found = []
    distributed = SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        get_backend=lambda: backend,
        group=SimpleNamespace(WORLD="world"),
        destroy_process_group=lambda group="all": found.append(group),
    )
    for module in (processes, groups):
        monkeypatch.setattr(module, "distributed", distributed)
    monkeypatch.setattr(processes, "HOST_GROUPS", host_groups := {"world": "hosts"})
    monkeypatch.setattr(groups, "HOST_GROUPS", host_groups)
    groups.destroy_process_groups(have_all_finished)
    assert found == left


LEAVING = """
import sys
from torch import distributed
from medvid.cli.main import main
from medvid import run as runs

def destroy(group=None, real=distributed.destroy_process_group):
    if group is None:
        print("left all groups")
    real(group)

distributed.destroy_process_group = destroy
distributed.get_backend = lambda: "nccl"
runs.train = lambda request: "run"
is_script = sys.argv.pop() == "script"
main(sys.argv[1:] if is_script else None)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("caller", "left"), [("command", 2), ("script", 0)])
def test_a_script_that_may_fail_after_a_command_does_not_leave_nccl(forked, tmp_path, caller, left):
    ended = forked.run_two("-c", LEAVING, "--model", "unet", caller, cwd=tmp_path)
    assert ended.stdout.count("left all groups") == left


ABANDONED = """
import datetime
from torch import distributed
from torch.testing._internal.distributed import fake_pg  # like NCCL, this backend starts without the other processes
from medvid.cli.main import main

store = distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
distributed.init_process_group("fake", rank=0, world_size=2, store=store)
distributed.default_pg_timeout = datetime.timedelta(seconds=0.2)
main(["--model", "unet"])
"""


@pytest.mark.slow
def test_a_process_that_never_starts_is_not_awaited_for_days(forked, tmp_path):
    first = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "RANK": "0", "LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": ""}
    ended = forked.run("-c", ABANDONED, cwd=tmp_path, env=first, check=False)
    assert ended.returncode == 2
    assert "error: The processes could not join" in ended.stderr


@pytest.fixture
def as_one_of_four(monkeypatch):
    """Return a function that makes this process one of four, which have not joined yet."""
    monkeypatch.setattr(error_reporting, "HEAD_START_S", 0)

    def become(rank):
        for name, value in {"WORLD_SIZE": 4, "LOCAL_WORLD_SIZE": 4, "RANK": rank, "LOCAL_RANK": rank}.items():
            monkeypatch.setenv(name, str(value))

    return become


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--model vivim --data missing", "4 processes were started on this machine, but PyTorch finds only 2 GPUs"),
        ("evaluate missing", "Give torchrun --nproc_per_node 2, or accelerate launch --num_processes 2."),
        ("report missing", "report works in one process. Start it without a launcher: medvid-run report"),
        ("--modle unet", "unrecognized arguments: --modle"),
    ],
)
def test_a_refusal_before_the_processes_join_is_said_once(as_one_of_four, monkeypatch, capsys, words, advice):
    monkeypatch.setenv("MEDVID_DEVICE", "auto")
    monkeypatch.setattr(devices, "is_cuda_usable", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    for rank in range(4):
        as_one_of_four(rank)
        with pytest.raises(SystemExit, match="2"):
            main(words.split())
    assert capsys.readouterr().err.count(advice) == 1


def test_a_world_size_that_no_launcher_has_set_is_ignored(monkeypatch, capsys):
    monkeypatch.setenv("WORLD_SIZE", "8")
    main(["plugins"])
    assert "medvid-standard" in capsys.readouterr().out
    assert os.environ["WORLD_SIZE"] == "8"


def test_a_command_leaves_its_launcher_out_of_later_hints(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "1")
    main(["plugins"])
    assert StoredRun("run").resume_command == "medvid-run train --resume run"


def test_an_error_that_a_script_has_caught_is_freed(as_one_of_four, monkeypatch):
    """Its traceback holds the network of the failed run."""
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    as_one_of_four(1)
    try:
        with error_reporting.report_error_once(is_command=False):
            raise ConfigError("refused")
    except ConfigError as error:
        caught = weakref.ref(error)
    gc.collect()
    assert caught() is None


@pytest.mark.parametrize(
    ("error", "last_word"),
    [
        (MedvidError("The loss is nan. Start a new run."), ""),
        (error_reporting.ResumableError("The disk is full."), "Resume it."),
        (ZeroDivisionError(), "Resume it."),
    ],
)
def test_the_last_word_does_not_contradict_the_error(monkeypatch, error, last_word):
    said = []
    monkeypatch.setattr(error_reporting, "print_after_torchrun", said.append)
    monkeypatch.setattr(error_reporting.ExitReport, "advice", "Resume it.")
    with pytest.raises(type(error)), error_reporting.report_error_once(is_command=True):
        raise error
    assert said == [last_word]


def test_one_card_is_started_without_multi_gpu(as_one_of_four, monkeypatch):
    as_one_of_four(0)
    monkeypatch.setenv("MEDVID_DEVICE", "auto")
    monkeypatch.setattr(devices, "is_cuda_usable", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    with pytest.raises(ConfigError, match="--num_processes 1 without --multi_gpu"):
        devices.create_accelerator()


ELASTIC = {"TORCHELASTIC_RUN_ID": "7", "LOCAL_WORLD_SIZE": "2"}
ACCELERATE = "accelerate launch --multi_gpu --num_processes 2 --gpu_ids 2 -m medvid"


@pytest.mark.parametrize(
    ("environment", "parent", "program"),
    [
        ({}, "bash", "medvid-run"),
        (ELASTIC, f"/env/python /env/{ACCELERATE}", ACCELERATE),
        (ELASTIC, "python -m torch.distributed.run --standalone own.py", None),
        (ELASTIC, "sh", "torchrun --nproc_per_node 2 -m medvid"),
        (
            ELASTIC | {"SLURM_STEP_NUM_TASKS": "3"},
            "/env/python /env/torchrun --nnodes 3 -m medvid",
            "srun --ntasks 3 torchrun --nnodes 3 -m medvid",
        ),
        ({"SLURM_STEP_NUM_TASKS": "1", "SLURM_PTY_PORT": "4"}, "bash", "medvid-run"),
    ],
)
def test_the_hint_repeats_the_launcher(monkeypatch, environment, parent, program):
    arguments = ["--model", "unet"]
    monkeypatch.setattr(os, "environ", environment)
    monkeypatch.setattr(
        launch_command, "read_parent_commands", lambda: [["sh", "-c", "x"], [*parent.split(), *arguments]]
    )
    monkeypatch.setattr(launch_command.shutil, "which", lambda name: name)
    assert launch_command.find_program(arguments) == (program or parent)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform == "win32", reason="sends SIGINT")
def test_after_ctrl_c_the_last_line_resumes_the_run_under_torchrun(tmp_path):
    program = f"{sys.executable} -m torch.distributed.run --standalone --nproc_per_node 2 -m medvid"
    how = {"cwd": tmp_path, "env": os.environ | {"CUDA_VISIBLE_DEVICES": ""}, "stderr": subprocess.PIPE, "text": True}
    started = subprocess.Popen(f"{program} {UNET} train.max_steps=40 --out run".split(), **how)
    while not (tmp_path / "run" / "metrics.jsonl").exists() and started.poll() is None:
        time.sleep(0.02)
    started.send_signal(signal.SIGINT)
    said = started.communicate(timeout=600)[1]
    assert said.count("Stopped at step") == 1
    assert "[rank" not in said
    command = said.splitlines()[-1].partition("Resume with: ")[2]
    assert command == f"{program} train --resume run"
    assert "resumes  at step" in subprocess.run(shlex.split(command), check=True, timeout=600, **how).stderr


HURRIED = """
import os, signal, sys, time, torch
from medvid.cli.main import main
from medvid_core.training import step

def compute_loss(session, *more, real=step._compute_loss):
    losses = real(session, *more)  # batch normalisation has changed its statistics
    if session.state.step == 2 and (how := os.environ.get("INTERRUPT")):
        if how == "within a kernel":  # Python's handlers do not run there
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, lambda *_: None)
        for number in (signal.SIGINT, signal.SIGTERM):
            os.kill(os.getpid(), number)
        time.sleep(3600)
    return losses

step._compute_loss = compute_loss
main(sys.argv[1:])
"""


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform == "win32", reason="sends signals")
def test_under_a_launcher_that_kills_soon_a_long_step_is_given_up_and_nothing_else(forked, tmp_path):
    words = [*UNET.replace("unet", "vivim").split(), "train.max_steps=4"]
    forked.run("-c", HURRIED, *words, "--out", "straight", cwd=tmp_path)
    for run, how in {"python": "within Python", "kernel": "within a kernel"}.items():
        environment = {"ACCELERATE_DYNAMO_BACKEND": "NO", "INTERRUPT": how}
        stopped = forked.run("-c", HURRIED, *words, "--out", run, cwd=tmp_path, env=environment, check=False)
        assert "Stopped at step 2. Resume with" in stopped.stderr
        forked.run("-c", HURRIED, "train", "--resume", run, cwd=tmp_path)
        resumed, straight = (load_file(tmp_path / each / "checkpoints/last.safetensors") for each in (run, "straight"))
        torch.testing.assert_close(resumed, straight, rtol=0, atol=0)


GAIT = "preset=tiny dataset.patients=6 cache=cache"
BRIEF = "train.max_steps=1 evaluate.overlays=0 evaluate.changed_cases=0 evaluate.frames_alone=0"
PROBE = "--model probe preset=tiny model.tuning=frozen dataset.patients=6 cache=cache"
COMMANDS = {
    f"train {UNET} train.max_steps=1 --out run": "run/report.html",
    "evaluate run --split all --out scored": "scored/cases.csv",
    "predict run echo-phantom dataset.cases=3 dataset.frames=5 --out predicted": "predicted/predictions.html",
    "data pack echo-phantom dataset.cases=3 dataset.frames=5 --out packed": "packed/*.tar",
    f"preprocess --model two-stream {GAIT}": "cache/**/*.frames",
    f"features {PROBE}": "cache/**/*.safetensors",
    "pretrain preset=tiny train.max_steps=1 --out pretrained": "pretrained/encoder.safetensors",
    f"cv {UNET} {BRIEF} --folds 2 --final --out folds": "folds/cv.html",
    f"compare --models two-stream --seeds 2 {GAIT} {BRIEF} --resamples 100 --out gait": "gait/comparison.md",
    f"train {UNET} {BRIEF} seed=1 --out again": "again/report.html",
    "compare run again --test-data echo-phantom --test-setting dataset.cases=3 --test-setting dataset.seed=5 "
    "--test-setting dataset.frames=5 --no-cost --resamples 100 --out other": "other/test-data/comparison.md",
}
EVERY_COMMAND = """
import functools, os, sys
import medvid
from medvid.cli.main import main
from medvid.experiments.compare import benchmarking

benchmarking.CostSettings = functools.partial(benchmarking.CostSettings, 1, 0.01, 0.0, (1,))  # brief timings
for line in sys.argv[1:]:
    main(line.split())
if os.environ["RANK"] == "0":
    medvid.export("run", "exported")
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_every_command_that_shares_its_work_finishes_in_two_processes(forked, tmp_path):
    """None may leave to the main process alone something that waits for the others."""
    forked.run_two("-c", EVERY_COMMAND, *COMMANDS, cwd=tmp_path)
    assert [pattern for pattern in [*COMMANDS.values(), "exported/*.onnx"] if not list(tmp_path.glob(pattern))] == []
    comparison = json.loads((tmp_path / "gait/comparison.json").read_text("utf-8"))
    assert comparison["entries"][0]["cost"]["memory"]["whole_video"] > 0
