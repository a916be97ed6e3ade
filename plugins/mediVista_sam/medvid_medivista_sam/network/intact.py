"""``wiring=sam``: SAM as it was published, and around it additions that have no effect until they are trained."""

from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from medvid_core import send
from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import MediViSTAConfig, count_channels
from medvid_medivista_sam.network.attention import AttentionStage, Clip
from medvid_medivista_sam.network.blocks import SAM_EPS
from medvid_medivista_sam.network.branch import PixelBranch, Refinement
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.detail import DetailPath
from medvid_medivista_sam.network.encoder import EMBEDDING, SamEncoder, normalised
from medvid_medivista_sam.network.jitter import Jitter
from medvid_medivista_sam.network.layers import run
from medvid_medivista_sam.network.model import Features, MediViSTA
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.prompting import Prompt, find_box
from medvid_medivista_sam.network.stem import Skips
from medvid_medivista_sam.network.up_path import transposed_convs
from medvid_standard.layers import resized
from medvid_standard.prepare import CachedFeatures, ClipPlan

SAM_MASKS = 4
"""SAM's mask tokens: the first gives its single mask, the others three alternatives, which only serve it as context."""

CHANNELS = EMBEDDING // 8
"""Channels of SAM's upscaled embedding."""

GAIN = 3.0
"""Factor of the classes' filters, which start at 0 and must reach confident logits within a few hundred steps."""


class IntactDecoder(MaskDecoder):
    """SAM's decoder with its own mask head, which also gives all classes in one pass.

    For that pass, a learned token for each class takes the place of a prompt. SAM's mask head makes a filter of each,
    and a linear layer of the class, 0 at first, adapts it.

    Args:
        classes: K.
        mlp: hidden width of the feed-forward layers.
        refine: whether features of `PixelBranch` correct both stages of the upscaling.
    """

    def __init__(self, classes: int, mlp: int, refine: bool) -> None:
        super().__init__(SAM_MASKS, EMBEDDING, mlp, transposed_convs(EMBEDDING, 2), CHANNELS)
        del self.output_hypernetworks_mlps[1:]
        for norm in self.transformer.layers.modules():
            if isinstance(norm, nn.LayerNorm):
                norm.eps = SAM_EPS  # as in transformers
        self.class_tokens = nn.Parameter(0.5 * torch.randn(classes, EMBEDDING))
        self.class_norm = nn.GroupNorm(1, CHANNELS)
        self.class_weight = nn.Parameter(torch.zeros(classes, CHANNELS, CHANNELS))
        self.class_bias = nn.Parameter(torch.zeros(classes, CHANNELS))
        self.refine = nn.ModuleList([Refinement(2 * CHANNELS), Refinement(CHANNELS)]) if refine else None

    def classes(self, features: Features, places: Tensor, dense: Tensor) -> Tensor:
        """Logits [M,K,H/4,W/4] of all classes; the other arguments are those of `attend`."""
        asked = (self.mask_tokens.weight[0] + self.class_tokens)[None]
        tokens, image = self.attend(features.image, places, asked, dense)
        filters = self.output_hypernetworks_mlps[0](tokens[:, 1 + SAM_MASKS :])
        filters = torch.einsum("mkc,kcd->mkd", F.normalize(filters, dim=2), self.class_weight) + self.class_bias
        pixels = self.class_norm(self._upscaled(image, features.skips))
        return torch.einsum("mkc,mchw->mkhw", GAIN * filters, pixels)

    def mask(
        self, features: Features, places: Tensor, sparse: Tensor, dense: Tensor, given: Tensor | None = None
    ) -> Tensor:
        """Logits [M,1,H/4,W/4] of SAM's single mask for a prompt."""
        tokens, image = self.attend(features.image, places, sparse, dense, given)
        filters = self.output_hypernetworks_mlps[0](tokens[:, 1:2])
        return torch.einsum("mkc,mchw->mkhw", filters, self._upscaled(image, features.skips))

    def _upscaled(self, image: Tensor, skips: Skips | None) -> Tensor:
        first, norm, activation, second, _ = cast(nn.Sequential, self.output_upscaling)
        x = activation(norm(first(image)))
        if self.refine is None or skips is None:
            return cast(Tensor, activation(second(x)))
        x = activation(second(self.refine[0](x, skips.eighth)))
        return cast(Tensor, self.refine[1](x, skips.quarter))


