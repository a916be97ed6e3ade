"""List the training clips of an epoch, and build the batch sampler over them.

An epoch is a list of `ClipItem`: the index of a case and the first frame of a clip, which is None if it is sampled
at random when the clip is loaded. No frame is read here. ``clip.sampling`` decides which clips a video gives:

- ``random``: ``clip.per_case`` clips at random positions;
- ``equispaced``: ``clip.per_case`` evenly spaced clips;
- ``dense``: one clip centred on each annotated frame;
- ``all``: consecutive clips that cover the video, or ``clip.windows`` spread over it if all labels are per clip.

Fixed clips without an annotated frame are dropped, unless the loss also learns from unlabelled clips.
"""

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
    RankBatchSampler,
    count_steps_per_epoch,
    find_last_start,
    list_centred_starts,
    list_covering_starts,
    list_labelled_frames,
    list_spread_starts,
)
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_CLIP_LIMIT_SPAWN_KEY = 1
"""The spawn key of the random stream that selects an epoch's clips if their number per patient is limited."""


def list_training_items(
    cases: Sequence[Case],
    clip: ClipConfig,
    outputs: Sequence[OutputSpec],
    missing_clip_counts: Mapping[str, int] = MappingProxyType({}),
    unlabelled: bool = False,
) -> list[ClipItem]:
    """List the clips of one epoch according to ``clip.sampling``, from cases that are annotated for any of the outputs.

    Args:
        cases: the training cases.
        clip: how clips are cut.
        outputs: what is predicted.
        missing_clip_counts: the id of each case that has gone missing since a resumed run began → its number of clips.
            These get placeholder items, so that the order of all other clips stays the same.
        unlabelled: whether to include clips without annotation.

    Raises:
        DataError: there is no such clip.
    """
    is_clip_level = all(task_of(output).belongs_to == "clip" for output in outputs)
    # With one label per clip, a few windows can represent a video. With labels per frame or pixel, it matters instead
    # at which position in a clip the labelled frames lie; see `_list_balanced_items`.
    spreads_windows = clip.windows > 0 and is_clip_level
    balances_positions = clip.balance_positions and clip.frames > 1 and clip.blend == "mean" and not is_clip_level
    has_labels = have_targets(cases, outputs)
    # Missing cases count as labelled here, so that the others keep their ranks.
    counts_as_labelled = [
        is_labelled or case.case_id in missing_clip_counts for case, is_labelled in zip(cases, has_labels, strict=True)
    ]
    num_labelled = sum(counts_as_labelled)
    ranks = list(itertools.accumulate(map(int, counts_as_labelled)))  # of each case among the labelled ones, from 1

    items: list[ClipItem] = []
    for case_index, case in enumerate(cases):
        if case.case_id in missing_clip_counts:
            items += [ClipItem(case_index, start=0)] * missing_clip_counts[case.case_id]
        is_labelled = has_labels[case_index]
        if not is_labelled and not unlabelled:
            continue
        case_items: list[ClipItem] = []
        if balances_positions and is_labelled:
            case_items = _list_balanced_items(case_index, case, clip, ranks[case_index], num_labelled)
        if not case_items:
            case_items = _list_usual_items(case_index, case, clip, spreads_windows, keeps_unlabelled=unlabelled)
        items += case_items
    if not items:
        raise DataError(
            f"No training clip can be cut from the {len(cases)} training cases: they have no annotation of what is "
            "to be predicted."
        )
    return items


def _list_usual_items(
    case_index: int, case: Case, clip: ClipConfig, spreads_windows: bool, keeps_unlabelled: bool
) -> list[ClipItem]:
    """Return the clips of one case according to ``clip.sampling``."""
    if clip.sampling == "random":
        is_still_image = case.frames == 1
        count = clip.per_still if clip.per_still and is_still_image else clip.per_case
        return [ClipItem(case_index, None)] * count
    starts = _list_fixed_starts(case, clip, spreads_windows)
    if not keeps_unlabelled:
        starts = [start for start in starts if _contains_annotated_frame(case, start, clip)]
    return [ClipItem(case_index, start) for start in starts]


def _list_fixed_starts(case: Case, clip: ClipConfig, spreads_windows: bool) -> list[int]:
    """Return the first frame of each of a case's clips, for any ``clip.sampling`` but ``random``."""
    if clip.sampling == "equispaced":
        return _space_evenly(find_last_start(case.frames, clip), clip.per_case)
    if clip.sampling == "dense":
        centred_starts = list_centred_starts(case.frames, clip)
        return [start for frame, start in enumerate(centred_starts) if _is_annotated(case, frame)]
    if spreads_windows:
        return list(list_spread_starts(case.frames, clip))
    return list(list_covering_starts(case.frames, clip))


