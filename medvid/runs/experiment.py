"""The experiment to which a run belongs: the cross-validation or the comparison that trains it."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

_current: ContextVar[tuple[Path, Mapping[Path, str]] | None] = ContextVar("experiment", default=None)


@contextmanager
def group_runs(folder: Path, rows: Mapping[Path, str] | None = None) -> Iterator[None]:
    """Let the runs that start in this block belong to the experiment in a folder. ``rows`` names its rows by folder."""
    with _current.set((folder.resolve(), {path.resolve(): name for path, name in (rows or {}).items()})):
        yield


def get_experiment_folder() -> Path | None:
    """Return the folder of the experiment whose runs start now; None outside `group_runs`."""
    current = _current.get()
    return current and current[0]


def describe_experiment(directory: Path) -> dict[str, str]:
    """Return the ``name`` of a run's experiment, its ``row``, and its folder in there as ``run``; empty without one."""
    if (current := _current.get()) is None:
        return {}
    folder, rows = current
    place = directory.resolve()
    row = next((name for path, name in rows.items() if place.is_relative_to(path)), "")
    return {"name": folder.name, "row": row, "run": place.relative_to(folder, walk_up=True).as_posix()}
