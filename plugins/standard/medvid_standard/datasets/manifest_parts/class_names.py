"""Find the classes among the labels that the rows of a manifest use."""

from collections.abc import Mapping
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Note
from medvid_standard.datasets.folders import order_for_model
from medvid_standard.tables import TableColumn, strip_decimal_zeros
from medvid_standard.tables.spellings import quote_spellings


def list_classes(
    labels: list[tuple[int, str]], configured: tuple[str, ...], setting: str, table_path: Path, min_classes: int = 2
) -> tuple[str, ...]:
    """Return the class names in order: the configured ones, or else those in the table.

    Args:
        labels: the row number and class name of each label, in the spelling of `TableColumn.classes`.
        configured: the class names from the settings, if any.
        setting: the name of that setting, for error messages.
        table_path: the path of the table, for error messages.
        min_classes: the number of classes that training needs. New data for a trained model need at most one.
    """
    names = tuple(configured) or order_for_model({name for _, name in labels})
    for number, name in labels:
        if name not in names:
            raise DataError(
                f"{table_path}, row {number}: the label {name!r} is not in dataset.{setting}={list(names)}."
                f"{did_you_mean(name, names)} Correct the row, or add the name."
            )
    if len(names) < (min(1, min_classes) if NewData.get_current() else min_classes):
        problem = f"every label is {names[0]!r}" if names else "no row names a label"
        raise DataError(
            f"{table_path}: {problem}. There must be "
            f"{'at least one' if min_classes == 1 else 'at least two to distinguish'}; if there are others that no "
            f"row has, name all with dataset.{setting}=[…]."
        )
    return names


def find_frame_classes(
    labels: list[tuple[int, str]], configured: tuple[str, ...], table_path: Path
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the frame classes in order, and the canonical spelling of each label. ``labels`` are (row, text) pairs."""
    trained_model = NewData.get_current()
    known_classes = configured or (
        trained_model.list_classes("frame_classification", "instants") if trained_model else ()
    )
    spellings = TableColumn(table_path, "frame_labels", dict(enumerate(name for _, name in labels))).classes(
        known_classes
    )
    labels = [(number, spellings[name]) for number, name in dict.fromkeys(labels) if spellings[name]]
    return list_classes(labels, configured, "frame_classes", table_path, min_classes=0), spellings


def match_frame_class(label: str, spellings: Mapping[str, str], notes: list[Note]) -> str:
    """Return the class of a frame label, or "" if it means unlabelled. A variant spelling adds a warning."""
    name = spellings.get(label, label)
    if not name:
        notes.append(f"Frames labelled {label!r} are treated as unlabelled.")
    elif strip_decimal_zeros(name) != strip_decimal_zeros(label):
        notes.append(
            f"The frame labels {quote_spellings([name, label])} are treated as one class; if they are two, list all in "
            "dataset.frame_classes."
        )
    return name
