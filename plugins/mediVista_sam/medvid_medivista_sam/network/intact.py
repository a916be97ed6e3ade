"""``wiring=sam``: the unmodified pretrained SAM, plus added layers that have no effect until they are trained.

A frame passes through SAM's encoder and mask decoder, and through these optional additions:

- `Jitter` augments the frames and their cached encoder features together, in training.
- `PixelBranch`, a small CNN, gives the decoder features that are finer than SAM's patches.
- `DetailPath` corrects the logits at the frame's full resolution.
- `AttentionStage` refines the logits over time.

Shapes: B clips of T frames, M = B*T frames of H x W pixels, K classes, and D channels of the encoder's tokens.
"""

from collections.abc import Mapping, Sequence
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from medvid_core import send
from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import MediViSTAConfig, count_channels
from medvid_medivista_sam.network.attention import AttentionStage, ClipLayout
from medvid_medivista_sam.network.blocks import SAM_EPS
from medvid_medivista_sam.network.branch import PixelBranch, UpscalingRefinement
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.detail import DetailPath
from medvid_medivista_sam.network.encoder import EMBEDDING_DIM, SamEncoder, normalise_for_sam
from medvid_medivista_sam.network.jitter import Jitter
from medvid_medivista_sam.network.layers import run_module
from medvid_medivista_sam.network.model import DecoderInputs, MediViSTA
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.prompting import Prompt, find_box
from medvid_medivista_sam.network.stem import Skips
from medvid_medivista_sam.network.up_path import make_transposed_convs
from medvid_standard.layers import resized
from medvid_standard.prepare import CachedFeatures, ClipPlan

NUM_SAM_MASK_TOKENS = 4
"""The first token gives SAM's single mask. The three multi-mask tokens are kept only because it attends to them."""

UPSCALED_CHANNELS = EMBEDDING_DIM // 8
"""Channels of SAM's upscaled embedding."""

CLASS_FILTER_GAIN = 3.0
"""Factor of the classes' filters, which start at 0 and must reach confident logits within a few hundred steps."""


