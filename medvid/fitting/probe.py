"""Fit a `LinearProbe` on the training patients, and blend it with the network.

The probe predicts a video's labels from the D features of a frozen encoder. Its input is their *summary* over time: the
D means, then the D spreads, then the D trends. It is a ridge regression, because a head that is trained by gradient
descent overfits a few dozen patients. The model's final score for each output is::

    probe_weight * probe(summary) + network_weight * network(video)

`medvid.fitting.probe_blend` chooses the two weights on the validation patients.
"""

from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.linear_probe import LinearProbe, OutputBlend
from medvid.fitting.patients import HeldOutPredictions, choose_windows, collect_from_cases
from medvid.fitting.probe_blend import (
    BlendWeights,
    VideoFeatures,
    add_network_if_useful,
    build_targets,
    stack_scores,
    weigh_appearance_and_motion,
)
from medvid.fitting.ridge import RidgeFit, fit_smallest_feature_set
from medvid.fitting.scales import FitTargets, Scales, fit_scales
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.pipeline import predict_case
from medvid.prediction.withholding import Withheld
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import update_model_info
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

PROBE_ALONE = "the predictions come from a linear probe of the frames' features: the temporal layers are not used"


class _FittedOutput(NamedTuple):
    """The probe of one output, and its blend with the network.

    Attributes:
        fit: the ridge regression that the model stores.
        weights: how much it and the network count.
        held_out: predictions for held-out patients, if the output is a regression that will be shrunk; else None.
        note: a description of the choices, for the log.
    """

    fit: RidgeFit
    weights: BlendWeights
    held_out: list[ScoredCase] | None
    note: str


def fit_probe(probe: LinearProbe, session: Session) -> HeldOutPredictions:
    """Fit every output of the probe and log the choices. Return held-out regression predictions, for shrinkage.

    Raises:
        DataError: no training case can be read.
    """
    if not probe.outputs:
        return {}
    probe.reset()
    training = _extract_features(probe, session, "train")
    if not training:
        raise DataError("No training case can be read, so the linear probe cannot be fitted.")
    config = session.config.train
    is_trained = session.state.step > 0
    needs_validation = is_trained or config.refit_probe or config.shrink
    validation = _extract_features(probe, session, "val") if needs_validation else []
    weighs_motion = probe.is_rival and is_trained  # a "rival" network sees only motion, and may replace the probe

    network_weights = []
    held_out = {}
    constant_names: list[str] = []  # the labels and numbers that the model predicts alike for every video
    for output, output_layer in zip(probe.outputs, cast("Sequence[OutputBlend]", probe.lines), strict=True):
        result = _fit_and_blend(session, output, training, validation, probe.width, weighs_motion)
        _store_fit(output_layer, result.fit, result.weights)
        network_weights.append(result.weights.network)
        if result.held_out is not None:
            held_out[output.name] = result.held_out
        if not result.weights.network:
            constant_names += compress(Withheld.list_value_names(output), result.fit.are_constant)
        session.note(result.note, "detail")

    update_model_info(session.network, constants=tuple(constant_names))
    session.fitting_state.has_fitted_probe = True
    session.run.update(
        caveat="" if probe.uses_network else PROBE_ALONE,
        fitted_on_validation=config.refit_probe,
        motion_shares=network_weights if weighs_motion else [],
    )
    return held_out


def _extract_features(probe: LinearProbe, session: Session, split: str) -> list[VideoFeatures]:
    """Run the network over the annotated videos of a split, and record the inputs of the probe."""
    read = partial(_record_probe_inputs, probe, session, split)
    results = collect_from_cases(session, session.data.splits[split], probe.outputs, read, "linear probe")
    names = [output.name for output in probe.outputs]
    return [
        VideoFeatures(case, summary, dict(zip(names, network_outputs, strict=True)))
        for case, (summary, *network_outputs) in results
    ]


def _record_probe_inputs(probe: LinearProbe, session: Session, split: str, case: Case) -> list[Floats]:
    """Return a video's summary [3D], followed by the network's result [K] for each output, as means over windows."""
    batches: list[list[Tensor]] = []

    def record_batch(_: nn.Module, inputs: tuple[Any, ...]) -> None:
        predictions, feature_sums = inputs
        summary = probe.summary(feature_sums)
        if not probe.fits_trend:
            summary[:, 2 * probe.width :] = 0  # blank the trend: a constant feature gets no weight in the fit
        batches.append([summary, *(predictions[output.name] for output in probe.outputs)])

    with probe.register_forward_pre_hook(record_batch):
        predict_case(session.abilities, probe.outputs, case, choose_windows(session, split))
    return [torch.cat(values).cpu().double().mean(0).numpy() for values in zip(*batches, strict=True)]


