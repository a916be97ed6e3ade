"""The residual U-Net is MONAI's: stored weights load, and a seed gives the same network."""

import pytest
import torch
from monai.networks.nets import UNet

from medvid_standard.unet.residual import UNetBuilder


@pytest.mark.parametrize("spans_time", [False, True])
@pytest.mark.parametrize("units", [0, 1, 2])
@pytest.mark.parametrize("channels", [(4, 4), (4, 6, 8, 10)])
def test_it_equals_monais(spans_time, units, channels):
    strides = ((1, 2, 2) if spans_time else 2,) * (len(channels) - 1)
    video = torch.rand(2, 3, *[3] * spans_time, 16, 24)
    torch.manual_seed(0)
    theirs = UNet(2 + spans_time, 3, channels[0], channels, strides, num_res_units=units, dropout=0.1)
    expected = theirs(video)
    torch.manual_seed(0)
    ours = UNetBuilder(spans_time, units, dropout=0.1).build_network(3, channels)
    assert torch.equal(ours(video), expected)
    assert list(ours.state_dict()) == list(theirs.state_dict())
    assert [name for name, _ in ours.named_modules()] == [name for name, _ in theirs.named_modules()]
