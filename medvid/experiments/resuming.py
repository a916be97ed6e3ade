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
from medvid.settings.origins import DEFAULT, Origin, OriginKind, read_origins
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

    Each setting that differs between that first run and the current command is treated by the first rule that applies:

    1. It is *free*, such as a path, or an evaluation setting that the user gave: the current value is used.
    2. It is explicit: this is an error.
    3. It is automatic: the stored value is used.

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
    current = configs[first_run]
    stored_settings = read_settings(first_run)
    stored_origins = read_origins(StoredRun(first_run).record)
    current_settings = current.settings
    explicit_keys = _list_explicit_keys(current, stored_origins)
    rescoring_keys = explicit_keys.intersection(SCORING_KEYS)  # a change of these needs no new training
    free_keys = _list_ignored_keys(first_run, current) | rescoring_keys
    changed_keys = sorted(
        key for key, value in current_settings.items() if key not in free_keys and stored_settings.get(key) != value
    )
    if not changed_keys:
        return dict(configs)

    # Earlier releases kept the output heads that the loss does not train, so this difference is not the user's.
    explicit_keys -= {key for key, origin in current.origins.items() if origin.kind is OriginKind.UNTRAINED_HEAD}
    explicit_changes = {key: current_settings[key] for key in changed_keys if key in explicit_keys}
    _reject_explicit_changes(first_run, stored_settings, explicit_changes)
    _log_kept_settings(first_run, stored_settings, current_settings, changed_keys, log)

    restored_configs = {}
    for directory, resolved in configs.items():
        # The settings that are specific to this run, such as its fold or seed.
        own_keys = {key for key, value in resolved.settings.items() if value != current_settings.get(key)}
        restored_configs[directory] = _restore_config(first_run, stored_origins, resolved, free_keys | own_keys)
    return restored_configs


def _list_explicit_keys(current: ResolvedConfig, stored_origins: Mapping[str, Origin]) -> set[str]:
    """Return the settings that the user gave, in the stored run or in the current command."""
    return {
        key
        for key in current.settings
        if not stored_origins.get(key, DEFAULT).is_automatic or not current.origins.get(key, DEFAULT).is_automatic
    }


def _restore_config(
    first_run: Path, stored_origins: Mapping[str, Origin], resolved: ResolvedConfig, keys_to_keep: Set[str]
) -> ResolvedConfig:
    """Return the first run's stored config, except that ``keys_to_keep`` have the value and origin of ``resolved``."""
    overrides = {key: value for key, value in resolved.settings.items() if key in keys_to_keep}
    restored = _resolve_stored_config(first_run, overrides)
    origins = {
        key: resolved.origins[key] if key in overrides else stored_origins.get(key, DEFAULT) for key in restored.origins
    }
    return replace(restored, origins=origins, weights=resolved.weights, joins_earlier_runs=True)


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
    # Runs of earlier releases lack split.same_ids. If it changes their split, the check of the split rejects them.
    lacks_same_ids = read_settings(directory).get(SAME_IDS) is None
    unset_keys = [SAME_IDS] if lacks_same_ids else []
    precision_keys = _list_float32_overrides(directory, resolved)
    return {*_MACHINE_KEYS, "train.trackers", *unset_keys, *precision_keys, *_list_imported_keys(directory, resolved)}


def _list_imported_keys(directory: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the normalisation keys that a run took from its initial weights. The weights are compared instead."""
    origins = read_origins(StoredRun(directory).record)
    default_keys = [key for key in ("clip.mean", "clip.std") if resolved.origins.get(key, DEFAULT) == DEFAULT]
    return [key for key in default_keys if origins.get(key, DEFAULT).kind is OriginKind.WEIGHTS]


def _list_float32_overrides(directory: Path, resolved: ResolvedConfig) -> list[str]:
    """Return the precision settings that ``preset=auto`` chose for a run, and that are now "no" (float32).

    The user may turn mixed precision off to resume a run on a machine without bfloat16.
    """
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
