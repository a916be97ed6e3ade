"""Run the post-hoc fitting steps, which follow the training loop, in their order.

There are two kinds of step. The first four of `STEPS` fit a layer inside the network, and run only if the network has
such a layer. The others return values for the model's metadata (`ModelInfo`), such as a calibration or a threshold.
The order matters, since each step works on the predictions as the earlier ones have left them.

A model that was loaded with ``--weights`` may already have these components. They are kept if the run has trained for
no step, unless the user asks for a new fit; see `_keep_inherited`.
"""

import operator
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from torch import nn

from medvid.cohort.split_data import SplitData
from medvid.evaluation.output_cache import OutputCache
from medvid.fitting.calibration import fit_calibration
from medvid.fitting.class_weights import find_class_weights
from medvid.fitting.decoder import fit_decoders
from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.decoding.layer import Decoders
from medvid.fitting.layers.linear_probe import LinearProbe
from medvid.fitting.layers.normal_memory.network import NormalMemory
from medvid.fitting.layers.temporal_stage.stage import TemporalStage
from medvid.fitting.lesions import fit_lesion_threshold
from medvid.fitting.memory import fit_memory
from medvid.fitting.patients import HeldOutPredictions
from medvid.fitting.probe import fit_probe
from medvid.fitting.session import Session
from medvid.fitting.shrinkage import fit_shrinkage
from medvid.fitting.stage import fit_temporal_stage
from medvid.fitting.thresholds import fit_thresholds
from medvid.fitting.training_statistics import describe_training
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.training import TrainConfig
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.specs import PoolingSpec, resolve


class FittingStep(NamedTuple):
    """One step of post-hoc fitting.

    Attributes:
        name: the name of the fitted component, in notes.
        fit: for a layer, ``fit(layer, session)`` sets its tensors and may return `HeldOutPredictions`. Otherwise,
            ``fit(session, held_out)`` returns new fields of the model's `ModelInfo`.
        fitted_attribute: the attribute of the layer, or else of the `ModelInfo`, that is truthy once it is fitted.
        layer: the class of the layers that the step fits.
        setting: the ``train`` setting with which a user requests a new fit of an inherited component.
    """

    name: str
    fit: Callable[..., Any]
    fitted_attribute: str = ""
    layer: type[FittedLayer] | None = None
    setting: str = ""


