"""Choose the columns of a manifest that is read for a trained model, so that the user need not name them again.

If a model was trained with ``dataset.label_column=diagnosis``, a new table with a column ``diagnosis`` gets the same
setting. If the model predicts ``ejection_fraction``, a column ``EF`` becomes a target.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.new_data import NewData
from medvid.measuring.vocabulary import find_term
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_table import FILE_ALIASES, KNOWN_COLUMNS
from medvid_standard.tables import open_table
from medvid_standard.tables.headers import HeaderIndex, split_header


def choose_columns(table_path: Path, config: ManifestConfig, trained_model: NewData) -> ManifestConfig:
    """Return the settings for reading a table for a trained model, so that the user need not repeat them.

    Columns that the training run named are used again if this table has them. The model's outputs determine whether
    a clip may have several labels, and which columns of numbers are targets.
    """
    columns = open_table(table_path, optional=dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": FILE_ALIASES}).header
    header = HeaderIndex(columns)
    training_settings = trained_model.run_settings
    overrides: dict[str, Any] = {}
    column_settings = ("group_column", "label_column") if trained_model.outputs else ("group_column",)
    for setting in column_settings:
        if setting in training_settings and header.matches([training_settings[setting]]):
            overrides |= trained_model.inherit(setting)
    if any(name in trained_model.streams for name in training_settings.get("covariates", ())):
        overrides |= trained_model.inherit("covariates")
    has_single_label_output = trained_model.list_classes("classification", "ordinal")
    if trained_model.list_classes("multilabel") and not has_single_label_output and not config.ordinal:
        overrides["multilabel"] = True
    if not (config.targets or config.progression):
        overrides["targets"] = _find_target_columns(columns, trained_model)
    return replace(config, **overrides)


def _find_target_columns(columns: Sequence[str], trained_model: NewData) -> tuple[str, ...]:
    """Return the columns of the numbers that a model predicts: by name, else as the user mapped them, or by synonym."""
    header = HeaderIndex(columns)
    targets = []
    for name in trained_model.list_classes("regression"):
        term = find_term(name)
        synonyms = [column for column in columns if term and find_term(split_header(column)[0]) is term]
        mapped_columns = [column for column in columns if {name.lower(), column.lower()} <= trained_model.mapped_names]
        targets += [name] if header.matches([name]) else mapped_columns or synonyms
    return tuple(dict.fromkeys(targets))
