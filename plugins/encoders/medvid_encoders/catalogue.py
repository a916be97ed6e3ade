"""The catalogue of encoders: each one's architecture, and the clips it was trained on. Does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from medvid_core.specs import ClipSpec


@dataclass(frozen=True)
class Design:
    """An encoder's architecture and input preprocessing, without its weights.

    Attributes:
        backbone: its class, as ``module:name`` within `medvid_encoders.backbones`.
        sizes: constructor arguments of the library's network.
        window: number of frames that it processes at once; 1 for an image encoder.
        stride: temporal stride; it takes every n-th frame.
        size: side of a frame in pixels.
        resize: see `medvid_encoders.framing.crop_and_resize`.
        margin: frames are resized to this multiple of ``size``, then cropped.
        sector: whether everything outside the ultrasound sector of a DICOM file is blacked out.
        bgr: whether the network gets its channels as blue, green, red.
        mean: of the channels in the network's order, for pixels from 0 to 1.
        std: their standard deviations.
        padding: see ``clip.padding``.
        one_vector: whether its authors use one vector per clip rather than tokens.
    """

    backbone: str
    sizes: Mapping[str, Any] = field(default_factory=dict)
    window: int = 1
    stride: int = 1
    size: int = 224
    resize: Literal["whole", "short-side", "area", "zoom"] = "whole"
    margin: float = 1.0
    sector: bool = False
    bgr: bool = False
    mean: tuple[float, ...] = ClipSpec.mean
    std: tuple[float, ...] = ClipSpec.std
    padding: str = "repeat"
    one_vector: bool = False

    @property
    def is_image_encoder(self) -> bool:
        """Whether it processes each frame alone."""
        return self.window == 1


ViTSize = tuple[int, int, int]
"""Width, depth and number of attention heads of a Vision Transformer."""

VIT_SIZES = {"s": (384, 12, 6), "b": (768, 12, 12), "l": (1024, 24, 16), "h": (1280, 32, 16)}
"""The `ViTSize` of the usual Vision Transformers: small, base, large and huge."""

GENERIC_TIMM_BACKBONE = "images:TimmNetwork"
"""`Design.backbone` of the networks that the catalogue does not list."""

ENCODERS_WITHOUT_WEIGHTS = ("videomae-mini", "videomae-tiny")
"""Sizes without published weights: for a CPU, and for tests."""

_DECODER_SIZES = {"s": (192, 4, 3), "b": (384, 4, 6), "l": (512, 12, 8), "h": (640, 12, 8)}
"""The `ViTSize` of the decoder with which each VideoMAE was pretrained."""
_TIMM_SIZE_NAMES = {"s": "small", "b": "base", "l": "large"}
_MLP_RATIO = 4


def _make_vit_config(vit: ViTSize, prefix: str = "") -> dict[str, Any]:
    """Return a Vision Transformer's sizes as arguments of a transformers configuration."""
    width, depth, heads = vit
    return {f"{prefix}hidden_size": width, f"{prefix}num_hidden_layers": depth, f"{prefix}num_attention_heads": heads}


def make_vjepa2_design(vit: ViTSize, size: int = 256, stride: int = 4, **options: Any) -> Design:
    """Return the design of a V-JEPA 2. ``options`` are further arguments of its transformers configuration."""
    sizes = _make_vit_config(vit) | options
    return Design("video:VJEPA2", sizes, window=16, stride=stride, size=size, resize="short-side", margin=256 / 224)


def make_videomae_design(vit: ViTSize, decoder: ViTSize | None = None, **options: Any) -> Design:
    """Return the design of a VideoMAE: as pretrained if it has a ``decoder``, and otherwise as fine-tuned."""
    sizes = _make_vit_config(vit)
    sizes["intermediate_size"] = _MLP_RATIO * sizes["hidden_size"]
    sizes["use_mean_pooling"] = decoder is None
    sizes |= options
    if decoder is not None:
        sizes |= _make_vit_config(decoder, prefix="decoder_")
        sizes["decoder_intermediate_size"] = _MLP_RATIO * sizes["decoder_hidden_size"]
    return Design("video:VideoMAE", sizes, window=16, stride=4, resize="short-side")


