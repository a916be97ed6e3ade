"""`PipelineStep`, the base class of the inference pipeline's steps, and the items that pass from one step to the next.

An item is a `RecordedVideo` (a video that can be read at will) or a `LiveFrame` (one frame of a stream). Items are
immutable: a step yields a copy with its results added. It may yield several items for one input, as the network does
with blocks of masks, or none yet, if it waits for later frames. A caller drives a `Pipeline` like this::

    for item in items:
        yield from pipeline.push(item)
    yield from pipeline.finish()   # whatever the steps still hold

In all steps, the parameter ``frames`` is one such item.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from medvid.media.subsampling import FrameSubsampling
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.inference.running import Values
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.remarks import Remark

RemarkCallback = Callable[[Remark], object]
"""A callback that reports a warning or note about a stream as soon as it arises."""


@dataclass(frozen=True, kw_only=True)
class PipelineItem:
    """Some frames of a video, with the results of the pipeline steps so far.

    Attributes:
        adaptation: the video's test-time normalisation.
        masks: of these frames; None before the network has run, and if it predicts none.
        predictions: the predictions for all other outputs, by name.
    """

    adaptation: Adaptation = field(default_factory=Adaptation)
    masks: FrameBlock | None = None
    predictions: Values = field(default_factory=dict)


@dataclass(frozen=True)
class RecordedVideo(PipelineItem):
    """A recorded video, or a temporal segment of it. It holds no images: they are read when the network needs them.

    Attributes:
        video: its frames.
        windows: how they are cut and read.
        subsampling: the temporal subsampling, which selects the analysed frames; None if all are analysed.
        started_masks: the iterator of its masks, if the network began them while the normalisation was chosen.
    """

    video: Case
    windows: Windows
    subsampling: FrameSubsampling | None = None
    started_masks: Iterator[FrameBlock] | None = None


@dataclass(frozen=True)
class LiveFrame(PipelineItem):
    """One frame of a live stream. Its source sets the first four attributes, and the pipeline steps add the others.

    Attributes:
        number: its index in the stream, from 0.
        image: uint8 [H,W,3].
        time_s: its time stamp in the stream, in seconds; None if unknown.
        fps: the frame rate, if the stream plays a recording. Otherwise it is estimated from the first time stamps.
        arrived_s: when it arrived, by ``time.perf_counter``.
        first_images: the stream's first frames, if they were buffered to choose its normalisation.
        pass_number: its pass. With a stride s, the network sees s interleaved sequences of frames, called passes.
        begins_segment: whether it starts a new segment, after a lasting change of the image (a cut).
        normalised_image: the normalised image; None if the image is used unchanged.
        to_normalised: the affine map [3,3] from the pixels of the image to those of the normalised image.
        is_out_of_distribution: whether the latest frames are out of distribution.
        cautions: the warnings for this frame as one text; None if the model can have no warnings.
        withheld: why some of its predictions are NaN.
        lesions: those that were seen within the last second, each as measured in its best frame so far.
    """

    number: int
    image: Array
    time_s: float | None
    fps: float | None = None
    arrived_s: float = 0.0
    first_images: Sequence[Array] = ()
    pass_number: int = 0
    begins_segment: bool = False
    normalised_image: Array | None = None
    to_normalised: Tensor | None = None
    is_out_of_distribution: bool = False
    cautions: str | None = None
    withheld: Withheld = field(default_factory=Withheld)
    lesions: Sequence[Lesion] = ()

    @property
    def network_input(self) -> Array:
        """The image that the network gets."""
        return self.image if self.normalised_image is None else self.normalised_image

    @property
    def assumed_time_s(self) -> float:
        """Its time, or else that at the usual frame rate."""
        return self.number / DEFAULT_FPS if self.time_s is None else self.time_s


class PipelineStep[P: PipelineItem]:
    """One step of the inference pipeline. It may buffer frames, but only a bounded number."""

    def push(self, frames: P) -> Iterator[P]:
        """Take in the next frames, and yield those that are done. The work is lazy: it happens during iteration."""
        raise NotImplementedError

    def finish(self) -> Iterator[P]:
        """Flush the buffered frames at the end of the video."""
        return iter(())


class Pipeline[P: PipelineItem](PipelineStep[P]):
    """A chain of steps, each of which takes what the one before yields."""

    def __init__(self, stages: Sequence[PipelineStep[Any]]) -> None:
        self.stages = stages

    def push(self, frames: P) -> Iterator[P]:
        """Yield the output of the last step."""
        return _pass_through(self.stages, [frames])

    def finish(self) -> Iterator[P]:
        """Flush each step in turn through the later ones."""
        for next_index, stage in enumerate(self.stages, 1):
            yield from _pass_through(self.stages[next_index:], stage.finish())


def _pass_through[P: PipelineItem](stages: Sequence[PipelineStep[P]], items: Iterable[P]) -> Iterator[P]:
    """Lazily push items through a chain of steps. Each output reaches the last step before the next one is computed."""
    if not stages:
        yield from items
        return
    for item in items:
        yield from _pass_through(stages[1:], stages[0].push(item))
