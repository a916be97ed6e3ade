"""The usual loss of every task but segmentation, and their sum over the outputs of a model.

Only known targets count: a missing one is left out, never treated as zero.
"""

import sys
from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.prediction.abilities import find_abilities
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.losses import Loss
from medvid_core.specs import OutputSpec
from medvid_standard.layers.constants import send_constant
from medvid_standard.losses.config import ByTaskConfig, DiceCEConfig
from medvid_standard.losses.segmentation import at_least_float32, build_dice_ce
from medvid_standard.tasks.maps import map_errors

TRUNCATION = 4.0
"""Jumps of a log-probability from frame to frame are penalised up to this size (Farha & Gall, CVPR 2019)."""

Known = tuple[Tensor, Tensor]
"""A target and a mask of where it is known."""


def clip_target(batch: Batch, name: str) -> Known:
    """Return a target of whole clips [B,...] and where it is known [B]; nowhere if no clip of the batch has it."""
    if name in batch["targets"]:
        return batch["targets"][name], batch["targets_present"][name]
    nothing = batch["frame_real"].new_zeros(len(batch["frame_real"]))
    return nothing.float(), nothing


def frame_target(batch: Batch, name: str) -> Known:
    """Return a target of frames [B,T], or of points [B,T,K,2], and where it is known, of the same shape."""
    real: Tensor = batch["frame_real"]
    if name in batch["frame_targets"]:
        known = batch["frame_targets_present"][name]
        return batch["frame_targets"][name], known & real.view(*real.shape, *[1] * (known.ndim - 2))
    return torch.zeros_like(real, dtype=torch.float32), torch.zeros_like(real)


def standardised(values: Tensor, output: OutputSpec) -> Tensor:
    """Return regression values [B,D] standardised by the mean and standard deviation of the training cases."""
    if not output.scale:
        return values
    center, scale = (send_constant(numbers, values) for numbers in (output.center, output.scale))
    return (values - center) / scale


