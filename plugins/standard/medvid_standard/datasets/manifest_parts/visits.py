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

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from medvid.statistics.forecasting import DAY_S, SERIES
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.examinations import (
    TimedClip,
    Visit,
    check_gaps,
    detect_hourly_changes,
    group_examinations,
)
from medvid_standard.datasets.manifest_parts.history_case import make_history_case
from medvid_standard.datasets.manifest_parts.visit_times import Horizon, read_horizon, read_visit_seconds
from medvid_standard.tables import TableColumn

_NO_HORIZON_NOTE = (
    "To forecast a visit that has not happened, add dataset.horizon=6months or a date, or a row with only its group_id "
    "and visit_time."
)


class _Forecasts(NamedTuple):
    """The cases of one series by id, and the reason for each case that cannot be made."""

    cases: dict[str, Case]
    skipped: dict[str, str]


@dataclass(frozen=True)
class ForecastTimes:
    """The times that ``predict`` forecasts for.

    Attributes:
        planned_rows: by the name of a patient or a series, the rows of visits that have not happened.
        horizon: ``dataset.horizon``. With one, visits that have been measured are not forecast.
    """

    planned_rows: Mapping[str, Sequence[int]]
    horizon: str = ""

    def list_planned_times(self, series: str, patient: str, seconds_by_row: Mapping[int, float]) -> list[float]:
        """Return the times of the visits that are planned for a series, or for all series of its patient."""
        rows = [row for name in {series, patient} for row in self.planned_rows.get(name, ())]
        return [seconds_by_row[row] for row in rows if row in seconds_by_row]


def name_series(patient: str, series: str) -> str:
    """Return the prefix of the case ids of one series, such as a patient's left eye."""
    return f"{patient}/{series}" if series else patient


def list_histories(
    clips: Sequence[Case],
    target: str,
    column: TableColumn,
    row_by_case: Mapping[str, int],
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
        row_by_case: the row of each clip in that column, by its id.
        forecast_times: adds cases without a target, ``<group_id>/in-<n>-days``, for times after the last measurement.
        listing: receives the visits that are skipped.

    Raises:
        DataError: no clip has a visit time, one cannot be read, or a visit has two numbers.
    """
    seconds_by_row = read_visit_seconds(column)
    if not seconds_by_row:
        raise DataError(
            f"{column.table}: no row has a visit_time, without which dataset.progression={target} cannot find the "
            "next visit. Fill the column visit_time with dates (2021-03-04) or numbers of days."
        )
    clips_by_series = _group_by_series(clips, row_by_case, seconds_by_row, listing)
    for timed_clips in clips_by_series.values():
        check_gaps(timed_clips, column)
    is_hourly = detect_hourly_changes(clips_by_series, target, column)  # if so, every visit is an examination
    horizon = None
    if forecast_times and forecast_times.horizon:
        horizon = read_horizon(forecast_times.horizon, column)

    cases: list[Case] = []
    single_visit_series = []
    for series, timed_clips in clips_by_series.items():
        examinations = group_examinations(timed_clips, target, is_hourly, column)
        if forecast_times:
            patient = timed_clips[0].clip.group_id
            planned_s = forecast_times.list_planned_times(series, patient, seconds_by_row)
            forecasts = _list_forecasts_to_predict(series, examinations, target, planned_s, horizon)
        else:
            forecasts = _list_past_forecasts(series, examinations, target)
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
    forecasts = _Forecasts(cases={}, skipped={})
    past_visits = list(examinations[0])
    for visits in examinations[1:]:
        name = f"{series}/visit-{len(past_visits) + 1}"
        next_value = next((visit.value for visit in visits if visit.value is not None), None)
        if next_value is None:
            forecasts.skipped[name] = f"the visit has no {target} to forecast"
        elif all(visit.value is None for visit in past_visits):
            forecasts.skipped[name] = f"no {target} is known for any earlier visit"
        else:
            forecasts.cases[name] = make_history_case(name, past_visits, visits[0].time_s, next_value, target)
        past_visits += visits
    return forecasts


def _list_forecasts_to_predict(
    series: str,
    examinations: Sequence[Sequence[Visit]],
    target: str,
    planned_s: Sequence[float],
    horizon: Horizon | None,
) -> _Forecasts:
    """Return the cases for ``predict``: those for future times and, without a horizon, also those for past visits."""
    # Past visits that cannot be forecast are not worth reporting in a prediction, so their reasons are dropped.
    past_cases = {} if horizon else _list_past_forecasts(series, examinations, target).cases
    future = _list_future_forecasts(series, examinations, target, planned_s, horizon)
    return _Forecasts(past_cases | future.cases, future.skipped)


def _list_future_forecasts(
    series: str,
    examinations: Sequence[Sequence[Visit]],
    target: str,
    planned_s: Sequence[float],
    horizon: Horizon | None,
) -> _Forecasts:
    """Return a case without a target for each time after the last measurement.

    These times are the planned visits, later examinations without a measurement, and the horizon.
    """
    visits = [visit for examination in examinations for visit in examination]
    last_measured_s = max((visit.time_s for visit in visits if visit.value is not None), default=None)
    if last_measured_s is None:
        return _Forecasts(cases={}, skipped={series: f"no {target} is known for any visit"})
    examination_starts_s = [examination[0].time_s for examination in examinations]
    unmeasured_s = [start_s for start_s in examination_starts_s if start_s > last_measured_s]
    times_s = [*planned_s, *unmeasured_s]
    if horizon:
        horizon_s = horizon.seconds if horizon.is_date else last_measured_s + horizon.seconds
        times_s.append(horizon_s)
        is_too_early = horizon_s <= last_measured_s
    else:
        is_too_early = bool(times_s) and max(times_s) <= last_measured_s

    skipped = {}
    if is_too_early:
        skipped[series] = f"a planned visit or dataset.horizon is not after the last {target}: name a later date"
    cases = {}
    for time_s in sorted(times_s):
        if time_s > last_measured_s:  # earlier times are missed appointments
            name = f"{series}/in-{(time_s - last_measured_s) / DAY_S:g}-days"
            past = [visit for visit in visits if visit.time_s < time_s]
            cases[name] = make_history_case(name, past, next_s=time_s, next_value=None, target=target)
    return _Forecasts(cases, skipped)
