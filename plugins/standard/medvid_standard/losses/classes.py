"""Cross-entropy and focal loss for the classes of clips and frames.

An *output* (`OutputSpec`) is one thing that a model predicts, and its *task* says of what kind it is. Besides classes,
there are *instants* (events at one frame, such as end-diastole), *ordinal* grades, and anomalies. An anomaly label is
*weak* if it says only whether a video is abnormal, and not in which frames.

A loss returns named *terms*, each summed over the batch. ``counts`` returns the number of clips or frames in each sum,
and the training loop divides one by the other. Shapes: B clips, T frames, K classes. *Real* frames are not padding.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.prediction.capabilities import detect_capabilities
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.layers.constants import send_constant
from medvid_standard.losses.segmentation import at_least_float32
from medvid_standard.losses.targets import clip_target, frame_target, mean_of_known, split_known, weak_target


@dataclass(frozen=True, kw_only=True)
class Criterion:
    """The loss of single predictions, -w (1 - p)^γ log p, where p is the probability of the true class.

    With γ = 0 it is the cross-entropy, and otherwise the focal loss (Lin et al., ICCV 2017, eq. 5).

    Attributes:
        gamma: γ.
        class_weights: w of each class; for labels that do not exclude one another, that of the positives. Empty: 1.
        label_smoothing: the fraction of the probability that the cross-entropy spreads over all classes.
    """

    gamma: float = 0.0
    class_weights: tuple[float, ...] = ()
    label_smoothing: float = 0.0

    def compute_categorical(self, logits: Tensor, target: Tensor) -> Tensor:
        """Return the loss [N,...] of logits [N,K,...], for class indices [N,...] or probabilities [N,K,...]."""
        weights = self._get_weights(logits)
        if not self.gamma:
            return F.cross_entropy(logits, target, weights, reduction="none", label_smoothing=self.label_smoothing)
        log_probabilities = logits.log_softmax(1)
        focal_log_probabilities = (1 - log_probabilities.exp()) ** self.gamma * log_probabilities
        if not target.is_floating_point():
            return F.nll_loss(focal_log_probabilities, target, weights, reduction="none")
        by_class = (target * focal_log_probabilities).movedim(1, -1)
        return -(by_class if weights is None else by_class * weights).sum(-1)

    def compute_binary(self, logits: Tensor, target: Tensor) -> Tensor:
        """Return the loss of each logit [...,K], for targets of the same shape."""
        weights = self._get_weights(logits)
        entropy = F.binary_cross_entropy_with_logits(logits, target, pos_weight=weights, reduction="none")
        if not self.gamma:
            return entropy
        miss_probability = (target - logits.sigmoid()).abs()  # 1 - p
        return entropy * miss_probability**self.gamma

    def _get_weights(self, like: Tensor) -> Tensor | None:
        """Return the class weights as a tensor on the device of ``like``; None if there are none."""
        return send_constant(self.class_weights, like) if self.class_weights else None


class ClassLoss:
    """Cross-entropy or focal loss of one output, without regularisation terms; see `sum_class_losses`.

    Its loss term is named ``<output>/<term>``. Anomalies have a second, ``<output>/video/<term>``, for videos that have
    only a video-level label.
    """

    def __init__(self, criterion: Criterion, output: OutputSpec, term: str) -> None:
        self.criterion = criterion
        self.output = output
        self.term_name = f"{output.name}/{term}"
        self.video_term_name = f"{output.name}/video/{term}"

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Check that the output can be trained from its labels; see `check_anomaly_labels`."""
        return check_anomaly_labels(self.output, model, cases)

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled clips or frames."""
        _, is_known = _read_target(self.output, batch)
        counts = {self.term_name: is_known.sum()}
        if self.output.task == "anomaly":
            _, is_weak = weak_target(batch, self.output.name)
            counts[self.video_term_name] = is_weak.sum()
        return counts

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed loss."""
        stage_logits = list_stage_outputs(outputs, self.output)
        class_losses = [sum_class_losses(self.criterion, self.output, logits, batch) for logits in stage_logits]
        totals = {self.term_name: torch.stack(class_losses).sum()}
        if self.output.task == "anomaly":
            video_losses = [sum_video_losses(self.criterion, self.output, logits, batch) for logits in stage_logits]
            totals[self.video_term_name] = torch.stack(video_losses).sum()
        return totals


def _read_target(output: OutputSpec, batch: Batch) -> tuple[Tensor, Tensor]:
    """Return an output's targets and where they are known, for each frame or each clip as its task requires."""
    if task_of(output).belongs_to == "frame":
        return frame_target(batch, output.name)
    return clip_target(batch, output.name)


def list_stage_outputs(outputs: Mapping[str, Tensor], output: OutputSpec) -> list[Tensor]:
    """Return a network's final prediction, then those of its earlier refinement stages, ``<output>/stage<k>``."""
    earlier = [value for name, value in outputs.items() if name.startswith(f"{output.name}/stage")]
    return [at_least_float32(value) for value in (outputs[output.name], *earlier)]


