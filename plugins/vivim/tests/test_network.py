"""Vivim's network: shapes, options that take effect, refusals."""

from collections import Counter

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_vivim.config import VivimConfig
from medvid_vivim.network import build
from medvid_vivim.network.decoder import SegformerDecoder
from medvid_vivim.network.details import InstanceNorm, compute_temporal_statistics
from medvid_vivim.network.segformer import DropPath, SegformerLayer, compute_drop_path_rate
from medvid_vivim.plugin import medvid_models

SMALLEST = {
    "depths": (1, 1, 1, 1),
    "widths": (4, 4, 8, 8),
    "heads": (1, 1, 2, 2),
    "decoder_width": 8,
    "mamba_depths": (1, 1, 1, 1),
    "state_size": 2,
}


def output(classes=1, name="mask", task="segmentation"):
    return (OutputSpec(name=name, task=task, classes=tuple(f"class {k}" for k in range(classes))),)


def vivim(classes=1, **config):
    torch.manual_seed(0)
    return build(VivimConfig(**{**SMALLEST, **config}), output(classes))


@settings(max_examples=8, deadline=None)
@given(st.integers(1, 2), st.integers(1, 7), st.integers(32, 80), st.integers(32, 80), st.integers(1, 4))
def test_any_clip_length_and_size(clips, frames, height, width, classes):
    model = vivim(classes).eval()
    logits = model({"video": torch.randn(clips, frames, 3, height, width)})["mask"]
    assert logits.shape == (clips, frames, classes, height, width)


@pytest.mark.parametrize("size", [60, 72])
def test_sizes_that_are_no_multiples_of_32(size):
    assert vivim()({"video": torch.randn(1, 2, 3, size, size)})["mask"].shape[-2:] == (size, size)


def test_edge_output_and_grey_video():
    outputs = vivim(3, edge=True, in_channels=1)({"video": torch.randn(2, 3, 1, 32, 48)})
    assert {name: tuple(x.shape) for name, x in outputs.items()} == {
        "mask": (2, 3, 3, 32, 48),
        "edge": (2, 3, 1, 32, 48),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "variant",
    [
        "mit_b3",
        pytest.param("mit_b0", marks=pytest.mark.exhaustive),
        pytest.param("mit_b5", marks=pytest.mark.exhaustive),
    ],
)
def test_meta_device_and_sizes_of_the_variants(variant):
    with torch.device("meta"):
        model = build(VivimConfig(variant=variant), output())
        assert model({"video": torch.empty(1, 5, 3, 64, 64)})["mask"].shape == (1, 5, 1, 64, 64)
    parameters = sum(x.numel() for x in model.parameters())
    if variant == "mit_b3":  # the original's number, less what it never uses
        assert parameters == 59_620_439 - 117_398


def test_details_see_the_whole_clip_at_their_place():
    model = vivim(2, details=4, mamba_depths=(0, 0, 0, 0)).eval()  # nothing else looks across frames
    video = torch.randn(1, 5, 3, 131, 150)
    moved = video.clone()
    moved[:, 1:, :, :8, :8] += 5 * torch.randn(1, 4, 3, 8, 8)
    with torch.no_grad():
        before, after = (model({"video": v})["mask"][0, 0] for v in (video, moved))
    assert before.shape == (2, 131, 150)
    change = (after - before).abs()
    assert change[:, :8, :8].mean() > 3 * change[:, 100:, 100:].mean() > 0


def test_a_moving_border_leaves_a_band_and_padding_does_not_count():
    masks = torch.tensor([[1.0, 1, 0], [1, 0, 0], [9, 9, 9]], requires_grad=True)  # three frames of three pixels
    mean, deviation = compute_temporal_statistics(masks.view(1, 3, 1, 1, 3), torch.tensor([[True, True, False]]))
    assert mean.flatten().tolist() == [1, 0.5, 0]
    assert deviation.flatten().tolist() == pytest.approx([0.01, 0.5001, 0.01])
    deviation.sum().backward()
    assert masks.grad.isfinite().all()


