"""Pretrained weights reach the output of every model that takes them, and the image gets through them.

A network can load a file without fault and still ignore it, or use its decoder while a new branch carries the image.
So the file's first convolution is also changed alone: its effect must pass all that follows.
"""

import importlib.util
from functools import cache
from pathlib import Path

import pytest
import timm
import torch
import torchvision

from medvid.hub.published import find_weights
from medvid_core import ModelSpec, OutputSpec, create_model, plugins
from medvid_core.models.build import build_model, get_model_info, get_model_spec, make_model_info
from medvid_core.specs import resolve
from medvid_core.weights import read_state
from medvid_standard.pretrained import DINOV2_S, RESNET18, RESNET50

ROOT = Path(__file__).resolve().parents[2]
MARGIN = 1e-4
"""Of the output's size; rounding in float32 moves it by about 1e-6."""

MODELS = [spec for spec in plugins.registry().specs(ModelSpec) if spec.importers and spec.build.startswith("medvid_")]


def own(model):
    return model.state_dict()


def part(prefix, theirs=""):
    """A file that holds one part of the model, under another prefix."""
    return lambda model: {
        theirs + key.removeprefix(prefix): x for key, x in own(model).items() if key.startswith(prefix)
    }


def dinov2(_):
    return {**timm.create_model("vit_small_patch14_dinov2").state_dict(), "mask_token": torch.zeros(1, 384)}


def echonet(model):
    return {key.replace("heads.heads.0.linear", "fc"): x for key, x in own(model).items()}


def two_streams(model):
    return {key.replace("streams.", "model_"): x[1:] if ".5.proj" in key else x for key, x in own(model).items()}


