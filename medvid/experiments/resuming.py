"""Resume a series of runs (folds or seeds) in a folder that already holds some of them.

The results of stored and new runs are pooled, so all must have the same settings, weights and data. Three things may
have changed in between: the paths of files, the defaults of medvid, and the evaluation settings.

To tell these apart, every config records the *origin* of each setting. A setting is *explicit* if the user gave it,
and *automatic* if medvid chose it, as for a default. Suppose that fold 0 was trained with ``optimizer.lr=1e-3``:

    ===================================  ================================================
    what differs when fold 1 is started  result
    ===================================  ================================================
    the default is now 3e-4              fold 1 is trained with 1e-3 too, with a note
    the user gives optimizer.lr=3e-4     an error, as the folds could not be pooled
    the data have moved                  the new path is used
    the user gives evaluate.at=source    fold 0 is scored again, but not trained again
    ===================================  ================================================
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.recognition import SAME_IDS
from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.staleness.check import check_result, list_changed_scoring
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.settings.composition import resolve_config
from medvid.settings.config_file import read_config_file
from medvid.settings.evaluation import SCORING_KEYS, VALIDATION_KEYS
from medvid.settings.origins import DEFAULT, OriginKind, read_origins
from medvid.settings.parsing import format_override
from medvid.settings.resolved import ResolvedConfig
from medvid.training.precision import PRECISION_KEYS
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import join_truncated
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

_MACHINE_KEYS = ("dataset.root", "split.file", "cache", "train.cache_gb", "train.workers")
"""Settings that do not affect results: paths, the size of the cache, and the number of data loading workers."""


def restore_original_defaults(
    configs: Mapping[Path, ResolvedConfig], log: Callable[[str], None]
) -> dict[Path, ResolvedConfig]:
    """Give all runs of a model the defaults that were in force when the first of them started.

    Args:
        configs: for each run directory, the config of the current command.
        log: receives a note on the settings that are kept.

    Raises:
        ConfigError: a setting differs that the user has set explicitly, then or now.
    """
    first_run = next((directory for directory in configs if StoredRun(directory).is_run), None)
    if first_run is None:
        return dict(configs)
    configs = {directory: replace(resolved, joins_earlier_runs=True) for directory, resolved in configs.items()}
    stored_settings = read_settings(first_run)
    stored_origins = read_origins(StoredRun(first_run).record)
    current_settings = configs[first_run].settings
    current_origins = configs[first_run].origins
    explicit_keys = {
        key
        for key in current_settings
        if not (stored_origins.get(key, DEFAULT).is_automatic and current_origins.get(key, DEFAULT).is_automatic)
    }
    ignored_keys = _list_ignored_keys(first_run, configs[first_run]) | explicit_keys.intersection(SCORING_KEYS)
    changed_keys = sorted(
        key for key in current_settings.keys() - ignored_keys if stored_settings.get(key) != current_settings[key]
    )
    if not changed_keys:
        return dict(configs)

    # Earlier releases kept the output heads that the loss does not train, so this difference is not the user's.
    explicit_keys -= {key for key, origin in current_origins.items() if origin.kind is OriginKind.UNTRAINED_HEAD}
    explicit_changes = {key: current_settings[key] for key in changed_keys if key in explicit_keys}
    _reject_explicit_changes(first_run, stored_settings, explicit_changes)
    _log_kept_settings(first_run, stored_settings, current_settings, changed_keys, log)

    def restore(resolved: ResolvedConfig) -> ResolvedConfig:
        """Return the first run's stored config, with the settings that are specific to this run, such as its fold."""
        overrides = {
            key: value
            for key, value in resolved.settings.items()
            if key in ignored_keys or value != current_settings.get(key)
        }
        restored = _resolve_stored_config(first_run, overrides)
        restored_origins = {key: stored_origins.get(key, DEFAULT) for key in restored.origins}
        restored_origins |= {key: resolved.origins[key] for key in overrides if key in restored.origins}
        return replace(restored, origins=restored_origins, weights=resolved.weights, joins_earlier_runs=True)

    return {directory: restore(resolved) for directory, resolved in configs.items()}


def _reject_explicit_changes(directory: Path, stored_settings: Mapping[str, Any], changes: Mapping[str, Any]) -> None:
    """Raise a `ConfigError` if a stored run cannot be reused with these new values, which the user has set."""
    # The message names the first change, and is clearer for a key that has a stored value, so these come first.
    keys = sorted(changes, key=lambda key: key not in stored_settings)
    check_result(directory, ResultInputs(settings={key: changes[key] for key in keys}))