def _fit_and_blend(
    session: Session,
    output: OutputSpec,
    training: Sequence[VideoFeatures],
    validation: Sequence[VideoFeatures],
    width: int,
    weighs_motion: bool,
) -> _FittedOutput:
    """Fit the probe of one output to the videos that have its label, and weigh it against the network."""
    config = session.config.train
    train_videos = [video for video in training if output.name in video.case.targets]
    val_videos = [video for video in validation if output.name in video.case.targets]
    fit, description, beats_constant = _fit_output(output, train_videos, width)
    if weighs_motion:
        weights = weigh_appearance_and_motion(output, fit, beats_constant, val_videos, config.motion_share)
    else:
        weights = add_network_if_useful(output, fit, val_videos, is_trained=session.state.step > 0)

    held_out = None
    if config.shrink and task_of(output).numeric:
        # The probe's cross-validated predictions of the training videos represent the blend only if it dominates.
        probe_dominates = not weights.network or (beats_constant and weights.probe >= weights.network)
        cross_validated_videos = train_videos if probe_dominates else []
        held_out = _predict_held_out(output, fit, cross_validated_videos, val_videos, weights)

    note = f"The output {output.name} has {description}; {weights.reason}."
    if config.refit_probe and val_videos:
        fit, _, _ = _fit_output(output, [*train_videos, *val_videos], width)
        note += " The probe was then fitted again, with the validation patients."
    return _FittedOutput(fit, weights, held_out, note)


def _fit_output(output: OutputSpec, videos: Sequence[VideoFeatures], width: int) -> tuple[RidgeFit, str, bool]:
    """Return the fit of an output, its description, and whether it beats a constant on held-out patients.

    Raises:
        DataError: fewer than two videos have a value of it.
    """
    if len(videos) < 2:
        raise DataError(
            f"A linear probe needs at least two training videos with {output.name!r}, and there are {len(videos)}. "
            "Add videos, or set model.linear_probe=false."
        )
    features = np.stack([video.summary for video in videos])
    truth = build_targets(output, videos)
    if task_of(output).several:  # independent labels or numbers, each of which is fitted alone
        column_fits = [_fit_column(features, width, truth.column(column)) for column in range(truth.values.shape[1])]
        fit = _join_columns(column_fits)
    else:
        is_ordinal = truth.link == "sigmoid"
        fit = fit_smallest_feature_set(features, width, truth, graded=is_ordinal)
    inputs = "mean features and their changes" if fit.weight[:, width:].any() else "mean features"
    patients = counted(len({video.case.group_id for video in videos}), "patient")
    description = f"a linear probe of {inputs}, fitted on {patients}"
    if truth.link == "softmax":
        description += " as if all classes were equally common"
    constant = _fit_constant(truth)
    beats_constant = truth.is_clearly_better(fit.losses, constant.losses)
    if not beats_constant:
        description += ", which does no better than a constant in cross-validation"
    return fit, description, beats_constant


def _fit_column(x: Floats, width: int, truth: FitTargets) -> RidgeFit:
    """Fit one label or number on the cases where it is known; a constant, if these are of a single patient."""
    is_known = ~np.isnan(truth.values[:, 0])
    held_out = np.full((len(x), 1), np.nan)
    if len(set(truth.patients[is_known])) < 2:
        constant = _fit_constant(truth)
        return RidgeFit(np.zeros((1, x.shape[1])), constant.intercept, constant.losses, held_out, are_constant=(True,))
    known_truth = FitTargets(truth.values[is_known], truth.patients[is_known], truth.weights[is_known], truth.link)
    fit = fit_smallest_feature_set(x[is_known], width, known_truth)
    losses = np.zeros(len(x))
    losses[is_known] = fit.losses
    held_out[is_known] = fit.held_out
    return RidgeFit(fit.weight, fit.bias, losses, held_out, fit.are_constant)


def _join_columns(fits: Sequence[RidgeFit]) -> RidgeFit:
    """Combine the fits of single labels or numbers into that of their output."""
    return RidgeFit(
        weight=np.concatenate([fit.weight for fit in fits]),
        bias=np.concatenate([fit.bias for fit in fits]),
        losses=np.sum([fit.losses for fit in fits], 0),
        held_out=np.hstack([fit.held_out for fit in fits]),
        are_constant=tuple(all(fit.are_constant) for fit in fits),
    )


def _fit_constant(truth: FitTargets) -> Scales:
    """Return the best prediction that ignores the video: an intercept, fitted to scores that are all zero."""
    return fit_scales(np.zeros((*truth.values.shape, 1)), truth, intercept=True)


def _predict_held_out(
    output: OutputSpec,
    fit: RidgeFit,
    training: Sequence[VideoFeatures],
    validation: Sequence[VideoFeatures],
    weights: BlendWeights,
) -> list[ScoredCase]:
    """Return held-out predictions in the targets' unit.

    The network was trained on the ``training`` videos, so these get the probe's cross-validated predictions alone. The
    ``validation`` videos get the blend of the probe and the network.
    """
    standardised = list(fit.held_out) if training else []
    if validation:
        standardised.extend(stack_scores(output, fit, validation) @ np.array([weights.probe, weights.network]))
    predictions = (torch.from_numpy(np.array(output.center) + np.array(output.scale) * row) for row in standardised)
    pairs = zip([*training, *validation], predictions, strict=True)
    return [make_scored_case(video.case, [output], {output.name: prediction}) for video, prediction in pairs]


def _store_fit(output_layer: OutputBlend, fit: RidgeFit, weights: BlendWeights) -> None:
    """Write a fit into the layer. The probe's weight in the blend is folded into its coefficients."""
    output_layer.weight.copy_(torch.tensor(weights.probe * fit.weight))
    output_layer.bias.copy_(torch.tensor(weights.probe * fit.bias))
    output_layer.share.fill_(weights.network)
