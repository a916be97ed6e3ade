"""A callback ends the training early, or stops the run with an exception that reaches the caller."""

import pytest
import torch
from safetensors.torch import load_file

import medvid
from medvid import StopTraining, StoredRun, hookimpl

QUICK = {"preset": "tiny", "train.epochs": 3, "train.batch_size": 2, "split.val": 0.2, "evaluate.overlays": 0}
QUICK |= {"evaluate.changed_cases": 0, "clip.sampling": "random", "clip.per_case": 1}
CASES = [*(("Train", name) for name in "abcde"), ("Test", "f")]
"""Four are for training, so an epoch has two steps."""

pytestmark = pytest.mark.slow


class Pruned(RuntimeError):
    """medvid explains errors of this type from a GPU or a worker in its own words."""


class Raises:
    def __init__(self, error, step):
        self.error, self.step = error, step

    @hookimpl
    def medvid_step_ended(self, step):
        if step == self.step:
            raise self.error


def list_steps(run, kind="train"):
    return [line["step"] for line in run.log if line["kind"] == kind]


def test_an_exception_reaches_the_caller_and_the_run_resumes_exactly(vtus, tmp_path, monkeypatch):
    monkeypatch.setenv("MEDVID_KEEP_CHECKPOINTS", "1")
    data, out, error = vtus(CASES), tmp_path / "run", Pruned("DataLoader worker")

    def prune(step):
        raise error

    with pytest.raises(Pruned, match="is saved at step 2") as caught:
        medvid.train("unet", data, QUICK, out=out, callbacks=[prune])
    assert caught.value is error
    assert (StoredRun(out).training_record["status"], list_steps(StoredRun(out))) == ("stopped", [1, 2])
    with pytest.raises(medvid.ConfigError, match=r"^set --out\n.*at step 3"):
        medvid.train(resume=out, callbacks=[Raises(medvid.ConfigError("set --out"), step=3)])
    runs = medvid.train(resume=out), medvid.train("unet", data, QUICK, out=tmp_path / "whole")
    torch.testing.assert_close(*(load_file(run / run.LAST) for run in runs), rtol=0, atol=0)


@pytest.mark.parametrize(("step", "validated"), [(3, [2, 3]), pytest.param(2, [2], marks=pytest.mark.exhaustive)])
def test_stop_training_finishes_the_run(vtus, tmp_path, step, validated):
    callback = Raises(StopTraining("good enough"), step)
    run = medvid.train("unet", vtus(CASES), QUICK, out=tmp_path / "run", callbacks=[callback])
    assert (list_steps(run)[-1], list_steps(run, "evaluation")[: len(validated)]) == (step, validated)
    assert f"A callback ended the training after {step} of 6 steps: good enough." in run.record["notes"]
    assert list_steps(medvid.train(resume=run))[-1] == step


@pytest.mark.exhaustive
@pytest.mark.parametrize("study", ["cross_validate", "compare"])
def test_a_series_goes_on_with_the_repaired_callback(vtus, tmp_path, study):
    def call(callback):
        if study == "compare":
            rows = {"a": "unet", "b": ("unet", {"optimizer.lr": 0.1})}
            return medvid.compare(rows, data, QUICK, out=tmp_path / "out", callbacks=[callback])
        return medvid.cross_validate("unet", data, QUICK, out=tmp_path / "out", folds=2, callbacks=[callback])

    data = vtus(CASES)
    with pytest.raises(KeyError, match="dyce"):
        call(lambda summary: summary["dyce"])
    assert "resuming run 1 of 2" in call(lambda summary: summary["dice"]).printed.replace("fold ", "")
    assert "reusing  2 of 2" in call(lambda summary: summary["dice"]).printed
    with pytest.raises(medvid.ConfigError, match="other code for the callback"):
        call(lambda summary: summary["iou"])


SCRIPT = """
import os, sys, medvid

class Pruned(Exception): pass

def prune(step):
    raise Pruned(step) if step == 2 else medvid.StopTraining

try:
    medvid.train("unet", sys.argv[1], {settings}, out=sys.argv[2], callbacks=[prune])
except Pruned as error:
    assert error.args == (2,)
    open(sys.argv[2] + os.environ["RANK"], "w").close()
medvid.train(resume=sys.argv[2], callbacks=[prune])
"""


@pytest.mark.exhaustive
def test_all_processes_get_the_exception_and_end_early_together(vtus, forked, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT.format(settings=QUICK))
    forked.run_two(tmp_path / "script.py", vtus(CASES), tmp_path / "run")
    assert sorted(path.name for path in tmp_path.glob("run?")) == ["run0", "run1"]
    assert StoredRun(tmp_path / "run").finished
    assert list_steps(StoredRun(tmp_path / "run")) == [1, 2, 3, 4]
