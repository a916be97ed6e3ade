"""Pipeline steps for test-time normalisation, which makes a video resemble the training videos.

The choice itself (crop, orientation, brightness) is made by `adapt_video`, and recorded in an `Adaptation`.

- `RecordingAdapter` chooses from the whole recording. If the image changes lastingly, as when the depth is switched (a
  *cut*), each temporal segment between cuts may get its own normalisation (`Adaptation.segment_adaptations`).
- `LiveAdapter` cannot see later frames. It chooses from the first frames that are not blank, which a `WarmupBuffer`
  before the pipeline may have collected, and again after each cut.

Each step's ``push`` takes one item, called ``frames``, and yields any number of them to the next step. The item is a
whole `RecordedVideo`, or one `LiveFrame` of a stream. No pixels of a recording are changed here: its `Windows`, which
cut it into the network's clips, apply the normalisation when they are read.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.choosing import adapt_video
from medvid.prediction.adapting.preview import Preview
from medvid.prediction.adapting.timeline import MIN_CUT_FRAMES, CutFinder
from medvid.prediction.stages.base import LiveFrame, PipelineStep, RecordedVideo, RemarkCallback
from medvid.prediction.stages.network import MaskRunner
from medvid.prediction.windows import Windows
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Source
from medvid_core.data.geometry import make_resize_affine
from medvid_core.data.readers import read_images
from medvid_core.data.transforms import resize_frames
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Remark

_NUM_WARMUP_FRAMES = 8
"""The number of frames that a stream buffers before it chooses its normalisation."""

_MAX_BLANK_RANGE = 8
"""A frame is blank if no channel's values span more than this many grey levels."""


def choose_adaptation(
    info: ModelInfo | None, video: Case, windows: Windows, preview: Preview | None = None
) -> Adaptation:
    """Return the normalisation that is already set in the windows, or else choose one for the video."""
    if windows.adaptation is None and info and info.uses_test_time_normalisation(windows.clip.adapt):
        return adapt_video(info, video, preview)
    return windows.adaptation or Adaptation()


@dataclass(frozen=True)
class RecordingAdapter(PipelineStep[RecordedVideo]):
    """Chooses the test-time normalisation of a recording.

    Attributes:
        info: the model.
        splits_segments: whether each temporal segment may be processed as a separate video, as for masks and points.
        runner: if given, candidate normalisations are compared by the network's confidence in its masks.
    """

    info: ModelInfo | None
    splits_segments: bool
    runner: MaskRunner | None = None

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield one recording per segment, with its analysed frames and with windows that read them normalised."""
        video = frames.video
        windows = self.runner.fit_windows(frames.windows) if self.runner else frames.windows
        preview = self.runner.make_preview(video, windows) if self.runner else None
        adaptation = choose_adaptation(self.info, video, windows, preview)
        # The video stays in one piece if only selected windows are computed, or if the outputs need all of it.
        if adaptation.segment_adaptations and (windows.only_starts or not self.splits_segments):
            adaptation = replace(adaptation, segment_adaptations=())
        for segment_adaptation in adaptation.segment_adaptations or [adaptation]:
            # While the candidates were compared, the network may have begun these very masks. It then continues them.
            started_masks = preview.take_started(segment_adaptation) if preview else None
            segment_video, subsampled_adaptation = _extract_segment(frames, segment_adaptation)
            yield replace(
                frames,
                video=segment_video,
                windows=windows.with_adaptation(subsampled_adaptation),
                started_masks=started_masks,
                adaptation=adaptation,
            )


def _extract_segment(recording: RecordedVideo, adaptation: Adaptation) -> tuple[Case, Adaptation]:
    """Return the segment to which a normalisation applies, and that normalisation, both at the model's frame rate."""
    video = adaptation.slice_to_segment(recording.video)
    subsampling = recording.subsampling
    if not subsampling or subsampling.keeps_all:
        return video, adaptation
    # The normalisation was chosen from all frames, so frames are dropped only now.
    return subsampling.apply(video), replace(adaptation, streams=subsampling.subsample_streams(adaptation.streams))


