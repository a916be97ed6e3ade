"""Fit a `LinearProbe` on the training patients, and choose its blend with the network on the validation patients.

The probe predicts a video's labels from the features of a frozen encoder, summarised over time by their mean, spread
and trend. It is a ridge regression, because a head that is trained by gradient descent overfits a few dozen patients.
The model's final score for each output is::

    probe_weight * probe(features) + network_weight * network(video)

How the two weights are chosen depends on the network:

- Usually the probe counts alone, unless adding the network is clearly better (`_add_network`).
- If the network sees only motion (`LinearProbe.is_rival`), it competes with the probe, which sees appearance. Their
  weights then sum to 1 (`_weigh_appearance_and_motion`).

"Clearly better" means by more than one standard error over the patients.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.linear_probe import LinearProbe, OutputBlend
from medvid.fitting.patients import HeldOutPredictions, choose_windows, collect_from_cases, list_patient_ids
from medvid.fitting.ridge import RidgeFit, fit_smallest_feature_set
from medvid.fitting.scales import MIN_FACTOR, FitTargets, fit_scales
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

NETWORK_WEIGHTS = (0.0, 0.25, 0.5, 0.75, 1.0)
"""The candidate weights of a motion network in its blend with the probe."""

MIN_PATIENTS_TO_OVERRULE = 8
"""With fewer validation patients, a probe that beats a constant keeps at least half of the weight."""

PROBE_ALONE = "the predictions come from a linear probe of the frames' features: the temporal layers are not used"


@dataclass(frozen=True)
class VideoFeatures:
    """The inputs of the probe for one video, averaged over its windows.

    Attributes:
        case: the video.
        summary: the summary of its features, [3D]; see `LinearProbe.summary`.
        network_outputs: by output, the network's logits or standardised numbers, [K].
    """

    case: Case
    summary: Floats
    network_outputs: Mapping[str, Floats]


class _BlendWeights(NamedTuple):
    """The weights of the network and of the probe in one output's score, and the reason for them as text."""

    network: float
    probe: float
    reason: str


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
    weighs_motion = probe.is_rival and is_trained

    motion_weights = []
    held_out = {}
    constant_names: list[str] = []
    for output, output_layer in zip(probe.outputs, cast("Sequence[OutputBlend]", probe.lines), strict=True):
        train_videos = [video for video in training if output.name in video.case.targets]
        val_videos = [video for video in validation if output.name in video.case.targets]
        fit, description, beats_constant = _fit_output(output, train_videos, probe.width)
        if weighs_motion:
            weights = _weigh_appearance_and_motion(output, fit, beats_constant, val_videos, config.motion_share)
            motion_weights.append(weights.network)
        else:
            weights = _add_network(output, fit, val_videos, is_trained=is_trained)

        if config.shrink and task_of(output).numeric:
            # The probe's cross-validated predictions of the training videos represent the blend only if it dominates.
            probe_dominates = not weights.network or (beats_constant and weights.probe >= weights.network)
            cross_validated_videos = train_videos if probe_dominates else []
            held_out[output.name] = _predict_held_out(output, fit, cross_validated_videos, val_videos, weights)

        note = f"The output {output.name} has {description}; {weights.reason}."
        if config.refit_probe and val_videos:
            fit, _, _ = _fit_output(output, [*train_videos, *val_videos], probe.width)
            note += " The probe was then fitted again, with the validation patients."
        _store_fit(output_layer, fit, weights)
        if not weights.network:
            constant_names += compress(Withheld.list_value_names(output), fit.are_constant)
        session.note(note, "detail")

    update_model_info(session.network, constants=tuple(constant_names))
    session.fitting_state.has_fitted_probe = True
    session.run.update(
        caveat="" if probe.uses_network else PROBE_ALONE,
        fitted_on_validation=config.refit_probe,
        motion_shares=motion_weights,
    )
    return held_out


def _store_fit(output_layer: OutputBlend, fit: RidgeFit, weights: _BlendWeights) -> None:
    """Write a fit into the layer. The probe's weight in the blend is folded into its coefficients."""
    output_layer.weight.copy_(torch.tensor(weights.probe * fit.weight))
    output_layer.bias.copy_(torch.tensor(weights.probe * fit.bias))
    output_layer.share.fill_(weights.network)


