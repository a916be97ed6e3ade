"""MediViSTA-SAM: clips in, masks of every frame out, with or without prompts."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from medvid_core import on_host, send
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_medivista_sam.config import PATCH, MediViSTAConfig, count_channels
from medvid_medivista_sam.network.attention import Clip
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.encoder import SamEncoder, VideoEncoder
from medvid_medivista_sam.network.layers import stored_statistics
from medvid_medivista_sam.network.prompt_encoder import PromptEncoder
from medvid_medivista_sam.network.prompting import (
    Prompt,
    carried_order,
    carried_prompt,
    check_prompts,
    drawn_prompts,
    log_odds,
    mask_odds,
)
from medvid_medivista_sam.network.stem import Skips
from medvid_standard.layers import Video, as_batch

UP_STAGES = 4
"""Transposed convolutions from tokens to pixels, each of which doubles the resolution."""


class Features(NamedTuple):
    """The inputs of the decoder.

    Attributes:
        image: embedding [M,256,H/16,W/16].
        skips: the stem's finer features, if there is a stem.
    """

    image: Tensor
    skips: Skips | None

    def frame(self, index: int) -> Features:
        """Return the features of one frame, as a batch of one."""
        one = slice(index, index + 1)
        return Features(self.image[one], None if self.skips is None else Skips(*(x[one] for x in self.skips)))


def min_max(video: Tensor, real: Tensor | None = None) -> Tensor:
    """Stretch each clip [B,T,1,H,W] to 0..1, based only on its real frames [B,T]; a constant clip becomes 0.

    The first version's code uses the minimum and maximum of the whole batch, so a clip's result depends on the other
    clips, and a constant batch gives 0 / 0. For a batch of one clip both are the same.
    """
    low = high = video
    if real is not None:
        hidden = ~(real | ~real.any(1, keepdim=True))[:, :, None, None, None]
        low, high = video.masked_fill(hidden, torch.inf), video.masked_fill(hidden, -torch.inf)
    low, high = low.amin((1, 2, 3, 4), keepdim=True), high.amax((1, 2, 3, 4), keepdim=True)
    span = high - low
    return (video - low) / torch.where(span > 0, span, 1)


class MediViSTA(nn.Module):
    """The network (Kim et al., arXiv 2309.13539, and IEEE JBHI 2025), in the wiring of its configuration.

    `build` makes its parts.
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
        logits = torch.unflatten(self.decode(features), 0, (clip.clips, clip.frames))
        prompts = self._prompts(batch)
        if any(prompts):
            logits = self._follow(logits, features, prompts, clip)
        return {self.output_name: logits}

    def features(self, video: Video) -> Tensor:
        """Return the embedding [B,T,256,H/16,W/16] that the mask decoder reads."""
        features, clip = self._encode_batch(as_batch(self, video))
        return torch.unflatten(features.image, 0, (clip.clips, clip.frames))

    def _encode_batch(self, batch: Mapping[str, Any]) -> tuple[Features, Clip]:
        video, clip = self._read_video(batch)
        if self.config.wiring != "fusion":  # its encoder expects frames as SAM does
            video = min_max(video, clip.real)
        return self.encode(video, clip), clip

    def encode(self, video: Tensor, clip: Clip) -> Features:
        """Frames [B,T,1,H,W] in 0..1 -> the inputs of the decoder."""
        frames = video.flatten(0, 1)
        if isinstance(self.image_encoder, SamEncoder):
            return Features(self.image_encoder(frames, clip, self.config.checkpointing), None)
        return Features(*self.image_encoder(frames, clip, self.config.checkpointing))

    def decode(
        self, features: Features, sparse: Tensor | None = None, dense: Tensor | None = None, given: Tensor | None = None
    ) -> Tensor:
        """Masks of all classes, with or without a prompt.

        Args:
            features: of M frames.
            sparse: tokens of each frame's prompt, or of all frames' [M or 1,n,256]; None: none.
            dense: maps of each frame's prompt, or of all frames' [M or 1,256,H/16,W/16]; None: none.
            given: whether `sparse` counts, bool []; None: it does.

        Returns:
            Logits [M,K,H,W].
        """
        height, width = features.image.shape[2:]
        places = self.prompt_encoder.positions(height, width)
        # a pass for a prompt has one frame, and its batch norms would behave differently later, in the backward pass
        checkpointing = self.config.checkpointing and sparse is None and dense is None
        sparse = self.prompt_encoder.sparse((PATCH * height, PATCH * width)) if sparse is None else sparse
        dense = self.prompt_encoder.dense((height, width)) if dense is None else dense
        logits: Tensor = self.mask_decoder(features.image, places, sparse, dense, features.skips, checkpointing, given)
        return logits

    def _read_video(self, batch: Mapping[str, Any]) -> tuple[Tensor, Clip]:
        """Return the video of a batch, and how its frames form clips. ConfigError: it has another shape."""
        video: Tensor = batch["video"]
        channels, height, width = video.shape[2:]
        if channels != count_channels(self.config):
            wanted = "RGB frames with model.colour=true" if self.config.colour else "grey frames, of one"
            raise ConfigError(f"The video has {channels} channels; MediViSTA-SAM takes {wanted}.")
        if height % PATCH or width % PATCH:
            raise ConfigError(
                f"Frames of {height}x{width} pixels do not fit: height and width must be multiples of {PATCH} "
                "(clip.size)."
            )
        return video, Clip(video.shape[0], video.shape[1], batch.get("frame_real"))

    def _prompts(self, batch: Mapping[str, Any]) -> Sequence[Sequence[Prompt]]:
        """Return the batch's prompts, or in training prompts drawn from its target."""
        video: Tensor = batch["video"]
        given: Sequence[Sequence[Prompt]] = batch.get("prompts") or ()
        for prompts in given:
            check_prompts(prompts, self.classes, range(video.shape[1]), video.shape[-2:])
        if any(given) or not (self.training and self.config.prompt_rate and "mask" in batch):
            return given
        usable = torch.ones(video.shape[:2], dtype=torch.bool, device="cpu")
        for name in ("frame_real", "mask_labelled"):
            if name in batch:
                usable = usable & on_host(batch[name])
        return drawn_prompts(on_host(batch["mask"]), usable, self.classes, self.config.prompt_rate)

    def _follow(self, logits: Tensor, features: Features, prompts: Sequence[Sequence[Prompt]], clip: Clip) -> Tensor:
        """Replace the logits [B,T,K,H,W] of prompted classes, in the prompted frames and then in all others.

        Each further frame gets the class's result from its neighbour as a prompt: a mask and the box around it.
        """
        unprompted, logits = logits, logits.clone()
        real = None if clip.real is None else on_host(clip.real)
        with stored_statistics(self.mask_decoder):  # a single frame gives no useful statistics
            for number, given in enumerate(prompts):
                frames = list(range(clip.frames)) if real is None else real[number].nonzero()[:, 0].tolist()
                for value in sorted({prompt["class"] for prompt in given}):
                    channel = value if self.classes > 1 else 0
                    prompted = {prompt["frame"]: prompt for prompt in given if prompt["class"] == value}
                    sources = dict(carried_order(list(prompted), frames))
                    for frame in (*prompted, *sources):
                        if frame in sources:
                            prompt = carried_prompt(log_odds(logits[number, sources[frame]].detach(), channel))
                        elif "neighbour" in (prompt := prompted[frame]):  # the logits of a frame in the next window
                            prompt = carried_prompt(log_odds(prompt["neighbour"].to(logits.device), channel))
                        one = features.frame(number * clip.frames + frame)
                        before = unprompted[number, frame, channel]
                        logits[number, frame, channel] = self._prompted(one, prompt, channel, before)
        return logits

    def _prompted(self, one: Features, prompt: Prompt, channel: int, unprompted: Tensor) -> Tensor:
        """Logits [H,W] of one class in one frame, given a prompt; they replace the `unprompted` ones."""
        return self.decode(one, *self._encoded(one, prompt), prompt.get("boxed"))[0, channel]

    def _encoded(self, one: Features, prompt: Prompt) -> tuple[Tensor, Tensor]:
        """Tokens [1,n,256] and map [1,256,H/16,W/16] of one frame's prompt."""
        image = one.image
        height, width = image.shape[2:]

        def batched(key: str, dtype: torch.dtype) -> Tensor | None:
            value = prompt.get(key)
            return None if value is None else send(value, image.device, dtype)[None]

        sparse = self.prompt_encoder.sparse(
            (PATCH * height, PATCH * width),
            batched("points", torch.float32),
            batched("labels", torch.long),
            batched("box", torch.float32),
        )
        odds = mask_odds(prompt, (4 * height, 4 * width), image.device)
        return sparse, self.prompt_encoder.dense((height, width), odds)
