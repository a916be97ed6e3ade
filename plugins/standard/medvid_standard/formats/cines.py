"""Group DICOM frames into cines and sort them by time, by the same rules for multi-frame and single-frame files.

A cine is a video of one slice, such as one heart beat in cardiac MR. An export mixes the frames of many cines, in any
order. `medvid_standard.formats.series` passes their metadata to `arrange`, which works in five steps:

1. Group the frames by series (`_group_by_series`).
2. Divide a series by image type, size and echo, e.g. into magnitude and velocity images (`_group_by_image_type`).
3. Divide these groups by their plane in space (`_group_by_slice`).
4. Sort the frames of each slice by time (`_order_by_time`). A slice that was acquired twice gives two cines.
5. Label the cines (`_label_cines`).

Example: a series of 75 files, with 3 positions and 25 trigger times, gives the cines ``slice-01`` to ``slice-03``.

Terms:

- The *trigger time* of a frame is the time since the last ECG trigger, and its *phase* is its rank within the heart
  beat. Both are *cardiac times*. Its *clock time* is the time of day.
- A *plane* is one position and orientation in space. A *slice* is usually one plane, but may be several close ones if
  the position drifts during the heart beat.
- A *scan* is the series that share patient, study and SeriesDescription.
- A *fault* says why frames form no cine. It is not raised, but returned in `Cine.fault`.
"""

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from medvid_core.remarks import Note, Remark, has_code
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.frame_planes import (
    group_adjacent_planes,
    group_by,
    group_by_position,
    group_parallel_planes,
    position_along_normal,
)
from medvid_standard.formats.frame_times import (
    MIN_PHASES,
    are_distinct,
    are_evenly_spaced,
    is_cardiac_cycle,
    is_continuous,
    is_t1_mapping,
    list_steps,
    make_time_axis,
    remove_duplicates,
    sort_frames,
    split_into_acquisitions,
)

_JITTER_MS = 0.1  # the tolerance for rounding in echo times
_DAY_S = 86_400
_DRIFT_MM = 4.0  # how far the position of a slice may move if its thickness is unknown

_REGULAR_STEP_TOLERANCE = 0.2  # a time step is regular if it is within this fraction of the median step
_MIN_GAP_STEP = 1.7  # among regular steps, one above this multiple of the median step means that frames are missing

VOLUME_FAULT = (
    "Each frame lies in another plane: these are the slices of a volume or a localiser, with no time axis, and no "
    "video. Use a cine, which shows one slice at several times."
)
SINGLE_FRAME_FAULT = "This is the only frame of its slice and kind of image in its series, so it is no cine."
UNRELATED_FAULT = (
    "The DICOM files are not the frames of a cine: no two share series (SeriesInstanceUID), slice, size and kind of "
    "image. If an anonymiser has given each file a series of its own, export them again."
)
_UNORDERED_FAULT = (
    "The frames of a slice do not say in which order they belong: they have neither trigger times nor phase numbers "
    "nor an InstanceNumber of their own. Export them again with these elements."
)
_TIED_FAULT = (
    "Different frames of a slice have the same trigger time or phase, and nothing tells their acquisitions apart, so "
    "their order is unknown. Remove the frames that do not belong."
)
_T1_MAPPING_FAULT = (
    "The frames of this slice differ in InversionTime: they are a T1 mapping or an inversion time scout, and no cine."
)
_JOINED_SERIES_NOTE = (
    "Each phase has a series of its own: they are joined by study, description, slice and trigger time."
)
_DRIFT_NOTE = "The position varies from frame to frame by less than a slice's thickness: the frames count as one slice."
_UNTIMED_NOTE = "The DICOM files state no trigger time, phase or time of day: frames follow InstanceNumber."
_DUPLICATES_NOTE = "Some DICOM frames are there twice: each is used once."
_GAP_NOTE = Remark(
    "doubt", "Frames seem to be missing: there is a gap in the trigger times or phase numbers.", code="gap"
)
_TOO_FEW_FRAMES_NOTE = (
    "Frames seem to be missing: there are fewer than CardiacNumberOfImages, or than in the other slices."
)
_CONTRADICTION_NOTE = "Trigger times and phase numbers give different orders: frames follow the trigger times."
_REPEATED_SLICE_NOTE = "The series holds this slice more than once: each acquisition is a cine of its own."


