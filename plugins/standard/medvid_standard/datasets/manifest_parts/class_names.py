"""Find the classes among the labels that the rows of a manifest use."""

from collections.abc import Mapping
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Note
from medvid_standard.datasets.folders import order_for_model
from medvid_standard.tables import TableColumn, strip_decimal_zeros
from medvid_standard.tables.spellings import listed


def list_classes(
    used: list[tuple[int, str]], configured: tuple[str, ...], setting: str, table: Path, least: int = 2
) -> tuple[str, ...]:
    """Return the class names in order, configured or found. ``used`` are names from `TableColumn.classes`."""
    names = tuple(configured) or order_for_model({name for _, name in used})
    for number, name in used:
        if name not in names:
            raise DataError(
                f"{table}, row {number}: the label {name!r} is not in dataset.{setting}={list(names)}."
                f"{did_you_mean(name, names)} Correct the row, or add the name."
            )
    if len(names) < (min(1, least) if NewData.get_current() else least):
        found = f"every label is {names[0]!r}" if names else "no row names a label"
        raise DataError(
            f"{table}: {found}. There must be "
            f"{'at least one' if least == 1 else 'at least two to distinguish'}; if there are others that no "
            f"row has, name all with dataset.{setting}=[…]."
        )
    return names


def find_frame_classes(
    used: list[tuple[int, str]], configured: tuple[str, ...], table: Path
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the classes of frames in order, and the usual spelling of each label in ``used``, beside its row."""
    new = NewData.get_current()
    known = configured or (new.list_classes("frame_classification", "instants") if new else ())
    spellings = TableColumn(table, "frame_labels", dict(enumerate(name for _, name in used))).classes(known)
    used = [(number, spellings[name]) for number, name in dict.fromkeys(used) if spellings[name]]
    return list_classes(used, configured, "frame_classes", table, least=0), spellings


def match_frame_class(label: str, spellings: Mapping[str, str], notes: list[Note]) -> str:
    """Return the class of a frame label; empty if it stands for none. Another spelling is noted."""
    name = spellings.get(label, label)
    if not name:
        notes.append(f"frames labelled {label!r} are taken for unlabelled")
    elif strip_decimal_zeros(name) != strip_decimal_zeros(label):
        notes.append(
            f"the frame labels {listed([name, label])} are taken for one class; if they are two, list all in "
            "dataset.frame_classes"
        )
    return name
