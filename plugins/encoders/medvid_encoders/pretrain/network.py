"""The model ``masked-autoencoder``: VideoMAE reconstructs masked patches, and outputs its reconstruction error."""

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


class MaskedAutoencoder(nn.Module):
    """transformers' ``VideoMAEForPreTraining`` with tube masks (Tong et al., NeurIPS 2022, section 3.3)."""

    def __init__(self, config: AutoencoderConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> None:
        super().__init__()
        self.config = config
        self.name = outputs[0].name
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
        num_steps = video.shape[1] // 2  # a token spans two frames
        return (ranks < num_masked).repeat(1, num_steps).to(video.device)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the mean squared error of the masked patches [B,1]; in training, every clip gets the batch's mean."""
        sub_batches = [batch["video"]] if self.training else batch["video"].split(1)
        errors = [
            self.encoder.network(clips, self.sample_mask(clips)).loss.expand(len(clips), 1) for clips in sub_batches
        ]
        return {self.name: torch.cat(errors)}

    def render_reconstruction(self, video: Tensor) -> Tensor:
        """Render a normalised clip [T,3,H,W] as original, masked and reconstruction side by side: uint8 [T,H,3·W,3]."""
        rows, columns = self.encoder.grid
        patch = self.encoder.patch
        pixels_per_tubelet = 2 * patch**2  # a token covers one patch in two successive frames
        is_masked = self.sample_mask(video[None])
        predicted = self.encoder.network(video[None], is_masked).logits.view(-1, pixels_per_tubelet, 3)
        frames = video.movedim(1, 3) * video.new_tensor(ClipSpec.std) + video.new_tensor(ClipSpec.mean)
        # [T,H,W,3] -> [T/2,rows,columns,2,patch,patch,3]
        tubelets = frames.view(-1, 2, rows, patch, columns, patch, 3).permute(0, 2, 4, 1, 3, 5, 6)
        panels = tubelets.reshape(-1, pixels_per_tubelet, 3).repeat(3, 1, 1, 1)
        original = panels[0]  # these three are views of ``panels``
        masked = panels[1]
        reconstructed = panels[2]
        if self.config.normalise_targets:  # then the network predicts neither brightness nor contrast
            targets = original[is_masked[0]]
            predicted = predicted * targets.std(1, keepdim=True) + targets.mean(1, keepdim=True)
        masked[is_masked[0]] = 0.5  # grey
        reconstructed[is_masked[0]] = predicted
        # [panel,T/2,rows,columns,2,patch,patch,3] -> [T/2,2,rows,patch,panel,columns,patch,3] -> [T,H,3·W,3]
        interleaved = panels.view(3, *tubelets.shape).permute(1, 4, 2, 5, 0, 3, 6, 7)
        side_by_side = interleaved.reshape(len(video), rows * patch, -1, 3)
        return (255 * side_by_side.clamp(0, 1)).round().byte().cpu()