@dataclass(frozen=True)
class Cine:
    """The frames of one slice.

    Attributes:
        frames: in order of time.
        label: distinguishes it from the other cines of the same files, such as ``slice-03``; empty if there are none.
        is_timed: whether the headers confirm that the frames are consecutive in time. If not, they may be separate
            still images.
        notes: warnings for the user.
        fault: why the frames are no cine; empty if they are one.
    """

    frames: tuple[Frame, ...]
    label: str = ""
    is_timed: bool = True
    notes: tuple[Note, ...] = ()
    fault: str = ""


class _CineKey(NamedTuple):
    """The numbers, from 1, that tell the cines of an export apart."""

    series: int
    image_type: int
    slice: int
    repeat: int


type _KeyedCine = tuple[_CineKey | None, Cine]  # the slices of a volume have no key


def arrange(frames: Iterable[Frame], hash_pixels: Callable[[Frame], Hashable]) -> list[Cine]:
    """Group frames into cines by series, image type and slice. Frames that form no cine are returned with a fault.

    Args:
        frames: in any order.
        hash_pixels: returns a hash of a frame's pixels; it is called only for frames that may be copies of each other.
    """
    keyed_cines: list[_KeyedCine] = []
    for series_number, series in _number_series(_group_by_series(frames)):
        for type_number, same_type in enumerate(_group_by_image_type(series), 1):
            keyed_cines += _arrange_slices(same_type, series_number, type_number, hash_pixels)
    return _label_cines(keyed_cines)


def _arrange_slices(
    frames: list[Frame], series_number: int, type_number: int, hash_pixels: Callable[[Frame], Hashable]
) -> list[_KeyedCine]:
    """Return the cines in the frames of one series and image type (steps 3 and 4)."""
    cines_by_slice = [_make_slice_cines(slice_frames, hash_pixels) for slice_frames in _group_by_slice(frames)]
    has_one_frame_per_slice = all(cine.fault == SINGLE_FRAME_FAULT for cines in cines_by_slice for cine in cines)
    if len(cines_by_slice) > 1 and has_one_frame_per_slice:
        return [(None, Cine(tuple(frames), fault=VOLUME_FAULT))]
    majority_length = _find_majority_length(cines_by_slice)
    keyed_cines: list[_KeyedCine] = []
    for slice_number, cines in enumerate(cines_by_slice, 1):
        for repeat, cine in enumerate(cines, 1):
            key = _CineKey(series_number, type_number, slice_number, repeat)
            keyed_cines.append((key, _note_missing_frames(cine, majority_length)))
    return keyed_cines


# -- Step 1: series ----------------------------------------------------------------------------------------------------


def _group_by_series(frames: Iterable[Frame]) -> list[list[Frame]]:
    """Group frames by series. Series of one phase each are joined if they make up a heart beat in every slice.

    Some scanners and workstations write a series for each phase, and some anonymisers one for each file.
    """
    all_series = group_by(frames, lambda frame: frame.series)
    if len(all_series) < MIN_PHASES:
        return all_series
    single_phase_series = [series for series in all_series if _is_one_phase(series)]
    # A SeriesNumber that survived anonymisation separates repeated scans, so it is tried first.
    scan_by_series = _join_phases(single_phase_series, key=lambda frame: (frame.scan, frame.series_number))
    remaining_series = [series for series in single_phase_series if series[0].series not in scan_by_series]
    scan_by_series |= _join_phases(remaining_series, key=lambda frame: frame.scan)

    groups_by_first_uid = {}  # keyed, so that a scan is listed once and not for each of its series
    for series in all_series:
        group = scan_by_series.get(series[0].series, series)
        groups_by_first_uid[group[0].series] = group
    return list(groups_by_first_uid.values())


def _is_one_phase(series: list[Frame]) -> bool:
    """Whether a series states where and when its frames were taken, and shows no plane twice."""
    has_position_and_time = all(frame.position and (frame.trigger_ms, frame.phase) != (None, None) for frame in series)
    distinct_planes = {(frame.position, frame.orientation, frame.kind) for frame in series}
    return has_position_and_time and len(distinct_planes) == len(series)


