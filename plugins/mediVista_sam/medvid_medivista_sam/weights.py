"""The catalogue of SAM's and SAM 2's pretrained weights. This module does not import torch.

The same network is published in up to three layouts of keys. ``Weights.source`` names the importer for the layout:
``meta`` for Meta's own files, ``hf`` for those of transformers, and ``timm``.

``Weights.keys`` recognises a local file as one of these checkpoints. It maps regular expressions of keys to a test::

    (768,)    such a key exists, and its tensor's shape begins with 768
    ()        such a key exists
    None      no such key exists
"""

from dataclasses import replace
from typing import NamedTuple

from medvid_core.specs import Weights

_META_URL = "https://dl.fbaipublicfiles.com"
_MEDSAM2_URL = "https://huggingface.co/wanglab/MedSAM2"


class _PinnedFile(NamedTuple):
    """One version of a file on the Hugging Face Hub: the repository's commit, and the file's checksum."""

    revision: str
    sha256: str


def _describe_meta_sam(variant: str, file: str, *, width: int, megabytes: int) -> Weights:
    """Describe one of Meta's SAM checkpoints; ``width`` is the number of channels of its encoder."""
    return Weights(
        name=f"sam-{variant}".replace("_", "-"),
        source="meta",
        file=file,
        url=f"{_META_URL}/segment_anything/{file}",
        page="https://github.com/facebookresearch/segment-anything",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={
            r"image_encoder\.blocks\.0\.mlp\.lin2\.weight": (width,),
            # A block has no layers but SAM's own, unlike in the files of MediViSTA.
            r"image_encoder\.blocks\.0\.(?!(norm[12]|attn|mlp)\.).*": None,
        },
        settings={"model.variant": variant},
    )


def _describe_hub_sam(variant: str, size: str, *, width: int, megabytes: int, pinned: _PinnedFile) -> Weights:
    """Describe a SAM checkpoint in transformers' layout."""
    return Weights(
        name=f"sam-vit-{size}",
        source="hf",
        file=f"sam-vit-{size}.safetensors",
        repository=f"facebook/sam-vit-{size}",
        revision=pinned.revision,
        sha256=pinned.sha256,
        page=f"https://huggingface.co/facebook/sam-vit-{size}",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={r"vision_encoder\.layers\.0\.mlp\.lin2\.weight": (width,), r"mask_decoder\.iou_token\.weight": ()},
        settings={"model.variant": variant},
    )


def _describe_timm_encoder(variant: str, size: str, *, width: int) -> Weights:
    """Describe a checkpoint of SAM's image encoder alone, in timm's layout."""
    name = f"samvit_{size}_patch16.sa1b"
    return Weights(
        name=f"sam-encoder-{size}",
        source="timm",
        file=f"{name}.safetensors",
        repository=f"timm/{name}",
        page=f"https://huggingface.co/timm/{name}",
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={r"blocks\.0\.mlp\.fc2\.weight": (width,), r"blocks\.0\.attn\.rel_pos_h": (), r"neck\.0\.weight": (256,)},
        settings={"model.variant": variant},
    )


def _describe_sam2(variant: str, *, depth: int, megabytes: int) -> Weights:
    """Describe one of Meta's SAM 2.1 checkpoints, which is recognised by ``depth``, its number of encoder blocks."""
    file = f"sam2.1_hiera_{variant}.pt"
    return Weights(
        name=f"sam2.1-{variant}".replace("_", "-"),
        source="meta",
        file=file,
        url=f"{_META_URL}/segment_anything_2/092824/{file}",
        page="https://github.com/facebookresearch/sam2",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs and everyday videos (SA-1B, SA-V)",
        keys={
            rf"image_encoder\.trunk\.blocks\.{depth - 1}\.norm2\.weight": (),
            rf"image_encoder\.trunk\.blocks\.{depth}\..*": None,
            "no_obj_embed_spatial": (1, 64),  # new in 2.1
        },
        settings={"model.weights": "", "model.variant": variant},
    )