def _predict_held_out(
    output: OutputSpec,
    fit: RidgeFit,
    training: Sequence[VideoFeatures],
    validation: Sequence[VideoFeatures],
    weights: _BlendWeights,
) -> list[ScoredCase]:
    """Return held-out predictions in the targets' unit.

    The network was trained on the ``training`` videos, so these get the probe's cross-validated predictions alone. The
    ``validation`` videos get the blend of the probe and the network.
    """
    standardised = list(fit.held_out) if training else []
    if validation:
        standardised.extend(_stack_scores(output, fit, validation) @ np.array([weights.probe, weights.network]))
    predictions = (torch.from_numpy(np.array(output.center) + np.array(output.scale) * row) for row in standardised)
    pairs = zip([*training, *validation], predictions, strict=True)
    return [make_scored_case(video.case, [output], {output.name: prediction}) for video, prediction in pairs]


def _extract_features(probe: LinearProbe, session: Session, split: str) -> list[VideoFeatures]:
    """Run the network over the annotated videos of a split, and record the inputs of the probe."""
    windows: list[list[Tensor]] = []

    def record_inputs(_: nn.Module, inputs: tuple[Any, ...]) -> None:
        predictions, feature_sums = inputs
        summary = probe.summary(feature_sums)
        if not probe.fits_trend:
            summary[:, 2 * probe.width :] = 0  # blank the trend: a constant feature gets no weight in the fit
        windows.append([summary, *(predictions[output.name] for output in probe.outputs)])

    def read(case: Case) -> list[Floats]:
        windows.clear()
        with probe.register_forward_pre_hook(record_inputs):
            predict_case(session.abilities, probe.outputs, case, choose_windows(session, split))
        return [torch.cat(values).cpu().double().mean(0).numpy() for values in zip(*windows, strict=True)]

    names = [output.name for output in probe.outputs]
    results = collect_from_cases(session, session.data.splits[split], probe.outputs, read, "linear probe")
    return [
        VideoFeatures(case, summary, dict(zip(names, network_outputs, strict=True)))
        for case, (summary, *network_outputs) in results
    ]


def _build_targets(output: OutputSpec, videos: Sequence[VideoFeatures]) -> FitTargets:
    """Return the targets of videos."""
    true = np.array([video.case.targets[output.name] for video in videos], np.float64)
    patients = np.array(list_patient_ids([video.case for video in videos]))
    return FitTargets.from_output(output, true, patients, balanced=True)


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
    truth = _build_targets(output, videos)
    if task_of(output).several:  # independent labels or numbers, each of which is fitted alone
        column_fits = [_fit_column(features, width, truth.column(column)) for column in range(truth.values.shape[1])]
        fit = _join_columns(column_fits)
    else:
        fit = fit_smallest_feature_set(features, width, truth, graded=truth.link == "sigmoid")
    inputs = "mean features and their changes" if fit.weight[:, width:].any() else "mean features"
    patients = counted(len({video.case.group_id for video in videos}), "patient")
    description = f"a linear probe of {inputs}, fitted on {patients}"
    if truth.link == "softmax":
        description += " as if all classes were equally common"
    constant = fit_scales(np.zeros((*truth.values.shape, 1)), truth, intercept=True)
    beats_constant = truth.is_clearly_better(fit.losses, constant.losses)
    if not beats_constant:
        description += ", which does no better than a constant in cross-validation"
    return fit, description, beats_constant


def _join_columns(fits: Sequence[RidgeFit]) -> RidgeFit:
    """Combine the fits of single labels or numbers into that of their output."""
    return RidgeFit(
        weight=np.concatenate([fit.weight for fit in fits]),
        bias=np.concatenate([fit.bias for fit in fits]),
        losses=np.sum([fit.losses for fit in fits], 0),
        held_out=np.hstack([fit.held_out for fit in fits]),
        are_constant=tuple(all(fit.are_constant) for fit in fits),
    )


