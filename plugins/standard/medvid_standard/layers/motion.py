"""Hand-crafted motion features (normal flow and frame differences), from which a small network learns quickly."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

FAINT_EDGE_THRESHOLD = 0.2
"""Edges whose squared gradient is below this, in normalised frames, count less and less."""

TEXTURE = 0.02
"""The typical squared gradient of a background's texture."""

MIN_TEXTURE = 0.3
"""Regularises the estimate of camera motion: with less texture than this, the estimate shrinks towards zero."""

FLOW_GAIN = 4.0
"""The factor that gives the flow about the range of a normalised frame."""


class MotionCues(nn.Module):
    """Stack, for each frame, the normal flow, the change since the previous frame, and the frame itself.

    Normal flow is the motion across an edge, ``-I_t ∇I / |∇I|²`` (Horn and Schunck, 1981). It has the same sign for a
    dark and a bright object, which the plain difference does not. The global shift of the image is estimated and
    removed first, so the camera need not stand still. The layer has no weights.

    Args:
        frame_gain: the factor of the frames. If they are as strong as the flow, a network first learns the appearance
            of its training videos, and their motion only late.
    """

    ADDED_CHANNELS = 3

    def __init__(self, frame_gain: float = 0.1) -> None:
        super().__init__()
        self.frame_gain = frame_gain

    def forward(self, video: Tensor, before: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the cues [B,T,3+C,H,W] and the global shift of the image [B,T,2], x and y.

        Args:
            video: normalised frames [B,T,C,H,W].
            before: the frame in front of the first [B,C,H,W]; None if there is none, so that the first shows no motion.
        """
        grey = video.mean(2, keepdim=True)
        first = grey[:, 0] if before is None else before.mean(1, keepdim=True)
        change = grey - torch.cat([first[:, None], grey[:, :-1]], 1)
        padded = F.pad((grey - change / 2).flatten(0, 1), (1, 1, 1, 1), mode="replicate")
        gradient_x = padded[..., 1:-1, 2:] - padded[..., 1:-1, :-2]
        gradient_y = padded[..., 2:, 1:-1] - padded[..., :-2, 1:-1]
        gradient = torch.unflatten(torch.cat([gradient_x, gradient_y], 1), 0, video.shape[:2])
        squared_gradient = (gradient * gradient).sum(2, keepdim=True)
        # Weighted least squares in which faint edges count most: those are the background's, an object has strong ones.
        weighted = gradient / (squared_gradient + change * change + TEXTURE).square()
        texture = (weighted * gradient).mean((3, 4), keepdim=True)
        shift = (weighted * change).mean((3, 4), keepdim=True) / (texture + MIN_TEXTURE)
        change = change - (gradient * shift).sum(2, keepdim=True)
        flow = gradient * (-FLOW_GAIN * change / (squared_gradient + change * change + FAINT_EDGE_THRESHOLD))
        return torch.cat([flow, change, self.frame_gain * video], 2), -2 * shift.flatten(2)