def _log_kept_settings(
    directory: Path,
    stored_settings: Mapping[str, Any],
    current_settings: Mapping[str, Any],
    changed_keys: Sequence[str],
    log: Callable[[str], None],
) -> None:
    """Log the stored values that are used in place of changed defaults."""
    noted_keys = list(changed_keys)
    if "metrics" in noted_keys:
        current_metrics = current_settings["metrics"]
        # Stored metrics that only extend the current ones were added for other rows of a comparison.
        if stored_settings["metrics"][: len(current_metrics)] == current_metrics:
            noted_keys.remove("metrics")
    if noted_keys:
        kept_text = join_truncated([f"{key}={stored_settings[key]}" for key in noted_keys if key in stored_settings])
        log(f"note     The defaults have changed since {directory} began, and its settings are kept: {kept_text}.")


def add_metrics(configs: Mapping[Path, ResolvedConfig], names: Sequence[str]) -> dict[Path, ResolvedConfig]:
    """Return the configs with further metrics appended to their lists of metrics."""
    return {
        directory: replace(resolved, config=replace(resolved.config, metrics=(*resolved.config.metrics, *names)))
        for directory, resolved in configs.items()
    }


def compose_for_resuming(directory: Path, resolved: ResolvedConfig) -> ResolvedConfig:
    """Return the config of a stored run, with the paths, workers, precision and evaluation of the current command.

    An unfinished run keeps its validation settings, or its validation scores would not be comparable across epochs.
    """
    run = StoredRun(directory)
    settings = resolved.settings
    scoring_keys = [key for key in list_changed_scoring(run, resolved) if run.finished or key not in VALIDATION_KEYS]
    keys = (*_MACHINE_KEYS, *_list_float32_overrides(directory, resolved), *scoring_keys)
    resumed = _resolve_stored_config(directory, {key: settings[key] for key in keys})
    return replace(resumed, origins=resumed.origins | {key: resolved.origins[key] for key in scoring_keys})


def _resolve_stored_config(directory: Path, overrides: Mapping[str, Any]) -> ResolvedConfig:
    """Return a run's stored config with overrides. Settings added to medvid since then keep their earlier behaviour."""
    file = directory / StoredRun.CONFIG
    stored_settings = read_config_file(file)
    newer_settings = {key: value for key, value in read_settings(directory).items() if key not in stored_settings}
    arguments = [format_override(key, value) for key, value in (*newer_settings.items(), *overrides.items())]
    return resolve_config(registry(), overrides=arguments, config_file=file, is_resumed=True)


def _list_ignored_keys(directory: Path, resolved: ResolvedConfig) -> set[str]:
    """Return the settings in which the command may differ from a stored run."""
    # Runs of earlier releases lack this setting. If its value changes their split, the check of the split rejects them.
    unset_keys = [SAME_IDS] if read_settings(directory).get(SAME_IDS) is None else []
    precision_keys = _list_float32_overrides(directory, resolved)
    return {*_MACHINE_KEYS, "train.trackers", *unset_keys, *precision_keys, *_list_imported_keys(directory, resolved)}


def _list_imported_keys(directory: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the normalisation keys that a run took from its initial weights. The weights are compared instead."""
    origins = read_origins(StoredRun(directory).record)
    default_keys = [key for key in ("clip.mean", "clip.std") if resolved.origins.get(key, DEFAULT) == DEFAULT]
    return [key for key in default_keys if origins.get(key, DEFAULT).kind is OriginKind.WEIGHTS]


def _list_float32_overrides(directory: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the keys with which the user turns off the bfloat16 that a run's plan chose, as on a CPU without it."""
    origins = read_origins(StoredRun(directory).record)
    return [
        key
        for key in PRECISION_KEYS
        if resolved.settings[key] == "no" and origins.get(key, DEFAULT).kind is OriginKind.PLAN
    ]


def list_inputs(
    directory: Path,
    resolved: ResolvedConfig,
    plan_and_weights: PlanAndWeights,
    data: CurrentData,
    splits: Mapping[str, Set[str]],
) -> ResultInputs:
    """Return the inputs that a stored run must match to be reused; ``splits`` are the expected case ids by split."""
    keys: Set[str] = set()
    if StoredRun(directory).is_run:
        ignored_keys = _list_ignored_keys(directory, resolved).union(SCORING_KEYS)
        keys = read_settings(directory).keys() & (resolved.settings.keys() - ignored_keys)
    return ResultInputs(
        settings={key: resolved.settings[key] for key in sorted(keys)},
        initial_weights=plan_and_weights.describe_initial_weights() or {},
        resolved=resolved,
        data=data,
        splits=splits,
    )
