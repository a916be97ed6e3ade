"""Run a benchmark: measure its costs one after another, and survive a lack of memory."""

import gc
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from medvid.fitting.session import Session
from medvid.own.probing import preserve_random_state
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.private import open_private_folder
from medvid.training.benchmark.input_costs import FeatureCache, time_clip_loading, time_encoder, time_reading
from medvid.training.benchmark.scoring_costs import time_forward, time_scoring
from medvid.training.benchmark.step_costs import time_steps
from medvid.training.benchmark.timing import Lockstep
from medvid.training.benchmark.trial_session import build_trial_session
from medvid.training.benchmark.trial_step import TrialStep
from medvid.training.feeding.cuda import build_feeder, prepare_feeder
from medvid.training.trainer import cache_frames
from medvid_core.cases import Batch, Case
from medvid_core.data.batches import expand_batch
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.method import TrainingMethod
from medvid_core.training.trainer import TrainingState

_UNLABELLED_ID = "unlabelled/rehearsal"
"""With ``train.unlabelled``, every other clip of a benchmark gets this case id, and so is treated as unlabelled."""


def benchmark_run(resolved: ResolvedConfig, cases: Sequence[Case], seconds: float) -> dict[str, float]:
    """Measure the time and memory of a run with these settings; see `medvid.planning.benchmarking.Timer`.

    The keys end in their units, such as ``training_s`` and ``clip_gb``. Each timing lasts at most about ``seconds``.
    """
    accelerator = create_accelerator(resolved.config.train.precision)
    prepare_feeder(accelerator.device, resolved.config.train.workers)  # for the run that follows
    lockstep = Lockstep(accelerator)
    costs: dict[str, float] = {}
    try:
        with preserve_random_state(), open_private_folder(resolved.config.cache) as folder, suppress(InterruptedError):
            trial_config = _make_trial_config(resolved, cache_folder=folder)
            costs.update(_measure(build_trial_session(trial_config, cases), seconds, lockstep))
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        # Out of memory in training: report that no clip fits. If only scoring has failed, the costs so far stand,
        # because the run will divide its scoring batches.
        if "training_s" not in costs:
            costs["clip_gb"] = math.inf
    finally:
        lockstep.leave()
        _free_memory()  # the next network needs it
    return costs


def _make_trial_config(resolved: ResolvedConfig, cache_folder: Path) -> ResolvedConfig:
    # `train.save=trained` needs published weights, but a benchmark has random ones.
    train = replace(resolved.config.train, save="all")
    return replace(resolved, config=replace(resolved.config, cache=str(cache_folder), train=train))


def _free_memory() -> None:
    gc.collect()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()  # the run records its own peak
    elif torch.backends.mps.is_available():
        torch.mps.empty_cache()


def _measure(session: Session, seconds: float, lockstep: Lockstep) -> Iterator[tuple[str, float]]:
    """Yield each cost by name as soon as it is measured, so that the earlier ones survive an out-of-memory error.

    The training steps are timed for about ``seconds``, and the other costs for a fraction of that each.
    """
    if session.prepared:
        yield "preparing_s", session.prepared["seconds_per_frame"]
    cases = session.training_cases
    frame_plan = session.scorer.clip_plan  # reads frames, never cached features
    device = session.accelerator.device
    window = frame_plan.read(cases[0], *frame_plan.window(cases[0]))
    yield "reading_s", time_reading(frame_plan, cases, seconds / 15)

    if session.config.train.unlabelled:
        session = _add_unlabelled_placeholder(session)
    step = TrialStep(session, with_method=True)
    dataset = step.trainer.dataset
    scoring_plan = frame_plan.adapt_to(session.network.eval())
    if isinstance(scoring_plan.features, FeatureCache):
        feature_caches = [plan.features for plan in (scoring_plan, dataset.clip_plan)]
        yield from time_encoder(window["video"][None].to(device), feature_caches, seconds / 2)

    with cache_frames(step.local_session, dataset) as (caching_dataset, _):
        feeder = _build_labelled_feeder(step, caching_dataset)
        batch, loading_s = time_clip_loading(feeder, seconds)
    yield "loading_s", loading_s
    if session.config.train.unlabelled:
        _mark_half_as_unlabelled(batch)

    load = partial(_send_to_device, batch, feeder, dataset, frame_plan)
    yield from time_steps(step, load, seconds, lockstep)
    yield "forward_s", time_forward(session, scoring_plan, seconds / 10)
    if device.type != "cpu" and session.scorer.masks is not None:
        yield from time_scoring(session, scoring_plan)


def _add_unlabelled_placeholder(session: Session) -> Session:
    """Return the session with one unlabelled case, so that it takes semi-supervised steps."""
    placeholder = replace(session.training_cases[0], case_id=_UNLABELLED_ID)
    return replace(session, data=replace(session.data, unlabelled=[placeholder]))


def _build_labelled_feeder(step: TrialStep, dataset: TrainingClips) -> BatchFeeder:
    """Return a feeder of labelled clips only, since the unlabelled case of a benchmark is a placeholder."""
    trainer = replace(step.trainer, dataset=dataset, state=TrainingState(), method=TrainingMethod())
    return build_feeder(trainer)


def _mark_half_as_unlabelled(batch: Batch) -> None:
    case_ids = batch["case_id"]
    batch["case_id"] = [_UNLABELLED_ID if position % 2 else case_id for position, case_id in enumerate(case_ids)]


def _send_to_device(batch: Batch, feeder: BatchFeeder, dataset: TrainingClips, frame_plan: ClipPlan) -> Batch:
    """Return a loaded batch as the network receives it."""
    on_device = feeder.send(batch)  # a GPU may augment it
    if dataset.compact:  # the batch holds uint8 frames, which are normalised on the device
        return expand_batch(on_device, dataset.clip_plan.spec, frame_plan.config.padding)
    return on_device
