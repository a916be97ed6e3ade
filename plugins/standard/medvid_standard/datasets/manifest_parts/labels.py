"""Annotations in a manifest other than masks: classes, grades, numbers, anomalies."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.measuring.vocabulary import term
from medvid_core.data.cases import Target
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, did_you_mean, few
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.class_names import list_classes
from medvid_standard.datasets.manifest_parts.frame_labels import of_whole_clip, read_anomaly
from medvid_standard.datasets.tables import read_number

Cells = dict[str, str]
Numbered = Sequence[tuple[int, Cells]]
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
        subjects: in tables of time, read only the rows of these subjects. Default: all.
        observers: in tables of time, read only the rows of these observers, or of these observations of BORIS.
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
class Column:
    """One column with something to predict, which has the name of its output.

    Attributes:
        output: what a model predicts.
        frames: whether the column may describe single frames.
    """

    output: OutputSpec
    frames: bool = False

    def read(
        self, cells: Cells, clip: CineInfo, where: str, notes: list[Note]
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
            return read_number(cells, name, where), ()
        if self.output.task == "multilabel":
            present = split_labels(text)
            return tuple(float(label in present) for label in classes), ()
        if self.output.task == "anomaly":
            abnormal, of_frames = read_anomaly(text, clip, f"{where}, column {name}", notes)
            return abnormal, of_frames if self.frames else ()
        return classes.index(text), ()


def find_columns(rows: Numbered, config: LabelConfig, table: Path) -> list[Column]:
    """Return the columns that are filled in any row, in the order label, numbers, anomaly.

    Raises:
        DataError: if a cell cannot be understood, a label is not among the configured ones, or all are the same.
        ConfigError: if settings contradict each other, or two outputs would have the same name.
    """
    numbers = (number_column(rows, name, table) for name in config.targets)
    columns = [column for column in (_label(rows, config, table), *numbers, _anomalies(rows)) if column]
    names = ["mask", *(column.output.name for column in columns)]
    twice = next((name for name, count in Counter(names).items() if count > 1), None)
    if twice:
        raise ConfigError(f"dataset.targets={list(config.targets)}: {twice!r} would be predicted twice.")
    return columns


def _said(rows: Numbered, column: str) -> list[tuple[int, str]]:
    """Row number and text of the cells that are not empty."""
    return [(number, cells[column]) for number, cells in rows if cells.get(column)]


def split_labels(text: str) -> list[str]:
    """Return the labels in a cell that may hold several."""
    return [part.strip() for part in text.split("|") if part.strip()]


def _label(rows: Numbered, config: LabelConfig, table: Path) -> Column | None:
    """The class, grade or labels of a clip."""
    if config.ordinal and config.multilabel:
        raise ConfigError("dataset.ordinal and dataset.multilabel cannot both be true: grades exclude one another.")
    said = _said(rows, "label")
    if not said:
        return None
    used = [(number, part) for number, text in said for part in (split_labels(text) if config.multilabel else [text])]
    task = "multilabel" if config.multilabel else "ordinal" if config.ordinal else "classification"
    configured = config.labels
    if config.multilabel and not configured and (new := NewData.get_current()):
        known = new.list_classes(task)
        if {name for _, name in used} < {*known}:  # the labels that no row has are taken to apply to none
            configured = new.assumed["labels"] = known
    names = list_classes(used, configured, "labels", table, least=1 if config.multilabel else 2)
    return Column(OutputSpec(name="label", task=task, classes=names))


def make_column_error(table: Path, name: str, setting: str, columns: Sequence[str]) -> DataError:
    """Return the error for a setting that names none of the columns of a table."""
    same = [column for column in columns if term(name) and term(column) is term(name)]
    hint = f" Here it is called {same[0]!r}: name that instead." if same else did_you_mean(name, columns)
    return DataError(
        f"{table} has no column {name!r}, which dataset.{setting} names.{hint} Columns found: {few(columns, 40)}."
    )


def number_column(rows: Numbered, name: str, table: Path, setting: str = "targets") -> Column:
    """Return the column named by a setting, with a number for each clip.

    Raises:
        DataError: if the column is missing or empty.
    """
    if not any(name in cells for _, cells in rows):
        raise make_column_error(table, name, setting, sorted({column for _, cells in rows for column in cells}))
    if not _said(rows, name):
        raise DataError(f"{table}: the column {name!r}, which dataset.{setting} names, is empty in every row.")
    return Column(OutputSpec(name=name, task="regression", classes=(name,)))


def _anomalies(rows: Numbered) -> Column | None:
    """Whether, or where, a clip is abnormal."""
    said = {text for _, text in _said(rows, "anomaly")}
    if not said:
        return None
    frames = any(of_whole_clip(text) is None for text in said)
    return Column(OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",)), frames)
