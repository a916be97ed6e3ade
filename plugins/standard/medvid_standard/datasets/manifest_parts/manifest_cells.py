"""Bring the cells of one column of a manifest into a standard form.

| column                 | as typed         | standard form |
| ---------------------- | ---------------- | ------------- |
| ``file``               | ``7``            | ``007.mp4``   |
| ``spacing_mm``         | ``0,3 x 0,4 mm`` | ``0.3 0.4``   |
| ``fps``                | ``50/2``         | ``25.0``      |

Each ``normalise_…`` function returns the new texts by row number. `complete_files` edits the table in place.
"""

import functools
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from medvid.measuring.names import normalise_characters
from medvid.measuring.quantities import find_quantity
from medvid.media.formats import strip_media_suffix
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.labels import split_labels
from medvid_standard.tables import ParsedTable, TableColumn, is_table
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.headers import split_header
from medvid_standard.tables.numbers import conversion_factor, parse_number_cell
from medvid_standard.tables.outliers import note_other_scale
from medvid_standard.tables.ranges import drop_impossible_values
from medvid_standard.tables.spellings import is_placeholder, quote_spellings

_NUMBER_SEPARATOR = re.compile(r",? +(?=[\d.])|[x×\\;]")
_CellsByRow = Mapping[int, dict[str, str]]


def complete_files(table: ParsedTable) -> None:
    """Complete file names that lack the suffix or leading zeros, or differ in case, if exactly one file matches."""
    index_folder = functools.cache(_index_short_names)
    completed_rows = []
    manifest_folder = str(table.path.parent)
    for number, cells in table.rows:
        if not os.path.lexists(os.path.join(manifest_folder, cells["file"])):
            path = Path(cells["file"].replace("\\", "/"))
            matches = index_folder(table.path.parent / path.parent).get(path.name.casefold(), set())
            if len(matches) == 1:
                (file_name,) = matches
                cells["file"] = path.with_name(file_name).as_posix()
                completed_rows.append(number)
    if completed_rows:
        table.column("file").add_note(
            f"a name fits no file exactly in {format_rows(completed_rows)}, so the only file with that name, apart "
            "from extension, case and leading zeros, was taken"
        )


def _index_short_names(folder: Path) -> dict[str, set[str]]:
    """Map each short form of a name to the files in a folder that it may mean: "7" → {"007.mp4"}."""
    names: dict[str, set[str]] = {}
    with suppress(OSError):
        for path in folder.iterdir():
            if is_table(path):
                continue
            for key in (path.name, strip_media_suffix(path)):
                names.setdefault(key.casefold(), set()).add(path.name)
                if key.isdecimal():  # a spreadsheet turns 007 into 7
                    names.setdefault(key.lstrip("0") or "0", set()).add(path.name)
    return names


def normalise_ids(column: TableColumn, kind: str, cells_by_row: _CellsByRow) -> dict[int, str]:
    """Return the id of each row in a canonical spelling. Raises if two spellings of one id are in different splits."""
    ids = column.ids(kind)
    first_row_by_id: dict[str, int] = {}
    for number, canonical_id in ids.items():
        if not (split := cells_by_row[number].get("split")):
            continue
        first_row = first_row_by_id.setdefault(canonical_id, number)
        first_split = cells_by_row[first_row]["split"]
        first_spelling = column.texts[first_row]
        spelling = column.texts[number]
        if first_split != split and first_spelling != spelling:
            raise DataError(
                f"{column.format_location(number)}: "
                f"{quote_spellings((first_spelling, spelling))} look like one {kind}, but are in {first_split} "
                f"(row {first_row}) and {split}. Put both in one split, "
                "or give them ids that differ in more than case and zeros."
            )
    return ids


