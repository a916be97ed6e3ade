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
import itertools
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

_IMAGE_SEQUENCE_READER = "frames"
"""The reader of videos that have one image file per frame."""

_UNCACHEABLE_ERRORS = (OSError, IndexError, ConfigError)
"""Raised for a missing file, which the reader will report, or for reader options that cannot be hashed."""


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

    @property
    def _has_fixed_clips(self) -> bool:
        return not self.clips_per_video

    def remark(self) -> str:
        """Return the warning that the cache has stopped growing, once."""
        return self.budget.remark()

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Return the same as `ClipPlan.decode`, from the cache where possible.

        ``indices`` are the clip's frames in the video, and ``real`` is false for those that are only padding.
        """
        clip = None
        if is_stored(case):
            if _can_cache_by_frame(plan, case):
                clip = self._read_by_frame(plan, case, indices, real)
            else:
                clip = self._read_by_clip(plan, case, indices, real)
        return plan.decode(case, indices, real) if clip is None else clip

    def _read_by_frame(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> DecodedClip | None:
        """Return a clip from cached frames, and decode and store those that are missing. None: bypass the cache."""
        if _has_too_many_files(case, by_frame=True):
            return None
        frame_indices: list[int] = indices.tolist()
        try:
            video_path = self.budget.folder / _compute_cache_key(plan, case, whole_clip=())
            stamps = _compute_stamps(case, sorted(set(frame_indices)), by_frame=True)
        except _UNCACHEABLE_ERRORS:
            return None

        assembler = chunks.ClipAssembler(stamps, plan.config.size)
        assembler.read(video_path)
        if assembler.missing and self._decode_ahead(plan, case, video_path, list(assembler.missing)):
            assembler.read(video_path)
        if assembler.missing:
            missing_stamps = {index: stamps[index] for index in assembler.missing}
            try:
                assembler.complete(self._decode_and_store_frames(plan, case, video_path, missing_stamps))
            except DataError:
                # The error must be the same as without a cache, so it must come from decoding the whole clip.
                if list(missing_stamps) == frame_indices:
                    raise
                return None
        if assembler.has_mixed_sizes:  # the reader handles that in its own way
            return None
        return assembler.assemble(frame_indices)._replace(real=real)

    def _read_by_clip(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> DecodedClip | None:
        """Return a clip that is cached as a whole, or else decode and store it. None: bypass the cache."""
        if _has_too_many_files(case, by_frame=False) or not self._will_repeat_clips(plan, case):
            return None
        positions = list(range(len(indices)))  # the clip has its own cache key, under which its frames count from 0
        try:
            clip_path = self.budget.folder / _compute_cache_key(plan, case, whole_clip=(indices, real))
            stamps = _compute_stamps(case, positions, by_frame=False)
        except _UNCACHEABLE_ERRORS:
            return None

        assembler = chunks.ClipAssembler(stamps, plan.config.size)
        assembler.read(clip_path)
        if assembler.missing:
            return self._decode_and_store(plan, case, indices, real, clip_path, stamps)
        if assembler.has_mixed_sizes:
            return None
        return assembler.assemble(positions)

    def _will_repeat_clips(self, plan: ClipPlan, case: Case) -> bool:
        """Return whether the clips are fixed, or the run samples at least as many as the video has start positions."""
        if self._has_fixed_clips:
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
        """Cache the segments around missing frames, if training will sample them anyway; return whether any was begun.

        A segment is a run of `chunks.SEGMENT_FRAMES` frames. One pass over it is cheaper than seeking in every epoch.
        """
        # Skip fixed clips, which cache exactly the frames they need, and unlabelled videos, which are rarely sampled.
        if self._has_fixed_clips or not self.budget.has_room or _is_unlabelled(case):
            return False
        reachable = _list_reachable_frames(plan, case)
        if self.clips_per_video * plan.config.frames < len(reachable):  # the run will not sample all of these frames
            return False
        frames_per_call = max(plan.config.frames, _MIN_DECODE_AHEAD_FRAMES)
        has_begun = False
        for segment in sorted({index // chunks.SEGMENT_FRAMES for index in missing}):
            segment_indices = reachable[reachable // chunks.SEGMENT_FRAMES == segment].tolist()
            with suppress(OSError, IndexError, DataError):  # damage is an error only in the frames of a sampled clip
                if not _claim_segment(video_path, segment):
                    continue
                for indices in itertools.batched(segment_indices, frames_per_call, strict=False):
                    if not self.budget.has_room:
                        break
                    has_begun = True
                    stamps = _compute_stamps(case, indices, by_frame=True)
                    self._decode_and_store_frames(plan, case, video_path, stamps)
        return has_begun


def _claim_segment(video_path: Path, segment: int) -> bool:
    """Create a segment's marker file. Return false if it exists: another process decodes it, or has done so."""
    folder = chunks.get_segment_folder(video_path, segment * chunks.SEGMENT_FRAMES)
    return create_exclusively(folder.with_name(f"{folder.name}-ahead"))


