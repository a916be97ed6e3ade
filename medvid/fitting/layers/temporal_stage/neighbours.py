"""The neighbours of a frame: the earlier and later frames with which the temporal stage corrects it.

Axes are B clips, T frames, and D neighbours. Neighbour 0 is the frame itself, and neighbour 1 is the previous frame.
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

DISTANCES = (1, 2, 3, 4, 6)
"""A mask is corrected with the masks at these distances, in frames. No longer gap can be bridged."""

REACH = max(DISTANCES)

MARGIN = 3 * REACH
"""The number of frames to either side that cover the stage's receptive field, including that of its mixer."""

StageState = dict[str, Any]
"""The streaming state of a causal stage. A stream begins with an empty dict."""


def list_offsets(causal: bool) -> tuple[int, ...]:
    """Return the offsets in frames of the D neighbours: ``(0, -1, -2, …, 1, 2, …)``, or no positive ones if causal."""
    past_offsets = [-distance for distance in DISTANCES]
    future_offsets = () if causal else DISTANCES
    return (0, *past_offsets, *future_offsets)


@dataclass(frozen=True)
class Neighbours:
    """Looks up per-frame values at each frame's neighbours. Before the first frame and after the last, they are zero.

    In a stream, the first frames of a clip have neighbours in the previous clip. Each look-up therefore saves the
    values of its last `REACH` frames as ``state[state_key]``, where the next clip's look-up finds them.

    Attributes:
        offsets: see `list_offsets`.
        is_real: false for the frames that are padding, [B,T].
        state: the state of the stream, which is updated in place; an empty dict for a clip on its own.
    """

    offsets: tuple[int, ...]
    is_real: Tensor
    state: StageState

    def look_up(self, values: Tensor, state_key: str) -> list[Tensor]:
        """For values [B*T,...], return D tensors of the same shape: the values at each offset."""
        num_frames = self.is_real.shape[1]
        values = torch.unflatten(values, 0, self.is_real.shape)
        zeros = values.new_zeros(values.shape[0], REACH, *values.shape[2:])
        earlier_values = self.state.get(state_key, zeros)
        padded = torch.cat([earlier_values, values, zeros], 1)
        self.state[state_key] = padded[:, -2 * REACH : -REACH]  # the last frames before the trailing zeros
        return [padded.narrow(1, REACH + offset, num_frames).flatten(0, 1) for offset in self.offsets]

    def stack(self, values: Tensor, state_key: str) -> Tensor:
        """Return the result of `look_up` as one tensor, [B*T,D,...]."""
        return torch.stack(self.look_up(values, state_key), 1)