def top_k_mean(scores: Tensor, real: Tensor) -> Tensor:
    """Return the mean [B] of the highest sixteenth (at least one) of the scores [B,T] of real frames.

    The video score of multiple-instance learning (Sultani et al., CVPR 2018; k = max(1, ceil(T/16)) as in Tian et al.,
    RTFM, ICCV 2021).
    """
    count = real.sum(1)
    k = ((count + 15) // 16).clamp(min=1)
    falling = scores.masked_fill(~real, -torch.inf).sort(1, descending=True).values
    chosen = torch.arange(scores.shape[1], device=scores.device) < k[:, None]
    return torch.where(chosen & falling.isfinite(), falling, 0).sum(1) / k


class ByTask:
    """The loss of its task for every output; parts are named ``<output>``, or ``<output>/<term>`` if there are several.

    | task | loss |
    | --- | --- |
    | classification | cross-entropy with label smoothing |
    | multilabel | binary cross-entropy, mean over labels |
    | frame_classification | cross-entropy of each frame, plus truncated smoothing (Farha & Gall, CVPR 2019, eq. 8) |
    | instants | cross-entropy of each frame; a quarter of an event counts for either neighbour of its frame |
    | points | see `map_errors`; of networks without maps, the mean distance of x and of y as fractions of the clip |
    | regression | squared or Huber error, in standard deviations of the training cases |
    | ordinal | binary cross-entropy of every threshold (CORAL, Cao et al., 2020) |
    | anomaly | binary cross-entropy of frames where they are labelled; else of the video's score (`top_k_mean`), with |
    | | smoothness and, in abnormal videos, sparsity (Sultani et al., CVPR 2018) |

    A network whose stages correct one another returns the earlier results as ``<output>/stage<k>``: their losses are
    added (Farha & Gall, CVPR 2019, section 3.3). One that forecasts a number from a patient's visits may return what it
    sees at each visit, as ``<output>/visits`` [B,8] in the order of ``history``: its error is added, measured likewise.
    """

    def __init__(self, config: ByTaskConfig, outputs: tuple[OutputSpec, ...]) -> None:
        self.config = config
        self.outputs = outputs
        for output in outputs:
            if config.class_weights and len(config.class_weights) != len(output.classes):
                raise ConfigError(
                    f"loss.class_weights has {len(config.class_weights)} values for the {len(output.classes)} classes "
                    f"of {output.name!r}."
                )

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Refuse a network whose anomaly score is an error: labels would pull it to values that it cannot reach.

        Returns:
            A note if videos are labelled abnormal as a whole and are longer than a clip: the label is then used for
            each clip, and many clips show nothing abnormal.

        Raises:
            ConfigError: the network's anomaly score is an error.
        """
        notes = []
        for output in self.outputs:
            if output.task == "anomaly" and find_abilities(model).scores_error:
                raise ConfigError(
                    f"The loss 'by-task' learns {output.name!r} from labels, and the score of this network is an "
                    "error, which it learns to make small on normal videos. Set loss=normal-only, or "
                    "model.anomaly=head where the model has it."
                )
            longest = max((case.frames for case in cases if _only_as_a_whole(case, output)), default=0)
            if output.task == "anomaly" and longest > (length := _clip_frames(model)):
                notes.append(
                    f"{output.name}: videos of up to {longest} frames are labelled as a whole, and each clip of "
                    f"{length} is taught their label, whatever it shows. "
                    "Let clip.frames times clip.stride cover a video."
                )
        return notes

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of clips, or of frames, over which each part is averaged."""
        found: dict[str, Tensor] = {}
        for output in self.outputs:
            if output.task == "frame_classification":
                found[output.name] = frame_target(batch, output.name)[1].sum()
                found[f"{output.name}/smoothing"] = _neighbours(batch["frame_real"]).sum()
            elif output.task in ("points", "instants"):
                found[output.name] = frame_target(batch, output.name)[1].sum()
            elif output.task == "anomaly":
                _, labelled = frame_target(batch, output.name)
                found[output.name] = labelled.sum()
                found |= {f"{output.name}/{term}": self._weak(output, batch)[1].sum() for term in _WEAK_TERMS}
            else:
                found[output.name] = clip_target(batch, output.name)[1].sum()
                if output.name in batch.get("history", {}):
                    found[f"{output.name}/visits"] = batch["history"][output.name][..., 0].isfinite().sum()
        return found

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed loss of every part."""
        found: dict[str, Tensor] = {}
        for output in self.outputs:
            stages = [value for name, value in outputs.items() if name.startswith(f"{output.name}/stage")]
            for value in (outputs[output.name], *stages):
                for part, loss in self._parts(output, at_least_float32(value), batch).items():
                    found[part] = found[part] + loss if part in found else loss
            if (visits := outputs.get(f"{output.name}/visits")) is not None:
                found[f"{output.name}/visits"] = self._visits(output, at_least_float32(visits), batch)
        return found

    def _visits(self, output: OutputSpec, seen: Tensor, batch: Batch) -> Tensor:
        """Return the summed error of what was seen at each visit [B,8]; one that a clip lacks counts as its others."""
        measured = batch["history"][output.name][..., 0]
        both = measured.isfinite() & seen.isfinite()
        wanted = standardised(measured[..., None], output)[..., 0]
        each = self._errors(torch.where(both, seen, 0), torch.where(both, wanted, 0))
        return (_mean_of_known(each, both) * measured.isfinite().sum(1)).sum()

    def _parts(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> dict[str, Tensor]:
        if output.task == "frame_classification":
            return self._frames(output, predicted, batch)
        if output.task == "instants":
            return {output.name: self._instants(predicted, *frame_target(batch, output.name))}
        if output.task == "anomaly":
            return self._anomaly(output, predicted, batch)
        if output.task == "points":
            places, there = frame_target(batch, output.name)
            mapped = predicted.ndim > places.ndim
            each = map_errors(predicted, places)[..., None] if mapped else (predicted - places).abs()
            return {output.name: torch.where(there, each, 0).sum()}
        target, known = clip_target(batch, output.name)
        if output.task == "classification":
            each = F.cross_entropy(
                predicted,
                torch.where(known, target.long(), 0),
                self._weights(predicted),
                reduction="none",
                label_smoothing=self.config.label_smoothing,
            )
        elif output.task == "multilabel":
            wanted, there = _numbers(target, predicted)
            each = _mean_of_known(
                F.binary_cross_entropy_with_logits(
                    predicted, wanted, pos_weight=self._weights(predicted), reduction="none"
                ),
                there,
            )
        elif output.task == "ordinal":
            above = torch.arange(predicted.shape[1], device=predicted.device) < target[:, None]
            each = F.binary_cross_entropy_with_logits(predicted, above.to(predicted), reduction="none").sum(1)
        else:
            wanted, there = _numbers(target, predicted)
            each = self._errors(standardised(predicted, output), standardised(wanted, output))
            each = _mean_of_known(each, there)
        return {output.name: torch.where(known, each, 0).sum()}

    def _errors(self, predicted: Tensor, wanted: Tensor) -> Tensor:
        """Return the error of each number, both given in standard deviations."""
        if self.config.regression == "huber":
            return F.huber_loss(predicted, wanted, reduction="none", delta=self.config.huber_delta)
        return F.mse_loss(predicted, wanted, reduction="none")

    def _weights(self, like: Tensor) -> Tensor | None:
        return send_constant(self.config.class_weights, like) if self.config.class_weights else None

    def _frames(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> dict[str, Tensor]:
        target, known = frame_target(batch, output.name)
        each = F.cross_entropy(
            predicted.flatten(0, 1), target.long().flatten(), self._weights(predicted), reduction="none"
        ).view(known.shape)
        logs = predicted.log_softmax(2)
        # the earlier of two frames is held fixed, as in the original paper
        jumps = (logs[:, 1:] - logs[:, :-1].detach()).abs().clamp(max=TRUNCATION).square().mean(2)
        smoothing = (jumps * _neighbours(batch["frame_real"])).sum()
        return {
            output.name: torch.where(known, each, 0).sum(),
            f"{output.name}/smoothing": self.config.smoothing * smoothing,
        }

    def _instants(self, predicted: Tensor, target: Tensor, known: Tensor) -> Tensor:
        classes = torch.arange(predicted.shape[2], device=predicted.device)
        marked = F.pad((target[:, None] == classes[:, None]).to(predicted), (1, 1), "replicate")  # [B,K,T+2]
        wanted = (marked[..., :-2] + 2 * marked[..., 1:-1] + marked[..., 2:]) / 4
        each = F.cross_entropy(predicted.mT, wanted, self._weights(predicted), reduction="none")
        return torch.where(known, each, 0).sum()

    def _weak(self, output: OutputSpec, batch: Batch) -> Known:
        """Return the label of each video [B], and which videos have only that label [B]."""
        target, known = clip_target(batch, output.name)
        return target.float(), known & ~frame_target(batch, output.name)[1].any(1)

    def _anomaly(self, output: OutputSpec, predicted: Tensor, batch: Batch) -> dict[str, Tensor]:
        target, known = frame_target(batch, output.name)
        each = F.binary_cross_entropy_with_logits(
            predicted, target.to(predicted), pos_weight=self._weights(predicted), reduction="none"
        )
        label, weak = self._weak(output, batch)
        real: Tensor = batch["frame_real"]
        video = F.binary_cross_entropy_with_logits(top_k_mean(predicted, real), label, reduction="none")
        scores = predicted.sigmoid() * real
        smooth = ((scores[:, 1:] - scores[:, :-1]).square() * _neighbours(real)).sum(1)
        sparse = scores.sum(1) * label
        weighted = (1.0, self.config.mil_smoothness, self.config.mil_sparsity)
        terms = zip(_WEAK_TERMS, weighted, (video, smooth, sparse), strict=True)
        return {output.name: torch.where(known, each, 0).sum()} | {
            f"{output.name}/{term}": weight * torch.where(weak, value, 0).sum() for term, weight, value in terms
        }


def _only_as_a_whole(case: Case, output: OutputSpec) -> bool:
    """Whether a video is known to be abnormal, but not in which frames."""
    return case.targets.get(output.name) == 1 and output.name not in case.frame_targets


def _clip_frames(model: nn.Module) -> int:
    """Frames of a video that a clip spans; for a network made without medvid, all frames there are."""
    info = getattr(model, "medvid", None)
    return int(info.frames * info.stride) if info is not None else sys.maxsize


_WEAK_TERMS = ("video", "smoothness", "sparsity")


def _numbers(target: Tensor, like: Tensor) -> Known:
    """Return several numbers or labels of each clip [B,D], 0 where unknown (NaN), and where they are known [B,D]."""
    values = target.to(like).view(len(like), -1).expand_as(like)
    return values.nan_to_num(0), ~values.isnan()


def _mean_of_known(values: Tensor, known: Tensor) -> Tensor:
    """Return the mean [B] of the values [B,D] that are known; 0 if none is."""
    return (values * known).sum(1) / known.sum(1).clamp(min=1)


def _neighbours(real: Tensor) -> Tensor:
    """Return where a frame and the one before it are both real, bool [B,T-1]."""
    return real[:, 1:] & real[:, :-1]


class NormalOnly:
    """Mean anomaly score over frames of normal videos: for models that learn to minimise their score, an error.

    A video is left out if it, or any frame of the clip, is known to be abnormal.
    """

    def __init__(self, output: OutputSpec) -> None:
        self.name = output.name

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Refuse a score that is not an error, which would fall for ever; and training cases without a normal one.

        Raises:
            ConfigError: the network does not declare its score to be an error.
            DataError: no case is normal: there would be nothing to learn.
        """
        if not find_abilities(model).scores_error:
            raise ConfigError(
                "The loss 'normal-only' is for networks whose anomaly score is an error, small where all is normal; "
                "that of this one is not. Set model.anomaly=forecast where the model has it, or learn from the labels "
                "with loss=by-task."
            )
        if not any(self._may_be_normal(case) for case in cases):
            raise DataError(
                f"The loss 'normal-only' learns from normal videos, and all {len(cases)} training cases are abnormal "
                f"({self.name}). Add normal ones, or learn from the labels with loss=by-task."
            )
        return []

    def _may_be_normal(self, case: Case) -> bool:
        """Whether a case is known to be normal, or to contain normal frames without being labelled abnormal."""
        frames, label = case.frame_targets.get(self.name, ()), case.targets.get(self.name)
        return label == 0 or (label is None and any(value == 0 for value in frames))

    def _frames(self, batch: Batch) -> Tensor:
        label, known = clip_target(batch, self.name)
        frames, frames_known = frame_target(batch, self.name)
        abnormal = (known & (label > 0)) | (frames_known & (frames > 0)).any(1)
        real: Tensor = batch["frame_real"]
        return real & ~abnormal[:, None]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of normal frames."""
        return {self.name: self._frames(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed score."""
        return {self.name: (at_least_float32(outputs[self.name]) * self._frames(batch)).sum()}


def build_auto(config: object, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Build the usual loss for a network that may have any task.

    Raises:
        ConfigError: there are masks as well as other outputs.
    """
    if not any(output.task == "segmentation" for output in outputs):
        return ByTask(ByTaskConfig(), outputs)
    if len(outputs) > 1:
        names = ", ".join(output.name for output in outputs)
        raise ConfigError(
            f"The data have {names}. Choose the masks or the rest with outputs=[…], or give your own loss."
        )
    return build_dice_ce(DiceCEConfig(), outputs)


def build_normal_only(config: object, outputs: tuple[OutputSpec, ...]) -> NormalOnly:
    """Build the loss of models that learn what is normal.

    Raises:
        ConfigError: there is another output besides the anomaly score.
    """
    if len(outputs) != 1:
        raise ConfigError("The loss 'normal-only' is for one anomaly output. Choose it with outputs=[…].")
    return NormalOnly(outputs[0])
