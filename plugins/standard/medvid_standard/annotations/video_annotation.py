"""The annotations of one video or image, in a form that is independent of the annotation tool.

Every format is read into a `VideoAnnotation`. It distinguishes a frame that shows no object from one that nobody
labelled::

    VideoAnnotation(file="annotations.xml", video="scan.mp4", frames={4: (Shape("cyst", polygon),), 6: ()})

Here frame 4 has an outline, frame 6 is known to be empty, and nothing is known about the other frames.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.remarks import Note
from medvid_standard.annotations.shapes import Shape, Size

BACKGROUND = "background"
"""The label of shapes that cut holes into those behind them. It is no class of objects."""

IGNORE = "__ignore__"
"""The label of shapes whose pixels are unlabelled. It is no class either."""

NON_OBJECT_LABELS = frozenset((BACKGROUND, IGNORE))


def normalise_label(label: str) -> str:
    """Return `BACKGROUND` or `IGNORE` for their spellings, such as ``_background_``, and other labels as they are."""
    return {"background": BACKGROUND, "ignore": IGNORE}.get(label.strip("_ ").lower(), label)


@dataclass(frozen=True)
class Tag:
    """A label of whole frames or of a whole video, without a position in the image.

    Attributes:
        label: the name of its class.
        frames: the frames that it labels; None for the video as a whole.
        counts_player_frames: whether ``frames`` count at the rate of Label Studio's video player, not the video's.
        player_fps: that rate, if it can be derived from its task; else 0.
        seconds: its start and end, if it was marked on a sound track; the file then gives no ``frames``.
    """

    label: str
    frames: range | None = None
    counts_player_frames: bool = False
    seconds: tuple[float, float] | None = None
    player_fps: float = 0.0


@dataclass(frozen=True, kw_only=True)
class VideoAnnotation:
    """The annotations (shapes and tags) of one video or one image.

    A format's reader returns one for each video, or for each image if the file lists images. `read_annotated_videos`
    merges all that belong to one video, and numbers the frames as the video does.

    Attributes:
        file: the annotation file, for messages.
        video: the name of its video as the file gives it: a path, a URL or a name without suffix. If the file gives
            neither this nor ``image`` nor ``uids``, it is matched by the file's own name and folder.
        image: instead, the name of its one image, whose shapes are those of frame 0. That is a file in a folder of
            frames, or a frame of a video file that was saved as ``NAME/000012.png`` or ``NAME_000012.png``.
        uids: instead, the pseudonyms of the SOP Instance UIDs of the annotated DICOM files.
        task: the tool's name for the video or its folder of frames; used if the other names match several or none.
        embeds_image: whether the file holds a copy of ``image``, as labelme's do.
        size: height and width according to the file; None if unknown.
        num_frames: the number of frames of the video according to the file; None if unknown.
        shown_frames: the frames that the tool displayed, if known; the video must have them all.
        hidden_frames: the frames among these that were not displayed after all, such as deleted ones.
        classes: the names that the file declares, in its order, whether they are used or not.
        frames: frame, from 0 → its shapes, which `merge_annotations` sorts from the back to the front. A frame without
            shapes was marked as showing no object; a frame that is missing here is unlabelled.
        tags: the labels of its frames and of the whole video.
        empty_by_model: the frames without shapes on which a model, not a person, found nothing.
        ended_track_labels: for each frame that is empty only because tracks end on it, the labels of those tracks.
            Whether the frame shows objects of other labels is unknown.
        notes: what was assumed or skipped, see `Case.notes`.
        fit_to_video: set for files that can be read only once the video is known, such as volumes that are matched by
            position. Given the video, it returns the finished annotation, and may raise `DataError`.
    """

    # Which video or image is annotated.
    file: str
    video: str = ""
    image: str = ""
    uids: tuple[str, ...] = ()
    task: str = ""
    embeds_image: bool = False

    # What the file says about that video.
    size: Size | None = None
    num_frames: int | None = None
    shown_frames: range | None = None
    hidden_frames: frozenset[int] = frozenset()

    # The annotations.
    classes: tuple[str, ...] = ()
    frames: Mapping[int, tuple[Shape, ...]] = field(default_factory=dict)
    tags: tuple[Tag, ...] = ()
    empty_by_model: frozenset[int] = frozenset()
    ended_track_labels: Mapping[int, frozenset[str]] = field(default_factory=dict)
    notes: tuple[Note, ...] = ()
    fit_to_video: Callable[[Case], VideoAnnotation] | None = None

    @property
    def is_blank(self) -> bool:
        """Whether the file only lists this video or image, without annotating it."""
        return not self.frames and not self.tags and self.fit_to_video is None

    @property
    def shapes(self) -> list[Shape]:
        """The shapes of all frames."""
        return [shape for shapes in self.frames.values() for shape in shapes]

    def list_seen_frames(self) -> list[int]:
        """Return the frames that the annotator could see."""
        shown = range(self.num_frames or 0) if self.shown_frames is None else self.shown_frames
        return [frame for frame in shown if frame not in self.hidden_frames]

    def rename(self, names: Mapping[str, str]) -> VideoAnnotation:
        """Return the annotation with other labels for some of its shapes and tags."""
        if not names:
            return self
        frames = {
            frame: tuple(replace(shape, label=names.get(shape.label, shape.label)) for shape in shapes)
            for frame, shapes in self.frames.items()
        }
        ended = {
            frame: frozenset(names.get(label, label) for label in labels)
            for frame, labels in self.ended_track_labels.items()
        }
        tags = tuple(replace(tag, label=names.get(tag.label, tag.label)) for tag in self.tags)
        return replace(self, frames=frames, ended_track_labels=ended, tags=tags)

    def select_frames(self, frames: Sequence[int]) -> VideoAnnotation:
        """Return the annotation of a video made of only these frames, given in ascending order. Tags are dropped."""
        index_by_frame = {frame: index for index, frame in enumerate(frames)}
        shown = self.shown_frames
        if shown is not None:
            shown = range(bisect_left(frames, shown.start), bisect_left(frames, shown.stop))
        return replace(
            self,
            shown_frames=shown,
            hidden_frames=frozenset(index_by_frame[frame] for frame in self.hidden_frames if frame in index_by_frame),
            num_frames=len(frames),
            frames={index_by_frame[frame]: shapes for frame, shapes in self.frames.items() if frame in index_by_frame},
            tags=(),
            empty_by_model=frozenset(index_by_frame[frame] for frame in self.empty_by_model if frame in index_by_frame),
            ended_track_labels={
                index_by_frame[frame]: labels
                for frame, labels in self.ended_track_labels.items()
                if frame in index_by_frame
            },
        )

    @property
    def outlined_frames(self) -> tuple[int, ...]:
        """The frames that have a mask, in order: those marked as empty, and those whose objects all have an outline.

        A box or clicks are an object without an outline, unless the frame has an outline of the same class.
        """
        return tuple(frame for frame in sorted(self.frames) if _is_outlined(self.frames[frame]))

    @property
    def model_labelled(self) -> tuple[int, ...]:
        """The frames among `outlined_frames` on which a model made an outline, or found nothing."""
        return tuple(
            frame
            for frame in self.outlined_frames
            if frame in self.empty_by_model
            or any(shape.is_outline and shape.origin == "model" for shape in self.frames[frame])
        )

    def mask(self, frame: int, size: Size, classes: Sequence[str]) -> NDArray[np.uint8]:
        """Rasterise the outlines of a frame to class indices [H,W]; outlines of other classes are skipped.

        Pixels that are to be ignored are `UNLABELLED`.

        Args:
            frame: from 0.
            size: height and width of the video.
            classes: their names, beginning with the background.
        """
        class_mask = np.zeros(size, np.uint8)
        index_by_label = {BACKGROUND: 0, IGNORE: UNLABELLED, **{name: value for value, name in enumerate(classes)}}
        for shape in self.frames.get(frame, ()):
            if shape.is_outline and shape.label in index_by_label:
                class_mask[shape.geometry.rasterise(size)] = index_by_label[shape.label]
        return class_mask


def _is_outlined(shapes: Sequence[Shape]) -> bool:
    outlined = {shape.label for shape in shapes if shape.is_outline}
    return all(shape.label in outlined for shape in shapes)
