"""The default loss, `ByTask`: the usual loss of every task but segmentation, summed over the outputs of a model.

Calling a loss returns the *sum* of each term over the batch. Its method ``counts`` returns the number of clips or
frames in each sum, and the training loop divides one by the other. Only known targets count: a missing one is skipped,
never treated as zero. Frames are *real* unless they are padding.

An *output* (`OutputSpec`) is one thing that a model predicts, and its *task* says of what kind it is. *Instants* are
events at one frame, such as end-diastole. An anomaly label is *weak* if it says only whether a video is abnormal, and
not in which frames. Shapes: B clips, T frames, K classes or points, D regressed numbers.
"""

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import Batch, Case
from medvid_core.specs import OutputSpec
from medvid_standard.layers.constants import send_constant
from medvid_standard.losses.classes import (
    Criterion,
    check_anomaly_labels,
    check_class_weights,
    list_stage_outputs,
    sum_class_losses,
    sum_video_losses,
)
from medvid_standard.losses.config import ByTaskConfig
from medvid_standard.losses.segmentation import at_least_float32
from medvid_standard.losses.targets import clip_target, frame_target, mean_of_known, split_known, weak_target
from medvid_standard.tasks.heatmaps import compute_heatmap_loss

TRUNCATION = 4.0
"""Jumps of a log-probability from frame to frame are penalised up to this size (Farha & Gall, CVPR 2019)."""

_WEAK_TERMS = ("video", "smoothness", "sparsity")
"""The loss terms of videos that have only a video-level (weak) anomaly label."""


def standardise(values: Tensor, output: OutputSpec) -> Tensor:
    """Return regression values [B,D] standardised by the mean and standard deviation of the training cases."""
    if not output.scale:
        return values
    center = send_constant(output.center, values)
    scale = send_constant(output.scale, values)
    return (values - center) / scale


