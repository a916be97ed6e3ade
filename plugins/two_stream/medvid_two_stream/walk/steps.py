"""Gait event detection: the heel strikes of straight walking, as opposed to standing, sitting and turning.

`find_steps` splits the video where the person is hidden for more than 0.3 s. For each segment:

1. `GaitSignals` derives the heading, the turns, sitting and rests from the joints.
2. `find_bouts` finds the heel strikes, and groups them into bouts: uninterrupted runs of steps.
3. `_find_leg_swaps` finds the frames in which the pose network has confused the left leg with the right one.
4. `_classify_activities` labels each moment as walking, turning, standing and so on.

Signals have one value per frame (``signals.times_s``), or per point of an even time grid (``signals.grid_s``).

The method cannot see a step of less than 0.25 s, or one in which the ankles part by less than 6 % of the height.
A bout ends at a stop, a turn or a missed heel strike. A pause at the moment of a strike may be given to either step.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from scipy import ndimage

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, HEELS, HIPS, KNEES, SHOULDERS, TOES
from medvid_two_stream.walk.bouts import LEFT, MIN_STEP_S, Bout, find_bouts
from medvid_two_stream.walk.grid import GRID_RATE_HZ, measure_moving_range
from medvid_two_stream.walk.leg_swaps import compute_expected_lead, decode_swaps
from medvid_two_stream.walk.signals import MIN_ANKLE_SWING, MIN_STOP_S, GaitSignals

_MAX_GAP_S = 0.3  # a person who is hidden for longer begins a new segment
_DEFAULT_SWAP_COST = 0.02  # per frame outside bouts in which the legs are swapped
_LEAD_SWAP_WEIGHT = 4  # inside bouts, the weight of the agreement between the expected and the observed lead


class Activity(StrEnum):
    """The activity of a person in one frame."""

    WALKING = "walking straight"
    TURNING = "turning"
    STANDING = "standing"
    SITTING = "sitting or crouching"
    OTHER = "other movement"
    UNSEEN = "not in full view"


@dataclass(frozen=True)
class GaitAnalysis:
    """The gait analysis of one person in T frames.

    Attributes:
        times_s: the time of each frame.
        joints: [T,17,2], with left-right swaps of the legs corrected.
        visibility: from 0 to 1, [T,17]. The network averages it over time, so brief swaps do not affect it.
        activities: the `Activity` in each frame.
        bouts: in their order.
        stops_s: the start and the end of each rest beside a bout, after which the person moves on.
    """

    times_s: Array
    joints: Array
    visibility: Array
    activities: list[Activity]
    bouts: list[Bout]
    stops_s: list[tuple[float, float]]

    @property
    def num_steps(self) -> int:
        """The number of whole steps, each from one heel strike to the next."""
        return sum(len(bout.strikes_s) - 1 for bout in self.bouts)


def find_steps(times_s: Array, joints: Array, visibility: Array) -> GaitAnalysis:
    """Detect the steps and activities in one person's joints [T,17,2], which are NaN where they are not visible."""
    joints = joints.copy()
    needed_joints = np.concatenate([joints[:, pair] for pair in (ANKLES, KNEES, HIPS, SHOULDERS)], axis=1)
    is_seen = ~np.isnan(needed_joints).any((1, 2))
    activities = np.array([Activity.UNSEEN] * len(times_s), object)
    bouts: list[Bout] = []
    rests_s: list[tuple[float, float]] = []
    for frames in _split_at_gaps(np.flatnonzero(is_seen), times_s):
        signals = GaitSignals(times_s[frames], joints[frames])
        segment_bouts = list(find_bouts(signals))
        bouts += segment_bouts
        rests_s += signals.list_inner_rests()

        swapped_frames = frames[_find_leg_swaps(signals, segment_bouts)]
        for pair in (KNEES, ANKLES, HEELS, TOES):
            joints[swapped_frames, pair] = joints[swapped_frames, pair][:, ::-1]

        span = slice(frames[0], frames[-1] + 1)  # unlike ``frames``, this includes the short gaps
        # The first grid point at or after each frame. Leaving out the last point clamps the indices to the grid.
        grid_indices = np.searchsorted(signals.grid_s[:-1], times_s[span])
        activities[span] = _classify_activities(signals, segment_bouts)[grid_indices]
    return GaitAnalysis(times_s, joints, visibility, activities.tolist(), bouts, _select_stops(rests_s, bouts))


