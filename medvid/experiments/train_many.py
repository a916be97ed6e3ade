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
from medvid.evaluation.metric_choice import list_run_metrics, resolve_metric_names
from medvid.evaluation.staleness.check import check_result, list_changed_scoring
from medvid.evaluation.staleness.inputs import CurrentData
from medvid.evaluation.staleness.video_files import check_video_files
from medvid.experiments.resuming import add_metrics, compose_for_resuming, list_inputs, restore_original_defaults
from medvid.formatting import counted
from medvid.run import train_resolved
from medvid.runs.records import require_resumable
from medvid.settings.composition import resolve_config
from medvid.settings.origins import DEFAULT
from medvid.settings.parsing import format_override, parse_overrides, quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid.training.default_loss import compose_for_outputs
from medvid.training.rescoring import score_again
from medvid.training.setup import check_data, require_trained_heads_early
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_invocation, spell_option
from medvid_core.errors import ConfigError, StoppedError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, ModelSpec, OutputSpec

LogFunction = Callable[[str], None]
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


def train_or_resume(
    directory: Path,
    resolved: ResolvedConfig,
    plan_and_weights: PlanAndWeights,
    name: str,
    log: LogFunction,
    has_valid_scores: bool = True,
) -> None:
    """Train a run, resume it if it was stopped, or keep it if it has finished. ``name`` is used in the log.

    A finished run is evaluated again if ``has_valid_scores`` (the result of `check_result`) is false.

    Raises:
        StoppedError: the user, or a scheduler, stopped it.
    """
    try:
        if not StoredRun(directory).is_run:
            log(f"training run {name}")
            train_resolved(resolved, PlanAndWeights(plan_and_weights.weights, plan_and_weights.source), out=directory)
        elif not StoredRun(directory).finished:
            log(f"resuming run {name}")
            train_resolved(compose_for_resuming(directory, resolved), PlanAndWeights(), resume=directory)
            if list_changed_scoring(StoredRun(directory), resolved):
                _rescore_run(directory, resolved, name, log)
        elif has_valid_scores:
            log(f"kept     run {name}: {directory}")
        else:
            _rescore_run(directory, resolved, name, log)
    except StoppedError as error:
        advice = f"Resume with the same {spell_invocation()}: what is finished is kept."
        raise StoppedError(f"Stopped in {directory}. {advice}") from error


def _rescore_run(directory: Path, resolved: ResolvedConfig, name: str, log: LogFunction) -> None:
    """Evaluate a finished run again, and log why."""
    changed = ", ".join(list_changed_scoring(StoredRun(directory), resolved))
    cause = f"with other {changed}" if changed else "as a metric or the annotation of a test case has changed"
    log(f"scoring  run {name} again, {cause}")
    score_again(directory, compose_for_resuming(directory, resolved))


