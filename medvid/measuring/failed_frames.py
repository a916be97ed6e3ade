"""Handle the frames of a ventricle's volume curve whose mask has failed.

A mask has failed if it is missing, fragmented or unreliable, or if its volume is a spike (`find_spikes`)::

    volumes   120  110   30   90   80      the third mask has collapsed
    used      120  110  100   90   80      after `interpolate_failed`

A few isolated failures are harmless (`can_skip_frames`). A longer run of them is a *gap*, which may hide end diastole
(ED) or end systole (ES). ``interval_s`` is the time between frames, and 0 if that is unknown.
"""

from collections.abc import Sequence

import numpy as np
from scipy import ndimage

from medvid.measuring.reasons import Reason
from medvid_core.arrays import Bools, Floats

_MAX_SKIPPED_FRACTION = 0.1
"""Failed frames can be skipped if they are at most this fraction of a clip."""
_MAX_GAP_S = 0.07
"""A run of failed frames that lasts longer can hide ED or ES."""
_GAP_MARGIN_FRAMES = 2
"""In a clip with gaps, a beat counts only if it is at least this many frames away from any failed frame."""


def is_mask_failure(problem: str) -> bool:
    """Return whether a mask with this problem has failed. One that the border cuts off still shows the rhythm."""
    return problem not in ("", Reason.CUT)


def find_spikes(volumes: Floats, interval_s: float) -> Bools:
    """Return the frames [T] in which a mask leaks or collapses: one or two, between steps far steeper than the rest."""
    steps = np.diff(volumes)
    is_spike = np.zeros(len(volumes), bool)
    if len(volumes) < 1 / _MAX_SKIPPED_FRACTION:
        return is_spike
    typical_step = np.quantile(np.sort(np.abs(steps))[:-2], 0.9)  # without the two steps that one spike would cause
    min_relative_step = max(0.1, 4 * interval_s)  # 10 % of a full ventricle, or 4 volumes per second
    full_volume = np.quantile(volumes, 0.9)
    threshold = max(1.5 * typical_step, min_relative_step * full_volume)
    steep = np.sign(steps) * (np.abs(steps) > threshold)  # 1 for a steep rise, -1 for a steep fall, else 0
    for length in (1, 2):
        for start in np.flatnonzero(steep[:-length] * steep[length:] < 0):
            is_spike[start + 1 : start + 1 + length] = True
    # The first and the last frame have only one neighbour, so a single steep step suffices there.
    is_spike[0] = steep[0] and not steep[1] and not is_spike[1]
    is_spike[-1] = steep[-1] and not steep[-2] and not is_spike[-2]
    return is_spike


def interpolate_failed(volumes: Floats, failed: Bools) -> Floats:
    """Return the volumes [T], interpolated in the failed frames."""
    return np.interp(np.arange(len(volumes)), np.flatnonzero(~failed), volumes[~failed])


def can_skip_frames(failed: Bools, interval_s: float) -> bool:
    """Return whether the failed frames [T] are few, and no run of them is long enough to hide an end of a beat."""
    if failed.mean() > _MAX_SKIPPED_FRACTION:
        return False
    longest = int(np.diff(np.flatnonzero(~failed)).max(initial=1)) - 1
    return _is_short_gap(longest, interval_s)


def _is_short_gap(num_frames: int, interval_s: float) -> bool:
    return num_frames <= 1 or 0 < num_frames * interval_s <= _MAX_GAP_S


def list_gaps(problems: Sequence[str], interval_s: float) -> list[int]:
    """Return the middle of each run of failed frames that is long enough to hide an end of a beat."""
    runs, _ = ndimage.label([is_mask_failure(problem) for problem in problems])
    gaps = [gap for (gap,) in ndimage.find_objects(runs) if not _is_short_gap(gap.stop - gap.start, interval_s)]
    return [(gap.start + gap.stop) // 2 for gap in gaps]


def is_near_failed_frame(beat: tuple[int, int], is_failed: Bools) -> bool:
    """Return whether a frame has failed between ED and ES, or within `_GAP_MARGIN_FRAMES` of them."""
    ed, es = beat
    padded = np.pad(is_failed, _GAP_MARGIN_FRAMES)
    return bool(padded[ed : es + 2 * _GAP_MARGIN_FRAMES + 1].any())
