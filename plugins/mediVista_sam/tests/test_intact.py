"""``wiring=sam``: a new network is SAM, commands choose it for SAM's weights, and it trains on cached features."""

import importlib
import importlib.util
import json
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import nn

from medvid.cli.main import main
from medvid.hub.published import find_weights
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.settings.stored import format_config
from medvid.testing.conformance import model as conformance
from medvid.testing.models import ModelUnderTest
from medvid_core import OutputSpec, create_model, import_weights, load_model, plugins
from medvid_core.models.build import get_model_spec
from medvid_medivista_sam import plugin
from medvid_medivista_sam.importer import import_hf, import_meta
from medvid_medivista_sam.network.encoder import SAM_MEAN, SAM_STD, SamEncoder
from medvid_medivista_sam.network.jitter import Jitter

_SPEC = importlib.util.spec_from_file_location("medivista_layouts", Path(__file__).with_name("layouts.py"))
assert _SPEC is not None
assert _SPEC.loader is not None
layouts = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(layouts)

SPEC = get_model_spec("medivista-sam")
WEIGHTS = {weights.name: weights for weights in SPEC.card.weights}


def output(classes):
    return OutputSpec(name="mask", task="segmentation", classes=tuple(f"class {k}" for k in range(classes)))


def intact(classes=3, variant="tiny", **config):
    return create_model("medivista-sam", outputs=(output(classes),), wiring="sam", variant=variant, **config).eval()


@torch.no_grad()
def logits_of_transformers(net, frame, **prompt):
    """Grey [1,H,W] in 0..1 -> logits [H,W] of SAM's single mask."""
    mean, std = (torch.tensor(x).view(3, 1, 1) for x in (SAM_MEAN, SAM_STD))
    coarse = net(((255 * frame - mean) / std)[None], multimask_output=False, **prompt).pred_masks[0]
    return F.interpolate(coarse, frame.shape[1:], mode="bilinear", align_corners=False)[0, 0]


@torch.no_grad()
@pytest.mark.parametrize(("classes", "config"), [(1, {}), (3, {}), (2, {"frozen": True})])
def test_a_new_network_gives_the_masks_of_transformers(classes, config):
    net, model = layouts.transformers_network(decoder_eps=1e-6), intact(classes, **config)
    report = import_hf(net.state_dict(), model)
    assert {key.split(".")[1] for key, _ in report.dropped} == {"output_hypernetworks_mlps", "iou_prediction_head"}
    assert "Note" not in report.text()
    video, box, points = torch.rand(1, 2, 1, 128, 128), [20.0, 30.0, 90.0, 70.0], [[30.0, 40.0], [100.0, 7.0]]
    value = max(1, classes - 1)
    prompts = [
        {"class": value, "frame": 0, "box": box},
        {"class": value, "frame": 1, "points": points, "labels": [1, 0]},
    ]
    wanted = [
        logits_of_transformers(net, video[0, 0], input_boxes=torch.tensor([[box]])),
        logits_of_transformers(
            net, video[0, 1], input_points=torch.tensor([[points]]), input_labels=torch.tensor([[[1, 0]]])
        ),
    ]
    found = model({"video": video, "prompts": [prompts]})["mask"][0]
    torch.testing.assert_close(found[:, -1], torch.stack(wanted), rtol=1e-3, atol=1e-4)
    assert not found[:, :-1].any()
    assert not model({"video": video})["mask"].any()


@pytest.mark.exhaustive
@pytest.mark.slow
@torch.no_grad()
def test_a_box_gives_the_mask_of_the_real_sam():
    pytest.importorskip("transformers")
    library = importlib.import_module("transformers.models.sam.modeling_sam")
    path = find_weights([SPEC], Path("sam-vit-base")).fetch(agreed=True)
    y, x = torch.meshgrid(torch.arange(1024.0), torch.arange(1024.0), indexing="ij")
    inside = ((x - 450) / 200) ** 2 + ((y - 560) / 300) ** 2 < 1
    frame = (0.6 - 0.4 * inside + 0.2 * torch.rand(1024, 1024, generator=torch.Generator().manual_seed(0)))[None]
    box = [240.0, 250.0, 660.0, 870.0]
    net = library.SamModel(library.SamConfig()).eval()
    assert len(net.load_state_dict(load_file(path), strict=False).missing_keys) <= 1  # a table that it holds twice
    wanted = logits_of_transformers(net, frame, input_boxes=torch.tensor([[box]]))
    del net
    model = intact(2, "vit_b")
    import_weights(model, path, "hf")
    found = model({"video": frame[None, None], "prompts": [[{"class": 1, "frame": 0, "box": box}]]})["mask"][0, 0]
    torch.testing.assert_close(found[1], wanted, rtol=0, atol=5e-3)
    mask = found.argmax(0) == 1
    assert (mask != (wanted > 0)).sum() <= 5
    assert 2 * (mask & inside).sum() / (mask.sum() + inside.sum()) > 0.97


