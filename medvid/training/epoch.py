"""List the clips of an epoch, and divide them into batches."""

import functools
import itertools
from collections.abc import Mapping, Sequence
from types import MappingProxyType

import numpy as np

from medvid.settings.run import RunConfig
from medvid_core.arrays import Integers
from medvid_core.cases import Case
from medvid_core.config.settings import ClipConfig
from medvid_core.data.sampling import (
    ClipItem,
    RankBatches,
    centred_starts,
    covering_starts,
    last_start,
    list_labelled_frames,
    spread_starts,
    steps_per_epoch,
)
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_NUMEROSITY = 1
"""Spawn key of the numbers that choose the clips of an epoch."""


def training_items(
    cases: Sequence[Case],
    clip: ClipConfig,
    outputs: Sequence[OutputSpec],
    absent: Mapping[str, int] = MappingProxyType({}),
    unlabelled: bool = False,
) -> list[ClipItem]:
    """List the clips of one epoch as ``clip.sampling`` says, from the cases with annotation for any of the outputs.

    Args:
        cases: those that are trained on.
        clip: how clips are cut.
        outputs: what is predicted.
        absent: id of each case that is missing → number of clips whose places it keeps.
        unlabelled: whether clips without annotation count, too.

    Raises:
        DataError: no clip results.
    """
    items: list[ClipItem] = []
    of_whole_clips = all(task_of(output).belongs_to == "clip" for output in outputs)
    spread = clip.windows > 0 and of_whole_clips
    balances = clip.balance_positions and clip.frames > 1 and clip.blend == "mean" and not of_whole_clips
    have_labels = list(have_targets(cases, outputs))
    ranks = np.cumsum([known or case.case_id in absent for case, known in zip(cases, have_labels, strict=True)])
    for number, (case, known) in enumerate(zip(cases, have_labels, strict=True)):
        if case.case_id in absent:
            items += [ClipItem(number, 0)] * absent[case.case_id]
        if not unlabelled and not known:
            continue
        if balances and known and (balanced := _list_balanced_items(number, case, clip, ranks[number], ranks[-1])):
            items += balanced
            continue
        if clip.sampling == "random":
            count = clip.per_still if clip.per_still and case.frames == 1 else clip.per_case
            items += [ClipItem(number, None)] * count
            continue
        if clip.sampling == "equispaced":
            starts = _space_evenly(last_start(case.frames, clip), clip.per_case)
        elif clip.sampling == "dense":
            centred = enumerate(centred_starts(case.frames, clip))
            starts = [start for frame, start in centred if _supervised(case, frame)]
        else:
            starts = [*(spread_starts if spread else covering_starts)(case.frames, clip)]
        items += [ClipItem(number, start) for start in starts if unlabelled or _holds_label(case, start, clip)]
    if not items:
        raise DataError(
            f"No training clip can be cut from the {len(cases)} training cases: they have no annotation of what is "
            "to be predicted."
        )
    return items


def limit_clips_per_case(items: Sequence[ClipItem], most: int) -> list[ClipItem]:
    """Keep at most so many clips of each case, evenly spread.

    Each case has an offset of its own, so that all moments occur even if the videos begin at the same one.
    """
    kept = []
    for case, group in itertools.groupby(items, lambda item: item.case):
        clips = list(group)
        count = min(most, len(clips))
        offset = np.random.default_rng(case).random()
        kept += [clips[int((place + offset) * len(clips) / count)] for place in range(count)]
    return kept


