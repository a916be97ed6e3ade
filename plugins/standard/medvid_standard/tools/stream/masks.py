"""Write the masks of a stream as they come, a video with their overlay, and the table of its lesions."""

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
"""Every so many frames, one is searched for burned-in text, which is blacked out in the overlay."""


@contextmanager
def record_masks(folder: Path, output: OutputSpec) -> Iterator[Callable[[LiveFrame], None]]:
    """Yield a function that writes an analysed frame's mask at once. The overlay is complete when the block ends."""
    (folder / MASK_FOLDER).mkdir(parents=True)
    searched_images = deque[Array](maxlen=2)
    text = BurnedInText()
    first: LiveFrame | None = None  # drawn only when the second frame arrives, which determines the frame rate

    def draw(frame: LiveFrame, first: LiveFrame) -> None:
        """Append a frame with its mask to the overlay video, whose size follows from the first frame."""
        height, width = first.image.shape[:2]
        image = resize_image(frame.image, compute_display_size(height, width, MIN_VIDEO_SIDE, _MAX_OVERLAY_SIDE))
        overlay.append(overlay_prediction(image, frame.answers[output.name].numpy(), len(output.classes)))

    def record(frame: LiveFrame) -> None:
        nonlocal text, first
        unfinished = folder / MASK_FOLDER / ".next.png"  # a program that watches the folder never reads half a file
        save_mask(frame.answers[output.name].numpy(), unfinished, output.classes)
        unfinished.replace(folder / MASK_FOLDER / f"{frame.number:06}.png")
        if first is None or overlay.frames % _TEXT_SEARCH_INTERVAL == _TEXT_SEARCH_INTERVAL - 1:
            searched_images.appendleft(frame.image.copy())
            text = BurnedInText.find(list(searched_images))
        frame = replace(frame, image=text.black_out(frame.image))
        if first is None:
            first = frame
            return
        if not overlay.frames:
            step_s = (frame.time_s or 0.0) - (first.time_s or 0.0)
            overlay.fps = choose_display_fps(1 / step_s if step_s else None)
            draw(first, first)
        draw(frame, first)

    with VideoWriter(folder / OVERLAY_FILE) as overlay:
        yield record
        if first and not overlay.frames:
            draw(first, first)


@contextmanager
def record_lesions(file: IO[str], output: OutputSpec) -> Iterator[Callable[[LiveFrame], None]]:
    """Yield a function that takes each analysed frame, and writes the row of a lesion once it is no longer tracked.

    The lesions that are still tracked are written when the block ends.
    """
    columns = Lesion.list_columns(output)
    write_lines(file, [columns])
    tracked_lesions: list[Lesion] = []

    def update(present: Sequence[Lesion]) -> None:
        numbers = {lesion.number for lesion in present}
        write_lines(file, (map(lesion.row.get, columns) for lesion in tracked_lesions if lesion.number not in numbers))
        file.flush()
        tracked_lesions[:] = present

    try:
        yield lambda frame: update(frame.lesions)
    finally:
        update(())
