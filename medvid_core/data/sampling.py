"""Clip sampling: where the windows of a video start, and the order of the clips in an epoch.

All random choices are pure functions of (seed, epoch, position). The order is therefore the same for any number of
workers and processes, and a resumed run needs only its step number.

A *case* is one video with its labels. Its *annotated* frames have a mask or points; *frame targets* are other labels of
single frames, such as a surgical step.

A *window* is the set of a clip's frames: ``clip.frames`` frames that are ``clip.stride`` apart. A *phase* is one of
the ``clip.stride`` interleaved sequences into which a stride divides a video, such as the even and the odd frames.

For a video of 10 frames, with ``clip.frames=3`` and ``clip.stride=2``:

    the window that starts at 1     frames 1, 3, 5
    `find_last_start`               5, whose window is 5, 7, 9
    `list_covering_starts`          0 and 4 for the even frames, 1 and 5 for the odd ones

Training uses the ``draw_…`` functions, which sample one start at random, and `RankBatchSampler`, which orders the
clips. Inference uses the ``list_…_starts`` functions, which give all the windows of a video.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Bools, Integers
from medvid_core.cases import Case
from medvid_core.config.settings import ClipConfig
from medvid_core.errors import DataError


@dataclass(frozen=True)
class ClipItem:
    """One clip of an epoch.

    Attributes:
        case: the index of its case.
        start: its first frame, which may lie before the video; None if that is sampled at random.
        is_balanced: whether ``clip.balance_positions`` applies to it. That setting is for videos in which only some
            frames have labels. Training then shows these frames at every position of a clip, and the video is mirrored
            in time where the clip reaches past its ends (`mirror_window`).
    """

    case: int
    start: int | None
    is_balanced: bool = False


@dataclass(frozen=True)
class ChosenClip:
    """A clip with which a `TrainingMethod` replaces a regularly sampled one.

    Attributes:
        case: the video that it is cut from.
        frames: the indices of its ``clip.frames`` frames, in any order. Those outside the video become padding.
        is_augmented: false if the method augments the frames itself. ``clip.patch`` still crops a random patch.
    """

    case: Case
    frames: tuple[int, ...]
    is_augmented: bool = True


@dataclass(frozen=True)
class ClipKey:
    """The key from which a loader worker makes one training sample.

    Attributes:
        epoch: the epoch, counted from 0.
        position: the position of the sample in that epoch.
        item: the index of the `ClipItem` to load.
        chosen: a clip that replaces the item, if any.
    """

    epoch: int
    position: int
    item: int
    chosen: ChosenClip | None = None


# -- One window, for training ------------------------------------------------------------------------------------------


def get_window_indices(start: int, num_frames: int, clip: ClipConfig) -> tuple[Integers, Bools]:
    """Return source frame indices [T] and which are real [T]; those outside the video repeat its nearest frame."""
    indices = start + clip.stride * np.arange(clip.frames)
    return indices.clip(0, num_frames - 1), (indices >= 0) & (indices < num_frames)


def find_last_start(num_frames: int, clip: ClipConfig) -> int:
    """Return the latest start frame whose window still fits in the video.

    A short video counts as padded to ``frames * stride`` frames, as in EchoNet-Dynamic, so that its clips start at
    every phase of the stride. Otherwise some frames would be scored but never trained on.
    """
    padded_length = max(num_frames, clip.frames * clip.stride)
    window_length = clip.stride * (clip.frames - 1) + 1
    return max(0, min(num_frames - 1, padded_length - window_length))


def draw_random_start(case: Case, clip: ClipConfig, rng: np.random.Generator) -> int:
    """Sample the first frame of a window that holds at least one annotated frame, if the case has masks or points."""
    last_start = find_last_start(case.frames, clip)
    if not case.annotated:  # all frames are annotated, or the labels belong to the whole video
        return int(rng.integers(last_start + 1))
    annotated = np.array(case.annotated)
    offsets = clip.stride * np.arange(clip.frames)
    starts = (annotated[:, None] - offsets[None, :]).ravel()  # each annotated frame at each position of the window
    starts = np.unique(starts[(starts >= 0) & (starts <= last_start)])
    if not len(starts):  # a short video, or an annotated frame near its end that only an overhanging window holds
        return int(rng.choice(annotated))
    return int(rng.choice(starts))


def list_labelled_frames(case: Case) -> list[Integers]:
    """Return the labelled frames for each kind of label that a case has: masks or points, then each frame target."""
    annotated = np.array(range(case.mask_count) if case.annotated is None else case.annotated, np.int64)
    with_targets = [np.flatnonzero(~np.isnan(values)) for values in case.frame_targets.values()]
    return [frames for frames in (annotated, *with_targets) if len(frames)]


def draw_balanced_start(case: Case, clip: ClipConfig, rng: np.random.Generator) -> int:
    """Sample a kind of label, a frame that has it, and that frame's position in the window. Return the start.

    Every position is equally likely, so the window may reach past an end of the video; see `ClipItem.is_balanced`.
    """
    frames_by_kind = list_labelled_frames(case)
    frame = rng.choice(frames_by_kind[rng.integers(len(frames_by_kind))])
    position = rng.integers(clip.frames)
    return int(frame - clip.stride * position)


def draw_rare_start(case: Case, clip: ClipConfig, rng: np.random.Generator) -> int:
    """Sample a window that holds a frame of a random class, and return its first frame.

    A class of the frame targets is chosen with a probability proportional to 1 / sqrt(its number of frames).
    """
    frames_by_class = []
    for values in map(np.array, case.frame_targets.values()):
        frames_by_class += [np.flatnonzero(values == label) for label in np.unique(values[~np.isnan(values)])]
    if not frames_by_class:
        return draw_random_start(case, clip, rng)
    weights = np.array([len(frames) ** -0.5 for frames in frames_by_class])
    class_index = rng.choice(len(frames_by_class), p=weights / weights.sum())
    frame = rng.choice(frames_by_class[class_index])
    starts = frame - clip.stride * np.arange(clip.frames)
    return int(rng.choice(starts[(starts >= 0) & (starts <= find_last_start(case.frames, clip))]))


def mirror_window(start: int, num_frames: int, clip: ClipConfig) -> Integers:
    """Return the frame indices [T] of a window with reflection padding at the ends of the video.

    If it repeated the end frame instead, a network could learn to copy that frame's prediction from its neighbours.
    In a video of 4 frames, the window of 5 frames that starts at 2 is 2, 3, 2, 1, 0.
    """
    # Count only the frames of the window's phase: its n-th frame is frame `phase + clip.stride * n` of the video.
    start_in_phase, phase = divmod(start, clip.stride)
    last_in_phase = (num_frames - 1 - phase) // clip.stride
    unreflected = start_in_phase + np.arange(clip.frames)
    # Going to the last frame and back takes one period. Within it, the last frame lies in the middle.
    period = max(1, 2 * last_in_phase)
    distance_from_last = abs(unreflected % period - last_in_phase)
    return phase + clip.stride * (last_in_phase - distance_from_last)


# -- All windows of a video, for inference -----------------------------------------------------------------------------


def list_covering_starts(num_frames: int, clip: ClipConfig, overlap: int = 0) -> list[int]:
    """Return the sorted first frames of sliding windows that together cover every frame of a video.

    Args:
        num_frames: the length of the video.
        clip: the clip's length and stride. With a stride, each phase is covered separately.
        overlap: the number of frames that neighbouring windows have in common.
    """
    starts = set()
    for phase in range(min(clip.stride, num_frames)):
        phase_length = len(range(phase, num_frames, clip.stride))
        starts |= {phase + clip.stride * start for start in _list_starts_in_phase(phase_length, clip, overlap)}
    return sorted(starts)


def _list_starts_in_phase(phase_length: int, clip: ClipConfig, overlap: int) -> list[int]:
    """Return the starts of the windows that cover one phase, counted in the frames of that phase."""
    last_start = max(0, phase_length - clip.frames)
    return [*range(0, last_start, clip.frames - overlap), last_start]


def list_spread_starts(num_frames: int, clip: ClipConfig, overlap: int = 0) -> list[int]:
    """Return the sorted first frames of at most ``clip.windows`` windows, evenly spread over a video.

    All lie on the first phase of the stride, and there are no more than it takes to cover that phase. A single window
    lies in the middle.
    """
    phase_length = len(range(0, num_frames, clip.stride))
    covering_starts = _list_starts_in_phase(phase_length, clip, overlap)
    last_start = covering_starts[-1]
    num_windows = min(clip.windows, len(covering_starts))
    if num_windows == 1:
        return [clip.stride * (last_start // 2)]
    return [clip.stride * (last_start * index // (num_windows - 1)) for index in range(num_windows)]


def list_centred_starts(num_frames: int, clip: ClipConfig) -> list[int]:
    """Return the sorted first frames of one window for each frame of a video, with that frame in the middle.

    The middle is at index (T - 1) // 2. The windows of the first and last frames reach beyond the video, and are
    padded by `get_window_indices`.
    """
    frames_before_centre = clip.stride * ((clip.frames - 1) // 2)
    return list(range(-frames_before_centre, num_frames - frames_before_centre))


# -- The order of the clips in training --------------------------------------------------------------------------------


def count_steps_per_epoch(num_items: int, batch_size: int) -> int:
    """Return the number of optimiser steps in an epoch; the last batch is filled from the epoch's beginning."""
    return -(-num_items // batch_size)  # rounds up


def shuffle_epoch(seed: int, epoch: int, num_items: int, batch_size: int) -> Integers:
    """Return the shuffled item indices of an epoch, [steps, batch_size]. Every item occurs at least once."""
    order = np.random.default_rng(np.random.SeedSequence([seed, epoch])).permutation(num_items)
    return np.resize(order, (count_steps_per_epoch(num_items, batch_size), batch_size))


def make_sample_rng(seed: int, key: ClipKey) -> np.random.Generator:
    """Return the generator for all random choices in one training sample."""
    return np.random.default_rng(np.random.SeedSequence([seed, key.epoch, key.position]))


@dataclass(frozen=True)
class RankBatchSampler:
    """The batch sampler of one process. It yields the keys of each micro-batch, up to the end of training.

    Each optimiser step's batch is divided equally among the processes, and each process divides its portion into
    ``accumulate`` micro-batches. Think of an epoch as a table of `ClipItem` indices, with a row for each step and a
    column for each clip of its batch. With a batch of 8 clips, 2 processes and ``accumulate=2``::

        column         0 1 | 2 3 | 4 5 | 6 7
        process         0  |  0  |  1  |  1
        micro-batch     0  |  1  |  0  |  1

    Attributes:
        seed: the seed of the shuffling.
        items: the number of clips in an epoch.
        batch_size: the number of clips in an optimiser step, over all processes.
        accumulate: the number of micro-batches per step and process.
        rank: the index of this process.
        processes: the number of processes.
        first_step: the first step to yield, counted from 0.
        last_step: the step before which to stop, which is the run's total number of steps.
        choose_items: for an epoch that uses only a subset of the data set's clips, maps ``(seed, epoch)`` to the
            indices of that subset, [items]; None if every epoch uses all clips.
        choose_clips: maps a step to the clips that replace those of some columns, by column; None if none is replaced.
        overlap: how many of the step's following clips each micro-batch also holds. It is 1 if batch normalisation
            would otherwise get a single clip: the micro-batches of the clips a, b, c become (a, b), (b, c), (c, a).
            Every clip then counts twice, so the mean of the loss remains that of the batch.
    """

    seed: int
    items: int
    batch_size: int
    accumulate: int
    rank: int
    processes: int
    first_step: int
    last_step: int
    choose_items: Callable[[int, int], Integers] | None = None
    choose_clips: Callable[[int], Mapping[int, ChosenClip]] | None = None
    overlap: int = 0

    def __post_init__(self) -> None:
        num_micro_batches = self.processes * self.accumulate
        if self.batch_size % num_micro_batches:
            raise DataError(
                f"train.batch_size={self.batch_size} cannot be divided among {self.processes} processes with "
                f"train.accumulate={self.accumulate}: it must be a multiple of {num_micro_batches}."
            )

    @property
    def micro_batch_size(self) -> int:
        """The number of clips in a micro-batch."""
        return self.batch_size // (self.processes * self.accumulate) + self.overlap

    def __len__(self) -> int:
        return (self.last_step - self.first_step) * self.accumulate

    def __iter__(self) -> Iterator[list[ClipKey]]:
        epoch_steps = count_steps_per_epoch(self.items, self.batch_size)
        micro_batch_columns = self._list_micro_batch_columns()
        for step in range(self.first_step, self.last_step):
            epoch, row = divmod(step, epoch_steps)
            if row == 0 or step == self.first_step:
                item_table = self._make_item_table(epoch)
            chosen_clips = self.choose_clips(step) if self.choose_clips else {}
            for columns in micro_batch_columns:
                yield [
                    ClipKey(
                        epoch=epoch,
                        position=row * self.batch_size + column,
                        item=int(item_table[row, column]),
                        chosen=chosen_clips.get(column),
                    )
                    for column in columns
                ]

    def _make_item_table(self, epoch: int) -> Integers:
        """Return the index of the `ClipItem` at each place of an epoch, [steps, batch_size]."""
        order = shuffle_epoch(self.seed, epoch, self.items, self.batch_size)
        if self.choose_items is None:
            return order
        return self.choose_items(self.seed, epoch)[order]

    def _list_micro_batch_columns(self) -> list[list[int]]:
        """Return which clips of a step's batch are in each micro-batch of this process.

        With a batch of 8 clips, 2 processes and ``accumulate=2``, the process of rank 1 gets [[4, 5], [6, 7]].
        """
        clips_per_process = self.batch_size // self.processes
        first_column = self.rank * clips_per_process
        starts = range(first_column, first_column + clips_per_process, clips_per_process // self.accumulate)
        # With an `overlap`, the last micro-batch of a step wraps around to the first clip.
        return [[(start + offset) % self.batch_size for offset in range(self.micro_batch_size)] for start in starts]
