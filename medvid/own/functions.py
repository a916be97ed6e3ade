"""Plain functions as losses and metrics. They see only what is labelled, in the shapes that are usual in PyTorch."""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.own.specs import get_object
from medvid_core.contract import require
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError
from medvid_core.metrics.base import CaseMetric, Metric, ScoredCase, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of

_CERTAIN = 20.0
"""A logit whose probability is 1 in float32."""

_PLAIN_TASKS = ("segmentation", "classification", "multilabel", "regression", "frame_classification")


class FunctionLoss:
    """A `Loss` made of ``(logits, target) -> mean`` or, if its second argument is so named, ``(outputs, batch)``."""

    def __init__(self, name: str, config: object, outputs: tuple[OutputSpec, ...]) -> None:
        self.name, self.function, self.output = name, get_object("loss", name), outputs[0]
        called = self.function.forward if isinstance(self.function, nn.Module) else self.function
        self.takes_batch = list(inspect.signature(called).parameters)[1:2] == ["batch"]
        if not self.takes_batch and (len(outputs) > 1 or self.output.task not in _PLAIN_TASKS):
            raise ConfigError(
                f"For {' and '.join(output.task for output in outputs)}, write your loss with the arguments (outputs, "
                f"batch). One of (logits, target) suits a single output of {', '.join(_PLAIN_TASKS)}."
            )

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled clips or frames, by which the means of several processes are weighted."""
        return {self.name: self._find_labelled(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the function's mean times that number."""
        logits, labelled = outputs[self.output.name].float(), self._find_labelled(batch)
        if not labelled.any():
            return {self.name: 0 * logits.sum()}
        if isinstance(self.function, nn.Module):  # it may hold the weights of classes
            self.function.to(logits.device)
        arguments = (outputs, batch) if self.takes_batch else self._pair(logits[labelled], batch, labelled)
        try:
            mean = require(self.function(*arguments), Tensor, "Your loss", "a tensor with one number")
        except Exception as error:
            if isinstance(first := arguments[0], Tensor) and isinstance(second := arguments[1], Tensor):
                error.add_note(f"Your loss got logits {list(first.shape)} and a target {list(second.shape)}.")
            raise
        if mean.numel() != 1:
            raise ConfigError(f"Your loss returned {list(mean.shape)}. It must return one number: add .mean().")
        return {self.name: mean.reshape(()) * labelled.sum()}

    def _find_labelled(self, batch: Batch) -> Tensor:
        """Return which clips [B] or frames [B,T] have a label."""
        real, level = batch["frame_real"], task_of(self.output).belongs_to
        if self.takes_batch:
            return real.any(1)
        if level == "pixel":
            return batch["mask_labelled"]
        present = batch["targets_present"] if level == "clip" else batch["frame_targets_present"]
        if self.output.name not in present:
            return torch.zeros_like(real)
        if level == "frame":
            return present[self.output.name]
        return present[self.output.name] & batch["targets"][self.output.name].reshape(len(real), -1).isfinite().all(1)

    def _pair(self, logits: Tensor, batch: Batch, labelled: Tensor) -> tuple[Tensor, Tensor]:
        """Return the labelled logits with their target: class numbers, or else floats of the logits' shape."""
        task = task_of(self.output)
        if task.belongs_to != "pixel":
            targets = batch["targets"] if task.belongs_to == "clip" else batch["frame_targets"]
            target = targets[self.output.name][labelled]
            return logits, target.long() if task.exclusive else target.float().reshape(logits.shape)
        # Few losses can ignore pixels. So unlabelled ones become background that is predicted rightly, at no cost.
        mask, is_binary = batch["mask"][labelled], logits.shape[1] == 1
        background = torch.full_like(logits[:1, :, :1, :1], -_CERTAIN)
        background[:, 0] = -_CERTAIN if is_binary else _CERTAIN
        unknown = mask == UNLABELLED
        logits, mask = torch.where(unknown[:, None], background, logits), mask.masked_fill(unknown, 0)
        return logits, mask[:, None].float() if is_binary else mask


def build_metric(name: str, outputs: tuple[OutputSpec, ...]) -> Metric | CaseMetric:
    """Return the metric for a function ``(predicted, true) -> number``: of the masks if there are any."""
    masks = masks_of(outputs)
    return _MaskMetric((masks,)) if masks else _AnswerMetric(outputs)


def _call_metric(name: str, predicted: Tensor, true: Tensor) -> float:
    value: Any = get_object("metric", name)(predicted, true)
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"Your metric {name!r} must return one number, not this {type(value).__name__}.") from None


class _MaskMetric(Metric):
    """Calls the function for each labelled frame, with the class numbers [H,W]; unlabelled pixels are background."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        predicted, true = (each.cpu() * frames.valid.cpu() for each in (frames.predicted, frames.mask))
        values = [_call_metric(self.name, *pair) for pair in zip(predicted, true, strict=True)]
        return {self.name: torch.tensor(values, dtype=torch.float64)}


class _AnswerMetric(CaseMetric):
    """Calls the function once for each output, with the predictions and labels of all labelled videos or frames."""

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {self.column(output): self._score(output, cases) for output in self.outputs}

    def _score(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> float:
        name, task = output.name, task_of(output)
        if task.belongs_to == "clip":
            pairs = [(case.predicted[name][None], case.true[name][None]) for case in cases if name in case.true]
        else:
            pairs = [(case.predicted[name], case.true_frames[name]) for case in cases if name in case.true_frames]
        if not pairs:
            return math.nan
        predicted, true = (torch.from_numpy(np.concatenate(each)) for each in zip(*pairs, strict=True))
        known = true.reshape(len(true), -1).isfinite().all(1)
        return _call_metric(self.name, predicted[known], true[known].long() if task.exclusive else true[known])
