"""SAM's weights as Meta and transformers publish them, with random values, for the tests."""

import importlib

import pytest
import torch
from torch import nn

from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import VARIANTS, MediViSTAConfig
from medvid_medivista_sam.network import MediViSTA
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.encoder import SamEncoder
from medvid_medivista_sam.network.layers import MLP
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.up_path import make_transposed_convs


def plain_sam(variant="tiny", grid=None):
    """SAM itself, of our parts."""
    shape = VARIANTS[variant]
    return MediViSTA(
        MediViSTAConfig(wiring="fusion", variant=variant, temporal=False, cross_branch=False, low_rank=0),
        OutputSpec(name="mask", task="segmentation", classes=tuple("abcd")),
        SamEncoder(shape, grid or shape.grid),
        PromptEncoder(256),
        MaskDecoder(4, 256, shape.decoder_mlp, make_transposed_convs(256, 2), 32),
    )


def meta_file(variant="tiny", grid=None):
    """A state dict in Meta's layout, with random values."""
    torch.manual_seed(7)
    model = plain_sam(variant, grid)
    head = {f"mask_decoder.iou_prediction_head.{k}": x for k, x in MLP(256, 256, 4, 3).state_dict().items()}
    names = {k: k.replace(".mlp.fc", ".mlp.lin") if k.startswith("image_encoder") else k for k in model.state_dict()}
    state = {names[k]: x for k, x in model.state_dict().items()} | head
    return {k: torch.randn_like(x) for k, x in state.items()}


def transformers_network(decoder_eps=1e-5):
    pytest.importorskip("transformers")
    library = importlib.import_module("transformers.models.sam.modeling_sam")
    config = importlib.import_module("transformers.models.sam.configuration_sam")
    torch.manual_seed(3)
    vision = config.SamVisionConfig(
        hidden_size=32, num_hidden_layers=2, num_attention_heads=4, image_size=128, mlp_dim=128, window_size=3,
        global_attn_indexes=[1], output_channels=256, num_pos_feats=128,
    )  # fmt: skip
    prompts = config.SamPromptEncoderConfig(image_size=128)
    decoder = config.SamMaskDecoderConfig(mlp_dim=64, layer_norm_eps=decoder_eps)
    parts = {"vision_config": vision, "prompt_encoder_config": prompts, "mask_decoder_config": decoder}
    net = library.SamModel(config.SamConfig(**parts))
    for x in net.parameters():
        nn.init.normal_(x, std=0.2)
    return net.eval()
