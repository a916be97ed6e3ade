"""SAM 3 for video (Carion et al., 2025): detects and tracks all objects that match a text prompt.

Detector, tracker and their association rules come from the transformers library (Apache-2.0), unchanged. This wrapper
turns each class into a text prompt, and the detected objects into class logits.

A *phrase* is the text prompt of one class (``model.words``). A *session* is transformers' state for one clip: its
frames, its phrases, and the tracker's memory. For each object and past frame, that memory holds a large feature map of
the mask and a small vector, the *object pointer*. A *conditioning* frame is one on which the tracker was prompted with
the object's mask.

Shapes: B clips of T frames of H x W pixels, K classes, and low-resolution masks of h x w.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.settings.parsing import quote_setting
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.sam2_config import RANDOM_WEIGHTS
from medvid_medivista_sam.sam3_config import SAM3Config
from medvid_medivista_sam.sam3_network import build_network, create_processor
from medvid_medivista_sam.wrapping import ABSENT_LOGIT, LazyResizedFrames

_MasksByClass = list[list[Tensor]]
"""The result for one frame: for each class, the low-resolution logits [1,h,w] of each of its objects."""

_TRAINABLE_MODULES = ("vision_encoder.neck", "detr_encoder", "detr_decoder", "mask_decoder", "dot_product_scoring")
"""The detector's trainable modules. The image backbone is frozen, because the tracker depends on its features."""