@pytest.mark.parametrize("classes", [1, 3])
def test_details_see_neither_padding_nor_other_clips(classes):
    model = vivim(classes, details=4, mamba_depths=(0, 0, 0, 0)).double().eval()
    video = torch.randn(2, 5, 3, 40, 33).double()
    together = model({"video": video, "frame_real": torch.arange(5) < torch.tensor([[0], [3]])})["mask"]
    assert together.isfinite().all()
    torch.testing.assert_close(together[1:, :3], model({"video": video[1:, :3]})["mask"])


def test_every_parameter_gets_a_gradient():
    model = vivim(2, edge=True, details=4)
    sum(y.square().sum() for y in model({"video": torch.randn(2, 3, 3, 32, 32)}).values()).backward()
    # keys: shifting them all shifts all scores of a query alike, and the last grid's single token has no choice
    idle = ("key.bias", "key.weight", "query.weight", "query.bias")
    for name, x in model.named_parameters():
        assert x.grad is not None, name
        assert name.endswith(idle) or x.grad.abs().sum() > 0, name


def test_clips_of_a_batch_do_not_mix():
    model = vivim().eval()
    video = torch.randn(3, 2, 3, 32, 32)
    together = model({"video": video})["mask"]
    alone = torch.cat([model({"video": clip[None]})["mask"] for clip in video])
    torch.testing.assert_close(together, alone, rtol=1e-4, atol=1e-5)


def test_depths_take_effect():
    model = vivim(depths=(1, 2, 1, 3), mamba_depths=(2, 0, 1, 1))
    assert [len(blocks) for blocks in model.encoder.downsample_layers.block] == [1, 2, 1, 3]
    assert [len(layers) for layers in model.encoder.stages] == [2, 0, 1, 1]
    assert model({"video": torch.randn(1, 2, 3, 32, 32)})["mask"].shape == (1, 2, 1, 32, 32)


def test_drop_path_rises_over_all_stages():
    model = vivim(depths=(1, 2, 1, 1), encoder_drop_path=0.4, mamba_drop_path=0.3)
    segformer = [m.drop_path.probability for m in model.modules() if isinstance(m, SegformerLayer)]
    assert segformer == pytest.approx([0, 0.1, 0.2, 0.3, 0.4])
    mamba = [layer[0].drop_path.probability for stage in model.encoder.stages for layer in stage]
    assert mamba == pytest.approx([0, 0.1, 0.2, 0.3])
    assert compute_drop_path_rate(0.1, 0, 1) == 0.0


def test_drop_path_by_stage_is_the_ovarian_extension_s():
    """0.2 over eight layers: both layers of stage i have the rate of layer i."""
    model = vivim(mamba_depths=(2, 2, 2, 2), mamba_drop_path=0.2, mamba_drop_path_by="stage")
    mamba = [[layer[0].drop_path.probability for layer in stage] for stage in model.encoder.stages]
    assert [rate for rate, _ in mamba] == [rate for _, rate in mamba]
    assert [rate for rate, _ in mamba] == pytest.approx([0, 0.2 / 7, 0.4 / 7, 0.6 / 7])


DROPOUTS = ("encoder_drop_path", "mamba_drop_path", "map_dropout", "decoder_dropout", "channel_dropout")


@pytest.mark.parametrize("name", DROPOUTS)
def test_each_dropout_makes_training_random_and_evaluation_not(name):
    off = dict.fromkeys(DROPOUTS, 0.0)
    batch = {"video": torch.randn(1, 4, 3, 32, 32)}
    for config, random in (({**off, name: 0.5}, True), (off, False)):
        model = vivim(**config)
        model.decoder.batch_norm.momentum = 0.0
        seen = [model(batch)["mask"] for _ in range(6)]
        assert any(not torch.equal(seen[0], other) for other in seen[1:]) is random
        model.eval()
        assert torch.equal(model(batch)["mask"], model(batch)["mask"])


