"""Validate targets when a data set is indexed, before they can cause an index error or a NaN loss."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from medvid.faults import collect_data_errors
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def check_index(index: Index) -> None:
    """Check that case ids are unique, and that all targets are valid.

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
    task = task_of(output)
    name = output.name
    if not (targets := [case.targets[name] for case in cases if name in case.targets]):
        return True
    try:
        values_per_case = len(output.classes) if task.several else 1
        values = np.array(targets, np.float64).reshape(len(targets), values_per_case)
    except TypeError, ValueError:
        return False
    is_known = ~np.isnan(values)
    if not is_known.any(1).all():
        return False
    wrong_values, _ = task.wrong_values(output, values[is_known])
    return len(wrong_values) == 0


def _check_cases(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    seen: set[str] = set()
    with collect_data_errors() as collect_errors:
        for case in cases:
            with collect_errors():
                if case.case_id in seen:
                    raise DataError(f"Case id {case.case_id!r} occurs twice in the data set; ids must be unique.")
                seen.add(case.case_id)
                check_targets(case, outputs)


def _check_points(index: Index) -> None:
    """Reject points given as fractions of the image size, which all lie within one pixel of its corner."""
    frames = (
        frame for case in index.cases if case.points for by_frame in case.points.values() for frame in by_frame.values()
    )
    coordinates = [value for frame in frames for point in frame for value in point if not math.isnan(value)]
    if coordinates and min(coordinates) >= 0 and max(coordinates) <= 1:
        raise DataError(
            "All points lie within one pixel of the corner of the image. Give x and y in pixels of the recording, not "
            "as fractions of its size."
        )


def check_targets(case: Case, outputs: Sequence[OutputSpec]) -> None:
    """Check that the targets of a case fit the outputs.

    Raises:
        DataError: the message names the case, the output and the value.
    """
    for output in outputs:
        name = output.name
        has_value_per_class = task_of(output).several
        num_classes = len(output.classes)
        if name in case.targets:
            values = np.asarray(case.targets[name], np.float64).reshape(-1)
            if len(values) != (num_classes if has_value_per_class else 1) or np.isnan(values).all():
                expected = f"{num_classes} numbers" if has_value_per_class and num_classes > 1 else "a number"
                raise _build_error(case, output, case.targets[name], f"{expected}; leave it out where it is unknown")
            _check_values(case, output, values)
        if name in case.frame_targets:
            values = np.asarray(case.frame_targets[name], np.float64)
            if len(values) != case.frames:
                raise _build_error(case, output, f"{len(values)} values", f"one for each of its {case.frames} frames")
            _check_values(case, output, values)
        for frame, points in case.points.get(name, {}).items():
            if len(points) != num_classes or not 0 <= frame < case.frames:
                expected = f"{num_classes} points in frames 0 to {case.frames - 1}"
                raise _build_error(case, output, f"{len(points)} points in frame {frame}", expected)


def _check_values(case: Case, output: OutputSpec, values: np.ndarray[Any, Any]) -> None:
    """Check that each value is a number, class, grade or binary label, as the task requires; NaN means unknown."""
    wrong, allowed = task_of(output).wrong_values(output, values[~np.isnan(values)])
    if len(wrong):
        raise _build_error(case, output, f"{wrong[0]:g}", allowed)


def _build_error(case: Case, output: OutputSpec, value: object, allowed: str) -> DataError:
    return DataError(
        f"Case {case.case_id!r}: the target {output.name!r} ({output.task}) is {value}; it must be {allowed}."
    )


def classify_anomaly_labels(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> str:
    """Return the level at which anomalies are labelled: ``frames``, ``videos`` or ``none``; empty for other tasks."""
    if [output.task for output in outputs] != ["anomaly"]:
        return ""
    if collect_frame_labels(cases, outputs[0]).any():
        return "frames"
    return "videos" if any(task_of(outputs[0]).stratum(case, outputs[0]) == "abnormal" for case in cases) else "none"


def select_normal_cases(cases: Sequence[Case], output: OutputSpec) -> list[Case]:
    """Return the cases that have labels, of the video or of its frames, none of which marks anything as abnormal."""
    return [case for case in cases if task_of(output).stratum(case, output) == "normal"]


def collect_frame_labels(cases: Sequence[Case], output: OutputSpec) -> Floats:
    """Return the known labels of the cases' frames, [n]."""
    labels: Floats = np.concatenate(
        [np.empty(0), *(np.asarray(case.frame_targets.get(output.name, ()), np.float64) for case in cases)]
    )
    return labels[~np.isnan(labels)]
