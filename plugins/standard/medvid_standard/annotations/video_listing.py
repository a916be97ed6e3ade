"""List the videos to which annotations can refer: video files, DICOM files and folders of frames."""

import functools
from dataclasses import replace
from pathlib import Path

from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_standard.annotations.files import (
    iter_annotation_files,
)
from medvid_standard.annotations.picture_clips import divide_folder, join_splits
from medvid_standard.datasets.clips import Media, list_clips
from medvid_standard.datasets.folders import is_output_folder, list_files, list_folders
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.same_name_patients import merge_same_name_patients
from medvid_standard.datasets.stills import Stills, divide_stills
from medvid_standard.formats.dicom import is_segmentation


def holds_annotations(path: Path) -> bool:
    """Whether this is an annotation file, or an archive with one.

    Raises:
        DataError: if it is a file that cannot be opened.
    """
    return path.is_file() and next(iter_annotation_files(path), None) is not None


def find_video_folder(path: Path) -> Path:
    """Return where the videos of an annotation file are: in its folder or, if that has only such files, one above."""
    folder = path.parent
    has_no_media = not (list_folders(folder) or list_clips(folder, volumes=True) or list_files(folder, SUFFIXES))
    return folder.parent if has_no_media and folder.name.lower() in ("annotations", "labels") else folder


def list_videos(path: Path, stills: Stills = None) -> Index:
    """List the videos of a folder, of an annotation file's folder, or of one file, under the names `predict` uses.

    Raises:
        DataError: if there is none.
    """
    root = find_video_folder(path) if holds_annotations(path) else path
    divide = functools.partial(_find_clips, root=root, stills=stills)
    list_at_root = functools.partial(list_videos_at, root, divide=divide, by_recording=False)
    if not root.is_dir():
        return _drop_own_outputs(list_at_root(nested=True, volumes=True), root)

    # Images directly in the root, with no video file beside them, may be frames themselves.
    has_top_level_images = bool(list_files(root, SUFFIXES)) and not list_clips(root, volumes=True)
    try:
        index = list_at_root(nested=True, volumes=True)
    except DataError as error:
        if not has_top_level_images:
            raise DataError(
                f"{root} holds no video and no folder of frames. Put the videos beside their annotation files, and "
                "unpack an archive that holds images; or give the folder of the videos, and name the annotations apart."
            ) from error
        index = Index(cases=(), outputs=())
    index = _drop_own_outputs(index, root)

    if has_top_level_images and not index.cases:  # the root itself is the folder of frames
        index = list_at_root()
    elif has_top_level_images and _has_annotated_images(root):  # else they are previews or screenshots
        index = replace(index, cases=(*list_at_root().cases, *index.cases))
    cases = join_splits(list(index.cases), root)
    return replace(index, cases=tuple(merge_same_name_patients(cases, root, stills)))


def _drop_own_outputs(index: Index, root: Path) -> Index:
    """Return the index without the videos that medvid wrote into the folder of a run or of predictions."""
    cases = (case for case in index.cases if not _is_in_output_folder(Path(case.streams["video"].paths[0]), root))
    return replace(index, cases=tuple(cases))


def _is_in_output_folder(file: Path, root: Path) -> bool:
    """Whether a file lies in the folder of a run or of predictions, somewhere below ``root``."""
    return any(is_output_folder(root / folder) for folder in file.relative_to(root).parents[:-1])


def _has_annotated_images(folder: Path) -> bool:
    """Whether an image directly in a folder has an annotation file of its own: ``a.png`` and ``a.json``."""
    return any(holds_annotations(image.with_suffix(".json")) for image in list_files(folder, SUFFIXES))


def _find_clips(media: Media, root: Path, stills: Stills) -> list[Media]:
    """Return the clips in a file or a folder of images. A DICOM Segmentation is an annotation, and holds none."""
    if media.reader == "frames":
        return [divided_clip for clip in divide_folder(media) for divided_clip in divide_stills(clip, root, stills)]
    if media.reader == "dicom" and is_segmentation(str(media.paths[0])):
        return []
    return [media]
