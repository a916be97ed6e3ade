"""Compare masks with their annotation on the GPU that has predicted them.

`ScoredFrames` gives metrics a chunk of T frames with K classes. It keeps the annotation [T,H,W] in ``_mask``, and
derives ``mask``, ``predicted``, ``valid`` and the others as cached properties on the CPU. Overlap metrics need only
``confusion`` or ``pairs``. `FramesOnDevice` counts these on the GPU, so that the probabilities need not be copied.
"""

import functools
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.prediction.batching.masks import compute_within_memory, decide_classes
from medvid_core.arrays import Array, Integers
from medvid_core.evaluation.masks import FrameScorer, MaskScores
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.runtime.transfers import PendingCopy, send


class FramesOnDevice(ScoredFrames):
    """Frames whose probabilities lie on a GPU. A metric gets its tensors on the CPU, each copied when first needed."""

    def __init__(self, probabilities: Tensor, *others: Any) -> None:
        super().__init__(probabilities, *others)
        # The base class has set an attribute that would hide the lazy property below, so it is moved.
        self._probabilities_on_device: Tensor = vars(self).pop("probabilities")
        num_classes = max(2, probabilities.shape[1])  # a single channel stands for background and foreground
        self.foreground = range(1, num_classes)

    @functools.cached_property
    def probabilities(self) -> Tensor:  # type: ignore[override]
        """Class probabilities [T,K,H,W] on the CPU. At the video's resolution, this is by far the largest copy."""
        return self._probabilities_on_device.cpu()

    @functools.cached_property
    def _mask_on_device(self) -> Tensor:
        return send(self._mask, self._probabilities_on_device.device)

    @functools.cached_property
    def _classes_on_device(self) -> Tensor:
        return decide_classes(self._probabilities_on_device)

    @functools.cached_property
    def _argmax_classes(self) -> Tensor:
        if self._is_on_host("probabilities"):
            return super()._argmax_classes
        return PendingCopy(self._classes_on_device).read()

    def _is_on_host(self, *names: str) -> bool:
        """Return whether a metric has read or replaced one of these attributes. If so, the CPU copy must be used."""
        return any(name in vars(self) for name in names)

    def get_tensors(self) -> tuple[Tensor, Tensor]:
        """Return the probabilities and the annotation as bytes, on the GPU."""
        if self._is_on_host("probabilities", "mask"):
            return super().get_tensors()
        return self._probabilities_on_device, self._mask_on_device

    @functools.cached_property
    def pairs(self) -> Integers:
        """The confusion matrix of each frame's annotated pixels, with the true classes in the rows, [T,K,K]."""
        num_frames = len(self._probabilities_on_device)
        num_classes = self.foreground.stop
        # Encode (frame, true class, predicted class) as one integer, so that one bincount gives all matrices.
        num_rows = num_classes + 1  # unlabelled pixels get an extra row, which is dropped at the end
        rows = self._mask_on_device.clamp(max=num_classes).int()
        rows += num_rows * torch.arange(num_frames, dtype=torch.int32, device=rows.device).view(-1, 1, 1)
        codes = rows * num_classes + self._classes_on_device
        counts = torch.bincount(codes.flatten(), minlength=num_frames * num_rows * num_classes)
        return counts.cpu().numpy().reshape(num_frames, num_rows, num_classes)[:, :num_classes]

    @functools.cached_property
    def confusion(self) -> Tensor:
        """See `ScoredFrames.confusion`."""
        if self._is_on_host("probabilities", "mask", "predicted", "valid"):
            return super().confusion
        true_positives = self.pairs.diagonal(axis1=1, axis2=2)
        false_positives = self.pairs.sum(1) - true_positives
        false_negatives = self.pairs.sum(2) - true_positives
        true_negatives = self.pairs.sum((1, 2))[:, None] - true_positives - false_positives - false_negatives
        counts = np.stack([true_positives, false_positives, false_negatives, true_negatives], 2)  # [T,K,4]
        return torch.from_numpy(counts[:, 1:]).double()  # without the background


class DeviceFrameScorer(FrameScorer):
    """Scores the blocks of a case on their GPU."""

    frames_class = FramesOnDevice

    def _score_chunk(self, block: MaskBlock, annotation: Array) -> MaskScores:
        score = super()._score_chunk
        return compute_within_memory(
            lambda maps: score(replace(block, probabilities=maps), annotation), block.probabilities
        )