def _join_phases(all_series: list[list[Frame]], key: Callable[[Frame], Hashable]) -> dict[str, list[Frame]]:
    """Join frames of equal ``key`` into a scan if each slice is then a heart beat. Return the scans by series UID."""
    scan_by_series: dict[str, list[Frame]] = {}
    for scan in group_by(itertools.chain.from_iterable(all_series), key):
        slices = (frames for same_type in _group_by_image_type(scan) for frames in _group_by_slice(same_type))
        if all(map(is_cardiac_cycle, slices)):
            scan.sort(key=lambda frame: frame.series_number or 0)
            scan_by_series.update({frame.series: scan for frame in scan})
    return scan_by_series


def _number_series(all_series: list[list[Frame]]) -> list[tuple[int, list[Frame]]]:
    """Return the series in order, each with its SeriesNumber; or with 1, 2, … if those numbers are not distinct."""
    ordered = sorted(all_series, key=lambda series: series[0].series_number or 0)
    numbers = [int(series[0].series_number or 0) for series in ordered]
    if not are_distinct(numbers):
        return list(enumerate(ordered, 1))
    return list(zip(numbers, ordered, strict=True))


# -- Step 2: image types -----------------------------------------------------------------------------------------------


def _group_by_image_type(frames: list[Frame]) -> list[list[Frame]]:
    """Group the frames of a series by image type (`Frame.kind`), size and echo."""
    echo_by_time = _number_echoes(frame.echo_ms or 0 for frame in frames)
    groups = group_by(frames, lambda frame: (frame.kind, frame.size, echo_by_time[frame.echo_ms or 0]))
    return sorted(groups, key=lambda group: (group[0].kind, group[0].echo_ms or 0))


def _number_echoes(echo_times_ms: Iterable[float]) -> dict[float, int]:
    """Return the echo to which each echo time belongs: 1.5, 1.52, 3.0 → ``{1.5: 0, 1.52: 0, 3.0: 1}``."""
    distinct_times = sorted(set(echo_times_ms))
    echo_by_time = {distinct_times[0]: 0}
    for earlier, later in itertools.pairwise(distinct_times):
        is_new_echo = later - earlier > _JITTER_MS
        echo_by_time[later] = echo_by_time[earlier] + int(is_new_echo)
    return echo_by_time


# -- Step 3: slices ----------------------------------------------------------------------------------------------------


def _group_by_slice(frames: list[Frame]) -> list[list[Frame]]:
    """Group frames by plane, and merge planes that lie within one slice thickness and together form a heart beat."""
    frame_planes = group_by_plane(frames)
    if not all(frame.position for frame in frames):
        return frame_planes
    thickness_mm = frames[0].thickness or _DRIFT_MM
    slices = []
    for neighbours in group_adjacent_planes(frame_planes, max_distance_mm=thickness_mm / 2):
        merged = [frame for plane in neighbours for frame in plane]
        is_close = all(math.dist(plane[0].position, merged[0].position) < thickness_mm for plane in neighbours)
        if is_close and is_cardiac_cycle(merged):
            slices.append(merged)
        else:
            slices.extend(neighbours)  # each plane is a slice of its own
    return slices


def group_by_plane(frames: Sequence[Frame]) -> list[list[Frame]]:
    """Group frames by the plane they show, allowing for rounding; parallel planes come in their order in space."""
    if not all(frame.position for frame in frames):  # without positions, only `Frame.level` identifies a plane
        levels = group_by(frames, lambda frame: None if frame.level is None else round(frame.level, 1))
        return sorted(levels, key=lambda plane: plane[0].level or 0)
    planes = []
    for stack in group_parallel_planes(group_by_position(frames)):
        planes += sorted(stack, key=lambda plane: position_along_normal(plane[0]))
    return planes


def in_one_plane(frames: Sequence[Frame]) -> bool:
    """Whether all frames show the same plane, allowing for rounding."""
    return len(group_by_plane(frames)) <= 1


# -- Step 4: order in time ---------------------------------------------------------------------------------------------


