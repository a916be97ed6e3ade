"""Choose, on the validation patients, the confidence thresholds that filter false lesions out of the masks.

At prediction, a lesion is followed from frame to frame, and two thresholds apply to its peak probability:

- ``threshold``, to the whole lesion. It minimises false alarms plus lost lesions, but keeps 95 % of those detected.
- ``level``, no higher, to each connected component in a single frame. It minimises the false components, at a cost of
  at most 0.01 Dice.

Both are picked from the grid `THRESHOLDS`. A *curve* holds a count or a score for each value of that grid, so its first
entry is the result without filtering. In shapes, N is the length of the grid.

With too few lesions to choose from, a fine-tuned model keeps its inherited threshold if that loses none of them. The
ensemble of a cross-validation uses the means of its folds' values.
"""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.cohort.contents import CaseContent
from medvid.evaluation.metric_choice import build_metrics
from medvid.fitting.patients import HeldOutPredictions
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.lesions.classes import has_empty_frames, list_lesion_values
from medvid.prediction.lesions.following import THRESHOLDS, Components
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid_core.arrays import Array, Floats
from medvid_core.cases import Case
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.metrics import CaseMetric, Metric, ScoredFrames
from medvid_core.models.build import update_model_info
from medvid_core.specs import OutputSpec

_MIN_KEPT_FRACTION = 0.95
"""At least this fraction of the validation lesions that the network detects must pass the threshold."""

_MAX_DICE_LOSS = 0.01
"""The level may lower the mean Dice of the validation videos by at most this much."""

_MIN_LESIONS = 10
"""The number of detected validation lesions that a new threshold needs."""


