"""Build the network with its loss, optimiser and scorer, and combine them with the data into a `Session`.

`medvid.run` takes two steps::

    learner = build_learner(setup, cohort)
    session = assemble_session(setup, cohort, learner)

- ``setup``: the run's folder, device and settings. ``setup.resolved`` holds the settings (``.config``), where each came
  from (``.origins``), and the specs of the model and the loss that they name (``.model``, ``.loss``).
- ``cohort``: the videos (*cases*) of each split, and what follows from them: ``info``, the model's outputs and input
  format, and ``clips``, a `ClipPlan` that says how the frames of a video become the network's input.
- ``learner``: the network, its moving average, the loss, the optimiser, and the *scorer*, which evaluates a network.
- ``session``: all of these and the batches. The later steps of a run receive it.
"""

import dataclasses
from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from medvid.evaluation.metric_choice import build_metrics, list_run_metrics
from medvid.evaluation.prompting import load_prompt_module
from medvid.evaluation.scorer import Scorer
from medvid.fitting.session import FittingOptions, FittingState, Learner, Session
from medvid.fitting.steps import uses_validation_for_blending
from medvid.media.subsampling import subsample_videos
from medvid.own.changes import require_modified_network
from medvid.own.copying import copy_module
from medvid.own.loss_sum import copy_loss, list_function_losses
from medvid.prediction.adapting.reading import harmonise_all
from medvid.settings.origins import DEFAULT
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.inputs import limit_windows, list_epoch_items
from medvid.training.loss_module import prepare_loss_module
from medvid.training.optimizer import build_optimizer, freeze
from medvid.training.pretrained.frozen import describe_frozen_base
from medvid.training.pretrained.inheriting import must_refit
from medvid.training.pretrained.network import build_initial_network
from medvid.training.run_setup import RunSetup
from medvid.training.setup_checks import (
    check_settings_for_network,
    require_compatible_loss,
    try_optimizer_and_transform,
)
from medvid_core.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.losses.base import Loss, build_loss
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry


def build_learner(setup: RunSetup, cohort: Cohort, is_trial: bool = False) -> Learner:
    """Build the network, and everything that trains and scores it.

    ``is_trial`` is true if the network is only timed, to plan a run. User-defined code is then not checked, and a loss
    that wraps a user's function is copied, so that the timed steps leave the original unchanged.
    """
    resolved = setup.resolved
    config = resolved.config
    accelerator = setup.accelerator

    # The initial weights may change `info`, such as its normalisation. `import_report` says which of them were loaded.
    network, info, import_report = build_initial_network(setup, cohort.info)
    _check_and_freeze(resolved, network, info, is_trial)
    training_clips = _plan_training_clips(cohort.clips, info, config)

    loss = _build_run_loss(resolved, info, is_trial)
    # A loss may have weights of its own to train and store. If it has none, `loss_module` is None.
    loss_module = prepare_loss_module(loss, accelerator, config, is_shared=not is_trial)
    metric_names = _list_metric_names(setup, cohort, info, is_trial)

    # With `train.save=trained`, the model file omits the frozen weights, and refers to their published file instead.
    frozen_weights_file = describe_frozen_base(setup, network, import_report)
    kernel_backends = devices.choose_backends(network, accelerator.device, config.train.precision)
    return Learner(
        network=network,
        info=info,
        clips=training_clips,
        import_report=import_report,
        base=frozen_weights_file,
        backend=kernel_backends,
        average=_build_ema_network(setup, network),
        optimizer=_build_run_optimizer(resolved, network, loss_module),
        loss=loss,
        loss_module=loss_module,
        scorer=_build_scorer(setup, cohort, info, metric_names),
    )


def _check_and_freeze(resolved: ResolvedConfig, network: nn.Module, info: ModelInfo, is_trial: bool) -> None:
    """Reject settings that do not fit the network, and freeze the parameters outside ``train.trainable``."""
    config = resolved.config
    if not is_trial:  # the planner may time networks that it does not choose
        require_modified_network(network, resolved.model)  # a user's function that edits it must have an effect
        try_optimizer_and_transform(config, info)
    check_settings_for_network(config, network)
    freeze(network, resolved.model, config.train.trainable)
    require_compatible_loss(resolved, info)


def _plan_training_clips(clip_plan: ClipPlan, info: ModelInfo, config: RunConfig) -> ClipPlan:
    """Return how training clips are made: with the normalisation in ``info``, which initial weights may have changed.

    The *streams* (inputs beside the video, such as optical flow) remain those of ``clip_plan``, because ``info`` lacks
    the ones that only the loss reads.
    """
    return dataclasses.replace(
        clip_plan,
        spec=dataclasses.replace(info.clip, streams=clip_plan.spec.streams),
        feature_precision=config.train.feature_precision,
        config=limit_windows(clip_plan.config, config.train),
    )


def _build_run_loss(resolved: ResolvedConfig, info: ModelInfo, is_trial: bool) -> Loss:
    loss = build_loss(resolved.loss, resolved.config.loss.config, info.outputs)
    if is_trial and list_function_losses(loss):  # a user's function may have state, which the trial must not change
        return copy_loss(loss)
    return loss


