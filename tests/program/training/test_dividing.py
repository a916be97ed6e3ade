"""How one of several processes chooses its limit. `tests/training/test_memory.py` has whole runs."""

from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest
import torch

from medvid.system.error_reporting import ResumableError
from medvid.training import dividing


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Take steps of 4 clips of 10 bytes each, until one fails; return the clips at a time in each step."""

    def take_steps(steps, fitting_clips, room, is_other_short=False):
        session = SimpleNamespace(
            run=SimpleNamespace(checkpoints=tmp_path, main=True, stored=SimpleNamespace(resume_hint="")),
            accelerator=SimpleNamespace(
                num_processes=2,
                process_index=0,
                device=torch.device("cuda", 0),
                reduce_max=lambda flags: [max(flags[0], is_other_short)],
            ),
            stop=SimpleNamespace(computing=lambda undo: nullcontext()),
            network=torch.nn.Identity(),
            loss_module=None,
            note=lambda _: None,
        )
        sizes = []

        def compute(parts):
            if len(parts[0]["case_id"]) > fitting_clips:
                raise torch.OutOfMemoryError
            sizes.append(len(parts[0]["case_id"]))

        monkeypatch.setattr(dividing, "measure_free_gpu_bytes", lambda _: room)
        monkeypatch.setattr(dividing, "measure_peak_bytes", lambda step, _: step() or 10 * sizes[-1])
        divider = dividing.BatchDivider(session, is_new=False)
        with suppress(ResumableError):
            for step in range(steps):
                session.state = SimpleNamespace(step=step)
                divider(compute, [{"case_id": list("abcd")}])
        return sizes

    return take_steps


def test_processes_return_to_whole_batches_when_all_have_room(resume):
    assert resume(5, fitting_clips=2, room=30) == []
    assert resume(3, fitting_clips=4, room=100, is_other_short=True) == [2, 2, 2]
    assert resume(6, fitting_clips=2, room=45) == [2] * 6
    assert resume(12, fitting_clips=4, room=100) == [2] * 10 + [4] * 2


def test_a_wrong_estimate_of_the_room_ends_the_run_only_once(resume):
    assert resume(9, fitting_clips=2, room=100) == []
    assert resume(9, fitting_clips=2, room=100) == [2, 2]
    assert resume(9, fitting_clips=2, room=100) == [2] * 9


def test_limits_that_were_tried_in_vain_are_forgotten(resume):
    for _ in range(3):
        assert resume(2, fitting_clips=0, room=0) == []
    assert resume(2, fitting_clips=4, room=100) == [4, 4]
