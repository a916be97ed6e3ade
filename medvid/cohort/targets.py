"""Refuse invalid targets when a data set is indexed, before they cause an index out of range or a NaN loss."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from medvid.faults import together
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def check_index(index: Index) -> None:
    """Refuse case ids that occur twice, and invalid targets.

    Raises:
        DataError: one error names all such cases.
    """
    ids_are_unique = len({case.case_id for case in index.cases}) == len(index.cases)
    if ids_are_unique and all(_are_targets_valid(index.cases, output) for output in index.outputs):
        # Checking a million cases one by one is slow, so only those with targets for single frames are left.
        _check_cases([case for case in index.cases if case.frame_targets or case.points], index.outputs)
    else:
        _check_cases(index.cases, index.outputs)
    _check_points(index)


def _are_targets_valid(cases: Sequence[Case], output: OutputSpec) -> bool:
    """Whether `check_targets` would accept the targets of whole videos. This checks all of them at once."""
    task, name = task_of(output), output.name
    if not (targets := [case.targets[name] for case in cases if name in case.targets]):
        return True
    try:
        values = np.array(targets, np.float64).reshape(len(targets), len(output.classes) if task.several else 1)
    except TypeError, ValueError:
        return False
    known = ~np.isnan(values)
    return bool(known.any(1).all()) and not len(task.wrong_values(output, values[known])[0])


def _check_cases(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    seen: set[str] = set()
    with together() as collect_errors:
        for case in cases:
            with collect_errors():
                if case.case_id in seen:
                    raise DataError(f"Case id {case.case_id!r} occurs twice in the data set; ids must be unique.")
                seen.add(case.case_id)
                check_targets(case, outputs)


def _check_points(index: Index) -> None:
    """Refuse points that were given as fractions of the image: all of them then lie within a pixel of its corner."""
    frames = (
        frame for case in index.cases if case.points for named in case.points.values() for frame in named.values()
    )
    coordinates = [each for frame in frames for point in frame for each in point if not math.isnan(each)]
    if coordinates and min(coordinates) >= 0 and max(coordinates) <= 1:
        raise DataError(
            "All points lie within one pixel of the corner of the image. Give x and y in pixels of the recording, not "
            "as fractions of its size."
        )


def check_targets(case: Case, outputs: Sequence[OutputSpec]) -> None:
    """Refuse a case whose targets do not fit the outputs.

    Raises:
        DataError: the message names the case, the output and the value.
    """
    for output in outputs:
        name, several, count = output.name, task_of(output).several, len(output.classes)
        if name in case.targets:
            values = np.asarray(case.targets[name], np.float64).reshape(-1)
            if len(values) != (count if several else 1) or np.isnan(values).all():
                wanted = f"{count} numbers" if several and count > 1 else "a number"
                raise _build_error(case, output, case.targets[name], f"{wanted}; leave it out where it is unknown")
            _check_values(case, output, values)
        if name in case.frame_targets:
            values = np.asarray(case.frame_targets[name], np.float64)
            if len(values) != case.frames:
                raise _build_error(case, output, f"{len(values)} values", f"one for each of its {case.frames} frames")
            _check_values(case, output, values)
        for frame, points in case.points.get(name, {}).items():
            if len(points) != count or not 0 <= frame < case.frames:
                wanted = f"{count} points in frames 0 to {case.frames - 1}"
                raise _build_error(case, output, f"{len(points)} points in frame {frame}", wanted)


def _check_values(case: Case, output: OutputSpec, values: np.ndarray[Any, Any]) -> None:
    """Refuse values that are not a number, class, grade, or yes or no, as the task requires; NaN means unknown."""
    wrong, allowed = task_of(output).wrong_values(output, values[~np.isnan(values)])
    if len(wrong):
        raise _build_error(case, output, f"{wrong[0]:g}", allowed)


def _build_error(case: Case, output: OutputSpec, value: object, allowed: str) -> DataError:
    return DataError(
        f"Case {case.case_id!r}: the target {output.name!r} ({output.task}) is {value}; it must be {allowed}."
    )


def classify_anomaly_labels(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> str:
    """Say what is marked as abnormal: ``frames``, ``videos`` or ``none``. Other tasks get an empty string."""
    if [output.task for output in outputs] != ["anomaly"]:
        return ""
    if of_frames(cases, outputs[0]).any():
        return "frames"
    return "videos" if any(task_of(outputs[0]).stratum(case, outputs[0]) == "abnormal" for case in cases) else "none"


def select_normal_cases(cases: Sequence[Case], output: OutputSpec) -> list[Case]:
    """Return the cases that have labels, of the video or of its frames, none of which marks anything as abnormal."""
    return [case for case in cases if task_of(output).stratum(case, output) == "normal"]


def of_frames(cases: Sequence[Case], output: OutputSpec) -> Floats:
    """Return the known labels of the cases' frames, [n]."""
    found: Floats = np.concatenate(
        [np.empty(0), *(np.asarray(case.frame_targets.get(output.name, ()), np.float64) for case in cases)]
    )
    return found[~np.isnan(found)]
