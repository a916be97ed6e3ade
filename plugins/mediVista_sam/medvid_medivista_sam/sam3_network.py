"""Build the parts of SAM 3 that come from the transformers library: network, tokenizer and processor."""

import string
from collections.abc import Sequence
from typing import Any

from torch import nn

from medvid_core.errors import CheckpointError, ConfigError
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.sam2_config import RANDOM_WEIGHTS
from medvid_medivista_sam.wrapping import CHECKPOINT_FILES, Network

MAX_TEXT_TOKENS = 32
"""The length of SAM 3's text prompts."""

_ADVICE = (
    "Accept Meta's terms at https://huggingface.co/facebook/sam3, download its .json files and model.safetensors, and "
    "name their folder with model.weights=FOLDER."
)

_PATCH_SIZE = 14


def build_network(weights: str) -> tuple[Network, Any]:
    """Return the network and its tokenizer: from the folder ``weights``, or tiny ones for `RANDOM_WEIGHTS`."""
    return _build_tiny() if weights == RANDOM_WEIGHTS else _load(weights)


def create_processor(tokenizer: Any, phrases: Sequence[str]) -> Any:
    """Create transformers' processor, for text prompts and postprocessing only; medvid prepares the frames."""
    for phrase in phrases:
        if len(tokenizer(phrase).input_ids) > MAX_TEXT_TOKENS:
            raise ConfigError(
                f"SAM 3 reads {MAX_TEXT_TOKENS} tokens, and {phrase!r} has more. Give shorter model.words."
            )
    library = _import_transformers()
    return library.Sam3VideoProcessor(library.Sam3ImageProcessor(), library.Sam2VideoVideoProcessor(), tokenizer)


def _load(weights: str) -> tuple[Network, Any]:
    """Network and tokenizer from a local folder."""
    folder = wrapping.require_weights_folder((*CHECKPOINT_FILES, "tokenizer.json"), weights, _ADVICE)
    library = _import_transformers()
    try:
        tokenizer = library.CLIPTokenizer.from_pretrained(folder, local_files_only=True)
    except Exception as error:  # damaged files fail in many ways
        raise CheckpointError(f"The tokenizer in {folder} cannot be read: {error}. {_ADVICE}") from error
    return wrapping.load_pretrained(library.Sam3VideoModel, folder, "SAM 3 for video", _ADVICE), tokenizer


def _build_tiny() -> tuple[Network, Any]:
    """Build a tiny untrained network and a character-level tokenizer."""
    library = _import_transformers()
    letters = [letter + end for letter in string.ascii_lowercase + string.digits for end in ("", "</w>")]
    vocabulary = {token: token_id for token_id, token in enumerate(["<|startoftext|>", "<|endoftext|>", *letters])}
    side = 56
    width = 128
    encoder = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    layers = {"hidden_size": width, "intermediate_size": 32, "num_layers": 1, "num_attention_heads": 2}
    backbone = {**encoder, "image_size": side, "pretrain_image_size": side, "global_attn_indexes": [0]}
    detector = {
        "vision_config": {"backbone_config": {"model_type": "sam3_vit_model", **backbone}, "fpn_hidden_size": width},
        "text_config": {**encoder, "vocab_size": len(vocabulary), "bos_token_id": 0, "eos_token_id": 1},
        "geometry_encoder_config": {**layers, "roi_size": 1},
        "detr_encoder_config": layers,
        "detr_decoder_config": {**layers, "num_queries": 2},
        "mask_decoder_config": {"hidden_size": width},
    }
    config = library.Sam3VideoConfig(
        detector_config=detector,
        tracker_config={"vision_config": {"fpn_hidden_size": width}, **wrapping.make_tiny_tracker_config(side, width)},
        low_res_mask_size=4 * side // _PATCH_SIZE,
        # untrained, it scores about 0.25, and would find nothing
        score_threshold_detection=0.1,
        new_det_thresh=0.1,
    )
    net = library.Sam3VideoModel(config)
    nn.init.constant_(net.tracker_model.mask_decoder.pred_obj_score_head.proj_out.bias, 10.0)  # or it hides objects
    return net, library.CLIPTokenizer(vocab=vocabulary)


def _import_transformers() -> Any:
    """Import transformers, after checking that it provides SAM 3."""
    wrapping.import_modeling("sam3_video")
    import transformers

    return transformers
