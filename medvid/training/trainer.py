"""Build the `Trainer`: the object that holds everything the training loop in `medvid_core.training` needs.

- `build_trainer` builds the trainer of a run, with several processes, validation, observers (trackers, the live report
  and the user's callbacks), and recovery from out-of-memory errors.
- `build_trial_trainer` builds one without any of these, for steps that are only measured.

The training loop runs on a copy of the run's trainer, to which `add_caches_and_replay` adds the frame caches and CUDA
graphs. Their disk space and GPU memory are freed when the loop ends. The original trainer holds neither. It outlives
the loop, and is the one that scores any weights other than the current ones.
"""

import copy
import inspect
import math
import operator
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, cast

from torch import nn

from medvid.cohort.training_clips import choose_worker_count
from medvid.evaluation.output_cache import OutputCache
from medvid.evaluation.scorer import Scorer, drop_extra_metrics
from medvid.fitting.session import Session
from medvid.media.subsampling import subsample_videos
from medvid.own.divergence import LossMonitor, advise_on_divergence
from medvid.own.loss_sum import list_function_losses
from medvid.own.network import copy_scheduled_attributes
from medvid.own.optimizers import pack_state
from medvid.reports.live import LiveReport
from medvid.settings.run import RunConfig
from medvid.system.devices import cuda_kernels
from medvid.system.progress import announce_first_call
from medvid.training.callback_watch import CallbackWatch
from medvid.training.criterion import count_failures
from medvid.training.dividing import BatchDivider
from medvid.training.feeding.cache import DiskCache
from medvid.training.feeding.folder import open_frame_caches
from medvid.training.loss_module import MarginalLoss
from medvid.training.optimizer import compute_learning_rate
from medvid.training.pace import watch_pace
from medvid.training.replay import open_step_replay
from medvid.training.scaling.strategies import DataParallel
from medvid.training.scaling.whole_batch import WholeBatchLoss
from medvid.training.teaching.teacher import MeanTeacher
from medvid.training.trial.rebuilding import RebuildCheck
from medvid_core.cases import Batch
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import count_steps_per_epoch
from medvid_core.data.training_clips import TrainingClips
from medvid_core.losses.base import Loss, segmentation_output
from medvid_core.observers import Observers
from medvid_core.optional_methods import find_optional_methods
from medvid_core.plugins import registry
from medvid_core.specs import TrackerSpec, resolve
from medvid_core.training.checkpoint import flatten_optimizer
from medvid_core.training.method import TrainingMethod
from medvid_core.training.trainer import Strategy, Trainer


def build_trackers(config: RunConfig) -> dict[str, object]:
    """Build the trackers that ``train.trackers`` names, keyed by the names used to report their failures.

    Raises:
        PluginError: no plugin offers one. ConfigError: something a tracker needs is not installed.
    """
    trackers = {}
    for name in config.train.trackers:
        spec = registry().get(TrackerSpec, name)
        tracker = resolve(spec.build)(config)
        distribution = registry().find("tracker", name).distribution
        trackers[f"{distribution}:{spec.name}"] = tracker
    return trackers


def choose_strategy(session: Session) -> DataParallel:
    """Return the distributed strategy: sharded if ``train.shard`` is set for several processes, else data parallel."""
    if session.config.train.shard and session.accelerator.num_processes > 1:
        from medvid.training.scaling.sharding import Sharded

        return Sharded(session)
    return DataParallel(session)


def choose_method(session: Session) -> TrainingMethod:
    """Return the training method of a plugin, or else the mean teacher if there are unlabelled videos."""
    plugin_method: TrainingMethod | None = session.registry.manager.hook.medvid_method(session=session)
    if plugin_method:
        return plugin_method
    if session.data.unlabelled:
        return MeanTeacher(session)
    return TrainingMethod()  # plain supervised training


