"""Continue a series of runs in a folder that already holds some of them.

The stored runs are joined with new ones, so they must have the same settings, weights and data. Two things may have
changed in between: where the files are, and the defaults of medvid.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.memory import Memory
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.recordings import CaseFiles
from medvid.evaluation.analysis.finished import read_settings
from medvid.own.specs import identify_code, is_own, shorten_name
from medvid.runs.records import read_identities
from medvid.settings.composition import compose
from medvid.settings.origins import DEFAULT, Giver, read_origins
from medvid.settings.parsing import as_word, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.training.precision import PRECISIONS
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

_LOCATION_KEYS = ("dataset.root", "split.file", "cache", "train.cache_gb")
"""Settings that say where files are, and how much room they may take."""


_VIDEO_FILES = ".files.json"
_START_AGAIN = "Choose another --out, or remove this run to train it again."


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
    stored = read_settings(first_run)
    stored_origins = read_origins(StoredRun(first_run).record)
    current = configs[first_run].settings
    current_origins = configs[first_run].origins
    ignored_keys = _list_ignored_keys(first_run, configs[first_run])
    changed_keys = sorted(key for key in current.keys() - ignored_keys if stored.get(key) != current[key])
    if not changed_keys:
        return dict(configs)

    for key in sorted(changed_keys, key=lambda key: key not in stored):  # a stored value makes the better message
        origins = (stored_origins.get(key, DEFAULT), current_origins.get(key, DEFAULT))
        if not all(origin.is_automatic for origin in origins):
            raise ConfigError(_describe_change(first_run, key, stored.get(key), current[key]))
    kept = few([f"{key}={stored[key]}" for key in changed_keys if key in stored])
    say(f"note     defaults have changed since {first_run} began, and its settings are kept: {kept}")

    def restore(composed: ResolvedConfig) -> ResolvedConfig:
        """Start from the first run's settings, and keep what sets this run apart from it, such as its fold."""
        settings = composed.settings
        overrides = {key: value for key, value in settings.items() if key in ignored_keys or value != current.get(key)}
        restored = _compose_stored(first_run, overrides)
        restored_origins = {key: stored_origins.get(key, DEFAULT) for key in restored.origins}
        restored_origins |= {key: composed.origins[key] for key in overrides if key in restored.origins}
        return replace(restored, origins=restored_origins, weights=composed.weights)

    return {directory: restore(composed) for directory, composed in configs.items()}


def compose_for_resuming(directory: Path, composed: ResolvedConfig) -> ResolvedConfig:
    """Return the settings of a stopped run, with the locations and the precision that the command gives today."""
    settings = composed.settings
    keys = (*_LOCATION_KEYS, *_list_float32_overrides(directory, composed))
    return _compose_stored(directory, {key: settings[key] for key in keys})


def _compose_stored(directory: Path, overrides: Mapping[str, Any]) -> ResolvedConfig:
    """Return the settings of a run with some overrides. Settings that are newer than the run have no effect."""
    file = directory / StoredRun.CONFIG
    written = read_config_file(file)
    newer = {key: value for key, value in read_settings(directory).items() if key not in written}
    words = [as_word(key, value) for key, value in (*newer.items(), *overrides.items())]
    return compose(registry(), overrides=words, config_file=file, is_resumed=True)


def _list_ignored_keys(directory: Path, composed: ResolvedConfig) -> set[str]:
    """Return the settings in which the command may differ from a stored run."""
    return {*_LOCATION_KEYS, "train.trackers", *_list_float32_overrides(directory, composed)}


def _list_float32_overrides(directory: Path, composed: ResolvedConfig) -> list[str]:
    """Return the keys with which the user turns off the bfloat16 of a run's plan, as on a processor without it."""
    origins = read_origins(StoredRun(directory).record)
    return [
        key for key in PRECISIONS if composed.settings[key] == "no" and origins.get(key, DEFAULT).giver is Giver.PLAN
    ]


def _describe_change(directory: Path, key: str, stored: object, current: object) -> str:
    if key == "model.name" and is_own(str(current)) and shorten_name(str(stored)) == shorten_name(str(current)):
        return _describe_edit(directory, str(current))
    return f"{directory} was trained with {key}={stored}, not {current}. {_START_AGAIN}"


def _describe_edit(directory: Path, model: str) -> str:
    fault = f"{directory} was trained with other code for {shorten_name(model)}, which you have edited."
    seed = next((each for each in (directory, directory.parent) if re.fullmatch(r"seed\d+", each.name)), None)
    if seed is None:
        return f"{fault} {_START_AGAIN}"
    return f"{fault} Give its row a new name, or remove {seed.parent}. The runs of the other rows are kept."


