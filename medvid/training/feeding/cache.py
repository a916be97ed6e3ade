"""Give the frames of a clip from disk where they are kept, and decode and keep the others."""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.media.fan import fan_box
from medvid.media.files import FileVersion
from medvid.system.background import reads_by_frame
from medvid.system.clocks import filling_a_cache
from medvid.system.hashes import hash_of
from medvid.training.feeding import chunks
from medvid.training.feeding.budget import Budget, first_to_create
from medvid_core.arrays import Bools, Integers
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan, Decoded
from medvid_core.data.readers import unwrap_thinned
from medvid_core.errors import ConfigError, DataError

_MOST_FILES = 1000
"""Checking more files than this for every clip may take longer than decoding it."""


def is_stored(case: Case) -> bool:
    """Whether a video is read from files or a store. Others are drawn or in memory, and are not kept."""
    video = case.streams.get("video")
    return video is not None and bool(video.paths or video.url)


@dataclass(frozen=True)
class DiskCache:
    """A `medvid_core.data.loader.FrameCache` in a folder, for plans with one framing. No fault of its own is an error.

    Attributes:
        budget: the folder, and the room in it.
        draws: how many clips will be drawn at random from each video; 0 if the clips are the same in every epoch.
    """

    budget: Budget
    draws: float = 0.0

    def remark(self) -> str:
        """Return why the cache has stopped growing, once."""
        return self.budget.remark()

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> Decoded:
        """Return what `ClipPlan.decode` does."""
        if not is_stored(case):
            return plan.decode(case, indices, real)
        framed = plan.framing is None or getattr(plan.framing, "by_frame", False)
        by_frame = framed and all(map(reads_by_frame, _readers(case)))
        if not self._pays(plan, case, by_frame):
            return plan.decode(case, indices, real)
        numbers: list[int] = indices.tolist() if by_frame else list(range(len(indices)))
        try:
            video = self.budget.folder / _key(plan, case, () if by_frame else (indices, real))
            stamps = _stamps(case, sorted(set(numbers)), by_frame)
        except OSError, IndexError, ConfigError:  # the reader will say what is missing; or options are no plain data
            return plan.decode(case, indices, real)
        frames = chunks.Gathered(stamps, plan.config.size)
        frames.read(video)
        if frames.missing and by_frame and self._decode_ahead(plan, case, video, list(frames.missing)):
            frames.read(video)
        if frames.missing and not by_frame:
            return self._decode_and_keep(plan, case, indices, real, video, stamps)
        if missing := {number: stamps[number] for number in frames.missing}:
            wanted = np.array(list(missing), np.int64)
            try:
                frames.complete(self._decode_and_keep(plan, case, wanted, np.ones(len(wanted), bool), video, missing))
            except DataError:
                if list(missing) == numbers:
                    raise
                return plan.decode(case, indices, real)  # for the very error that the whole clip gives
        if len(frames.geometries) > 1:  # the frames differ in size, of which the reader has its own view
            return plan.decode(case, indices, real)
        return frames.clip(numbers)._replace(real=real) if by_frame else frames.clip(numbers)

    def _pays(self, plan: ClipPlan, case: Case, by_frame: bool) -> bool:
        """Whether the files of a video are quickly checked, and what is kept of it is likely to be read again."""
        checked = (source for source in _sources(case, by_frame) if not by_frame or source.reader != "frames")
        if sum(len(source.paths) for source in checked) > _MOST_FILES:
            return False
        span = plan.config.frames * plan.config.stride
        return by_frame or not self.draws or self.draws >= len(_within_reach(plan, case)) - span

    def _decode_and_keep(
        self, plan: ClipPlan, case: Case, indices: Integers, real: Bools, video: Path, stamps: dict[int, int]
    ) -> Decoded:
        with filling_a_cache() if self.budget.has_room else nullcontext():
            decoded = plan.decode(case, indices, real)
            try:
                if self.budget.has_room:
                    chunks.write(video, stamps, decoded, self.budget)
            except OSError as error:
                self.budget.close(f"it cannot be written to ({error.strerror}). Choose another disk: cache=DIR")
        return decoded

    def _decode_ahead(self, plan: ClipPlan, case: Case, video: Path, missing: Sequence[int]) -> bool:
        """Keep the stretches around some frames, if training will draw them anyway; return whether any was kept.

        Decoding them in one pass is cheaper than seeking in every epoch. A video that is too long for that is left out.
        """
        if not self.draws or not self.budget.has_room or case.labelled == ():  # few clips of unlabelled videos are seen
            return False
        reach, count, kept = _within_reach(plan, case), plan.config.frames, False
        if self.draws * count < len(reach):
            return False
        for stretch in sorted({number // chunks.STRETCH for number in missing}):
            folder, numbers = (
                chunks.folder_of(video, stretch * chunks.STRETCH),
                reach[reach // chunks.STRETCH == stretch],
            )
            with suppress(OSError, IndexError, DataError):  # damage counts only in the frames of a clip
                if not first_to_create(folder.with_name(f"{folder.name}-ahead")):
                    continue
                for first in range(0, len(numbers), step := max(count, 16)):
                    if self.budget.has_room:
                        part, kept = numbers[first : first + step], True
                        stamps = _stamps(case, part.tolist(), by_frame=True)
                        self._decode_and_keep(plan, case, part, np.ones(len(part), bool), video, stamps)
        return kept


def _readers(case: Case) -> Iterator[str]:
    """Yield the readers of video and mask, also those behind a thinned video or a patient's joined visits."""
    for outer in _sources(case, by_frame=True):
        source, _ = unwrap_thinned(outer, ())
        for part in source.options if source.reader.endswith(".formats.joined:read_joined") else (source,):
            yield part.reader


def _sources(case: Case, by_frame: bool) -> list[Source]:
    """Return the streams from which what is kept may come."""
    names = ("video",) if case.labelled == () else ("video", "mask")
    return [source for name, source in case.streams.items() if name in names or not by_frame]


def _within_reach(plan: ClipPlan, case: Case) -> Integers:
    """Return the frames that a random clip may hold, rising: it holds an annotated frame."""
    if not case.annotated:
        return np.arange(case.frames)
    offsets = plan.config.stride * np.arange(1 - plan.config.frames, plan.config.frames)
    return np.unique((np.array(case.annotated)[:, None] + offsets).clip(0, case.frames - 1))


def _key(plan: ClipPlan, case: Case, window: tuple[object, ...]) -> str:
    """Return the name for a video as a plan decodes it; ``window`` tells clips apart that share no frames."""
    box = None
    if plan.config.fan_crop in ("mask", "auto"):  # a fan mask is a file of its own; an estimate follows from the video
        with suppress(DataError):
            box = fan_box(case, "mask")
    video, mask = case.streams["video"], case.streams.get("mask") if case.labelled != () else None
    how = (plan.config.size, plan.config.fan_crop, box, window)
    return hash_of([case.case_id, case.frames, video, video.paths[:1], video.url, mask, how])[:32]


def _stamps(case: Case, numbers: Sequence[int], by_frame: bool) -> dict[int, int]:
    """Return a number for each frame that changes with its files. Take it before reading them."""
    sources = _sources(case, by_frame)
    single: list[Source] = [source for source in sources if by_frame and source.reader == "frames"]
    shared = _digest([FileVersion.of(path) for source in sources if source not in single for path in source.paths])
    return {
        number: _digest(
            [shared, case.is_labelled(number), *(FileVersion.of(source.paths[number]) for source in single)]
        )
        for number in numbers
    }


def _digest(values: Sequence[object]) -> int:
    return int.from_bytes(hashlib.blake2b(ascii(values).encode(), digest_size=8).digest(), signed=True)