class IntactDecoder(MaskDecoder):
    """SAM's decoder with its pretrained mask head, extended to predict all classes in one pass.

    In that pass, a learned token for each class replaces the prompt. SAM's hypernetwork turns each token into a filter,
    which a zero-initialised linear layer of that class then transforms.

    Args:
        num_classes: K.
        mlp_dim: hidden width of the feed-forward layers.
        refine: whether features of `PixelBranch` correct both stages of the upscaling.
    """

    def __init__(self, num_classes: int, mlp_dim: int, refine: bool) -> None:
        upsampler = make_transposed_convs(EMBEDDING_DIM, num_steps=2)
        super().__init__(NUM_SAM_MASK_TOKENS, EMBEDDING_DIM, mlp_dim, upsampler, UPSCALED_CHANNELS)
        del self.output_hypernetworks_mlps[1:]  # only SAM's single-mask output is used
        for module in self.transformer.layers.modules():
            if isinstance(module, nn.LayerNorm):
                module.eps = SAM_EPS  # as in transformers
        self.class_tokens = nn.Parameter(0.5 * torch.randn(num_classes, EMBEDDING_DIM))
        self.class_norm = nn.GroupNorm(1, UPSCALED_CHANNELS)
        self.class_weight = nn.Parameter(torch.zeros(num_classes, UPSCALED_CHANNELS, UPSCALED_CHANNELS))
        self.class_bias = nn.Parameter(torch.zeros(num_classes, UPSCALED_CHANNELS))
        self.refine = (
            nn.ModuleList([UpscalingRefinement(2 * UPSCALED_CHANNELS), UpscalingRefinement(UPSCALED_CHANNELS)])
            if refine
            else None
        )

    def predict_classes(self, features: DecoderInputs, image_positions: Tensor, dense: Tensor) -> Tensor:
        """Logits [M,K,H/4,W/4] of all classes; the other arguments are those of `attend`."""
        class_queries = (self.mask_tokens.weight[0] + self.class_tokens)[None]
        tokens, image = self.attend(features.image, image_positions, class_queries, dense)
        class_tokens = tokens[:, 1 + NUM_SAM_MASK_TOKENS :]  # after the IoU token and SAM's mask tokens
        filters = self.output_hypernetworks_mlps[0](class_tokens)
        filters = torch.einsum("mkc,kcd->mkd", F.normalize(filters, dim=2), self.class_weight) + self.class_bias
        pixels = self.class_norm(self._upscale(image, features.skips))
        return torch.einsum("mkc,mchw->mkhw", CLASS_FILTER_GAIN * filters, pixels)

    def predict_mask(
        self,
        features: DecoderInputs,
        image_positions: Tensor,
        sparse: Tensor,
        dense: Tensor,
        use_sparse: Tensor | None = None,
    ) -> Tensor:
        """Logits [M,1,H/4,W/4] of SAM's single mask for a prompt."""
        tokens, image = self.attend(features.image, image_positions, sparse, dense, use_sparse)
        single_mask_token = tokens[:, 1:2]  # after the IoU token
        filters = self.output_hypernetworks_mlps[0](single_mask_token)
        return torch.einsum("mkc,mchw->mkhw", filters, self._upscale(image, features.skips))

    def _upscale(self, image: Tensor, skips: Skips | None) -> Tensor:
        first_conv, norm, activation, second_conv, _ = cast(nn.Sequential, self.output_upscaling)
        x = activation(norm(first_conv(image)))
        if self.refine is None or skips is None:
            return cast(Tensor, activation(second_conv(x)))
        x = activation(second_conv(self.refine[0](x, skips.eighth)))
        return cast(Tensor, self.refine[1](x, skips.quarter))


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
        decoder = IntactDecoder(len(output.classes), config.shape.decoder_mlp, config.cross_branch)
        super().__init__(config, output, encoder, PromptEncoder(EMBEDDING_DIM), decoder)
        channels = count_channels(config)
        self.pixel_branch: PixelBranch | None = None
        if config.cross_branch:
            self.pixel_branch = PixelBranch(config.shape.dim, EMBEDDING_DIM, attends_within_clip, channels)
        self.detail: DetailPath | None = None
        if config.full_resolution:
            self.detail = DetailPath(len(output.classes), config.pixel_attention and attends_within_clip, channels)
        self.temporal_stage = AttentionStage() if config.temporal_stage else None

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Segment clips, as `MediViSTA.forward`. If the batch has cached ``features``, the encoder is skipped."""
        video: Tensor = batch["video"]
        frames, embedding, clip = self._embed_batch(batch)
        prompts = self._get_prompts(batch)

        # Augment the features rather than the encoder's input, so that they can come from the cache.
        jitter = self._sample_jitter(video, prompts, clip)
        if jitter is not None:
            frames = jitter.frames(frames)
            embedding = jitter.features(embedding)
        temporal_stage = None if any(prompts) else self.temporal_stage
        if temporal_stage is not None:  # test-time warps; the identity, except for stages trained by release 0.5.0
            warp = temporal_stage.choose_views(batch)
            frames = warp.warp(frames)
            embedding = warp.warp(embedding)

        features = self._add_branch(frames, embedding, clip)
        if self.config.checkpointing and torch.is_grad_enabled():
            coarse_logits = checkpoint(self._predict_classes, features, use_reentrant=False)
        else:
            coarse_logits = self._predict_classes(features)

        # Return to the size and the coordinates of the original frames.
        logits = resized(coarse_logits, video) if jitter is None else jitter.invert(coarse_logits, video.shape[3:])
        if temporal_stage is not None:
            logits = warp.unwarp(logits)

        if self.detail is not None:
            logits = run_module(self.detail, self.config.checkpointing, video.flatten(0, 1), logits, clip)
        logits = torch.unflatten(logits, 0, video.shape[:2])
        if any(prompts):
            logits = self._apply_prompts(logits, features, prompts, clip)
        elif temporal_stage is not None:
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
        frames, image, clip = self._embed_batch(batch)
        return self._add_branch(frames, image, clip), clip

    def _embed_batch(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor, ClipLayout]:
        """Return the frames [M,C,H,W], their encoder features (see `embed`), and the clip layout."""
        video, clip = self._read_video(batch)
        image = batch["features"] if "features" in batch else self.embed(video, clip.is_real)
        return video.flatten(0, 1), image.flatten(0, 1), clip

    def _add_branch(self, frames: Tensor, image: Tensor, clip: ClipLayout) -> DecoderInputs:
        """Return the inputs of the decoder, given the results of `_embed_batch`."""
        embedding = image[:, :EMBEDDING_DIM]
        if self.pixel_branch is None:
            return DecoderInputs(embedding, skips=None)
        halfway_tokens = image[:, EMBEDDING_DIM:]
        residual, skips = run_module(self.pixel_branch, self.config.checkpointing, frames, halfway_tokens, clip)
        return DecoderInputs(embedding + residual, skips)

    def embed(self, video: Tensor, real: Tensor | None = None) -> Tensor:
        """Run SAM's encoder on frames [B,T,C,H,W] in 0..1; `real` [B,T] is False for padding.

        Returns:
            [B,T,256+D,H/16,W/16]: the embedding, then the normalised tokens from halfway through the encoder.
        """
        clip = ClipLayout(video.shape[0], video.shape[1], real)
        frames = normalise_for_sam(video.flatten(0, 1))
        tokens, image = self.image_encoder.compute_levels(frames, clip, checkpointing=self.config.checkpointing)
        halfway = F.layer_norm(tokens, tokens.shape[3:]).permute(0, 3, 1, 2)
        return torch.unflatten(torch.cat([image, halfway], 1), 0, video.shape[:2])

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Take the embedding from the cache if the encoder is frozen; see `ClipPlan.adapt_to`."""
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
        if prompt.get("mask") is not None and prompt.get("box") is None:  # SAM follows a mask alone poorly
            prompt = {**prompt, "box": find_box(torch.as_tensor(prompt["mask"]).float() >= 0.5)}
        image_positions = self.prompt_encoder.embed_grid(*frame_features.image.shape[2:])
        sparse, dense = self._encode_prompt(frame_features, prompt)
        mask = self.mask_decoder.predict_mask(frame_features, image_positions, sparse, dense, prompt.get("boxed"))
        return unprompted + resized(mask, unprompted)[0, 0]
