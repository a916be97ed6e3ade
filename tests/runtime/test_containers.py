"""Containers: little shared memory, user ids without a name, and a scheduler that ends what hangs."""

import json
import os
import pickle
import shutil
import signal
import subprocess
import sys

import pytest
import torch

from medvid.system.signals.stop_request import StopRequest
from medvid.training.feeding.handover import pack_for_handover

WORDS = ("--model", "unet", "preset=tiny", "dataset.cases=7", "dataset.frames=5", "evaluate.overlays=0")
MOUNT = "mount -t tmpfs -o size=8m tmpfs /dev/shm"


def test_what_shared_memory_cannot_hold_goes_through_the_pipe(monkeypatch):
    """PyTorch would lose the batch, and training would wait for it forever."""
    batch = {"video": torch.rand(2, 30_000), "targets": {"a": torch.tensor(3)}, "case_id": ["a", "b"]}

    def full(_):
        raise RuntimeError("unable to allocate shared memory(shm): No space left on device (28)")

    monkeypatch.setattr(torch.Tensor, "share_memory_", full)
    found = pickle.loads(pickle.dumps(pack_for_handover(batch)))
    assert torch.equal(found["video"], batch["video"])
    assert (found["targets"]["a"], found["case_id"]) == (3, ["a", "b"])


def losses(run) -> list[float]:
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    return [line["loss"] for line in lines if line["kind"] == "train"]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("unshare"), reason="a small /dev/shm cannot be mounted here")
def test_little_shared_memory_changes_nothing(command, medvid, tmp_path):
    """One batch takes more than there is."""
    if subprocess.run(["unshare", "-rm", "bash", "-c", MOUNT], capture_output=True, check=False).returncode:
        pytest.skip("a small /dev/shm cannot be mounted here")
    words = (*WORDS, "clip.frames=5", "clip.size=[256,256]", "train.batch_size=4", "train.max_steps=2")
    one = " ".join([*command, *words, "train.workers=1", "--out", str(tmp_path / "one")])
    subprocess.run(["unshare", "-rm", "bash", "-c", f"{MOUNT} && exec {one}"], cwd=tmp_path, timeout=900, check=True)
    medvid(*words, "train.workers=0", "--out", tmp_path / "none")
    one, none = (losses(tmp_path / name) for name in ("one", "none"))
    assert one == none
    assert len(one) == 2


class Hanging:
    """A loader that gives one batch, and then nothing but the scheduler's signal."""

    def __init__(self, loader) -> None:
        self.batches = iter(loader)
        self.given = 0
        self.num_workers = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.given += 1
        if self.given > 2:
            signal.raise_signal(signal.SIGTERM)
            pytest.fail("it went on waiting")
        return next(self.batches)


def test_sigterm_ends_a_run_that_waits_for_loading_processes(medvid, capsys, tmp_path, monkeypatch):
    """What was learnt is saved, and the run goes on to the same end."""
    from medvid_core.training import feeder

    real = feeder.build_loader
    words = (*WORDS, "dataset.size=[40,40]", "train.workers=1", "train.epochs=10", "train.max_steps=4")
    monkeypatch.setattr(feeder, "build_loader", lambda clips, batches, _, pin: Hanging(real(clips, batches, 0, pin)))
    run = tmp_path / "run"
    with pytest.raises(SystemExit):
        medvid(*words, "--out", run)
    last = capsys.readouterr().err.splitlines()[-1]
    assert last == f"medvid-run: Stopped at step 2. Resume with: medvid-run train --resume {run}"
    monkeypatch.setattr(feeder, "build_loader", lambda clips, batches, _, pin: real(clips, batches, 0, pin))
    medvid("train", "--resume", run)
    steps = [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]
    assert [line["step"] for line in steps if line["kind"] == "train"] == [1, 2, 3, 4]


def test_a_signal_that_ends_loading_processes_too_is_no_fault():
    """Schedulers send it to every process of a job; PyTorch then says that a worker died."""

    def killed() -> None:
        signal.raise_signal(signal.SIGTERM)
        raise RuntimeError("DataLoader worker (pid 1) is killed by signal: Terminated.")

    with pytest.raises(KeyboardInterrupt), StopRequest():
        killed()


NAMELESS = """
import os
os.getuid = lambda: 12345
import medvid_core, getpass
print(getpass.getuser())
"""


def test_a_user_id_without_a_name():
    """MONAI and torch.compile ask for one."""
    bare = {key: value for key, value in os.environ.items() if key not in ("USER", "LOGNAME", "LNAME", "USERNAME")}
    for named, expected in (({}, "uid12345"), ({"LOGNAME": "ada"}, "ada")):
        done = subprocess.run(
            [sys.executable, "-c", NAMELESS], env={**bare, **named}, capture_output=True, text=True, check=True
        )
        assert done.stdout == f"{expected}\n"
