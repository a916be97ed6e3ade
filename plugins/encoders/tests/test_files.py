"""Published files are told apart by their keys, and those without a fixture load too."""

from dataclasses import replace

import numpy as np
import pytest
import timm
import torch
from PIL import Image

from medvid.hub.matching import has_keys
from medvid.testing.parity import fixture_file
from medvid_core.cases import Case, Source
from medvid_core.config.settings import ClipConfig
from medvid_core.models.build import get_model_spec
from medvid_core.weights import read_state
from medvid_encoders.backbones import build_encoder
from medvid_encoders.catalogue import ENCODERS
from medvid_encoders.framing import VideoFraming, crop_and_resize
from medvid_encoders.importer import translate
from medvid_encoders.sector import find_sector


@pytest.mark.parametrize(
    ("file", "widened", "names"),
    [
        ("vjepa2_tiny.pt", {32: 1280}, ["vjepa2-h"]),
        ("vjepa2_tiny.pt", {32: 1024}, ["vjepa2-l", "echojepa-l"]),
        ("vjepa2_tiny.pt", {}, []),
        ("videomae_pretrained_tiny.pth", {48: 768, 24: 384}, ["videomae-b"]),
        ("videomae_finetuned_tiny.pth", {48: 384}, ["videomae-s-finetuned"]),
        ("videomaev2_tiny.pth", {44: 1408}, ["videomae2-g"]),
        ("dinov2_plain_tiny.pth", {48: 384}, ["dinov2-s", "surgenet-dinov2-s"]),
        ("dinov2_reg4_tiny.pth", {48: 768}, ["dinov2-b-reg"]),
        ("dinov3_tiny.pth", {48: 1024}, ["dinov3-l", "surgenet-dinov3-l"]),
        ("surgenet_caformer_relu_tiny.pth", {16: 64, 32: 128}, ["surgenet-xl"]),
        ("surgenet_convnextv2_tiny.pth", {32: 384}, ["surgenet-convnextv2"]),
    ],
)
def test_a_fixture_at_the_published_width_is_recognised(file, widened, names):
    state = read_state(fixture_file(__file__, f"encoders/{file}"))
    state = {key: torch.empty([widened.get(n, n) for n in value.shape], device="meta") for key, value in state.items()}
    assert [each.name for each in get_model_spec("probe").card.weights if has_keys(state, each)] == names


@pytest.mark.parametrize("name", ["endovit", "echoclip"])
def test_the_layouts_of_mae_and_open_clip_load(name):
    small = {"embed_dim": 12, "depth": 1} if name == "endovit" else {"dims": (8,) * 4, "depths": (1,) * 4}
    design = replace(ENCODERS[name], sizes={**ENCODERS[name].sizes, **small})
    theirs, x = timm.create_model(**{**design.sizes, "num_classes": 0}).eval(), torch.randn(1, 3, 224, 224)
    state, wanted, other = theirs.state_dict(), theirs(x), torch.randn(512, 8)
    if name == "endovit":
        state |= {"mask_token": other, "decoder_embed.weight": other}
    else:
        state = {f"visual.trunk.{key}": value for key, value in state.items()}
        state |= {"visual.head.proj.weight": other, "text_projection": other}
        wanted = torch.nn.functional.normalize(wanted @ other.T)
    encoder = build_encoder(design).eval()
    encoder.load_state_dict(translate(state, encoder)[0])
    torch.testing.assert_close(encoder(x[None]).pooled, wanted)


def test_frames_on_which_the_original_echoprime_fails():
    """The sector covers the corner, and the sides differ by one pixel."""
    images = np.zeros((2, 113, 112, 3), np.uint8)
    images[0, :60, :60], images[1, :60, :60], images[:, 100:105, 70:] = 100, 120, 255
    inside = find_sector(images)
    assert inside[20:60, 20:60].all()
    assert not inside[70:].any()
    assert (find_sector(images[[0, 1, 0]]) >= inside).all()  # a loop that ends on its first frame
    assert not find_sector(images[[0, 1, 0]])[70:].any()
    assert crop_and_resize(images, (224, 224), ENCODERS["echoprime"])[1] == (11, 11, 91, 90)


def test_a_replaced_cine_gets_its_own_sector(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid_encoders.framing.is_dicom", lambda source: True)
    files = [tmp_path / "0.png", tmp_path / "1.png"]
    video = Source(reader="frames", paths=tuple(map(str, files)))
    case = Case(case_id="a", group_id="a", frames=2, streams={"video": video})
    for side in (60, 112):
        for file, grey in zip(files, (100, 120), strict=True):
            Image.fromarray(np.pad(np.full((side, side), grey, np.uint8), (0, 112 - side))).save(file)
        images, *_ = VideoFraming(ENCODERS["echoprime"])(
            case, np.arange(2), np.ones(2, bool), ClipConfig(size=(224, 224))
        )
        assert images[1, 200, 200, 0] == (120 if side == 112 else 0)
