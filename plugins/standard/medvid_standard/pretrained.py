"""The table of backbones: published image encoders that every model with such an encoder can start from.

Any other timm network can be named by its id. This module imports no torch.

Each entry is a `Backbone`. A model lists the entries that it supports, each with the settings that build the matching
network, and with the name of its *importer* (``source``): the function that loads such a file into the model::

    dataclasses.replace(RESNET18, source="timm", settings={"model.encoder": "resnet18"})

An entry's ``keys`` recognise its file by the tensors in it. They map a regular expression for a tensor's name to:

- a shape: a matching tensor must exist, and its shape must begin with these sizes. ``()`` allows any shape;
- None: no tensor may match.

A checksum is listed only where we have computed it from the file.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from medvid_core.specs import ClipSpec, Settings, Weights

__all__ = [
    "BACKBONES",
    "DINOV2_S",
    "FOR_PYRAMID",
    "IMPORT_TIMM",
    "RESNET18",
    "RESNET50",
    "TIMM",
    "VIT_LR_SCALE",
    "Backbone",
]

# References to functions, as "module:function", for the description (`ModelSpec`) of a model.

TIMM = "medvid_standard.layers.timm_weights:recognise"
"""Recognises the weights of any timm network, for a model with a setting ``encoder`` and an importer ``timm``."""

IMPORT_TIMM = "medvid_standard.layers.backbone_import:import_timm"
"""The importer ``timm``: loads such weights into a model that holds one timm network."""

FOR_PYRAMID = "medvid_standard.layers.timm_weights:recognise_for_pyramid"
"""Takes the place of `TIMM` in a model that lists its backbones with `adapt_to_pyramid`."""

VIT_LR_SCALE = 0.05
"""The factor on the learning rate of a pretrained ViT. The rate of new layers would destroy its pretrained features."""

_HUB = "https://huggingface.co"
_GITHUB = "https://github.com"
_SHARE_ALIKE = "CC BY-NC-SA: no commercial use; name the authors; share under the same terms"
_DINOV3_TERMS = "DINOv3 licence: accept it first; pass the weights on under the same terms only"


@dataclass(frozen=True, kw_only=True)
class Backbone(Weights):
    """Weights for a network of timm.

    Attributes:
        architecture: timm's name for the network.
        is_vit: whether it is a plain Vision Transformer, whose feature maps all have the same size.
        clip: the ``clip.…`` settings that it needs: its normalisation, and its input size if that is fixed.
    """

    source: str = "timm"
    architecture: str
    is_vit: bool = False
    clip: Settings = field(default_factory=dict)

    def with_settings(self, settings: Settings) -> Backbone:
        """Return the entry for a model whose ``settings`` build this network."""
        return replace(self, settings={**settings, **self.clip})


def adapt_to_pyramid(backbone: Backbone) -> Backbone:
    """Return the entry for a model that wraps its backbone in a `Pyramid`, which gives features at several scales.

    The model must name that submodule ``encoder``, and choose the backbone by the setting ``model.encoder``.
    """
    lr_scale = {"optimizer.lr_scale": {"encoder.net": VIT_LR_SCALE}} if backbone.is_vit else {}
    return backbone.with_settings({"model.encoder": backbone.architecture, **lr_scale})


_PLAIN_RESNET_KEYS = {
    r"conv1\.weight": (64,),
    r".*\.(se|downsample\.2)\..*": None,  # squeeze-and-excitation; a shortcut that pools
}

RESNET18 = Backbone(
    name="resnet18",
    architecture="resnet18",
    file="resnet18.a1_in1k.safetensors",
    repository="timm/resnet18.a1_in1k",
    revision="491b427b45c94c7fb0e78b5474cc919aff584bbf",
    page=f"{_HUB}/timm/resnet18.a1_in1k",
    megabytes=47,
    sha256="80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    terms="Apache-2.0",
    trained_on="photographs (ImageNet-1k)",
    keys={
        **_PLAIN_RESNET_KEYS,
        r"layer4\.1\.conv2\.weight": (512, 512, 3, 3),
        r"layer\d\.(2\.|\d\.conv3).*": None,  # a third block (ResNet-34), or a bottleneck (ResNet-50)
    },
)

RESNET50 = Backbone(
    name="resnet50",
    architecture="resnet50",
    file="resnet50.a1_in1k.safetensors",
    repository="timm/resnet50.a1_in1k",
    revision="767268603ca0cb0bfe326fa87277f19c419566ef",
    page=f"{_HUB}/timm/resnet50.a1_in1k",
    megabytes=102,
    sha256="773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb",
    terms="Apache-2.0",
    trained_on="photographs (ImageNet-1k)",
    keys={
        **_PLAIN_RESNET_KEYS,
        r"layer3\.5\.conv2\.weight": (256, 256, 3, 3),
        r"layer4\.2\.conv3\.weight": (2048, 512, 1, 1),
        r"layer3\.6\..*": None,  # a seventh block (ResNet-101)
    },
)

_CONVNEXT_T = Backbone(
    name="convnext-tiny",
    architecture="convnext_tiny",
    file="convnext_tiny.fb_in22k_ft_in1k.safetensors",
    repository="timm/convnext_tiny.fb_in22k_ft_in1k",
    revision="bc48a87f119bae1b06418f5340bfa97ef75d4609",
    page=f"{_HUB}/timm/convnext_tiny.fb_in22k_ft_in1k",
    megabytes=114,
    sha256="77b619e187de71bce58721689da0c009e84cc20677293d7d43105307e34d868a",
    terms="Apache-2.0",
    trained_on="photographs (ImageNet-22k, ImageNet-1k)",
    keys={r"stages\.2\.blocks\.8\.gamma": (384,), r"stages\.2\.blocks\.9\..*": None},
)

DINOV2_S = Backbone(
    name="dinov2-small",
    aliases=("dinov2-s-hub",),
    architecture="vit_small_patch14_dinov2",
    is_vit=True,
    file="dinov2-s-hub.safetensors",
    repository="facebook/dinov2-small",
    revision="ed25f3a31f01632728cabb09d1542f84ab7b0056",
    page=f"{_HUB}/facebook/dinov2-small",
    megabytes=88,
    sha256="ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
    terms="Apache-2.0",
    trained_on="everyday images",
    keys={r"encoder\.layer\.0\.layer_scale1\.lambda1": (384,), r"embeddings\.register_tokens": None},
)
"""Its tensors have the names of transformers' ``Dinov2Model``."""

