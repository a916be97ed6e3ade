"""Compute a frozen encoder's features ahead of training, on any number of processes and hosts.

Give it the options and settings of the training to come: it fills the cache with exactly the windows that this training
and its evaluation read. A command that was stopped goes on where it was.
"""

import argparse
from collections import defaultdict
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
    fill_cache(initial_weights.build_dry_session(config))


def fill_cache(session: Session) -> None:
    """Compute and cache the features that a training run will read. Each process takes its shard of the cases.

    Raises:
        ConfigError: the model caches no features, or hosts do not share the cache.
        DataError: some cases cannot be read; raised after all others are done.
    """
    accelerator = session.accelerator
    progress = session.progress
    network = session.network.to(accelerator.device).eval()
    windows = replace(session.scorer.windows, clips=session.scorer.clip_plan.adapt_to(network))
    features = windows.clips.features
    if not isinstance(features, CachedFeatures):
        raise ConfigError(
            f"{session.config.model.name} caches no features with these settings. That takes probe or segmenter, with "
            "model.tuning=frozen and a model.cache other than none."
        )
    require_shared(accelerator, features.cache.root, "cache=DIR")
    if session.training_clip_plan.features is None:
        progress.note("Training clips are not cached: they are augmented, unless augment.preset=none.")
    group = create_waiting_group(accelerator.num_processes)
    with progress:  # reading a clip or a window fills the cache as a side effect
        failures = _read_training_clips(session)
        failures |= _read_evaluation_windows(session, windows)
        if accelerator.is_main_process:  # the run ends with this check, which reads a few shifted windows
            depends_on_position(session.network, session.list_cases_to_score(session.reported_split), windows)
    failures = gather_results(failures, accelerator.num_processes, group)
    progress.say(f"kept in  {features.cache.root}")
    raise_if_cases_failed(failures)


def _read_training_clips(session: Session) -> dict[str, str]:
    """Read every training clip of this process's shard. Return the error message of each case that fails."""
    dataset = session.build_dataset()
    failures = {}
    for keys in session.progress.track(_list_clip_keys_of_process(session), "training cases"):
        for key in keys:
            sample = dataset[key]
            if sample["problem"]:
                failures[sample["case_id"]] = sample["problem"]
    return failures


def _read_evaluation_windows(session: Session, windows: Windows) -> dict[str, str]:
    """Read every window of this process's evaluation cases. Return the error message of each case that fails."""
    splits = dict.fromkeys(("val", session.reported_split))  # each split once
    cases = [case for split in splits for case in session.data.list_used(split)]
    shard = cases[session.accelerator.process_index :: session.accelerator.num_processes]
    # With ``clip.windows``, outputs for a whole clip read other windows than outputs for frames do.
    whole_clip_modes = {
        session.config.clip.windows > 0 and task_of(output).belongs_to == "clip" for output in session.info.outputs
    }
    failures = {}
    for case in session.progress.track(shard, "scored cases"):
        try:
            prepared = subsample_and_normalise(session.info, case, windows)
            for whole_clip in whole_clip_modes:
                for _batch in replace(prepared.windows, is_video_level=whole_clip).batches(prepared.video):
                    pass
        except DataError as error:
            failures[case.case_id] = str(error)
    return failures


def _list_clip_keys_of_process(session: Session) -> list[list[ClipKey]]:
    """Return the clips of all epochs for each training case in this process's shard; none if they are not cached."""
    accelerator = session.accelerator
    train = session.config.train
    if session.training_clip_plan.features is None:
        return []
    if train.batch_size == "auto":  # not chosen yet: take all clips of all epochs
        train.batch_size = 1
        train.accumulate = 1
        train.max_steps = None
    keys_by_case = defaultdict(list)
    for keys in plan_batches(session.config, session.data.splits["train"], session.items, int(train.batch_size)):
        for key in keys:
            case_index = session.items[key.item].case
            if case_index % accelerator.num_processes == accelerator.process_index:
                keys_by_case[case_index].append(key)
    return list(keys_by_case.values())
