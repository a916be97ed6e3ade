"""``wiring=sam``: the unmodified pretrained SAM, plus added layers that have no effect until they are trained.

A frame passes through SAM's encoder and mask decoder, and through these optional additions:

- `Jitter` augments the frames and their cached encoder features together, in training.
- `PixelBranch`, a small CNN, gives the decoder features that are finer than SAM's patches.
- `DetailPath` corrects the logits at the frame's full resolution.
- `AttentionStage` refines the logits over time.

The *encoder features* of a frame are two outputs of SAM's encoder, concatenated as channels: its embedding (256) and
its tokens from halfway through the blocks (D). If the encoder is frozen, they are computed once and cached.

Shapes: B clips of T frames, M = B*T frames of H x W pixels, K classes, and D channels of the encoder's tokens.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from medvid_core import send
from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import MediViSTAConfig, count_channels
from medvid_medivista_sam.network.attention import AttentionStage, ClipLayout
from medvid_medivista_sam.network.branch import PixelBranch
from medvid_medivista_sam.network.detail import DetailPath
from medvid_medivista_sam.network.encoder import EMBEDDING_DIM, SamEncoder, normalise_for_sam
from medvid_medivista_sam.network.intact_decoder import IntactDecoder
from medvid_medivista_sam.network.jitter import Jitter
from medvid_medivista_sam.network.layers import run_module
from medvid_medivista_sam.network.model import DecoderInputs, MediViSTA
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.prompting import Prompt, find_box
from medvid_standard.layers import resized
from medvid_standard.prepare import CachedFeatures, ClipPlan


class IntactSam(MediViSTA):
    """SAM with a logit for each class. A prompt adds the logits of SAM's prompted mask to those of its class.

    The classes' own logits are 0 until they are trained, so a new network gives SAM's mask for a prompt, and only
    background without one.
    """

    image_encoder: SamEncoder
    mask_decoder: IntactDecoder

    def __init__(self, config: MediViSTAConfig, output: OutputSpec) -> None:
        trains_encoder = not config.frozen
        attends_within_clip = config.temporal and not config.temporal_stage
        encoder = SamEncoder(
            config.shape,
            config.position_grid_size,
            temporal=attends_within_clip and trains_encoder,
            low_rank=config.low_rank if trains_encoder else 0,
        ).requires_grad_(trains_encoder)
        decoder = IntactDecoder(len(output.classes), config.shape.decoder_mlp, refine=config.cross_branch)
        super().__init__(config, output, encoder, PromptEncoder(EMBEDDING_DIM), decoder)
        channels = count_channels(config)
        self.pixel_branch: PixelBranch | None = None
        if config.cross_branch:
            self.pixel_branch = PixelBranch(
                config.shape.dim, EMBEDDING_DIM, temporal=attends_within_clip, channels=channels
            )
        self.detail: DetailPath | None = None
        if config.full_resolution:
            across_frames = config.pixel_attention and attends_within_clip
            self.detail = DetailPath(len(output.classes), across_frames, channels)
        self.temporal_stage = AttentionStage() if config.temporal_stage else None

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Segment clips, as `MediViSTA.forward`. If the batch has cached ``features``, the encoder is skipped."""
        video: Tensor = batch["video"]
        frames, encoder_features, clip = self._get_encoder_features(batch)
        prompts = self._get_prompts(batch)
        has_prompts = any(prompts)
        temporal_stage = None if has_prompts else self.temporal_stage

        # Augment the encoder's output rather than its input, so that the output can come from the cache.
        jitter = self._sample_jitter(video, prompts, clip)
        if jitter is not None:
            frames = jitter.warp_frames(frames)
            encoder_features = jitter.warp_features(encoder_features)
        # Test-time augmentation. It is the identity, except for stages that were trained by release 0.5.0.
        views = None if temporal_stage is None else temporal_stage.choose_views(batch)
        if views is not None:
            frames = views.warp(frames)
            encoder_features = views.warp(encoder_features)

        decoder_inputs = self._make_decoder_inputs(frames, encoder_features, clip)
        if self.config.checkpointing and torch.is_grad_enabled():
            coarse_logits = checkpoint(self._predict_classes, decoder_inputs, use_reentrant=False)
        else:
            coarse_logits = self._predict_classes(decoder_inputs)

        # Return to the size and the coordinates of the original frames.
        if jitter is not None:
            logits = jitter.unwarp_logits(coarse_logits, size=video.shape[3:])
        else:
            logits = resized(coarse_logits, video)
        if views is not None:
            logits = views.unwarp(logits)

        if self.detail is not None:
            logits = run_module(self.detail, self.config.checkpointing, video.flatten(0, 1), logits, clip)
        logits = torch.unflatten(logits, 0, video.shape[:2])
        if has_prompts:
            logits = self._apply_prompts(logits, decoder_inputs, prompts, clip)
        if temporal_stage is not None:
            logits = temporal_stage(video, logits, clip.is_real)
        return {self.output_name: logits}

    def _sample_jitter(self, video: Tensor, prompts: Sequence[Sequence[Prompt]], clip: ClipLayout) -> Jitter | None:
        """Sample a random rotation, zoom and shift for each clip; None in evaluation, or without ``model.jitter``."""
        if not (self.training and self.config.jitter):
            return None
        # Prompts are in the coordinates of the original frames, so prompted clips are not transformed.
        is_jittered = [not clip_prompts for clip_prompts in prompts] if prompts else [True] * clip.num_clips
        strength = self.config.jitter * send(is_jittered, video.device)
        height, width = video.shape[3:]
        return Jitter.sample(strength, clip.num_frames, width / height)

    def _encode_batch(self, batch: Mapping[str, Any]) -> tuple[DecoderInputs, ClipLayout]:
        frames, encoder_features, clip = self._get_encoder_features(batch)
        return self._make_decoder_inputs(frames, encoder_features, clip), clip

    def _get_encoder_features(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor, ClipLayout]:
        """Return the frames [M,C,H,W], the cached or computed encoder features [M,256+D,H/16,W/16] and the layout."""
        video, clip = self._read_video(batch)
        encoder_features = batch["features"] if "features" in batch else self.embed(video, clip.is_real)
        return video.flatten(0, 1), encoder_features.flatten(0, 1), clip

    def _make_decoder_inputs(self, frames: Tensor, encoder_features: Tensor, clip: ClipLayout) -> DecoderInputs:
        """Return SAM's embedding, plus the residual and the skip features of the pixel branch if there is one."""
        embedding = encoder_features[:, :EMBEDDING_DIM]
        if self.pixel_branch is None:
            return DecoderInputs(embedding, skips=None)
        halfway_tokens = encoder_features[:, EMBEDDING_DIM:]
        residual, skips = run_module(self.pixel_branch, self.config.checkpointing, frames, halfway_tokens, clip)
        return DecoderInputs(embedding + residual, skips)

    def embed(self, video: Tensor, real: Tensor | None = None) -> Tensor:
        """Run SAM's encoder on frames [B,T,C,H,W] in 0..1; `real` [B,T] is False for padding.

        Returns:
            The encoder features [B,T,256+D,H/16,W/16]: the embedding, then the normalised halfway tokens.
        """
        clip = ClipLayout(video.shape[0], video.shape[1], real)
        frames = normalise_for_sam(video.flatten(0, 1))
        tokens, embedding = self.image_encoder.compute_levels(frames, clip, checkpointing=self.config.checkpointing)
        halfway = F.layer_norm(tokens, tokens.shape[3:]).permute(0, 3, 1, 2)
        return torch.unflatten(torch.cat([embedding, halfway], 1), 0, video.shape[:2])

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Return a plan for loading clips whose batches have cached ``features``, if the encoder is frozen.

        `ClipPlan.adapt_to` calls this hook.
        """
        encoder = self.image_encoder
        if not self.config.frozen or any(parameter.requires_grad for parameter in encoder.parameters()):
            return clips
        settings = {"encoder": "sam, embedding and halfway", "variant": self.config.variant}
        if self.config.colour:
            settings["frames"] = "RGB"
        return CachedFeatures(encoder, self.embed, clips, settings, dtype="float16").plan(pixels=True)

    def _predict_classes(self, features: DecoderInputs) -> Tensor:
        height, width = features.image.shape[2:]
        image_positions = self.prompt_encoder.embed_grid(height, width)
        no_mask_embedding = self.prompt_encoder.embed_dense((height, width))
        return self.mask_decoder.predict_classes(features, image_positions, no_mask_embedding)

    def _decode_with_prompt(
        self, frame_features: DecoderInputs, prompt: Prompt, channel: int, unprompted: Tensor
    ) -> Tensor:
        """Return a class's ``unprompted`` logits [H,W] plus those of SAM's mask for the prompt."""
        if prompt.get("mask") is not None and prompt.get("box") is None:  # SAM follows a mask alone poorly
            prompt = {**prompt, "box": find_box(torch.as_tensor(prompt["mask"]).float() >= 0.5)}
        image_positions = self.prompt_encoder.embed_grid(*frame_features.image.shape[2:])
        sparse, dense = self._encode_prompt(frame_features, prompt)
        mask = self.mask_decoder.predict_mask(
            frame_features, image_positions, sparse, dense, use_sparse=prompt.get("box_is_valid")
        )
        return unprompted + resized(mask, unprompted)[0, 0]
