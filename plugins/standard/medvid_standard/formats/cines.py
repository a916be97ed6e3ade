"""Group DICOM frames into cines and sort them by time, by the same rules for multi-frame and single-frame files.

A cine is a video of one slice, such as one heart beat in cardiac MR. An export mixes the frames of many cines, in any
order. `medvid_standard.formats.series` passes their metadata to `arrange`, which works in four steps:

1. Group the frames by series (`_group_by_series`).
2. Divide a series by image type, size and echo, so that magnitude and phase images part (`_group_by_image_type`).
3. Divide these groups by their plane in space (`_group_by_slice`).
4. Sort each slice by trigger time, else by cardiac phase, else by acquisition time (`_order_by_time`).
   InstanceNumber, which has no defined meaning, is the last resort. A slice that was acquired twice gives two cines.

Example: a series of 75 files, with 3 positions and 25 trigger times, gives the cines ``slice-01`` to ``slice-03``.

The *trigger time* of a frame is the time since the last ECG trigger, its *phase* is its rank within the heart beat, and
its *clock* is the time of day. Frames that form no cine raise no error: they are returned as a `Cine` with a ``fault``.
"""

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from medvid_core.remarks import Note, Remark, has_code
from medvid_standard.formats.dicom_frames import Frame

_JITTER_MM = 0.5  # tolerances for rounding in positions, direction cosines and echo times
_JITTER_COSINE = 0.01
_JITTER_MS = 0.1
_DAY_S = 86_400
_DRIFT_MM = 4.0  # how far the position of a slice may move if its thickness is unknown
_MIN_PHASES = 5  # the fewest frames for which different series or positions are merged into one cine

VOLUME = (
    "Each frame lies in another plane: these are the slices of a volume or a localiser, with no time axis, and no "
    "video. Use a cine, which shows one slice at several times."
)
SINGLE = "This is the only frame of its slice and kind of image in its series, so it is no cine."
UNRELATED = (
    "The DICOM files are not the frames of a cine: no two share series (SeriesInstanceUID), slice, size and kind of "
    "image. If an anonymiser has given each file a series of its own, export them again."
)
_UNORDERED = (
    "The frames of a slice do not say in which order they belong: they have neither trigger times nor phase numbers "
    "nor an InstanceNumber of their own. Export them again with these elements."
)
_TIED = (
    "Different frames of a slice have the same trigger time or phase, and nothing tells their acquisitions apart, so "
    "their order is unknown. Remove the frames that do not belong."
)
_INVERSIONS = (
    "The frames of this slice differ in InversionTime: they are a T1 mapping or an inversion time scout, and no cine."
)
_JOINED = "each phase has a series of its own: they are joined by study, description, slice and trigger time"
_DRIFT = "the position varies from frame to frame by less than a slice's thickness: the frames count as one slice"
_UNTIMED = "the DICOM files state no trigger time, phase or time of day: frames follow InstanceNumber"
_COPIES = "some DICOM frames are there twice: each is used once"
_GAP = Remark("doubt", "frames seem to be missing: there is a gap in the trigger times or phase numbers", code="gap")
_FEWER = "frames seem to be missing: there are fewer than CardiacNumberOfImages, or than in the other slices"
_CONTRADICTION = "trigger times and phase numbers give different orders: frames follow the trigger times"
_REPEATED = "the series holds this slice more than once: each acquisition is a cine of its own"


@dataclass(frozen=True)
class Cine:
    """The frames of one slice.

    Attributes:
        frames: in order of time.
        label: distinguishes it from the other cines of the same files, such as ``slice-03``; empty if there are none.
        timed: whether the headers confirm that the frames are consecutive in time.
        notes: see `medvid_core.data.cases.Case`.
        fault: why the frames are no cine; empty if they are one.
    """

    frames: tuple[Frame, ...]
    label: str = ""
    timed: bool = True
    notes: tuple[Note, ...] = ()
    fault: str = ""


