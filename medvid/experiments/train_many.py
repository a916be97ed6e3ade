"""Train a series of runs, such as several models with several seeds, and resume it after an interruption.

A *row* is one line of a comparison's table: a model with its settings. It has one *run*, a training with a folder of
its own, for each seed::

    out/unet/seed0/    out/vivim/seed0/
    out/unet/seed1/    out/vivim/seed1/

`train_rows` resolves the config of every run, checks all of them, and only then calls `train_or_resume` for each, so
that a mistake in the last row does not show after hours of training. Cross-validation uses the same building blocks.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.index import index_data
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.splits.opening import open_data
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import CurrentData
from medvid.evaluation.staleness.video_files import check_video_files
from medvid.experiments.comparable import check_same_outputs, list_missing_metrics
from medvid.experiments.resuming import add_metrics, list_inputs, restore_original_defaults
from medvid.experiments.train_one import LogFunction, log_reused_runs, train_or_resume
from medvid.runs.records import require_resumable
from medvid.settings.composition import resolve_config
from medvid.settings.origins import DEFAULT
from medvid.settings.parsing import format_override, parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid.training.default_loss import compose_for_outputs
from medvid.training.setup_checks import check_data, require_trained_heads_early
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, OutputSpec

CheckModel = Callable[[ModelInfo, ResolvedConfig], object]
"""Receives a model's description and its config before training, and raises an error if it cannot be used."""

MIN_RESAMPLES = 100
"""The smallest number of bootstrap resamples that is accepted for a confidence interval."""


@dataclass(frozen=True)
class TrainingRow:
    """A row of a comparison, ready to be trained.

    Attributes:
        name: the name of the row.
        model: the name of its model.
        settings: all its ``key=value`` overrides.
        plan_and_weights: its training plan and initial weights.
    """

    name: str
    model: str
    settings: Sequence[str]
    plan_and_weights: PlanAndWeights = field(default_factory=PlanAndWeights)

    @property
    def is_derived(self) -> bool:
        """Whether its model is derived from another. Such rows are trained first, so that their bugs show at once."""
        return bool(registry().get(ModelSpec, self.model).base)


class _RowRun(NamedTuple):
    """One run of a row, with the config for its seed."""

    row: TrainingRow
    directory: Path
    resolved: ResolvedConfig


def train_rows(
    rows: Sequence[TrainingRow],
    data: str | None,
    seeds: int,
    out: Path,
    log: LogFunction,
    check_model: CheckModel = lambda info, resolved: None,
) -> dict[str, list[Path]]:
    """Train every row with every seed on one split, into ``out/<row>/seed<k>``; return the runs by the row's name.

    All checks are made before the first run starts.

    Args:
        rows: what to train.
        data: a data set's name or a path; None for the synthetic data of the first model's recipe.
        seeds: number of runs of each row, with seeds starting at ``seed`` (0).
        out: folder of the runs.
        log: receives each line of progress.
        check_model: is called for the model of each row, with the config of its first run.

    Raises:
        ConfigError: a setting cannot be used, rows predict different things, or an existing run has other settings.
    """
    configs = _resolve_run_configs(rows, data, seeds, out, log)
    outputs = check_rows(rows, configs, check_model)
    missing_metrics = list_missing_metrics(configs, outputs)
    configs = [add_metrics(row_configs, names) for row_configs, names in zip(configs, missing_metrics, strict=True)]
    rows_with_configs = list(zip(rows, configs, strict=True))
    runs = [
        _RowRun(row, directory, resolved)
        for row, row_configs in rows_with_configs
        for directory, resolved in row_configs.items()
    ]

    has_new_runs = not all(StoredRun(run.directory).is_run for run in runs)
    has_valid_scores: dict[Path, bool] = {}
    for row, row_configs in rows_with_configs:
        has_valid_scores |= _check_stored_runs(row, row_configs, has_new_runs)
    check_video_files(out, index_data(runs[0].resolved).cases)
    log_reused_runs(has_valid_scores, log)

    runs.sort(key=lambda run: not run.row.is_derived)  # derived models first
    for number, (row, directory, resolved) in enumerate(runs, 1):
        name = f"{number} of {len(runs)}, {row.name} with seed {resolved.config.seed}"
        train_or_resume(directory, resolved, row.plan_and_weights, name, log, has_valid_scores[directory])
    return {row.name: list(row_configs) for row, row_configs in rows_with_configs}


def _resolve_run_configs(
    rows: Sequence[TrainingRow], data: str | None, num_seeds: int, out: Path, log: LogFunction
) -> list[dict[Path, ResolvedConfig]]:
    """Return for each row the configs of its runs by folder. A row that has already begun keeps its old defaults."""
    first_config = resolve_first_config(rows, data)
    seeds = list_seeds(rows, num_seeds)
    requested_configs = []
    for row in rows:
        folder = get_row_folder(out, row.name)
        requested_configs.append(
            {folder / f"seed{seed}": resolve_row_config(row, first_config, f"seed={seed}") for seed in seeds}
        )
    return [restore_original_defaults(row_configs, log) for row_configs in requested_configs]


def list_seeds(rows: Sequence[TrainingRow], count: int) -> range:
    """Return the seeds of each row, which start at the setting ``seed``."""
    if count < 1:
        raise ConfigError(f"{spell_option('seeds')} {count} cannot be used: it must be at least 1.")
    first_seed = parse_overrides(rows[0].settings).get("seed", 0)
    return range(first_seed, first_seed + count)