def sum_class_losses(criterion: Criterion, output: OutputSpec, logits: Tensor, batch: Batch) -> Tensor:
    """Return the sum of a criterion over the labelled clips or frames.

    | task | the criterion applies to |
    | --- | --- |
    | classification, frame_classification | the softmax of each clip or frame |
    | instants | the softmax of each frame; an event is spread over three frames, as 1/4, 1/2, 1/4 |
    | multilabel | the sigmoid of each label; mean over the known labels |
    | ordinal | the sigmoid of each threshold; sum over the thresholds (CORAL, Cao et al., 2020) |
    | anomaly | the sigmoid of each frame's score |
    """
    target, is_known = _read_target(output, batch)
    if output.task == "classification":
        losses = criterion.compute_categorical(logits, torch.where(is_known, target.long(), 0))
    elif output.task == "frame_classification":
        losses = criterion.compute_categorical(logits.flatten(0, 1), target.long().flatten()).view(is_known.shape)
    elif output.task == "instants":
        losses = criterion.compute_categorical(logits.mT, _soften_instant_targets(target, logits))
    elif output.task == "multilabel":
        labels, is_labelled = split_known(target, logits)
        losses = mean_of_known(criterion.compute_binary(logits, labels), is_labelled)
    elif output.task == "ordinal":
        losses = _compute_grade_losses(criterion, logits, torch.where(is_known, target, 0))
    else:  # anomaly
        losses = criterion.compute_binary(logits, target.to(logits))
    return torch.where(is_known, losses, 0).sum()


def _soften_instant_targets(target: Tensor, logits: Tensor) -> Tensor:
    """Return soft targets [B,K,T]: each frame's one-hot class, smoothed over time with the kernel [1, 2, 1] / 4.

    ``target`` is the class of each frame [B,T], and ``logits`` [B,T,K] gives K, the device and the type.
    """
    classes = torch.arange(logits.shape[2], device=logits.device)
    one_hot = F.pad((target[:, None] == classes[:, None]).to(logits), (1, 1), "replicate")
    return (one_hot[..., :-2] + 2 * one_hot[..., 1:-1] + one_hot[..., 2:]) / 4


def _compute_grade_losses(criterion: Criterion, logits: Tensor, grades: Tensor) -> Tensor:
    """Return the ordinal loss [B], weighted by each clip's grade.

    Logit k of [B,K-1] predicts whether the grade is above k: of four grades, grade 2 has the targets (1, 1, 0).
    """
    is_above = torch.arange(logits.shape[1], device=logits.device) < grades[:, None]
    losses = replace(criterion, class_weights=()).compute_binary(logits, is_above.to(logits)).sum(1)
    if not criterion.class_weights:
        return losses
    return losses * send_constant(criterion.class_weights, logits)[grades.long()]


def sum_video_losses(criterion: Criterion, output: OutputSpec, scores: Tensor, batch: Batch) -> Tensor:
    """Return the sum of a criterion over the videos that have only a video-level anomaly label; see `top_k_mean`."""
    label, is_weak = weak_target(batch, output.name)
    losses = criterion.compute_binary(top_k_mean(scores, batch["frame_real"]), label)
    return torch.where(is_weak, losses, 0).sum()


def top_k_mean(scores: Tensor, is_real: Tensor) -> Tensor:
    """Return the mean [B] of the highest sixteenth (at least one) of the scores [B,T] of real frames.

    The video score of multiple-instance learning (Sultani et al., CVPR 2018; k = max(1, ceil(T/16)) as in Tian et al.,
    RTFM, ICCV 2021).
    """
    num_real_frames = is_real.sum(1)
    k = ((num_real_frames + 15) // 16).clamp(min=1)  # a sixteenth, rounded up
    sorted_scores = scores.masked_fill(~is_real, -torch.inf).sort(1, descending=True).values
    is_top_k = torch.arange(scores.shape[1], device=scores.device) < k[:, None]
    return torch.where(is_top_k & sorted_scores.isfinite(), sorted_scores, 0).sum(1) / k


def check_class_weights(key: str, weights: Sequence[float], output: OutputSpec) -> None:
    """Raise a ConfigError if the setting ``key`` has weights, but not one for each class."""
    if weights and len(weights) != len(output.classes):
        raise ConfigError(f"{key} has {len(weights)} values for the {len(output.classes)} classes of {output.name!r}.")


def check_anomaly_labels(output: OutputSpec, model: nn.Module, cases: Sequence[Case]) -> list[str]:
    """Check that an anomaly output can be trained from labels.

    It cannot if the network's score is a reconstruction or forecast error, which cannot reach the labels' values.

    Returns:
        A note if abnormal videos have only a video-level label and are longer than a clip: the label is then used for
        each clip, and many clips show nothing abnormal.

    Raises:
        ConfigError: the network's anomaly score is an error.
    """
    if output.task != "anomaly":
        return []
    if detect_capabilities(model).scores_error:
        raise ConfigError(
            f"This loss trains {output.name!r} on labels, but this network's score is a reconstruction or forecast "
            "error, which is trained on normal videos. Set loss=normal-only, or model.anomaly=head where the model "
            "has it."
        )
    longest_video = max((case.frames for case in cases if _is_abnormal_as_a_whole(case, output)), default=0)
    clip_span = _count_clip_frames(model)
    if longest_video <= clip_span:
        return []
    return [
        f"For the output {output.name}, videos of up to {longest_video} frames are labelled as a whole, and each clip "
        f"of {clip_span} frames is trained on its video's label, whatever it shows. Let clip.frames times clip.stride "
        "cover a video."
    ]


def _is_abnormal_as_a_whole(case: Case, output: OutputSpec) -> bool:
    """Whether a video is known to be abnormal, but not in which frames."""
    return case.targets.get(output.name) == 1 and output.name not in case.frame_targets


def _count_clip_frames(model: nn.Module) -> int:
    """Return how many frames of a video a clip spans; for a network made without medvid, all frames there are."""
    info = getattr(model, "medvid", None)  # the clip settings that medvid attaches to the networks that it builds
    return int(info.frames * info.stride) if info is not None else sys.maxsize
