"""The columns of a manifest that hold a target for the whole clip: classes, grades, numbers and anomalies.

`find_columns` makes a `TargetColumn` for each, whose ``read`` converts a cell. With the classes (cyst, mass), the
label ``mass`` becomes the index 1, and the multilabel cell ``cyst|mass`` becomes (1.0, 1.0).
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.measuring.vocabulary import find_term
from medvid_core.data.cases import Target
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.class_names import list_classes
from medvid_standard.datasets.manifest_parts.frame_labels import parse_clip_flag, read_anomaly
from medvid_standard.datasets.tables import read_number

Cells = dict[str, str]
NumberedRows = Sequence[tuple[int, Cells]]
"""Rows of a table by column, each with its line number."""


@dataclass(frozen=True, kw_only=True)
class LabelConfig:
    """The meaning of the columns of a table.

    Attributes:
        labels: the class names of ``label``, in order. Default: the names found in the data, sorted by value if they
            are numbers, and otherwise in natural order (``a2`` before ``a10``).
        ordinal: the labels are grades in rising order.
        multilabel: a cell of ``label`` may hold several labels, separated by ``|``; ``|`` alone means that none
            applies.
        targets: columns that hold a number to predict.
        frame_classes: the class names of ``frame_labels`` in order; default: those found, in natural order.
        unmarked: what the time without a frame label means: ``background`` if nothing happens in it, or ``unknown``.
            ``auto`` decides where the files show it, and otherwise stops.
        subjects: in event tables, read only the rows of these subjects. Default: all.
        observers: in event tables, read only the rows of these observers, or of these observations of BORIS.
    """

    labels: tuple[str, ...] = ()
    ordinal: bool = False
    multilabel: bool = False
    targets: tuple[str, ...] = ()
    frame_classes: tuple[str, ...] = ()
    unmarked: str = "auto"
    subjects: tuple[str, ...] = ()
    observers: tuple[str, ...] = ()


@dataclass(frozen=True)
class TargetColumn:
    """A manifest column that holds a prediction target. It has the same name as its output.

    Attributes:
        output: what a model predicts.
        has_frame_labels: whether the column may describe single frames.
    """

    output: OutputSpec
    has_frame_labels: bool = False

    def read(
        self, cells: Cells, clip: CineInfo, location: str, notes: list[Note]
    ) -> tuple[Target | None, tuple[float, ...]]:
        """Return a row's value for its clip (None without one) and for each of its frames (empty without any).

        Raises:
            DataError: the cell cannot be understood, or names a frame that the clip does not have.
        """
        name = self.output.name
        classes = self.output.classes
        text = cells.get(name, "")
        if not text:
            return None, ()
        if self.output.task == "regression":
            return read_number(cells, name, location), ()
        if self.output.task == "multilabel":
            present = split_labels(text)
            return tuple(float(label in present) for label in classes), ()
        if self.output.task == "anomaly":
            abnormal, per_frame = read_anomaly(text, clip, f"{location}, column {name}", notes)
            return abnormal, per_frame if self.has_frame_labels else ()
        return classes.index(text), ()


def find_columns(rows: NumberedRows, config: LabelConfig, table_path: Path) -> list[TargetColumn]:
    """Return the columns that are filled in any row, in the order label, numbers, anomaly.

    Raises:
        DataError: if a cell cannot be understood, a label is not among the configured ones, or all are the same.
        ConfigError: if settings contradict each other, or two outputs would have the same name.
    """
    columns = [_find_label_column(rows, config, table_path)]
    columns += [find_number_column(rows, name, table_path) for name in config.targets]
    columns.append(_find_anomaly_column(rows))
    filled_columns = [column for column in columns if column]
    names = ["mask", *(column.output.name for column in filled_columns)]
    duplicate = next((name for name, count in Counter(names).items() if count > 1), None)
    if duplicate:
        raise ConfigError(f"dataset.targets={list(config.targets)}: {duplicate!r} would be predicted twice.")
    return filled_columns


def _list_filled_cells(rows: NumberedRows, column: str) -> list[tuple[int, str]]:
    """Return the row number and text of each non-empty cell of a column."""
    return [(number, cells[column]) for number, cells in rows if cells.get(column)]


def split_labels(text: str) -> list[str]:
    """Return the labels in a cell that may hold several."""
    return [label.strip() for label in text.split("|") if label.strip()]


def _find_label_column(rows: NumberedRows, config: LabelConfig, table_path: Path) -> TargetColumn | None:
    """Return the column ``label`` as a classification, ordinal or multilabel target; None if it is empty."""
    if config.ordinal and config.multilabel:
        raise ConfigError("dataset.ordinal and dataset.multilabel cannot both be true: grades exclude one another.")
    cells = _list_filled_cells(rows, "label")
    if not cells:
        return None
    if config.multilabel:
        task = "multilabel"
        labels = [(number, label) for number, text in cells for label in split_labels(text)]
    else:
        task = "ordinal" if config.ordinal else "classification"
        labels = cells
    configured = config.labels
    if config.multilabel and not configured and (trained_model := NewData.get_current()):
        model_classes = trained_model.list_classes(task)
        if {name for _, name in labels} < {*model_classes}:  # the labels that no row has are taken to apply to none
            configured = model_classes
            trained_model.inherited_settings["labels"] = model_classes  # reported to the user
    names = list_classes(labels, configured, "labels", table_path, min_classes=1 if config.multilabel else 2)
    return TargetColumn(OutputSpec(name="label", task=task, classes=names))


def make_column_error(table_path: Path, name: str, setting: str, columns: Sequence[str]) -> DataError:
    """Return the error for a setting that names none of the columns of a table."""
    synonyms = [column for column in columns if find_term(name) and find_term(column) is find_term(name)]
    hint = f" Here it is called {synonyms[0]!r}: name that instead." if synonyms else did_you_mean(name, columns)
    return DataError(
        f"{table_path} has no column {name!r}, which dataset.{setting} names.{hint} Columns found: "
        f"{join_truncated(columns, 40)}."
    )


def find_number_column(rows: NumberedRows, name: str, table_path: Path, setting: str = "targets") -> TargetColumn:
    """Return the column named by a setting, with a number for each clip.

    Raises:
        DataError: if the column is missing or empty.
    """
    if not any(name in cells for _, cells in rows):
        raise make_column_error(table_path, name, setting, sorted({column for _, cells in rows for column in cells}))
    if not _list_filled_cells(rows, name):
        raise DataError(f"{table_path}: the column {name!r}, which dataset.{setting} names, is empty in every row.")
    return TargetColumn(OutputSpec(name=name, task="regression", classes=(name,)))


def _find_anomaly_column(rows: NumberedRows) -> TargetColumn | None:
    """Return the column ``anomaly``, which marks abnormal clips or frames; None if it is empty."""
    texts = {text for _, text in _list_filled_cells(rows, "anomaly")}
    if not texts:
        return None
    has_frame_labels = any(parse_clip_flag(text) is None for text in texts)
    return TargetColumn(OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",)), has_frame_labels)