def check_rows(
    rows: Sequence[TrainingRow],
    configs: Sequence[Mapping[Path, ResolvedConfig]],
    check_model: CheckModel,
) -> Sequence[OutputSpec]:
    """Check that all rows can be trained and have the same outputs, and return these outputs.

    ``configs`` holds, for each row, the configs of its runs by folder.
    """
    outputs_by_row = {}
    for row, row_configs in zip(rows, configs, strict=True):
        resolved = next(iter(row_configs.values()))  # the seeds of a row need only one check
        weights_file = row.plan_and_weights.weights
        plan = row.plan_and_weights.plan
        info = check_data(resolved)
        check_model(info, replace(resolved, weights_file=weights_file))
        are_weights_from_plan = bool(plan and plan.weights)
        has_user_weights = weights_file is not None and not are_weights_from_plan
        if not has_user_weights:
            require_trained_heads_early(resolved, info)
        outputs_by_row[row.name] = info.outputs
    check_same_outputs(outputs_by_row)
    return outputs_by_row[rows[0].name]


def resolve_first_config(rows: Sequence[TrainingRow], data: str | None) -> ResolvedConfig:
    """Return the config of the first row, which determines the data of all rows."""
    return resolve_config(registry(), rows[0].model, data, rows[0].settings, plan=rows[0].plan_and_weights.plan)


def resolve_row_config(row: TrainingRow, first_config: ResolvedConfig, *extra_overrides: str) -> ResolvedConfig:
    """Return the config of a row, with the data set, split, preset and evaluation size of the first row."""
    first_settings = first_config.settings
    copied_keys = [
        key for section in ("dataset", "split", "preset") for key in first_settings if key.partition(".")[0] == section
    ]
    overrides = [
        *row.settings,
        *(format_override(key, first_settings[key]) for key in (*copied_keys, "evaluate.at")),
        *extra_overrides,
    ]
    resolve = partial(
        resolve_config,
        registry(),
        row.model,
        overrides=overrides,
        weights=row.plan_and_weights.listed,
        plan=row.plan_and_weights.plan,
    )
    resolved = compose_for_outputs(resolve)

    # A config records the origin of each setting, and the copied ones now look like the user's. Mark those that were
    # defaults as defaults again, so that a stored run which had other defaults can still be resumed.
    implicit_keys = set(copied_keys).difference(["preset"], parse_overrides(extra_overrides))
    default_origins = {key: DEFAULT for key in implicit_keys if first_config.origins.get(key) == DEFAULT}
    return replace(resolved, origins=resolved.origins | default_origins)


def _check_stored_runs(
    row: TrainingRow, configs: Mapping[Path, ResolvedConfig], has_new_runs: bool
) -> dict[Path, bool]:
    """Return by folder whether the scores of a row's runs are still valid; true for a run that has not begun.

    Raises:
        ConfigError: a stored run was trained with other settings, initial weights or code.
        DataError: it was trained on other data.
    """
    started_run = next((run for run in map(StoredRun, configs) if run.is_run), None)
    if started_run is None:
        return dict.fromkeys(configs, True)
    # All seeds have the same data and split, so one run stands for all.
    started_config = replace(configs[started_run.path], weights_file=row.plan_and_weights.weights)
    current_data, ids_by_split = _read_expected_data(started_run, started_config, has_new_runs)
    has_valid_scores = {}
    for directory, resolved in configs.items():
        inputs = list_inputs(directory, resolved, row.plan_and_weights, current_data, ids_by_split)
        has_valid_scores[directory] = check_result(directory, inputs)
    return has_valid_scores


def _read_expected_data(
    run: StoredRun, resolved: ResolvedConfig, has_new_runs: bool
) -> tuple[CurrentData, dict[str, set[str]]]:
    """Return the data as they are now, and the case ids by split that a stored run must have to be reused.

    A random split is stratified, so correcting a test label may change it. If no run is left to train, the stored
    split is accepted all the same.
    """
    data_record = run.record.get("dataset", {})
    index = index_data(resolved)
    skipped_cases = data_record.get("skipped", {})  # excluded before the split was made
    data = open_data(resolved, replace(index, skipped={**skipped_cases, **index.skipped}))
    current_data = CurrentData(data.index, resolved.outputs(data.index.outputs))
    is_random_split = not resolved.config.split.file and not has_predefined_splits(index.cases)
    was_random_split = data_record.get("has_random_split")
    if is_random_split and was_random_split and not has_new_runs:
        return current_data, {split: set(case_ids) for split, case_ids in run.splits.items()}
    return current_data, {split: {case.case_id for case in cases} for split, cases in data.splits.items()}


def check_resamples(resamples: int) -> None:
    """Raise a `ConfigError` if the number of resamples is too small for a confidence interval."""
    if resamples < MIN_RESAMPLES:
        raise ConfigError(f"--resamples {resamples} cannot be used: it must be at least {MIN_RESAMPLES}.")


def get_row_folder(out: Path, row: str) -> Path:
    """Return the folder of the runs of the row with this name: ``U-Net (small)`` gives ``out/U-Net-small``."""
    return out / re.sub(r"[^\w.+-]+", "-", row).strip("-.")


def check_folders(out: Path, names: Sequence[str]) -> None:
    """Reject stored runs that are too old to resume (`DataError`), and rows with the same folder (`ConfigError`)."""
    for run in StoredRun.find(out):
        require_resumable(run)
    folders = [get_row_folder(out, name.casefold()) for name in names]
    for name, folder in zip(names, folders, strict=True):
        if folders.count(folder) > 1:
            raise ConfigError(f"--models names {name} twice, or a --row has much the same name. Give each its own.")
