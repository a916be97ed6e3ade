"""Muon orthogonalises the updates of matrices, and is AdamW for everything else."""

import copy

import pytest
import torch
from torch import nn

from medvid.fitting import muon
from medvid.settings.training import OptimizerConfig
from medvid.training.optimizer import build_optimizer


def orthogonalise(matrix):
    return muon.orthogonalise([matrix[None]])[0][0]


def test_matrices_of_several_shapes_get_together_what_each_gets_alone():
    torch.manual_seed(0)
    stacks = [size * torch.randn(shape) for size, shape in ((1, (3, 16, 40)), (1e-5, (2, 20, 20)), (1e3, (1, 16, 99)))]
    for stack, together in zip(stacks, muon.orthogonalise(stacks), strict=True):
        torch.testing.assert_close(together, torch.stack([*map(orthogonalise, stack)]), atol=1e-4, rtol=0)


@pytest.mark.parametrize("size", [1e-8, 1.0, 1e8])
@pytest.mark.parametrize("shape", [(16, 16), (16, 144)])
def test_singular_vectors_stay_and_singular_values_come_near_one(shape, size):
    torch.manual_seed(0)
    left, _, right = torch.linalg.svd(torch.randn(shape), full_matrices=False)
    found = left.T @ orthogonalise(left * size * torch.logspace(0, -2, 16) @ right) @ right.T
    torch.testing.assert_close(found, found.diag().diag(), atol=0.01, rtol=0)
    assert 0.65 < found.diag().min() <= found.diag().max() < 1.25


def test_directions_without_a_gradient_get_no_update():
    torch.manual_seed(0)
    assert not orthogonalise(torch.zeros(16, 32)).any()
    values = torch.linalg.svdvals(orthogonalise(torch.randn(256, 1) @ torch.randn(1, 2304)))
    assert values[1] < 0.01 < 0.65 < values[0] < 1.25


@pytest.mark.parametrize("shape", [(200, 300), (300, 200)])
def test_each_block_along_the_shorter_side_gets_an_orthogonal_update(shape):
    torch.manual_seed(0)
    layer = nn.Linear(*shape, bias=False)
    before = layer.weight.detach().clone()
    optimizer = build_optimizer(OptimizerConfig(name="muon", lr=1.0, weight_decay=0), layer)
    gradient = torch.randn_like(before)
    layer.weight.grad = gradient.clone()
    optimizer.step()
    update = before - layer.weight.detach()
    assert torch.cosine_similarity(update.flatten(), gradient.flatten(), 0) > 0.9
    for block in (update if len(update) == 200 else update.T).tensor_split(3):
        values = torch.linalg.svdvals(block) / (0.2 * 300**0.5)
        assert 0.65 < values.min() <= values.max() < 1.25


def take_step(network, name, scaler=None, factor=1.0):
    """Return the change of each parameter in the first step of a copy of the network."""
    trained, scaler = copy.deepcopy(network), scaler or torch.amp.GradScaler("cpu", enabled=False)
    optimizer = build_optimizer(OptimizerConfig(name=name, lr=0.1, weight_decay=0), trained)
    frames = torch.randn(4, 8, 9, 9, generator=torch.Generator().manual_seed(0))
    scaler.scale(factor * trained(frames).square().mean()).backward()
    scaler.step(optimizer)
    return {key: value - network.state_dict()[key] for key, value in trained.state_dict().items()}


@pytest.fixture
def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(8, 16, 3), nn.ReLU(), nn.Conv2d(16, 2, 1))


def test_biases_and_class_scores_are_left_to_adamw(network):
    by_muon, adamw = take_step(network, "muon"), take_step(network, "adamw")
    assert [key for key in by_muon if not torch.equal(by_muon[key], adamw[key])] == ["0.weight"]
    assert by_muon["0.weight"].square().mean().sqrt() == pytest.approx(0.02, rel=0.2)
    assert torch.cosine_similarity(by_muon["0.weight"].flatten(), adamw["0.weight"].flatten(), 0) > 0.5


def test_a_gradient_scaler_changes_nothing_but_skips_an_overflow(network):
    torch.testing.assert_close(take_step(network, "muon", torch.amp.GradScaler("cpu")), take_step(network, "muon"))
    changes = take_step(network, "muon", torch.amp.GradScaler("cpu"), factor=torch.inf)
    assert not any(change.any() for change in changes.values())
