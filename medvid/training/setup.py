"""Build the network with its loss, optimiser and scorer, and combine them with the data into a `Session`.

`medvid.run` calls `build_learner` and then `assemble_session`. Their arguments and results are:

- `RunSetup`: the settings, the folder and the device;
- `Cohort`: the cases of each split, and the model's description (`ModelInfo`) that follows from them;
- `Learner`: the network, its moving average, the loss, the optimiser and the scorer;
- `Session`: all of these and the batches, which is what the later steps of a run receive.

`check_data` and `require_trained_heads_early` make some of the same checks in advance, without starting a run.
"""

import dataclasses

from torch import nn
from torch.optim import Optimizer

from medvid.cohort.splits.opening import open_data
from medvid.evaluation.metric_choice import build_metrics, list_run_metrics
from medvid.evaluation.prompting import load_prompt_module
from medvid.evaluation.scorer import Scorer
from medvid.fitting.session import FittingOptions, FittingState, Learner, Session
from medvid.fitting.steps import uses_validation_for_blending
from medvid.media.fan import check_fans
from medvid.media.subsampling import subsample_videos
from medvid.own.changes import require_modified_network
from medvid.own.copying import copy_module
from medvid.own.heads import needs_head_check, require_trained_heads
from medvid.own.loss_sum import copy_loss, list_function_losses
from medvid.own.optimizers import check_optimizer
from medvid.own.sketches import isolate_computation
from medvid.own.specs import get_registered_object
from medvid.own.transforms import check_transform
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.capabilities import detect_capabilities
from medvid.settings.compatibility import require_tasks
from medvid.settings.loss_terms import is_sum, require_matching_outputs
from medvid.settings.origins import DEFAULT
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.inputs import build_model_info, limit_windows, list_epoch_items
from medvid.training.loss_module import prepare_loss_module
from medvid.training.optimizer import build_optimizer, freeze
from medvid.training.pretrained.frozen import describe_frozen_base
from medvid.training.pretrained.inheriting import must_refit
from medvid.training.pretrained.network import build_initial_network
from medvid.training.run_setup import RunSetup
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.losses.base import build_loss
from medvid_core.models.build import build_model
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry


def check_data(resolved: ResolvedConfig) -> ModelInfo:
    """Check settings against data, so that errors do not appear hours into a run. Return the model's description.

    Raises:
        MedvidError: see `open_data` and `build_model_info`. DataError: a fan mask does not fit its video.
    """
    data = open_data(resolved)
    check_fans([case for cases in data.splits.values() for case in cases], resolved.config.clip.fan_crop)
    info = build_model_info(resolved, data.index.outputs, data.splits["train"])
    _require_compatible_loss(resolved, info)
    require_modified_network(build_model(info), resolved.model)  # building it also reveals missing dependencies
    _try_optimizer_and_transform(resolved.config, info)
    return info


def _try_optimizer_and_transform(config: RunConfig, info: ModelInfo) -> None:
    """Run a user-defined optimiser and transform on dummy inputs, and raise an error if they fail."""
    check_transform(config.augment.transform, info)
    if config.optimizer.is_custom:
        device = devices.create_accelerator(config.train.precision).device  # some optimisers need a GPU
        check_optimizer(get_registered_object("optimizer", config.optimizer.name), device)


def _require_compatible_loss(resolved: ResolvedConfig, info: ModelInfo) -> None:
    if is_sum(resolved.loss_terms):
        require_matching_outputs(resolved.loss_terms, info.outputs)
    else:
        require_tasks(resolved.loss, info.outputs)


def require_trained_heads_early(resolved: ResolvedConfig, info: ModelInfo) -> None:
    """Check, before a run begins, that no output layer would stay untrained; see `require_trained_heads`.

    No weights are loaded for this, so call it only if the run's initial weights cover at most an encoder.
    """
    if needs_head_check(resolved, info.outputs):
        with isolate_computation():
            network = build_model(info)
            freeze(network, resolved.model, resolved.config.train.trainable)
            loss = build_loss(resolved.loss, resolved.config.loss.config, info.outputs)
            require_trained_heads(resolved, network, loss, ())


