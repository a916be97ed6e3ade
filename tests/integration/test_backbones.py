"""A backbone has one name, and works in every model that has an encoder of images."""

from pathlib import Path

import pytest
import timm
import torch
from safetensors.torch import save_file

import medvid
from medvid.cli.main import main
from medvid.hub.published import find_weights
from medvid.training.request import TrainingRequest
from medvid_core import CheckpointError, OutputSpec, create_model, import_weights
from medvid_core.models.build import get_model_spec
from medvid_standard.pretrained import BACKBONES

SETTINGS = {
    **dict.fromkeys(("vivim", "unet", "unet-points", "probe", "segmenter"), "encoder"),
    **dict.fromkeys(("cnn-mamba", "cnn", "cnn-gru", "cnn-transformer", "cnn-tcn"), "encoder"),
    **dict.fromkeys(("two-stream", "cnn-lstm", "attention-branch", "cross-attention"), "trunk"),
}
"""The models with a backbone, and the setting that names it."""

ONE_OF_EACH_KIND = ("vivim", "unet", "cnn-mamba", "probe", "segmenter", "two-stream", "cnn-lstm", "attention-branch")


def describe(model, weights, *settings):
    return TrainingRequest(model=model, weights=Path(weights), settings=settings).find_weights()


@pytest.mark.parametrize("model", SETTINGS)
def test_every_name_of_a_listed_backbone_gives_the_same_file_in_every_model(model):
    for backbone in BACKBONES:
        for name in filter(None, (backbone.name, backbone.repository, *backbone.aliases)):
            listed = find_weights([get_model_spec(model)], Path(name)).description
            assert (listed.name, listed.file) == (backbone.name, backbone.file)
    assert describe(model, "dinov2-s-hub").description.name == "dinov2-small"
    settings = describe(model, "timm/test_vit.r160_in1k").description.settings
    assert (settings[f"model.{SETTINGS[model]}"], settings["clip.mean"]) == ("test_vit", (0.5, 0.5, 0.5))


@pytest.mark.parametrize("name", ["dinov2-small", "facebook/dinov2-small", "timm/resnet34"])
def test_a_model_without_a_backbone_names_what_works(name):
    with pytest.raises(CheckpointError, match=r"medivista-sam cannot start from .* sam-vit-base.*models: .*vivim"):
        describe("medivista-sam", name)


def test_an_unlisted_id_of_the_hub_is_told_which_are_taken():
    with pytest.raises(CheckpointError, match=r"Hugging Face Hub.* timm/NAME"):
        describe("unet", "somebody/network")


def test_weights_keep_a_normalisation_that_is_not_their_networks_usual_one(tmp_path):
    save_file(timm.create_model("test_vit").state_dict(), tmp_path / "model.safetensors")
    mask = (OutputSpec(name="mask", task="segmentation", classes=("background", "object")),)
    unknown = create_model("unet", outputs=mask, encoder="test_vit")
    import_weights(unknown, tmp_path / "model.safetensors", "timm")
    assert unknown.medvid.clip.mean == (0.5, 0.5, 0.5)
    about = '{"architecture": "test_vit", "mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}'
    (tmp_path / "config.json").write_text(about)
    known = medvid.create_model("unet", outputs=mask, weights=tmp_path / "model.safetensors")
    assert known.medvid.clip.mean == (0.485, 0.456, 0.406)


def test_a_wrapped_resnet_needs_no_setting_and_a_named_vit_learns_slowly(tmp_path):
    state = timm.create_model("resnet18", in_chans=1).state_dict()
    torch.save({"state_dict": {f"net.body.{key}": tensor for key, tensor in state.items()}}, tmp_path / "a.ckpt")
    found = describe("vivim", tmp_path / "a.ckpt")
    assert (found.source, found.description.settings) == ("timm", {"model.encoder": "resnet18"})
    torch.save({"net": timm.create_model("test_vit").state_dict()}, tmp_path / "b.ckpt")
    found = describe("vivim", tmp_path / "b.ckpt", "model.encoder=test_vit")
    assert (found.source, found.description.settings) == ("timm", {"optimizer.lr_scale": {"encoder.net": 0.05}})


def test_the_list_of_weights_has_a_line_for_each_and_details_by_name(capsys):
    main(["plugins", "weights"])
    lines = [line.split() for line in capsys.readouterr().out.splitlines() if "dinov2-small" in line]
    assert [" ".join(words) for words in lines] == [
        "dinov2-small facebook/dinov2-small 88 MB Apache-2.0 any with a backbone"
    ]
    main(["plugins", "weights", "facebook/dinov2-small"])
    details = capsys.readouterr().out
    assert all(text in details for text in ("dinov2-s-hub", "verified by checksum", *SETTINGS))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "network"),
    [
        *((model, "test_vit") for model in ("vivim", "cnn-mamba", "probe")),
        *(
            pytest.param(model, "test_vit", marks=pytest.mark.exhaustive)
            for model in ("unet", "segmenter", "two-stream", "cnn-lstm", "attention-branch")
        ),
        *(pytest.param(model, "test_convnext", marks=pytest.mark.exhaustive) for model in ONE_OF_EACH_KIND),
    ],
)
def test_a_checkpoint_of_a_training_script_trains_in_each_kind_of_model(tmp_path, model, network):
    state = timm.create_model(network).state_dict()
    wrapped = {f"model.backbone.{key}": tensor for key, tensor in state.items()}
    torch.save({"epoch": 3, "state_dict": wrapped, "hyper_parameters": {"data": tmp_path}}, tmp_path / "last.ckpt")
    settings = {
        "preset": "tiny",
        f"model.{SETTINGS[model]}": network,
        "clip.size": (48, 48) if model == "unet" else (40, 40),
        "optimizer.lr": 1e-9,
    }
    settings |= {"train.max_steps": 1, "train.workers": 0, "evaluate.overlays": 0}
    run = medvid.train(model, None, settings, weights=tmp_path / "last.ckpt", out=tmp_path / "run")
    trained = medvid.load_model(run)
    key = [key for key in state if key.endswith("mlp.fc1.weight")][-1]
    loaded = [tensor for name, tensor in trained.state_dict().items() if name.endswith(key)]
    assert loaded
    assert all(torch.allclose(tensor, state[key], atol=1e-6) for tensor in loaded)
    assert trained.medvid.clip.mean == tuple(timm.get_pretrained_cfg(network).mean)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_row_has_its_own_weights_and_is_reused_with_their_normalisation(tmp_path):
    torch.save({"net": timm.create_model("test_vit").state_dict()}, tmp_path / "vit.pt")
    rows = {"plain": "unet", "ViT": ("unet", {"model.encoder": "test_vit", "weights": tmp_path / "vit.pt"})}
    settings = {"preset": "tiny", "train.max_steps": 1, "train.workers": 0, "dataset.cases": 6, "dataset.frames": 3}
    medvid.compare(rows, "echo-phantom", settings, out=tmp_path / "rows")
    files = sorted((tmp_path / "rows").rglob("model.safetensors"))
    written = [file.stat().st_mtime_ns for file in files]
    assert {medvid.load_model(file).medvid.weights.get("name") for file in files} == {None, "vit.pt"}
    medvid.compare(rows, "echo-phantom", settings, out=tmp_path / "rows")
    assert [file.stat().st_mtime_ns for file in files] == written
    torch.save({"net": timm.create_model("test_vit").state_dict()}, tmp_path / "vit.pt")
    with pytest.raises(medvid.MedvidError, match="was trained from"):
        medvid.compare(rows, "echo-phantom", settings, out=tmp_path / "rows")
