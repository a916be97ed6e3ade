"""Compute a frozen encoder's features ahead of training, on any number of processes and hosts.

Give it the options and settings of the training to come: it fills the cache with exactly the windows that this training
and its evaluation read. A command that was stopped goes on where it was.
"""

import argparse
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from medvid.cli.options import add_options
from medvid.faults import raise_if_cases_failed
from medvid.fitting.session import Session
from medvid.prediction.pipeline import subsample_and_normalise
from medvid.prediction.position_dependence import depends_on_position
from medvid.prediction.windows import Windows
from medvid.settings.composition import resolve_config
from medvid.training.epoch import plan_batches
from medvid.training.request import TrainingRequest
from medvid.training.scaling.hosts import require_shared
from medvid_core import plugins
from medvid_core.data.sampling import ClipKey
from medvid_core.errors import ConfigError, DataError
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.tasks import task_of
from medvid_standard.prepare import CachedFeatures

# The module docstring is the command's help, so the terms are explained here:
#
# - The cache fills as a side effect of reading. So this module reads all that a run would read, and discards it.
# - A *case* is one video or study. Training reads *clips* of it, and evaluation reads sliding *windows*.
# - A `Session` holds what a training run works with: its settings, data, network and device.

type Failures = dict[str, str]
"""The error message of each case that cannot be read, by its id."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``features``."""
    parser.add_argument("--model", metavar="NAME", help="probe or segmenter")
    parser.add_argument("--data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own")
    parser.add_argument("--config", metavar="FILE", type=Path, help="settings from a YAML file")
    add_options(parser, "weights", "device")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="the settings of the training")


def run(arguments: argparse.Namespace) -> None:
    """Run the ``features`` command."""
    registry = plugins.registry()
    initial_weights = TrainingRequest.from_arguments(arguments).fetch_initial_weights()
    config = resolve_config(
        registry, arguments.model, arguments.data, arguments.settings, arguments.config, initial_weights.listed
    )
    session = initial_weights.build_dry_session(config)  # creates no run directory
    fill_cache(session)


def fill_cache(session: Session) -> None:
    """Compute and cache the features that a training run will read. Each process takes its shard of the cases.

    Raises:
        ConfigError: the model caches no features, or hosts do not share the cache.
        DataError: some cases cannot be read; raised after all others are done.
    """
    accelerator = session.accelerator
    progress = session.progress
    windows = _plan_evaluation_windows(session)
    cache_root = _require_feature_cache(windows, session.config.model.name).cache.root
    require_shared(accelerator, cache_root, "cache=DIR")  # all hosts must see the same folder
    caches_training_clips = session.training_clip_plan.features is not None
    if not caches_training_clips:
        progress.note("Training clips are not cached: they are augmented, unless augment.preset=none.")

    long_timeout_group = create_waiting_group(accelerator.num_processes)
    with progress:
        failures = _read_training_clips(session, caches_training_clips)
        failures |= _read_evaluation_windows(session, windows)
        if accelerator.is_main_process:
            _read_shifted_windows(session, windows)
    failures = gather_results(failures, accelerator.num_processes, long_timeout_group)
    progress.say(f"kept in  {cache_root}")
    raise_if_cases_failed(failures)


def _plan_evaluation_windows(session: Session) -> Windows:
    """Move the network to its device, and return the evaluation's windows, set to read from its feature cache."""
    network = session.network.to(session.accelerator.device).eval()
    return replace(session.scorer.windows, clips=session.scorer.clip_plan.adapt_to(network))


def _require_feature_cache(windows: Windows, model_name: str) -> CachedFeatures:
    """Return the cache from which the windows are read. Raise a `ConfigError` if they are read without one."""
    features = windows.clips.features
    if not isinstance(features, CachedFeatures):
        raise ConfigError(
            f"{model_name} caches no features with these settings. That takes probe or segmenter, with "
            "model.tuning=frozen and a model.cache other than none."
        )
    return features


def _read_training_clips(session: Session, are_cached: bool) -> Failures:
    """Read every training clip of this process's shard, if such clips are cached."""
    dataset = session.build_dataset()
    keys_by_case = _list_training_clips_by_case(session) if are_cached else []
    failures = {}
    for keys in session.progress.track(keys_by_case, "training cases"):
        for key in keys:
            sample = dataset[key]
            error_message = sample["problem"]
            if error_message:
                failures[sample["case_id"]] = error_message
    return failures


def _list_training_clips_by_case(session: Session) -> list[list[ClipKey]]:
    """Return, for each training case in this process's shard, the data set's keys of its clips in all epochs."""
    accelerator = session.accelerator
    train = session.config.train
    if train.batch_size == "auto":
        # The batch size is not chosen yet. So the session's settings are changed to cover all clips of all epochs.
        train.batch_size = 1
        train.accumulate = 1
        train.max_steps = None
    epoch_clips = session.items
    keys_by_case = defaultdict(list)
    for batch_keys in plan_batches(session.config, session.data.splits["train"], epoch_clips, int(train.batch_size)):
        for key in batch_keys:
            case_index = epoch_clips[key.item].case
            is_in_shard = case_index % accelerator.num_processes == accelerator.process_index
            if is_in_shard:
                keys_by_case[case_index].append(key)
    return list(keys_by_case.values())


def _read_evaluation_windows(session: Session, windows: Windows) -> Failures:
    """Read every window of this process's shard of the validation split, and of the split that the run reports."""
    splits = ["val"] if session.reported_split == "val" else ["val", session.reported_split]
    cases = [case for split in splits for case in session.data.list_used(split)]
    shard = cases[session.accelerator.process_index :: session.accelerator.num_processes]
    # If ``clip.windows`` is set, an output for the whole video reads only that many windows, whereas an output for
    # frames reads sliding ones. A model with both kinds of output needs both passes.
    has_window_limit = session.config.clip.windows > 0
    video_level_passes = {has_window_limit and task_of(output).belongs_to == "clip" for output in session.info.outputs}
    failures = {}
    for case in session.progress.track(shard, "scored cases"):
        try:
            prepared = subsample_and_normalise(session.info, case, windows)
            for is_video_level in video_level_passes:
                windows_of_pass = replace(prepared.windows, is_video_level=is_video_level)
                _read_and_discard(windows_of_pass.batches(prepared.video))
        except DataError as error:
            failures[case.case_id] = str(error)
    return failures


def _read_and_discard(batches: Iterable[object]) -> None:
    for _batch in batches:
        pass


def _read_shifted_windows(session: Session, windows: Windows) -> None:
    """Read the few shifted windows with which a run finally tests whether predictions depend on a frame's position."""
    depends_on_position(session.network, session.list_cases_to_score(session.reported_split), windows)