def build_trainer(
    session: Session,
    strategy: DataParallel,
    method: TrainingMethod,
    trackers: Mapping[str, object],
    callbacks: CallbackWatch,
) -> Trainer:
    """Wrap the network for distributed training, and return the run's trainer. Load any checkpoint before this."""
    config = session.config
    model, optimizer = strategy.prepare()
    dataset = _build_dataset(session)
    report = LiveReport(session) if session.run.main else None
    pace_watcher = watch_pace(session)
    observers = _name_observers(trackers, pace_watcher, report, callbacks)
    scorer = _build_validation_scorer(session, report)
    run_passes = _build_pass_runner(session)
    loss, explain_divergence = _wrap_loss(session)
    run_accumulation = _choose_accumulation(session)
    # The loop calls `before_step` and `after_step` on those of these objects that define them.
    listeners = (session.network, inspect.unwrap(session.loss), strategy, _AverageAttributeSync(session))
    check_rebuilding = RebuildCheck(session)

    def after_saving() -> None:
        check_rebuilding()
        if pace_watcher:
            pace_watcher.skip_pause()

    return Trainer(
        **_collect_session_fields(session),
        # Data loading
        dataset=dataset,
        workers=count_workers(session, dataset.clip_plan),
        method=method,
        # The loss
        loss=loss,
        run_accumulation=run_accumulation,
        explain_divergence=explain_divergence,
        # Distributed training, and recovery from out-of-memory errors
        model=model,
        optimizer=optimizer,
        strategy=strategy,
        run_passes=run_passes,
        # Validation and checkpoints
        validation_cases=session.list_cases_to_score("val"),
        scorer=scorer,
        keeps_last=session.fitting.keeps_last,
        pack_optimizer=pack_state if config.optimizer.is_custom else flatten_optimizer,
        after_saving=after_saving,
        # Observers and hooks
        observers=Observers(session.registry, observers, enabled=session.run.main, handlers=callbacks.handlers),
        listeners=[find_optional_methods(listener) for listener in listeners],
        between_steps=callbacks.handle_pending,
    )


def _name_observers(
    trackers: Mapping[str, object], pace_watcher: object | None, report: LiveReport | None, callbacks: CallbackWatch
) -> dict[str, object]:
    """Return the observers of a run, keyed by the names used to report their failures."""
    observers = dict(trackers)
    if pace_watcher:
        observers["medvid:pace"] = pace_watcher
    if report:
        observers["medvid:report"] = report
    observers["medvid:callbacks"] = callbacks
    return observers


def _build_pass_runner(session: Session) -> Callable[..., Any]:
    """Return the wrapper through which the loop calls the forward and backward passes of a step."""
    train = session.config.train
    divider = BatchDivider(session, is_new=not session.is_resumed)  # uses smaller micro-batches if memory runs out
    with_cuda_settings = cuda_kernels(train.tf32, train.cudnn_benchmark)
    return with_cuda_settings(announce_first_call(divider, session.progress))


def _choose_accumulation(session: Session) -> Callable[..., Any]:
    """Return the wrapper through which the loop calls its gradient accumulation; `operator.call` adds nothing."""
    if list_function_losses(session.loss):  # a user's function may need the whole batch, not micro-batches
        return WholeBatchLoss(session)
    return operator.call


def build_trial_trainer(session: Session, method: TrainingMethod) -> Trainer:
    """Return a trainer for trial steps, without distribution, validation or observers."""
    config = session.config
    return Trainer(
        **_collect_session_fields(session),
        dataset=_build_dataset(session),
        method=method,
        loss=session.loss,
        explain_divergence=lambda _: advise_on_divergence(config, session.run.directory),
        model=session.network,
        optimizer=session.optimizer,
        strategy=Strategy(session.accelerator),
        run_passes=cuda_kernels(config.train.tf32, config.train.cudnn_benchmark)(operator.call),
        validation_cases=(),
        scorer=drop_extra_metrics(session.scorer, config.metrics),
        observers=Observers(session.registry, enabled=False),
    )


def _collect_session_fields(session: Session) -> dict[str, Any]:
    """Return the fields of `Trainer` that follow from the session in the same way for a run and for trial steps."""
    config = session.config
    batches = session.batches
    epoch_steps = count_steps_per_epoch(batches.items, batches.batch_size)
    return {
        "accelerator": session.accelerator,
        "run": session.run,
        "progress": session.progress,
        "stop": session.stop,
        "state": session.state,
        "seed": config.seed,
        "train": config.train,
        "batches": batches,
        "network": session.network,
        "outputs": session.info.outputs,
        "average": session.average,
        "base": session.base,
        "loss_name": config.loss.name,
        "loss_module": session.loss_module,
        "clip_norm": config.optimizer.clip_norm,
        "learning_rate": lambda step: compute_learning_rate(
            step, batches.last_step, epoch_steps, config.optimizer, config.schedule
        ),
        "higher_is_better": session.higher_is_better(session.scorer.metrics[0].name),
    }


def _build_dataset(session: Session) -> TrainingClips:
    dataset = session.build_dataset()
    # Clips travel as uint8 and are normalised on the device, unless a preprocessor needs them normalised earlier.
    dataset.compact = not dataset.clip_plan.has_preprocessors
    return dataset