def arrange(frames: Iterable[Frame], pixels: Callable[[Frame], Hashable]) -> list[Cine]:
    """Group frames into cines by series, image type and slice. Frames that form no cine are returned with a fault.

    Args:
        frames: in any order.
        pixels: returns a hash of a frame's pixels; it is called only for frames that may be copies of each other.
    """
    keyed_cines: list[tuple[tuple[int, ...], Cine]] = []  # the key numbers series, image type, slice and repeat
    all_series = sorted(_group_by_series(frames), key=lambda series: series[0].series_number or 0)
    series_numbers = [int(series[0].series_number or 0) for series in all_series]
    if not _are_distinct(series_numbers):
        series_numbers = list(range(1, len(all_series) + 1))
    for series_number, series in zip(series_numbers, all_series, strict=True):
        for type_number, same_type in enumerate(_group_by_image_type(series), 1):
            slices = [_cines_of_slice(plane, pixels) for plane in _group_by_slice(same_type)]
            if len(slices) > 1 and all(cine.fault == SINGLE for cines in slices for cine in cines):
                keyed_cines.append(((), Cine(tuple(same_type), fault=VOLUME)))
                continue
            # A cine lacks frames if it is shorter than its header says or, failing that, than most of the slices.
            common_length, slice_count = Counter(len(cines[0].frames) for cines in slices).most_common(1)[0]
            majority_length = common_length if 2 * slice_count > len(slices) else 0
            for slice_number, cines in enumerate(slices, 1):
                for repeat, cine in enumerate(cines, 1):
                    expected_length = cine.frames[0].phases or majority_length
                    is_short = len(cine.frames) < expected_length and not has_code(cine.notes, _GAP.code)
                    key = (series_number, type_number, slice_number, repeat)
                    keyed_cines.append((key, _add_note(cine, _FEWER) if is_short else cine))
    return _label_cines(keyed_cines)


def _group_by_series(frames: Iterable[Frame]) -> list[list[Frame]]:
    """Group frames by series. Series of one phase each are joined if they make up a heart beat in every slice.

    Some scanners and workstations write a series for each phase, and some anonymisers one for each file.
    """
    all_series = _group_by(frames, lambda frame: frame.series)
    if len(all_series) < _MIN_PHASES:
        return all_series
    single_phase_series = [series for series in all_series if _is_one_phase(series)]
    scan_by_series: dict[str, list[Frame]] = {}
    for use_series_number in (True, False):  # a SeriesNumber that survived anonymisation separates repeated scans
        unmerged = [series for series in single_phase_series if series[0].series not in scan_by_series]
        scans: dict[Hashable, list[Frame]] = {}
        for frame in itertools.chain.from_iterable(unmerged):
            scans.setdefault((frame.scan, use_series_number and frame.series_number), []).append(frame)
        for scan in scans.values():
            if all(
                _is_cardiac_cycle(plane)
                for same_type in _group_by_image_type(scan)
                for plane in _group_by_slice(same_type)
            ):
                scan.sort(key=lambda frame: frame.series_number or 0)
                scan_by_series.update({frame.series: scan for frame in scan})
    # All series of a merged scan now refer to the same list of frames; the dict keeps that list once.
    merged_series = (scan_by_series.get(series[0].series, series) for series in all_series)
    return list({series[0].series: series for series in merged_series}.values())


def _is_one_phase(series: list[Frame]) -> bool:
    """Whether a series states where and when its frames were taken, and shows no plane twice."""
    has_position_and_time = all(frame.position and (frame.trigger_ms, frame.phase) != (None, None) for frame in series)
    return has_position_and_time and len({(frame.position, frame.orientation, frame.kind) for frame in series}) == len(
        series
    )


def _is_cardiac_cycle(frames: list[Frame]) -> bool:
    """Whether frames are clearly the phases of one acquisition: evenly spaced from the trigger on, or numbered."""
    if len(frames) < _MIN_PHASES:
        return False
    if triggers := _varying_values([frame.trigger_ms for frame in frames]):
        # A heart beat is recorded from the trigger on, so its first frame must lie in the first third.
        return _are_evenly_spaced(triggers) and min(triggers) < max(triggers) / 3
    return _are_distinct(_varying_values([frame.phase for frame in frames]))


def _group_by_slice(frames: list[Frame]) -> list[list[Frame]]:
    """Return the `group_by_plane`, with those joined that lie within one slice's thickness and make up a heart beat."""
    frame_planes = group_by_plane(frames)
    if not all(frame.position for frame in frames):
        return frame_planes
    thickness_mm = frames[0].thickness or _DRIFT_MM
    # A run is a sequence of parallel planes, each less than half a thickness from the previous one.
    runs = [[frame_planes[0]]]
    for previous, plane in itertools.pairwise(frame_planes):
        if (
            not _are_parallel(previous[0], plane[0])
            or abs(_position_along_normal(plane[0]) - _position_along_normal(previous[0])) >= thickness_mm / 2
        ):
            runs.append([])
        runs[-1].append(plane)
    slices = []
    for run in runs:
        run_frames = [frame for plane in run for frame in plane]
        is_close = all(math.dist(plane[0].position, run_frames[0].position) < thickness_mm for plane in run)
        slices += [run_frames] if is_close and _is_cardiac_cycle(run_frames) else run
    return slices


