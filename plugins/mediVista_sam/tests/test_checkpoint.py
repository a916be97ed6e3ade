"""``create_model`` takes a checkpoint of SAM."""

import importlib.util
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from huggingface_hub import constants
from safetensors.torch import save_file

import medvid
from medvid.training.request import TrainingRequest
from medvid_core.models import build
from medvid_medivista_sam.weights import _describe_hub_sam, _describe_meta_sam, _describe_timm_encoder, _PinnedFile

_SPEC = importlib.util.spec_from_file_location("medivista_layouts", Path(__file__).with_name("layouts.py"))
assert _SPEC is not None
assert _SPEC.loader is not None
layouts = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(layouts)

MASK = medvid.OutputSpec(name="mask", task="segmentation", classes=("a", "b"))
SAM = build.get_model_spec("medivista-sam")


@pytest.fixture(autouse=True)
def tiny_card(monkeypatch, tmp_path):
    """List the three layouts for the variant ``tiny``, on a machine that has downloaded nothing."""
    tiny = (
        _describe_meta_sam("tiny", "sam_tiny.pth", width=32, megabytes=1),
        _describe_hub_sam("tiny", "mini", width=32, megabytes=1, pinned=_PinnedFile("", "")),
        _describe_timm_encoder("tiny", "tiny", width=32),
    )
    monkeypatch.setattr(TrainingRequest, "model_spec", replace(SAM, card=replace(SAM.card, weights=tiny)))
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("medvid.hub.weights_file.download", lambda *_: pytest.fail("downloaded"))


def write_checkpoint(source, folder):
    """Return a file in one of the layouts, and a tensor of it."""
    if source == "hf":
        state = {key: value.clone() for key, value in layouts.transformers_network().state_dict().items()}
        save_file(state, folder / "model.safetensors")
        return folder / "model.safetensors", state["vision_encoder.layers.1.attn.qkv.weight"]
    state = layouts.meta_file()
    wanted = state["image_encoder.blocks.1.attn.qkv.weight"]
    if source == "timm":
        encoder = {key: value for key, value in state.items() if key.startswith("image_encoder.")}
        state = {key.removeprefix("image_encoder.").replace("mlp.lin", "mlp.fc"): x for key, x in encoder.items()}
    torch.save(state, folder / "mine.pth")
    return folder / "mine.pth", wanted


@pytest.mark.parametrize("wiring", ["paper", "fusion", "sam"])
@pytest.mark.parametrize("source", ["meta", "timm", pytest.param("hf", marks=pytest.mark.slow)])
def test_a_checkpoint_gives_the_variant_and_the_weights(source, wiring, tmp_path):
    file, wanted = write_checkpoint(source, tmp_path)
    model = medvid.create_model("medivista-sam", outputs=[MASK], weights=file, wiring=wiring)
    assert (model.medvid.config["variant"], model.medvid.config["wiring"]) == ("tiny", wiring)
    assert any(torch.equal(value, wanted) for value in model.state_dict().values())


def test_sam_stays_intact_unless_a_preset_is_named(tmp_path):
    file = write_checkpoint("meta", tmp_path)[0]
    for options, wiring in (
        ({"weights": file}, "sam"),
        ({"weights": file, "preset": "full"}, "paper"),
        ({"checkpoint": file}, "paper"),
    ):
        assert medvid.create_model("medivista-sam", outputs=[MASK], **options).medvid.config["wiring"] == wiring


@pytest.mark.slow
def test_it_equals_the_model_of_a_run_without_steps(tmp_path):
    file = write_checkpoint("meta", tmp_path)[0]
    words = ["dataset.cases=4", "dataset.frames=4", "train.max_steps=0", "clip.size=[32,32]", "clip.frames=2"]
    trained = medvid.load_model(
        medvid.train("medivista-sam", "echo-phantom", words, weights=file, out=tmp_path / "run")
    )
    torch.manual_seed(0)
    created = medvid.create_model("medivista-sam", outputs=trained.medvid.outputs, weights=file)
    assert created.medvid.config == trained.medvid.config
    torch.testing.assert_close(created.state_dict(), trained.state_dict(), rtol=0, atol=0)


def test_a_name_is_found_once_it_is_there(tmp_path):
    (folder := tmp_path / "torch/hub/checkpoints").mkdir(parents=True)
    write_checkpoint("meta", folder)[0].rename(folder / "sam_tiny.pth")
    model = medvid.create_model("medivista-sam", outputs=[MASK], weights="sam-tiny")
    assert model.medvid.weights["name"] == "sam-tiny"


def test_another_file_is_refused(tmp_path):
    torch.save({"w": torch.ones(1)}, tmp_path / "other.pth")
    with pytest.raises(medvid.CheckpointError, match=r"other\.pth.*its keys \(w\).*source=KIND"):
        medvid.create_model("medivista-sam", outputs=[MASK], weights=tmp_path / "other.pth")
    with pytest.raises(medvid.CheckpointError, match="does not exist"):
        medvid.create_model("medivista-sam", outputs=[MASK], weights=tmp_path / "absent.pth")


@dataclass
class WithCheckpoint:
    checkpoint: bool = True
    weights: str = ""


def test_a_setting_of_that_name_keeps_its_meaning(monkeypatch):
    monkeypatch.setattr("medvid.creation.resolve", lambda reference: WithCheckpoint)
    monkeypatch.setattr(build, "create_model", lambda name, **arguments: arguments)
    assert medvid.create_model("unet", outputs=[MASK], checkpoint=False)["checkpoint"] is False
    assert "checkpoint" not in medvid.create_model("unet", outputs=[MASK])
    assert medvid.create_model("unet", outputs=[MASK], weights="theirs")["weights"] == "theirs"
