"""The pretrained weights that Vivim can start from. Imports no torch.

``Weights.keys`` recognises a local file by regular expressions of its keys: a tuple requires such a key, with a shape
that begins so, and None requires that there is no such key.
"""

from medvid_core.specs import Weights
from medvid_standard.unet import WEIGHTS as TIMM_WEIGHTS

_SEGFORMER_REPOSITORY = "nvidia/segformer-b3-finetuned-ade-512-512"

WEIGHTS = (
    Weights(
        name="segformer-b3",
        source="segformer",
        file="segformer-b3-finetuned-ade-512-512.bin",
        repository=_SEGFORMER_REPOSITORY,
        repository_file="pytorch_model.bin",
        page=f"https://huggingface.co/{_SEGFORMER_REPOSITORY}",
        megabytes=190,
        terms="NVIDIA's licence for SegFormer: non-commercial use only",
        restricted=True,
        trained_on="photographs (ImageNet-1k, ADE20K)",
        # The third level of B3 has exactly 18 blocks, numbered 0 to 17. Files name them in one of two ways.
        keys={
            r".*(encoder\.block\.2\.17\.layer_norm_1|stages\.2\.blocks\.17\.layernorm_before)\.weight": (320,),
            r".*(block\.2|stages\.2\.blocks)\.18\..*": None,
        },
        settings={"model.encoder": "", "model.variant": "mit_b3"},
    ),
    *TIMM_WEIGHTS,
)
"""The published Vivim is initialised from SegFormer-B3, which is no default here because of its licence."""
