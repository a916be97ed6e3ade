"""Turn the cells of a case's row in ``predictions.csv`` into the titles and texts of its result card.

A column is named ``KIND/OUTPUT``, or ``KIND/OUTPUT/LABEL``:

    cells of the row                   title                     text
    predicted/view = a4c               Predicted view            a4c
    lower/ef = 48.2, upper/ef = 61.5   90 % interval of ef       48.2 to 61.5
    highest_score/anomaly = 0.83       Highest score anomaly     0.83
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from medvid.formatting import UNDEFINED


def describe_predictions(row: Mapping[str, Any], units: Mapping[str, str]) -> dict[str, str]:
    """Return the text of each prediction by its title. One with a reason under ``withheld/NAME`` is omitted."""
    texts = {}
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if kind == "predicted" and not _is_empty(cell) and not row.get(f"withheld/{name}"):
            texts[name_prediction(name)] = f"{_format_cell(cell)} {units.get(name, '')}".rstrip()
    if not _is_empty(row.get("lesion_count")):
        texts["Lesions found"] = str(row["lesion_count"])
    return texts


def name_prediction(name: str) -> str:
    """Return the title of a prediction: ``volume/edv`` gives "Predicted volume, edv"."""
    return f"Predicted {name.replace('/', ', ')}"


def list_scores_and_intervals(row: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the title and text of the anomaly scores, prediction intervals and forecast horizons in a CSV row."""
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if _is_empty(cell):
            continue
        if kind in ("score", "highest_score", "alarm"):
            yield f"{kind.capitalize().replace('_', ' ')} {name.replace('/', ', ')}", _format_cell(cell)
        elif kind == "lower":
            yield f"90 % interval of {name}", f"{_format_cell(cell)} to {_format_cell(row[f'upper/{name}'])}"
        elif kind == "days_ahead":
            yield "Days after the last measurement", _format_cell(cell)


def make_table(header: Iterable[str], rows: Iterable[Iterable[Any]]) -> list[Sequence[Any]]:
    """Return the header and the rows without the columns that hold nothing, and with a dash in each empty cell."""
    filled_rows = ([UNDEFINED if _is_empty(cell) else cell for cell in row] for row in rows)
    # Transpose to columns, each beginning with its title, drop those with only dashes, and transpose back.
    columns = [column for column in zip(header, *filled_rows, strict=True) if set(column[1:]) - {UNDEFINED}]
    return list(zip(*columns, strict=True))


def _is_empty(cell: object) -> bool:
    return cell in (None, "") or (isinstance(cell, float) and math.isnan(cell))


def _format_cell(cell: object) -> str:
    return f"{cell:.4g}" if isinstance(cell, float) else str(cell)
