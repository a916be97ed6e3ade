"""Choose, on the validation patients, how much a fitted linear probe and the network count in an output's score.

The score is ``probe_weight * probe(features) + network_weight * network(video)``. There are two cases:

- Usually the probe counts alone, unless adding the network is clearly better (`add_network_if_useful`).
- If the network sees only motion, it competes with the probe, which sees appearance. Their weights then sum to 1
  (`weigh_appearance_and_motion`).

"Clearly better" means by more than one standard error over the patients. In shapes, N counts videos, and K an output's
classes, labels or numbers.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.fitting.patients import list_patient_ids
from medvid.fitting.ridge import RidgeFit
from medvid.fitting.scales import MIN_FACTOR, FitTargets, fit_scales
from medvid.formatting import counted
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.specs import OutputSpec

NETWORK_WEIGHTS = (0.0, 0.25, 0.5, 0.75, 1.0)
"""The candidate weights of a motion network in its blend with the probe."""

MIN_PATIENTS_TO_OVERRULE = 8
"""With fewer validation patients, a probe that beats a constant keeps at least half of the weight."""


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


class BlendWeights(NamedTuple):
    """The weights of the network and of the probe in one output's score, and the reason for them as text."""

    network: float
    probe: float
    reason: str


def add_network_if_useful(
    output: OutputSpec, fit: RidgeFit, validation: Sequence[VideoFeatures], is_trained: bool
) -> BlendWeights:
    """Return the weights 1 for the probe and 0 for the network, unless a blend beats the rescaled probe."""
    if not (validation and is_trained):
        reason = "no validation patients can show a gain (split.val)" if is_trained else "they were not trained"
        return BlendWeights(probe=1.0, network=0.0, reason=f"the network's own layers are not used, as {reason}")
    truth = build_targets(output, validation)
    scores = stack_scores(output, fit, validation)
    probe_only = fit_scales(scores[..., :1], truth)
    blend = fit_scales(scores, truth)
    if not truth.is_clearly_better(blend.losses, probe_only.losses):
        reason = "the network is no help on the validation patients, so it is not used"
        return BlendWeights(probe=1.0, network=0.0, reason=reason)
    probe_weight, network_weight = blend.factors.tolist()
    fraction = network_weight / (probe_weight + network_weight)
    reason = f"the network helps on the validation patients, so it counts {fraction:.0%}"
    return BlendWeights(probe=probe_weight, network=network_weight, reason=reason)


def weigh_appearance_and_motion(
    output: OutputSpec,
    fit: RidgeFit,
    beats_constant: bool,
    validation: Sequence[VideoFeatures],
    fixed_weight: float | None,
) -> BlendWeights:
    """Return the weights of the probe (appearance) and of the network (motion), which sum to 1.

    The network's weight is the first of these that exists:

    1. ``fixed_weight``, which the user has set.
    2. The weight that the ``validation`` videos support.
    3. The default: 0 if the probe beat a constant in cross-validation (``beats_constant``), and otherwise 1.
    """
    default_weight = 0.0 if beats_constant else 1.0
    if fixed_weight is not None:
        motion_weight = fixed_weight
        evidence = "train.motion_share weighs it against the network for motion"
    elif validation:
        motion_weight, evidence = _validate_motion_weight(output, fit, beats_constant, validation, default_weight)
    else:
        motion_weight = default_weight
        evidence = "no validation patients can weigh it against the network for motion (split.val)"
    return BlendWeights(
        probe=max(MIN_FACTOR, 1 - motion_weight),  # above 0, or the probe would look unfitted
        network=motion_weight,
        reason=f"{evidence}. Appearance counts {1 - motion_weight:.0%} and motion {motion_weight:.0%}",
    )


def _validate_motion_weight(
    output: OutputSpec, fit: RidgeFit, beats_constant: bool, validation: Sequence[VideoFeatures], default_weight: float
) -> tuple[float, str]:
    """Return the best of `NETWORK_WEIGHTS` if it is clearly better than the default, and the evidence as text.

    The measure is the squared error (for classes, the Brier score), because among few patients a single confident
    mistake would dominate the likelihood.
    """
    truth = build_targets(output, validation)
    scores = stack_scores(output, fit, validation)
    errors = {
        weight: truth.compute_squared_errors(scores @ np.array([1 - weight, weight])) for weight in NETWORK_WEIGHTS
    }
    num_patients = len({video.case.group_id for video in validation})
    max_weight = 0.5 if beats_constant and num_patients < MIN_PATIENTS_TO_OVERRULE else 1.0
    candidates = [weight for weight in NETWORK_WEIGHTS if weight <= max_weight]
    best_weight = min(candidates, key=lambda weight: errors[weight].sum())
    beats_default = truth.is_clearly_better(errors[best_weight], errors[default_weight])
    patients = counted(num_patients, "validation patient")
    evidence = (
        f"on {patients}, its squared error is {errors[0.0].mean():.3f}, and that of the network for motion is "
        f"{errors[1.0].mean():.3f}"
    )
    return (best_weight if beats_default else default_weight), evidence


def build_targets(output: OutputSpec, videos: Sequence[VideoFeatures]) -> FitTargets:
    """Return the targets of videos."""
    true = np.array([video.case.targets[output.name] for video in videos], np.float64)
    patients = np.array(list_patient_ids([video.case for video in videos]))
    return FitTargets.from_output(output, true, patients, balanced=True)


def stack_scores(output: OutputSpec, fit: RidgeFit, videos: Sequence[VideoFeatures]) -> Floats:
    """Return the scores of the probe and of the network, [N,K,2]."""
    linear = np.stack([video.summary for video in videos]) @ fit.weight.T + fit.bias
    return np.stack([linear, np.stack([video.network_outputs[output.name] for video in videos])], 2)