def _list_balanced_items(case_index: int, case: Case, clip: ClipConfig, rank: int, num_labelled: int) -> list[ClipItem]:
    """Return clips that put a sparsely annotated case's labelled frames at all positions within a clip.

    Otherwise, the network could learn that labels occur only at certain positions. The result is empty if the usual
    clips already cover all positions.

    Random clips are only flagged, and placed when they are loaded. Fixed clips (``clip.sampling=all``) would be too
    many if every case covered every position, so the ``num_labelled`` cases take the positions in turns, by their
    ``rank`` from 1. For example, with clips of 8 frames and 3 cases, the first shifts its labelled frames by 0, 3 and 6
    positions, the second by 1, 4 and 7, and the third by 2 and 5.
    """
    frames_by_label_kind = list_labelled_frames(case)
    is_sparse = any(len(frames) < case.frames for frames in frames_by_label_kind)
    is_frame_pair = bool(frames_by_label_kind) and case.frames == 2  # such as the two ends of a longer video
    if clip.sampling == "random" and (is_sparse or is_frame_pair):
        return [ClipItem(case_index, None, is_balanced=True)] * clip.per_case
    if clip.sampling != "all" or not is_sparse:
        return []
    labelled_frames = np.concatenate(frames_by_label_kind)[:, None]  # [labelled frame, 1]
    first_shift = (rank - 1) % clip.frames
    shifts = np.arange(first_shift, clip.frames, num_labelled)
    # The position in its clip that each labelled frame gets with each shift: [labelled frame, shift].
    positions = (labelled_frames // clip.stride + shifts) % clip.frames
    starts = np.unique(labelled_frames - clip.stride * positions)  # negative ones lie before the video's first frame
    return [ClipItem(case_index, int(start), is_balanced=True) for start in starts]


def _is_annotated(case: Case, frame: int) -> bool:
    return case.annotated is None or frame in case.annotated


def _contains_annotated_frame(case: Case, start: int, clip: ClipConfig) -> bool:
    frames = range(start, start + clip.stride * clip.frames, clip.stride)
    return any(0 <= frame < case.frames and _is_annotated(case, frame) for frame in frames)


@functools.lru_cache(maxsize=4096)
def _space_evenly(last: int, count: int) -> list[int]:
    """Return ``count`` numbers from 0 to ``last``, rounded down."""
    return [int(start) for start in np.linspace(0, last, count)]


def have_targets(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> list[bool]:
    """Return for each case whether it has a target for any of the outputs."""
    flags = [False] * len(cases)
    for output in outputs:
        is_known = task_of(output).is_known
        flags = [has_target or is_known(case, output) for has_target, case in zip(flags, cases, strict=True)]
    return flags


def limit_clips_per_case(items: Sequence[ClipItem], max_clips: int) -> list[ClipItem]:
    """Keep at most ``max_clips`` clips of each case, evenly spaced.

    Each case gets a different offset, so that all phases of a motion occur even if every video begins at the same one.
    """
    selected = []
    for case, group in itertools.groupby(items, lambda item: item.case):
        clips = list(group)
        count = min(max_clips, len(clips))
        offset = np.random.default_rng(case).random()
        selected += [clips[int((index + offset) * len(clips) / count)] for index in range(count)]
    return selected


class PatientClipLimiter:
    """Selects the clips of an epoch if their number per patient is limited (``clip.max_numerosity``).

    Attributes:
        patients: the item indices of each patient (``group_id``), over all of the patient's cases, in their order.
        max_clips: the largest number of clips per patient and epoch.
        is_random: whether clips are sampled anew in every epoch; else they are equispaced, and always the same.
    """

    def __init__(self, items: Sequence[ClipItem], cases: Sequence[Case], clip: ClipConfig) -> None:
        patients: dict[str, list[int]] = {}
        for item_index, item in enumerate(items):
            patients.setdefault(cases[item.case].group_id, []).append(item_index)
        self.patients = tuple(map(tuple, patients.values()))
        self.max_clips = clip.max_numerosity
        self.is_random = clip.numerosity == "random"

    def __len__(self) -> int:
        """Return the number of clips in an epoch."""
        return sum(min(self.max_clips, len(items)) for items in self.patients)

    def items(self, seed: int, epoch: int) -> Integers:
        """Return the item indices of an epoch, patient by patient: a pure function of seed and epoch.

        Of n clips, the equispaced ones are ``floor(linspace(0, n - 1, max_clips))``, as in the ovarian fork of Vivim.
        Random ones can be any of the n (in that fork, never the first).
        """
        # The key differs from those of the order and the augmentation, so that the random streams are independent.
        rng = np.random.default_rng(np.random.SeedSequence([seed, epoch], spawn_key=(_CLIP_LIMIT_SPAWN_KEY,)))
        selected = []
        for items in self.patients:
            count = min(self.max_clips, len(items))
            if self.is_random:
                positions = np.sort(rng.choice(len(items), count, replace=False))
            else:
                positions = np.linspace(0, len(items) - 1, count).astype(np.int64)
            selected.append(np.array(items, np.int64)[positions])
        return np.concatenate(selected)


def plan_batches(
    config: RunConfig,
    cases: Sequence[Case],
    items: Sequence[ClipItem],
    batch_size: int,
    rank: int = 0,
    processes: int = 1,
) -> RankBatchSampler:
    """Return the batch sampler of the process ``rank``: its micro-batches from the first step to the last."""
    limiter = PatientClipLimiter(items, cases, config.clip) if config.clip.max_numerosity else None
    clips_per_epoch = len(items if limiter is None else limiter)
    steps = config.train.epochs * count_steps_per_epoch(clips_per_epoch, batch_size)
    if config.train.max_steps is not None:
        steps = min(steps, config.train.max_steps)
    return RankBatchSampler(
        seed=config.seed,
        items=clips_per_epoch,
        batch_size=batch_size,
        accumulate=config.train.accumulate,
        rank=rank,
        processes=processes,
        first_step=0,
        last_step=steps,
        choose_items=None if limiter is None else limiter.items,
    )