class SAM3Video(nn.Module):
    """SAM 3 over clips: ``video`` [B,T,3,H,W] of any size → logits [B,T,K,H,W].

    A class is the union of the objects that match its phrase: its logit is the highest of theirs, or `ABSENT_LOGIT`
    if there are none or the frame is padding. With K > 1, channel 0 (the background) is zero.

    The library's tracking has no gradients. So in training mode the detector works alone, frame by frame, and only it
    learns. This is not Meta's recipe, which needs a mask for each object.

    Raises:
        ConfigError: other outputs, words that do not fit the classes, no ``model.weights``, or no transformers.
        CheckpointError: the folder lacks a file, or is not such a checkpoint.
    """

    def __init__(self, config: SAM3Config, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        output = wrapping.require_single_segmentation(outputs, "SAM 3")
        self.output_name = output.name
        self.has_background = len(output.classes) > 1
        foreground_classes = output.classes[1:] if self.has_background else output.classes
        self.words = _resolve_phrases(config.words, foreground_classes)
        self.net, tokenizer = build_network(config.weights)
        self.pretrained = config.weights != RANDOM_WEIGHTS
        self.processor = create_processor(tokenizer, self.words)
        self.net.eval().requires_grad_(False)
        for module_name in _TRAINABLE_MODULES:
            self.net.detector_model.get_submodule(module_name).requires_grad_(True)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment the objects that match the text prompts in each clip."""
        video = batch["video"]
        size = video.shape[-2:]
        logits = torch.full((*video.shape[:2], len(self.words), *size), ABSENT_LOGIT, device=video.device)
        segment = self._detect if self.training else self._track
        for clip_index, clip in enumerate(video):
            frames = wrapping.list_real_frames(batch, clip_index)
            session = self._create_session(clip, frames, size)
            for frame, masks_by_class in zip(frames, segment(session), strict=True):
                for channel, masks in enumerate(masks_by_class):
                    logits[clip_index, frame, channel] = _merge_masks(masks, size)
        if self.has_background:
            logits = torch.cat([torch.zeros_like(logits[:, :, :1]), logits], 2)
        return {self.output_name: logits}

    def track_video(
        self, frame: Callable[[int], Tensor], length: int, size: Sequence[int], prompts: object = None
    ) -> Iterator[Tensor]:
        """Yield the logits [K,H,W] of each frame, as if the video were one clip; see the core's `Tracking`."""
        for masks_by_class in self._track(self._create_session(frame, range(length), size)):
            first_channel = 1 if self.has_background else 0
            logits = torch.zeros(first_channel + len(masks_by_class), *size, device=self.net.device)
            for channel, masks in enumerate(masks_by_class, first_channel):
                logits[channel] = _merge_masks(masks, size)
            yield logits

    def _create_session(
        self, clip: Tensor | Callable[[int], Tensor], frames: Sequence[int], size: Sequence[int]
    ) -> Any:
        """Create transformers' inference session for one clip, with its frames and the text prompts."""
        session = self.processor.init_video_session(inference_device=self.net.device, dtype=self.net.dtype)
        session.processed_frames = LazyResizedFrames(clip, frames, self.net.config.image_size, self.net.dtype)
        session.video_height, session.video_width = size
        return self.processor.add_text_prompt(session, self.words)

    def _track(self, session: Any) -> Iterator[_MasksByClass]:
        """Track objects, and yield for each frame the masks of those that remain after postprocessing."""
        for output in self.net.propagate_in_video_iterator(session):
            objects_by_phrase = self.processor.postprocess_outputs(session, output)["prompt_to_obj_ids"]
            yield [
                [output.obj_id_to_mask[object_id] for object_id in objects_by_phrase.get(phrase, [])]
                for phrase in self.words
            ]
            self._prune_memory(session, output.frame_idx)

    def _prune_memory(self, session: Any, frame: int) -> None:
        """Free what no frame after ``frame`` attends to, so that memory use does not grow with the video.

        The tracker looks back ``num_maskmem`` frames for feature maps, and ``max_object_pointers_in_encoder`` frames
        for object pointers. Of the older frames it reads only the conditioning ones: all their pointers, and the
        feature maps of the latest ``max_cond_frame_num`` (of all, if that is not positive).
        """
        config = self.net.tracker_model.config
        oldest_needed = frame - max(config.num_maskmem, config.max_object_pointers_in_encoder)
        for object_index, memory in session.output_dict_per_obj.items():
            _delete_frames_before(oldest_needed, memory["non_cond_frame_outputs"])
            _delete_frames_before(oldest_needed, session.mask_inputs_per_obj[object_index])
            if config.max_cond_frame_num > 0:
                conditioning = memory["cond_frame_outputs"]
                _reduce_to_object_pointers(conditioning, before=oldest_needed, num_kept=config.max_cond_frame_num)
        # The scores are small, but transformers copies all of them in every frame.
        _delete_frames_before(oldest_needed, session.obj_id_to_tracker_score_frame_wise)

    def _detect(self, session: Any) -> Iterator[_MasksByClass]:
        """Like `_track`, but from the detector alone and with gradients. A class has one map for all its objects."""
        detector = self.net.detector_model
        class_texts = []
        token_ids = session.prompt_input_ids.values()
        for tokens, mask in zip(token_ids, session.prompt_attention_masks.values(), strict=True):
            embedding = detector.get_text_features(tokens, mask, return_dict=True)
            class_texts.append({"text_embeds": embedding, "attention_mask": mask})
        for position in range(session.num_frames):
            features = detector.get_vision_features(session.get_frame(position)[None])
            masks_by_class = []
            for text in class_texts:
                logits = _compute_best_detection_logits(detector(vision_embeds=features, **text))
                masks_by_class.append([logits])
            yield masks_by_class


def _delete_frames_before(first_kept_frame: int, by_frame: dict[int, Any]) -> None:
    for frame in list(by_frame):
        if frame < first_kept_frame:
            del by_frame[frame]


def _reduce_to_object_pointers(memories: dict[int, Any], before: int, num_kept: int) -> None:
    """Reduce the memories of frames earlier than ``before`` to object pointers; the last ``num_kept`` stay whole."""
    old_frames = sorted(frame for frame in memories if frame < before)
    for frame in old_frames[:-num_kept]:
        memories[frame] = {"object_pointer": memories[frame]["object_pointer"]}


def _compute_best_detection_logits(detections: Any) -> Tensor:
    """Logits [1,h,w] of each pixel's likeliest detection: P(class present) x P(detection right) x P(pixel inside)."""
    log_p_present = F.logsigmoid(detections.presence_logits.float())  # [1,1]
    log_p_right = F.logsigmoid(detections.pred_logits.float())  # [1,detections]
    log_p_inside = F.logsigmoid(detections.pred_masks.float())  # [1,detections,h,w]
    log_p_by_detection = (log_p_present + log_p_right)[..., None, None] + log_p_inside
    log_p = log_p_by_detection.amax(1).clamp(max=-1e-7)  # p < 1 keeps the logit finite
    return log_p - torch.log(-torch.expm1(log_p))  # log(p) - log(1 - p)


def _merge_masks(masks: list[Tensor], size: Sequence[int]) -> Tensor | float:
    """Return the pixelwise maximum of several objects' logits [1,h,w], resized to the clip's size."""
    if not masks:
        return ABSENT_LOGIT
    resized = F.interpolate(torch.stack(masks).float(), tuple(size), mode="bilinear", align_corners=False)
    return resized.amax((0, 1))  # [objects,1,H,W] -> [H,W]


def _resolve_phrases(configured_phrases: Sequence[str], classes: Sequence[str]) -> list[str]:
    """Return a distinct text prompt for each class: the configured phrases, or else the class names."""
    names = [name.replace("_", " ") for name in classes]
    phrases = [phrase.strip().lower() for phrase in configured_phrases or names]
    has_repeats = len(set(phrases)) != len(phrases)
    if len(phrases) != len(classes) or has_repeats or "" in phrases:
        raise ConfigError(
            f"model.words needs a different phrase for each of these classes, in this order: {', '.join(classes)}. "
            f"For example: {quote_setting('model.words', names)}"
        )
    return phrases
