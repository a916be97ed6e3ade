"""The file format of the frame cache. A file never changes once it has its name, and is open only while it is read.

A video is divided into blocks of 64 frames, and a *chunk* is a file with some frames of one block. Each frame is a
header, followed by the uint8 planes of its image and its mask. Grey images have one plane, and unlabelled masks none.
The chunks of 8 blocks, a *segment*, share a folder. A chunk's name says what it holds, so no index is needed::

    VIDEO-0/1-5-3-1     segment 0, block 1 (frames 64 to 127); 5 = 0b101, so it holds the frames 64 and 66;
                        3 colour planes and 1 mask plane each

A frame's *stamp* is a hash of the versions of its source files. A frame with another stamp is stale, and is not used.
"""

import os
import secrets
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from medvid.training.feeding.budget import Budget
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import DecodedClip

BLOCK_FRAMES = 64
SEGMENT_FRAMES = 8 * BLOCK_FRAMES
"""The number of consecutive frames whose chunks share a folder."""
_HEADER = struct.Struct("q?6q")
"""A frame's stamp, whether it is real and not padding, the source's height and width, and the crop box."""


class _ChunkLayout(NamedTuple):
    """What a chunk holds. Its file name consists of these numbers; ``frames`` has a bit for each frame of the block."""

    block: int
    frames: int
    colour_planes: int
    mask_planes: int


def get_segment_folder(video_path: Path, frame: int) -> Path:
    """Return the folder that holds the chunks with a frame of a video."""
    return video_path.with_name(f"{video_path.name}-{frame // SEGMENT_FRAMES}")


def write(video_path: Path, stamps: Mapping[int, int], decoded: DecodedClip, budget: Budget) -> None:
    """Write frames into the cache, as far as there is space.

    Args:
        video_path: the prefix of the folders, which identifies the video and how it was decoded.
        stamps: index → stamp of each frame in ``decoded``, in ascending order.
        decoded: the frames.
        budget: the disk space.

    Raises:
        OSError: the disk is full, or the folder is gone.
    """
    images = decoded.video.numpy()
    masks = decoded.mask.numpy()[:, None]
    colour_planes = 1 if all((frame[1:] == frame[0]).all() for frame in images) else 3
    mask_planes = int(masks.min() < UNLABELLED)  # 0 if no pixel is labelled
    frame_bytes = _HEADER.size + (colour_planes + mask_planes) * masks[0].size
    for block in {index // BLOCK_FRAMES for index in stamps}:
        positions = {index: position for position, index in enumerate(stamps) if index // BLOCK_FRAMES == block}
        if not budget.take(len(positions) * frame_bytes):
            return
        layout = _ChunkLayout(block, sum(1 << index % BLOCK_FRAMES for index in positions), colour_planes, mask_planes)
        folder = get_segment_folder(video_path, block * BLOCK_FRAMES)
        folder.mkdir(exist_ok=True)
        temporary_path = folder / f"new-{secrets.token_hex(8)}"
        try:
            with temporary_path.open("xb") as file:
                for index, position in positions.items():
                    file.write(_HEADER.pack(stamps[index], decoded.real[position], *decoded.source_size, *decoded.box))
                    file.write(images[position, :colour_planes].data)
                    file.write(masks[position, :mask_planes].data)
            with suppress(PermissionError):  # Windows cannot replace an identical chunk that is being read
                os.replace(temporary_path, folder / "-".join(map(str, layout)))
        finally:
            with suppress(OSError):
                temporary_path.unlink()


class ClipAssembler:
    """Collects the frames of a clip, from chunks and from the decoder.

    Args:
        stamps: index in the video → stamp of each frame that is needed, in ascending order.
        size: height and width of a frame.

    Attributes:
        missing: index in the video → position in the arrays, for each frame that has not been collected yet.
        geometries: the source sizes and crop boxes of the collected frames. More than one means that they do not match.
    """

    def __init__(self, stamps: Mapping[int, int], size: Sequence[int]) -> None:
        self.stamps = stamps
        self.missing = {index: position for position, index in enumerate(stamps)}
        self.geometries: set[tuple[int, ...]] = set()
        self.video = np.empty((len(stamps), 3, *size), np.uint8)
        self.mask = np.empty((len(stamps), *size), np.uint8)
        self.real = np.empty(len(stamps), bool)

    def read(self, video_path: Path) -> None:
        """Read those missing frames that are cached. Frames that are stale or cannot be read stay missing."""
        blocks = {index // BLOCK_FRAMES for index in self.missing}
        prefixes = tuple(f"{block}-" for block in blocks)
        for folder in {get_segment_folder(video_path, block * BLOCK_FRAMES) for block in blocks}:
            with suppress(OSError):
                for name in os.listdir(folder):
                    if name.startswith(prefixes):
                        self._read_chunk(folder, name)

    def _read_chunk(self, folder: Path, name: str) -> None:
        block, frame_bits, colour_planes, mask_planes = _ChunkLayout(*map(int, name.split("-")))
        indices = [
            index
            for index in self.missing
            if index // BLOCK_FRAMES == block and (frame_bits >> (index % BLOCK_FRAMES)) & 1
        ]
        if not indices:
            return
        pixel_bytes = (colour_planes + mask_planes) * self.mask[0].size
        with suppress(OSError, struct.error), open(folder / name, "rb", buffering=0) as file:
            for index in indices:
                earlier_bits = frame_bits % (
                    1 << (index % BLOCK_FRAMES)
                )  # the bits of the frames before it in the file
                file.seek(earlier_bits.bit_count() * (_HEADER.size + pixel_bytes))
                stamp, is_real, *geometry = _HEADER.unpack(file.read(_HEADER.size))
                position = self.missing[index]
                if stamp == self.stamps[index] and self._read_planes(file, position, colour_planes, mask_planes):
                    self.real[position] = is_real
                    self.geometries.add(tuple(geometry))
                    del self.missing[index]

    def _read_planes(self, file: FileIO, position: int, colour_planes: int, mask_planes: int) -> bool:
        """Read the image and the mask of a frame; return whether the file held all their bytes."""
        image = self.video[position]
        mask = self.mask[position]
        bytes_read = file.readinto(image[:colour_planes].data)
        image[colour_planes:] = image[0]  # a grey image: repeat its one plane
        if mask_planes:
            bytes_read += file.readinto(mask.data)
        else:
            mask[:] = UNLABELLED
        return bool(bytes_read == (colour_planes + mask_planes) * mask.size)

    def complete(self, decoded: DecodedClip) -> None:
        """Fill in all missing frames from the decoder's output."""
        positions = list(self.missing.values())
        self.video[positions] = decoded.video.numpy()
        self.mask[positions] = decoded.mask.numpy()
        self.real[positions] = decoded.real
        self.geometries.add((*decoded.source_size, *decoded.box))
        self.missing = {}

    def clip(self, indices: Sequence[int]) -> DecodedClip:
        """Return the frames with these indices, which may be in any order, and may repeat."""
        positions = slice(None) if list(self.stamps) == indices else np.searchsorted(list(self.stamps), indices)
        ((height, width, *box),) = self.geometries
        video = torch.from_numpy(self.video[positions])
        mask = torch.from_numpy(self.mask[positions])
        return DecodedClip(video, mask, self.real[positions], Box(*box), (height, width))
