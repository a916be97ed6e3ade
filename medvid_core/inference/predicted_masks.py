"""The predicted masks of a video, from which medvid and plugins compute measurements."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from medvid_core.data.cases import Array, Case
from medvid_core.specs import OutputSpec


@dataclass(frozen=True, kw_only=True)
class PredictedMasks:
    """The masks that a model has predicted for a video, as the hook ``medvid_measure`` gets them.

    Attributes:
        case: the video, with its true times and the size of its pixels.
        output: the segmentation output, which names the classes.
        read: returns the class of each pixel of a frame, uint8 [H,W].
        doubt: why the masks are too unreliable for clinical values, in words that continue "because …"; else empty.
        quality: the estimate of the masks' quality, if any. It may restrict ``doubt`` to some frames and classes.
        adaptation: the test-time normalisation that was applied to the video.
        tracks: the objects that medvid has tracked through the masks; None if it has not.
    """

    case: Case
    output: OutputSpec
    read: Callable[[int], Array]
    doubt: str = ""
    quality: Any = None
    adaptation: Any = None
    tracks: Sequence[Any] | None = None