def _build_validation_scorer(session: Session, report: LiveReport | None) -> Scorer:
    """Return the scorer of the validations. It also passes predicted masks to the live report, if there is one."""
    scorer = drop_extra_metrics(session.scorer, session.config.metrics)
    # The first metric selects the best checkpoint, so it is wrapped to penalise predictions that it cannot score.
    first_metric, *other_metrics = scorer.metrics
    higher_is_better = session.higher_is_better(session.scorer.metrics[0].name)
    metrics = (count_failures(first_metric, higher_is_better), *other_metrics)
    on_masks = report.cases.keep_frame if report else scorer.on_masks
    return replace(scorer, metrics=metrics, on_masks=on_masks)


def _wrap_loss(session: Session) -> tuple[Loss, Callable[[int], str]]:
    """Return the loss, which handles partial labels, and the function that explains a divergence at a step."""
    loss = _allow_unknown_classes(session)
    # The monitor records values in Python, which a replayed CUDA graph would skip. So a capturable loss gets none.
    if session.composed.loss.capturable:
        return loss, lambda _: advise_on_divergence(session.config, session.run.directory)
    monitor = LossMonitor(loss, session, session.config)
    return monitor, monitor.explain_divergence


class _AverageAttributeSync:
    """Keeps the moving average of the network in step with attributes that the network changes on its own schedule.

    Such attributes are not parameters, so they are not averaged. They are copied after each step, as buffers are.
    """

    def __init__(self, session: Session) -> None:
        self._session = session

    def after_step(self, step: int) -> None:
        copy_scheduled_attributes(self._session.network, self._session.average)


def _allow_unknown_classes(session: Session) -> Loss:
    """Return the loss, wrapped in a marginal loss if some training cases are annotated for only some classes."""
    unknown_classes = {
        case.case_id: case.unknown_classes for case in session.data.splits["train"] if case.unknown_classes
    }
    if not unknown_classes:
        return session.loss
    return MarginalLoss(session.loss, segmentation_output(session.info.outputs).name, unknown_classes)


def count_workers(session: Session, clip_plan: ClipPlan) -> int:
    """Return the number of data loader workers for the remaining steps."""
    if clip_plan.features:  # a missing feature must be computed by the network, which workers do not have
        return 0
    if (configured := session.config.train.workers) is not None:
        return configured
    remaining_batches = replace(session.batches, first_step=session.state.step)
    pixels_per_micro_batch = (
        remaining_batches.micro_batch_size * clip_plan.config.frames * math.prod(clip_plan.config.size)
    )
    return choose_worker_count(session.accelerator.device, pixels_per_micro_batch, len(remaining_batches))


@contextmanager
def add_caches_and_replay(session: Session, trainer: Trainer, output_cache: OutputCache) -> Iterator[Trainer]:
    """Yield a copy of the trainer that uses the frame caches, the output cache and CUDA graphs.

    The frames' disk space and the graphs' memory are freed when the block ends, before the post-training fits.
    """

    def run_network(model: nn.Module, batch: Batch) -> Any:
        # Only the last validation stores its outputs. The last weights are often the best, and then the post-training
        # fits reuse these outputs. Those of earlier validations would be stale after the next step.
        is_last_validation = session.state.step == session.batches.last_step
        return output_cache.run(model, batch) if is_last_validation else model(batch)

    with (
        cache_frames(session, trainer.dataset) as (dataset, validation_cache),
        open_step_replay(session, trainer) as runners,
    ):
        scorer = cast(Scorer, trainer.scorer)
        validation_clips = replace(scorer.clip_plan, frame_cache=validation_cache)
        yield replace(
            trainer,
            dataset=dataset,
            scorer=replace(scorer, clip_plan=validation_clips, run_network=run_network),
            run_micro_batch=runners.run_micro_batch,
            run_update=runners.run_update,
        )


@contextmanager
def cache_frames(session: Session, dataset: TrainingClips) -> Iterator[tuple[TrainingClips, DiskCache | None]]:
    """Yield a copy of the data set that caches decoded frames between epochs, and the frame cache for validation."""
    batches = session.batches
    # A network that reads only the cached features of a frozen encoder needs no frames, and so no frame cache.
    validation_needs_frames = session.clips.adapt_to(session.network).pixels
    training_needs_frames = dataset.clip_plan.pixels
    validation_cases = session.data.list_used("val") if validation_needs_frames else ()
    training_cases = session.data.list_used("train") if training_needs_frames else ()
    remaining_steps = batches.last_step - session.state.step
    with open_frame_caches(
        config=session.config,
        training=training_cases,
        validation=subsample_videos(session.info, validation_cases),
        epochs=remaining_steps / count_steps_per_epoch(batches.items, batches.batch_size),
        accelerator=session.accelerator,
        display=session.progress,
    ) as caches:
        training_cache, validation_cache = caches or (None, None)
        caching_dataset = copy.copy(dataset)
        caching_dataset.clip_plan = replace(dataset.clip_plan, frame_cache=training_cache)
        yield caching_dataset, validation_cache
