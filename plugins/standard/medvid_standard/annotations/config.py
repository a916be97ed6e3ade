"""The settings of the data set ``annotations``."""

from dataclasses import dataclass
from typing import Literal

TAG_SETTINGS = ("tags", "labels", "untagged", "unmarked", "timeline_fps")
MASK_SETTINGS = ("classes", "mask_nonzero", "mask_empty")


@dataclass(frozen=True, kw_only=True)
class AnnotationsConfig:
    """Which files are read, how shapes become masks, and how tags become labels.

    Attributes:
        tags: what a tag on a frame labels: the whole ``video``, or only the tagged ``frames``; ``none`` ignores all
            tags. By default, tags label the whole video if every video has its tags on just one frame or on all frames.
        labels: the tags to use, in order. Default: all.
        untagged: the class of frames that were shown in the annotation tool but have no tag.
        unmarked: without ``untagged``, what such frames mean: ``background`` if nothing happens in them, or
            ``unknown``. ``auto`` decides where the tags show it, and otherwise stops.
        timeline_fps: the ``frameRate`` of Label Studio's labelling configuration; 0: each video's own frame rate;
            -1: detect it from the export.
        annotations: a file, archive or folder to read instead of the annotation files among the videos. A relative
            path starts from the folder of the videos or from the working directory.
        classes: the labels to use, in order; with or without ``background``. Default: those of the files.
        mask_nonzero: all labels are one class, whose name may be given in ``classes``.
        interpolated: use the shapes that the tool has interpolated between keyframes.
        mask_empty: what frames without an outline mean. ``absent``: they show no object, if the annotation tool showed
            them and they are stills or their video has outlines. ``unlabelled``: they are unlabelled, even if they were
            marked as empty.
        mask_first_frame: the number that a video's first frame has in the names of its images; -1: detect whether the
            numbers start at 0 or at 1.
        landmarks: learn the points and skeletons, and no outlines or tags. ``unet-points`` sets it.
        stills: whether the images of a folder are separate stills, or the frames of a video. By default, their sizes,
            names and content decide. With ``by-name``, each numbered folder is a video of a patient of its own.
        accept_guesses: read ambiguous labels by medvid's guess, with a note, instead of refusing them.
    """

    tags: str = ""
    labels: tuple[str, ...] = ()
    untagged: str = ""
    unmarked: str = "auto"
    timeline_fps: float = -1.0
    annotations: str = ""
    classes: tuple[str, ...] = ()
    mask_nonzero: bool = False
    interpolated: bool = True
    mask_empty: str = ""
    mask_first_frame: int = -1
    landmarks: bool = False
    stills: bool | Literal["by-name"] | None = None
    accept_guesses: bool = False

    OF_FOLDER = frozenset(
        ("annotations", "classes", "labels", "unmarked", "mask_nonzero", "mask_empty", "mask_first_frame", "stills")
    ) | {"timeline_fps"}