def _split_at_gaps(visible_frames: Array, times_s: Array) -> Iterator[Array]:
    """Yield the frame indices of each segment that has no long gap, and is long enough for a step."""
    segment_starts = np.flatnonzero(np.diff(times_s[visible_frames]) > _MAX_GAP_S) + 1
    for frames in np.split(visible_frames, segment_starts):
        is_too_short = len(frames) < 3 or np.ptp(times_s[frames]) < MIN_STEP_S
        if not is_too_short:
            yield frames


def _select_stops(rests_s: list[tuple[float, float]], bouts: list[Bout]) -> list[tuple[float, float]]:
    """Return the rests that begin or end close to the first or the last heel strike of a bout."""
    bout_limits_s = [limit_s for bout in bouts for limit_s in (bout.strikes_s[0], bout.strikes_s[-1])]

    def is_near_bout(time_s: float) -> bool:
        return any(abs(limit_s - time_s) < MIN_STOP_S for limit_s in bout_limits_s)

    return [(start_s, end_s) for start_s, end_s in rests_s if is_near_bout(start_s) or is_near_bout(end_s)]


def _find_leg_swaps(signals: GaitSignals, bouts: list[Bout]) -> Array:
    """Return a mask of the frames in which the legs must be swapped, so that they move smoothly and alternate."""
    # Swapping costs a little by default. In a bout, it is rewarded where the wrong leg leads, and penalised elsewhere.
    swap_costs = np.full(len(signals.times_s), _DEFAULT_SWAP_COST)
    for bout in bouts:
        if bout.is_frontal:
            continue
        lead = signals.measure_lead(bout.heading_deg)  # how far the left ankle is ahead of the right one
        ankle_distance = signals.smooth_on_grid(abs(lead))
        lead_if_left_first = compute_expected_lead(signals.times_s, bout.strikes_s, signals.grid_s, ankle_distance)
        expected_lead = lead_if_left_first if bout.sides[0] == LEFT else -lead_if_left_first
        is_in_bout = expected_lead != 0
        swap_costs = np.where(is_in_bout, _LEAD_SWAP_WEIGHT * expected_lead * lead, swap_costs)
    return decode_swaps(signals.joints, swap_costs)


def _classify_activities(signals: GaitSignals, bouts: list[Bout]) -> Array:
    """Return the `Activity` at each grid point. Later rules override earlier ones."""
    activities = np.array([Activity.STANDING] * len(signals.grid_s), object)
    ankle_distance = signals.smooth_on_grid(np.linalg.norm(signals.ankle_offset, axis=1))
    activities[measure_moving_range(ankle_distance, seconds=1.0) > MIN_ANKLE_SWING] = Activity.OTHER
    for bout in bouts:
        step_s = np.diff(bout.strikes_s).mean()  # a bout reaches one step beyond its heel strikes
        is_inside = (bout.strikes_s[0] - step_s < signals.grid_s) & (signals.grid_s < bout.strikes_s[-1] + step_s)
        activities[is_inside] = Activity.WALKING
    for rest in signals.rests:
        activities[rest] = Activity.STANDING
    activities[signals.is_turning] = Activity.TURNING
    activities[signals.is_sitting] = Activity.SITTING
    return _remove_flicker(activities)


def _remove_flicker(activities: Array) -> Array:
    """Replace the activity at each grid point by the most frequent one within half a second."""
    fractions = [
        ndimage.uniform_filter1d((activities == activity).astype(float), GRID_RATE_HZ // 2) for activity in Activity
    ]
    return np.asarray(np.array(list(Activity), object)[np.argmax(fractions, axis=0)])