def normalise_labels(column: TableColumn, classes: Sequence[str], multilabel: bool) -> dict[int, str]:
    """Return the canonical class name of each row, or its sorted labels joined by ``|``."""
    labels_by_row = {number: split_labels(text) if multilabel else [text] for number, text in column.texts.items()}
    all_labels = [label for row_labels in labels_by_row.values() for label in row_labels]
    canonical = column.classes(classes, "labels", all_labels)
    labels = {}
    for number, row_labels in labels_by_row.items():
        names = sorted({canonical[label] for label in row_labels})
        if all(names):
            labels[number] = "|".join(names) or "|"  # a bar alone: none applies
    return labels


def normalise_numbers(table: ParsedTable, name: str, is_only_number: bool) -> dict[int, str]:
    """Return the cells of a numeric column in a form that `float` can parse.

    Units may be in a column ``<name>_unit`` or, if this is the only numeric column, in a column ``unit``.
    """
    column = table.column(name)
    candidates = (f"{name}_unit".lower(), "unit" if is_only_number else "")
    _, first_cells = table.rows[0]
    unit_columns = [candidate for candidate in candidates if candidate in first_cells]
    known_quantity = find_quantity(name) or find_quantity(column.name)
    units = {}
    if unit_columns:
        units = {number: text.lower() for number, text in table.column(unit_columns[0]).texts.items()}
    if unit_columns == ["unit"]:  # it may also mean a hospital ward
        units = {number: unit for number, unit in units.items() if known_quantity and unit in known_quantity.sizes}
    texts = {}
    for number, value in drop_impossible_values(column, column.numbers(), known_quantity, units).items():
        text = column.texts[number]
        texts[number] = text if text.isascii() and text.isdecimal() else repr(value)
    return texts


def normalise_scales(column: TableColumn, max_values: int, unit: str) -> dict[int, str]:
    """Return frame rates or pixel sizes, converted to ``unit``, as numbers separated by spaces."""
    header_unit = split_header(column.name)[1] or unit
    values_by_row = {
        row: _parse_positive_numbers(text, max_values, unit, header_unit, column.format_location(row))
        for row, text in column.texts.items()
    }
    note_other_scale(column, {row: values[0] for row, values in values_by_row.items() if values})
    return {row: " ".join(map(repr, values)) for row, values in values_by_row.items()}


def _parse_positive_numbers(text: str, max_values: int, unit: str, header_unit: str, location: str) -> list[float]:
    r"""Read up to ``max_values`` positive numbers, as in ``0.3``, ``0,3 x 0,4 mm``, ``[0.3, 0.4]`` or ``0.3\0.4``.

    They are converted to ``unit`` from the unit in the cell or, without one, from ``header_unit``.
    """
    if header_unit == "fps" and (ratio := re.fullmatch(r"([1-9]\d{0,8})/([1-9]\d{0,8})", text)):
        return [int(ratio[1]) / int(ratio[2])]  # such as 30000/1001, as ffprobe prints a rate
    plain_text = normalise_characters(text).lower().strip("[]()")
    tokens = [] if is_placeholder(text) else _NUMBER_SEPARATOR.split(plain_text)
    numbers = [parse_number_cell(token.strip()) for token in tokens if token.strip()]
    readable_numbers = [number for number in numbers if number]
    cell_unit = next((number.unit for number in readable_numbers if number.unit), header_unit)
    if (scale := conversion_factor(cell_unit, unit)) is None:
        raise DataError(f"{location}: the unit of {text[:60]!r} is {cell_unit}. Write it in {unit}.")
    values = [number.value for number in readable_numbers]
    # In a frame rate, 1,000 may be one or a thousand.
    is_ambiguous = unit == "fps" and any(
        number.is_ambiguous and number.decimal_mark == "," for number in readable_numbers
    )
    are_all_readable = len(values) == len(numbers)
    has_non_positive = min(values, default=1) <= 0
    if is_ambiguous or not are_all_readable or len(values) > max_values or has_non_positive:
        raise DataError(
            f"{location}: {text[:60]!r} is not {'one number' if max_values == 1 else 'one or two numbers'} above 0."
        )
    return [value * scale for value in values]