@pytest.mark.parametrize("frozen", [False, True])
def test_every_part_of_sam_influences_the_classes(frozen):
    torch.manual_seed(0)
    model, batch = intact(frozen=frozen), {"video": torch.rand(1, 2, 1, 32, 32)}
    loaded = import_hf(layouts.transformers_network().state_dict(), model).loaded
    nn.init.normal_(model.mask_decoder.class_weight)  # as after training
    model.requires_grad_(True)
    model(batch)["mask"].square().sum().backward()
    weights = {name: x for name, x in model.named_parameters() if name in loaded and not name.endswith("bias")}
    idle = {name for name, x in weights.items() if x.grad is None or not x.grad.any()}
    assert len(weights) > 60
    assert {name.split(".")[1] for name in idle} == {"point_embeddings", "not_a_point_embed", "mask_downscaling"}


@pytest.mark.parametrize("wiring", ["released", "paper", "fusion"])
def test_the_published_wirings_say_what_they_do_to_sam(wiring):
    model = create_model("medivista-sam", outputs=(output(2),), preset="tiny", wiring=wiring)
    note = import_meta(layouts.meta_file(), model).text().splitlines()[-1]
    assert note.startswith("Note: ")
    assert f"model.wiring={wiring} " in note
    assert note.endswith("model.wiring=sam.")


@pytest.mark.parametrize(
    ("weights", "words", "wiring"),
    [
        ("sam-vit-base", (), "sam"),
        ("sam-vit-h", ("model.temporal=false",), "sam"),
        ("sam-encoder-large", (), "sam"),
        ("sam-vit-base", ("preset=full",), "paper"),
        ("sam-vit-base", ("model.wiring=fusion",), "fusion"),
        ("sam-vit-b", ("model.sam_positions=true",), "paper"),
        (None, (), "paper"),
    ],
)
def test_which_wiring_a_command_gets(weights, words, wiring, tmp_path):
    config = resolve_config(plugins.registry(), "medivista-sam", None, words, None, WEIGHTS.get(weights)).config
    assert config.model.config.wiring == wiring
    assert config.train.trainable == ("adapters" if wiring == "sam" else "all")
    (tmp_path / "config.yaml").write_text(format_config(config))
    again = resolve_config(plugins.registry(), None, None, (), tmp_path / "config.yaml", WEIGHTS.get(weights))
    assert again.config.model.config == config.model.config


def test_a_plan_takes_the_switches_of_its_wiring():
    words = ("preset=auto", "model.cross_branch=false")
    assert (
        resolve_config(plugins.registry(), "medivista-sam", None, words, plan=Plan()).config.model.config.wiring
        == "sam"
    )


@pytest.mark.parametrize(
    ("keys", "source", "variant"),
    [
        ({"vision_encoder.layers.0.mlp.lin2.weight": 1024, "mask_decoder.iou_token.weight": 1}, "hf", "vit_l"),
        ({"blocks.0.mlp.fc2.weight": 1280, "blocks.0.attn.rel_pos_h": 27, "neck.0.weight": 256}, "timm", "vit_h"),
    ],
)
def test_the_size_follows_from_a_file(keys, source, variant, tmp_path):
    save_file({key: torch.zeros(rows, 1) for key, rows in keys.items()}, tmp_path / "mine.safetensors")
    found = find_weights([SPEC], tmp_path / "mine.safetensors")
    assert (found.source, found.description.settings["model.variant"]) == (source, variant)


@pytest.mark.parametrize(("words", "wiring"), [((), "sam"), (("--preset", "tiny"), "paper")])
def test_import_keeps_sam_intact(words, wiring, tmp_path):
    torch.save(layouts.meta_file(), tmp_path / "sam.pth")
    file, out = str(tmp_path / "sam.pth"), str(tmp_path / "model.safetensors")
    main(["import", file, "model.variant=tiny", "--model", "medivista-sam", "--source", "meta", "--out", out, *words])
    assert load_model(out).config.wiring == wiring


def test_jitter_moves_frames_and_features_alike_and_logits_back():
    torch.manual_seed(0)
    y, x = torch.meshgrid(torch.linspace(0, 1, 64), torch.linspace(0, 1, 96), indexing="ij")
    ramps = torch.stack([x, y]).expand(4, -1, -1, -1)
    jitter = Jitter.sample(torch.tensor([1.0, 0.0]), 2, 96 / 64)
    frames = jitter.warp_frames(ramps[:, :1]) ** (1 / jitter.gamma)
    assert torch.equal(frames[0], frames[1])
    assert (frames[0] - x).abs().max() > 0.05
    torch.testing.assert_close(frames[2, 0], x)
    features = 0.9 * jitter.warp_features(F.avg_pool2d(ramps[:, :1], 4).expand(-1, 16, -1, -1)).amax(1, keepdim=True)
    middle = (..., slice(6, -6), slice(6, -6))
    torch.testing.assert_close(features[middle], F.avg_pool2d(frames, 4)[middle], rtol=0, atol=1e-4)
    middle = (..., slice(24, -24), slice(32, -32))
    torch.testing.assert_close(jitter.unwarp_logits(frames, x.shape)[middle], ramps[:, :1][middle], rtol=0, atol=1e-4)