class IntactSam(MediViSTA):
    """SAM with outputs for classes. A prompt adds the logits of SAM's mask to those of its class.

    The classes' own logits are 0 until they are trained, so a new network gives SAM's mask for a prompt, and only
    background without one.
    """

    image_encoder: SamEncoder
    mask_decoder: IntactDecoder

    def __init__(self, config: MediViSTAConfig, output: OutputSpec) -> None:
        adapted, across_clips = not config.frozen, config.temporal and not config.temporal_stage
        encoder = SamEncoder(
            config.shape,
            config.stored_grid,
            temporal=across_clips and adapted,
            low_rank=config.low_rank if adapted else 0,
        ).requires_grad_(adapted)
        decoder = IntactDecoder(len(output.classes), config.shape.decoder_mlp, config.cross_branch)
        super().__init__(config, output, encoder, PromptEncoder(EMBEDDING), decoder)
        channels = count_channels(config)
        self.pixel_branch = (
            PixelBranch(config.shape.dim, EMBEDDING, across_clips, channels) if config.cross_branch else None
        )
        self.detail = (
            DetailPath(len(output.classes), config.pixel_attention and across_clips, channels)
            if config.full_resolution
            else None
        )
        self.temporal_stage = AttentionStage() if config.temporal_stage else None

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Segment clips, as `MediViSTA.forward`; cached ``features`` stand in for `embed`."""
        video: Tensor = batch["video"]
        frames, image, clip = self._embed_batch(batch)
        prompts = self._prompts(batch)
        jitter = None
        if self.training and self.config.jitter:  # prompts point at the frame as it is, so their clips stay in place
            moved = [not given for given in prompts] or [True] * clip.clips
            strength = self.config.jitter * send(moved, video.device)
            jitter = Jitter.draw(strength, clip.frames, video.shape[4] / video.shape[3])
            frames, image = jitter.frames(frames), jitter.features(image)
        stage = None if any(prompts) else self.temporal_stage
        if stage is not None:  # the features are bent after the encoder, so that they can come from the cache
            views = stage.choose_views(batch)
            frames, image = views.bend(frames), views.bend(image)
        features = self._add_branch(frames, image, clip)
        if self.config.checkpointing and torch.is_grad_enabled():
            coarse = checkpoint(self._classes, features, use_reentrant=False)
        else:
            coarse = self._classes(features)
        fine = resized(coarse, video) if jitter is None else jitter.undone(coarse, video.shape[3:])
        fine = fine if stage is None else views.unbend(fine)
        if self.detail is not None:
            fine = run(self.detail, self.config.checkpointing, video.flatten(0, 1), fine, clip)
        logits = torch.unflatten(fine, 0, video.shape[:2])
        if any(prompts):
            logits = self._follow(logits, features, prompts, clip)
        elif stage is not None:
            logits = stage(video, logits, clip.real)
        return {self.output_name: logits}

    def _encode_batch(self, batch: Mapping[str, Any]) -> tuple[Features, Clip]:
        frames, image, clip = self._embed_batch(batch)
        return self._add_branch(frames, image, clip), clip

    def _embed_batch(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor, Clip]:
        """Return the frames [M,C,H,W], what `embed` makes of them, and how they form clips."""
        video, clip = self._read_video(batch)
        image = batch["features"] if "features" in batch else self.embed(video, clip.real)
        return video.flatten(0, 1), image.flatten(0, 1), clip

    def _add_branch(self, frames: Tensor, image: Tensor, clip: Clip) -> Features:
        """Return the inputs of the decoder, given the results of `_embed_batch`."""
        embedding = image[:, :EMBEDDING]
        if self.pixel_branch is None:
            return Features(embedding, None)
        more, skips = run(self.pixel_branch, self.config.checkpointing, frames, image[:, EMBEDDING:], clip)
        return Features(embedding + more, skips)

    def embed(self, video: Tensor, real: Tensor | None = None) -> Tensor:
        """Run SAM's encoder on frames [B,T,C,H,W] in 0..1, of which `real` [B,T] are no padding.

        Returns:
            [B,T,256+D,H/16,W/16]: the embedding, then the normalised tokens from halfway through the encoder.
        """
        clip = Clip(video.shape[0], video.shape[1], real)
        frames = normalised(video.flatten(0, 1))
        tokens, image = self.image_encoder.levels(frames, clip, None, self.config.checkpointing)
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

    def _classes(self, features: Features) -> Tensor:
        height, width = features.image.shape[2:]
        places, dense = self.prompt_encoder.positions(height, width), self.prompt_encoder.dense((height, width))
        return self.mask_decoder.classes(features, places, dense)

    def _prompted(self, one: Features, prompt: Prompt, channel: int, unprompted: Tensor) -> Tensor:
        if prompt.get("mask") is not None and prompt.get("box") is None:  # SAM follows a mask alone poorly
            prompt = {**prompt, "box": find_box(torch.as_tensor(prompt["mask"]).float() >= 0.5)}
        places = self.prompt_encoder.positions(*one.image.shape[2:])
        mask = self.mask_decoder.mask(one, places, *self._encoded(one, prompt), prompt.get("boxed"))
        return unprompted + resized(mask, unprompted)[0, 0]
