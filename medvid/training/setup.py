"""Build the network, and the session that joins it with the cohort."""

import dataclasses
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from medvid.cohort.index import open_data
from medvid.evaluation.metric_choice import build_metrics, list_run_metrics
from medvid.evaluation.pointing import pointing_of
from medvid.evaluation.scorer import Scorer
from medvid.fitting.session import Session
from medvid.media.fan import check_fans
from medvid.media.thinning import thin_videos
from medvid.own.changes import refuse_idle_change
from medvid.own.copying import copy_module
from medvid.own.heads import needs_trial, require_trained_heads
from medvid.own.loss_sum import copy_loss, list_functions
from medvid.own.optimizers import check_optimizer
from medvid.own.sketches import isolate
from medvid.own.specs import get_object
from medvid.own.transforms import check_transform
from medvid.prediction.abilities import find_abilities
from medvid.prediction.adapting.reading import harmonise_all
from medvid.settings.compatibility import require_tasks
from medvid.settings.loss_terms import is_sum, require_matching_outputs
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.inputs import epoch_items, limit_windows, model_info
from medvid.training.loss_module import place_loss
from medvid.training.optimizer import build_optimizer, freeze
from medvid.training.pretrained import base_of, initial_network
from medvid.training.start import Start
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.losses.base import Loss, build_loss
from medvid_core.models.build import Base, build_model
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun
from medvid_core.weights import ImportReport


def check_data(composed: ResolvedConfig) -> ModelInfo:
    """Return the model for settings and data; refuse early what would otherwise fail hours later.

    Raises:
        MedvidError: see `open_data` and `model_info`. DataError: a fan mask does not fit its video.
    """
    data = open_data(composed)
    check_fans([case for cases in data.splits.values() for case in cases], composed.config.clip.fan_crop)
    info = model_info(composed, data.index.outputs, data.splits["train"])
    _require_fitting_loss(composed, info)
    refuse_idle_change(build_model(info), composed.model)  # also, what it needs may not be installed
    _try_optimizer_and_transform(composed.config, info)
    return info


def _try_optimizer_and_transform(config: RunConfig, info: ModelInfo) -> None:
    """Refuse those of a program if they fail on made-up inputs."""
    check_transform(config.augment.transform, info)
    if config.optimizer.is_own:
        device = devices.create_accelerator(config.train.precision).device  # some optimisers need a GPU
        check_optimizer(get_object("optimizer", config.optimizer.name), device)


def _require_fitting_loss(composed: ResolvedConfig, info: ModelInfo) -> None:
    if is_sum(composed.loss_terms):
        require_matching_outputs(composed.loss_terms, info.outputs)
    else:
        require_tasks(composed.loss, info.outputs)


def require_trained_heads_early(composed: ResolvedConfig, info: ModelInfo) -> None:
    """Like `require_trained_heads`, before a run begins. Its weights must hold no more than an encoder."""
    if needs_trial(composed, info.outputs):
        with isolate():
            network = build_model(info)
            freeze(network, composed.model, composed.config.train.trainable)
            loss = build_loss(composed.loss, composed.config.loss.config, info.outputs)
            require_trained_heads(composed, network, loss, ())


@dataclass(frozen=True)
class Learner:
    """The network and all that trains and scores it, whatever the videos contain. The fields are those of `Session`."""

    network: nn.Module
    info: ModelInfo
    clips: ClipPlan
    begun: ImportReport | None
    base: Base | None
    backend: dict[str, Any] | None
    average: nn.Module | None
    optimizer: torch.optim.Optimizer
    loss: Loss
    loss_module: nn.Module | None
    scorer: Scorer


def build_learner(start: Start, cohort: Cohort, is_trial: bool = False) -> Learner:
    """Build the network, and everything that trains and scores it."""
    composed, config = start.composed, start.composed.config
    accelerator = start.accelerator
    clips = cohort.clips
    cases = () if is_trial else cohort.data.index.cases
    model, info, begun = initial_network(start, cohort.info)
    if not is_trial:  # a plan may time networks that it does not choose
        refuse_idle_change(model, composed.model)
        _try_optimizer_and_transform(config, info)
    layers = [name for name, _ in model.named_modules()]
    if (layer := config.study.features) not in layers:
        raise ConfigError(f"study.features={layer}: the model has no such layer.{did_you_mean(layer, layers)}")
    if find_abilities(model).revises_answers and config.clip.blend != "mean":
        raise ConfigError("This network follows whole recordings, and has no windows to centre. Set clip.blend=mean.")
    freeze(model, composed.model, config.train.trainable)
    _require_fitting_loss(composed, info)
    spec = dataclasses.replace(info.clip, streams=clips.spec.streams)
    learnt = dataclasses.replace(clips, spec=spec, feature_precision=config.train.feature_precision)
    learnt = dataclasses.replace(learnt, config=limit_windows(learnt.config, config.train))
    loss = build_loss(composed.loss, config.loss.config, info.outputs)
    if is_trial and list_functions(loss):
        loss = copy_loss(loss)
    loss_module = place_loss(loss, accelerator, config, is_shared=not is_trial)
    # the factors of a short run may name layers that the user has left out
    optional = composed.method.short.settings.get("optimizer.lr_scale", ()) if composed.method else ()
    is_selection = config.train.trainable != "all"
    metrics = list_run_metrics(composed, info.outputs, cases, StoredRun(start.directory) if start.past else None)
    return Learner(
        network=model,
        info=info,
        clips=learnt,
        begun=begun,
        base=base_of(start, model, begun),
        backend=devices.choose_backends(model, accelerator.device, config.train.precision),
        average=copy_module(model).eval().requires_grad_(False).to(accelerator.device) if config.train.ema else None,
        optimizer=build_optimizer(config.optimizer, model, loss_module, is_selection=is_selection, optional=optional),
        loss=loss,
        loss_module=loss_module,
        scorer=Scorer(
            info.outputs,
            build_metrics(metrics, info.outputs),
            dataclasses.replace(clips, spec=info.clip),
            accelerator.device,
            config.evaluate,
            pointing_of(composed.model, config.evaluate),
            watch=start.progress.frames,
        ),
    )


def assemble_session(start: Start, cohort: Cohort, learner: Learner) -> Session:
    """Return a session whose batches are not yet divided among processes. For ``auto``, they are the smallest."""
    config = start.composed.config
    cases = cohort.data.splits["train"]
    items = epoch_items(start.composed, cases, learner.info, cohort.data.absent, cohort.data.omitted)
    if start.past is not None:
        start.past.check_items(items, cases)
    smallest = start.accelerator.num_processes * config.train.accumulate
    size = smallest if config.train.batch_size == "auto" else int(config.train.batch_size)
    return Session(
        **vars(learner),
        accelerator=start.accelerator,
        run=Run(start.directory, main=start.progress.enabled),
        progress=start.progress,
        stop=start.stop,
        composed=start.composed,
        registry=registry(),
        data=cohort.data,
        training_cases=thin_videos(learner.info, harmonise_all(learner.info, cases)),
        items=items,
        batches=plan_batches(config, cases, items, size),
        prepared=cohort.prepared,
    )