def build_learner(setup: RunSetup, cohort: Cohort, is_trial: bool = False) -> Learner:
    """Build the network, and everything that trains and scores it.

    ``is_trial`` is true if the network is only timed, to plan a run. User-defined code is then not checked, and a loss
    that wraps a user's function is copied, so that the timed steps leave the original unchanged.
    """
    resolved = setup.resolved
    config = resolved.config
    accelerator = setup.accelerator
    network, info, import_report = build_initial_network(setup, cohort.info)
    if not is_trial:  # a plan may time networks that it does not choose
        require_modified_network(network, resolved.model)
        _try_optimizer_and_transform(config, info)
    _check_settings_for_network(config, network)
    freeze(network, resolved.model, config.train.trainable)
    _require_compatible_loss(resolved, info)
    clip_plan = _plan_training_clips(cohort.clips, info, config)
    loss = build_loss(resolved.loss, config.loss.config, info.outputs)
    if is_trial and list_function_losses(loss):
        loss = copy_loss(loss)
    loss_module = prepare_loss_module(loss, accelerator, config, is_shared=not is_trial)
    cases = () if is_trial else cohort.data.index.cases
    metrics = list_run_metrics(resolved, info.outputs, cases, setup.run.stored if setup.resume_state else None)
    return Learner(
        network=network,
        info=info,
        clips=clip_plan,
        import_report=import_report,
        base=describe_frozen_base(setup, network, import_report),
        backend=devices.choose_backends(network, accelerator.device, config.train.precision),
        average=copy_module(network).eval().requires_grad_(False).to(accelerator.device) if config.train.ema else None,
        optimizer=_build_run_optimizer(resolved, network, loss_module),
        loss=loss,
        loss_module=loss_module,
        scorer=Scorer(
            info.outputs,
            build_metrics(metrics, info.outputs),
            dataclasses.replace(cohort.clips, spec=info.clip),
            accelerator.device,
            config.evaluate,
            load_prompt_module(resolved.model, config.evaluate),
            on_progress=setup.progress.frames,
        ),
    )


def _check_settings_for_network(config: RunConfig, network: nn.Module) -> None:
    """Reject the settings that can be checked only once the network exists."""
    layers = [name for name, _ in network.named_modules()]
    if (feature_layer := config.study.features) not in layers:
        raise ConfigError(
            f"study.features={feature_layer}: the model has no such layer.{did_you_mean(feature_layer, layers)}"
        )
    # A network that revises its earlier predictions reads a video from start to end, not in independent windows.
    if detect_capabilities(network).revises_predictions and config.clip.blend != "mean":
        raise ConfigError("This network follows whole recordings, and has no windows to centre. Set clip.blend=mean.")


def _plan_training_clips(clip_plan: ClipPlan, info: ModelInfo, config: RunConfig) -> ClipPlan:
    """Return how training clips are made: with the normalisation in ``info``, which initial weights may have changed.

    The input streams remain those of ``clip_plan``, which include the ones that only the loss reads.
    """
    return dataclasses.replace(
        clip_plan,
        spec=dataclasses.replace(info.clip, streams=clip_plan.spec.streams),
        feature_precision=config.train.feature_precision,
        config=limit_windows(clip_plan.config, config.train),
    )


def _build_run_optimizer(resolved: ResolvedConfig, network: nn.Module, loss_module: nn.Module | None) -> Optimizer:
    config = resolved.config
    # A published method's short schedule may give learning rate factors (`optimizer.lr_scale`) for layers that the user
    # has removed. The user did not write these patterns, so it is no error if they match nothing.
    optional_patterns = resolved.method.short.settings.get("optimizer.lr_scale", ()) if resolved.method else ()
    is_selection = config.train.trainable != "all"
    return build_optimizer(
        config.optimizer, network, loss_module, is_selection=is_selection, optional_patterns=optional_patterns
    )


def assemble_session(setup: RunSetup, cohort: Cohort, learner: Learner) -> Session:
    """Return the session, with preliminary batches that `medvid.training.batch_size.choose_batches` replaces later.

    These batches are not yet sharded among the processes. With ``train.batch_size=auto``, they have the smallest
    possible size: one clip per micro-batch.
    """
    config = setup.resolved.config
    cases = cohort.data.splits["train"]
    items = list_epoch_items(setup.resolved, cases, learner.info, cohort.data.missing_clip_counts, cohort.data.omitted)
    if setup.resume_state is not None:
        setup.resume_state.check_items(items, cases)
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
        training_cases=subsample_videos(learner.info, harmonise_all(learner.info, cases)),
        items=items,
        batches=plan_batches(config, cases, items, batch_size),
        prepared=cohort.prepared,
        fitting=_choose_fitting_options(setup, cohort, learner),
        fitting_state=setup.resume_state.fitting_state if setup.resume_state else FittingState(),
    )


def _choose_fitting_options(setup: RunSetup, cohort: Cohort, learner: Learner) -> FittingOptions:
    """Return the options of the post-training fits. A resumed run keeps those with which it began."""
    if setup.resume_state is not None:
        return setup.resume_state.fitting
    train = setup.resolved.config.train
    is_threshold_set = (
        train.lesion_threshold is not None and setup.resolved.origins["train.lesion_threshold"] != DEFAULT
    )
    # A fine-tuned model may keep the lesion threshold of its initial weights, unless the user has set one. Only the
    # report on a model file of medvid has the attribute `lesions`.
    earlier_lesions = getattr(learner.import_report, "lesions", None) or {}
    return FittingOptions(
        earlier_lesions={} if is_threshold_set else earlier_lesions,
        must_refit=must_refit(setup.resolved, learner.import_report),
        keeps_last=uses_validation_for_blending(learner.network, train, cohort.data) and not train.patience,
    )
