"""Heads, adapters and the feature cache, on small encoders of every kind."""

import copy
import functools
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.prediction.videos import plan_clips
from medvid.system import clocks as estimate
from medvid_core import Case, ConfigError, OutputSpec, Source, create_model
from medvid_core.data.batches import collate
from medvid_core.data.loader import load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_encoders.attentive import ViewClipEmbedding
from medvid_encoders.backbones import build_encoder, import_library
from medvid_encoders.catalogue import ENCODERS, make_vjepa2_design
from medvid_encoders.features import EncoderModel
from medvid_encoders.importer import import_encoder

LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
MASK = OutputSpec(name="mask", task="segmentation", classes=("a",))
VIT = {"embed_dim": 16, "depth": 1, "num_heads": 2}
SMALL = {
    "vjepa2-l": make_vjepa2_design((16, 1, 2)).sizes,
    "videomae-tiny": {},
    "dinov3-s": VIT,
    "endovit": VIT,
    "panecho": {"widths": (8, 8, 8, 16), "depths": (1, 1, 1, 1)},
    "surgenet-xl": {"dims": (8, 8, 32, 32), "depths": (1, 1, 1, 1)},
    "echoclip": {"dims": (8, 8, 8, 8), "depths": (1, 1, 1, 1)},
}


@pytest.fixture(autouse=True)
def small(monkeypatch):
    torch.manual_seed(0)
    for name, sizes in SMALL.items():
        monkeypatch.setitem(ENCODERS, name, replace(ENCODERS[name], size=32, sizes={**ENCODERS[name].sizes, **sizes}))


@pytest.fixture
def case(tmp_path):
    paths = tuple(str(tmp_path / f"{number}.png") for number in range(41))
    for path, image in zip(paths, np.random.default_rng(0).integers(0, 256, (41, 36, 48, 3), np.uint8), strict=True):
        Image.fromarray(image).save(path)
    return Case(case_id="a", group_id="a", frames=41, streams={"video": Source(reader="frames", paths=paths)})


@pytest.fixture
def encoded(monkeypatch):
    """Grows whenever an encoder runs."""
    calls, encode = [], EncoderModel.encode
    spy = functools.wraps(encode)(lambda self, video: calls.append(1) or encode(self, video))
    monkeypatch.setattr(EncoderModel, "encode", spy)  # it must pass for medvid's own code
    return calls


def probe(encoder, output=LABEL, **settings):
    return create_model(
        "segmenter" if output is MASK else "probe",
        outputs=[output],
        encoder=encoder,
        **{"tuning": "frozen", **settings},
    ).eval()


def answer(model, case, cache=None, start=0, **changes):
    clip = model.medvid.clip_config(**changes)
    plan, _ = plan_clips(model.medvid, clip, [case], str(cache))
    sample = load_sample(case, *get_window_indices(start, case.frames, clip), plan.adapt_to(model) if cache else plan)
    return next(iter(model(collate([sample])).values()))


@pytest.mark.parametrize(
    ("encoder", "output", "settings"),
    [
        ("vjepa2-l", PHASE, {"head": "attentive"}),
        ("vjepa2-l", MASK, {}),
        ("dinov3-s", PHASE, {"head": "tcn"}),
        ("dinov3-s", MASK, {}),
        ("videomae-tiny", PHASE, {"head": "mamba", "grid": 3}),
        ("panecho", LABEL, {"head": "linear"}),
    ],
)
def test_cached_features_give_the_same_answers(encoder, output, settings, case, tmp_path, encoded):
    model = probe(encoder, output, **settings)
    for start, stride in ((0, 1), (7, 2), (-3, 2), (38, 3)):
        plain, first = (answer(model, case, cache, start, stride=stride, frames=32) for cache in (None, tmp_path))
        torch.testing.assert_close(first, plain, atol=1e-4, rtol=0)
        encoded.clear()
        assert torch.equal(answer(model, case, tmp_path, start, stride=stride, frames=32), first)
        assert not encoded


def test_computing_features_is_not_taken_for_the_pace_of_training(case, tmp_path, encoded, monkeypatch):
    """By a clock on which only the encoder takes time."""
    monkeypatch.setattr(estimate, "time", SimpleNamespace(monotonic=lambda: 10.0 * len(encoded)))
    model, left = probe("videomae-tiny"), estimate.TimeLeft(steps=600, done=0, per_epoch=6)
    for step in range(1, 7):
        answer(model, case, tmp_path, step)
        left.record_step(step)
    assert len(encoded) >= 6
    assert left.format_estimate() == "about 1 s left"


