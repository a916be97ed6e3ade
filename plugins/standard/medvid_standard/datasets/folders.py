"""Helpers for the modules that read a folder structure (layouts): check a folder, list it, and sort its classes."""

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.media.frames import SUFFIXES
from medvid.system.file_names import natural_key as natural_key
from medvid_core.caller import spell_option
from medvid_core.errors import DataError
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.frame_order import sort_frame_paths

_NUMBER = re.compile(r"[-+]?[0-9]+([.,][0-9]+)?")  # "2", "-0.5", "1,5"


def require_folder(root: Path | None, layout: str) -> Path:
    """Return the data set's folder.

    Args:
        root: the folder named by the user.
        layout: the expected content, for the error message.

    Raises:
        DataError: if none was named, it does not exist, or it is empty.
    """
    if root is None:
        raise DataError(f"No folder was given. Name one with {spell_option('data', 'PATH')}; it must hold {layout}.")
    if not root.is_dir():
        problem = "is a file" if root.exists() else "does not exist"
        raise DataError(f"The folder {root} {problem}. Name with {spell_option('data')} a folder that holds {layout}.")
    if not any(root.iterdir()):
        raise DataError(f"The folder {root} is empty. Put the data there: it must hold {layout}.")
    return root


def reject_folder(root: Path | None, name: str) -> None:
    """Raise if a folder is given for a synthetic data set, which reads no files.

    Raises:
        DataError: a folder was named.
    """
    if root is not None:
        raise DataError(f"The data set {name} is generated, not read from files. Omit the folder {root}.")


def is_output_folder(folder: Path) -> bool:
    """Return whether a folder is medvid's output (a run, a prediction or an evaluation), and so is not input data."""
    return any((folder / name).is_file() for name in StoredRun.MARKS)


def fits_another_layout(root: Path, excluded_check: Callable[[Path], bool], layouts: Iterable[DatasetSpec]) -> bool:
    """Return whether any layout can read a folder, apart from the one whose ``can_read`` is ``excluded_check``.

    Generic layouts search the whole folder, which is slow, so they are tried last.
    """
    ordered = sorted(layouts, key=lambda spec: spec.generic or spec.fallback)
    checks = (resolve(spec.can_read) for spec in ordered if spec.can_read)
    return any(check(root) for check in checks if check is not excluded_check)


def list_folders(folder: Path) -> list[Path]:
    """List the subfolders in natural order, without hidden ones and those that macOS adds to archives."""
    folders = [path for path in folder.iterdir() if path.is_dir() and not path.name.startswith((".", "__MACOSX"))]
    return sorted(folders, key=lambda path: natural_key(path.name))


def list_files(folder: Path, suffixes: Sequence[str]) -> list[Path]:
    """List the files with one of these suffixes, without hidden files and fan masks.

    Images are sorted by `sort_frame_names`, and other files in natural order.
    """
    files = [
        path
        for path in folder.iterdir()
        if path.suffix.lower() in suffixes
        and not path.name.startswith(".")
        and not is_fan_mask(path)
        and path.is_file()
    ]
    files.sort(key=lambda path: natural_key(path.name))
    return sort_frame_paths(files) if set(suffixes) <= set(SUFFIXES) else files


def is_fan_mask(path: Path) -> bool:
    """Return whether a file is named like the mask of an ultrasound fan: ``fan.png`` or ``clip_fan.png``."""
    return (path.stem == "fan" or path.stem.endswith("_fan")) and path.suffix.lower() in SUFFIXES


def sort_class_names(names: Iterable[str]) -> tuple[str, ...]:
    """Sort class names: by value if all are numbers, such as grades, and otherwise in natural order."""
    classes = sorted(names, key=natural_key)
    if all(map(_NUMBER.fullmatch, classes)):
        classes.sort(key=lambda name: float(name.replace(",", ".")))
    return tuple(classes)


def order_for_model(names: Iterable[str]) -> tuple[str, ...]:
    """Sort class names in the order of the trained model that is being applied, if it has them all.

    Otherwise they are sorted by `sort_class_names`.
    """
    trained_model = NewData.get_current()
    classes = sort_class_names(names)
    if trained_model:
        for output in trained_model.outputs:
            if set(classes) <= set(output.classes):
                return tuple(sorted(classes, key=output.classes.index))
    return classes
