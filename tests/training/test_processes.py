"""Two real processes on the CPU: the same table, the same training."""

import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from medvid.training.scaling.strategies import share_buffers
from medvid_core.io import files

pytestmark = pytest.mark.slow

WORDS = (
    "--model",
    "unet",
    "preset=tiny",
    "dataset.cases=7",
    "dataset.frames=6",
    "dataset.size=[48,48]",
    "train.max_steps=4",
    "evaluate.overlays=1",
)


def torchrun(*words, cwd, program=("-m", "medvid")) -> subprocess.CompletedProcess:
    return subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node", "2", *program]
        + [str(word) for word in words],
        capture_output=True,
        text=True,
        timeout=900,
        cwd=cwd,
        env={**os.environ, "CUDA_VISIBLE_DEVICES": ""},
        check=False,
    )


def log(run):
    return [json.loads(line) for line in (run / "metrics.jsonl").read_text("utf-8").splitlines()]


@pytest.fixture
def by_two(forked, tmp_path):
    """Run a command in two processes; quicker than `torchrun`."""
    return lambda *words, check=True: forked.run_two("-m", "medvid", *words, cwd=tmp_path, check=check)


@pytest.fixture(scope="module")
def together(tmp_path_factory):
    """A run trained by two processes."""
    out = tmp_path_factory.mktemp("two") / "run"
    done = torchrun(*WORDS, "--expect-processes", 2, "--out", out, cwd=out.parent)
    assert done.returncode == 0, done.stderr
    return out


def test_two_processes_train_as_one(together, tiny_run):
    """World size 2 is on record; losses agree within 1e-4; each step is logged once."""
    record = json.loads((together / "run.json").read_text("utf-8"))
    assert record["hardware"]["processes"] == 2
    assert record["status"] == "done"
    assert json.loads((tiny_run / "run.json").read_text("utf-8"))["hardware"]["processes"] == 1
    one, two = log(tiny_run), log(together)
    assert [(line["kind"], line["step"]) for line in two] == [(line["kind"], line["step"]) for line in one]
    for first, second in zip(one, two, strict=True):
        for key in ("loss", "dice", "cross_entropy", "mae"):
            assert second.get(key, 0) == pytest.approx(first.get(key, 0), abs=1e-4)
    assert (together / "splits.json").read_text("utf-8") == (tiny_run / "splits.json").read_text("utf-8")


@pytest.mark.exhaustive
def test_two_processes_leave_out_the_same_clips(medvid, vtus, tmp_path, by_two):
    """One finds a frame damaged, the other has clips of the same case in the same step."""
    root = vtus([("Train", name) for name in "abcd"] + [("Test", "t")])
    (root / "Train" / "c" / "003.jpg").write_text("no image")
    words = ("--model", "unet", "--data", root, "preset=tiny", "clip.frames=1", "clip.sampling=all", "split.val=0")
    words = (*words, "train.max_steps=12", "train.batch_size=4", "evaluate.overlays=0")
    medvid(*words, "--out", tmp_path / "one")
    by_two(*words, "--out", tmp_path / "two")
    one, two = ([line["loss"] for line in log(tmp_path / at) if line["kind"] == "train"] for at in ("one", "two"))
    assert one == pytest.approx(two, abs=1e-4)
    notes = [json.loads((tmp_path / at / "run.json").read_text("utf-8"))["notes"] for at in ("one", "two")]
    assert [sum("The case c is excluded from step" in note for note in each) for each in notes] == [1, 1]


def test_evaluation_by_two_processes_gives_the_same_table(medvid, tiny_run, tmp_path, by_two):
    """The same model file on seven cases: ``cases.csv`` is equal byte by byte."""
    medvid("evaluate", tiny_run, "--split", "all", "--out", tmp_path / "one")
    done = by_two("evaluate", tiny_run, "--split", "all", "--out", tmp_path / "two")
    one, two = (tmp_path / name / "cases.csv" for name in ("one", "two"))
    assert one.read_bytes() == two.read_bytes()
    assert one.read_text("utf-8").count("\n") == 8
    summaries = [json.loads((tmp_path / name / "summary.json").read_text("utf-8")) for name in ("one", "two")]
    assert summaries[0]["results"] == summaries[1]["results"]
    assert [summary["hardware"]["processes"] for summary in summaries] == [1, 2]
    printed = done.stdout.count("dice/lv ")
    assert printed == 1  # by one process


@pytest.mark.exhaustive
def test_processes_part_before_they_end(tmp_path):
    """A process group left standing aborts the interpreter at its end, now and then."""
    script = tmp_path / "script.py"
    script.write_text(
        "import atexit, os, pathlib, torch.distributed as dist\n"
        "seen = pathlib.Path(os.environ['RANK'] + '.txt')\n"
        "atexit.register(lambda: seen.write_text('standing' if dist.is_initialized() else 'parted'))\n"
        "from medvid.system.devices import create_accelerator\n"
        "assert create_accelerator().num_processes == 2 == create_accelerator().num_processes\n"
    )
    done = torchrun(cwd=tmp_path, program=(str(script),))
    assert done.returncode == 0, done.stderr
    assert [(tmp_path / f"{rank}.txt").read_text("utf-8") for rank in range(2)] == ["parted", "parted"]


