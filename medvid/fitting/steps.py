"""The steps that complete a model, in their order, and the rule for the parts that ``--weights`` has brought."""

import operator
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from medvid.evaluation.output_cache import OutputCache
from medvid.fitting.calibration import fit_calibration
from medvid.fitting.class_weights import find_class_weights
from medvid.fitting.decoder import fit_decoders
from medvid.fitting.form import describe_training
from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.decoding.layer import Decoders
from medvid.fitting.layers.linear_probe import LinearProbe
from medvid.fitting.layers.normal_memory.network import NormalMemory
from medvid.fitting.layers.temporal_stage.stage import TemporalStage
from medvid.fitting.lesions import fit_lesion_threshold
from medvid.fitting.memory import fit_memory
from medvid.fitting.patients import LeftOut
from medvid.fitting.probe import fit_probe
from medvid.fitting.session import Session
from medvid.fitting.shrinkage import fit_shrinkage
from medvid.fitting.stage import fit_temporal_stage
from medvid.fitting.thresholds import fit_thresholds
from medvid.settings.origins import COMMAND_LINE
from medvid_core.models.build import describe
from medvid_core.specs import PoolingSpec, resolve


class Step(NamedTuple):
    """How one part of a model is fitted.

    Attributes:
        part: its name in notes.
        fit: for a layer, ``(layer, session)`` sets its tensors and may return `LeftOut`. Otherwise,
            ``(session, left_out)`` returns entries of the model's description.
        evidence: the attribute of the layer, or else of the description, that is true once the part is fitted.
        layer: the class of the layers that it fits.
        setting: the setting of ``train`` by which a user asks to fit an inherited part again.
    """

    part: str
    fit: Callable[..., Any]
    evidence: str = ""
    layer: type[FittedLayer] | None = None
    setting: str = ""


def fit_pooling(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Learn how to weigh the videos of a study, if ``study.pool`` asks. Until now, the run has taken their mean."""
    pool = session.config.study.pool
    if pool in ("auto", "none") or not (spec := session.registry.get(PoolingSpec, pool)).fit:
        return {}
    name = session.registry.name_of("pooling", spec)
    pooling = {**session.info.pooling, "pool": name, "fitted": resolve(spec.fit)(session)}
    return {"pooling": pooling, "calibration": ()}  # an inherited calibration was for other answers


STEPS = (
    Step("linear probe", fit_probe, "fitted", LinearProbe),
    Step("decoder", fit_decoders, "is_fitted", Decoders, setting="temporal_steps"),
    Step("temporal stage", fit_temporal_stage, "strength", TemporalStage, setting="temporal_steps"),
    Step("memory", fit_memory, "is_fitted", NormalMemory),
    Step("description of the training videos", describe_training),
    Step("shrinkage", fit_shrinkage, "shrinkage", setting="video_shares"),
    Step("pooling", fit_pooling),
    Step("correction for class weights", find_class_weights),
    Step("calibration", fit_calibration, "calibration", setting="calibrate"),
    Step("alarm threshold", fit_thresholds, "alarms", setting="false_alarms_per_hour"),
    Step("threshold of lesions", fit_lesion_threshold, "lesions", setting="lesion_threshold"),
)


def fit_parts(session: Session, cache: OutputCache) -> None:
    """Let the layers of plugins fit themselves, and then take each of the `STEPS`.

    The session's scorer uses the ``cache``. A layer changes the network while it is fitted, and so has to do without.
    Only a temporal stage leaves the outputs for single frames as they are, and asks for no others.
    """
    network: Any = session.network
    uncached = replace(session, scorer=replace(session.scorer, run_network=operator.call))
    unfinished = replace(uncached)  # a plugin may still add layers, which the abilities of the others must include
    for name in unfinished.abilities.late_layers:
        layer = network.get_submodule(name)
        layer.after_training(unfinished)
        if getattr(layer.after_training, "__func__", None) is not FittedLayer.after_training:  # that one only asks
            cache.forget()
    left_out = session.abilities.collect_left_out_scores()
    for step in STEPS:
        if step.layer:
            for layer in network.modules():
                if isinstance(layer, step.layer) and layer.asks_for_fit and not _inherit(session, step, layer):
                    is_stage = step.layer is TemporalStage
                    left_out |= step.fit(layer, session if is_stage else uncached) or {}
                    cache.forget(keeps_single_frames=is_stage)
        elif left_out or not _inherit(session, step, describe(network)):  # only a new fit gives left-out answers
            network.medvid = replace(describe(network), **step.fit(session, left_out))


def _inherit(session: Session, step: Step, holder: object) -> bool:
    """Keep a part that the weights have brought, unless they have learnt since or the user asks for a new fit."""
    has_learnt = session.state.step or session.run.record.get("fits_anew")
    is_asked = step.setting and _is_set_by_user(session, step.setting)
    if has_learnt or is_asked or not getattr(holder, step.evidence, False):
        return False
    session.note(f"the {step.part} stays as in --weights")
    return True


def _is_set_by_user(session: Session, name: str) -> bool:
    """Whether the user has chosen a setting of ``train``. A stored configuration also lists those that nobody has."""
    train, origin = session.config.train, session.composed.origins[f"train.{name}"]
    is_changed = getattr(train, name) != getattr(type(train), name)
    return origin == COMMAND_LINE or (is_changed and not origin.is_derived)


def judges_network(session: Session) -> bool:
    """Whether validation patients will weigh the trained network against a linear probe or a baseline.

    A checkpoint that they had chosen would seem better than it is. A temporal stage, or a decoder without a probe, is
    compared with that checkpoint itself, so the choice cannot flatter them.
    """
    train, layers = session.config.train, list(session.network.modules())
    has_probe = any(isinstance(each, LinearProbe | Decoders) and each.outputs and each.width for each in layers)
    has_rival = (has_probe and train.motion_share is None) or (train.shrink and not train.video_shares)
    return has_rival and train.max_steps != 0 and bool(session.data.splits["val"])
