"""A disk cache of decoded frames: read a clip's frames from it where possible, and decode and store the others.

Training reads the same videos in every epoch, and decoding them often takes longer than the step. A `ClipPlan` with a
`DiskCache` calls `DiskCache.decode` in place of its own ``decode``, and gets the same frames, cropped and resized but
not yet augmented. A video is cached in one of two ways:

- *by frame*, if its readers return the same frame whichever other frames are requested with it, as most do. Clips that
  overlap then share their cached frames.
- *by clip* otherwise. A cached clip then serves only a request for exactly the same frames.

Each cached frame has a *stamp*, a hash of the versions of its source files, by which stale frames are detected.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.media.fan import fan_box
from medvid.media.files import FileVersion
from medvid.system.background.readers import reads_by_frame
from medvid.system.clocks import time_cache_filling
from medvid.system.hashes import hash_value
from medvid.training.feeding import chunks
from medvid.training.feeding.budget import Budget, create_exclusively
from medvid_core.arrays import Bools, Integers
from medvid_core.data.cases import Case, Source
from medvid_core.data.clip import DecodedClip
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import unwrap_subsampled
from medvid_core.errors import ConfigError, DataError

_MAX_SOURCE_FILES = 1000
"""Checking more files than this for every clip may take longer than decoding it."""

_MIN_DECODE_AHEAD_FRAMES = 16
"""When frames are decoded ahead, at least this many are decoded in one call."""


def is_stored(case: Case) -> bool:
    """Return whether a video is read from files or a URL. Others are rendered or in memory, and are not cached."""
    video = case.streams.get("video")
    return video is not None and bool(video.paths or video.url)


@dataclass(frozen=True)
class DiskCache:
    """A `medvid_core.data.loader.FrameCache` in a folder, for plans that crop and resize frames in the same way.

    If the cache itself fails, the frames are simply decoded.

    Attributes:
        budget: the folder, and the disk space in it.
        clips_per_video: how many clips will be sampled at random from each video; 0 if the clips are fixed.
    """

    budget: Budget
    clips_per_video: float = 0.0

    def remark(self) -> str:
        """Return the warning that the cache has stopped growing, once."""
        return self.budget.remark()

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Return the same as `ClipPlan.decode`, from the cache where possible.

        ``indices`` are the clip's frames in the video, and ``real`` is false for those that are only padding.
        """
        if not is_stored(case):
            return plan.decode(case, indices, real)
        is_framed_by_frame = plan.framing is None or getattr(plan.framing, "by_frame", False)
        by_frame = is_framed_by_frame and all(map(reads_by_frame, _list_readers(case)))
        if not self._is_worth_caching(plan, case, by_frame):
            return plan.decode(case, indices, real)
        # A clip that is cached as a whole has its own cache key, under which its frames are numbered from 0.
        frame_indices: list[int] = indices.tolist() if by_frame else list(range(len(indices)))
        try:
            video_path = self.budget.folder / _compute_cache_key(plan, case, () if by_frame else (indices, real))
            stamps = _compute_stamps(case, sorted(set(frame_indices)), by_frame)
        except OSError, IndexError, ConfigError:  # a missing file, which the reader reports; or unhashable options
            return plan.decode(case, indices, real)
        assembler = chunks.ClipAssembler(stamps, plan.config.size)
        assembler.read(video_path)
        if assembler.missing and not by_frame:
            return self._decode_and_store(plan, case, indices, real, video_path, stamps)
        if assembler.missing and self._decode_ahead(plan, case, video_path, list(assembler.missing)):
            assembler.read(video_path)
        if assembler.missing:
            missing_stamps = {index: stamps[index] for index in assembler.missing}
            try:
                assembler.complete(self._decode_and_store_frames(plan, case, video_path, missing_stamps))
            except DataError:
                if list(missing_stamps) == frame_indices:
                    raise
                return plan.decode(case, indices, real)  # to raise the same error as without a cache
        if len(assembler.geometries) > 1:  # the frames differ in size, which the reader handles in its own way
            return plan.decode(case, indices, real)
        clip = assembler.clip(frame_indices)
        return clip._replace(real=real) if by_frame else clip

    def _is_worth_caching(self, plan: ClipPlan, case: Case, by_frame: bool) -> bool:
        """Return whether a video's files can be checked quickly, and its cached frames are likely to be read again."""
        # The reader "frames" has one image file per frame. By frame, only a clip's own files are checked, not all.
        checked = (source for source in _list_sources(case, by_frame) if not by_frame or source.reader != "frames")
        if sum(len(source.paths) for source in checked) > _MAX_SOURCE_FILES:
            return False
        # A whole clip is reused only if it is sampled again: if the clips are fixed, or if the run samples at least as
        # many as the video has start positions.
        has_fixed_clips = not self.clips_per_video
        if by_frame or has_fixed_clips:
            return True
        num_starts = len(_list_reachable_frames(plan, case)) - plan.config.frames * plan.config.stride
        return self.clips_per_video >= num_starts

    def _decode_and_store_frames(
        self, plan: ClipPlan, case: Case, video_path: Path, stamps: dict[int, int]
    ) -> DecodedClip:
        """Decode and cache the frames whose indices are the keys of ``stamps``. None of them is padding."""
        indices = np.array(list(stamps), np.int64)
        return self._decode_and_store(plan, case, indices, np.ones(len(indices), bool), video_path, stamps)

    def _decode_and_store(
        self, plan: ClipPlan, case: Case, indices: Integers, real: Bools, video_path: Path, stamps: dict[int, int]
    ) -> DecodedClip:
        with time_cache_filling() if self.budget.has_room else nullcontext():
            decoded = plan.decode(case, indices, real)
            try:
                if self.budget.has_room:
                    chunks.write(video_path, stamps, decoded, self.budget)
            except OSError as error:
                self.budget.close(f"it cannot be written to ({error.strerror}). Choose another disk: cache=DIR")
        return decoded

    def _decode_ahead(self, plan: ClipPlan, case: Case, video_path: Path, missing: Sequence[int]) -> bool:
        """Cache the segments around missing frames, if training will sample them anyway; return whether any was cached.

        Decoding them in one pass is cheaper than seeking in every epoch. A video that is too long for that is skipped.
        """
        # Skip fixed clips, which cache exactly the frames they need, and unlabelled videos, which are rarely sampled.
        if not self.clips_per_video or not self.budget.has_room or case.labelled == ():
            return False
        reachable = _list_reachable_frames(plan, case)
        if self.clips_per_video * plan.config.frames < len(reachable):  # the run will not sample all of these frames
            return False
        frames_per_call = max(plan.config.frames, _MIN_DECODE_AHEAD_FRAMES)
        has_cached = False
        for segment in sorted({index // chunks.SEGMENT_FRAMES for index in missing}):
            folder = chunks.get_segment_folder(video_path, segment * chunks.SEGMENT_FRAMES)
            segment_indices = reachable[reachable // chunks.SEGMENT_FRAMES == segment]
            with suppress(OSError, IndexError, DataError):  # damage is an error only in the frames of a sampled clip
                # A marker file claims the segment. If it exists, another process decodes it, or has done so.
                if not create_exclusively(folder.with_name(f"{folder.name}-ahead")):
                    continue
                for first in range(0, len(segment_indices), frames_per_call):
                    if self.budget.has_room:
                        has_cached = True
                        indices = segment_indices[first : first + frames_per_call]
                        stamps = _compute_stamps(case, indices.tolist(), by_frame=True)
                        self._decode_and_store_frames(plan, case, video_path, stamps)
        return has_cached


def _list_readers(case: Case) -> Iterator[str]:
    """Yield the readers of video and mask, including those behind a subsampled video or a patient's joined visits."""
    for outer in _list_sources(case, by_frame=True):
        source, _ = unwrap_subsampled(outer, ())
        if source.reader.endswith(".formats.joined:read_joined"):
            yield from (visit.reader for visit in source.options)
        else:
            yield source.reader


def _list_sources(case: Case, by_frame: bool) -> list[Source]:
    """Return the sources on which cached frames depend: video and mask if ``by_frame``, and else all streams."""
    names = ("video",) if case.labelled == () else ("video", "mask")
    return [source for name, source in case.streams.items() if name in names or not by_frame]


def _list_reachable_frames(plan: ClipPlan, case: Case) -> Integers:
    """Return, in ascending order, the frames that a random clip can contain. Every clip has an annotated frame."""
    if not case.annotated:
        return np.arange(case.frames)
    offsets = plan.config.stride * np.arange(1 - plan.config.frames, plan.config.frames)
    return np.unique((np.array(case.annotated)[:, None] + offsets).clip(0, case.frames - 1))


def _compute_cache_key(plan: ClipPlan, case: Case, window: tuple[object, ...]) -> str:
    """Return the cache key of a video as a plan decodes it. ``window`` distinguishes clips that are cached whole."""
    box = None
    if plan.config.fan_crop in ("mask", "auto"):  # a fan mask is a file of its own; an estimate follows from the video
        with suppress(DataError):
            box = fan_box(case, "mask")
    video = case.streams["video"]
    mask = case.streams.get("mask") if case.labelled != () else None
    decoding = (plan.config.size, plan.config.fan_crop, box, window)
    return hash_value([case.case_id, case.frames, video, video.paths[:1], video.url, mask, decoding])[:32]


def _compute_stamps(case: Case, indices: Sequence[int], by_frame: bool) -> dict[int, int]:
    """Return a stamp for each frame, which changes with its source files. Compute it before reading them."""
    sources = _list_sources(case, by_frame)
    image_sequences = [source for source in sources if by_frame and source.reader == "frames"]  # one file per frame
    shared_paths = [path for source in sources if source not in image_sequences for path in source.paths]
    shared_digest = _digest([FileVersion.of(path) for path in shared_paths])
    stamps = {}
    for index in indices:
        frame_versions = [FileVersion.of(source.paths[index]) for source in image_sequences]
        stamps[index] = _digest([shared_digest, case.is_labelled(index), *frame_versions])
    return stamps


def _digest(values: Sequence[object]) -> int:
    return int.from_bytes(hashlib.blake2b(ascii(values).encode(), digest_size=8).digest(), signed=True)
