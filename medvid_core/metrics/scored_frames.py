"""`ScoredFrames`, the input of a segmentation metric: the prediction and the annotation of a few frames.

In shapes, T is the frames, K the classes including the background, and H and W the height and width. Reports import
this module, so it imports torch only where tensors are made.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from medvid_core.arrays import Array, Integers
from medvid_core.box import Box
from medvid_core.cases import UNLABELLED, Case
from medvid_core.metrics.pixels import argmax_classes, count_values

if TYPE_CHECKING:
    from torch import Tensor


class ScoredFrames:
    """The predicted probabilities and the annotated masks of some frames of a case.

    A metric reads whichever form suits it. Each is computed once, and shared by all metrics:

                      long tensor    uint8 array
        annotation    `mask`         `mask_array`
        prediction    `predicted`    `predicted_array`

    Overlap metrics need only the counts of pixels in `confusion` or `pairs`.

    Args:
        probabilities: the class probabilities, [T,K,H,W]. For K = 1, they are those of the foreground.
        mask: the annotated class of each pixel, long or uint8 [T,H,W]; 255 where it is unlabelled.
        labelled: which frames are annotated, bool [T].
        spacing: mm per pixel (row, column) of these arrays; None if unknown.
        indices: the index of each frame in its video.
        case: the video; None if unknown.
        window: the rectangle of the video's frames that these arrays show; None for the whole frame at its own size.

    Attributes:
        detections: as in `MaskBlock`, with the affine from the pixels of these arrays.
    """

    def __init__(
        self,
        probabilities: Tensor,
        mask: Tensor,
        labelled: Tensor,
        spacing: tuple[float, float] | None = None,
        indices: Sequence[int] = (),
        case: Case | None = None,
        window: Box | None = None,
    ) -> None:
        self.probabilities = probabilities
        self._mask = mask
        self.labelled = labelled
        self.spacing = spacing
        self.indices = tuple(indices)
        self.case = case
        self.window = window
        self.detections: Mapping[int, tuple[Tensor, Array]] = {}

    @functools.cached_property
    def foreground(self) -> range:
        """The class indices that are not background."""
        return range(1, max(2, self.probabilities.shape[1]))

    # -- The annotation

    @functools.cached_property
    def mask(self) -> Tensor:
        """Annotated class of each pixel, long [T,H,W]; 255 = unlabelled."""
        return self._mask.long()

    @functools.cached_property
    def mask_array(self) -> Array:
        """`mask` as a uint8 array, with which large frames are compared many times faster."""
        return self._get_mask_bytes().cpu().numpy()

    @functools.cached_property
    def valid(self) -> Tensor:
        """Annotated pixels, bool [T,H,W]."""
        import torch

        return torch.from_numpy(self.mask_array != UNLABELLED).to(self._mask.device)

    def get_tensors(self) -> tuple[Tensor, Tensor]:
        """Return the probabilities and the annotation as bytes, on the device where they are cheapest to use."""
        return self.probabilities, self._get_mask_bytes()

    def _get_mask_bytes(self) -> Tensor:
        """Return `mask` as uint8, if possible without making the long tensor first."""
        mask = self.mask if self._is_overridden("mask") else self._mask
        return mask.byte()

    # -- The prediction

    @functools.cached_property
    def predicted(self) -> Tensor:
        """Predicted class of each pixel, long [T,H,W]."""
        return self._argmax_classes.long()

    @functools.cached_property
    def predicted_array(self) -> Array:
        """`predicted` as a uint8 array."""
        classes = self.predicted if self._is_overridden("predicted") else self._argmax_classes
        return classes.byte().cpu().numpy()

    @functools.cached_property
    def _argmax_classes(self) -> Tensor:
        return _to_uint8_classes(self.probabilities)

    def _is_overridden(self, name: str) -> bool:
        """Return whether ``mask`` or ``predicted`` may have been assigned, or overridden by a subclass.

        A metric of postprocessed masks does that. The faster uint8 arrays must then be made from that attribute, and
        not from the original tensors.
        """
        is_set_on_instance = name in vars(self)  # also true once the property has cached its value
        return is_set_on_instance or getattr(type(self), name) is not getattr(ScoredFrames, name)

    # -- Counts of pixels

    @functools.cached_property
    def pairs(self) -> Integers:
        """The confusion matrix of each frame's annotated pixels, [T,K,K], with the true class in the rows."""
        num_classes = self.foreground.stop
        counts = []
        for true, predicted in zip(self.mask_array, self.predicted_array, strict=True):
            # Each pair of classes gets a number below K². Unlabelled pixels (255) get larger ones, and are not counted.
            pair_codes = true * np.uint16(num_classes) + predicted
            counts.append(count_values(pair_codes, num_classes**2))
        return np.array(counts, np.int64).reshape(-1, num_classes, num_classes)

    @functools.cached_property
    def confusion(self) -> Tensor:
        """Pixels that are true positive, false positive, false negative and true negative, double [T,classes,4].

        The second axis holds the foreground classes only, each against all others.
        """
        import torch

        counts = np.empty((len(self.mask_array), len(self.foreground), 4))
        valid_masks = self.valid.cpu().numpy()
        frames = zip(self.mask_array, self.predicted_array, valid_masks, strict=True)
        for frame, (true_classes, predicted_classes, is_valid) in enumerate(frames):
            num_valid = np.count_nonzero(is_valid)
            for position, class_index in enumerate(self.foreground):
                is_predicted = (predicted_classes == class_index) & is_valid
                is_true = (true_classes == class_index) & is_valid
                tp = np.count_nonzero(is_predicted & is_true)
                fp = np.count_nonzero(is_predicted) - tp
                fn = np.count_nonzero(is_true) - tp
                tn = num_valid - tp - fp - fn
                counts[frame, position] = tp, fp, fn, tn
        return torch.from_numpy(counts).to(self._mask.device)


def to_classes(probabilities: Tensor) -> Tensor:
    """Return the predicted class, long [T,H,W], of probabilities [T,K,H,W]: p > 0.5 for K = 1, else the largest."""
    if probabilities.shape[1] == 1:
        return (probabilities[:, 0] > 0.5).long()
    return probabilities.max(1).indices  # the same as argmax, which is slow along any axis but the last


def _to_uint8_classes(probabilities: Tensor) -> Tensor:
    """Return `to_classes` as uint8."""
    import torch

    if probabilities.is_cpu and probabilities.dtype in (torch.float32, torch.float64):
        return torch.from_numpy(argmax_classes(probabilities.detach().numpy().swapaxes(0, 1)))
    return to_classes(probabilities).to(torch.uint8)
