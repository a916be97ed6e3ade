"""Write the outputs of a live segmentation: a mask per frame, an overlay video, and the table of lesions."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO

from medvid.media.text import BurnedInText
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.writing import save_mask
from medvid.reports.render.draw import MIN_VIDEO_SIDE, compute_display_size
from medvid.reports.render.video import VideoWriter, choose_display_fps
from medvid_core.arrays import Array
from medvid_core.io.tables import write_lines
from medvid_core.specs import OutputSpec

MASK_FOLDER = "masks"
OVERLAY_FILE = "overlay.webm"

_MAX_OVERLAY_SIDE = 640
"""A larger overlay would take longer to encode than a network takes to segment the frame."""

_TEXT_SEARCH_INTERVAL = 50
"""Number of frames between two searches for burned-in text, which is blacked out in the overlay."""


@contextmanager
def record_masks(folder: Path, output: OutputSpec) -> Iterator[Callable[[LiveFrame], None]]:
    """Yield a function that writes an analysed frame's mask at once. The overlay is complete when the block ends."""
    mask_folder = folder / MASK_FOLDER
    mask_folder.mkdir(parents=True)
    with VideoWriter(folder / OVERLAY_FILE) as writer:
        overlay = _OverlayVideo(writer, output)

        def record(frame: LiveFrame) -> None:
            _write_mask(frame, mask_folder, output)
            overlay.add(frame)

        yield record
        overlay.finish()


def _write_mask(frame: LiveFrame, folder: Path, output: OutputSpec) -> None:
    """Write a frame's mask atomically, so that a program that watches the folder never reads half a file."""
    temporary_path = folder / ".next.png"
    save_mask(frame.predictions[output.name].numpy(), temporary_path, output.classes)
    temporary_path.replace(folder / f"{frame.number:06}.png")


class _OverlayVideo:
    """A video of the frames with their predicted masks, in which burned-in text is blacked out.

    The frame rate follows from the times of the first two frames, so the first is held back until the second arrives.
    """

    def __init__(self, writer: VideoWriter, output: OutputSpec) -> None:
        self._writer = writer
        self._output = output
        self._first_frame: LiveFrame | None = None
        self._searched_images = deque[Array](maxlen=2)  # the latest images that were searched for text, newest first
        self._text = BurnedInText()

    def add(self, frame: LiveFrame) -> None:
        """Add the next frame of the stream."""
        frame = self._black_out_text(frame)
        if self._first_frame is None:
            self._first_frame = frame
            return
        if not self._writer.frames:  # this is the second frame
            interval_s = (frame.time_s or 0.0) - (self._first_frame.time_s or 0.0)
            self._writer.fps = choose_display_fps(1 / interval_s if interval_s else None)
            self._encode(self._first_frame)
        self._encode(frame)

    def finish(self) -> None:
        """Write the first frame if it is still held back, because no other followed."""
        if self._first_frame is not None and not self._writer.frames:
            self._encode(self._first_frame)

    def _black_out_text(self, frame: LiveFrame) -> LiveFrame:
        is_search_due = (self._writer.frames + 1) % _TEXT_SEARCH_INTERVAL == 0
        if self._first_frame is None or is_search_due:
            self._searched_images.appendleft(frame.image.copy())
            self._text = BurnedInText.find(list(self._searched_images))
        return replace(frame, image=self._text.black_out(frame.image))

    def _encode(self, frame: LiveFrame) -> None:
        """Append a frame with its mask. The first frame determines the size of the video."""
        assert self._first_frame is not None
        height, width = self._first_frame.image.shape[:2]
        image = resize_image(frame.image, compute_display_size(height, width, MIN_VIDEO_SIDE, _MAX_OVERLAY_SIDE))
        mask = frame.predictions[self._output.name].numpy()
        self._writer.append(overlay_prediction(image, mask, len(self._output.classes)))


@contextmanager
def record_lesions(file: IO[str], output: OutputSpec) -> Iterator[Callable[[LiveFrame], None]]:
    """Yield a function that takes each analysed frame, and writes the row of a lesion once it is no longer tracked.

    The lesions that are still tracked are written when the block ends.
    """
    columns = Lesion.list_columns(output)
    write_lines(file, [columns])
    tracked_lesions: list[Lesion] = []

    def write_ended_lesions(current_lesions: Sequence[Lesion]) -> None:
        current_numbers = {lesion.number for lesion in current_lesions}
        ended_lesions = [lesion for lesion in tracked_lesions if lesion.number not in current_numbers]
        write_lines(file, (map(lesion.row.get, columns) for lesion in ended_lesions))
        file.flush()
        tracked_lesions[:] = current_lesions

    try:
        yield lambda frame: write_ended_lesions(frame.lesions)
    finally:
        write_ended_lesions(current_lesions=())
