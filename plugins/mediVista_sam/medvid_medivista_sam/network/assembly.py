"""Assembly of the encoder, prompt encoder and mask decoder for each wiring."""

import torch
from torch import nn

from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import MediViSTAConfig
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.encoder import EMBEDDING_DIM, SamEncoder, VideoEncoder
from medvid_medivista_sam.network.intact import IntactSam
from medvid_medivista_sam.network.model import NUM_UPSCALING_STEPS, MediViSTA
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.up_path import GatedUpPath, make_transposed_convs
from medvid_medivista_sam.wrapping import require_single_segmentation


def build(config: MediViSTAConfig, outputs: tuple[OutputSpec, ...]) -> MediViSTA:
    """Make the network for one segmentation output.

    Raises:
        ConfigError: other tasks, or several outputs.
    """
    output = require_single_segmentation(outputs, "MediViSTA-SAM")
    if config.wiring == "sam":
        return IntactSam(config, output)
    shape = config.shape
    is_fusion = config.wiring == "fusion"
    encoder: VideoEncoder | SamEncoder
    if is_fusion:
        encoder = SamEncoder(
            shape,
            config.position_grid_size,
            temporal=config.temporal,
            cross_branch=config.cross_branch,
            low_rank=config.low_rank,
        )
    else:
        encoder = VideoEncoder(config)
    uses_sam_upscaling = is_fusion or config.up_path == "sam"
    upsampler: nn.Module
    if uses_sam_upscaling:
        upsampler = make_transposed_convs(EMBEDDING_DIM, NUM_UPSCALING_STEPS, config.start == "quick")
        channels = EMBEDDING_DIM >> (NUM_UPSCALING_STEPS + 1)
    else:
        upsampler = GatedUpPath(EMBEDDING_DIM)
        channels = GatedUpPath.channels
    decoder = MaskDecoder(len(output.classes), EMBEDDING_DIM, shape.decoder_mlp, upsampler, channels)
    if config.start == "quick" and not uses_sam_upscaling:
        decoder.init_logit_bias()
    network = MediViSTA(config, output, encoder, PromptEncoder(EMBEDDING_DIM), decoder)
    for layer in encoder.modules():
        if isinstance(layer, nn.Conv2d):  # match the tokens' memory layout, so that no step has to reorder the weights
            layer.weight.data = layer.weight.data.contiguous(memory_format=torch.channels_last)
    return network
