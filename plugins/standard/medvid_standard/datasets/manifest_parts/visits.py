"""Longitudinal cases for forecasting: a patient's visits so far are the input, and the next measurement the target."""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from medvid.statistics.forecasting import DAY_S, SERIES
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.visit_times import YEAR_S, read_horizon, read_visit_seconds
from medvid_standard.formats.joined import join
from medvid_standard.tables import TableColumn
from medvid_standard.tables.columns import format_rows

_NO_HORIZON_NOTE = (
    "to forecast a visit that has not happened, add dataset.horizon=6months or a date, or a row with only its "
    "group_id and visit_time"
)
_SAME_VISIT_S = DAY_S / 2
_LONG_GAP_S = 15 * YEAR_S  # a longer gap between visits gets a warning
_LONGEST_GAP_S = 40 * YEAR_S  # a longer one is an error

_TimedClips = list[tuple[float, int, Case]]
"""The clips of a patient, the oldest first, each with its time and its row."""

_Timing = tuple[float | None, tuple[float, ...]]
"""``fps`` and ``times_s`` of a case."""


@dataclass(frozen=True)
class Visit:
    """One visit of a patient.

    Attributes:
        time_s: time in seconds from an arbitrary start.
        clips: its recordings, in the order of their times, then of the table.
        value: the measured number; None if unknown.
    """

    time_s: float
    clips: tuple[Case, ...]
    value: float | None


@dataclass(frozen=True)
class ForecastTimes:
    """The times that ``predict`` forecasts for.

    Attributes:
        planned: by the name of a patient or a series, the rows of visits that have not happened.
        horizon: ``dataset.horizon``. With one, visits that have been measured are not forecast.
    """

    planned: Mapping[str, Sequence[int]]
    horizon: str = ""


def name_series(patient: str, series: str) -> str:
    """Return the prefix of the case ids of one series, such as a patient's left eye."""
    return f"{patient}/{series}" if series else patient


def make_forecast_output(target: str) -> OutputSpec:
    """Return the output to forecast: the number at the next visit."""
    return OutputSpec(name=f"next_{target}", task="regression", classes=(f"next_{target}",))


def list_histories(
    clips: Sequence[Case],
    target: str,
    column: TableColumn,
    rows: Mapping[str, int],
    forecast_times: ForecastTimes | None,
    listing: Listing,
) -> list[Case]:
    """Return a case for every visit except a patient's first.

    Such a case, ``<group_id>/visit-<k>``, contains the frames of all visits before the k-th, one after another, and the
    numbers measured at them; its target is the number at the k-th visit. Times within hours of each other are one
    examination, whose number is forecast once, from earlier examinations; k still counts every distinct time.

    Args:
        clips: the recordings, with ``visit_time``, and with the measurement as a target where it is known.
        target: the name of the measurement to forecast.
        column: the table's ``visit_time``, which receives notes.
        rows: the row of each clip in that column, by its id.
        forecast_times: adds cases without a target, ``<group_id>/in-<n>-days``, for times after the last measurement.
        listing: receives the visits that are skipped.

    Raises:
        DataError: no clip has a visit time, one cannot be read, or a visit has two numbers.
    """
    if not (seconds := read_visit_seconds(column)):
        raise DataError(
            f"{column.table}: no row has a visit_time, without which dataset.progression={target} cannot find the "
            "next visit. Fill the column visit_time with dates (2021-03-04) or numbers of days."
        )
    cases: list[Case] = []
    with_one_visit = []
    patients: dict[str, _TimedClips] = {}
    for clip in clips:
        if (row := rows[clip.case_id]) in seconds:
            series = name_series(clip.group_id, clip.metadata.get(SERIES, ""))
            patients.setdefault(series, []).append((seconds[row], row, clip))
        else:
            listing.skipped[clip.case_id] = "it has no visit_time"
    for timed in patients.values():
        timed.sort(key=lambda entry: entry[0])
        _check_gaps(timed, column)
    is_hourly = _is_hourly(patients, target, column)
    horizon = read_horizon(forecast_times.horizon, column) if forecast_times and forecast_times.horizon else None
    for series, timed in patients.items():
        examinations = _group_examinations(timed, target, is_hourly, column)
        forecasts = {} if horizon else _list_past_forecasts(series, examinations, target)
        if forecast_times:
            planned = [row for name in {series, timed[0][2].group_id} for row in forecast_times.planned.get(name, ())]
            times_s = [seconds[row] for row in planned if row in seconds]
            # Past visits that cannot be forecast are not worth reporting in a prediction.
            forecasts = {name: case for name, case in forecasts.items() if isinstance(case, Case)}
            forecasts |= _list_future_forecasts(series, examinations, target, times_s, horizon)
        if not forecasts:
            with_one_visit.append(series)
        cases += [case for case in forecasts.values() if isinstance(case, Case)]
        listing.skipped |= {name: reason for name, reason in forecasts.items() if isinstance(reason, str)}
    if not cases:
        listing.skipped |= dict.fromkeys(with_one_visit, "the patient (group_id) has only one visit")
    if forecast_times and all(case.targets for case in cases):
        listing.inform(_NO_HORIZON_NOTE)
    if cases and with_one_visit:
        count = len(with_one_visit)
        listing.inform(
            f"there is no later visit to forecast for {count} of the series: {join_truncated(with_one_visit)}"
        )
    return cases


