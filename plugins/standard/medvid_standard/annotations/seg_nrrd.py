"""Read 3D Slicer's .seg.nrrd files and label maps, with time as their third axis or as the axis of a sequence.

A file is matched to its video by its name: ``scan.seg.nrrd`` and ``scan_mask.nrrd`` belong to ``scan``. A single slice
whose name ends with a number, such as ``scan_0012.seg.nrrd``, belongs to the image of that name. Files that medvid has
predicted also name their video, in `VIDEO_TAG`.
"""

import functools
import re
from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import unquote

from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.shapes import Origin, RunLengthMask, Shape, Size
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.datasets.masks.mask_nrrd import place_nrrd
from medvid_standard.datasets.masks.nrrd_reference import find_reference_grid
from medvid_standard.formats import nrrd
from medvid_standard.formats.nrrd_segments import iter_labelled_frames, read_segment_list, time_axis
from medvid_standard.formats.nrrd_storage import NrrdHeader, header

VIDEO_TAG = "medvid.Video"
"""A tag of predicted segments: the name of their case."""

_MASK_SUFFIX = re.compile(
    r"(?:[-_. ](?:label(?:map)?s?|masks?|gt|seg(?:mentation)?))*(?:\.seq)?(?:\.seg)?\.nrrd$", re.I
)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file is a segmentation or a label map; in an archive, judging by its name alone."""
    return file.name.lower().endswith(".seg.nrrd") if file.member else nrrd.is_segmentation(str(file.path))


def read(file: AnnotationFile) -> Iterator[VideoAnnotation]:
    """Yield the annotation of a video or an image; none if the file has no pixels."""
    if file.member:
        raise DataError(f"{file} is in an archive, from which 3D Slicer's files are not read. Unpack it.")
    file_header = header(str(file.path))
    name = _MASK_SUFFIX.sub("", file.name)
    segment_list = read_segment_list(file_header)
    base = VideoAnnotation(file=str(file), classes=tuple(dict.fromkeys(segment.name for segment in segment_list)))
    if file_header.sizes == (1, 1, 1):  # how Slicer saves a segmentation without pixels
        return
    video = unquote(segment_list[0].tags.get(VIDEO_TAG, "")) if segment_list else ""
    if file.name == f"{file_stem(video)}.seg.nrrd":  # under another name, it may have served as a template
        base = replace(base, video=video)
    lengths = find_reference_grid(file_header).reference_shape  # width, height and depth of the annotated volume
    may_name_an_image = not base.video and re.search(r"\d$", name)
    if may_name_an_image and lengths and lengths[2] == 1 and time_axis(file_header) is None:
        size = lengths[1], lengths[0]
        image_annotation = replace(base, image=f"{name}.png")
        yield _read_masks(image_annotation, file_header, Source(reader="frames", paths=()), num_frames=1, size=size)
    else:
        yield replace(base, fit_to_video=functools.partial(_fit_to_video, base, str(file.path)))


def file_stem(case_id: str) -> str:
    """Return the name, without ending, of the files that are written for a video."""
    return make_safe_names([case_id.rpartition("/")[2]])[0]


def _fit_to_video(base: VideoAnnotation, path: str, case: Case) -> VideoAnnotation:
    video = case.streams["video"]
    return _read_masks(base, header(path), video, case.frames, image_size(video))


def _read_masks(
    base: VideoAnnotation, file_header: NrrdHeader, video: Source, num_frames: int, size: Size
) -> VideoAnnotation:
    frames = {}
    empty_by_model = set()
    placement = place_nrrd(file_header, video, num_frames, size)
    for frame, masks, is_predicted in iter_labelled_frames(file_header, placement, num_frames):
        origin: Origin = "model" if is_predicted else "drawn"
        frames[frame] = tuple(
            Shape(
                segment.name, RunLengthMask.from_pixels(mask), track=f"{segment.layer}-{segment.value}", origin=origin
            )
            for segment, mask in masks
        )
        if is_predicted and not masks:
            empty_by_model.add(frame)
    return replace(base, size=size, frames=frames, empty_by_model=frozenset(empty_by_model))