def _describe_medsam2(name: str, file: str, trained_on: str) -> Weights:
    """Describe a checkpoint of MedSAM2: the tiny SAM 2.1, fine-tuned on frames of 512 pixels."""
    base = _describe_sam2("tiny", depth=12, megabytes=156)
    return replace(
        base,
        name=name,
        file=file,
        url=f"{_MEDSAM2_URL}/resolve/main/{file}",
        page=_MEDSAM2_URL,
        terms="research and education only (CC-BY-SA-4.0 on the model card)",
        restricted=True,
        trained_on=trained_on,
        settings={**base.settings, "model.image_size": 512, "clip.size": (512, 512)},
    )


_SAM_BASE = _PinnedFile(
    revision="70c1a07f894ebb5b307fd9eaaee97b9dfc16068f",
    sha256="892c410e496344e527255ccdcb2cb7244a609acb5389c7c4fdba1288f861c579",
)
_SAM_LARGE = _PinnedFile(
    revision="6851e0441005b0fb96f2cc4dfac472f3d1b14af1",
    sha256="a57e1b13cd1545938dfcbc9fb26df7f60de6650237a9383382a874a623564b81",
)
_SAM_HUGE = _PinnedFile(
    revision="87aecf0df4ce6b30cd7de76e87673c49644bdf67",
    sha256="edfb0462392541fca9af44ff039bfb32dbd0c939997f3abb77a26e23af7afd7c",
)

# Only the files in transformers' layout have a verified checksum.
SAM_WEIGHTS = (
    _describe_hub_sam("vit_b", "base", width=768, megabytes=375, pinned=_SAM_BASE),
    _describe_hub_sam("vit_l", "large", width=1024, megabytes=1249, pinned=_SAM_LARGE),
    _describe_hub_sam("vit_h", "huge", width=1280, megabytes=2564, pinned=_SAM_HUGE),
    _describe_meta_sam("vit_b", "sam_vit_b_01ec64.pth", width=768, megabytes=375),
    _describe_meta_sam("vit_l", "sam_vit_l_0b3195.pth", width=1024, megabytes=1250),
    _describe_meta_sam("vit_h", "sam_vit_h_4b8939.pth", width=1280, megabytes=2564),
    _describe_timm_encoder("vit_b", "base", width=768),
    _describe_timm_encoder("vit_l", "large", width=1024),
    _describe_timm_encoder("vit_h", "huge", width=1280),
)

SAM2_WEIGHTS = (
    Weights(
        name="sam2.1-hiera-tiny",
        source="hf",
        file="sam2.1-hiera-tiny.safetensors",
        repository="facebook/sam2.1-hiera-tiny",
        revision="de431c4043854a71d8101e17995dfe596bf101a5",
        sha256="48c14467e5cf9e51870511feb72c89688e82dd74523142c0538b663e193ac2a7",
        page="https://huggingface.co/facebook/sam2.1-hiera-tiny",
        megabytes=156,
        terms="Apache-2.0",
        trained_on="photographs and everyday videos (SA-1B, SA-V)",
        keys={
            r"vision_encoder\.backbone\.blocks\.11\.layer_norm2\.weight": (),
            r"vision_encoder\.backbone\.blocks\.12\..*": None,
            "occlusion_spatial_embedding_parameter": (1, 64),
        },
        settings=_describe_sam2("tiny", depth=12, megabytes=156).settings,
    ),
    _describe_medsam2("medsam2", "MedSAM2_latest.pt", "medical volumes and videos"),
    _describe_medsam2("medsam2-us-heart", "MedSAM2_US_Heart.pt", "echocardiograms"),
    _describe_sam2("tiny", depth=12, megabytes=156),
    _describe_sam2("small", depth=16, megabytes=184),
    _describe_sam2("base_plus", depth=24, megabytes=323),
    _describe_sam2("large", depth=48, megabytes=898),
)
