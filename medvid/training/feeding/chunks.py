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
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import BinaryIO, NamedTuple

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
    """What a chunk holds. Its file name consists of these numbers.

    Attributes:
        block: the index of its block in the video.
        frame_bits: bit ``i`` is set if the chunk holds frame ``i`` of that block. Frames are stored in ascending order.
        colour_planes: 1 or 3.
        mask_planes: 0 or 1.
    """

    block: int
    frame_bits: int
    colour_planes: int
    mask_planes: int

    @classmethod
    def from_file_name(cls, name: str) -> _ChunkLayout:
        return cls(*map(int, name.split("-")))

    @property
    def file_name(self) -> str:
        return "-".join(map(str, self))

    def holds(self, index: int) -> bool:
        """Return whether the chunk holds the video's frame ``index``."""
        return index // BLOCK_FRAMES == self.block and bool(self.frame_bits & _get_frame_bit(index))

    def count_frames_before(self, index: int) -> int:
        """Return how many frames precede the video's frame ``index`` in the file."""
        lower_bits = _get_frame_bit(index) - 1
        return (self.frame_bits & lower_bits).bit_count()

    def count_frame_bytes(self, pixels_per_plane: int) -> int:
        """Return the size of one frame in the file, with its header."""
        return _HEADER.size + (self.colour_planes + self.mask_planes) * pixels_per_plane


def _get_frame_bit(index: int) -> int:
    """Return the bit that stands for a video's frame in `_ChunkLayout.frame_bits`: 0b100 for frame 2 or 66."""
    return 1 << (index % BLOCK_FRAMES)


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
    is_grey = all((frame[1:] == frame[0]).all() for frame in images)
    has_labelled_pixel = masks.min() < UNLABELLED
    for block in {index // BLOCK_FRAMES for index in stamps}:
        positions = {index: position for position, index in enumerate(stamps) if index // BLOCK_FRAMES == block}
        layout = _ChunkLayout(
            block=block,
            frame_bits=sum(map(_get_frame_bit, positions)),
            colour_planes=1 if is_grey else 3,
            mask_planes=1 if has_labelled_pixel else 0,
        )
        if not budget.take(len(positions) * layout.count_frame_bytes(masks[0].size)):
            return
        folder = get_segment_folder(video_path, block * BLOCK_FRAMES)
        with _write_atomically(folder, layout.file_name) as file:
            for index, position in positions.items():
                file.write(_HEADER.pack(stamps[index], decoded.real[position], *decoded.source_size, *decoded.box))
                file.write(images[position, : layout.colour_planes].data)
                file.write(masks[position, : layout.mask_planes].data)


@contextmanager
def _write_atomically(folder: Path, name: str) -> Iterator[BinaryIO]:
    """Yield a new file in ``folder``, which gets its name only once it is complete."""
    folder.mkdir(exist_ok=True)
    temporary_path = folder / f"new-{secrets.token_hex(8)}"
    try:
        with temporary_path.open("xb") as file:
            yield file
        with suppress(PermissionError):  # Windows cannot replace an identical chunk that is being read
            os.replace(temporary_path, folder / name)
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
        geometries: the distinct ``(source height, source width, *crop box)`` of the collected frames.
    """

    def __init__(self, stamps: Mapping[int, int], size: Sequence[int]) -> None:
        self.stamps = stamps
        self.missing = {index: position for position, index in enumerate(stamps)}
        self.geometries: set[tuple[int, ...]] = set()
        self.video = np.empty((len(stamps), 3, *size), np.uint8)
        self.mask = np.empty((len(stamps), *size), np.uint8)
        self.real = np.empty(len(stamps), bool)

    @property
    def has_mixed_sizes(self) -> bool:
        """Whether the collected frames differ in their source size or crop box, so that they cannot form a clip."""
        return len(self.geometries) > 1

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
        """Collect the missing frames that a chunk holds, if their stamps are current."""
        layout = _ChunkLayout.from_file_name(name)
        indices = [index for index in self.missing if layout.holds(index)]
        if not indices:
            return
        frame_bytes = layout.count_frame_bytes(self.mask[0].size)
        with suppress(OSError, struct.error), open(folder / name, "rb", buffering=0) as file:
            for index in indices:
                file.seek(layout.count_frames_before(index) * frame_bytes)
                stamp, is_real, *geometry = _HEADER.unpack(file.read(_HEADER.size))
                position = self.missing[index]
                if stamp == self.stamps[index] and self._read_planes(file, position, layout):
                    self.real[position] = is_real
                    self.geometries.add(tuple(geometry))
                    del self.missing[index]

    def _read_planes(self, file: FileIO, position: int, layout: _ChunkLayout) -> bool:
        """Read the image and the mask of a frame into the arrays; return whether the file held all their bytes."""
        image = self.video[position]
        mask = self.mask[position]
        bytes_read = file.readinto(image[: layout.colour_planes].data)
        image[layout.colour_planes :] = image[0]  # a grey image: repeat its one plane
        if layout.mask_planes:
            bytes_read += file.readinto(mask.data)
        else:
            mask[:] = UNLABELLED
        return bool(bytes_read == (layout.colour_planes + layout.mask_planes) * mask.size)

    def complete(self, decoded: DecodedClip) -> None:
        """Fill in all missing frames from the decoder's output."""
        positions = list(self.missing.values())
        self.video[positions] = decoded.video.numpy()
        self.mask[positions] = decoded.mask.numpy()
        self.real[positions] = decoded.real
        self.geometries.add((*decoded.source_size, *decoded.box))
        self.missing = {}

    def assemble(self, indices: Sequence[int]) -> DecodedClip:
        """Return the frames with these indices, which may be in any order, and may repeat."""
        collected = list(self.stamps)
        positions = slice(None) if collected == indices else np.searchsorted(collected, indices)  # a slice saves a copy
        ((height, width, *box),) = self.geometries
        video = torch.from_numpy(self.video[positions])
        mask = torch.from_numpy(self.mask[positions])
        return DecodedClip(video, mask, self.real[positions], Box(*box), (height, width))