_DINOV2_B = replace(
    DINOV2_S,
    name="dinov2-base",
    aliases=("dinov2-b-hub",),
    architecture="vit_base_patch14_dinov2",
    file="dinov2-b-hub.safetensors",
    repository="facebook/dinov2-base",
    revision="f9e44c814b77203eaa57a6bdbbd535f21ede1415",
    page=f"{_HUB}/facebook/dinov2-base",
    megabytes=346,
    sha256="d73036b56966966d07975d696bde331762f37297e2f095de8cea0040c3aa0841",
    keys={r"encoder\.layer\.0\.layer_scale1\.lambda1": (768,), r"embeddings\.register_tokens": None},
)


def _list_dino(size: str, width: int) -> Iterator[Backbone]:
    """Yield the official DINOv2 and DINOv3 weights of one size, and SurgeNet's versions of them for surgery."""
    size_letter = size[0]
    stem = f"dinov2_vit{size_letter}14"
    folder = f"https://dl.fbaipublicfiles.com/dinov2/{stem}"
    dinov2 = Backbone(
        name=f"dinov2-{size_letter}",
        architecture=f"vit_{size}_patch14_dinov2",
        is_vit=True,
        file=f"{stem}_pretrain.pth",
        url=f"{folder}/{stem}_pretrain.pth",
        terms="Apache-2.0",
        trained_on="everyday images",
        keys={"patch_embed.proj.weight": (width, 3, 14), "blocks.0.ls1.gamma": (), "reg.*_tokens?": None},
    )
    yield dinov2
    yield replace(
        dinov2,
        name=f"dinov2-{size_letter}-reg",
        architecture=f"vit_{size}_patch14_reg4_dinov2",
        file=f"{stem}_reg4_pretrain.pth",
        url=f"{folder}/{stem}_reg4_pretrain.pth",
        keys={"register_tokens": (1, 4, width)},
    )
    dinov3 = Backbone(
        name=f"dinov3-{size_letter}",
        architecture=f"vit_{size}_patch16_dinov3_qkvb",  # the plain variant drops two biases
        is_vit=True,
        file=f"dinov3_vit{size_letter}16_pretrain_lvd1689m.pth",
        page=f"{_GITHUB}/facebookresearch/dinov3",
        terms=_DINOV3_TERMS,
        restricted=True,
        trained_on="everyday images",
        keys={"storage_tokens": (1, 4, width)},
    )
    yield dinov3
    for original, terms in ((dinov2, _SHARE_ALIKE), (dinov3, f"{_SHARE_ALIKE}. {_DINOV3_TERMS}")):
        yield replace(
            original,
            name=f"surgenet-{original.name}",
            file=f"surgenet-{original.name}.pth",
            url="",
            page=f"{_HUB}/rlpddejong/SurgeNetXL_DINOv1-v3",
            terms=terms,
            restricted=True,
            trained_on="surgery",
        )


def _make_surgenet(name: str, architecture: str, key: str, shape: tuple[int, ...]) -> Backbone:
    """Return the entry of a SurgeNet model, whose file is recognised by the tensor ``key`` of this ``shape``."""
    return Backbone(
        name=name,
        architecture=architecture,
        file=f"{name}.pth",
        page=f"{_HUB}/TimJaspersTue/SurgeNetModels",
        terms=_SHARE_ALIKE,
        restricted=True,
        trained_on="surgery",
        keys={f"(teacher.(module.)?backbone.)?{key}": shape},
    )


_MAE = Backbone(
    name="mae-b",
    architecture="vit_base_patch16_224",
    is_vit=True,
    clip={"clip.mean": ClipSpec.mean, "clip.std": ClipSpec.std},
    file="mae-b.pth",
    page=f"{_GITHUB}/facebookresearch/mae",
    terms="CC BY-NC 4.0: no commercial use; name the authors",
    restricted=True,
    trained_on="everyday images",
    keys={"pos_embed": (1, 197, 768), "decoder_embed.weight": ()},
)

_ENDOVIT = replace(
    _MAE,
    name="endovit",
    clip={"clip.mean": (0.3464, 0.2280, 0.2228), "clip.std": (0.2520, 0.2128, 0.2093)},
    file="endovit.pth",
    page=f"{_HUB}/egeozsoy/EndoViT",
    terms="no licence found: ask the authors",
    trained_on="public endoscopy data sets (take the file that leaves out your test set)",
    datasets=("cholec80", "cholect50"),
)

BACKBONES = (
    RESNET18,
    RESNET50,
    _CONVNEXT_T,
    DINOV2_S,
    _DINOV2_B,
    *_list_dino("small", width=384),
    *_list_dino("base", width=768),
    *_list_dino("large", width=1024),
    _make_surgenet("surgenet-convnextv2", "convnextv2_tiny", key="stages.0.0.grn.gamma", shape=(1, 1, 1, 384)),
    _make_surgenet("surgenet-pvtv2", "pvt_v2_b2", key="block3.5.attn.kv.weight", shape=(640, 320)),
    _MAE,
    _ENDOVIT,
)
