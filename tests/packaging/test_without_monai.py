"""With a PyTorch that is too new for MONAI, only what needs MONAI fails, and its error says what to type."""

import runpy
import sys

import pytest
import torch

from medvid_core import OutputSpec
from medvid_core.errors import PluginError
from medvid_core.specs import resolve
from medvid_standard.unet import unet
from medvid_standard.unet.config import UNetConfig

OUTPUTS = (OutputSpec(name="mask", task="segmentation", classes=("lesion",)),)
ADVICE = r'too new for MONAI.*pip install .*"torch<2\.16" torchvision$'


@pytest.fixture(autouse=True)
def broken_monai(tmp_path, monkeypatch):
    """Replace MONAI by a module that fails as MONAI 1.6.2 does with PyTorch 2.16."""
    (tmp_path / "monai.py").write_text("import torch\ntorch.jit.interface")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delattr(torch.jit, "interface", raising=False)
    for name in [name for name in sys.modules if name.partition(".")[0] == "monai"]:
        monkeypatch.delitem(sys.modules, name)


@pytest.mark.parametrize("config", [UNetConfig(encoder="test_resnet"), UNetConfig(channels=(4, 8))])
def test_the_u_nets_need_no_monai(config):
    network = runpy.run_path(unet.__file__)["build"](config, OUTPUTS)  # this runs the module's imports again
    assert network({"video": torch.zeros(1, 2, 3, 64, 64)})["mask"].shape == (1, 2, 1, 64, 64)


def test_the_network_of_a_plugin_says_what_to_type(tmp_path):
    (tmp_path / "acme_network.py").write_text("from monai.networks.nets import SegResNet")
    with pytest.raises(PluginError, match=ADVICE):
        resolve("acme_network:build")