def _make_slice_cines(slice_frames: list[Frame], hash_pixels: Callable[[Frame], Hashable]) -> list[Cine]:
    """Return the cine of a slice; several if it was acquired more than once."""
    if is_t1_mapping(slice_frames):
        return [Cine(tuple(slice_frames), fault=_T1_MAPPING_FAULT)]
    unique_frames = remove_duplicates(slice_frames, hash_pixels)
    if len(unique_frames) > 1:
        cines = _order_by_time(unique_frames)
    else:
        cines = [Cine(tuple(unique_frames), fault=SINGLE_FRAME_FAULT)]
    notes = []
    if len(unique_frames) < len(slice_frames):
        notes.append(_DUPLICATES_NOTE)
    if len({frame.series for frame in slice_frames}) > 1:
        notes.append(_JOINED_SERIES_NOTE)
    if len(group_by_plane(slice_frames)) > 1:
        notes.append(_DRIFT_NOTE)
    return [replace(cine, notes=(*cine.notes, *notes)) for cine in cines]


def _order_by_time(frames: list[Frame]) -> list[Cine]:
    """Sort the frames of one slice by the first of six rules that applies. Each acquisition gives a cine."""
    # Each of these lists is empty unless every frame has a value and the values differ.
    trigger_times = make_time_axis([frame.trigger_ms for frame in frames])
    phases = make_time_axis([frame.phase for frame in frames])
    clock_times = make_time_axis(acquisition_times(frames))
    instance_numbers = make_time_axis([frame.number for frame in frames])

    # 1. Evenly spaced trigger times: the usual cine.
    if are_evenly_spaced(trigger_times):
        return [_build_cine(frames, trigger_times)]
    # 2. A phase for each frame. Trigger times that rise with the phases give the same order, and show gaps too.
    if are_distinct(phases):
        triggers_by_phase = [frame.trigger_ms or 0 for frame in sort_frames(frames, phases)]
        is_one_beat = bool(trigger_times) and min(list_steps(triggers_by_phase)) > 0
        return [_build_cine(frames, trigger_times if is_one_beat else phases)]
    # 3. Clock times without a pause: real-time imaging or perfusion, where trigger times restart with each beat.
    if is_continuous(clock_times, frames):
        return [Cine(sort_frames(frames, clock_times))]
    # 4. No cardiac times: InstanceNumber, which has no defined meaning, is the last resort.
    cardiac_times = trigger_times or phases
    if not cardiac_times:
        return [_order_by_instance_number(frames, instance_numbers)]
    # 5. Cardiac times that repeat or are uneven because the slice was acquired several times.
    acquisitions = split_into_acquisitions(frames, cardiac_times, clock_times, instance_numbers)
    if acquisitions:
        return [_add_note(_build_cine(members, times), _REPEATED_SLICE_NOTE) for members, times in acquisitions]
    # 6. Cardiac times that repeat or are uneven for an unknown reason.
    return [_order_by_irregular_times(frames, cardiac_times, instance_numbers)]


def _order_by_instance_number(frames: list[Frame], instance_numbers: list[float]) -> Cine:
    """Return the cine of frames that have no usable time."""
    if not are_distinct(instance_numbers):
        return Cine(tuple(frames), is_timed=False, fault=_UNORDERED_FAULT)
    sorted_frames = sort_frames(frames, instance_numbers)
    is_one_file = len({frame.path for frame in frames}) == 1
    if is_one_file:
        return Cine(sorted_frames)
    has_position = bool(frames[0].position)  # ultrasound stills have none
    return Cine(sorted_frames, is_timed=len(frames) > 2 and has_position, notes=(_UNTIMED_NOTE,))


def _order_by_irregular_times(frames: list[Frame], cardiac_times: list[float], instance_numbers: list[float]) -> Cine:
    """Return the cine of frames with uneven trigger times or phases. If some are equal, the cine has a fault."""
    has_position = bool(frames[0].position)  # ultrasound stills have trigger times too, but no position
    if not are_distinct(cardiac_times):
        do_most_times_repeat = len(set(cardiac_times)) <= len(cardiac_times) / 2
        return Cine(tuple(frames), is_timed=has_position or do_most_times_repeat, fault=_TIED_FAULT)
    cine = _build_cine(frames, cardiac_times)
    contradicts_numbers = are_distinct(instance_numbers) and cine.frames != sort_frames(frames, instance_numbers)
    return replace(cine, is_timed=has_position or not contradicts_numbers)


