"""Annotations in a manifest other than masks: classes, grades, numbers, anomalies."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_core.data.cases import Target
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import class_order
from medvid_standard.datasets.tables import number_in, read_table, whole
from medvid_standard.vocabulary import term

FRAME_LABEL = "frame_label"
"""Name of the output created by the column ``frame_labels``."""

_RANGE = re.compile(r"([0-9]{1,9})(?:\s*-\s*([0-9]{1,9}))?(?:\s*:\s*(.+))?")
_SHOWN = 60  # characters of a cell shown in an error

Cells = dict[str, str]
Numbered = Sequence[tuple[int, Cells]]
"""Rows of a table by column, each with its line number."""


@dataclass(frozen=True, kw_only=True)
class LabelConfig:
    """The meaning of the columns of a table.

    Attributes:
        labels: the class names of ``label`` in order; default: those found, numbers by value, others in natural
            order.
        ordinal: the labels are grades in rising order.
        multilabel: a cell of ``label`` may contain several, separated by ``|``; ``|`` alone means that none applies.
        targets: columns that hold a number to predict.
        frame_classes: the class names of ``frame_labels`` in order; default: those found, in natural order.
    """

    labels: tuple[str, ...] = ()
    ordinal: bool = False
    multilabel: bool = False
    targets: tuple[str, ...] = ()
    frame_classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Column:
    """One column with something to predict.

    Attributes:
        output: what a model predicts.
        name: the column.
        frames: whether the column may describe single frames.
    """

    output: OutputSpec
    name: str
    frames: bool = False

    def read(self, cells: Cells, frames: int, table: Path, row: int) -> tuple[Target | None, tuple[float, ...]]:
        """Return the row's value for the clip (None without one) and for each of its frames (empty without any).

        Raises:
            DataError: if a cell cannot be understood, or names a frame that the clip does not have.
        """
        text, where = cells.get(self.name, ""), f"{table}, row {row}"
        names = self.output.classes
        if not text:
            return None, ()
        if self.output.task == "regression":
            return number_in(cells, self.name, where), ()
        if self.output.task == "multilabel":
            found = [_meant(part, names) for part in _several(text)]
            return tuple(float(name in found) for name in names), ()
        if self.output.task == "frame_classification":
            spans = _spans(text, table, f"{where}, column {self.name}")
            return None, _of_frames(
                spans, frames, [float(names.index(_meant(name, names))) for *_, name in spans], math.nan, where
            )
        if self.output.task == "anomaly":
            return self._anomaly(text, frames, table, where)
        return names.index(_meant(text, names)), ()

    def _anomaly(self, text: str, frames: int, table: Path, where: str) -> tuple[Target, tuple[float, ...]]:
        """Read 0 or 1, or the abnormal frames; if any row names frames, 0 applies to every frame.

        A single number must be 0 or 1, for the clip: if 2 meant frame 2, the meaning of 1 would be ambiguous.
        """
        text = whole(text)
        if text in ("0", "1"):
            return int(text), (0.0,) * frames if self.frames and text == "0" else ()
        if re.fullmatch("[0-9]{1,9}", text):
            raise DataError(
                f"{where}, column {self.name}: {text!r} is neither 0 nor 1, which describe the whole clip. If "
                f"frame {text} is meant, write {text}-{text}, and 0-0 or 1-1 for frames 0 or 1."
            )
        spans = _spans(text, table, f"{where}, column {self.name}", named=False)
        return 1, _of_frames(spans, frames, [1.0] * len(spans), 0.0, where)


def find_columns(rows: Numbered, config: LabelConfig, table: Path) -> list[Column]:
    """Return the columns that are filled in any row, in the order label, numbers, frame labels, anomaly.

    Raises:
        DataError: if a cell cannot be understood, a label is not among the configured ones, or all are the same.
        ConfigError: if settings contradict each other, or two outputs would have the same name.
    """
    found = [_label(rows, config, table), *(number_column(rows, name, table) for name in config.targets)]
    found += [_frame_labels(rows, config, table), _anomalies(rows)]
    columns = [column for column in found if column is not None]
    names = ["mask", *(column.output.name for column in columns)]
    twice = next((name for name in names if names.count(name) > 1), None)
    if twice:
        raise ConfigError(f"dataset.targets={list(config.targets)}: {twice!r} would be predicted twice.")
    return columns


def _said(rows: Numbered, column: str) -> list[tuple[int, str]]:
    """Row number and text of the cells that are not empty."""
    return [(number, cells[column]) for number, cells in rows if cells.get(column)]


def _several(text: str) -> list[str]:
    """The labels in a cell."""
    return [part.strip() for part in text.split("|") if part.strip()]


def _label(rows: Numbered, config: LabelConfig, table: Path) -> Column | None:
    """The class, grade or labels of a clip."""
    if config.ordinal and config.multilabel:
        raise ConfigError("dataset.ordinal and dataset.multilabel cannot both be true: grades exclude one another.")
    said = _said(rows, "label")
    if not said:
        return None
    used = [(number, part) for number, text in said for part in (_several(text) if config.multilabel else [text])]
    task = "multilabel" if config.multilabel else "ordinal" if config.ordinal else "classification"
    names = _names(used, config.labels, "labels", table, least=1 if config.multilabel else 2)
    return Column(OutputSpec(name="label", task=task, classes=names), "label")


def _names(
    used: list[tuple[int, str]], configured: tuple[str, ...], setting: str, table: Path, least: int = 2
) -> tuple[str, ...]:
    """The class names in order, configured or found.

    ``1.0`` is called ``1`` where all are whole numbers, or where both are found; it may be a version beside ``1.10``.
    """
    written = {name for _, name in used}
    numbers = {whole(name) for name in written}
    alike = len(numbers) < len(written) or all(name.lstrip("+-").isdecimal() for name in numbers)
    names = tuple(configured) or class_order(numbers if alike else written)
    for number, name in used:
        if _meant(name, names) not in names:
            raise DataError(
                f"{table}, row {number}: the label {name!r} is not in dataset.{setting}={list(names)}."
                f"{did_you_mean(name, names)} Correct the row, or add the name."
            )
    if len(names) < least:
        found = f"every label is {names[0]!r}" if names else "no row names a label"
        raise DataError(
            f"{table}: {found}. There must be "
            f"{'at least one' if least == 1 else 'at least two to distinguish'}; if there are others that no "
            f"row has, name all with dataset.{setting}=[…]."
        )
    return names


def _meant(text: str, names: Sequence[str]) -> str:
    """The class that a label stands for: ``1.0`` for ``1``, unless a class has that very name."""
    return text if text in names else whole(text)


def number_column(rows: Numbered, name: str, table: Path, setting: str = "targets") -> Column:
    """Return the column named by a setting, with a number for each clip.

    Raises:
        DataError: if the column is missing or empty.
    """
    known = {column for _, cells in rows for column in cells}
    if name not in known:
        same = sorted(column for column in known if term(name) and term(column) is term(name))
        hint = f" Here it is called {same[0]!r}: name that instead." if same else did_you_mean(name, known)
        raise DataError(
            f"{table} has no column {name!r}, which dataset.{setting} names.{hint} Columns found: "
            f"{', '.join(sorted(known))}."
        )
    if not _said(rows, name):
        raise DataError(f"{table}: the column {name!r}, which dataset.{setting} names, is empty in every row.")
    return Column(OutputSpec(name=name, task="regression", classes=(name,)), name)


def _frame_labels(rows: Numbered, config: LabelConfig, table: Path) -> Column | None:
    """The class of each frame."""
    said = _said(rows, "frame_labels")
    if not said:
        return None
    used = [
        (number, name)
        for number, text in said
        for *_, name in _spans(text, table, f"{table}, row {number}, column frame_labels")
    ]
    names = _names(used, config.frame_classes, "frame_classes", table)
    return Column(OutputSpec(name=FRAME_LABEL, task="frame_classification", classes=names), "frame_labels")


def _anomalies(rows: Numbered) -> Column | None:
    """Whether, or where, a clip is abnormal."""
    said = {whole(text) for _, text in _said(rows, "anomaly")}
    if not said:
        return None
    return Column(OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",)), "anomaly", bool(said - {"0", "1"}))


def _spans(text: str, table: Path, where: str, named: bool = True) -> list[tuple[int, int, str]]:
    """Read ``10-20:systole;21-40:diastole``, or a CSV file with the columns frame and label: first, last, name."""
    path = table.parent / text
    if named and text.lower().endswith(".csv"):
        cells = read_table(path, ("frame", "label"))
        return [
            _span(f"{whole(row['frame'])}:{row['label']}", f"{path}, row {number}", True)
            for number, row in cells
            if row["label"]
        ]
    return [_span(part.strip(), where, named) for part in text.split(";") if part.strip()]


def _span(text: str, where: str, named: bool) -> tuple[int, int, str]:
    """Read ``10-20:systole`` or ``10:systole``; without ``named``: ``10-20`` or ``10``."""
    match = _RANGE.fullmatch(text)
    if match is None or (match[3] is not None) != named or int(match[2] or match[1]) < int(match[1]):
        form = "frames and a label such as 10-20:systole" if named else "0, 1, or frames such as 10-20"
        raise DataError(f"{where}: {text[:_SHOWN]!r} is not {form}. Frames count from 0; several are separated by ';'.")
    return int(match[1]), int(match[2] or match[1]), match[3] or ""


def _of_frames(
    spans: list[tuple[int, int, str]], frames: int, values: list[float], other: float, where: str
) -> tuple[float, ...]:
    """The value of every frame: that of its span, or ``other`` outside all spans."""
    out = [other] * frames
    for (first, last, _), value in zip(spans, values, strict=True):
        if last >= frames:
            raise DataError(f"{where}: frame {last} is labelled, but the clip has {frames} frames (0 to {frames - 1}).")
        out[first : last + 1] = [value] * (last + 1 - first)
    return tuple(out)