def _list_past_forecasts(series: str, examinations: Sequence[Sequence[Visit]], target: str) -> dict[str, Case | str]:
    """Return by id the case of each examination but the first, or the reason why it has none."""
    forecasts: dict[str, Case | str] = {}
    past = list(examinations[0])
    for visits in examinations[1:]:
        name = f"{series}/visit-{len(past) + 1}"
        if (measured := next((visit.value for visit in visits if visit.value is not None), None)) is None:
            forecasts[name] = f"the visit has no {target} to forecast"
        elif all(visit.value is None for visit in past):
            forecasts[name] = f"no {target} is known for any earlier visit"
        else:
            forecasts[name] = _make_history_case(name, past, visits[0].time_s, measured, target)
        past += visits
    return forecasts


def _list_future_forecasts(
    series: str,
    examinations: Sequence[Sequence[Visit]],
    target: str,
    planned_s: Sequence[float],
    horizon: tuple[float, bool] | None,
) -> dict[str, Case | str]:
    """Return by id a case, or the reason for none, for each time after the last measurement.

    These times are the planned visits, the horizon, and later examinations without a measurement.
    """
    visits = [visit for examination in examinations for visit in examination]
    last_s = max((visit.time_s for visit in visits if visit.value is not None), default=None)
    if last_s is None:
        return {series: f"no {target} is known for any visit"}
    times_s = [*planned_s, *(examination[0].time_s for examination in examinations if examination[0].time_s > last_s)]
    if horizon:
        horizon_s, is_date = horizon
        times_s.append(horizon_s if is_date else last_s + horizon_s)
    forecasts: dict[str, Case | str] = {}
    if times_s and (times_s[-1] if horizon else max(times_s)) <= last_s:
        forecasts[series] = f"a planned visit or dataset.horizon is not after the last {target}: name a later date"
    for time_s in sorted(
        candidate_s for candidate_s in times_s if candidate_s > last_s
    ):  # earlier ones are missed appointments
        name = f"{series}/in-{(time_s - last_s) / DAY_S:g}-days"
        forecasts[name] = _make_history_case(
            name, [visit for visit in visits if visit.time_s < time_s], time_s, None, target
        )
    return forecasts


def _check_gaps(timed: _TimedClips, column: TableColumn) -> None:
    """Reject visits that are decades apart: one is a placeholder such as 1900-01-01, or in another format."""
    for (before, first, _), (after, second, _) in itertools.pairwise(timed):
        if after - before > _LONG_GAP_S:
            text = (
                f"a patient's visits in {format_rows((first, second))} are {(after - before) / YEAR_S:.0f} years "
                "apart: if one is a placeholder for an unknown date, empty it, and write all in one form, "
                "with the full year"
            )
            if after - before > _LONGEST_GAP_S:
                raise DataError(f"{column.table}, column {column.name}: {text}.")
            column.note(text)


def _collect_values(timed: _TimedClips, target: str) -> set[float]:
    """Return the numbers measured in these clips."""
    return {value for *_, clip in timed if isinstance(value := clip.targets.get(target), float)}


def _find_examination_starts(timed: _TimedClips) -> dict[float, float]:
    """Return when the examination of each time began: one lasts twelve hours, or a whole day if only that is given."""
    starts = {}
    start = -math.inf
    end = -math.inf
    for time_s, *_ in timed:
        if time_s >= end:
            has_time_of_day = time_s % DAY_S != 0
            start = time_s
            end = time_s + (_SAME_VISIT_S if has_time_of_day else DAY_S)
        starts[time_s] = start
    return starts


