"""The mixers of Vivim's ablations: fewer scans, and attention."""

import pytest
import torch

from medvid_core import OutputSpec, create_model
from medvid_core.errors import ConfigError
from medvid_scan import SpatioTemporalMixer
from medvid_vivim.config import SCANS, VivimConfig
from medvid_vivim.network.mamba import build_mamba_levels


@pytest.mark.parametrize("settings", [{"scans": ("spatial",)}, {"scans": SCANS[:2]}, {"mixer": "attention"}])
def test_every_parameter_is_used(settings):
    layers = build_mamba_levels(VivimConfig(mamba_depths=(0, 0, 0, 1), **settings), [8])[0]
    layers(torch.randn(2, 8, 3, 2, 2)).square().sum().backward()
    assert all(parameter.grad is not None for parameter in layers.parameters())


def test_the_three_scans_are_the_mean_of_each_alone():
    whole = SpatioTemporalMixer(8)
    tokens = torch.randn(2, 12, 8)
    outputs = []
    for scan in SCANS:
        part = SpatioTemporalMixer(8, scans=[scan])
        assert not part.load_state_dict(whole.state_dict(), strict=False).missing_keys
        outputs.append(part(tokens, 3))
    torch.testing.assert_close(torch.stack(outputs).mean(0), whole(tokens, 3))


@pytest.mark.parametrize("settings", [{"scans": ()}, {"scans": ("sideways",)}, {"mixer": "rnn"}])
def test_unknown_mixers_are_refused(settings):
    with pytest.raises(ConfigError, match=r"model\.(scans|mixer)="):
        VivimConfig(**settings)


@pytest.mark.parametrize("classes", [("a",), ("background", "a", "b")])
def test_a_quick_start_has_silent_blocks_and_marks_nothing(classes):
    torch.manual_seed(0)
    output = OutputSpec(name="mask", task="segmentation", classes=classes)
    model = create_model("vivim", outputs=[output], preset="tiny", start="quick").eval()
    maps = torch.randn(1, 4, 3, 8, 8)
    assert torch.equal(model.encoder.stages[0](maps), maps)
    tokens = torch.randn(1, 64, 4)
    assert torch.equal(model.encoder.downsample_layers.block[0][0](tokens, 8, 8), tokens)
    logits = model({"video": torch.randn(1, 3, 3, 32, 32)})["mask"]
    assert not (logits > 0 if len(classes) == 1 else logits.argmax(2)).any()