def _list_balanced_items(number: int, case: Case, clip: ClipConfig, rank: int, total: int) -> list[ClipItem]:
    """Return clips that bring the labels of a case to all positions; none if the usual clips do that.

    Fixed clips do so together: the ``total`` labelled cases take the positions in turns, by their ``rank`` from 1.
    """
    kinds = list_labelled_frames(case)
    is_sparse = any(len(frames) < case.frames for frames in kinds)
    if clip.sampling == "random" and (is_sparse or (kinds and case.frames == 2)):  # the two ends of a longer video
        return [ClipItem(number, None, is_balanced=True)] * clip.per_case
    if clip.sampling != "all" or not is_sparse:
        return []
    labelled, shifts = np.concatenate(kinds)[:, None], np.arange((rank - 1) % clip.frames, clip.frames, total)
    positions = (labelled // clip.stride + shifts) % clip.frames
    return [ClipItem(number, int(start), is_balanced=True) for start in np.unique(labelled - clip.stride * positions)]


def _supervised(case: Case, frame: int) -> bool:
    return case.annotated is None or frame in case.annotated


def _holds_label(case: Case, start: int, clip: ClipConfig) -> bool:
    frames = range(start, start + clip.stride * clip.frames, clip.stride)
    return any(0 <= frame < case.frames and _supervised(case, frame) for frame in frames)


@functools.lru_cache(maxsize=4096)
def _space_evenly(last: int, count: int) -> list[int]:
    """Return ``count`` numbers from 0 to ``last``, rounded down."""
    return [int(start) for start in np.linspace(0, last, count)]


def have_targets(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> list[bool]:
    """Return for each case whether it has a target for any of the outputs."""
    known = [False] * len(cases)
    for output in outputs:
        is_known = task_of(output).is_known
        known = [before or is_known(case, output) for before, case in zip(known, cases, strict=True)]
    return known


class Numerosity:
    """Which clips an epoch uses if their number per patient is limited (``clip.max_numerosity``).

    Attributes:
        patients: the item numbers of each patient (``group_id``), over all of the patient's cases, in their order.
        most: largest number of clips per patient and epoch.
        drawn: whether clips are drawn again in every epoch; else they are equispaced, and always the same.
    """

    def __init__(self, items: Sequence[ClipItem], cases: Sequence[Case], clip: ClipConfig) -> None:
        patients: dict[str, list[int]] = {}
        for number, item in enumerate(items):
            patients.setdefault(cases[item.case].group_id, []).append(number)
        self.patients = tuple(map(tuple, patients.values()))
        self.most = clip.max_numerosity
        self.drawn = clip.numerosity == "random"

    def __len__(self) -> int:
        """Clips of an epoch."""
        return sum(min(self.most, len(items)) for items in self.patients)

    def items(self, seed: int, epoch: int) -> Integers:
        """Return the item numbers of an epoch, patient by patient: a pure function of seed and epoch.

        Equispaced clips are numbers ``floor(linspace(0, n - 1, most))`` of n, as in the ovarian fork of Vivim. Drawn
        clips can be any of them (in that fork, never the first).
        """
        # a different key than for order and samples, so that the draws are independent
        rng = np.random.default_rng(np.random.SeedSequence([seed, epoch], spawn_key=(_NUMEROSITY,)))
        chosen = []
        for items in self.patients:
            count = min(self.most, len(items))
            if self.drawn:
                places = np.sort(rng.choice(len(items), count, replace=False))
            else:
                places = np.linspace(0, len(items) - 1, count).astype(np.int64)
            chosen.append(np.array(items, np.int64)[places])
        return np.concatenate(chosen)


def plan_batches(
    config: RunConfig,
    cases: Sequence[Case],
    items: Sequence[ClipItem],
    batch_size: int,
    rank: int = 0,
    processes: int = 1,
) -> RankBatches:
    """Return the micro-batches that the process ``rank`` trains on, from the first step to the last."""
    limit = Numerosity(items, cases, config.clip) if config.clip.max_numerosity else None
    clips_per_epoch = len(items if limit is None else limit)
    steps = config.train.epochs * steps_per_epoch(clips_per_epoch, batch_size)
    if config.train.max_steps is not None:
        steps = min(steps, config.train.max_steps)
    choose_items = None if limit is None else limit.items
    return RankBatches(
        config.seed, clips_per_epoch, batch_size, config.train.accumulate, rank, processes, 0, steps, choose_items
    )