def _group_by_image_type(frames: list[Frame]) -> list[list[Frame]]:
    """Group the frames of a series by kind of image, size and echo; echo times may jitter."""
    echo_times = sorted({frame.echo_ms or 0 for frame in frames})
    is_new_echo = (step > _JITTER_MS for step in _differences(echo_times))
    # Each echo time gets the index of its echo: a running count of the steps that are larger than the jitter.
    echoes = dict(zip(echo_times, itertools.accumulate(is_new_echo, initial=0), strict=True))
    groups = _group_by(frames, lambda frame: (frame.kind, frame.size, echoes[frame.echo_ms or 0]))
    return sorted(groups, key=lambda group: (group[0].kind, group[0].echo_ms or 0))


def _label_cines(keyed_cines: Sequence[tuple[tuple[int, ...], Cine]]) -> list[Cine]:
    """Label each cine by whichever of series, image type, slice and repeat vary among the cines."""
    keys = [key for key, cine in keyed_cines if cine.fault not in (SINGLE, VOLUME)]
    varies = [len(set(column)) > 1 for column in zip(*keys, strict=True)]
    templates = ("series-{}", "kind-{}", "slice-{:02}", "repeat-{}")
    other_numbers = itertools.count(1)
    cines = []
    for key, cine in keyed_cines:
        tokens = []
        for template, number, is_varying in zip(templates, key, varies, strict=False):
            is_first_repeat = template.startswith("repeat") and number <= 1
            if is_varying and not is_first_repeat:
                tokens.append(template.format(number))
        if any(varies) and key and not tokens:  # only the repeat varies, and this is the first acquisition
            tokens = [f"slice-{key[2]:02}"]
        if cine.fault in (SINGLE, VOLUME):
            tokens = [f"other-{next(other_numbers)}"] if len(keyed_cines) > 1 else []
        cines.append(replace(cine, label="-".join(tokens)))
    return cines