def _list_metric_names(setup: RunSetup, cohort: Cohort, info: ModelInfo, is_trial: bool) -> Sequence[str]:
    """Return the run's metrics. The default ones depend on the labels of the cases, which a trial does not read."""
    cases = () if is_trial else cohort.data.index.cases
    resumed_run = setup.run.stored if setup.resume_state else None
    return list_run_metrics(setup.resolved, info.outputs, cases, resumed_run)


def _build_ema_network(setup: RunSetup, network: nn.Module) -> nn.Module | None:
    """Return the copy that will hold the moving average of the weights; None if ``train.ema`` is 0."""
    if not setup.resolved.config.train.ema:
        return None
    return copy_module(network).eval().requires_grad_(False).to(setup.accelerator.device)


def _build_run_optimizer(resolved: ResolvedConfig, network: nn.Module, loss_module: nn.Module | None) -> Optimizer:
    config = resolved.config
    # `resolved.method` is the published training recipe that the run follows, if any. Its variant for short runs may
    # give learning rate factors for layers that the user has removed, so its patterns need not match a parameter.
    recipe_patterns = resolved.method.short.settings.get("optimizer.lr_scale", ()) if resolved.method else ()
    trains_only_a_part = config.train.trainable != "all"
    return build_optimizer(
        config.optimizer, network, loss_module, is_selection=trains_only_a_part, optional_patterns=recipe_patterns
    )


def _build_scorer(setup: RunSetup, cohort: Cohort, info: ModelInfo, metric_names: Sequence[str]) -> Scorer:
    evaluate_config = setup.resolved.config.evaluate
    return Scorer(
        outputs=info.outputs,
        metrics=build_metrics(metric_names, info.outputs),
        clip_plan=dataclasses.replace(cohort.clips, spec=info.clip),
        device=setup.accelerator.device,
        settings=evaluate_config,
        prompter=load_prompt_module(setup.resolved.model, evaluate_config),
        on_progress=setup.progress.frames,
    )


def assemble_session(setup: RunSetup, cohort: Cohort, learner: Learner) -> Session:
    """Return the session, with preliminary batches that `medvid.training.batch_size.choose_batches` replaces later.

    These batches are not yet sharded among the processes. With ``train.batch_size=auto``, they have the smallest
    possible size: one clip per micro-batch.
    """
    config = setup.resolved.config
    cases = cohort.data.splits["train"]
    epoch_clips = list_epoch_items(
        setup.resolved, cases, learner.info, cohort.data.missing_clip_counts, cohort.data.omitted
    )
    if setup.resume_state is not None:
        setup.resume_state.check_items(epoch_clips, cases)

    min_batch_size = setup.accelerator.num_processes * config.train.accumulate
    batch_size = min_batch_size if config.train.batch_size == "auto" else int(config.train.batch_size)
    return Session(
        **vars(learner),
        accelerator=setup.accelerator,
        run=setup.run,
        progress=setup.progress,
        stop=setup.stop,
        clock=setup.clock,
        is_resumed=setup.resume_state is not None,
        weights_source=setup.source,
        composed=setup.resolved,
        initial_origins=setup.initial_origins,
        registry=registry(),
        data=cohort.data,
        training_cases=_adapt_videos_to_model(learner.info, cases),
        items=epoch_clips,
        batches=plan_batches(config, cases, epoch_clips, batch_size),
        prepared=cohort.prepared,
        fitting=_choose_fitting_options(setup, cohort, learner),
        fitting_state=setup.resume_state.fitting_state if setup.resume_state else FittingState(),
    )


def _adapt_videos_to_model(info: ModelInfo, videos: Sequence[Case]) -> Sequence[Case]:
    """Return the videos as the model reads them: scaled and rotated as it expects, and at its frame rate."""
    return subsample_videos(info, harmonise_all(info, videos))


def _choose_fitting_options(setup: RunSetup, cohort: Cohort, learner: Learner) -> FittingOptions:
    """Return the options for what is fitted on the validation cases after training, such as thresholds."""
    if setup.resume_state is not None:  # a resumed run keeps those with which it began
        return setup.resume_state.fitting
    train = setup.resolved.config.train

    # A fine-tuned model may keep the lesion threshold of its initial weights, unless the user has set one. Only the
    # report on a model file of medvid has the attribute `lesions`.
    is_threshold_set = (
        train.lesion_threshold is not None and setup.resolved.origins["train.lesion_threshold"] != DEFAULT
    )
    initial_lesion_thresholds = getattr(learner.import_report, "lesions", None) or {}
    return FittingOptions(
        earlier_lesions={} if is_threshold_set else initial_lesion_thresholds,
        must_refit=must_refit(setup.resolved, learner.import_report),
        # Validation cases that decide how the network is blended with a simpler predictor must not also select its best
        # checkpoint. So the last weights are kept, unless early stopping is on.
        keeps_last=uses_validation_for_blending(learner.network, train, cohort.data) and not train.patience,
    )