def _can_cache_by_frame(plan: ClipPlan, case: Case) -> bool:
    """Return whether a frame is read, cropped and resized alike, whichever other frames are requested with it."""
    is_framed_by_frame = plan.framing is None or getattr(plan.framing, "by_frame", False)
    return is_framed_by_frame and all(map(reads_by_frame, _list_readers(case)))


def _has_too_many_files(case: Case, by_frame: bool) -> bool:
    """Return whether the stamps of every clip would depend on more than `_MAX_SOURCE_FILES` files."""
    sources = _list_sources(case, by_frame)
    if by_frame:  # of an image sequence, only the clip's own files are checked
        sources = [source for source in sources if source.reader != _IMAGE_SEQUENCE_READER]
    return sum(len(source.paths) for source in sources) > _MAX_SOURCE_FILES


def _is_unlabelled(case: Case) -> bool:
    return case.labelled == ()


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
    names = ("video",) if _is_unlabelled(case) else ("video", "mask")
    return [source for name, source in case.streams.items() if name in names or not by_frame]


def _list_reachable_frames(plan: ClipPlan, case: Case) -> Integers:
    """Return, in ascending order, the frames that a random clip can contain. Every clip has an annotated frame."""
    if not case.annotated:
        return np.arange(case.frames)
    offsets = plan.config.stride * np.arange(1 - plan.config.frames, plan.config.frames)
    return np.unique((np.array(case.annotated)[:, None] + offsets).clip(0, case.frames - 1))


def _compute_cache_key(plan: ClipPlan, case: Case, whole_clip: tuple[object, ...]) -> str:
    """Return the cache key of a video as a plan decodes it.

    ``whole_clip`` is ``(indices, real)`` for a clip that is cached as a whole, and empty for caching by frame.
    """
    box = None
    if plan.config.fan_crop in ("mask", "auto"):  # a fan mask is a file of its own; an estimate follows from the video
        with suppress(DataError):
            box = fan_box(case, "mask")
    video = case.streams["video"]
    mask = None if _is_unlabelled(case) else case.streams.get("mask")
    decoding = (plan.config.size, plan.config.fan_crop, box, whole_clip)
    return hash_value([case.case_id, case.frames, video, video.paths[:1], video.url, mask, decoding])[:32]


def _compute_stamps(case: Case, indices: Sequence[int], by_frame: bool) -> dict[int, int]:
    """Return a stamp for each frame, which changes with its source files. Compute it before reading them."""
    sources = _list_sources(case, by_frame)
    image_sequences = [source for source in sources if by_frame and source.reader == _IMAGE_SEQUENCE_READER]
    shared_paths = [path for source in sources if source not in image_sequences for path in source.paths]
    shared_digest = _digest([FileVersion.of(path) for path in shared_paths])
    stamps = {}
    for index in indices:
        frame_versions = [FileVersion.of(source.paths[index]) for source in image_sequences]
        stamps[index] = _digest([shared_digest, case.is_labelled(index), *frame_versions])
    return stamps


def _digest(values: Sequence[object]) -> int:
    return int.from_bytes(hashlib.blake2b(ascii(values).encode(), digest_size=8).digest(), signed=True)