@cache
def sam_layouts():
    spec = importlib.util.spec_from_file_location("sam_layouts", ROOT / "plugins/mediVista_sam/tests/layouts.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def sam_of_timm(_):
    sizes = {
        "img_size": 128,
        "embed_dim": 32,
        "depth": 2,
        "num_heads": 4,
        "window_size": 3,
        "global_attn_indexes": (1,),
    }
    return timm.models.vision_transformer_sam.VisionTransformerSAM(
        num_classes=0, use_rel_pos=True, **sizes
    ).state_dict()


def sam2_of_meta(_):
    rows = [
        line.split()
        for line in (ROOT / "plugins/mediVista_sam/tests/sam2_hiera_tiny.txt").read_text("utf-8").splitlines()
    ]
    return {key: torch.empty(*map(int, shape)) for key, *shape in rows}


TEST_RESNET = (lambda _: timm.create_model("test_resnet").state_dict(), {"encoder": "test_resnet"})
RESNET = (lambda _: torchvision.models.resnet18().state_dict(), {"trunk": "resnet18"})
SAM, SAM2 = {"wiring": "sam"}, {"variant": "tiny", "image_size": 64, "weights": ""}

FILES = {
    ("medvid_cnn_mamba", "timm"): TEST_RESNET,
    ("medvid_cnn_mamba", "dinov2"): (dinov2, {"encoder": "vit_small_patch14_dinov2", "encoder_size": 32}),
    ("medvid_cnn_mamba", "other-task"): (own, {}),
    ("medvid_cnn_mamba", "kinetics"): (lambda model: {k: x for k, x in own(model).items() if "heads" not in k}, {}),
    ("medvid_cnn_mamba", "echonet"): (echonet, {}),
    ("medvid_encoders", "encoder"): (part("encoder.", "encoder."), {}),
    ("medvid_standard", "timm"): TEST_RESNET,
    ("medvid_two_stream", "slow"): (part("streams.rgb."), {}),
    ("medvid_two_stream", "timm"): RESNET,
    ("medvid_two_stream", "torchvision"): RESNET,
    ("medvid_two_stream", "upstream"): (two_streams, {}),
    ("medvid_vivim", "segformer"): (part("encoder.downsample_layers.", "segformer.encoder."), {}),
    ("medvid_vivim", "timm"): TEST_RESNET,
    ("medvid_vivim", "upstream"): (own, {}),
    ("medivista-sam", "hf"): (lambda _: sam_layouts().transformers_network().state_dict(), SAM),
    ("medivista-sam", "meta"): (lambda _: sam_layouts().meta_file(), SAM),
    ("medivista-sam", "timm"): (sam_of_timm, SAM),
    ("sam2-video", "hf"): (part("net."), SAM2),
    ("sam2-video", "meta"): (sam2_of_meta, SAM2),
}
"""For a model or its package, and an importer: what gives a file's names and shapes, and the settings that fit it."""

TRAINED_MEDIVISTA = {("medivista-sam", "upstream"), ("medivista-sam", "upstream-v2")}
"""Checkpoints for the released wirings, which are kept for parity and lose most of SAM (see their model card)."""

SERVED = {RESNET18.sha256, RESNET50.sha256, DINOV2_S.sha256}
SERVED_NAMES = {"sam-vit-base", "sam2.1-hiera-tiny"}
SIBLINGS = {"cnn", "cnn-gru", "cnn-tcn", "cnn-transformer", "attention-branch", "cross-attention"}
"""They share encoder and importers with another model, and are spared the large files."""


def output_for(spec, source):
    task = "regression" if source == "echonet" else spec.tasks[0]
    classes = ("a", "b") if task == "classification" else ("a",)
    return OutputSpec(name="answer", task=task, classes=classes)


def drawn(like, seed):
    """Values of the size that trained weights have; nothing stays at 0, as the last layers of new blocks do."""
    generator = torch.Generator().manual_seed(seed)

    def draw(key, x):
        if not x.is_floating_point():
            return x
        noise = torch.randn(x.shape, generator=generator)
        if "pred_obj_score_head" in key:  # SAM 2 gives a constant mask unless it thinks that the object is there
            return noise.abs()
        if x.ndim > 1:
            return noise / x[0].numel() ** 0.5
        return 0.1 * noise if key.endswith(("bias", "running_mean")) else 1 + 0.1 * noise

    return {key: draw(key, x) for key, x in like.items()}


def turned(state):
    """Other weights of the same size: each layer's filters in reverse order."""
    return {key: x.flip(0) if x.ndim > 1 else x for key, x in state.items()}


@torch.no_grad()
def answer(model, size, seed=0):
    info, generator = get_model_info(model), torch.Generator().manual_seed(seed)
    frames = info.frames if info.clip.fixed_frames else 2

    def pictures(channels):
        coarse = torch.rand(frames, channels, 4, 4, generator=generator) ** (1 + 3 * seed)
        return torch.nn.functional.interpolate(coarse, size, mode="bilinear")[None]

    mean, std = (torch.tensor(values).view(-1, 1, 1) for values in (info.clip.mean, info.clip.std))
    batch = {
        "video": (pictures(info.clip.channels) - mean) / std,
        "frame_real": torch.ones(1, frames, dtype=torch.bool),
    }
    batch |= {"flow": torch.ones(1, frames, 2, *size), "person_mask": torch.ones(1, frames, 1, *size)}
    batch["time_s"] = torch.arange(frames)[None] / 25
    if get_model_spec(info.name).prompts:
        batch["prompts"] = [[{"class": 1, "frame": 0, "box": [4, 4, size[1] - 8, size[0] - 8]}]]
    return model.eval()(batch)["answer"]


def assert_influence(model, source, state, other, size):
    load = resolve(get_model_spec(get_model_info(model).name).importers[source])
    new = set(load(state, model).initialised)
    for number, (name, parameter) in enumerate(model.named_parameters()):
        if name in new and parameter.ndim == 2:  # heads start small or at 0, and grow with the first steps of training
            parameter.data = drawn({name: parameter}, number)[name] * (1 if parameter.any() else 0.1)
    load(state, model)
    usual, changed = answer(model, size), {"another image": answer(model, size, seed=1)}
    stem = next(key for key, x in state.items() if x.ndim > 3 and x.shape[1] == 3)
    for name, file in (("another first convolution", {**state, stem: other[stem]}), ("other weights", other)):
        load(file, model)
        changed[name] = answer(model, size)
    effects = {name: float((x - usual).abs().max() / usual.abs().max()) for name, x in changed.items()}
    assert all(effect > MARGIN for effect in effects.values()), effects


def synthetic():
    for spec in MODELS:
        for source in spec.importers:
            large = source == "dinov2" or spec.name == "sam2-video"
            if (spec.name, source) not in TRAINED_MEDIVISTA and not (large and spec.name in SIBLINGS):
                yield pytest.param(spec, source, id=f"{spec.name}-{source}", marks=[pytest.mark.slow] * large)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(("spec", "source"), list(synthetic()))
def test_synthetic_weights(spec, source):
    make, settings = FILES.get((spec.name, source)) or FILES[spec.build.partition(".")[0], source]
    if "trunk" in settings and "model.width" in spec.presets["tiny"]:
        settings = {**settings, "width": 64, "blocks": ()}
    torch.manual_seed(0)
    model = create_model(spec.name, outputs=[output_for(spec, source)], preset="tiny", **settings)
    like = make(model)
    assert_influence(model, source, drawn(like, 1), drawn(like, 2), get_model_info(model).size)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "weights"),
    [
        pytest.param(spec, weights, id=f"{spec.name}-{weights.name}")
        for spec in MODELS
        for weights in spec.card.weights
        if weights.sha256 in SERVED or weights.name in SERVED_NAMES
        if weights.name == RESNET18.name or spec.name not in SIBLINGS
    ],
)
def test_published_weights(spec, weights):
    state = read_state(find_weights([spec], Path(weights.name)).fetch(agreed=True))
    settings = {"medivista-sam": SAM, "sam2-video": {"image_size": 256}}.get(spec.name, {})
    torch.manual_seed(0)
    model = build_model(make_model_info(spec.name, [output_for(spec, weights.source)], "full", settings, weights))
    info = get_model_info(model)
    assert_influence(model, weights.source, state, turned(state), info.size if info.clip.fixed_size else (224, 224))


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_wiring_that_bypasses_sams_first_layer_is_caught():
    spec = get_model_spec("medivista-sam")
    found = find_weights([spec], Path("sam-vit-base"))
    state = read_state(found.fetch(agreed=True))
    torch.manual_seed(0)
    settings = {"wiring": "paper", "temporal": False, "cross_frame": False}
    model = build_model(make_model_info(spec.name, [output_for(spec, "hf")], "full", settings, found.description))
    with pytest.raises(AssertionError, match=r"convolution.: 0\.0,"):
        assert_influence(model, "hf", state, turned(state), (128, 128))