def fit_pooling(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Fit the pooling of a study's videos, if ``study.pool`` needs it. Until this step, the run uses their mean."""
    pool = session.config.study.pool
    if pool in ("auto", "none"):
        return {}
    spec = session.registry.get(PoolingSpec, pool)
    if not spec.fit:
        return {}
    name = session.registry.name_of("pooling", spec)
    pooling = {**session.info.pooling, "pool": name, "fitted": resolve(spec.fit)(session)}
    return {"pooling": pooling, "calibration": ()}  # an inherited calibration does not fit the new predictions


STEPS = (
    FittingStep("linear probe", fit_probe, fitted_attribute="fitted", layer=LinearProbe),
    FittingStep("decoder", fit_decoders, fitted_attribute="is_fitted", layer=Decoders, setting="temporal_steps"),
    FittingStep(
        "temporal stage", fit_temporal_stage, fitted_attribute="strength", layer=TemporalStage, setting="temporal_steps"
    ),
    FittingStep("memory", fit_memory, fitted_attribute="is_fitted", layer=NormalMemory),
    FittingStep("description of the training videos", describe_training),
    FittingStep("shrinkage", fit_shrinkage, fitted_attribute="shrinkage", setting="video_shares"),
    FittingStep("pooling", fit_pooling),
    FittingStep("correction for class weights", find_class_weights),
    FittingStep("calibration", fit_calibration, fitted_attribute="calibration", setting="calibrate"),
    FittingStep("alarm threshold", fit_thresholds, fitted_attribute="alarms", setting="false_alarms_per_hour"),
    FittingStep("threshold of lesions", fit_lesion_threshold, fitted_attribute="lesions", setting="lesion_threshold"),
)


def run_fitting_steps(session: Session, cache: OutputCache) -> None:
    """Call the ``after_training`` of plugins' layers, and then run each of the `STEPS`.

    The session's scorer uses the ``cache``. Fitting a layer changes the network, so those steps run without it. The
    exception is the temporal stage, which needs only the outputs for single frames and does not change them.
    """
    uncached = replace(session, scorer=replace(session.scorer, run_network=operator.call))
    _call_after_training(uncached, cache)
    held_out = session.abilities.collect_held_out_scores()
    for step in STEPS:
        if step.layer is None:
            _fit_metadata(step, session, held_out)
            continue
        is_temporal_stage = step.layer is TemporalStage
        for layer in session.network.modules():
            requests_fit = isinstance(layer, step.layer) and layer.is_fit_requested
            if requests_fit and not _keep_inherited(session, step, layer):
                new_predictions = step.fit(layer, session if is_temporal_stage else uncached)
                held_out |= new_predictions or {}
                cache.invalidate(keeps_single_frames=is_temporal_stage)


def _call_after_training(session: Session, cache: OutputCache) -> None:
    """Call ``after_training`` on each layer that has it. A `FittedLayer`'s only sets its ``is_fit_requested``."""
    network: Any = session.network
    # A plugin's `after_training` may add layers, which would make the cached `Session.abilities` out of date. So it
    # gets a copy of the session, and the abilities of the original are first detected afterwards.
    plugin_session = replace(session)
    for name in plugin_session.abilities.post_training_layers:
        layer = network.get_submodule(name)
        layer.after_training(plugin_session)
        only_requested_fit = getattr(layer.after_training, "__func__", None) is FittedLayer.after_training
        if not only_requested_fit:  # any other method may have changed the network
            cache.invalidate()


def _fit_metadata(step: FittingStep, session: Session, held_out: HeldOutPredictions) -> None:
    """Run a step that returns fields of the `ModelInfo`, unless the inherited values are kept."""
    has_refitted_layer = bool(held_out)  # inherited metadata do not suit such a layer
    if has_refitted_layer or not _keep_inherited(session, step, get_model_info(session.network)):
        update_model_info(session.network, **step.fit(session, held_out))


def _keep_inherited(session: Session, step: FittingStep, owner: object) -> bool:
    """Return whether to keep a component from the initial weights, and log it if so.

    It is kept if it has been fitted, the network was not trained, and the user has not asked for a new fit. ``owner``
    is the layer or the `ModelInfo` that has the step's ``fitted_attribute``.
    """
    is_trained = session.state.step or session.fitting.must_refit
    is_refit_requested = step.setting and _is_set_by_user(session, step.setting)
    if is_trained or is_refit_requested or not getattr(owner, step.fitted_attribute, False):
        return False
    session.note(f"The {step.name} stays as in --weights.")
    return True


def _is_set_by_user(session: Session, name: str) -> bool:
    """Return whether the user has chosen a ``train`` setting. A stored config also lists those left at the default."""
    train = session.config.train
    origin = session.composed.origins[f"train.{name}"]
    is_changed = getattr(train, name) != getattr(type(train), name)
    return origin == COMMAND_LINE or (is_changed and not origin.is_derived)


def uses_validation_for_blending(network: nn.Module, train: TrainConfig, data: SplitData) -> bool:
    """Return whether the validation patients will weigh the trained network against a linear probe or a baseline.

    If so, they must not also select the checkpoint, which would then seem better than it is. A temporal stage, or a
    decoder without a probe, is compared with that checkpoint itself, so the selection does not bias those.
    """
    layers = network.modules()
    has_probe = any(isinstance(layer, LinearProbe | Decoders) and layer.outputs and layer.width for layer in layers)
    weighs_probe = has_probe and train.motion_share is None
    weighs_baseline = train.shrink and not train.video_shares
    return (weighs_probe or weighs_baseline) and train.max_steps != 0 and bool(data.splits["val"])
