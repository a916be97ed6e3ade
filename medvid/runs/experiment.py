"""The experiment to which a run belongs: the cross-validation or the comparison that trains it."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple


class _ExperimentFolder(NamedTuple):
    folder: Path
    row_names: Mapping[Path, str]


_current: ContextVar[_ExperimentFolder | None] = ContextVar("experiment", default=None)


@contextmanager
def group_runs(folder: Path, rows: Mapping[Path, str] | None = None) -> Iterator[None]:
    """Context manager in which new runs belong to the experiment in ``folder``. ``rows`` maps folders to row names."""
    row_names = {path.resolve(): name for path, name in (rows or {}).items()}
    with _current.set(_ExperimentFolder(folder.resolve(), row_names)):
        yield


def get_experiment_folder() -> Path | None:
    """Return the folder of the current experiment, or None outside `group_runs`."""
    current = _current.get()
    return current.folder if current else None


def describe_experiment(directory: Path) -> dict[str, str]:
    """Return the ``name`` of a run's experiment, its ``row``, and its relative path as ``run``; empty without one."""
    current = _current.get()
    if current is None:
        return {}
    folder, rows = current
    run_path = directory.resolve()
    row = next((name for path, name in rows.items() if run_path.is_relative_to(path)), "")
    return {"name": folder.name, "row": row, "run": run_path.relative_to(folder, walk_up=True).as_posix()}