def test_maps_are_dropped_by_a_coin_each():
    """Scaled by 1 / (1 - p) where the coin fell so; with none dropped, the maps are fused to what they always are."""
    decoder = vivim(map_dropout=0.5).train().decoder
    stages = [torch.rand(2, width, 8 // 2**n, 8 // 2**n) + 1 for n, width in enumerate((4, 4, 8, 8))]
    seen: list[torch.Tensor] = []
    decoder.linear_fuse.register_forward_pre_hook(lambda module, inputs: seen.append(inputs[0]))
    torch.manual_seed(0)
    for _ in range(32):
        decoder(stages)
    whole = [not (maps == 0).any() for x in seen for maps in x.chunk(4, 1)]
    assert 40 < sum(whole) < 88  # half of 128
    assert any(len(set(whole[4 * n : 4 * n + 4])) == 2 for n in range(32))
    decoder.map_dropout = 0.0
    torch.testing.assert_close(decoder._resize_then_fuse(stages), decoder._fuse_then_resize(stages))
    dropped = [maps for x in seen for maps in x.chunk(4, 1) if (maps == 0).any()]
    assert sum(float((maps == 0).float().mean()) for maps in dropped) / len(dropped) == pytest.approx(0.5, abs=0.05)


def test_whole_channels_are_dropped():
    model = vivim(channel_dropout=0.5, decoder_dropout=0.0).train()
    features = model.decoder([torch.rand(4, width, 8, 8) for width in (4, 4, 8, 8)])
    dropped = (features == 0).flatten(2).all(2)
    assert dropped.any()
    assert not dropped.all()


def test_drop_path_keeps_the_mean():
    torch.manual_seed(0)
    dropped = DropPath(0.25)(torch.ones(4000, 2))
    assert dropped.unique().tolist() == pytest.approx([0.0, 1 / 0.75])
    assert torch.equal(dropped[:, 0], dropped[:, 1])
    assert dropped.mean().item() == pytest.approx(1, abs=0.05)


def test_start_is_the_original_s():
    mixer = vivim().encoder.stages[0][0][0].mamba
    for suffix in ("", "_b", "_s"):
        assert torch.equal(mixer.get_parameter(f"dt_proj{suffix}.bias"), torch.zeros(8))
        assert torch.equal(mixer.get_parameter(f"A{suffix}_log"), torch.tensor([[1.0, 2.0]]).log().repeat(8, 1))
        assert torch.equal(mixer.get_parameter(f"D{suffix}"), torch.ones(8))
    wide = vivim(widths=(64, 4, 8, 8)).encoder.stages[0][0][0].mamba.in_proj.weight
    assert wide.std().item() == pytest.approx(0.02, rel=0.05)


def test_fixed_chunks_refuse_other_lengths():
    with pytest.raises(ConfigError, match=r"192 tokens .* 5 equal chunks.*model\.frames=null"):
        vivim(frames=5)({"video": torch.randn(1, 3, 3, 32, 32)})


def test_frames_too_small():
    with pytest.raises(ConfigError, match=r"4x4.* by 8.*model\.reductions.*at least 32x32"):
        vivim()({"video": torch.randn(1, 1, 3, 16, 16)})


def test_wrong_channels():
    with pytest.raises(ConfigError, match=r"1 channel.* 3\b.*model\.in_channels=1"):
        vivim()({"video": torch.randn(1, 1, 1, 32, 32)})


@pytest.mark.parametrize(
    ("outputs", "asked"),
    [
        ((), "none"),
        (output(task="classification"), "mask (classification)"),
        (output() + output(name="other"), "mask (segmentation), other (segmentation)"),
    ],
)
def test_one_segmentation_only(outputs, asked):
    with pytest.raises(ConfigError, match="exactly one segmentation") as error:
        build(VivimConfig(**SMALLEST), outputs)
    assert str(error.value).endswith(f": {asked}.")


def test_output_may_not_take_the_edge_s_name():
    with pytest.raises(ConfigError, match=r"model\.edge.* is reserved"):
        build(VivimConfig(**SMALLEST, edge=True), output(name="edge"))


@pytest.mark.parametrize("preset", ["tiny", "small", "full"])
def test_presets_build(preset):
    settings_ = medvid_models()[0].presets[preset]
    config = VivimConfig(**{k.removeprefix("model."): v for k, v in settings_.items() if k.startswith("model.")})
    with torch.device("meta"):
        model = build(config, output(3))
        video = torch.empty(1, settings_["clip.frames"], 3, *settings_["clip.size"])
        assert model({"video": video})["mask"].shape[2] == 3
    parameters = sum(x.numel() for x in model.parameters())
    assert parameters < {"tiny": 20_000, "small": 1_000_000, "full": 60_000_000}[preset]


@pytest.mark.slow
def test_learns_two_clips():
    model = vivim(2)
    video = torch.randn(2, 2, 3, 32, 32)
    mask = torch.zeros(2, 2, 32, 32, dtype=torch.long)
    mask[:, :, 8:24, 8:24] = 1
    video += mask[:, :, None]
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for _ in range(40):
        loss = torch.nn.functional.cross_entropy(model({"video": video})["mask"].flatten(0, 1), mask.flatten(0, 1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert loss.item() < 0.2


def test_off_the_cpu_only_convolutions_over_time_are_three_dimensional():
    depthwise = Counter()

    class Watch(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if function in (torch.conv2d, torch.conv3d) and args[1].shape[1] == 1:
                depthwise[tuple(args[1].shape[2:])] += 1
            return function(*args, **(kwargs or {}))

    with torch.device("meta"), torch.no_grad():
        model = build(VivimConfig(), output())
        with Watch():
            model({"video": torch.empty(2, 5, 3, 64, 64)})
    assert depthwise == {(3, 3): 28, (3, 3, 3): 8}


@pytest.mark.parametrize("learning", [False, True])
def test_instance_norm_keeps_the_channels_last(learning):
    torch.manual_seed(0)
    x = torch.randn(2, 5, 6, 3).permute(0, 3, 1, 2).requires_grad_(learning)
    y = InstanceNorm(3)(x)
    assert y.is_contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(y, torch.nn.functional.instance_norm(x))


@pytest.mark.parametrize("is_training", [False, True])
@pytest.mark.parametrize(
    ("name", "layer"),
    [
        ("batch_norm", nn.Identity()),
        ("batch_norm", nn.GroupNorm(2, 4)),
        ("batch_norm", nn.BatchNorm2d(4, affine=False)),
        ("linear_fuse", nn.Conv2d(8, 4, 1)),
        ("linear_fuse", nn.Conv2d(8, 4, 3, padding=1, bias=False)),
        ("linear_c.1.proj", nn.Sequential(nn.Linear(5, 4), nn.GELU())),
    ],
)
def test_the_decoder_calls_layers_that_were_replaced(name, layer, is_training):
    decoder = SegformerDecoder((3, 5), 4, dropout=0.0)
    decoder.set_submodule(name, layer)
    decoder.train(is_training)
    stages = [torch.randn(2, 3, 4, 4), torch.randn(2, 5, 2, 2)]
    maps = [each.proj(x.movedim(1, -1)).movedim(-1, 1) for each, x in zip(decoder.linear_c, stages, strict=True)]
    resized = [F.interpolate(each, size=(4, 4), mode="bilinear") for each in reversed(maps)]
    wanted = decoder.batch_norm(decoder.linear_fuse(torch.cat(resized, 1))).relu()
    torch.testing.assert_close(decoder(stages), wanted, atol=1e-4, rtol=1e-4)