def _fit_column(x: Floats, width: int, truth: FitTargets) -> RidgeFit:
    """Fit one label or number on the cases where it is known; a constant, if these are of a single patient."""
    is_known = ~np.isnan(truth.values[:, 0])
    held_out = np.full((len(x), 1), np.nan)
    if len(set(truth.patients[is_known])) < 2:
        constant = fit_scales(np.zeros((len(x), 1, 1)), truth, intercept=True)
        return RidgeFit(np.zeros((1, x.shape[1])), constant.intercept, constant.losses, held_out, are_constant=(True,))
    known_truth = FitTargets(truth.values[is_known], truth.patients[is_known], truth.weights[is_known], truth.link)
    fit = fit_smallest_feature_set(x[is_known], width, known_truth)
    losses = np.zeros(len(x))
    losses[is_known] = fit.losses
    held_out[is_known] = fit.held_out
    return RidgeFit(fit.weight, fit.bias, losses, held_out, fit.are_constant)


def _add_network(
    output: OutputSpec, fit: RidgeFit, validation: Sequence[VideoFeatures], is_trained: bool
) -> _BlendWeights:
    """Return the weights 1 for the probe and 0 for the network, unless a blend beats the rescaled probe."""
    if not (validation and is_trained):
        reason = "no validation patients can show a gain (split.val)" if is_trained else "they were not trained"
        return _BlendWeights(probe=1.0, network=0.0, reason=f"the network's own layers are not used, as {reason}")
    truth = _build_targets(output, validation)
    scores = _stack_scores(output, fit, validation)
    probe_only = fit_scales(scores[..., :1], truth)
    blend = fit_scales(scores, truth)
    if not truth.is_clearly_better(blend.losses, probe_only.losses):
        reason = "the network is no help on the validation patients, so it is not used"
        return _BlendWeights(probe=1.0, network=0.0, reason=reason)
    probe_weight, network_weight = blend.factors.tolist()
    fraction = network_weight / (probe_weight + network_weight)
    reason = f"the network helps on the validation patients, so it counts {fraction:.0%}"
    return _BlendWeights(probe=probe_weight, network=network_weight, reason=reason)


def _weigh_appearance_and_motion(
    output: OutputSpec,
    fit: RidgeFit,
    beats_constant: bool,
    validation: Sequence[VideoFeatures],
    fixed_weight: float | None,
) -> _BlendWeights:
    """Return the weights of the probe (appearance) and of the network (motion), which sum to 1.

    By default the probe gets all the weight if it beats a constant, and otherwise the network does. Another weight must
    be better by more than a standard error over the validation patients. The measure is the squared error (for classes,
    the Brier score), because among few patients a single confident mistake would dominate the likelihood.
    """
    motion_weight = 0.0 if beats_constant else 1.0
    evidence = "no validation patients can weigh it against the network for motion (split.val)"
    if fixed_weight is not None:
        motion_weight = fixed_weight
        evidence = "train.motion_share weighs it against the network for motion"
    elif validation:
        truth = _build_targets(output, validation)
        scores = _stack_scores(output, fit, validation)
        errors = {
            weight: truth.compute_squared_errors(scores @ np.array([1 - weight, weight])) for weight in NETWORK_WEIGHTS
        }
        num_patients = len({video.case.group_id for video in validation})
        max_weight = 0.5 if beats_constant and num_patients < MIN_PATIENTS_TO_OVERRULE else 1.0
        candidates = [weight for weight in NETWORK_WEIGHTS if weight <= max_weight]
        best_weight = min(candidates, key=lambda weight: errors[weight].sum())
        if truth.is_clearly_better(errors[best_weight], errors[motion_weight]):
            motion_weight = best_weight
        patients = counted(num_patients, "validation patient")
        evidence = (
            f"on {patients}, its squared error is {errors[0.0].mean():.3f}, and that of the network for motion is "
            f"{errors[1.0].mean():.3f}"
        )
    return _BlendWeights(
        probe=max(MIN_FACTOR, 1 - motion_weight),  # above 0, or the probe would look unfitted
        network=motion_weight,
        reason=f"{evidence}. Appearance counts {1 - motion_weight:.0%} and motion {motion_weight:.0%}",
    )


def _stack_scores(output: OutputSpec, fit: RidgeFit, videos: Sequence[VideoFeatures]) -> Floats:
    """Return the scores of the probe and of the network, [N,K,2]."""
    linear = np.stack([video.summary for video in videos]) @ fit.weight.T + fit.bias
    return np.stack([linear, np.stack([video.network_outputs[output.name] for video in videos])], 2)
