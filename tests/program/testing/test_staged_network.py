"""The conformance kit looks for dead parameters in a network that trains in stages, too."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from medvid.testing.conformance import model as checks


class TwoHeads(nn.Module):
    """Trains one head in the first half of a run, and the other in the second."""

    def __init__(self):
        super().__init__()
        self.heads, self.stage = nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)]), 0

    def before_step(self, step, steps):
        self.stage = 2 * step // steps

    def forward(self, batch):
        return {"answer": self.heads[self.stage](batch)}


class Thawing(nn.Linear):
    """Is frozen as a whole at first."""

    def before_step(self, step, steps):
        self.requires_grad_(step >= steps // 4)


def check_gradients(network):
    spec = SimpleNamespace(unused_parameters=())
    checks.test_gradients_arrive(SimpleNamespace(spec=spec, build=lambda: network, batch=lambda: torch.ones(1, 2)))


def test_a_parameter_needs_a_gradient_in_one_stage_only(recwarn):
    check_gradients(TwoHeads())
    assert not recwarn.list


@pytest.mark.parametrize("build", [TwoHeads, lambda: Thawing(2, 1)])
def test_a_parameter_that_no_stage_uses_is_named(build):
    network = build()
    network.dead = nn.Parameter(torch.zeros(1))
    with pytest.warns(UserWarning, match="no gradient reaches dead"):
        check_gradients(network)