def log_reused_runs(has_valid_scores: Mapping[Path, bool], log: LogFunction) -> None:
    """Log how many runs of a series have already finished, given the result of `check_result` for each folder."""
    finished_runs = [run for run in map(StoredRun, has_valid_scores) if run.is_run and run.finished]
    if not finished_runs:
        return
    stale_runs = [run for run in finished_runs if not has_valid_scores[run.path]]
    stale_text = f", and scoring {len(stale_runs)} of them again" if stale_runs else ""
    log(f"reusing  {len(finished_runs)} of {counted(len(has_valid_scores), 'run')}, trained earlier{stale_text}")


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
        data: a data set's name or a path; None for the phantom of the first model's recipe.
        seeds: number of runs of each row, with seeds starting at ``seed`` (0).
        out: folder of the runs.
        log: receives each line of progress.
        check_model: is called for the model of each row, with the config of its first run.

    Raises:
        ConfigError: a setting cannot be used, rows predict different things, or an existing run has other settings.
    """
    first_config = resolve_first_config(rows, data)
    seed_values = list_seeds(rows, seeds)
    # Both lists have one item per row, which maps the folder of each of its runs to that run's config.
    requested_configs = [
        {
            get_row_folder(out, row.name) / f"seed{seed}": resolve_row_config(row, first_config, f"seed={seed}")
            for seed in seed_values
        }
        for row in rows
    ]
    configs = [restore_original_defaults(row_configs, log) for row_configs in requested_configs]
    outputs = check_rows(rows, configs, check_model)
    configs = list(map(add_metrics, configs, list_missing_metrics(configs, outputs), strict=True))
    runs = [
        _RowRun(row, directory, resolved)
        for row, row_configs in zip(rows, configs, strict=True)
        for directory, resolved in row_configs.items()
    ]

    has_valid_scores: dict[Path, bool] = {}
    has_new_runs = not all(StoredRun(run.directory).is_run for run in runs)
    for row, row_configs in zip(rows, configs, strict=True):
        has_valid_scores |= _check_stored_runs(row, row_configs, has_new_runs)
    check_video_files(out, index_data(runs[0].resolved).cases)
    log_reused_runs(has_valid_scores, log)

    runs.sort(key=lambda run: not run.row.is_derived)  # derived models first
    for number, (row, directory, resolved) in enumerate(runs, 1):
        name = f"{number} of {len(runs)}, {row.name} with seed {resolved.config.seed}"
        train_or_resume(directory, resolved, row.plan_and_weights, name, log, has_valid_scores[directory])
    return {row.name: list(row_configs) for row, row_configs in zip(rows, configs, strict=True)}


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
        has_user_weights = weights_file is not None and not (plan and plan.weights)
        if not has_user_weights:
            require_trained_heads_early(resolved, info)
        outputs_by_row[row.name] = info.outputs
    _check_same_outputs(outputs_by_row)
    return outputs_by_row[rows[0].name]


def list_missing_metrics(
    configs: Sequence[Mapping[Path, ResolvedConfig]], outputs: Sequence[OutputSpec]
) -> list[list[str]]:
    """Return for each row the metrics that only other rows have, from their recipes, their methods or the data.

    With these added, all rows can be compared in every metric. If one row has ``dice`` and another has ``dice`` and
    ``hd95``, the result is ``[["hd95"], []]``. ``configs`` is as for `check_rows`.
    """
    first_runs = [next(iter(row_configs.items())) for row_configs in configs]
    metric_sources = {(resolved.config.metrics, resolved.config.train.method) for _, resolved in first_runs}
    if len(metric_sources) == 1:
        return [[] for _ in first_runs]
    _, first_config = first_runs[0]
    cases = index_data(first_config).cases
    metrics_by_row = []
    for directory, resolved in first_runs:
        names = list_run_metrics(resolved, outputs, cases, StoredRun(directory))
        metrics_by_row.append({registry().name_of("metric", registry().get(MetricSpec, name)) for name in names})
    all_metrics = set().union(*metrics_by_row)
    # Metrics that "auto" selects are added as "auto", so that the slow ones are not computed in every validation.
    has_auto = any("auto" in resolved.config.metrics for _, resolved in first_runs)
    auto_metrics = set(resolve_metric_names(["auto"], outputs, cases)) if has_auto else set()
    return [
        sorted({"auto" if name in auto_metrics else name for name in all_metrics - row_metrics})
        for row_metrics in metrics_by_row
    ]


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
    resolved = compose_for_outputs(
        partial(
            resolve_config,
            registry(),
            row.model,
            overrides=overrides,
            weights=row.plan_and_weights.listed,
            plan=row.plan_and_weights.plan,
        )
    )
    # A config records the origin of each setting, and the copied ones now look like the user's. Mark those that were
    # defaults as defaults again, so that a stored run which had other defaults can still be resumed.
    implicit_keys = set(copied_keys).difference(["preset"], parse_overrides(extra_overrides))
    default_origins = {key: DEFAULT for key in implicit_keys if first_config.origins.get(key) == DEFAULT}
    return replace(resolved, origins=resolved.origins | default_origins)


def _check_stored_runs(
    row: TrainingRow, configs: Mapping[Path, ResolvedConfig], has_new_runs: bool
) -> dict[Path, bool]:
    """Check that the stored runs of a row can be reused, and return by folder whether their scores are still valid.

    All seeds have the same data and split. A random split is stratified, so correcting a test label may change it.
    If no run is left to train, the stored split is accepted all the same. See `check_result` for the errors.
    """
    started_run = next((run for run in map(StoredRun, configs) if run.is_run), None)
    if started_run is None:
        return dict.fromkeys(configs, True)
    first_config = replace(configs[started_run.path], weights_file=row.plan_and_weights.weights)
    index = index_data(first_config)
    skipped_cases = started_run.record.get("dataset", {}).get("skipped", {})  # excluded before the split was made
    data = open_data(first_config, replace(index, skipped={**skipped_cases, **index.skipped}))
    current_data = CurrentData(data.index, first_config.outputs(data.index.outputs))
    ids_by_split = {split: {case.case_id for case in cases} for split, cases in data.splits.items()}
    is_random_split = not first_config.config.split.file and not has_predefined_splits(index.cases)
    was_random_split = started_run.record.get("dataset", {}).get("has_random_split")
    keeps_stored_split = is_random_split and was_random_split and not has_new_runs
    if keeps_stored_split:
        ids_by_split = {split: set(case_ids) for split, case_ids in started_run.splits.items()}
    has_valid_scores = {}
    for directory, resolved in configs.items():
        inputs = list_inputs(directory, resolved, row.plan_and_weights, current_data, ids_by_split)
        has_valid_scores[directory] = check_result(directory, inputs)
    return has_valid_scores


def _check_same_outputs(outputs: Mapping[str, Sequence[OutputSpec]]) -> None:
    """Raise a `ConfigError` unless all rows have the same outputs."""
    first_row, *other_rows = outputs
    first_description = describe_output_specs(outputs[first_row])
    for other_row in other_rows:
        other_description = describe_output_specs(outputs[other_row])
        if other_description != first_description:
            raise ConfigError(
                f"{first_row} and {other_row} cannot be compared: {first_row} predicts {first_description}; "
                f"{other_row} {other_description}. {_advise_on_outputs(outputs[first_row], outputs[other_row])}"
            )


def _advise_on_outputs(first: Sequence[OutputSpec], second: Sequence[OutputSpec]) -> str:
    """Return advice for two rows with different outputs: to keep only those that both have, if there are any."""
    first_descriptions = [describe_output_specs([output]) for output in first]
    common_names = [output.name for output in second if describe_output_specs([output]) in first_descriptions]
    return f"For both, set {quote_setting('outputs', common_names)}." if common_names else "Compare models of one task."


def describe_output_specs(outputs: Sequence[OutputSpec]) -> str:
    """Return the name, task and classes of each output, as one line of text."""
    return "; ".join(f"{output.name}: {output.task} of {', '.join(output.classes)}" for output in outputs)


def check_resamples(resamples: int) -> None:
    """Raise a `ConfigError` if the number of resamples is too small for a confidence interval."""
    if resamples < MIN_RESAMPLES:
        raise ConfigError(f"--resamples {resamples} cannot be used: it must be at least {MIN_RESAMPLES}.")


def get_row_folder(out: Path, row: str) -> Path:
    """Return the folder of the runs of the row with this name."""
    return out / re.sub(r"[^\w.+-]+", "-", row).strip("-.")


def check_folders(out: Path, names: Sequence[str]) -> None:
    """Reject stored runs that are too old to resume (`DataError`), and rows with the same folder (`ConfigError`)."""
    for run in StoredRun.find(out):
        require_resumable(run)
    folders = [get_row_folder(out, name.casefold()) for name in names]
    for name, folder in zip(names, folders, strict=True):
        if folders.count(folder) > 1:
            raise ConfigError(f"--models names {name} twice, or a --row has much the same name. Give each its own.")
