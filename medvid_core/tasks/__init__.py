"""Tasks: each kind of prediction, such as segmentation, is a `Task` that a plugin offers through ``medvid_tasks``.

The core gets all task-specific behaviour from ``task_of(output)``, and never compares the names of tasks; losses and
metrics may. Importing this package does not import torch.
"""

from collections.abc import Sequence

from medvid_core import plugins
from medvid_core.cases import Case, drop_masks
from medvid_core.specs import OutputSpec, TaskSpec, resolve
from medvid_core.tasks.base import Task, Track
from medvid_core.tasks.tables import (
    Cells,
    list_column_suffixes,
    parse_class_index,
    parse_number,
    parse_numbers,
    parse_previous_values,
)

__all__ = [
    "Cells",
    "Task",
    "Track",
    "drop_unneeded_masks",
    "find_mask_output",
    "get_task",
    "has_target",
    "list_column_suffixes",
    "list_non_mask_outputs",
    "parse_class_index",
    "parse_number",
    "parse_numbers",
    "parse_previous_values",
    "task_of",
]


class _UnknownTask(Task):
    """A placeholder for a task that no plugin offers. A data set may have such outputs besides those of a model."""

    of_cases = False


def get_task(name: str) -> Task:
    """Return a task by name; a nameless placeholder if no plugin offers it.

    Raises:
        PluginError: it cannot be imported, or several plugins offer it.
    """
    registry = plugins.registry()
    if name not in registry.tasks:
        is_offered = any(entry.spec.name == name for entry in registry.provided["task"])
        spec = registry.find("task", name).spec if is_offered else None
        registry.tasks[name] = resolve(spec.task)() if isinstance(spec, TaskSpec) else _UnknownTask()
    task: Task = registry.tasks[name]
    return task


def task_of(output: OutputSpec) -> Task:
    """Return the task of an output."""
    return get_task(output.task)


def find_mask_output(outputs: Sequence[OutputSpec]) -> OutputSpec | None:
    """Return the output that has a value for every pixel; None if there is none."""
    return next((output for output in outputs if task_of(output).belongs_to == "pixel"), None)


def list_non_mask_outputs(outputs: Sequence[OutputSpec]) -> tuple[OutputSpec, ...]:
    """Return the outputs that have no value for every pixel."""
    return tuple(output for output in outputs if task_of(output).belongs_to != "pixel")


def has_target(case: Case, *outputs: OutputSpec) -> bool:
    """Whether a case has annotation on which one of these outputs can be trained or scored."""
    return any(task_of(output).is_known(case, output) for output in outputs)


def drop_unneeded_masks(case: Case, outputs: Sequence[OutputSpec]) -> Case:
    """Return a case without its masks unless one of these outputs needs them, so that they are not read."""
    return case if find_mask_output(outputs) is not None else drop_masks(case)