def _build_cine(frames: list[Frame], times: list[float]) -> Cine:
    """Return the cine in order of its trigger times or phases, with a note on gaps and contradictions."""
    cine = Cine(sort_frames(frames, times))
    if _has_gap(times):
        cine = _add_note(cine, _GAP_NOTE)
    phases = make_time_axis([frame.phase for frame in cine.frames])
    if are_distinct(phases) and phases != sorted(phases):
        cine = _add_note(cine, _CONTRADICTION_NOTE)
    return cine


def _has_gap(times: list[float]) -> bool:
    """Whether most steps between the times are regular, but one is much longer, as in 0, 40, 80, 160, 200."""
    steps = list_steps(sorted(times))
    median_step = statistics.median_low(steps)
    num_regular_steps = sum(abs(step - median_step) <= _REGULAR_STEP_TOLERANCE * median_step for step in steps)
    are_most_steps_regular = 2 * num_regular_steps > len(steps)
    return are_most_steps_regular and max(steps) > _MIN_GAP_STEP * median_step


def acquisition_times(frames: Sequence[Frame]) -> list[float | None]:
    """Return the time of day of each frame in seconds; times after midnight continue beyond 24 hours."""
    latest = max(frame.clock_s or 0 for frame in frames)
    times_s: list[float | None] = []
    for frame in frames:
        time_s = frame.clock_s
        if time_s is not None and latest - time_s > _DAY_S / 2:
            time_s += _DAY_S
        times_s.append(time_s)
    return times_s


def _find_majority_length(cines_by_slice: list[list[Cine]]) -> int:
    """Return the number of frames that more than half of the slices have; 0 if there is no such number."""
    length, num_slices = Counter(len(cines[0].frames) for cines in cines_by_slice).most_common(1)[0]
    return length if 2 * num_slices > len(cines_by_slice) else 0


def _note_missing_frames(cine: Cine, majority_length: int) -> Cine:
    """Add a note if a cine is shorter than its header says or, failing that, than most of the slices."""
    stated_length = cine.frames[0].phases  # CardiacNumberOfImages
    expected_length = stated_length or majority_length
    is_already_noted = has_code(cine.notes, _GAP_NOTE.code)
    is_too_short = len(cine.frames) < expected_length
    return _add_note(cine, _TOO_FEW_FRAMES_NOTE) if is_too_short and not is_already_noted else cine


def _add_note(cine: Cine, note: Note) -> Cine:
    return replace(cine, notes=(*cine.notes, note))


# -- Step 5: labels ----------------------------------------------------------------------------------------------------


def _label_cines(keyed_cines: Sequence[_KeyedCine]) -> list[Cine]:
    """Label each cine by whichever of series, image type, slice and repeat vary among the cines."""
    keys = [key for key, cine in keyed_cines if key is not None and cine.fault != SINGLE_FRAME_FAULT]
    varying_fields = {name for name in _CineKey._fields if len({getattr(key, name) for key in keys}) > 1}
    other_numbers = itertools.count(1)
    cines = []
    for key, cine in keyed_cines:
        if key is None or cine.fault == SINGLE_FRAME_FAULT:
            label = f"other-{next(other_numbers)}" if len(keyed_cines) > 1 else ""
        else:
            label = _format_label(key, varying_fields)
        cines.append(replace(cine, label=label))
    return cines


def _format_label(key: _CineKey, varying_fields: set[str]) -> str:
    """Return a label such as ``series-7-slice-03``; empty if no field of the keys varies."""
    tokens = []
    if "series" in varying_fields:
        tokens.append(f"series-{key.series}")
    if "image_type" in varying_fields:
        tokens.append(f"kind-{key.image_type}")
    if "slice" in varying_fields:
        tokens.append(f"slice-{key.slice:02}")
    if "repeat" in varying_fields and key.repeat > 1:
        tokens.append(f"repeat-{key.repeat}")
    if varying_fields and not tokens:  # only the repeat varies, and this is the first acquisition
        return f"slice-{key.slice:02}"
    return "-".join(tokens)