def _group_by[T](items: Iterable[T], key: Callable[[T], Hashable]) -> list[list[T]]:
    groups: dict[Hashable, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return list(groups.values())


def _add_note(cine: Cine, note: Note) -> Cine:
    return replace(cine, notes=(*cine.notes, note))


def in_one_plane(frames: Sequence[Frame]) -> bool:
    """Whether all frames show the same plane, allowing for rounding."""
    return len(group_by_plane(frames)) <= 1


def group_by_plane(frames: Sequence[Frame]) -> list[list[Frame]]:
    """Group frames by the plane they show, allowing for rounding; parallel planes come in their order in space."""
    if not all(frame.position for frame in frames):  # without positions, only `Frame.level` identifies a plane
        levels = _group_by(frames, lambda frame: None if frame.level is None else round(frame.level, 1))
        return sorted(levels, key=lambda plane: plane[0].level or 0)
    frame_planes: list[list[Frame]] = []
    cells: dict[tuple[int, ...], list[list[Frame]]] = {}  # cubes of 1 mm, so that only neighbours are compared
    for same_pose in _group_by(frames, lambda frame: (frame.position, frame.orientation)):
        cell = tuple(map(math.floor, same_pose[0].position))
        neighbours = itertools.product(*((coordinate - 1, coordinate, coordinate + 1) for coordinate in cell))
        plane = next(
            (plane for near in neighbours for plane in cells.get(near, ()) if _coincide(plane[0], same_pose[0])), None
        )
        if plane is None:
            frame_planes.append(same_pose)
            cells.setdefault(cell, []).append(same_pose)
        else:
            plane += same_pose
    # Collect parallel planes into stacks, in order of instance number. Only the last 8 stacks are searched for a match.
    stacks: list[list[list[Frame]]] = []
    for plane in sorted(frame_planes, key=lambda plane: min(frame.number or 0 for frame in plane)):
        if stack := next((candidate for candidate in stacks[-8:] if _are_parallel(candidate[0][0], plane[0])), None):
            stack.append(plane)
        else:
            stacks.append([plane])
    return [plane for stack in stacks for plane in sorted(stack, key=lambda plane: _position_along_normal(plane[0]))]


def _coincide(frame: Frame, other: Frame) -> bool:
    tolerance_mm = min(_JITTER_MM, frame.thickness / 4) if frame.thickness else _JITTER_MM
    return math.dist(frame.position, other.position) <= tolerance_mm and _are_parallel(frame, other)


def _are_parallel(frame: Frame, other: Frame) -> bool:
    return all(abs(a - b) <= _JITTER_COSINE for a, b in zip(frame.orientation, other.orientation, strict=False))


def _position_along_normal(frame: Frame) -> float:
    """Return the position of a plane along its normal (the cross product of its direction cosines), in mm."""
    row_x, row_y, row_z, column_x, column_y, column_z = frame.orientation or (1, 0, 0, 0, 1, 0)
    x, y, z = frame.position
    normal_x = row_y * column_z - row_z * column_y
    normal_y = row_z * column_x - row_x * column_z
    normal_z = row_x * column_y - row_y * column_x
    return x * normal_x + y * normal_y + z * normal_z


def _cines_of_slice(plane: list[Frame], pixels: Callable[[Frame], Hashable]) -> list[Cine]:
    """Return the cine of a plane; several if it was acquired more than once."""
    inversions = _varying_values([frame.inversion_ms for frame in plane])
    # T1 mapping: most frames have an inversion time of their own, and these times span more than a factor of 2.
    if 2 * len(set(inversions)) > len(plane) > 2 and max(inversions) > 2 * min(inversions):
        return [Cine(tuple(plane), fault=_INVERSIONS)]
    is_gated = len({(frame.trigger_ms, frame.phase) for frame in plane}) > 1
    frames = []
    # Frames with the same time, in different files, are duplicates if their pixels are equal too. Without cardiac
    # gating the instance number must also match, since equal images with different numbers are a pause in the video.
    for tied in _group_by(
        plane, lambda frame: (frame.trigger_ms, frame.phase, frame.clock_s, is_gated or frame.number)
    ):
        spans_files = len({frame.path for frame in tied}) > 1
        frames += [copies[0] for copies in _group_by(tied, pixels)] if spans_files else tied
    cines = _order_by_time(frames) if len(frames) > 1 else [Cine(tuple(frames), fault=SINGLE)]
    note_applies = {
        _COPIES: len(frames) < len(plane),
        _JOINED: len({frame.series for frame in plane}) > 1,
        _DRIFT: len(group_by_plane(plane)) > 1,
    }
    notes = [note for note, applies in note_applies.items() if applies]
    return [replace(cine, notes=(*cine.notes, *notes)) for cine in cines]


def _order_by_time(frames: list[Frame]) -> list[Cine]:
    """Sort the frames of one slice by their most reliable time axis; repeated acquisitions give a cine each."""
    triggers = _varying_values([frame.trigger_ms for frame in frames])
    phases = _varying_values([frame.phase for frame in frames])
    clocks = _varying_values(acquisition_times(frames))
    instance_numbers = _varying_values([frame.number for frame in frames])
    has_position = bool(frames[0].position)  # ultrasound stills have trigger times too, but no position

    # The usual cases: a single acquisition, with one time axis that orders all of its frames.
    if _are_evenly_spaced(triggers):
        return [_build_cine(frames, triggers)]
    if _are_distinct(phases):
        triggers_by_phase = [frame.trigger_ms or 0 for frame in _sort_frames(frames, phases)]
        is_one_beat = bool(triggers) and min(_differences(triggers_by_phase)) > 0
        return [_build_cine(frames, triggers if is_one_beat else phases)]
    if _is_continuous(clocks, frames):  # real-time imaging or perfusion, in which trigger times restart with each beat
        return [Cine(_sort_frames(frames, clocks))]

    # No trigger times or phases: only InstanceNumber is left.
    time_axis = triggers or phases
    if not time_axis:
        if not _are_distinct(instance_numbers):
            return [Cine(tuple(frames), timed=False, fault=_UNORDERED)]
        if len({frame.path for frame in frames}) == 1:
            return [Cine(_sort_frames(frames, instance_numbers))]
        return [Cine(_sort_frames(frames, instance_numbers), timed=len(frames) > 2 and has_position, notes=(_UNTIMED,))]

    # Trigger times or phases repeat or are uneven, so the slice may have been acquired several times. Accept the first
    # division into acquisitions in which each has a valid time axis, and all cover a common part of the heart beat.
    time_by_frame = dict(zip(frames, time_axis, strict=True))
    is_one_acquisition = _are_evenly_spaced if _are_distinct(time_axis) else _are_distinct
    for acquisitions in _propose_acquisitions(frames, time_by_frame, clocks, instance_numbers):
        acquisition_times_ms = [[time_by_frame[frame] for frame in acquisition] for acquisition in acquisitions]
        latest_start = max(map(min, acquisition_times_ms))
        earliest_end = min(map(max, acquisition_times_ms))
        is_overlapping = len(acquisitions) > 1 and latest_start < earliest_end
        if is_overlapping and all(map(is_one_acquisition, acquisition_times_ms)):
            pairs = zip(acquisitions, acquisition_times_ms, strict=True)
            return [_add_note(_build_cine(acquisition, times), _REPEATED) for acquisition, times in pairs]

    # No division fits. Frames with equal times cannot be ordered; uneven but distinct times are used as they are.
    if not _are_distinct(time_axis):
        is_timed = has_position or len(set(time_axis)) <= len(time_axis) / 2
        return [Cine(tuple(frames), timed=is_timed, fault=_TIED)]
    cine = _build_cine(frames, time_axis)
    is_timed = (
        has_position or not _are_distinct(instance_numbers) or cine.frames == _sort_frames(frames, instance_numbers)
    )
    return [replace(cine, timed=is_timed)]


def _propose_acquisitions(
    frames: list[Frame], times: dict[Frame, float], clocks: list[float], numbers: list[float]
) -> Iterator[list[list[Frame]]]:
    """Yield the ways in which frames of one slice might be several acquisitions, the most explicit first.

    Args:
        frames: the frames of the slice.
        times: the trigger time or phase of each frame.
        clocks: the time of day of each frame; empty if it does not order them (see `_varying_values`).
        numbers: the instance number of each frame; empty likewise.
    """
    frames_in_order = _sort_frames(frames, numbers) if numbers else frames
    for values in zip(*(frame.repeats for frame in frames_in_order), strict=True):
        pairs = _group_by(zip(values, frames_in_order, strict=True), lambda pair: pair[0])
        yield [[frame for _, frame in group] for group in pairs]
    yield _group_by(frames_in_order, lambda frame: frame.path)
    yield _group_by(frames_in_order, lambda frame: frame.phase)
    yield _group_by(frames_in_order, lambda frame: frame.clock_s)
    for order in filter(_are_distinct, (clocks, numbers)):  # a new acquisition begins where the time falls back
        runs: list[list[Frame]] = []
        for frame in _sort_frames(frames, order):
            if not runs or times[frame] <= times[runs[-1][-1]]:
                runs.append([])
            runs[-1].append(frame)
        yield runs


def _build_cine(frames: list[Frame], times: list[float]) -> Cine:
    """Return the cine in order of its trigger times or phases, with a note on gaps and contradictions."""
    cine = Cine(_sort_frames(frames, times))
    steps = _differences(sorted(times))
    median_step = statistics.median_low(steps)
    num_regular_steps = sum(abs(step - median_step) <= 0.2 * median_step for step in steps)
    # A gap is a step of nearly twice the usual length, among steps of which most are within 20% of the median.
    if max(steps) > 1.7 * median_step and 2 * num_regular_steps > len(steps):
        cine = _add_note(cine, _GAP)
    phases = _varying_values([frame.phase for frame in cine.frames])
    return _add_note(cine, _CONTRADICTION) if _are_distinct(phases) and phases != sorted(phases) else cine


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


def _varying_values(values: Sequence[float | None]) -> list[float]:
    """Return the values if they can serve as a time axis (all known, not all equal); else an empty list."""
    known_values = [value for value in values if value is not None]
    return known_values if len(known_values) == len(values) and len(set(known_values)) > 1 else []


def _sort_frames(frames: Sequence[Frame], values: Sequence[float]) -> tuple[Frame, ...]:
    return tuple(frame for _, frame in sorted(zip(values, frames, strict=True), key=lambda pair: pair[0]))


def _differences(values: Sequence[float]) -> list[float]:
    return [later - earlier for earlier, later in itertools.pairwise(values)]


def _are_distinct(values: Sequence[float]) -> bool:
    return len(set(values)) == len(values) > 1


def _are_evenly_spaced(values: Sequence[float]) -> bool:
    """Whether no two values are much closer than the others, as they are if two acquisitions are mixed."""
    if not _are_distinct(values):
        return False
    steps = _differences(sorted(values))
    return min(steps) >= 0.75 * statistics.mean(steps)


def _is_continuous(clocks: list[float], frames: list[Frame]) -> bool:
    """Whether the acquisition time advances without a pause, and faster than an operator takes still images."""
    if len(clocks) < 3 or not _are_distinct(clocks):
        return False
    steps = _differences(sorted(clocks))
    median_step_s = statistics.median(steps)
    return max(steps) <= 3.5 * median_step_s and (median_step_s < 0.5 or bool(frames[0].position))
