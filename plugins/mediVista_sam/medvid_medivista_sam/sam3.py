"""SAM 3 for video (Carion et al., 2025): finds and tracks everything that a few words describe.

Detector, tracker and the rules that join them come from the transformers library (Apache-2.0), unchanged. We turn
classes into words, and the objects found into logits.
"""

import string
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.settings.parsing import quoted_setting
from medvid_core.data.cases import Batch
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.specs import OutputSpec
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.sam2_config import RANDOM
from medvid_medivista_sam.sam3_config import SAM3Config
from medvid_medivista_sam.wrapping import ABSENT, FILES, Images, Network

TOKENS = 32
"""The length of SAM 3's text prompts."""

_ADVICE = (
    "Accept Meta's terms at https://huggingface.co/facebook/sam3, download its .json files and model.safetensors, and "
    "name their folder with model.weights=FOLDER."
)

_TRAINED = ("vision_encoder.neck", "detr_encoder", "detr_decoder", "mask_decoder", "dot_product_scoring")
"""Parts of the detector that learn. The image backbone does not: the tracker depends on its features."""


class SAM3Video(nn.Module):
    """SAM 3 over clips: ``video`` [B,T,3,H,W] of any size → logits [B,T,K,H,W].

    A class is the union of the objects that its words find: its logit is the highest of theirs, or `ABSENT` if there
    are none or the frame is padding. With K > 1, channel 0 (the background) is zero.

    The library's tracking has no gradients. So in training mode the detector works alone, frame by frame, and only it
    learns. This is not Meta's recipe, which needs a mask for each object.

    Raises:
        ConfigError: other outputs, words that do not fit the classes, no ``model.weights``, or no transformers.
        CheckpointError: the folder lacks a file, or is not such a checkpoint.
    """

    def __init__(self, config: SAM3Config, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        output = wrapping.one_segmentation(outputs, "SAM 3")
        self.output_name = output.name
        self.background = len(output.classes) > 1
        self.words = _words(config.words, output.classes[1:] if self.background else output.classes)
        self.net, tokenizer = _random() if config.weights == RANDOM else _load(config.weights)
        self.pretrained = config.weights != RANDOM
        self.processor = _processor(tokenizer, self.words)
        self.net.eval().requires_grad_(False)
        for part in _TRAINED:
            self.net.detector_model.get_submodule(part).requires_grad_(True)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment what the words describe in each clip."""
        video = batch["video"]
        logits = torch.full((*video.shape[:2], len(self.words), *video.shape[-2:]), ABSENT, device=video.device)
        segment = self._detect if self.training else self._track
        for number, clip in enumerate(video):
            frames = wrapping.real_frames(batch, number)
            for frame, found in zip(frames, segment(self._session(clip, frames, clip.shape[-2:])), strict=True):
                for channel, masks in enumerate(found):
                    logits[number, frame, channel] = _union(masks, clip.shape[-2:])
        if self.background:
            logits = torch.cat([torch.zeros_like(logits[:, :, :1]), logits], 2)
        return {self.output_name: logits}

    def track_video(
        self, frame: Callable[[int], Tensor], length: int, size: Sequence[int], prompts: object = None
    ) -> Iterator[Tensor]:
        """Yield the logits [K,H,W] of each frame, as if the video were one clip; see the core's `Tracking`."""
        for found in self._track(self._session(frame, range(length), size)):
            logits = torch.zeros(self.background + len(found), *size, device=self.net.device)
            for channel, masks in enumerate(found, self.background):
                logits[channel] = _union(masks, size)
            yield logits

    def _session(self, clip: Tensor | Callable[[int], Tensor], frames: Sequence[int], size: Sequence[int]) -> Any:
        """The library's state for one clip, with its frames and the words."""
        session = self.processor.init_video_session(inference_device=self.net.device, dtype=self.net.dtype)
        session.processed_frames = Images(clip, frames, self.net.config.image_size, self.net.dtype)
        session.video_height, session.video_width = size
        return self.processor.add_text_prompt(session, self.words)

    def _track(self, session: Any) -> Iterator[list[list[Tensor]]]:
        """For each frame and class, the logits [1,h,w] of the objects that the library shows."""
        for output in self.net.propagate_in_video_iterator(session):
            shown = self.processor.postprocess_outputs(session, output)["prompt_to_obj_ids"]
            yield [[output.obj_id_to_mask[number] for number in shown.get(words, [])] for words in self.words]
            self._forget(session, output.frame_idx)

    def _forget(self, session: Any, frame: int) -> None:
        """Drop the maps of frames before this one that no later step attends to; their small object pointers stay."""
        config = self.net.tracker_model.config
        old = frame - max(config.num_maskmem, config.max_object_pointers_in_encoder)
        for number, outputs in session.output_dict_per_obj.items():
            given, masks = outputs["cond_frame_outputs"], session.mask_inputs_per_obj[number]
            for kept in (outputs["non_cond_frame_outputs"], masks):
                for other in [other for other in kept if other < old]:
                    del kept[other]
            if config.max_cond_frame_num > 0:
                for other in sorted(other for other in given if other < old)[: -config.max_cond_frame_num]:
                    given[other] = {"object_pointer": given[other]["object_pointer"]}
        for other in [other for other in session.obj_id_to_tracker_score_frame_wise if other < old]:
            del session.obj_id_to_tracker_score_frame_wise[other]  # the library copies all of them in every frame

    def _detect(self, session: Any) -> Iterator[list[list[Tensor]]]:
        """Like `_track`, but from the detector alone and with gradients."""
        detector = self.net.detector_model
        texts = [
            {"text_embeds": detector.get_text_features(tokens, mask, return_dict=True), "attention_mask": mask}
            for tokens, mask in zip(
                session.prompt_input_ids.values(), session.prompt_attention_masks.values(), strict=True
            )
        ]
        for position in range(session.num_frames):
            features = detector.get_vision_features(session.get_frame(position)[None])
            yield [[_likeliest(detector(vision_embeds=features, **text))] for text in texts]


def _likeliest(found: Any) -> Tensor:
    """Logits [1,h,w] of each pixel's likeliest detection: P(class present) x P(detection right) x P(pixel inside)."""
    score = F.logsigmoid(found.presence_logits.float()) + F.logsigmoid(found.pred_logits.float())
    log_p = (score[..., None, None] + F.logsigmoid(found.pred_masks.float())).amax(1).clamp(max=-1e-7)
    return log_p - torch.log(-torch.expm1(log_p))


def _union(masks: list[Tensor], size: Sequence[int]) -> Tensor | float:
    """The highest of several logits [1,h,w], at the clip's size."""
    if not masks:
        return ABSENT
    return F.interpolate(torch.stack(masks).float(), tuple(size), mode="bilinear", align_corners=False).amax((0, 1))


def _words(given: Sequence[str], classes: Sequence[str]) -> list[str]:
    """A phrase for each class."""
    names = [name.replace("_", " ") for name in classes]
    words = [phrase.strip().lower() for phrase in given or names]
    if len(words) != len(classes) or len(set(words) - {""}) != len(words):
        raise ConfigError(
            f"model.words needs a different phrase for each of these classes, in this order: {', '.join(classes)}. "
            f"For example: {quoted_setting('model.words', names)}"
        )
    return words


def _processor(tokenizer: Any, words: Sequence[str]) -> Any:
    """The library's processor, for words and results; medvid prepares the frames."""
    for phrase in words:
        if len(tokenizer(phrase).input_ids) > TOKENS:
            raise ConfigError(f"SAM 3 reads {TOKENS} tokens, and {phrase!r} has more. Give shorter model.words.")
    library = _library()
    return library.Sam3VideoProcessor(library.Sam3ImageProcessor(), library.Sam2VideoVideoProcessor(), tokenizer)


def _load(weights: str) -> tuple[Network, Any]:
    """Network and tokenizer from a local folder."""
    folder = wrapping.folder_with((*FILES, "tokenizer.json"), weights, _ADVICE)
    library = _library()
    try:
        tokenizer = library.CLIPTokenizer.from_pretrained(folder, local_files_only=True)
    except Exception as error:  # damaged files fail in many ways
        raise CheckpointError(f"The tokenizer in {folder} cannot be read: {error}. {_ADVICE}") from error
    return wrapping.pretrained(library.Sam3VideoModel, folder, "SAM 3 for video", _ADVICE), tokenizer


def _random() -> tuple[Network, Any]:
    """A tiny untrained network, and a tokenizer that spells."""
    library = _library()
    letters = [letter + end for letter in string.ascii_lowercase + string.digits for end in ("", "</w>")]
    vocabulary = {token: number for number, token in enumerate(["<|startoftext|>", "<|endoftext|>", *letters])}
    side, width = 56, 128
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
        tracker_config={"vision_config": {"fpn_hidden_size": width}, **wrapping.tiny_tracker(side, width)},
        low_res_mask_size=4 * side // 14,
        # untrained, it scores about 0.25, and would find nothing
        score_threshold_detection=0.1,
        new_det_thresh=0.1,
    )
    net = library.Sam3VideoModel(config)
    nn.init.constant_(net.tracker_model.mask_decoder.pred_obj_score_head.proj_out.bias, 10.0)  # or it hides objects
    return net, library.CLIPTokenizer(vocab=vocabulary)


def _library() -> Any:
    """The transformers library, once its SAM 3 has been imported."""
    wrapping.modeling("sam3_video")
    import transformers

    return transformers
