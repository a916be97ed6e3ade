"""Read a manifest whose rows are patients' visits, in order to forecast a measurement (``dataset.progression``).

```text
file,group_id,visit_time,ef
a.mp4,p1,2020-01-10,60      a recorded visit
b.mp4,p1,2021-01-15,55      a recorded visit
,p1,2022-02-01,             a planned visit: it has no file yet
```

This module makes a case of each recorded visit. `list_histories` then joins the visits of each *series*, which is what
is followed over time: a patient or, with ``dataset.series_column``, one eye or lesion of theirs.
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid.statistics.forecasting import SERIES
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.divided_cases import find_undivided_id
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.history_case import make_forecast_output
from medvid_standard.datasets.manifest_parts.labels import (
    find_number_column,
    make_column_error,
)
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import (
    ManifestRow,
)
from medvid_standard.datasets.manifest_parts.row_reader import RowReader
from medvid_standard.datasets.manifest_parts.visits import ForecastTimes, list_histories, name_series
from medvid_standard.tables import ParsedTable

_VISITS_LAYOUT = "several visits of a patient (group_id), each with a visit_time and the number to forecast"


def list_forecasts(
    table: ParsedTable,
    rows: Sequence[ManifestRow],
    config: ManifestConfig,
    listing: Listing,
    includes_future_visits: bool = False,
) -> tuple[list[Case], list[OutputSpec]]:
    """List the cases for forecasting: each is a patient's history, the clips of consecutive visits joined together.

    ``includes_future_visits`` adds cases that forecast visits whose targets are still unknown.
    """
    target_name = config.progression
    if config.targets:
        raise ConfigError(
            f"dataset.progression={target_name} forecasts one number, and dataset.targets={list(config.targets)} "
            "names others. Remove one of the two settings."
        )
    target_column = find_number_column(
        [(row.number, row.extra) for row in rows], target_name, table.path, "progression"
    )
    series_by_row = _read_series(table, rows, config.series_column)
    recorded_rows, planned_rows = _separate_planned_visits(rows, series_by_row)

    visits, rows_of_visits = RowReader(listing, config.covariates, target_columns=[target_column]).read(recorded_rows)
    divided_visits = listing.make_index(visits).cases  # a folder of frames may hold several recordings
    row_by_id = {visit.case_id: row.number for visit, row in zip(visits, rows_of_visits, strict=True)}
    row_numbers = {visit.case_id: row_by_id[find_undivided_id(visit.case_id, row_by_id)] for visit in divided_visits}

    _skip_plans_without_clips(planned_rows, visits, listing)

    forecast_times = ForecastTimes(planned_rows, config.horizon) if includes_future_visits else None
    visit_times = table.column("visit_time")
    cases = list_histories(divided_visits, target_name, visit_times, row_numbers, forecast_times, listing)
    listing.layout = _VISITS_LAYOUT
    return cases, [make_forecast_output(target_name)]


def _skip_plans_without_clips(planned_rows: dict[str, list[int]], visits: Sequence[Case], listing: Listing) -> None:
    """Record as skipped the planned visits of a series that has no recorded visit."""
    recorded_series = {name_series(visit.group_id, visit.metadata.get(SERIES, "")) for visit in visits}
    recorded_series |= {name_series(visit.group_id, "") for visit in visits}  # a plan for all series of a patient
    for series_name in sorted(planned_rows.keys() - recorded_series):
        first_row = planned_rows[series_name][0]
        listing.skipped[f"row {first_row}"] = "it is a planned visit, but no clip has its group_id and series"


def _separate_planned_visits(
    rows: Sequence[ManifestRow], series_by_row: dict[int, str]
) -> tuple[list[ManifestRow], dict[str, list[int]]]:
    """Return the rows that have a file, and the numbers of the other rows by the name of their series."""
    recorded_rows: list[ManifestRow] = []
    planned_rows: dict[str, list[int]] = {}
    for row in rows:
        if not row.cells["file"]:
            series_name = name_series(row.cells.get("group_id", ""), series_by_row.get(row.number, ""))
            planned_rows.setdefault(series_name, []).append(row.number)
        elif series_by_row:
            recorded_rows.append(replace(row, extra=row.extra | {SERIES: series_by_row[row.number]}))
        else:
            recorded_rows.append(row)
    return recorded_rows, planned_rows


def _read_series(table: ParsedTable, rows: Sequence[ManifestRow], name: str) -> dict[int, str]:
    """Return the series of each row number, with spellings unified. A planned visit without one applies to all."""
    if not name:
        return {}
    if name not in table.found:
        raise make_column_error(table.path, name, "series_column", table.header)
    column = table.column(name)
    if empty := [row.number for row in rows if row.cells["file"] and row.number not in column.texts]:
        raise DataError(f"{column.format_location(empty[0])}: it is empty. Say which series the clip belongs to.")
    canonical = column.unify_spellings()
    return {number: canonical[text] for number, text in column.texts.items()}