def _is_hourly(patients: Mapping[str, _TimedClips], target: str, column: TableColumn) -> bool:
    """Return whether the measurement changes within hours for any patient, as in intensive care, and warn if so."""
    for timed in patients.values():
        starts = _find_examination_starts(timed)
        for first, second in itertools.pairwise(entry for entry in timed if _collect_values([entry], target)):
            if starts[second[0]] <= first[0] < second[0] and len(_collect_values([first, second], target)) > 1:
                column.note(
                    f"{format_rows((first[1], second[1]))} are only hours apart but differ in {target}, "
                    "so each time of day counts as a visit. If such clips are of one examination, "
                    "its number would be forecast from itself: give them one date and one number"
                )
                return True
    return False


def _group_examinations(timed: _TimedClips, target: str, is_hourly: bool, column: TableColumn) -> list[list[Visit]]:
    """Return a `Visit` for each of a patient's times, grouped by examination. With ``is_hourly``, each is its own.

    Without grouping, a measurement could be forecast from an earlier clip of the very examination that measured it.
    """
    examinations: list[list[Visit]] = []
    starts = _find_examination_starts(timed)
    for _, simultaneous in itertools.groupby(timed, key=lambda entry: entry[0]):
        visit = _make_visit(list(simultaneous), target, column)
        if is_hourly or starts[visit.time_s] == visit.time_s:
            examinations.append([visit])
            continue
        column.note(
            f"a patient's clips that are only hours apart are taken for one visit, whose {target} is forecast "
            "only from earlier visits"
        )
        is_measured = any(earlier.value is not None for earlier in examinations[-1])
        examinations[-1].append(replace(visit, value=None) if is_measured else visit)
    return examinations


def _make_visit(timed: _TimedClips, target: str, column: TableColumn) -> Visit:
    """Return the `Visit` of clips with the same time. Raises `DataError` if their measurements differ."""
    values = _collect_values(timed, target)
    if len(values) > 1:
        raise DataError(
            f"{column.table}, {format_rows(row for _, row, _ in timed)}: "
            f"the clips of one patient and visit_time differ in {target}: "
            f"{' and '.join(f'{value:g}' for value in sorted(values))}. A visit has one. "
            "If they show two eyes or lesions, name the column that says which with dataset.series_column."
        )
    return Visit(timed[0][0], tuple(clip for *_, clip in timed), values.pop() if values else None)


def _make_history_case(name: str, past: Sequence[Visit], next_s: float, next_value: float | None, target: str) -> Case:
    """Return the visits so far as one case, whose target is the number at the next visit."""
    clips = [clip for visit in past for clip in visit.clips]
    last = clips[-1]
    start = past[0].time_s
    output_name = make_forecast_output(target).name
    measurements = tuple((visit.time_s - start, visit.value) for visit in past if visit.value is not None)
    timing = _join_timing(past, lambda clip: (clip.fps, clip.times_s))
    header_timing = _join_timing(past, lambda clip: clip.stated_timing)
    views = {clip.view for clip in clips}
    return Case(
        case_id=name,
        group_id=last.group_id,
        frames=sum(clip.frames for clip in clips),
        streams={"video": join([clip.streams["video"] for clip in clips], [clip.frames for clip in clips])},
        split=last.split,
        stratum=last.stratum,
        fps=timing[0],
        view=last.view if len(views) == 1 else "",
        pixel_aspect=clips[0].pixel_aspect,  # all are resized to the first
        visit_time=f"{next_s - start:.0f}",
        targets={} if next_value is None else {output_name: next_value},
        times_s=timing[1],
        header_timing=None if header_timing == timing else header_timing,
        history={output_name: measurements},
        metadata={"visits": str(len(past)), **last.metadata},
        notes=tuple(dict.fromkeys(note for clip in clips for note in clip.notes)),
    )


def _join_timing(past: Sequence[Visit], get_timing: Callable[[Case], _Timing]) -> _Timing:
    """Return the frame rate if all clips share one, and the time of each frame in seconds since the first visit.

    The frames of a clip without any timing all get the time of its visit.
    """
    rates = set()
    frame_times = []
    for visit in past:
        start_s = visit.time_s - past[0].time_s
        for clip in visit.clips:
            fps, times_s = get_timing(clip)
            if times_s:
                times = np.asarray(times_s, np.float64) - times_s[0]
                step = float(times[-1]) / max(1, clip.frames - 1)
            else:
                step = 1 / fps if fps else 0.0
                times = step * np.arange(clip.frames, dtype=np.float64)
            rates.add(fps)
            frame_times += (start_s + times).tolist()
            start_s += float(times[-1]) + step
    return rates.pop() if len(rates) == 1 else None, tuple(frame_times)
