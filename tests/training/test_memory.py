"""A run goes on in smaller parts if the GPU's memory runs out. The errors are simulated."""

import weakref

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import medvid
from medvid_core.errors import MedvidError
from medvid_core.training import loop

pytestmark = pytest.mark.slow

CUDA = torch.OutOfMemoryError, "CUDA out of memory."
APPLE = RuntimeError, "MPS backend out of memory (MPS allocated: 8.90 GiB)."
QUICK = {"preset": "tiny", "clip.frames": 1, "train.max_steps": 4, "train.batch_size": 4, "evaluate.overlays": 0}


@pytest.fixture
def train(vtus, tmp_path, monkeypatch):
    """Train on a card that has room for so many clips once so many steps are done; return the run and its tensors."""
    data, real_step = vtus(), loop.train_step

    def run(name, room=99, after=0, until=99, error=CUDA, settings=(), crash_at=None, resume=False):
        step, failed = 0, weakref.WeakSet()
        run.attempts = attempts = {}  # the clips in each pass of each step

        def fail(*_):
            raise error[0](error[1])

        class Card(nn.Module):
            def forward(self, frames):
                assert not failed, "a failed attempt still holds memory"
                if self.training:
                    attempts.setdefault(step, []).append(len(frames))
                if after <= step < until and len(frames) > room and frames.shape[-1] == 24:
                    failed.add(frames)
                    frames.register_hook(fail) if frames.requires_grad else fail()
                return frames

        def count_step(session, *rest):
            nonlocal step
            if (step := session.state.step) == crash_at:
                raise RuntimeError("a crash")
            return real_step(session, *rest)

        def build():
            layers = nn.Conv2d(3, 2, 1), nn.BatchNorm2d(2), Card(), nn.Dropout(), nn.Conv2d(2, 1, 1)
            return medvid.FrameByFrame(nn.Sequential(*layers))

        monkeypatch.setattr(loop, "train_step", count_step)
        out = tmp_path / name
        if resume:
            medvid.train(build, resume=out)
        else:
            medvid.train(build, data, {**QUICK, "clip.size": (24, 24), **dict(settings)}, out=out)
        return medvid.StoredRun(out), load_file(out / medvid.StoredRun.LAST)

    return run


@pytest.mark.parametrize("error", [CUDA, APPLE])
def test_a_divided_run_equals_one_that_accumulates(train, error):
    run, divided = train("divided", room=2, error=error, settings={"evaluate.batch_size": 4})
    other, accumulated = train("accumulated", settings={"train.accumulate": 2, "evaluate.batch_size": 2})
    torch.testing.assert_close(divided, accumulated, rtol=0, atol=0)
    tables = [[path.read_bytes() for path in each.path.rglob("cases.csv")] for each in (run, other)]
    assert tables[0] == tables[1] != []


def test_memory_runs_out_in_mid_run_and_single_clips_freeze_batch_normalisation(train):
    run, tensors = train("run", room=1, after=2)
    assert run.status == "done"
    assert [value for name, value in tensors.items() if name.endswith("num_batches_tracked")] == [2]
    (note,) = (note for note in run.training_record["notes"] if "memory" in note)
    assert "from step 3 on, it computes 1 clip at a time. Batch normalisation" in note


def test_a_resumed_run_divides_at_the_same_step_although_it_has_room(train):
    with pytest.raises(RuntimeError, match="a crash"):
        train("crashed", room=2, after=1, crash_at=3, settings={"train.evaluate_every": 9})
    torch.testing.assert_close(train("crashed", resume=True)[1], train("whole", room=2, after=1)[1], rtol=0, atol=0)


def test_whole_batches_are_tried_at_doubling_intervals_and_return_with_the_room(train):
    settings = {"train.max_steps": 11, "train.evaluate_every": 99}
    with pytest.raises(RuntimeError, match="a crash"):
        train("crashed", room=2, after=1, until=6, crash_at=9, settings=settings)
    whole = train("whole", room=2, after=1, until=6, settings=settings)[1]
    in_vain, divided = [4, 2, 2], [2, 2]
    assert [train.attempts[step] for step in range(1, 11)] == [in_vain] * 2 + [divided, in_vain] + [divided] * 3 + [
        [4]
    ] * 3
    torch.testing.assert_close(train("crashed", resume=True)[1], whole, rtol=0, atol=0)


def test_a_clip_that_does_not_fit_ends_the_run_and_leaves_no_limit(train):
    with pytest.raises(MedvidError, match="full at step 2, even with one clip at a time"):
        train("run", room=0, after=1)
    train("run", resume=True)
    assert [train.attempts[step] for step in (1, 2, 3)] == [[4]] * 3


WEAK_SECOND_CARD = """
import os, runpy, torch
from medvid_core.training import step

def compute_loss(session, batch, counts, real=step._compute_loss):
    if os.environ["RANK"] == "1" and session.state.step >= 1 and len(batch["case_id"]) > 1:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    return real(session, batch, counts)

step._compute_loss = compute_loss
runpy.run_module("medvid", run_name="__main__")
"""


def test_two_processes_end_and_resume_with_parts_that_suit_the_weaker_card(forked, tmp_path):
    script, run = tmp_path / "weak.py", tmp_path / "run"
    script.write_text(WEAK_SECOND_CARD, "utf-8")
    words = "--model vivim preset=tiny dataset.cases=7 dataset.frames=6 train.max_steps=3 train.batch_size=4"
    ended = forked.run_two(script, *words.split(), "evaluate.overlays=0", "--out", run, cwd=tmp_path, check=False)
    assert "full at step 2 in process 1. Resume" in ended.stderr
    assert ended.stderr.count("medvid-run: error") == 1
    resumed = forked.run_two(script, "train", "--resume", run, cwd=tmp_path)
    assert "Grad strides" not in resumed.stderr
    assert any("from step 2 on" in note for note in medvid.StoredRun(run).training_record["notes"])
