"""A backbone is found in the checkpoint of any training script, by its keys and shapes."""

import pytest
import timm
import torch
from torch import nn

from medvid_core import CheckpointError, OutputSpec, create_model, import_weights
from medvid_standard.layers import Pyramid, match_backbone
from medvid_standard.layers.backbone_import import import_timm

MASK = (OutputSpec(name="mask", task="segmentation", classes=("background", "object")),)


def create(name="test_resnet", **options):
    net = timm.create_model(name, **options).eval()
    for parameter in net.parameters():  # timm starts some layers at zero
        nn.init.uniform_(parameter, -0.2, 0.2)
    return net


def put_under(prefix, state):
    return {prefix + key: tensor for key, tensor in state.items()}


def load(tmp_path, content, source="timm", encoder="test_resnet"):
    torch.save(content, tmp_path / "last.ckpt")
    model = create_model("unet", outputs=MASK, preset="tiny", encoder=encoder)
    import_weights(model, tmp_path / "last.ckpt", source)
    return model.encoder.net.eval()


def assert_same_maps(ours, theirs, their_frames=slice(None), side=32):
    grey = torch.randn(1, 1, side, side).expand(1, 3, side, side)
    wanted = theirs.forward_intermediates(grey[:, their_frames], intermediates_only=True)
    torch.testing.assert_close(ours.forward_intermediates(grey, intermediates_only=True), wanted)


def as_sequence(net):
    return put_under("features.", nn.Sequential(*list(net.children())[:-1]).state_dict())


def beside_a_decoder(net):
    decoder = put_under("decoder.", create("test_efficientnet").state_dict())
    return {"state_dict": put_under("seg.wrapped._orig_mod.", net.state_dict()) | decoder}


def with_own_heads(net):
    net.fc = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))
    return net.state_dict() | {"projector.weight": torch.ones(2), "temperature": torch.ones(1)}


def with_optimizer(net):
    optimizer = torch.optim.Adam(net.parameters())
    net(torch.zeros(1, 3, 32, 32)).sum().backward()
    optimizer.step()
    return {"epoch": 3, "anything": net.state_dict(), "optimizer": optimizer.state_dict()}


def with_compiled_stage(net):
    return {key.replace("layer2.", "layer2._checkpoint_wrapped_module."): x for key, x in net.state_dict().items()}


def twice(net):
    return {"online": net.state_dict(), "target": net.state_dict()}


@pytest.mark.parametrize(
    "wrap", [as_sequence, beside_a_decoder, with_own_heads, with_optimizer, with_compiled_stage, twice]
)
def test_a_backbone_loads_whatever_wraps_or_accompanies_it(tmp_path, wrap):
    theirs = create()
    assert_same_maps(load(tmp_path, wrap(theirs)), theirs)


def test_two_encoders_are_refused_with_the_words_that_choose_one(tmp_path):
    query, key = create(), create()
    moco = put_under("module.encoder_q.", query.state_dict()) | put_under("module.encoder_k.", key.state_dict())
    with pytest.raises(CheckpointError, match=r"--source timm:encoder_k or --source timm:encoder_q$"):
        load(tmp_path, {"state_dict": moco})
    assert_same_maps(load(tmp_path, {"state_dict": moco}, "timm:encoder_q"), query)
    assert_same_maps(load(tmp_path, {"state_dict": moco}, "timm:encoder_k"), key)


def test_a_checkpoint_of_one_channel_sees_a_grey_frame_as_it_did(tmp_path):
    theirs = create(in_chans=1)
    assert_same_maps(load(tmp_path, theirs.state_dict()), theirs, slice(1))


def test_a_network_of_one_channel_takes_a_checkpoint_of_three():
    theirs, ours = create(), create(in_chans=1)
    ours.load_state_dict(match_backbone(theirs.state_dict(), ours).tensors)
    assert_same_maps(theirs, ours, slice(1))


def test_a_deeper_network_is_refused_although_it_holds_every_key(tmp_path):
    with pytest.raises(CheckpointError, match=r"(?s)encoder is test_resnet.*unexpected in the file: .*layer2\.1\."):
        load(tmp_path, put_under("model.", create(layers=(1, 2, 1, 1)).state_dict()))


def test_a_vit_of_another_size_of_frames_loads_and_one_of_other_patches_does_not(tmp_path):
    theirs = create("test_vit", img_size=64)
    ours = load(tmp_path, put_under("vit.", theirs.state_dict()), encoder="test_vit")
    assert torch.equal(ours.blocks[-1].mlp.fc1.weight, theirs.blocks[-1].mlp.fc1.weight)
    with pytest.raises(CheckpointError, match=r"patch_embed\.proj\.weight: shape \(64, 3, 8, 8\)"):
        load(tmp_path, create("test_vit", patch_size=8).state_dict(), encoder="test_vit")


def test_a_checkpoint_of_timms_features_only_loads(tmp_path):
    theirs = create("test_convnext", features_only=True)
    ours = load(tmp_path, put_under("encoder.model.", theirs.state_dict()), encoder="test_convnext")
    frames = torch.randn(1, 3, 32, 32)
    torch.testing.assert_close(ours.forward_intermediates(frames, intermediates_only=True), theirs(frames))


@pytest.mark.slow
def test_the_authors_keys_of_dinov3_load_and_its_levels_follow_the_frame():
    theirs = create("vit_small_patch16_dinov3")
    names = {"reg_token": "storage_tokens", "gamma_1": "ls1.gamma", "gamma_2": "ls2.gamma"}
    state = theirs.state_dict() | {"mask_token": torch.zeros(1, 384)}
    for ours, published in names.items():
        state = {key.replace(ours, published): tensor for key, tensor in state.items()}
    model = nn.ModuleDict({"encoder": Pyramid("vit_small_patch16_dinov3", 3, 8)}).eval()
    import_timm(put_under("teacher.backbone.", state), model)
    assert_same_maps(model.encoder.net, theirs)
    assert [level.shape[2:] for level in model.encoder(torch.zeros(1, 3, 40, 72))][::2] == [(20, 36), (5, 9), (2, 3)]