def check_same_settings(directory: Path, composed: ResolvedConfig, weights: Mapping[str, Any] | None) -> None:
    """Raise a `ConfigError` if a run has begun here with other settings or code, or from other weights.

    Args:
        directory: of the run.
        composed: the current settings.
        weights: the current initial weights, see `PlanAndWeights.begun_from`; None for random ones.
    """
    if not StoredRun(directory).is_run:
        return
    stored = read_settings(directory)
    current = composed.settings
    for key in sorted(stored.keys() & current.keys() - _list_ignored_keys(directory, composed)):
        if stored[key] != current[key]:
            raise ConfigError(_describe_change(directory, key, stored[key], current[key]))
    stored_code = StoredRun(directory).record.get("model", {}).get("code")
    if stored_code and stored_code != identify_code(composed.model):
        raise ConfigError(_describe_edit(directory, composed.model.name))
    stored_weights = StoredRun(directory).record.get("begun_from")
    if identify_weights(stored_weights) != identify_weights(weights):
        change = f"from {_describe_weights(stored_weights)}, not from {_describe_weights(weights)}"
        raise ConfigError(f"{directory} was trained {change}. {_START_AGAIN}")


def identify_weights(begun_from: Mapping[str, Any] | None) -> tuple[Any, ...] | None:
    """Return what identifies a run's initial weights, wherever their file is."""
    return None if begun_from is None else (begun_from.get("sha256"), begun_from.get("source"))


def _describe_weights(weights: Mapping[str, Any] | None) -> str:
    if weights is None:
        return "random weights"
    kind = f" ({weights['source']})" if weights.get("source") else ""
    return f"{weights.get('file')}{kind} of SHA-256 {str(weights.get('sha256'))[:12]}…"


def check_same_data(directory: Path, data_fingerprint: str, cases: Sequence[Case]) -> None:
    """Raise a `DataError` if a run began on other cases, annotations or recordings than these, wherever they were."""
    run = StoredRun(directory)
    record = run.training_record
    stored_fingerprint = (record.get("dataset") or {}).get("fingerprint")
    if stored_fingerprint != data_fingerprint:
        all_drawn = Index(cases=tuple(replace(case, model_labelled=()) for case in cases), outputs=())
        if stored_fingerprint == fingerprint(all_drawn):
            raise DataError(
                f"{directory} took masks for drawn that medvid now knows to be model-labelled, so its scores cannot "
                "be joined with new ones. Choose another --out; add evaluate.model_labelled=true to score all masks."
            )
        other_key = "" if run.synthetic else describe_other_key(record.get("key_fingerprint"), key_fingerprint())
        raise DataError(
            f"{directory} was trained on different data: cases or their annotations have changed since. "
            f"Restore the data, or choose another --out.{other_key}"
        )
    identities = read_identities(run)
    undamaged = [case for case in cases if case.case_id not in record.get("damaged", ())]
    if identities and (replaced := Memory.from_dict(identities).changed(undamaged)):
        raise DataError(
            f"{directory} was trained on other recordings of {few(replaced)}. Restore them, or remove this run to "
            "train it again."
        )


def describe_other_key(one: str | None, other: str | None) -> str:
    """Return a sentence for an error about different data if the fingerprints of two keys differ; else nothing."""
    if one == other:
        return ""
    return (
        f" The pseudonym keys differ too ({one or 'none'} and {other or 'none'}): if cases are named by pseudonyms, "
        f"use one manifest or one key ({KEY_FILE})."
    )


def check_same_files(out: Path, cases: Sequence[Case]) -> None:
    """Note the files of all videos in the folder of a series. Once it has runs, a changed video is a `DataError`."""
    runs = StoredRun.find(out)
    damaged = {name for run in runs for name in run.record.get("damaged", ())}
    noted = {name: each for name, each in read_json(out / _VIDEO_FILES).items() if runs and name not in damaged}
    files = {case.case_id: CaseFiles(drop_masks(case)) for case in cases}
    if changed := [name for name in files if name in noted and files[name].differ_from(noted[name])]:
        raise DataError(
            f"The runs in {out} were trained on other frames of {few(changed)}. Restore them, or choose another --out."
        )
    if new := {name: each.describe() for name, each in files.items() if each.paths and name not in noted}:
        out.mkdir(parents=True, exist_ok=True)
        write_json(out / _VIDEO_FILES, noted | new)
