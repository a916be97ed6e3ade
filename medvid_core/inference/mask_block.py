"""The masks of a video come in blocks of a few frames, so that memory does not grow with its length."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from medvid_core.arrays import Array

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class MaskBlock:
    """The final class probabilities of some frames of a case.

    Attributes:
        frames: the sorted indices of the frames in the source video.
        probabilities: float [n,K,h,w] in model pixels, on the network's CUDA GPU, or else on the CPU.
        affine: [3,3], source → model pixel coordinates.
        source_size: height and width of the source in pixels.
        detections: by frame, a map of confidences [K,h,w] and its own ``affine``. A metric that tries many thresholds
            may use it in place of the probabilities. It is empty unless postprocessing has added it.
    """

    frames: list[int]
    probabilities: Tensor
    affine: Tensor
    source_size: tuple[int, int]
    detections: Mapping[int, tuple[Tensor, Array]] = field(default_factory=dict, kw_only=True)