@pytest.mark.slow
def test_the_frozen_encoder_sees_each_frame_once(tmp_path, monkeypatch):
    torch.save(layouts.meta_file(), tmp_path / "sam.pth")
    seen, levels = [], SamEncoder.compute_levels
    monkeypatch.setattr(
        SamEncoder,
        "compute_levels",
        lambda own, x, *more, **named: seen.append(len(x)) or levels(own, x, *more, **named),
    )
    frozen = next(candidate for candidate in SPEC.candidates if candidate.encoder_cost)
    words = [f"{key}={json.dumps(value)}" for key, value in frozen.settings.items()]
    words += ["preset=tiny", "augment.preset=none", "dataset.cases=5", "dataset.frames=4", "evaluate.overlays=0"]
    words += ["train.epochs=3", "model.prompt_rate=0.5", f"cache={tmp_path / 'cache'}", "--out", str(tmp_path / "run")]
    main(["--model", "medivista-sam", "--weights", str(tmp_path / "sam.pth"), "--source", "meta", *words])
    assert sum(seen) == (5 + 2) * 4  # after training, two videos are also tried mirrored
    model, published = load_model(tmp_path / "run"), torch.load(tmp_path / "sam.pth", weights_only=True)
    assert torch.equal(model.image_encoder.neck[0].weight, published["image_encoder.neck.0.weight"])
    assert model.mask_decoder.class_weight.any()


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize(
    "check", ["builds_on_the_meta_device", "gradients_arrive", "batch_is_left_alone", "overfits_two_clips"]
)
def test_conformance(check, frozen, monkeypatch):
    """The suite runs on the preset ``tiny``; these are its checks that `test_network` does not repeat."""
    for key, value in {"model.wiring": "sam", "model.frozen": frozen, "optimizer.lr": 2e-3}.items():
        monkeypatch.setitem(plugin._TINY_PRESET, key, value)
    registry = plugins.registry()
    under_test = ModelUnderTest(registry, registry.find("model", "medivista-sam"), output(3))
    assert under_test.build().config.wiring == "sam"
    getattr(conformance, f"test_{check}")(under_test)


@torch.no_grad()
@pytest.mark.parametrize("attends", [False, True])
def test_the_path_at_full_resolution_starts_silent_and_reads_other_frames_only_by_attention(attends):
    torch.manual_seed(0)
    model = intact(1, frozen=True, cross_branch=False, full_resolution=True, pixel_attention=attends)
    batch = {"video": torch.rand(1, 3, 1, 32, 32), "frame_real": torch.tensor([[True, True, False]])}
    assert not model(batch)["mask"].any()
    model.detail.merge[-1].weight.normal_()
    first = model(batch)["mask"][0, 0]
    for frame, matters in ((2, False), (1, attends)):
        batch["video"][0, frame] = torch.rand(32, 32)
        assert torch.allclose(model(batch)["mask"][0, 0], first, atol=1e-5) != matters


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_planned_run_tells_structures_apart_by_colour_alone(tmp_path):
    rng, equally_bright = np.random.default_rng(0), np.uint8([[60, 131, 60], [200, 60, 60]])
    for case in range(8):
        mask = np.zeros((64, 64), np.uint8)
        top, left = rng.integers(0, 32, 2)
        mask[top : top + 32, left : left + 32] = 1
        for kind, picture in {"frames": equally_bright[mask], "masks": 255 * mask}.items():
            (folder := tmp_path / "data" / kind / f"case{case}").mkdir(parents=True)
            for frame in range(2):
                Image.fromarray(picture).save(folder / f"{frame}.png")
    rows = [f"frames/case{case},masks/case{case}" for case in range(8)]
    (tmp_path / "data" / "manifest.csv").write_text("\n".join(["file,mask", *rows]), encoding="utf-8")
    words = ["preset=auto", "model.variant=tiny", "train.epochs=25", "train.measure=false", "evaluate.overlays=0"]
    main(["--model", "medivista-sam", "--data", str(tmp_path / "data"), *words, "--out", str(tmp_path / "run")])
    assert load_model(tmp_path / "run").medvid.clip.channels == 3
    assert json.loads((tmp_path / "run" / "run.json").read_text(encoding="utf-8"))["results"]["dice"] > 0.85


@torch.no_grad()
def test_a_given_mask_is_inside_from_a_half():
    model = intact(1)
    video = torch.rand(1, 1, 1, 32, 32)
    mask = torch.zeros(32, 32)
    mask[8:20, 4:24] = 1
    whole, half = (
        model({"video": video, "prompts": [[{"class": 1, "frame": 0, "mask": value * mask}]]})["mask"]
        for value in (1.0, 0.5)
    )
    assert torch.equal(half, whole)
