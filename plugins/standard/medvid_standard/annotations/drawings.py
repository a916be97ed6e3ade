"""What was drawn on one video or image, in whichever tool."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from medvid_core.data import Case
from medvid_standard.annotations.shapes import Shape, Size

BACKGROUND = "background"
"""The label of shapes that cut holes into those behind them. It is no class of objects."""


@dataclass(frozen=True, kw_only=True)
class Drawing:
    """What a file says about one video or one image.

    A format returns one for each video, or for each image if it names images; `annotated_videos` joins all that belong
    to one video, and numbers the frames as the video does.

    Attributes:
        file: where it is from, for messages.
        video: the name of its video as the file gives it: a path, a URL or a name without ending. If the file gives
            neither this nor ``image`` nor ``uids``, it is matched by its own name and place.
        image: instead, the name of its one image, whose shapes are those of frame 0. That is a file in a folder of
            frames, or a frame of a video file that was saved as ``NAME/000012.png`` or ``NAME_000012.png``.
        uids: instead, the pseudonyms of the SOP Instance UIDs of the DICOM files that it was drawn on.
        task: what the tool calls the video or its folder of frames; it decides if the other names fit several or none.
        shown: the frames that the tool showed, if the file says; the video must have them all.
        size: height and width that the file claims; None if it does not say.
        length: the number of frames of the video that the file claims; None if it does not say.
        classes: the names that the file declares, in its order, whether they are used or not.
        frames: frame, from 0 → its shapes, from the back to the front. A frame without shapes was marked as showing no
            object; a frame that is left out is unlabelled.
        empty_by_model: the frames without shapes on which a model, not a person, found nothing.
        ended: frame that has no shapes only because tracks end there → their labels. It says nothing of other labels.
        notes: what was assumed or left out, see `Case.notes`.
        fit: for files that can be read only once the video is known, such as volumes that are placed by their position:
            returns the finished drawing, and may raise `DataError`.
    """

    file: str
    video: str = ""
    image: str = ""
    uids: tuple[str, ...] = ()
    task: str = ""
    shown: range | None = None
    size: Size | None = None
    length: int | None = None
    classes: tuple[str, ...] = ()
    frames: Mapping[int, tuple[Shape, ...]] = field(default_factory=dict)
    empty_by_model: frozenset[int] = frozenset()
    ended: Mapping[int, frozenset[str]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    fit: Callable[[Case], Drawing] | None = None

    @property
    def outlined(self) -> tuple[int, ...]:
        """The frames that have a mask, in order: those marked as empty, and those whose objects all have an outline.

        A box or clicks are an object without an outline, unless the frame has an outline of the same class.
        """
        return tuple(frame for frame in sorted(self.frames) if _is_outlined(self.frames[frame]))

    @property
    def model_labelled(self) -> tuple[int, ...]:
        """The frames among `outlined` on which a model made an outline, or found nothing."""
        return tuple(
            frame
            for frame in self.outlined
            if frame in self.empty_by_model or any(s.is_outline and s.origin == "model" for s in self.frames[frame])
        )

    def mask(self, frame: int, size: Size, classes: Sequence[str]) -> NDArray[np.uint8]:
        """Return the class of each pixel [H,W] by the outlines of a frame; those of other classes are left out.

        Args:
            frame: from 0.
            size: height and width of the video.
            classes: their names, beginning with the background.
        """
        found = np.zeros(size, np.uint8)
        for shape in self.frames.get(frame, ()):
            if shape.is_outline and shape.label in (BACKGROUND, *classes):
                found[shape.geometry.pixels(size)] = classes.index(shape.label) if shape.label in classes else 0
        return found


def _is_outlined(shapes: Sequence[Shape]) -> bool:
    outlined = {shape.label for shape in shapes if shape.is_outline}
    return all(shape.label in outlined for shape in shapes)
