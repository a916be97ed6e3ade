"""Find the frames in which a pose network has confused the left leg with the right one.

Two cues reveal them: real legs move smoothly, and in a walk they take turns to lead.
"""

import itertools

import numpy as np

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, KNEES


def compute_expected_lead(times_s: Array, strikes_s: Array, grid_s: Array, ankle_distance: Array) -> Array:
    """Return a wave that is 1 at the first heel strike, -1 at the second and so on, and 0 outside the bout.

    It crosses 0 where the ankles pass each other, which in a hesitant step is far from the middle.

    Args:
        times_s: the times at which the wave is evaluated.
        strikes_s: the times of the heel strikes of one walking bout.
        grid_s: the times of ``ankle_distance``.
        ankle_distance: how far the ankles are apart, smoothed.
    """
    start_s = 1.5 * strikes_s[0] - 0.5 * strikes_s[1]  # half a step before the first strike
    end_s = 1.5 * strikes_s[-1] - 0.5 * strikes_s[-2]  # half a step after the last strike
    # The knots are half a step apart in phase: zero crossings and heel strikes alternate.
    knots_s = [start_s, strikes_s[0]]
    for strike, next_strike in itertools.pairwise(np.searchsorted(grid_s, strikes_s)):
        crossing = strike + ankle_distance[strike : next_strike + 1].argmin()
        knots_s += [grid_s[crossing], grid_s[next_strike]]
    knots_s.append(end_s)
    phases = np.interp(times_s, knots_s, np.arange(len(knots_s)) / 2 - 0.5)
    is_inside = (start_s < times_s) & (times_s < end_s)
    return np.where(is_inside, np.cos(np.pi * phases), 0)


def decode_swaps(joints: Array, swap_costs: Array) -> Array:
    """Return a mask [T] of the frames in which the legs must be swapped, so that they jump least between frames.

    Args:
        joints: [T,17,2].
        swap_costs: the extra cost of swapping the legs in each frame, [T]; negative where that is likely to be right.
    """
    legs = np.concatenate([joints[:, pair] for pair in (KNEES, ANKLES)], axis=2)  # [T, side, knee and ankle x y]
    # Each frame is either swapped or not. A transition costs the distance that the joints then move.
    stay_costs = np.linalg.norm(legs[1:] - legs[:-1], axis=2).sum(1)
    change_costs = np.linalg.norm(legs[1:] - legs[:-1, ::-1], axis=2).sum(1)
    return _run_viterbi(stay_costs, change_costs, swap_costs)


def _run_viterbi(stay_costs: Array, change_costs: Array, swap_costs: Array) -> Array:
    """Return the cheapest sequence of states [T], True for swapped, by the Viterbi algorithm.

    Args:
        stay_costs: of keeping the state from one frame to the next, [T-1].
        change_costs: of changing it, [T-1].
        swap_costs: of being in the swapped state in each frame, [T].
    """
    costs = np.array([0.0, swap_costs[0]])
    backpointers = []
    for stay_cost, change_cost, swap_cost in zip(stay_costs, change_costs, swap_costs[1:], strict=True):
        path_costs = costs + np.array([[stay_cost, change_cost], [change_cost, stay_cost]])
        backpointers.append(path_costs.argmin(1))
        costs = path_costs.min(1) + np.array([0, swap_cost])
    states = [costs.argmin()]
    for previous_states in reversed(backpointers):
        states.append(previous_states[states[-1]])
    return np.array(states[::-1], bool)
