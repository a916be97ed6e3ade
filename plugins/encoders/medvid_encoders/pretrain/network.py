"""The model ``masked-autoencoder``: VideoMAE reconstructs masked patches, and outputs its reconstruction error.

A token covers a *tubelet*: one square patch in two successive frames. A *tube mask* hides the same patches in all
frames. Shapes: B clips of T frames, T' = T/2 time steps, and N = rows·columns patches in a frame.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.config.settings import check_setting
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_encoders.backbones import build_encoder
from medvid_encoders.catalogue import ENCODERS
from medvid_encoders.config import AutoencoderConfig

_TUBELET_FRAMES = 2
_GREY = 0.5


class MaskedAutoencoder(nn.Module):
    """transformers' ``VideoMAEForPreTraining`` with tube masks (Tong et al., NeurIPS 2022, section 3.3)."""

    def __init__(self, config: AutoencoderConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> None:
        super().__init__()
        self.config = config
        self.output_name = outputs[0].name
        design = ENCODERS[config.encoder]
        window = config.window or design.window
        check_setting(clip.frames == window, "clip.frames", clip.frames, f"left out: set model.window={clip.frames}")
        sizes = {**design.sizes, "norm_pix_loss": config.normalise_targets}
        design = replace(design, backbone="video:VideoMAEWithDecoder", sizes=sizes)
        self.encoder = build_encoder(design, clip.frames, clip.size)

    def sample_mask(self, video: Tensor) -> Tensor:
        """Sample tube masks, bool [B,T'·N], True where masked. In evaluation they are fixed, for comparable errors."""
        num_positions = math.prod(self.encoder.grid)
        generator = None if self.training else torch.Generator().manual_seed(0)
        ranks = torch.rand(len(video), num_positions, generator=generator).argsort(1)
        num_masked = max(1, int(self.config.mask_ratio * num_positions))
        num_steps = video.shape[1] // _TUBELET_FRAMES
        return (ranks < num_masked).repeat(1, num_steps).to(video.device)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the mean squared error of the masked patches [B,1]; in training, every clip gets the batch's mean."""
        video = batch["video"]
        # transformers returns one mean for all the clips that it gets, so in evaluation it gets them one at a time.
        clip_groups = [video] if self.training else video.split(1)
        return {self.output_name: torch.cat([self._compute_mean_error(clips) for clips in clip_groups])}

    def _compute_mean_error(self, video: Tensor) -> Tensor:
        """Return the error over all clips [B,T,3,H,W], repeated for each of them: [B,1]."""
        mean_error: Tensor = self.encoder.network(video, self.sample_mask(video)).loss
        return mean_error.expand(len(video), 1)

    def render_reconstruction(self, video: Tensor) -> Tensor:
        """Render a normalised clip [T,3,H,W] as original, masked and reconstruction side by side: uint8 [T,H,3·W,3]."""
        batch_mask = self.sample_mask(video[None])
        is_masked = batch_mask[0]
        rgb_frames = video.movedim(1, 3) * video.new_tensor(ClipSpec.std) + video.new_tensor(ClipSpec.mean)
        original = self._split_into_tubelets(rgb_frames)

        masked = original.clone()
        masked[is_masked] = _GREY

        targets = original[is_masked]
        predicted = self.encoder.network(video[None], batch_mask).logits.view_as(targets)
        if self.config.normalise_targets:  # then the network predicts neither brightness nor contrast
            predicted = predicted * targets.std(1, keepdim=True) + targets.mean(1, keepdim=True)
        reconstructed = original.clone()
        reconstructed[is_masked] = predicted

        panels = [self._join_tubelets(tubelets) for tubelets in (original, masked, reconstructed)]
        side_by_side = torch.cat(panels, dim=2)
        return (255 * side_by_side.clamp(0, 1)).round().byte().cpu()

    def _split_into_tubelets(self, frames: Tensor) -> Tensor:
        """Frames [T,H,W,3] -> tubelets [T'·N,pixels,3], in the order of the tokens."""
        rows, columns = self.encoder.grid
        patch = self.encoder.patch
        blocks = frames.view(-1, _TUBELET_FRAMES, rows, patch, columns, patch, 3)
        by_token = blocks.permute(0, 2, 4, 1, 3, 5, 6)  # [T',rows,columns,2,patch,patch,3]
        return by_token.reshape(-1, _TUBELET_FRAMES * patch**2, 3)

    def _join_tubelets(self, tubelets: Tensor) -> Tensor:
        """Invert `_split_into_tubelets`."""
        rows, columns = self.encoder.grid
        patch = self.encoder.patch
        by_token = tubelets.view(-1, rows, columns, _TUBELET_FRAMES, patch, patch, 3)
        blocks = by_token.permute(0, 3, 1, 4, 2, 5, 6)  # [T',2,rows,patch,columns,patch,3]
        return blocks.reshape(-1, rows * patch, columns * patch, 3)