class ByTask:
    """The usual loss for the task of each output. Terms are named ``<output>``, and further ones ``<output>/<term>``.

    | task | loss |
    | --- | --- |
    | classification | cross-entropy with label smoothing |
    | multilabel | binary cross-entropy, mean over labels |
    | frame_classification | cross-entropy of each frame, plus truncated smoothing (Farha & Gall, CVPR 2019, eq. 8) |
    | instants | cross-entropy of each frame; an event is spread over three frames, as 1/4, 1/2, 1/4 |
    | points | `compute_heatmap_loss`; without heatmaps, the mean error of x and y, as fractions of the clip's size |
    | regression | squared or Huber error, in standard deviations of the training cases |
    | ordinal | binary cross-entropy of every threshold (CORAL, Cao et al., 2020) |
    | anomaly, frame labels | binary cross-entropy of each frame |
    | anomaly, video label | that of `top_k_mean`, plus smoothness and sparsity (Sultani et al., CVPR 2018) |

    A multi-stage network returns the predictions of its earlier stages as ``<output>/stage<k>``, and their losses are
    added (Farha & Gall, CVPR 2019, section 3.3). A network that forecasts a number from a patient's visits may return
    its estimate for each visit, as ``<output>/visits`` [B,8]: the last eight, newest first, as in
    ``batch["history"]``. The regression error of these estimates is added too.
    """

    def __init__(self, config: ByTaskConfig, outputs: tuple[OutputSpec, ...]) -> None:
        self.config = config
        self.outputs = outputs
        for output in outputs:
            check_class_weights("loss.class_weights", config.class_weights, output)

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """See `check_anomaly_labels`."""
        return [note for output in self.outputs for note in check_anomaly_labels(output, model, cases)]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of clips, or of frames, over which each term is averaged."""
        counts: dict[str, Tensor] = {}
        for output in self.outputs:
            counts |= _count_targets(output, batch)
        return counts

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed loss of every term."""
        totals: dict[str, Tensor] = {}
        for output in self.outputs:
            for predicted in list_stage_outputs(outputs, output):
                for term, loss in self._compute_terms(output, predicted, batch).items():
                    totals[term] = totals[term] + loss if term in totals else loss
            visits_term = f"{output.name}/visits"
            visit_estimates = outputs.get(visits_term)
            if visit_estimates is not None:
                totals[visits_term] = self._sum_visit_errors(output, at_least_float32(visit_estimates), batch)
        return totals

    def _sum_visit_errors(self, output: OutputSpec, estimates: Tensor, batch: Batch) -> Tensor:
        """Return the summed error of the estimates [B,8]; a visit without an estimate gets its clip's mean error."""
        measured = _get_visit_values(batch, output.name)
        is_visit = measured.isfinite()
        has_estimate = is_visit & estimates.isfinite()
        targets = standardise(measured.unsqueeze(-1), output).squeeze(-1)
        errors = self._compute_regression_errors(
            torch.where(has_estimate, estimates, 0), torch.where(has_estimate, targets, 0)
        )
        mean_error_per_clip = mean_of_known(errors, has_estimate)
        visits_per_clip = is_visit.sum(1)
        # `counts` counts every visit, so the sum must cover those without an estimate too.
        return (mean_error_per_clip * visits_per_clip).sum()

    def _compute_terms(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> dict[str, Tensor]:
        """Return the summed loss terms of one output, for the prediction of one stage."""
        if output.task == "points":
            return {output.name: _sum_point_errors(output, predicted, batch)}
        if output.task == "regression":
            return {output.name: self._sum_regression_errors(output, predicted, batch)}
        terms = {output.name: sum_class_losses(self._choose_criterion(output), output, predicted, batch)}
        if output.task == "frame_classification":
            smoothing = _sum_truncated_smoothing(predicted, batch["frame_real"])
            terms[f"{output.name}/smoothing"] = self.config.smoothing * smoothing
        if output.task == "anomaly":
            terms |= self._sum_weak_terms(output, predicted, batch)
        return terms

    def _sum_regression_errors(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> Tensor:
        """Return the sum over clips of the mean error of their known targets."""
        target, clip_has_target = clip_target(batch, output.name)
        values, is_known = split_known(target, predicted)
        errors = self._compute_regression_errors(standardise(predicted, output), standardise(values, output))
        return torch.where(clip_has_target, mean_of_known(errors, is_known), 0).sum()

    def _choose_criterion(self, output: OutputSpec) -> Criterion:
        """Return the cross-entropy of an output, with those of the settings that apply to its task."""
        return Criterion(
            class_weights=() if output.task == "ordinal" else self.config.class_weights,
            label_smoothing=self.config.label_smoothing if output.task == "classification" else 0.0,
        )

    def _compute_regression_errors(self, predicted: Tensor, target: Tensor) -> Tensor:
        """Return the error of each number, both given in standard deviations."""
        if self.config.regression == "huber":
            return F.huber_loss(predicted, target, reduction="none", delta=self.config.huber_delta)
        return F.mse_loss(predicted, target, reduction="none")

    def _sum_weak_terms(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> dict[str, Tensor]:
        """Return the multiple-instance learning terms of the videos that have only a video-level anomaly label."""
        label, is_weak = weak_target(batch, output.name)
        is_real: Tensor = batch["frame_real"]
        video_loss = sum_video_losses(Criterion(), output, predicted, batch)
        scores = predicted.sigmoid() * is_real
        jumps = scores[:, 1:] - scores[:, :-1]
        smoothness = (jumps.square() * _find_real_pairs(is_real)).sum(1)
        sparsity = scores.sum(1) * label  # only abnormal videos (label 1) are penalised
        return {
            f"{output.name}/video": video_loss,
            f"{output.name}/smoothness": self.config.mil_smoothness * torch.where(is_weak, smoothness, 0).sum(),
            f"{output.name}/sparsity": self.config.mil_sparsity * torch.where(is_weak, sparsity, 0).sum(),
        }


def _count_targets(output: OutputSpec, batch: Batch) -> dict[str, Tensor]:
    """Return the number of clips, frames or visits over which each loss term of one output is averaged."""
    name = output.name
    has_frame_targets = output.task in ("frame_classification", "points", "instants", "anomaly")
    _, is_known = frame_target(batch, name) if has_frame_targets else clip_target(batch, name)
    counts = {name: is_known.sum()}
    if output.task == "frame_classification":
        counts[f"{name}/smoothing"] = _find_real_pairs(batch["frame_real"]).sum()
    elif output.task == "anomaly":
        _, is_weak = weak_target(batch, name)
        counts |= {f"{name}/{term}": is_weak.sum() for term in _WEAK_TERMS}
    elif not has_frame_targets and name in batch.get("history", {}):
        counts[f"{name}/visits"] = _get_visit_values(batch, name).isfinite().sum()
    return counts


def _get_visit_values(batch: Batch, name: str) -> Tensor:
    """Return the values that were measured at each patient's earlier visits, [B,8]; NaN where there is no visit."""
    values_and_ages: Tensor = batch["history"][name]  # [B,8,2]: each visit's value, and how long ago it was
    values, _ = values_and_ages.unbind(-1)
    return values


def _sum_point_errors(output: OutputSpec, predicted: Tensor, batch: Batch) -> Tensor:
    """Return the summed loss of the annotated points, from heatmaps [B,T,K,H,W] or coordinates [B,T,K,2]."""
    positions, is_annotated = frame_target(batch, output.name)
    is_heatmap = predicted.ndim > positions.ndim
    if is_heatmap:
        heatmap_losses = compute_heatmap_loss(predicted, positions)
        errors = heatmap_losses.unsqueeze(-1)  # counts once for x and once for y
    else:
        errors = (predicted - positions).abs()
    return torch.where(is_annotated, errors, 0).sum()


def _sum_truncated_smoothing(logits: Tensor, is_real: Tensor) -> Tensor:
    """Return the sum of the truncated, squared changes of the log-probabilities from frame to frame."""
    log_probabilities = logits.log_softmax(2)
    # the earlier of two frames is held fixed, as in the original paper
    jumps = log_probabilities[:, 1:] - log_probabilities[:, :-1].detach()
    penalties = jumps.abs().clamp(max=TRUNCATION).square().mean(2)
    return (penalties * _find_real_pairs(is_real)).sum()


def _find_real_pairs(is_real: Tensor) -> Tensor:
    """Return where a frame and the one before it are both real, bool [B,T-1]."""
    return is_real[:, 1:] & is_real[:, :-1]