def _make_dino_designs() -> dict[str, Design]:
    """Return the designs of DINOv2, DINOv2 with registers and DINOv3 in each size, by name."""
    designs = {}
    for size, timm_size in _TIMM_SIZE_NAMES.items():
        designs[f"dinov2-{size}"] = Design("images:DINOv2", {"model_name": f"vit_{timm_size}_patch14_dinov2"})
        designs[f"dinov2-{size}-reg"] = Design("images:DINOv2", {"model_name": f"vit_{timm_size}_patch14_reg4_dinov2"})
        # The variant without "_qkvb" drops two biases.
        designs[f"dinov3-{size}"] = Design("images:DINOv3", {"model_name": f"vit_{timm_size}_patch16_dinov3_qkvb"})
    return designs


_PANECHO = Design("echo:PanEcho", window=16, resize="area", margin=256 / 224, bgr=True, one_vector=True)

ENCODERS: Mapping[str, Design] = {
    "echoprime": Design(
        "echo:EchoPrime",
        window=16,
        stride=2,
        resize="zoom",
        sector=True,
        bgr=True,
        mean=(29.110628 / 255, 28.076836 / 255, 29.096405 / 255),
        std=(47.989223 / 255, 46.456997 / 255, 47.20083 / 255),
        padding="zero",
        one_vector=True,
    ),
    "panecho": _PANECHO,
    "panecho-frames": replace(_PANECHO, backbone="echo:PanEchoFrames", window=1, one_vector=False),
    # The checkpoint holds no mean and standard deviation: these are from the logs of the authors' runs.
    "echonet": Design(
        "echo:EchoNet", window=32, stride=2, size=112, mean=(0.1294,), std=(0.1966,), padding="zero", one_vector=True
    ),
    "echoclip": Design(
        "images:EchoCLIP",
        {"model_name": "convnext_base", "num_classes": 512},
        resize="zoom",
        bgr=True,
        mean=(0.48145466, 0.4578275, 0.40821073),
        std=(0.26862954, 0.26130258, 0.27577711),
        one_vector=True,
    ),
    **{f"vjepa2-{size}": make_vjepa2_design(VIT_SIZES[size]) for size in "lh"},
    "vjepa2-g": make_vjepa2_design((1408, 40, 22), mlp_ratio=48 / 11),
    "vjepa2-g-384": make_vjepa2_design((1408, 40, 22), size=384, mlp_ratio=48 / 11),
    "echojepa-l": make_vjepa2_design(VIT_SIZES["l"], size=224, stride=2),
    **{f"videomae-{size}": make_videomae_design(VIT_SIZES[size], _DECODER_SIZES[size]) for size in "sblh"},
    **{f"videomae-{size}-finetuned": make_videomae_design(VIT_SIZES[size]) for size in "sblh"},
    "videomae-g-finetuned": make_videomae_design((1408, 40, 16), patch_size=14, intermediate_size=6144),
    "videomae-mini": replace(make_videomae_design((96, 4, 3), (64, 2, 2), patch_size=8), window=8, stride=1, size=64),
    "videomae-tiny": replace(make_videomae_design((16, 1, 2), (16, 1, 2), patch_size=8), window=2, stride=1, size=32),
    **_make_dino_designs(),
    "surgenet-xl": Design("images:CAFormer", {"depths": (3, 3, 9, 3), "dims": (64, 128, 320, 512)}),
    "surgenet-convnextv2": Design("images:Pyramid", {"model_name": "convnextv2_tiny"}),
    "surgenet-pvtv2": Design("images:Pyramid", {"model_name": "pvt_v2_b2"}),
    "mae-b": Design("images:ViT", {"model_name": "vit_base_patch16_224"}),
    "endovit": Design(
        "images:ViT",
        {"model_name": "vit_base_patch16_224"},
        mean=(0.3464, 0.2280, 0.2228),
        std=(0.2520, 0.2128, 0.2093),
    ),
}


def find_design(name: str) -> Design | None:
    """Return the catalogue's design, or a default design for any other timm network; None for an unknown name."""
    if name in ENCODERS:
        return ENCODERS[name]
    import timm  # takes seconds

    return Design(GENERIC_TIMM_BACKBONE, {"model_name": name}) if timm.is_model(name) else None
