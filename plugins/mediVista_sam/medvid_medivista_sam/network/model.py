"""The MediViSTA-SAM model, which segments every frame of a clip, with or without prompts.

    video -> `encode` -> features -> `decode` -> logits of all classes, without prompts

If a class has prompts, its logits are then replaced by decoding each frame again, with a prompt. A frame without a
prompt of its own is prompted with the mask predicted for its neighbour; see `propagation`.

A *wiring* (``model.wiring``) is one of the published architectures: ``released`` and ``paper`` have a `VideoEncoder`,
and ``fusion`` a `SamEncoder`. The subclass `IntactSam` implements the fourth, ``sam``.

Shapes: B clips of T frames, M = B*T frames of H x W pixels, and K classes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from medvid_core import on_host, send
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import PATCH_SIZE, MediViSTAConfig, count_channels
from medvid_medivista_sam.network.attention import ClipLayout
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.encoder import SamEncoder, VideoEncoder
from medvid_medivista_sam.network.layers import use_running_statistics
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.prompting import Prompt, check_prompts, compute_mask_logits, sample_prompts
from medvid_medivista_sam.network.propagation import plan_passes
from medvid_medivista_sam.network.stem import Skips
from medvid_standard.layers import Video, as_batch

NUM_UPSCALING_STEPS = 4
"""Transposed convolutions from tokens to pixels, each of which doubles the resolution."""


class DecoderInputs(NamedTuple):
    """The inputs of the decoder.

    Attributes:
        image: embedding [M,256,H/16,W/16].
        skips: the stem's finer features, if there is a stem.
    """

    image: Tensor
    skips: Skips | None

    def select_frame(self, index: int) -> DecoderInputs:
        """Return the features of one frame, as a batch of one."""
        frame_slice = slice(index, index + 1)
        skips = None if self.skips is None else Skips(*(level[frame_slice] for level in self.skips))
        return DecoderInputs(self.image[frame_slice], skips)


def normalise_clips(video: Tensor, real: Tensor | None = None) -> Tensor:
    """Min-max normalise each clip [B,T,1,H,W], based only on its real frames [B,T]; a constant clip becomes 0.

    The first version's code uses the minimum and maximum of the whole batch, so a clip's result depends on the other
    clips, and a constant batch gives 0 / 0. For a batch of one clip both are the same.
    """
    low = high = video
    if real is not None:
        is_all_padding = ~real.any(1, keepdim=True)  # such a clip is normalised by all its frames
        is_padding = ~(real | is_all_padding)[:, :, None, None, None]
        low = video.masked_fill(is_padding, torch.inf)
        high = video.masked_fill(is_padding, -torch.inf)
    low = low.amin((1, 2, 3, 4), keepdim=True)
    high = high.amax((1, 2, 3, 4), keepdim=True)
    span = high - low
    return (video - low) / torch.where(span > 0, span, 1)


class MediViSTA(nn.Module):
    """MediViSTA-SAM (Kim et al., arXiv 2309.13539, and IEEE JBHI 2025): image encoder, prompt encoder, mask decoder.

    `build` creates these three modules for the configured wiring.
    """

    def __init__(
        self,
        config: MediViSTAConfig,
        output: OutputSpec,
        image_encoder: VideoEncoder | SamEncoder,
        prompt_encoder: PromptEncoder,
        mask_decoder: MaskDecoder,
    ) -> None:
        super().__init__()
        self.config = config
        self.output_name = output.name
        self.classes = len(output.classes)
        self.image_encoder = image_encoder
        self.prompt_encoder = prompt_encoder
        self.mask_decoder = mask_decoder

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Segment clips.

        Args:
            batch: ``video`` [B,T,C,H,W] in 0..1, H and W multiples of 16; ``frame_real`` [B,T], False for
                padding; ``prompts``, for each clip a list of `Prompt`. In training with ``model.prompt_rate`` also
                ``mask`` [B,T,H,W] and ``mask_labelled`` [B,T].

        Returns:
            Logits [B,T,K,H,W].

        Raises:
            ConfigError: the video has another shape.
            DataError: a prompt is invalid.
        """
        features, clip = self._encode_batch(batch)
        logits = torch.unflatten(self.decode(features), 0, (clip.num_clips, clip.num_frames))
        prompts = self._get_prompts(batch)
        if any(prompts):
            logits = self._apply_prompts(logits, features, prompts, clip)
        return {self.output_name: logits}

    def features(self, video: Video) -> Tensor:
        """Return the embedding [B,T,256,H/16,W/16] that the mask decoder reads."""
        features, clip = self._encode_batch(as_batch(self, video))
        return torch.unflatten(features.image, 0, (clip.num_clips, clip.num_frames))

    def _encode_batch(self, batch: Mapping[str, Any]) -> tuple[DecoderInputs, ClipLayout]:
        video, clip = self._read_video(batch)
        if self.config.wiring != "fusion":  # the fusion encoder applies SAM's own normalisation instead
            video = normalise_clips(video, clip.is_real)
        return self.encode(video, clip), clip

    def encode(self, video: Tensor, clip: ClipLayout) -> DecoderInputs:
        """Frames [B,T,1,H,W] in 0..1 -> the inputs of the decoder."""
        frames = video.flatten(0, 1)
        if isinstance(self.image_encoder, SamEncoder):
            return DecoderInputs(self.image_encoder(frames, clip, self.config.checkpointing), skips=None)
        return DecoderInputs(*self.image_encoder(frames, clip, self.config.checkpointing))

    def decode(
        self,
        features: DecoderInputs,
        sparse: Tensor | None = None,
        dense: Tensor | None = None,
        use_sparse: Tensor | None = None,
    ) -> Tensor:
        """Predict the masks of all classes, with or without a prompt.

        Args:
            features: the encoder's features of M frames.
            sparse: the embedding of points and boxes, per frame or shared by all, [M or 1,n,256]; None without them.
            dense: the embedding of a mask prompt, per frame or shared by all, [M or 1,256,H/16,W/16]; None without one.
            use_sparse: a bool scalar; if false, `sparse` is ignored. None means true.

        Returns:
            Logits [M,K,H,W].
        """
        height, width = features.image.shape[2:]
        image_positions = self.prompt_encoder.embed_grid(height, width)
        # No checkpointing for a prompted pass: it runs with batch norms in evaluation mode, and the recomputation in
        # the backward pass would not.
        checkpointing = self.config.checkpointing and sparse is None and dense is None
        if sparse is None:
            sparse = self.prompt_encoder.embed_sparse((PATCH_SIZE * height, PATCH_SIZE * width))
        if dense is None:
            dense = self.prompt_encoder.embed_dense((height, width))
        logits: Tensor = self.mask_decoder(
            features.image, image_positions, sparse, dense, features.skips, checkpointing, use_sparse
        )
        return logits

    def _read_video(self, batch: Mapping[str, Any]) -> tuple[Tensor, ClipLayout]:
        """Return the video of a batch and its clip layout. Raise ConfigError for wrong channels or frame size."""
        video: Tensor = batch["video"]
        channels, height, width = video.shape[2:]
        if channels != count_channels(self.config):
            expected = "RGB frames with model.colour=true" if self.config.colour else "grey frames with one channel"
            raise ConfigError(f"The video has {channels} channels; MediViSTA-SAM takes {expected}.")
        if height % PATCH_SIZE or width % PATCH_SIZE:
            raise ConfigError(
                f"Frames of {height}x{width} pixels do not fit: height and width must be multiples of {PATCH_SIZE} "
                "(clip.size)."
            )
        return video, ClipLayout(video.shape[0], video.shape[1], batch.get("frame_real"))

    def _get_prompts(self, batch: Mapping[str, Any]) -> Sequence[Sequence[Prompt]]:
        """Return the batch's prompts, or in training random prompts sampled from its target masks."""
        video: Tensor = batch["video"]
        batch_prompts: Sequence[Sequence[Prompt]] = batch.get("prompts") or ()
        for prompts in batch_prompts:
            check_prompts(prompts, self.classes, range(video.shape[1]), video.shape[-2:])
        if any(batch_prompts):
            return batch_prompts
        if self.training and self.config.prompt_rate and "mask" in batch:
            return self._sample_training_prompts(batch)
        return batch_prompts

    def _sample_training_prompts(self, batch: Mapping[str, Any]) -> list[list[Prompt]]:
        """Sample prompts on the CPU, from the target masks of frames that are labelled and are not padding."""
        is_usable = torch.ones(batch["video"].shape[:2], dtype=torch.bool, device="cpu")
        for name in ("frame_real", "mask_labelled"):
            if name in batch:
                is_usable = is_usable & on_host(batch[name])
        return sample_prompts(on_host(batch["mask"]), is_usable, self.classes, self.config.prompt_rate)

    def _apply_prompts(
        self, logits: Tensor, features: DecoderInputs, prompts: Sequence[Sequence[Prompt]], clip: ClipLayout
    ) -> Tensor:
        """Return the logits [B,T,K,H,W] with those of the prompted classes decoded again, frame by frame."""
        prompted_logits = logits.clone()
        is_real = None if clip.is_real is None else on_host(clip.is_real)
        with use_running_statistics(self.mask_decoder):  # a single frame gives no useful statistics
            for clip_index, clip_prompts in enumerate(prompts):
                frames = range(clip.num_frames) if is_real is None else is_real[clip_index].nonzero()[:, 0].tolist()
                for prompted_pass in plan_passes(clip_prompts, frames, self.classes):
                    prompt = prompted_pass.make_prompt(prompted_logits[clip_index])
                    frame = prompted_pass.frame
                    channel = prompted_pass.channel
                    frame_features = features.select_frame(clip_index * clip.num_frames + frame)
                    prompted_logits[clip_index, frame, channel] = self._decode_with_prompt(
                        frame_features, prompt, channel, unprompted=logits[clip_index, frame, channel]
                    )
        return prompted_logits

    def _decode_with_prompt(
        self, frame_features: DecoderInputs, prompt: Prompt, channel: int, unprompted: Tensor
    ) -> Tensor:
        """Return the logits [H,W] of one class in one frame, given a prompt. Only subclasses need `unprompted`."""
        sparse, dense = self._encode_prompt(frame_features, prompt)
        logits = self.decode(frame_features, sparse, dense, use_sparse=prompt.get("box_is_valid"))
        return logits[0, channel]

    def _encode_prompt(self, frame_features: DecoderInputs, prompt: Prompt) -> tuple[Tensor, Tensor]:
        """Return the sparse [1,n,256] and dense [1,256,H/16,W/16] embeddings of one frame's prompt."""
        image = frame_features.image
        height, width = image.shape[2:]

        def get_as_batch(key: str, dtype: torch.dtype) -> Tensor | None:
            value = prompt.get(key)
            return None if value is None else send(value, image.device, dtype)[None]

        sparse = self.prompt_encoder.embed_sparse(
            (PATCH_SIZE * height, PATCH_SIZE * width),
            get_as_batch("points", torch.float32),
            get_as_batch("labels", torch.long),
            get_as_batch("box", torch.float32),
        )
        # SAM takes a mask prompt at four times the resolution of the embedding.
        mask_logits = compute_mask_logits(prompt, (4 * height, 4 * width), image.device)
        return sparse, self.prompt_encoder.embed_dense((height, width), mask_logits)
