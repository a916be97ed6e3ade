"""Read the rows of a comparison from the command line, and merge the ``key=value`` overrides of each row.

A row is one model with its settings. Rows come from ``--models``, from a plugin's ``--table``, and from ``--row``::

    medvid-run compare --models vivim --row "no decay: optimizer.weight_decay=0" train.minutes=30

    row         model    overrides
    vivim       vivim    train.minutes=30
    no decay    vivim    train.minutes=30 optimizer.weight_decay=0

`build_training_rows` merges the overrides in this way. The module `row_planning` then adds the initial weights.

A *derived model* is a variant of a registered model, its *base model*. It may add settings, and its *recipe* may change
the defaults of others. The *named* models are those in ``--models``; a table may add further models as baselines.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.experiments.compare.row_settings import (
    drop_overrides,
    find_base_model,
    format_overrides,
    get_registered_name,
)
from medvid.experiments.train_many import TrainingRow, get_row_folder
from medvid.own.specs import is_custom_name, shorten_name
from medvid.settings.added import list_added_keys
from medvid.settings.parsing import parse_overrides
from medvid_core.errors import ConfigError, did_you_mean, shell_quote
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, Row, Settings, Table

_MODEL_SPECIFIC_KEYS = ("model.", "loss.", "preprocess.", "train.method")
"""Keys, or key prefixes, that apply only to the rows of the models that the user has named."""

_SHARED_KEYS = (
    *("dataset.", "split.", "preset", "seed", "train.minutes", "outputs"),
    *("evaluate.at", "evaluate.model_labelled", "train.partial_classes"),
)
"""Keys, or key prefixes, in which rows must not differ."""

WEIGHTS_KEY = "weights"
"""The key with which a row sets its initial weights, as ``--weights`` does for all rows."""


def tabulate_models(models: Sequence[Row], out: Path) -> Table:
    """Return a table with one row for each model."""
    return Table(summary="", rows=tuple(replace(row, name=row.name or _name_row(row, models, out)) for row in models))


def find_table(models: Sequence[Row], name: str) -> Table:
    """Return the plugin's table of this name. Exactly one model, which defines the table, must be given."""
    if len(models) != 1 or models[0].name:
        raise ConfigError(f"A table belongs to one model. Name it: --models MODEL --table {shell_quote(name)}.")
    model = models[0].model
    tables = registry().get(ModelSpec, model).tables
    if name not in tables:
        available = "; ".join(f"{key} ({table.summary})" for key, table in tables.items())
        advice = f"It has: {available}." if tables else "Give your own rows with --row."
        raise ConfigError(f"{model} has no table {name!r}.{did_you_mean(name, tables)} {advice}")
    return tables[name]


def _name_row(row: Row, rows: Sequence[Row], out: Path) -> str:
    """Name a row after its model. Different networks of one name, such as two lambdas, are numbered.

    The registered name of a user-defined network includes a checksum of its code, which the row's name omits.
    """
    registered_name = get_registered_name(row.model)
    if not is_custom_name(registered_name):
        return registered_name
    if get_row_folder(out, registered_name).is_dir():  # written by medvid 0.8.0 or earlier, which kept the checksum
        return registered_name
    name = shorten_name(registered_name)
    same_name_models = list(dict.fromkeys(other.model for other in rows if shorten_name(other.model) == name))
    return f"{name} {same_name_models.index(row.model) + 1}" if len(same_name_models) > 1 else name


def parse_row(text: str) -> Row:
    """Read ``NAME: key=value key=value``. A value may hold spaces, and ``model=NAME`` chooses another model."""
    name, colon, overrides_text = text.partition(":")
    if not colon or "=" in name or not re.search(r"\w", name):
        raise ConfigError(f'{text!r} is not a row. Write --row "NAME: key=value key=value", in double quotes.')
    overrides = re.split(r"\s+(?=\w[\w.-]*=)", overrides_text.strip())  # at each space that is followed by "key="
    settings = parse_overrides([override for override in overrides if override])
    model = str(settings.pop("model.name", ""))
    return Row(name.strip(), settings, model)


def build_training_rows(table: Table, models: Sequence[str], settings: Sequence[str]) -> list[TrainingRow]:
    """Return the rows with all their overrides, by increasing priority: the table's, the user's, and the row's.

    Args:
        table: the rows, and the settings that the table gives to all of them.
        models: the models that the user has named. A row that has no model uses the first.
        settings: the user's ``key=value`` overrides. The `_MODEL_SPECIFIC_KEYS` among them, like those of the table,
            reach only rows with the base model of one of ``models``, and not a baseline that the table adds.
    """
    configured_models = _list_configured_models(models, settings)
    common_overrides = [*format_overrides(table.settings), *settings]
    baseline_overrides = [override for override in common_overrides if not _is_model_specific(override)]
    common_keys = parse_overrides(common_overrides).keys()
    specs = [registry().get(ModelSpec, row.model or models[0]) for row in table.rows]
    keys_added_by_any_model = {key for spec in specs for key in list_added_keys(spec)}

    training_rows = []
    for row, spec in zip(table.rows, specs, strict=True):
        own_settings = get_own_settings(row)
        _reject_shared_keys(own_settings, subject=f"The row {row.name!r}")
        model = get_registered_name(row.model or models[0])
        recipe_keys = [key for key in spec.overrides if key not in common_keys]  # common overrides replace the others
        _reject_shared_keys(recipe_keys, subject=f"The recipe of {model}")

        is_baseline = find_base_model(model) not in configured_models
        keys_of_other_models = keys_added_by_any_model - list_added_keys(spec)
        overrides = drop_overrides(baseline_overrides if is_baseline else common_overrides, keys_of_other_models)
        training_rows.append(TrainingRow(row.name, model, [*overrides, *format_overrides(own_settings)]))
    return training_rows


def get_own_settings(row: Row) -> Settings:
    """Return the settings of a row without `WEIGHTS_KEY`, which is not a setting of the training config."""
    return {key: value for key, value in row.settings.items() if key != WEIGHTS_KEY}


def _list_configured_models(named_models: Sequence[str], settings: Sequence[str]) -> list[str]:
    """Return the base models whose rows receive the `_MODEL_SPECIFIC_KEYS`. All other models are baselines.

    These are the named models. But if ``train.method`` is set, those that define no published methods count as
    baselines, as long as one model remains.
    """
    base_models = [find_base_model(model) for model in named_models]
    if "train.method" not in parse_overrides(settings):
        return base_models
    models_with_methods = [model for model in base_models if registry().get(ModelSpec, model).methods]
    return models_with_methods or base_models


def _is_model_specific(override: str) -> bool:
    return any(key.startswith(_MODEL_SPECIFIC_KEYS) for key in parse_overrides([override]))


def _reject_shared_keys(keys: Iterable[str], subject: str) -> None:
    """Raise a `ConfigError` if a single row sets one of the `_SHARED_KEYS`. ``subject`` begins the message."""
    for key in keys:
        if key.startswith(_SHARED_KEYS):
            raise ConfigError(f"{subject} sets {key}, which all rows share. Give it outside the rows.")
