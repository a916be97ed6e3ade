"""A network of timm takes frames of any size, or names one that works."""

import re
from functools import partial

import pytest
import timm
import torch
from torch import nn

from medvid_core.errors import ConfigError
from medvid_standard.layers import Pyramid, compute_last_maps, create_backbone

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "grid"),
    [("deepseek_vit_412m", (4, 5)), ("deepseek_vit_412m_enc", (4, 5)), ("qwen3_vit_88m", (4, 5))],
)
def test_frames_are_enlarged_to_whole_patches(monkeypatch, name, grid):
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, embed_dim=48, depth=3, num_heads=2))
    frames = torch.rand(2, 3, 50, 70)
    assert compute_last_maps(create_backbone(name), frames)[0].shape == (2, 48, *grid)
    pyramid = Pyramid(name, 3, 8)
    levels = pyramid(frames)
    assert [level.shape[2:] for level in levels] == [(25, 35), (13, 18), (7, 9), (4, 5), (2, 3)]
    sum(level.square().mean() for level in levels).backward()
    assert all(weight.grad is not None for weight in pyramid.parameters())


@pytest.mark.parametrize("name", ["gemma4_vit_167m", "gemma4_vit_167m_enc", "samvit_base_patch16"])
def test_vits_that_pool_or_narrow_their_maps_give_levels(monkeypatch, name):
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, embed_dim=48, depth=3))
    levels = Pyramid(name, 3, 8)(torch.rand(2, 3, 50, 70))
    assert [level.shape[2:] for level in levels] == [(25, 35), (13, 18), (7, 9), (4, 5), (2, 3)]


def test_swin_takes_frames_that_are_no_multiple_of_its_patches():
    assert Pyramid("swin_tiny_patch4_window7_224", 3, 8)(torch.zeros(2, 3, 62, 94))[0].shape == (2, 8, 16, 24)


@pytest.mark.parametrize("name", ["inception_v3", "qwen3_vit_88m_merge"])
def test_a_network_with_another_demand_names_a_size_that_works(name):
    with torch.device("meta"):
        net = create_backbone(name).eval()
        with pytest.raises(ConfigError, match=f"{name} cannot take frames of 48x48") as refusal:
            compute_last_maps(net, torch.zeros(1, 3, 48, 48))
        size = map(int, re.search(r"clip\.size=\[(\d+),(\d+)\]", str(refusal.value)).groups())
        assert compute_last_maps(net, torch.zeros(1, 3, *size))[0].ndim == 4


def test_a_fault_of_a_changed_layer_is_not_blamed_on_the_size():
    net = create_backbone("test_resnet")
    net.layer1 = nn.Conv2d(5, 5, 1)
    with pytest.raises(RuntimeError, match="to have 5 channels"):
        compute_last_maps(net, torch.zeros(2, 3, 50, 70))
