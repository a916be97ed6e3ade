"""Keep the frames that a loading process has lately read in its own memory, in front of the cache on disk."""

import time
from typing import NamedTuple

import numpy as np
import torch

from medvid.media.augmenting.drawing import drop_equal_channels
from medvid.training.feeding.cache import decodes_by_frame
from medvid_core.arrays import Array, Bools, Integers
from medvid_core.box import Box
from medvid_core.cases import Case
from medvid_core.data.loader import ClipPlan, Decoded, FrameCache

BUDGET = 2**28
"""The bytes of frames and masks that a process keeps."""

LIFETIME_S = 60.0
"""After this time all frames are read again, so that a file that has changed or gone is noticed."""


class _Frame(NamedTuple):
    """A decoded frame [1 or 3,H,W] with its mask [H,W], and where it lies in the video."""

    image: Array
    mask: Array
    geometry: tuple[Box, tuple[int, int]]


class _Video(NamedTuple):
    """The frames of a video by their numbers, and what they were decoded from."""

    origin: tuple[object, ...]
    frames: dict[int, _Frame]


class MemoryCache:
    """A `medvid_core.data.loader.FrameCache` for one plan. A clip that it holds costs no call of the system."""

    def __init__(self, disk: FrameCache) -> None:
        self.disk = disk
        self._forget()

    def _forget(self) -> None:
        self._videos: dict[str, _Video] = {}
        self._free_bytes = BUDGET
        self._expires_at = time.monotonic() + LIFETIME_S

    def __reduce__(self) -> tuple[type[MemoryCache], tuple[FrameCache]]:
        return MemoryCache, (self.disk,)

    def remark(self) -> str:
        """Return the message of the cache on disk."""
        return self.disk.remark()

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> Decoded:
        """Return what `ClipPlan.decode` does. The channels of a grey video may share their memory."""
        if time.monotonic() > self._expires_at:
            self._forget()
        numbers: list[int] = indices.tolist()
        origin = case.streams, case.labelled  # a training method may bring another video with the same id
        video = self._videos.get(case.case_id)
        if video is not None and video.origin == origin and all(number in video.frames for number in numbers):
            images, masks, geometries = zip(*(video.frames[number] for number in numbers), strict=True)
            if len(set(geometries)) == len({image.shape for image in images}) == 1:
                frames = torch.from_numpy(np.array(images)).expand(-1, 3, -1, -1)
                return Decoded(frames, torch.from_numpy(np.array(masks)), real, *geometries[0])
        decoded = self.disk.decode(plan, case, indices, real)
        if self._free_bytes > 0 and decodes_by_frame(plan, case):
            video = self._videos.setdefault(case.case_id, _Video(origin, {}))
            if video.origin == origin:
                self._keep(video, numbers, decoded)
        return decoded

    def _keep(self, video: _Video, numbers: list[int], decoded: Decoded) -> None:
        images = drop_equal_channels(decoded.video).numpy()
        for number, image, mask in zip(numbers, images, decoded.mask.numpy(), strict=True):
            if number not in video.frames:
                video.frames[number] = _Frame(image.copy(), mask.copy(), (decoded.box, decoded.source_size))
                self._free_bytes -= image.nbytes + mask.nbytes
