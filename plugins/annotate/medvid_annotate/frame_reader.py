"""Read the frames of a video for a tracker, which asks for them one by one, forwards or backwards."""

import torch

from medvid_annotate.layers import Size
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images, split_into_chunks

_BLOCK_BYTES = 2**27
"""Memory for the frames that are decoded together when going backwards."""
_FORWARD_BLOCK_FRAMES = 8


class BufferedFrameReader:
    """Reads frames in blocks, since reading backwards frame by frame would seek and decode again for each.

    Args:
        case: the video.
        size: the height and width of its frames.
        frames: the order in which the frames will be requested.
    """

    def __init__(self, case: Case, size: Size, frames: range) -> None:
        self.source = case.streams["video"]
        self.frames = frames
        height, width = size
        backward_block_frames = max(1, _BLOCK_BYTES // (3 * height * width))
        self.block_length = backward_block_frames if frames.step < 0 else _FORWARD_BLOCK_FRAMES
        self.block: dict[int, Array] = {}

    def __call__(self, frame: int) -> torch.Tensor:
        """Return a frame, uint8 [H,W,3]."""
        if frame not in self.block:
            position = self.frames.index(frame)
            upcoming = self.frames[position : position + self.block_length]
            self.block = {}
            for chunk in split_into_chunks(self.source, sorted(upcoming)):
                self.block.update(zip(chunk, read_images(self.source, chunk), strict=True))
        return torch.tensor(self.block[frame])