class WarmupBuffer(PipelineStep[LiveFrame]):
    """Buffers the first frames of a stream, from which its normalisation is chosen.

    Blank frames at the start pass through. If the first other frame needs no normalisation, nothing is delayed.
    """

    def __init__(self, info: ModelInfo) -> None:
        self._info = info
        self._buffer: list[LiveFrame] = []
        self._first_images: Sequence[Array] = ()

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield frames with ``first_images``: the images of the warm-up, or none before it has ended."""
        is_warmup_over = bool(self._first_images)
        is_first = not self._buffer
        if is_warmup_over or (is_first and _is_blank(frames.image)):
            yield replace(frames, first_images=self._first_images)
            return
        self._buffer.append(frames)
        needs_no_normalisation = is_first and not _FrameNormaliser(self._info, [frames.image]).changes_image
        if len(self._buffer) == _NUM_WARMUP_FRAMES or needs_no_normalisation:
            yield from self.finish()

    def finish(self) -> Iterator[LiveFrame]:
        """End the warm-up, and yield the buffered frames."""
        self._first_images = [frame.image for frame in self._buffer]
        while self._buffer:
            yield replace(self._buffer.pop(0), first_images=self._first_images)


class LiveAdapter(PipelineStep[LiveFrame]):
    """Normalises a stream. The normalisation is chosen from the first frames, and again after each lasting cut.

    Args:
        info: the model's metadata.
        adapts: whether test-time normalisation is on. If not, frames pass through unchanged.
        report: is called with a note on the first normalisation, if that changes anything.
    """

    def __init__(self, info: ModelInfo, adapts: bool, report: RemarkCallback) -> None:
        self._info = info
        self._is_enabled = adapts
        self._report = report
        self._cut_finder = CutFinder()
        self._recent_images = deque[Array](maxlen=MIN_CUT_FRAMES)
        self._normaliser: _FrameNormaliser | None = None

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its normalised image."""
        if not self._is_enabled:
            yield frames
            return
        self._recent_images.append(frames.image.copy())  # the caller may use its array again
        is_cut = self._cut_finder.add(frames.image) is not None
        if self._normaliser is None:
            self._normaliser = self._choose_first_normaliser(frames)
        elif is_cut and not _is_blank(self._recent_images[0]):
            # A cut is confirmed `MIN_CUT_FRAMES` frames after it, so the recent images are those of the new segment.
            self._normaliser = _FrameNormaliser(self._info, list(self._recent_images))
            frames = replace(frames, begins_segment=True)

        if self._normaliser and self._normaliser.changes_image:
            frames = self._normaliser.normalise(frames)
        yield frames

    def _choose_first_normaliser(self, frame: LiveFrame) -> _FrameNormaliser | None:
        """Choose from the warm-up images, or else from this frame, and report it. None while the stream is blank."""
        if not frame.first_images and _is_blank(frame.image):
            return None
        normaliser = _FrameNormaliser(self._info, frame.first_images or [frame.image])
        summary = normaliser.adaptation.summary
        if summary:
            self._report(note_adapted_stream(summary))
        return normaliser


def note_adapted_stream(summary: str) -> Remark:
    """Return a note on a stream's normalisation. ``summary`` continues "The video was …"."""
    return Remark("note", f"The video was {summary} for the model; clip.adapt=false turns that off.")


class _FrameNormaliser:
    """Chooses a normalisation from a few frames, and applies it to later frames.

    An `Adaptation` does not transform arrays. It holds sources that read another source and transform its frames::

        adaptation.streams["video"]  →  reads the source of `read_latest`  →  which serves ``self.images``

    So to normalise a frame, this class puts it into ``images``, and reads frame 0 of the adaptation's source.

    Attributes:
        images: first the frames for the choice, and later the one that is being normalised.
        size: the height and width of the first frame. The size may change during a stream.
        adaptation: the chosen normalisation.
        changes_image: whether it changes anything.
    """

    def __init__(self, info: ModelInfo, images: Sequence[Array]) -> None:
        self.images = images
        self.size = images[0].shape[:2]
        source = Source(reader=f"{__name__}:read_latest", options=self)
        video = Case(case_id="stream", group_id="stream", frames=len(images), streams={"video": source})
        self.adaptation = adapt_video(info, video, preview=None)
        self.images = ()
        self.changes_image = "video" in self.adaptation.streams

    def normalise(self, frame: LiveFrame) -> LiveFrame:
        """Return the frame with its normalised image, and with the geometry that maps results back."""
        self.images = [frame.image]
        height, width = frame.image.shape[:2]
        matrix = torch.tensor([*self.adaptation.matrix, (0, 0, 1)]).float() if self.adaptation.matrix else torch.eye(3)
        # The outline and the matrix refer to the size of the first frame, which this frame need not have.
        first_height, first_width = self.size
        outline = tuple((x * width / first_width, y * height / first_height) for x, y in self.adaptation.outline)
        return replace(
            frame,
            adaptation=replace(self.adaptation, outline=outline, segment_adaptations=()),
            normalised_image=read_images(self.adaptation.streams["video"], [0])[0],
            to_normalised=matrix @ make_resize_affine((height, width), self.size),
        )


def read_latest(source: Source, frames: Sequence[int]) -> Array:
    """Read the current frames of a `_FrameNormaliser`, resized to the size of its first frame."""
    normaliser: _FrameNormaliser = source.options
    return np.stack([_resize_if_needed(normaliser.images[frame], normaliser.size) for frame in frames])


def _resize_if_needed(image: Array, size: tuple[int, int]) -> Array:
    if image.shape[:2] == size:
        return image
    channels_first = resize_frames(image[None], size)[0]
    return channels_first.permute(1, 2, 0).numpy()


def _is_blank(image: Array) -> bool:
    sampled_pixels = image[::4, ::4]
    channel_ranges = np.ptp(sampled_pixels, axis=(0, 1))
    return bool(channel_ranges.max() <= _MAX_BLANK_RANGE)
