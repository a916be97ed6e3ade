"""The conformance kit finds dead parameters, and frozen parts in the wrong mode, in a network with stages."""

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


class WithTeacher(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.student = nn.Sequential(nn.Linear(2, 2), nn.Dropout()).eval()  # as libraries hand out pretrained ones
        self.teacher = nn.Sequential(nn.Linear(2, 2), layer).requires_grad_(False).eval()
        self.unused = nn.BatchNorm1d(2).requires_grad_(False).eval()

    def forward(self, batch):
        return {"answer": self.student(batch), "teacher": self.teacher(batch)}


class WithSteadyTeacher(WithTeacher):
    def before_step(self, step, steps):
        self.teacher.eval()


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(2), nn.Dropout()])
def test_a_teacher_that_loses_its_eval_mode_is_named_and_the_advice_works(layer, monkeypatch, recwarn):
    def check_modes(network):
        monkeypatch.setattr(checks, "create_model", lambda *_, **__: network)
        model = SimpleNamespace(provided=SimpleNamespace(full_name=""), output=None, batch=lambda: torch.ones(2, 2))
        checks.test_frozen_parts_keep_their_mode(model)

    with pytest.warns(UserWarning, match=r"frozen teacher\.1: call eval\(\) in every before_step"):
        check_modes(WithTeacher(layer))
    check_modes(WithSteadyTeacher(layer))
    check_modes(WithTeacher(nn.Dropout(0.0)))
    assert not recwarn.list
