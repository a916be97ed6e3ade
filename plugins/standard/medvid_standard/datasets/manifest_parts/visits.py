"""Longitudinal cases for forecasting: a patient's visits so far are the input, and the next measurement the target.

With ``dataset.progression=ef``, this manifest gives two cases::

    file,group_id,visit_time,ef
    a.mp4,p1,2020-01-10,60
    b.mp4,p1,2021-01-15,55
    c.mp4,p1,2022-02-01,48

``p1/visit-2`` has the frames of a.mp4 and the value 60 as input, and the target 55. ``p1/visit-3`` has the frames of
a.mp4 and b.mp4 and the values 60 and 55 as input, and the target 48.

Terms:

- A *visit* is the clips of a patient that have exactly the same time.
- An *examination* is one or more visits that are only hours apart. Its measurement is forecast once.
- A *series* is what is followed over time: a patient or, with ``dataset.series_column``, one eye or lesion of theirs.

Throughout, ``target`` is the name of the measurement, and ``column`` is the manifest's ``visit_time``, which collects
warnings for the user.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.statistics.forecasting import DAY_S, SERIES
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.examinations import (
    TimedClip,
    Visit,
    check_gaps,
    detect_hourly_changes,
    group_examinations,
)
from medvid_standard.datasets.manifest_parts.visit_times import read_horizon, read_visit_seconds
from medvid_standard.formats.joined import join
from medvid_standard.tables import TableColumn

_NO_HORIZON_NOTE = (
    "To forecast a visit that has not happened, add dataset.horizon=6months or a date, or a row with only its group_id "
    "and visit_time."
)


class _Forecasts(NamedTuple):
    """The cases of one series by id, and the reason for each case that cannot be made."""

    cases: dict[str, Case]
    skipped: dict[str, str]


class _Timing(NamedTuple):
    """The frame rate of a case and the time of each frame, as in `Case`."""

    fps: float | None
    times_s: tuple[float, ...]


@dataclass(frozen=True)
class ForecastTimes:
    """The times that ``predict`` forecasts for.

    Attributes:
        planned_rows: by the name of a patient or a series, the rows of visits that have not happened.
        horizon: ``dataset.horizon``. With one, visits that have been measured are not forecast.
    """

    planned_rows: Mapping[str, Sequence[int]]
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
    clips_by_series = _group_by_series(clips, rows, seconds, listing)
    for timed_clips in clips_by_series.values():
        check_gaps(timed_clips, column)
    is_hourly = detect_hourly_changes(clips_by_series, target, column)
    horizon = read_horizon(forecast_times.horizon, column) if forecast_times and forecast_times.horizon else None

    cases: list[Case] = []
    single_visit_series = []
    for series, timed_clips in clips_by_series.items():
        examinations = group_examinations(timed_clips, target, is_hourly, column)
        forecasts = _Forecasts({}, {}) if horizon else _list_past_forecasts(series, examinations, target)
        if forecast_times:
            patient = timed_clips[0].clip.group_id
            planned_rows = [row for name in {series, patient} for row in forecast_times.planned_rows.get(name, ())]
            planned_s = [seconds[row] for row in planned_rows if row in seconds]
            future = _list_future_forecasts(series, examinations, target, planned_s, horizon)
            # Past visits that cannot be forecast are not worth reporting in a prediction.
            forecasts = _Forecasts(forecasts.cases | future.cases, future.skipped)
        if not forecasts.cases and not forecasts.skipped:
            single_visit_series.append(series)
        cases += forecasts.cases.values()
        listing.skipped |= forecasts.skipped

    has_future_forecast = any(not case.targets for case in cases)
    if forecast_times and not has_future_forecast:
        listing.inform(_NO_HORIZON_NOTE)
    _report_single_visits(single_visit_series, listing, has_cases=bool(cases))
    return cases


def _report_single_visits(series_names: Sequence[str], listing: Listing, *, has_cases: bool) -> None:
    """Mention the series with only one visit. If there is no case at all, they are recorded as the reason."""
    if not has_cases:
        listing.skipped |= dict.fromkeys(series_names, "the patient (group_id) has only one visit")
    elif series_names:
        listing.inform(
            f"There is no later visit to forecast for {len(series_names)} of the series: "
            f"{join_truncated(series_names)}."
        )


def _group_by_series(
    clips: Sequence[Case], row_by_case: Mapping[str, int], seconds_by_row: Mapping[int, float], listing: Listing
) -> dict[str, list[TimedClip]]:
    """Return the clips of each series, the oldest first. Those without a time are recorded in ``listing.skipped``."""
    clips_by_series: dict[str, list[TimedClip]] = {}
    for clip in clips:
        row = row_by_case[clip.case_id]
        if row in seconds_by_row:
            series = name_series(clip.group_id, clip.metadata.get(SERIES, ""))
            clips_by_series.setdefault(series, []).append(TimedClip(seconds_by_row[row], row, clip))
        else:
            listing.skipped[clip.case_id] = "it has no visit_time"
    for timed_clips in clips_by_series.values():
        timed_clips.sort(key=lambda timed_clip: timed_clip.time_s)
    return clips_by_series


def _list_past_forecasts(series: str, examinations: Sequence[Sequence[Visit]], target: str) -> _Forecasts:
    """Return a case for each examination but the first, if it and an earlier one have a measurement."""
    forecasts = _Forecasts({}, {})
    past_visits = list(examinations[0])
    for visits in examinations[1:]:
        name = f"{series}/visit-{len(past_visits) + 1}"
        next_value = next((visit.value for visit in visits if visit.value is not None), None)
        if next_value is None:
            forecasts.skipped[name] = f"the visit has no {target} to forecast"
        elif all(visit.value is None for visit in past_visits):
            forecasts.skipped[name] = f"no {target} is known for any earlier visit"
        else:
            forecasts.cases[name] = _make_history_case(name, past_visits, visits[0].time_s, next_value, target)
        past_visits += visits
    return forecasts


def _list_future_forecasts(
    series: str,
    examinations: Sequence[Sequence[Visit]],
    target: str,
    planned_s: Sequence[float],
    horizon: tuple[float, bool] | None,
) -> _Forecasts:
    """Return a case without a target for each time after the last measurement.

    These times are the planned visits, later examinations without a measurement, and the horizon, which is a pair:
    seconds, and whether these are a date instead of a duration.
    """
    visits = [visit for examination in examinations for visit in examination]
    last_s = max((visit.time_s for visit in visits if visit.value is not None), default=None)
    if last_s is None:
        return _Forecasts({}, {series: f"no {target} is known for any visit"})
    unmeasured_s = [examination[0].time_s for examination in examinations if examination[0].time_s > last_s]
    times_s = [*planned_s, *unmeasured_s]
    if horizon:
        horizon_s, is_date = horizon
        horizon_time_s = horizon_s if is_date else last_s + horizon_s
        times_s.append(horizon_time_s)
        is_too_early = horizon_time_s <= last_s
    else:
        is_too_early = bool(times_s) and max(times_s) <= last_s
    forecasts = _Forecasts({}, {})
    if is_too_early:
        forecasts.skipped[series] = (
            f"a planned visit or dataset.horizon is not after the last {target}: name a later date"
        )
    for time_s in sorted(times_s):
        if time_s > last_s:  # earlier times are missed appointments
            name = f"{series}/in-{(time_s - last_s) / DAY_S:g}-days"
            past = [visit for visit in visits if visit.time_s < time_s]
            forecasts.cases[name] = _make_history_case(name, past, time_s, None, target)
    return forecasts


def _make_history_case(name: str, past: Sequence[Visit], next_s: float, next_value: float | None, target: str) -> Case:
    """Return the visits so far as one case, whose target is the number at the next visit."""
    clips = [clip for visit in past for clip in visit.clips]
    last_clip = clips[-1]
    start_s = past[0].time_s
    output_name = make_forecast_output(target).name
    measurements = tuple((visit.time_s - start_s, visit.value) for visit in past if visit.value is not None)
    timing = _join_timing(past, lambda clip: (clip.fps, clip.times_s))
    header_timing = _join_timing(past, lambda clip: clip.stated_timing)
    views = {clip.view for clip in clips}
    return Case(
        case_id=name,
        group_id=last_clip.group_id,
        frames=sum(clip.frames for clip in clips),
        streams={"video": join([clip.streams["video"] for clip in clips], [clip.frames for clip in clips])},
        split=last_clip.split,
        stratum=last_clip.stratum,
        fps=timing.fps,
        view=last_clip.view if len(views) == 1 else "",
        pixel_aspect=clips[0].pixel_aspect,  # all are resized to the first
        visit_time=f"{next_s - start_s:.0f}",
        targets={} if next_value is None else {output_name: next_value},
        times_s=timing.times_s,
        header_timing=None if header_timing == timing else (header_timing.fps, header_timing.times_s),
        history={output_name: measurements},
        metadata={"visits": str(len(past)), **last_clip.metadata},
        notes=tuple(dict.fromkeys(note for clip in clips for note in clip.notes)),
    )


def _join_timing(
    past: Sequence[Visit], get_timing: Callable[[Case], tuple[float | None, tuple[float, ...]]]
) -> _Timing:
    """Return the frame rate if all clips share one, and the time of each frame in seconds since the first visit.

    ``get_timing`` returns a clip's frame rate and frame times. The clips of one visit play one after another, and the
    frames of a clip without any timing all get the same time.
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
    common_fps = rates.pop() if len(rates) == 1 else None
    return _Timing(common_fps, tuple(frame_times))