def test_whatever_changes_the_features_changes_the_key(case, tmp_path, encoded):
    def computes(model, **changes):
        encoded.clear()
        answer(model, case, tmp_path, **changes)
        return bool(encoded)

    def twin(**settings):
        other = probe("videomae-tiny", **settings)
        import_encoder(model.state_dict(), other)
        return other

    model = probe("videomae-tiny")
    assert computes(model)
    assert not computes(twin(head="tcn"))
    for settings in ({"crop": "whole"}, {"colours": "bgr"}, {"grid": 2}, {"cache": "float16"}, {"head": "linear"}):
        assert computes(twin(**settings)), settings
    assert computes(model, start=1)
    assert computes(model, stride=2)
    Image.new("RGB", (48, 36)).save(case.streams["video"].paths[1])
    assert computes(model)
    other = copy.deepcopy(model)
    other.load_state_dict(probe("videomae-tiny").state_dict())
    assert computes(other)
    assert not computes(model)
    for file in tmp_path.rglob("features.safetensors"):
        file.write_bytes(file.read_bytes()[:-9])
    assert computes(model)


@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_an_encoder_that_learns_is_not_cached(tuning, case, tmp_path):
    answer(probe("videomae-tiny", tuning=tuning), case, tmp_path)
    assert not (tmp_path / "features").exists()


@pytest.mark.parametrize("encoder", SMALL)
def test_adapters_start_at_the_loaded_encoder_and_all_learn(encoder, case):
    frozen, adapted = probe(encoder, head="linear"), probe(encoder, head="linear", tuning="lora")
    import_encoder(frozen.state_dict(), adapted)
    adapted.head.load_state_dict(frozen.head.state_dict())
    found = answer(adapted.train(), case)
    torch.testing.assert_close(found, answer(frozen, case))
    found.sum().backward()
    learning = [name for name, weight in adapted.encoder.named_parameters() if weight.grad is not None]
    assert learning == [name for name, _ in adapted.encoder.named_parameters() if "lora_" in name] != []


def test_bgr_encoders_get_blue_first():
    model, video = probe("panecho"), torch.randn(1, 16, 3, 32, 32)
    assert torch.equal(model.encode(video)[:, 0, 0], model.encoder(video.flip(2)).pooled)


def test_an_image_encoder_with_attention_sees_the_order_of_frames():
    model, video = probe("endovit"), torch.randn(1, 16, 3, 32, 32)
    assert not torch.allclose(model({"video": video})["label"], model({"video": video.flip(1)})["label"], atol=1e-5)


def test_hiding_views_keeps_one_that_is_there():
    real = torch.tensor([True, False, True]).repeat(500, 1)
    _, kept = ViewClipEmbedding(4, 3, 1, 0.9)(torch.zeros(500, 3, 1, 4), real)
    assert kept.any(1).all()
    assert not kept[:, 1].any()
    assert kept.sum() < 550


def test_videomae_keeps_its_places_on_another_grid():
    usual, larger = (build_encoder(ENCODERS["videomae-tiny"], 2, (side, side)) for side in (32, 96))
    middles = larger.network.embeddings.position_embeddings.view(12, 12, -1)[1::3, 1::3]
    torch.testing.assert_close(middles.reshape(1, 16, -1), usual.network.embeddings.position_embeddings)


def test_panecho_refuses_frames_and_its_advice_works():
    with pytest.raises(ConfigError, match="Use encoder=panecho-frames"):
        probe("panecho", PHASE)
    with torch.device("meta"):
        assert probe("panecho-frames", PHASE).step == 1


def test_a_broken_torchaudio_is_named(tmp_path, monkeypatch):
    (tmp_path / "needs_audio.py").write_text(
        "raise ImportError('no model') from RuntimeError('TorchAudio: other CUDA')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"pip install .*-U torchaudio"):
        import_library("needs_audio")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_transformers_and_spikingjelly_work_in_one_environment():
    pytest.importorskip("spikingjelly")
    code = "import spikingjelly.activation_based.neuron, torchaudio, peft; from transformers import VJEPA2Model"
    subprocess.run([sys.executable, "-c", code], check=True)
