"""Which steps of a fit are replayed. The graphs are simulated; `tests/gpu/test_fitting.py` has real ones."""

from contextlib import nullcontext

import pytest
import torch

from medvid.fitting import replay
from medvid.system.graphs import CaptureError


@pytest.fixture
def take_steps(monkeypatch):
    """Take steps with inputs of these lengths, and return how each was computed."""

    def run(lengths, obstacles=(), can_capture=True):
        weight, ways = torch.nn.Parameter(torch.zeros(1)), []
        optimizer = torch.optim.AdamW([weight])

        class Graph:
            def __init__(self, function, inputs):
                assert optimizer.param_groups[0]["capturable"]
                if not can_capture:
                    weight.grad = torch.ones(1)
                    raise CaptureError
                self.shape = inputs[0].shape

            def replay(self, inputs):
                assert inputs[0].shape == self.shape
                ways.append("replayed")

        def step(_):
            assert weight.grad is None
            ways.append("called")

        monkeypatch.setattr(replay, "CapturedGraph", Graph)
        monkeypatch.setattr(replay, "warm_up", lambda: nullcontext(obstacles))
        take_step = replay.StepReplay(step, optimizer)
        for length in lengths:
            take_step(torch.zeros(length))
        return ways

    return run


def test_each_shape_that_recurs_gets_its_graph(take_steps):
    ways = take_steps([16, 8] * replay.EAGER_STEPS + [16, 5, 8])
    assert ways == ["called"] * 2 * replay.EAGER_STEPS + ["replayed", "called", "replayed"]


@pytest.mark.parametrize("problem", [{"obstacles": ["item reads values on the host"]}, {"can_capture": False}])
def test_a_step_that_cannot_be_captured_is_called(take_steps, problem):
    assert take_steps([16] * 20, **problem) == ["called"] * 20
