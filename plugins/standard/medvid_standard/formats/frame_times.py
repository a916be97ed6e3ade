"""Judge the times of the DICOM frames of one slice: which of them order the frames, and where a scan repeats.

A *time axis* is a list with one value for each frame. It holds one of these:

- *cardiac times*: the trigger time (since the last ECG trigger), or else the phase (the rank within the heart beat);
- *clock times*: the time of day;
- instance numbers.

An empty list means that the frames have no such axis: a value is unknown, or all are equal.

For example, the trigger times 0, 40, 80, 0, 40, 80 are two *acquisitions* of the same slice.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Hashable, Iterator, Sequence

from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.frame_planes import group_by

MIN_PHASES = 5  # the fewest frames for which different series or positions are merged into one cine
_MIN_EVEN_STEP = 0.75  # evenly spaced times have no step below this fraction of their mean step
_MAX_CONTINUOUS_STEP = 3.5  # a step above this multiple of the median step is a pause
_MIN_STILL_INTERVAL_S = 0.5  # an operator takes still images no faster than this


def make_time_axis(values: Sequence[float | None]) -> list[float]:
    """Return the values if they can serve as a time axis (all known, not all equal); else an empty list."""
    known_values = [value for value in values if value is not None]
    return known_values if len(known_values) == len(values) and len(set(known_values)) > 1 else []


def are_distinct(values: Sequence[float]) -> bool:
    """Whether there are several values, and no two are equal."""
    return len(set(values)) == len(values) > 1


def are_evenly_spaced(values: Sequence[float]) -> bool:
    """Whether no two values are much closer than the others, as they are if two acquisitions are mixed."""
    if not are_distinct(values):
        return False
    steps = list_steps(sorted(values))
    return min(steps) >= _MIN_EVEN_STEP * statistics.mean(steps)


def is_continuous(clock_times_s: list[float], frames: list[Frame]) -> bool:
    """Whether the acquisition time advances without a pause, and faster than an operator takes still images."""
    if len(clock_times_s) < 3 or not are_distinct(clock_times_s):
        return False
    steps = list_steps(sorted(clock_times_s))
    median_step_s = statistics.median(steps)
    has_no_pause = max(steps) <= _MAX_CONTINUOUS_STEP * median_step_s
    has_patient_position = bool(frames[0].position)
    may_be_stills = median_step_s >= _MIN_STILL_INTERVAL_S and not has_patient_position
    return has_no_pause and not may_be_stills


def is_cardiac_cycle(frames: list[Frame]) -> bool:
    """Whether frames are clearly the phases of one acquisition: evenly spaced from the trigger on, or numbered."""
    if len(frames) < MIN_PHASES:
        return False
    trigger_times = make_time_axis([frame.trigger_ms for frame in frames])
    if trigger_times:
        # A heart beat is recorded from the trigger on, so its first frame must lie in the first third.
        return are_evenly_spaced(trigger_times) and min(trigger_times) < max(trigger_times) / 3
    phases = make_time_axis([frame.phase for frame in frames])
    return are_distinct(phases)


def is_t1_mapping(frames: list[Frame]) -> bool:
    """Whether most frames have an inversion time of their own, and these times span more than a factor of 2."""
    inversion_times = make_time_axis([frame.inversion_ms for frame in frames])
    are_mostly_distinct = len(frames) > 2 and 2 * len(set(inversion_times)) > len(frames)
    return are_mostly_distinct and max(inversion_times) > 2 * min(inversion_times)


def remove_duplicates(frames: list[Frame], hash_pixels: Callable[[Frame], Hashable]) -> list[Frame]:
    """Keep the first of frames that are in different files, but have the same time and the same pixels."""
    is_gated = len({(frame.trigger_ms, frame.phase) for frame in frames}) > 1

    def identify_time(frame: Frame) -> Hashable:
        # Without cardiac gating, equal images with different instance numbers are a pause in the video.
        instance_number = None if is_gated else frame.number
        return frame.trigger_ms, frame.phase, frame.clock_s, instance_number

    unique_frames = []
    for same_time in group_by(frames, identify_time):
        is_from_one_file = len({frame.path for frame in same_time}) == 1
        if is_from_one_file:
            unique_frames += same_time
        else:
            unique_frames += [copies[0] for copies in group_by(same_time, hash_pixels)]
    return unique_frames


def split_into_acquisitions(
    frames: list[Frame], cardiac_times: list[float], clock_times: list[float], instance_numbers: list[float]
) -> list[tuple[list[Frame], list[float]]]:
    """Return the frames and cardiac times of each acquisition of a slice; nothing if there are not several.

    The result is the first grouping from `_propose_acquisitions` in which all groups overlap in the heart beat, and the
    cardiac times within each group are regular.
    """
    time_by_frame = dict(zip(frames, cardiac_times, strict=True))
    # If times repeat (0, 40, 0, 40), a grouping must remove the repeats. If they do not (0, 40, 5, 45), any group has
    # distinct times, so a grouping must make them evenly spaced.
    is_regular = are_evenly_spaced if are_distinct(cardiac_times) else are_distinct
    for groups in _propose_acquisitions(frames, time_by_frame, clock_times, instance_numbers):
        time_axes = [[time_by_frame[frame] for frame in group] for group in groups]
        if _overlap(time_axes) and all(is_regular(times) for times in time_axes):
            return list(zip(groups, time_axes, strict=True))
    return []


def _overlap(time_axes: list[list[float]]) -> bool:
    """Whether there are several time axes, and some span of time lies within all of them."""
    latest_start = max(min(times) for times in time_axes)
    earliest_end = min(max(times) for times in time_axes)
    return len(time_axes) > 1 and latest_start < earliest_end


def _propose_acquisitions(
    frames: list[Frame], time_by_frame: dict[Frame, float], clock_times: list[float], instance_numbers: list[float]
) -> Iterator[list[list[Frame]]]:
    """Yield the ways in which frames of one slice might be several acquisitions, the most explicit first.

    Args:
        frames: the frames of the slice.
        time_by_frame: the trigger time or phase of each frame.
        clock_times: the time of day of each frame; empty if it does not order them (see `make_time_axis`).
        instance_numbers: the instance number of each frame; empty likewise.
    """
    frames_in_order = sort_frames(frames, instance_numbers) if instance_numbers else frames
    # ``repeats`` has a value for each DICOM element that may identify an acquisition, such as StackID.
    for values_of_one_element in zip(*(frame.repeats for frame in frames_in_order), strict=True):
        yield _group_by_values(frames_in_order, values_of_one_element)
    yield group_by(frames_in_order, lambda frame: frame.path)
    yield group_by(frames_in_order, lambda frame: frame.phase)
    yield group_by(frames_in_order, lambda frame: frame.clock_s)
    for recording_order in (clock_times, instance_numbers):
        if are_distinct(recording_order):
            yield _split_where_time_restarts(sort_frames(frames, recording_order), time_by_frame)


def _group_by_values(frames: Sequence[Frame], values: Sequence[Hashable]) -> list[list[Frame]]:
    """Group the frames that have the same entry in ``values``, which has one for each frame."""
    groups: dict[Hashable, list[Frame]] = {}
    for value, frame in zip(values, frames, strict=True):
        groups.setdefault(value, []).append(frame)
    return list(groups.values())


def _split_where_time_restarts(frames: Sequence[Frame], time_by_frame: dict[Frame, float]) -> list[list[Frame]]:
    """Begin a new group wherever the time does not advance: 0, 40, 80, 0, 40 → (0, 40, 80) and (0, 40)."""
    runs: list[list[Frame]] = []
    previous_time = math.inf
    for frame in frames:
        if time_by_frame[frame] <= previous_time:
            runs.append([])
        runs[-1].append(frame)
        previous_time = time_by_frame[frame]
    return runs


def sort_frames(frames: Sequence[Frame], values: Sequence[float]) -> tuple[Frame, ...]:
    """Return the frames sorted by ``values``, which has one value for each."""
    return tuple(frame for _, frame in sorted(zip(values, frames, strict=True), key=lambda pair: pair[0]))


def list_steps(values: Sequence[float]) -> list[float]:
    """Return the step from each value to the next."""
    return [later - earlier for earlier, later in itertools.pairwise(values)]
