"""The plain way to predict masks on a GPU: send bytes, resize, run full batches in bfloat16, enlarge, return bytes.

It has none of medvid's normalising, blending, cautions and temporal stage.
"""

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

BATCH_FRAMES = 64


@torch.inference_mode()
def predict_masks(network: nn.Module, clip_frames: int, size: tuple[int, int], video: np.ndarray) -> torch.Tensor:
    """Return the masks [T,H,W] of a video [T,H,W,3], without the frames that do not fill a last clip."""
    device = next(network.parameters()).device
    whole_clips = torch.from_numpy(video[: len(video) // clip_frames * clip_frames])
    masks = []
    for frames in whole_clips.split(max(1, BATCH_FRAMES // clip_frames) * clip_frames):
        images = F.interpolate(frames.to(device).permute(0, 3, 1, 2).float(), size, mode="bilinear", antialias=True)
        with torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda"):
            logits = network(images.unflatten(0, (-1, clip_frames)) / 127.5 - 1)["mask"].flatten(0, 1)
        masks.append(F.interpolate(logits, video.shape[1:3], mode="bilinear").argmax(1).byte().cpu())
    return torch.cat(masks)
