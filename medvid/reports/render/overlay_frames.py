"""What all overlay videos share: reading frames together with their masks, and a writer with the video's timing."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.media.held import FRAMES_PER_READ
from medvid.media.text import iterate_redacted_frames
from medvid.prediction.drawing import Bytes
from medvid.reports.render.previews import TIME_LAPSE_FPS
from medvid.reports.render.video import VideoWriter
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks, split_into_chunks
from medvid_core.errors import DataError

MAX_REPORT_SIDE = 512
"""Longer side of a video in the report, in pixels."""


@dataclass(frozen=True)
class ShownFrame:
    """One frame with its masks.

    Attributes:
        index: its index in the source.
        image: uint8 [H,W,3].
        predicted_mask: class of each pixel, uint8 [H,W].
        true_mask: annotated class of each pixel, uint8 [H,W], 255 = unlabelled; None: not annotated.
    """

    index: int
    image: Bytes
    predicted_mask: Bytes
    true_mask: Bytes | None


def read_frames_with_masks(
    case: Case, frame_indices: Sequence[int], predicted_masks: Iterable[Bytes], size: tuple[int, int]
) -> Iterator[ShownFrame]:
    """Read frames of a size (height, width), and yield each with its predicted and its annotated mask."""
    true_masks = _read_true_masks(case, frame_indices, size)
    images = iterate_redacted_frames(case, frame_indices)
    for index, image, predicted_mask, true_mask in zip(frame_indices, images, predicted_masks, true_masks, strict=True):
        if image.shape[:2] != size:
            raise DataError(
                f"{case.case_id}: frame {index} has {image.shape[1]} x {image.shape[0]} pixels, but its video has "
                f"{size[1]} x {size[0]}. Give all frames one size."
            )
        yield ShownFrame(index, image, predicted_mask, true_mask)


def _read_true_masks(case: Case, frame_indices: Sequence[int], size: tuple[int, int]) -> Iterator[Bytes | None]:
    """Yield the annotated mask of each frame, or None. Masks are read in chunks, to limit memory."""
    for chunk in split_into_chunks(case.streams["video"], frame_indices, FRAMES_PER_READ):
        annotated = [frame for frame in chunk if case.is_labelled(frame)]
        mask_by_frame = dict(zip(annotated, read_case_masks(case, annotated, size)[0], strict=True))
        yield from map(mask_by_frame.get, chunk)


def make_writer(path: Path, case: Case, frames: Sequence[int]) -> VideoWriter:
    """Return a video writer for these frames: in real time if they are a range, otherwise as a time-lapse."""
    if isinstance(frames, range):
        return VideoWriter(path, case.fps, times_s=case.times_s[frames.start : frames.stop : frames.step])
    return VideoWriter(path, TIME_LAPSE_FPS)