@pytest.mark.exhaustive
def test_another_number_of_processes_than_expected_is_refused(tmp_path, by_two):
    done = by_two(*WORDS, "--expect-processes", 3, "--out", tmp_path / "run", check=False)
    assert done.returncode != 0
    assert (
        "2 process(es) are running, but --expect-processes says 3. On a CPU start them with: "
        "torchrun --nproc_per_node 3 -m medvid …"
    ) in done.stderr
    assert not any(tmp_path.glob("run/[!.]*"))


@pytest.mark.exhaustive
def test_processes_score_the_network_that_is_saved(tmp_path, by_two, forked):
    """Batch statistics differ between processes; validation scores the main one's, which are kept."""
    words = ("--model", "vivim", *WORDS[2:], "train.batch_size=4", "train.max_steps=2", "evaluate.at=model")
    done = by_two(*words, "--out", tmp_path / "run")
    assert "find_unused_parameters" not in done.stderr
    logged = [line for line in log(tmp_path / "run") if line["kind"] == "evaluation"]
    best = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))["best"]
    check = forked.run("-m", "medvid", "evaluate", "run", "--split", "val", "--out", "val", cwd=tmp_path)
    assert f"{best['value']:.4f}" in check.stdout.splitlines()[0]
    summary = json.loads((tmp_path / "val" / "summary.json").read_text("utf-8"))["results"]
    chosen = next(line for line in logged if line["step"] == best["step"])
    assert chosen["mae"] == pytest.approx(summary["mae"], abs=1e-7)


def test_two_killed_processes_are_replaced_by_two_others(tiny_run, tmp_path, by_two):
    """What each was writing is removed before any of them writes there again; one table lists the cases of both."""
    out, data = tmp_path / "p", ("echo-phantom", "dataset.cases=4", "dataset.frames=5", "--no-video")
    for name in ("0123abcd", "4567abcd"):
        (out / f".medvid-{files.hash_host()}-{name}" / "new" / "masks").mkdir(parents=True)
    by_two("predict", tiny_run, *data, "--out", out)
    assert [folder.name for folder in sorted(out.glob("*/"))] == [f"echo-0000{number}" for number in range(4)]
    assert len((out / "predictions.csv").read_text("utf-8").splitlines()) == 5
    assert not list(out.glob(".*"))


WATCHED = """
import sys, traceback
from torch import distributed
from medvid.cli.main import main
from medvid_standard.losses.segmentation import WeightedSum

def watch(name):
    def watched(*given, real=getattr(distributed, name), **named):
        callers = {frame.name for frame in traceback.extract_stack()}
        expected = callers & {"sum_over_processes", "gather_weights"}
        assert named.get("group") is not None or expected, f"{name} would go through NCCL"
        return real(*given, **named)
    setattr(distributed, name, watched)

for name in ("barrier", "all_reduce", "broadcast", "all_gather_object", "broadcast_object_list"):
    watch(name)

def with_a_part_of_one_process(method, extra):
    return lambda *given: method(*given) | ({"rare": extra(*given)} if distributed.get_rank() else {})

WeightedSum.counts = with_a_part_of_one_process(WeightedSum.counts, lambda loss, batch: 4)
WeightedSum.__call__ = with_a_part_of_one_process(
    WeightedSum.__call__, lambda loss, _, batch: batch["video"].new_ones(())
)
main(sys.argv[1:])
"""


@pytest.mark.exhaustive
def test_processes_wait_outside_nccl_and_may_name_other_parts_of_the_loss(forked, tmp_path):
    """The default group is NCCL's on GPUs, where a wait of ten minutes ends the job."""
    (tmp_path / "watched.py").write_text(WATCHED)
    forked.run_two(tmp_path / "watched.py", *WORDS, "loss=dice-ce", "--out", "run", cwd=tmp_path, check=True)
    first = log(tmp_path / "run")[0]
    assert first["rare"] == 0.25
    assert first["loss"] == pytest.approx(first["dice"] + first["cross_entropy"] + 0.25)


def test_processes_meet_patiently_before_they_share_buffers(monkeypatch):
    calls = []
    accelerator = SimpleNamespace(num_processes=2, device="cpu", wait_for_everyone=lambda: calls.append("meet"))
    monkeypatch.setattr(torch.distributed, "broadcast", lambda *_, **__: calls.append("broadcast"))
    share_buffers(accelerator, torch.nn.BatchNorm1d(1))
    assert calls == ["meet", "broadcast", "broadcast"]  # one for the statistics, and one for the count


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "model",
    [
        'medvid.derive("vivim", name="smooth", recipe={"loss": ["structure", (smoothness, 0.1)]})',
        'medvid.derive("vivim", name="on-vit", recipe={"model.encoder": "test_vit"})',
    ],
    ids=["loss", "vit"],
)
def test_two_processes_train_a_recipe(forked, tmp_path, model):
    settings = ["preset=tiny", "dataset.cases=6", "dataset.frames=3", "dataset.size=[32,32]", "train.max_steps=2"]
    settings += ["train.batch_size=2", "train.workers=0", "evaluate.overlays=0"]
    (tmp_path / "script.py").write_text(
        "import medvid\n"
        "def smoothness(logits, target):\n"
        "    return logits.diff(dim=-1).square().mean()\n"
        f"medvid.train({model}, 'echo-phantom', {settings}, out='run')\n"
    )
    forked.run_two("script.py", cwd=tmp_path)
    record = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))
    assert (record["status"], record["hardware"]["processes"]) == ("done", 2)
    last = [line for line in log(tmp_path / "run") if line["kind"] == "train"][-1]
    assert last["step"] == 2
    assert ("smoothness" in json.dumps(last)) == ("smoothness" in model)