def fit_lesion_threshold(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Return `ModelInfo.lesions`: the thresholds, and whether training has seen any frames without a lesion."""
    output = session.scorer.masks
    if output is None or not output.lesions:
        return {}
    had_empty_frames = _has_seen_empty_frames(session, output)
    if not had_empty_frames:
        session.note(NO_HEALTHY_FRAMES)
    lesions = {"had_empty_frames": had_empty_frames, **_decide_thresholds(session)}
    if user_level := session.config.train.lesion_level:
        lesions["level"] = user_level
    return {"lesions": lesions}


def _has_seen_empty_frames(session: Session, output: OutputSpec) -> float:
    """Return 1.0 if this training, or that of the initial weights, had frames without a lesion, and otherwise 0.0."""
    recorded = session.info.lesions.get("had_empty_frames")
    if recorded is not None:
        return recorded
    contents = CaseContent.scan_cases(session.data.list_used("train"), [output])
    return session.fitting.earlier_lesions.get("had_empty_frames") or float(has_empty_frames(output, contents))


def _decide_thresholds(session: Session) -> dict[str, float]:
    """Return the ``threshold``, and the ``level`` if there is one."""
    configured_threshold = session.config.train.lesion_threshold
    inherited_threshold = session.fitting.earlier_lesions.get("threshold")
    if configured_threshold is not None and not inherited_threshold:
        return {"threshold": configured_threshold}
    if session.scorer.prompter:  # the model segments what a prompt points at, and such a lesion is always kept
        return {"threshold": 0.0}
    return _fit_on_validation(session)


def choose_threshold(detected: Floats, false_alarms: Floats) -> int:
    """Return the index into `THRESHOLDS`, given the numbers of detected lesions and false alarms at each.

    It is the lowest threshold with the fewest errors, so it is raised only if that removes false alarms.
    """
    errors = false_alarms + detected[0] - detected  # false alarms plus lost lesions
    keeps_enough = detected >= _MIN_KEPT_FRACTION * detected[0]  # true for the lowest thresholds, so indices stay
    return int(errors[keeps_enough].argmin())


def choose_level(dice: Floats, false_components: Floats) -> int:
    """Return the lowest index into `THRESHOLDS` with the fewest false components, within the allowed loss of Dice."""
    return int(np.where(dice >= dice[0] - _MAX_DICE_LOSS, false_components, np.inf).argmin())


def _fit_on_validation(session: Session) -> dict[str, float]:
    metrics = build_metrics(("lesions-found", "false-alarms-a-minute"), session.scorer.outputs)
    detected, false_alarms = _sum_curves(
        session, metrics, session.list_cases_to_score("val"), session.network, num_curves=2
    )
    if detected[0] < _MIN_LESIONS:
        return _keep_inherited(session, detected)
    index = choose_threshold(detected, false_alarms)
    session.note(
        f"A lesion needs a peak probability of {THRESHOLDS[index]:g}. In validation, that keeps "
        f"{detected[index]:.0f} of {detected[0]:.0f} found lesions, and {false_alarms[index]:.0f} of "
        f"{counted(int(false_alarms[0]), 'false alarm')}."
    )
    return {"threshold": float(THRESHOLDS[index])} | _fit_level(session, float(THRESHOLDS[index]))


def _keep_inherited(session: Session, detected: Floats) -> dict[str, float]:
    """Return the threshold of the initial weights, if it loses none of the few validation lesions; else 0."""
    inherited = session.fitting.earlier_lesions
    reason = f"needs {_MIN_LESIONS} lesions found in validation patients, and there are {detected[0]:.0f}"
    remedy = "Raise split.val, or set train.lesion_threshold"
    threshold = inherited.get("threshold")
    loses_no_lesion = threshold and np.interp(threshold, THRESHOLDS, detected) == detected[0]
    if loses_no_lesion:
        session.note(f"A lesion still needs a peak probability of {threshold:g}: a new threshold {reason}. {remedy}.")
        return {key: inherited[key] for key in ("threshold", "level") if key in inherited}
    session.note(f"All lesions stay in the masks, however faint: a threshold {reason}. {remedy}.")
    return {"threshold": 0.0}


def _fit_level(session: Session, threshold: float) -> dict[str, float]:
    """Choose the level for the components of lesions that pass a threshold. Still images need none."""
    videos = [case for case in session.list_cases_to_score("val") if case.frames > 2]
    if not (threshold and videos):
        return {}
    # A shallow copy shares the weights, so the threshold can be tried without setting it on the session's network.
    network = copy.copy(session.network)
    update_model_info(network, lesions={"threshold": threshold})
    outputs = (session.scorer.masks,) if session.scorer.masks else ()
    dice_sums, false_components, num_lesion_videos = _sum_curves(
        session, [LevelCurves(outputs)], videos, network, num_curves=3
    )
    if not num_lesion_videos[0]:  # nothing shows what a level would cost
        return {}
    dice = dice_sums / num_lesion_videos
    is_candidate = threshold >= THRESHOLDS
    index = choose_level(dice[is_candidate], false_components[is_candidate])
    if index == 0:  # the first of the `THRESHOLDS` is 0, which filters nothing
        return {}
    session.note(
        f"Each connected component of a lesion needs a peak probability of {THRESHOLDS[index]:g}. In "
        f"{counted(len(videos), 'validation video')}, that costs {dice[0] - dice[index]:.3f} of Dice, and keeps "
        f"{false_components[index]:.0f} of {false_components[0]:.0f} false components."
    )
    return {"level": float(THRESHOLDS[index])}


def _sum_curves(
    session: Session, metrics: Sequence[Metric | CaseMetric], cases: Sequence[Case], network: nn.Module, num_curves: int
) -> Floats:
    """Return the curves of some metrics at all `THRESHOLDS`, summed over the cases, [num_curves,N]."""
    scorer = replace(session.scorer, metrics=tuple(metrics))
    sums = np.zeros((num_curves, len(THRESHOLDS)))
    track = partial(session.progress.track, title="threshold of lesions")
    # A DataError means that no case can be scored, which validation has already reported.
    with suppress(DataError), session.stop.waiting():
        for row in score_cases(network, cases, scorer, session.accelerator, track):
            if row.curves:
                sums += np.reshape([row.curves[metric.name + Metric.CURVE] for metric in metrics], sums.shape)
    return sums


class LevelCurves(Metric):
    """Three curves that show what each level does to a video.

    1. The mean Dice of its frames with an annotated lesion.
    2. The number of false components that remain.
    3. A constant: 1 if it has an annotated lesion, else 0. Summed over videos, this counts those that have a Dice.
    """

    name = "levels"

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the three curves of each frame, [T,3,N]."""
        lesion_values = list_lesion_values(self.outputs[0])
        curves = [
            _compute_frame_curves(Components(probabilities, lesion_values), mask, lesion_values)
            for probabilities, mask in zip(frames.probabilities.numpy(), frames.mask_array, strict=True)
        ]
        return {self.name: torch.from_numpy(np.array(curves))}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the curves of the video, [3,N]."""
        frame_curves = values.get(self.name, np.zeros((0, 3, len(THRESHOLDS))))
        dice_sums, false_components, num_lesion_frames = frame_curves.sum(0)
        mean_dice = dice_sums / num_lesion_frames.clip(1)
        return {self.name + self.CURVE: np.array([mean_dice, false_components, num_lesion_frames > 0])}


def _compute_frame_curves(components: Components, mask: Array, lesion_values: list[int]) -> list[Array]:
    """Return the three `LevelCurves` of one frame, given its predicted components and its annotated mask [H,W]."""
    is_true_lesion = np.isin(mask, lesion_values)
    areas = _count_component_pixels(components, within=mask != UNLABELLED)
    overlaps = _count_component_pixels(components, within=is_true_lesion)
    is_kept = components.peaks >= THRESHOLDS[:, None]  # [N, components]
    true_area = max(1, int(is_true_lesion.sum()))
    dice = 2 * is_kept @ overlaps / (is_kept @ areas + true_area)
    is_false = (areas > 0) & (overlaps == 0)
    has_lesion = np.full(len(dice), is_true_lesion.any())
    return [dice, is_kept[:, is_false].sum(1), has_lesion]


def _count_component_pixels(components: Components, within: Array) -> Array:
    """Return how many pixels of each component lie within a boolean mask [H,W]."""
    return np.bincount(components.ids[within], minlength=len(components.peaks) + 1)[1:]  # id 0 is the background
