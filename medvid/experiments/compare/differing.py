"""Find the settings in which the rows (models) of a comparison differ, so that its report can list them.

For two U-Nets with different learning rates, `find_differing_settings` returns::

    {"optimizer.lr": {"slow": "0.001", "fast": "0.01"}}
"""

from collections.abc import Iterable, Mapping, Sequence

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.grouping import NON_RECIPE_KEYS, hide_folders
from medvid.formatting import UNDEFINED, joined
from medvid.own.specs import is_custom_name
from medvid.reports.render.tables import TextTable
from medvid.settings.parsing import format_value

_NOT_LISTED = ("model.name", "split.file", "split.fold")
_MAX_KEYS_ON_CONSOLE = 8


def find_differing_settings(runs_by_row: Mapping[str, Sequence[FinishedRun]]) -> dict[str, dict[str, str]]:
    """Return each setting in which the rows differ, with its value in every row.

    A setting that only one kind of model or loss has is not compared with the rows that lack it: there, the name of
    the model or the loss is the difference.
    """
    settings_by_row = {name: _describe_row(seed_runs) for name, seed_runs in runs_by_row.items()}
    first_runs = [seed_runs[0] for seed_runs in runs_by_row.values()]
    for settings, run in zip(settings_by_row.values(), first_runs, strict=True):
        settings |= _distinguish_equal_names(run, first_runs)
    all_keys = dict.fromkeys(key for settings in settings_by_row.values() for key in settings)
    differing_settings = {}
    for key in sorted(all_keys, key=lambda key: key.startswith("evaluate.")):  # these matter least, so they come last
        distinct_values = {settings[key] for settings in settings_by_row.values() if key in settings}
        if len(distinct_values) > 1:
            differing_settings[key] = {name: settings.get(key, UNDEFINED) for name, settings in settings_by_row.items()}
    return differing_settings


def _distinguish_equal_names(run: FinishedRun, runs: Sequence[FinishedRun]) -> dict[str, str]:
    """Return more exact names for a run's model and loss, if others among ``runs`` have these names but other code."""
    exact_names = {}
    same_model_runs = [other for other in runs if other.model_name == run.model_name]
    if model_version := _find_code_version(run, same_model_runs, "network"):
        exact_names["model"] = f"{run.model_name} (code {model_version})"
    elif not is_custom_name(run.info.name) and len({other.info.name for other in same_model_runs}) > 1:
        exact_names["model"] = run.info.name  # the full name, which includes the plugin
    loss = run.settings.get("loss.name")
    same_loss_runs = [other for other in runs if other.settings.get("loss.name") == loss]
    if loss_version := _find_code_version(run, same_loss_runs, "loss"):
        exact_names["loss.name"] = f"{loss} (code {loss_version})"
    return exact_names


def _find_code_version(run: FinishedRun, same_name_runs: Sequence[FinishedRun], kind: str) -> int:
    """Return the 1-based version of a run's code among runs whose network or loss (``kind``) has the same name.

    Returns 0 if all of them have the same code.
    """
    one_run_per_version: list[FinishedRun] = []
    for other in same_name_runs:
        if not any(other.has_same_code_as(earlier, [kind]) for earlier in one_run_per_version):
            one_run_per_version.append(other)
    numbers = (number for number, other in enumerate(one_run_per_version, 1) if run.has_same_code_as(other, [kind]))
    return next(numbers) if len(one_run_per_version) > 1 else 0


def tabulate_settings(differing: Mapping[str, Mapping[str, str]]) -> TextTable:
    """Return a line for each of the settings from `find_differing_settings`, and a column for each row."""
    names = list(next(iter(differing.values())))
    lines = [[key, *map(hide_folders, values.values())] for key, values in differing.items()]
    lead = "All other settings are equal, or belong to a model or a loss that only some rows have."
    return TextTable("Settings that differ", ["setting", *names], lines, lead, label_columns=1 + len(names))


def summarise_settings(differing: Mapping[str, Mapping[str, str]]) -> str:
    """Return the names of the first few of these settings, for the console."""
    if len(differing) > _MAX_KEYS_ON_CONSOLE:
        shown_keys = list(differing)[:_MAX_KEYS_ON_CONSOLE]
        return f"in {', '.join(shown_keys)} and {len(differing) - len(shown_keys)} more"
    return f"only in {joined(list(differing))}" if differing else "in no setting"


def _describe_row(seed_runs: Sequence[FinishedRun]) -> dict[str, str]:
    """Return the model, initial weights, steps and seeds of a row, and then its other settings."""
    first_run = seed_runs[0]
    weights = first_run.record.get("begun_from")
    weights_name = f"{weights['file']} ({weights['sha256'][:8]})" if weights else "random"
    steps = [training.steps for run in seed_runs for training in run.training_runs if training.steps is not None]
    main_settings = {
        "model": first_run.model_name,
        "initial weights": weights_name,
        "steps": _format_range(steps),
        "seeds": ", ".join(map(str, sorted(run.seed for run in seed_runs))),
    }
    keys = sorted(first_run.settings.keys() - {*NON_RECIPE_KEYS, *_NOT_LISTED})
    return main_settings | {key: format_value(first_run.settings[key]) for key in keys}


def _format_range(numbers: Iterable[int]) -> str:
    """Return "MIN to MAX", a single number if all are equal, or the placeholder for an undefined value."""
    distinct = sorted(set(numbers))
    if not distinct:
        return UNDEFINED
    if len(distinct) == 1:
        return f"{distinct[0]:,}"
    return f"{distinct[0]:,} to {distinct[-1]:,}"
