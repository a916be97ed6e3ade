"""Continue a series of runs in a folder that already holds some of them.

The stored runs are joined with new ones, so they must have the same settings, weights and data. Three things may have
changed in between: where the files are, the defaults of medvid, and how the runs are scored.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.recognition import SAME_IDS
from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.staleness import CurrentData, Inputs, check_result, list_changed_scoring
from medvid.settings.composition import compose
from medvid.settings.evaluation import SCORING_KEYS, VALIDATION_KEYS
from medvid.settings.origins import DEFAULT, Giver, read_origins
from medvid.settings.parsing import as_word, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.training.precision import PRECISIONS
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import few
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

_MACHINE_KEYS = ("dataset.root", "split.file", "cache", "train.cache_gb", "train.workers")
"""Settings that change no result: where files are, how much room they may take, and how many processes read them."""


def restore_original_defaults(
    configs: Mapping[Path, ResolvedConfig], say: Callable[[str], None]
) -> dict[Path, ResolvedConfig]:
    """Give all runs of a model the defaults under which the first of them began.

    Args:
        configs: for each run directory, what the command asks for today.
        say: shows which settings are kept.

    Raises:
        ConfigError: a setting differs that the user has given, then or now.
    """
    first_run = next((directory for directory in configs if StoredRun(directory).is_run), None)
    if first_run is None:
        return dict(configs)
    configs = {directory: replace(composed, joins_earlier_runs=True) for directory, composed in configs.items()}
    stored = read_settings(first_run)
    stored_origins = read_origins(StoredRun(first_run).record)
    current = configs[first_run].settings
    current_origins = configs[first_run].origins
    given_keys = {
        key
        for key in current
        if not (stored_origins.get(key, DEFAULT).is_automatic and current_origins.get(key, DEFAULT).is_automatic)
    }
    ignored_keys = _list_ignored_keys(first_run, configs[first_run]) | given_keys.intersection(SCORING_KEYS)
    changed_keys = sorted(key for key in current.keys() - ignored_keys if stored.get(key) != current[key])
    # Earlier releases have kept the heads that the loss does not train.
    given_keys -= {key for key, origin in current_origins.items() if origin.giver is Giver.UNTRAINED_HEAD}
    if not changed_keys:
        return dict(configs)

    stored_first = sorted(changed_keys, key=lambda key: key not in stored)  # a stored value makes the better message
    check_result(first_run, Inputs(settings={key: current[key] for key in stored_first if key in given_keys}))
    if "metrics" in changed_keys and stored["metrics"][: len(current["metrics"])] == current["metrics"]:
        changed_keys.remove("metrics")  # the others are those of other rows
    if changed_keys:
        kept = few([f"{key}={stored[key]}" for key in changed_keys if key in stored])
        say(f"note     defaults have changed since {first_run} began, and its settings are kept: {kept}")

    def restore(composed: ResolvedConfig) -> ResolvedConfig:
        """Start from the first run's settings, and keep what sets this run apart from it, such as its fold."""
        settings = composed.settings
        overrides = {key: value for key, value in settings.items() if key in ignored_keys or value != current.get(key)}
        restored = _compose_stored(first_run, overrides)
        restored_origins = {key: stored_origins.get(key, DEFAULT) for key in restored.origins}
        restored_origins |= {key: composed.origins[key] for key in overrides if key in restored.origins}
        return replace(restored, origins=restored_origins, weights=composed.weights, joins_earlier_runs=True)

    return {directory: restore(composed) for directory, composed in configs.items()}


def add_metrics(configs: Mapping[Path, ResolvedConfig], names: Sequence[str]) -> dict[Path, ResolvedConfig]:
    """Return the settings of some runs with further metrics after their own."""
    return {
        directory: replace(composed, config=replace(composed.config, metrics=(*composed.config.metrics, *names)))
        for directory, composed in configs.items()
    }


def compose_for_resuming(directory: Path, composed: ResolvedConfig) -> ResolvedConfig:
    """Return the settings of a stored run, with the locations, workers, precision and scoring of today's command.

    Until its training has ended, a run is validated as it began, or its values could not be compared.
    """
    run = StoredRun(directory)
    settings = composed.settings
    scoring_keys = [key for key in list_changed_scoring(run, composed) if run.finished or key not in VALIDATION_KEYS]
    keys = (*_MACHINE_KEYS, *_list_float32_overrides(directory, composed), *scoring_keys)
    resumed = _compose_stored(directory, {key: settings[key] for key in keys})
    return replace(resumed, origins=resumed.origins | {key: composed.origins[key] for key in scoring_keys})


def _compose_stored(directory: Path, overrides: Mapping[str, Any]) -> ResolvedConfig:
    """Return the settings of a run with some overrides. Settings that are newer than the run have no effect."""
    file = directory / StoredRun.CONFIG
    written = read_config_file(file)
    newer = {key: value for key, value in read_settings(directory).items() if key not in written}
    words = [as_word(key, value) for key, value in (*newer.items(), *overrides.items())]
    return compose(registry(), overrides=words, config_file=file, is_resumed=True)


def _list_ignored_keys(directory: Path, composed: ResolvedConfig) -> set[str]:
    """Return the settings in which the command may differ from a stored run."""
    # Runs of earlier releases were never asked this. If the answer changes their split, they are refused for that.
    unanswered = [SAME_IDS] if read_settings(directory).get(SAME_IDS) is None else []
    overridden = _list_float32_overrides(directory, composed)
    return {*_MACHINE_KEYS, "train.trackers", *unanswered, *overridden, *_list_imported_keys(directory, composed)}


def _list_imported_keys(directory: Path, composed: ResolvedConfig) -> list[str]:
    """Return the keys of a normalisation that a run got as its weights were loaded. These are compared themselves."""
    origins = read_origins(StoredRun(directory).record)
    unset = [key for key in ("clip.mean", "clip.std") if composed.origins.get(key, DEFAULT) == DEFAULT]
    return [key for key in unset if origins.get(key, DEFAULT).giver is Giver.WEIGHTS]


def _list_float32_overrides(directory: Path, composed: ResolvedConfig) -> list[str]:
    """Return the keys with which the user turns off the bfloat16 of a run's plan, as on a processor without it."""
    origins = read_origins(StoredRun(directory).record)
    return [
        key for key in PRECISIONS if composed.settings[key] == "no" and origins.get(key, DEFAULT).giver is Giver.PLAN
    ]


def list_inputs(
    directory: Path,
    composed: ResolvedConfig,
    settled: PlanAndWeights,
    data: CurrentData,
    splits: Mapping[str, Set[str]],
) -> Inputs:
    """Return all that the run of a series in this folder must agree with; ``splits`` are its case ids by split."""
    keys: Set[str] = set()
    if StoredRun(directory).is_run:
        free_keys = _list_ignored_keys(directory, composed).union(SCORING_KEYS)
        keys = read_settings(directory).keys() & composed.settings.keys() - free_keys
    return Inputs(
        settings={key: composed.settings[key] for key in sorted(keys)},
        initial_weights=settled.begun_from() or {},
        composed=composed,
        data=data,
        splits=splits,
    )
