"""Find the settings in which the rows of a comparison differ."""

from collections.abc import Iterable, Mapping, Sequence

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.grouping import NOT_OF_THE_RECIPE
from medvid.formatting import UNDEFINED
from medvid.settings.parsing import format_value

_OF_THE_FOLDS = ("split.file", "split.fold")


def find_differing_settings(groups: Mapping[str, Sequence[FinishedRun]]) -> dict[str, dict[str, str]]:
    """Return each setting in which the rows differ, with its value in every row.

    A setting that only one kind of model or loss has is not compared with the rows that lack it: there, the name of
    the model or the loss is the difference.
    """
    rows = {name: _describe_row(group) for name, group in groups.items()}
    keys = dict.fromkeys(key for settings in rows.values() for key in settings)
    differing = [key for key in keys if len({settings[key] for settings in rows.values() if key in settings}) > 1]
    return {key: {name: settings.get(key, UNDEFINED) for name, settings in rows.items()} for key in differing}


def _describe_row(group: Sequence[FinishedRun]) -> dict[str, str]:
    """Return the model, initial weights, steps and seeds of a row, and then its other settings."""
    first = group[0]
    start = first.record.get("begun_from")
    steps = [each.steps for run in group for each in run.trainings if each.steps is not None]
    leading = {
        "model.name": first.info.name,
        "initial weights": f"{start['file']} ({start['sha256'][:8]})" if start else "random",
        "steps": _format_range(steps),
        "seeds": ", ".join(map(str, sorted(run.seed for run in group))),
    }
    keys = sorted(first.settings.keys() - {*NOT_OF_THE_RECIPE, *_OF_THE_FOLDS, *leading})
    return leading | {key: format_value(first.settings[key]) for key in keys}


def _format_range(numbers: Iterable[int]) -> str:
    distinct = sorted(set(numbers))
    return " to ".join(f"{number:,}" for number in dict.fromkeys(distinct[:1] + distinct[-1:])) or UNDEFINED
