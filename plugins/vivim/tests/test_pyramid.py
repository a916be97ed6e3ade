"""Vivim on a timm feature pyramid."""

import pytest
import timm
import torch

from medvid.training.optimizer import freeze
from medvid_core import CheckpointError, ConfigError, OutputSpec
from medvid_standard.layers.backbone_import import import_timm
from medvid_vivim.config import VivimConfig
from medvid_vivim.network import build
from medvid_vivim.plugin import medvid_models

OUTPUTS = (OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b")),)


def vivim(encoder, **settings):
    torch.manual_seed(0)
    config = VivimConfig(**{"encoder": encoder, "decoder_width": 8, "mamba_depths": (0, 0, 1, 1), **settings})
    return build(config, OUTPUTS)


@pytest.mark.parametrize("coarsest", [16, 32])
@pytest.mark.parametrize("encoder", ["test_resnet", "test_convnext", "test_efficientnet"])
def test_the_encoder_computes_what_timm_does_and_all_of_it_learns(encoder, coarsest):
    theirs, ours = timm.create_model(encoder).eval(), vivim(encoder, coarsest=coarsest).eval()
    report = import_timm(theirs.state_dict(), ours)
    (reason,) = {reason for _, reason in report.dropped}
    assert "last level" in reason
    video = torch.randn(1, 2, 3, 40, 52)
    levels = {"indices": ours.encoder.indices, "intermediates_only": True}
    maps = [net.forward_intermediates(video[0], **levels) for net in (ours.encoder.net, theirs)]
    assert maps[0][-1].shape[2] == {16: (2, 3), 32: (1, 2)}[coarsest][encoder != "test_convnext"]
    torch.testing.assert_close(*maps)
    logits = ours({"video": video})["mask"]
    assert logits.shape == (1, 2, 3, 40, 52)
    logits.square().sum().backward()
    assert [name for name, parameter in ours.named_parameters() if parameter.grad is None] == []


@pytest.mark.parametrize(("coarsest", "sides"), [(8, [25, 13, 7]), (32, [25, 13, 7, 4, 2])])
def test_a_vit_gives_levels_at_any_size_and_all_of_it_learns(coarsest, sides):
    model, video = vivim("test_vit", coarsest=coarsest, edge=True), torch.randn(1, 2, 3, 36, 50)
    assert [level.shape[3] for level in model.encoder(video[0])] == sides
    outputs = model({"video": video})
    assert (outputs["mask"].shape, outputs["edge"].shape) == ((1, 2, 3, 36, 50), (1, 2, 1, 36, 50))
    sum(logits.square().sum() for logits in outputs.values()).backward()
    assert [name for name, parameter in model.named_parameters() if parameter.grad is None] == []


@pytest.mark.parametrize(("depths", "seen"), [((0, 0, 1, 1), {0, 1, 2}), ((0, 0, 0, 0), {1})])
def test_the_mamba_layers_are_what_joins_the_frames(depths, seen):
    video = torch.randn(2, 3, 3, 32, 32, requires_grad=True)
    vivim("test_resnet", mamba_depths=depths).eval()({"video": video})["mask"][0, 1].square().sum().backward()
    assert {frame for frame in range(3) if video.grad[0, frame].any()} == seen
    assert not video.grad[1].any()


def test_mamba_layers_that_start_as_the_identity_change_nothing_and_yet_learn():
    model, video = vivim("test_resnet", mamba_start="identity").eval(), torch.randn(1, 3, 3, 32, 32)
    twin = vivim("test_resnet", mamba_depths=(0, 0, 0, 0)).eval()
    assert not twin.load_state_dict(model.state_dict(), strict=False).missing_keys
    logits = model({"video": video})["mask"]
    torch.testing.assert_close(logits, twin({"video": video})["mask"])
    logits.square().sum().backward()
    assert all(weight.grad.any() for name, weight in model.named_parameters() if name.endswith("out_proj.weight"))


def test_the_maximum_joins_the_frames_of_a_clip_in_any_order():
    model = vivim("test_resnet", mamba_depths=(0, 0, 0, 0), clip_maximum=True, full_resolution=True).eval()
    video = torch.randn(2, 3, 3, 32, 32, requires_grad=True)
    logits = model({"video": video})["mask"]
    torch.testing.assert_close(model({"video": video.flip(1)})["mask"], logits.flip(1))
    logits[0, 1].square().sum().backward()
    assert all(frame.any() for frame in video.grad[0])
    assert not video.grad[1].any()


def test_statistics_come_from_the_real_frames_of_the_same_clip():
    model = vivim("test_resnet", mamba_depths=(0, 0, 0, 0), clip_statistics=True).eval()
    video, real = torch.randn(2, 3, 3, 32, 32, requires_grad=True), torch.tensor([[True, True, False]] * 2)
    model({"video": video, "frame_real": real})["mask"][0, 1].square().sum().backward()
    assert video.grad.flatten(2).any(2).tolist() == [[True, True, False], [False, False, False]]


@pytest.mark.parametrize(
    ("depths", "training", "same"),
    [((0, 0, 0, 0), True, True), ((0, 0, 1, 1), True, False), ((0, 0, 1, 1), False, True)],
)
def test_shuffling_hides_the_order_in_training_and_gives_each_frame_its_own_mask(depths, training, same):
    models = [vivim("test_resnet", mamba_depths=depths, shuffle_frames=on).double() for on in (True, False)]
    video = torch.randn(1, 6, 3, 32, 32, dtype=torch.float64)
    assert torch.allclose(*(model.train(training)({"video": video})["mask"] for model in models)) == same


def test_local_contrast_ignores_brightness_and_is_the_same_inside_a_patch():
    contrast, frames = vivim("test_resnet", local_contrast=True).encoder.local_contrast, torch.randn(1, 3, 40, 40)
    torch.testing.assert_close(contrast(frames + 3), contrast(frames))
    torch.testing.assert_close(
        contrast(frames[..., 10:30, 10:30])[..., 7:-7, 7:-7], contrast(frames)[..., 17:23, 17:23]
    )


@pytest.mark.parametrize("standardise", [True, False])
def test_standardised_frames_give_the_same_masks_at_any_exposure(standardise):
    model, video = vivim("test_resnet", standardise=standardise).eval(), torch.randn(1, 2, 3, 32, 32)
    exposed = video * torch.tensor([0.5, 2.0]).view(2, 1, 1, 1) - 1
    usual, other = (model({"video": each})["mask"] for each in (video, exposed))
    assert bool((usual - other).norm() < 0.01 * (usual - usual.mean((3, 4), keepdim=True)).norm()) == standardise
    assert model({"video": torch.zeros_like(video)})["mask"].isfinite().all()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"encoder": "resnet8"}, "timm has no such model. Did you mean"),
        ({"encoder": "timm/resnet18.a1_in1k"}, "Replace it by --weights timm/resnet18.a1_in1k"),
        ({"encoder": "test_resnet", "details": 8}, "Set model.details=0"),
        ({"encoder": "", "standardise": True}, "model.standardise needs a timm network"),
    ],
)
def test_what_cannot_be_built_is_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        vivim(**settings)


def test_timm_weights_need_a_timm_encoder():
    segformer = vivim("", depths=(1, 1, 1, 1), widths=(4, 4, 8, 8), heads=(1, 1, 2, 2))
    with pytest.raises(CheckpointError, match=r"Set model\.encoder"):
        import_timm({}, segformer)


def test_a_convnext_trains_the_mixing_of_its_deep_stages_and_all_new_layers():
    model = vivim("test_convnext", clip_maximum=True, clip_statistics=True, full_resolution=True)
    freeze(model, medvid_models()[0], "convnext")
    for name, parameter in model.named_parameters():
        is_early = name.startswith(("encoder.net.stem", "encoder.net.stages.0", "encoder.net.stages.1"))
        assert parameter.requires_grad != (is_early or "conv_dw" in name), name
