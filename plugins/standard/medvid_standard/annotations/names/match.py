"""The result of matching an annotation to a video, and the notes on what was assumed for it."""

from dataclasses import dataclass

from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.video_annotation import VideoAnnotation

MATCHED_BY_FILE = "The annotation file does not name this video: it was matched by its own name or location."
OTHER_FOLDER = Remark(
    "note", "The annotation file names another folder for this video: it was matched by the file's name."
)


@dataclass(frozen=True)
class AnnotationMatch:
    """An annotation that has been matched to a video.

    Attributes:
        file: the annotation file.
        annotation: as read from that file.
        video: the index of its video in `VideoFinder.cases`.
        frame: for the annotation of an image, the frame that the image is.
        is_frame_from_name: whether ``frame`` is still the number in the image's name, which may count from 1.
        notes: what was assumed.
        image_file: the image file, if it is available and its name suggests that it was saved from the video.
        image_clip_match: the match to use instead if the image turns out to be no frame of the video: to the folder of
            frames that contains the image file.
        is_frame_from_pixels: whether ``frame`` was found by comparing pixels with the video.
    """

    file: AnnotationFile
    annotation: VideoAnnotation
    video: int
    frame: int | None = None
    is_frame_from_name: bool = False
    notes: tuple[Note, ...] = ()
    image_file: AnnotationFile | None = None
    image_clip_match: AnnotationMatch | None = None
    is_frame_from_pixels: bool = False
