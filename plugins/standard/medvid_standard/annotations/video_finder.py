"""Look up videos and frame files by a name from an annotation file.

Tools record the paths of another computer, so paths are compared from their end, ignoring suffix and case. With
``p1/scan.mp4`` and ``p2/scan.mp4`` on disk:

- ``C:/export/P2/Scan.avi`` is ``p2/scan.mp4``, with which it shares two components, and not just one.
- ``scan.mp4`` fits both. The name of the tool's task then decides, and after it the name and folder of the annotation
  file (see `_MatchRank`). A remaining tie is an error.

An integer ``video`` is an index into `VideoFinder.cases`. The methods take the annotation ``file`` and the
``annotation`` from which a name comes, to break such ties. That file may lie inside an archive: ``file.path`` is then
the archive, and ``file.member`` the path within it.
"""

import functools
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.picture_clips import GENERIC_FOLDERS
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.formats import series

PathParts = tuple[str, ...]
"""A normalised path: its folders, then its last name without suffix."""

_CVAT_ARCHIVE = re.compile(r"task_(.+?)(?:_annotations|_dataset)?[-_][0-9]{4}(?:_[0-9]{2}){5}[-_].*")
"""Captures "scan" in ``task_scan_annotations_2024_01_31_12_30_00_cvat``."""
EXPORT_FOLDERS = frozenset(("annotations", "labels", *GENERIC_FOLDERS))
"""Generic folders inside an export. The export's name is that of the folder above them."""
_ANNOTATION_SUFFIX = re.compile(
    r"[-_. ](xml|json|zip|nrrd|seg|segmentation|annotations?|label(map)?s?|masks?|gt|cvat|coco)$"
)
"""Matches "_masks" in ``scan_masks``."""


class FrameFile(NamedTuple):
    """A file that is one frame of a video."""

    video: int
    frame: int
    path: PathParts


class _MatchRank(NamedTuple):
    """How well a name matches the path of a video or frame. Fields are compared in order, and larger is better.

    Attributes:
        name_overlap: the number of trailing components that the name shares with the path.
        task_overlap: the same for the name of the tool's task and the video.
        is_video_file: a video file is preferred to the images that were saved from it.
        relative_overlap: as ``name_overlap``, with the annotation file's folder or stem put before the name.
        folder_overlap: the number of leading folders that the annotation file shares with the path.
    """

    name_overlap: int
    task_overlap: int
    is_video_file: bool
    relative_overlap: int
    folder_overlap: int


class VideoFinder:
    """An index of the videos on disk, by name.

    Args:
        cases: the videos.
        has_all_videos: whether these are all the videos to which the annotation files can refer.
    """

    def __init__(self, cases: Sequence[Case], *, has_all_videos: bool) -> None:
        self.cases = cases
        self.has_all_videos = has_all_videos
        self.paths = [split_path(get_video_path(case)) for case in cases]
        self.case_ids = [split_path(case.case_id) for case in cases]
        self.videos_by_name: dict[str, set[int]] = {}  # the last component of a path or case id → videos
        for video in range(len(cases)):
            for parts in (self.paths[video], self.case_ids[video]):
                if parts:
                    self.videos_by_name.setdefault(parts[-1], set()).add(video)

    def find_by_name(
        self, name: PathParts, file: AnnotationFile, annotation: VideoAnnotation, *, files_only: bool = False
    ) -> list[int]:
        """Return the video of this name, as a list that is empty if there is none.

        Only an NRRD mask may get several: all slices of one file, to which it is later matched by position. With
        ``files_only``, folders of frames are excluded.
        """
        videos = sorted(self.videos_by_name.get(name[-1], ())) if name else []
        if files_only:
            videos = list(filter(self.is_video_file, videos))
        ranks = [
            max(self._rank(name, path, video, file, annotation) for path in (self.paths[video], self.case_ids[video]))
            for video in videos
        ]
        best = [videos[index] for index in list_best_indices(ranks)]
        are_slices_for_nrrd = len({self.paths[video] for video in best}) == 1 and file.name.lower().endswith(".nrrd")
        if len(best) > 1 and not are_slices_for_nrrd:
            raise self.make_ambiguity_error(annotation, f"the video {'/'.join(name)}", best)
        return best

    def find_by_file_name(
        self, file: AnnotationFile, annotation: VideoAnnotation, *, files_only: bool = False
    ) -> list[int]:
        """Return the video after which an annotation file, its archive or a folder of its export is named."""
        export_name = next(
            (folder.name for folder in file.path.parents if folder.name.lower() not in EXPORT_FOLDERS), ""
        )
        # For "scan/annotations/a.zip" with the member "b/c.json", these are tried: c.json, b, a.zip, annotations, scan.
        archive_folders = reversed(_split_parent(file.member))
        for candidate in (file.name, *archive_folders, file.path.name, file.path.parent.name, export_name):
            name = self._strip_export_affixes(candidate)
            if videos := self.find_by_name((name,), file, annotation, files_only=files_only):
                return videos
        return []

    def _strip_export_affixes(self, file_name: str) -> str:
        """Strip what tools add to the name of a video, until the name is that of a known video.

        "task_scan_annotations_DATE_cvat.zip" and "scan_masks.json" both become "scan".
        """
        name = _normalise_name(file_name)
        if name in self.videos_by_name:
            return name
        if cvat_archive := _CVAT_ARCHIVE.fullmatch(name):
            name = _normalise_name(cvat_archive[1])
        while name not in self.videos_by_name:
            suffix = _ANNOTATION_SUFFIX.search(name)
            if suffix is None:
                break
            name = _normalise_name(name[: suffix.start()])
        return name

    def find_only_video(self, file: AnnotationFile) -> list[int]:
        """Return the only video in the folder of an annotation file or, if none is there, the only one of all."""
        folder = _split_parent(str(file.path))
        videos_in_folder = [video for video, path in enumerate(self.paths) if path[: len(folder)] == folder]
        videos = videos_in_folder or list(range(len(self.cases)))
        return videos if self.has_all_videos and len(videos) == 1 else []

    def find_by_dicom_uids(self, uids: Iterable[str]) -> list[int]:
        """Return every video that contains one of these DICOM files."""
        return sorted({video for uid in uids for video in self._videos_by_dicom_instance.get(uid, ())})

    def find_frame_files(self, name: PathParts, file: AnnotationFile, annotation: VideoAnnotation) -> list[FrameFile]:
        """Return the files, in folders of frames, that best match the name of an image."""
        frame_files = self._list_frame_files_named(name, file, annotation)
        ranks = [self._rank(name, path, video, file, annotation) for video, _, path in frame_files]
        return [frame_files[index] for index in list_best_indices(ranks)]

    def _list_frame_files_named(
        self, name: PathParts, file: AnnotationFile, annotation: VideoAnnotation
    ) -> list[FrameFile]:
        """Return the frame files that have the file name of an image.

        Every folder may have a 0001.png, so all folders are searched only if the likely ones have none.
        """
        names_its_folder = len(name) > 1
        if names_its_folder:
            likely_endings = [name[-2:]]
        else:  # the folder may be named like the task, or like the folder of the annotation file or its archive
            likely_folders = (split_path(annotation.task), _split_folder(file), _split_parent(str(file.path)))
            likely_endings = [(*folder[-1:], *name) for folder in likely_folders]
        for ending in likely_endings:
            has_folder = len(ending) > 1
            if has_folder and ending in self._frame_files_by_ending:
                return self._frame_files_by_ending[ending]
        return self._frame_files_by_ending.get(name[-1:], [])

    def _rank(
        self, name: PathParts, path: PathParts, video: int, file: AnnotationFile, annotation: VideoAnnotation
    ) -> _MatchRank:
        """Return a sort key for how well a name matches the path of a video or frame."""
        folder = _split_folder(file)
        task = split_path(annotation.task)
        file_name = split_path(file.path.stem)
        video_paths = (self.case_ids[video], self.paths[video], self.paths[video][:-1])
        return _MatchRank(
            name_overlap=count_common_end(name, path),
            task_overlap=max(count_common_end(task, video_path) for video_path in video_paths),
            is_video_file=self.is_video_file(video),
            relative_overlap=max(count_common_end((*prefix, *name), path) for prefix in (folder, file_name)),
            folder_overlap=count_common_start(folder, path),
        )

    def is_video_file(self, video: int) -> bool:
        """Whether a video is anything but a folder of image files."""
        return self.cases[video].streams["video"].reader != "frames"

    def make_ambiguity_error(self, annotation: VideoAnnotation, subject: str, videos: Sequence[int]) -> DataError:
        """Return the error for a name, ``subject``, that fits several videos equally well."""
        return DataError(
            f"{annotation.file}: {subject} may belong to any of "
            f"{join_truncated([self.cases[video].case_id for video in videos])}. "
            "Put the file into the folder of its video, or name it after that folder."
        )

    @functools.cached_property
    def _frame_files_by_ending(self) -> dict[PathParts, list[FrameFile]]:
        """The files that are one frame each. ``p1/0001.png`` is listed under ``("0001",)`` and ``("p1", "0001")``."""
        frame_files: dict[PathParts, list[FrameFile]] = {}
        for video, case in enumerate(self.cases):
            paths = case.streams["video"].paths
            has_file_per_frame = len(set(paths)) == case.frames
            if has_file_per_frame:
                for frame, path in enumerate(map(split_path, paths)):
                    for ending in {path[-1:], path[-2:]}:
                        frame_files.setdefault(ending, []).append(FrameFile(video, frame, path))
        return frame_files

    @functools.cached_property
    def _videos_by_dicom_instance(self) -> dict[str, set[int]]:
        """The videos by the pseudonymised SOP Instance UIDs of their DICOM files."""
        videos_by_instance: dict[str, set[int]] = {}
        for video, case in enumerate(self.cases):
            if (source := case.streams["video"]).reader in series.DICOM_READERS:
                with suppress(DataError):  # the video is then reported as unreadable
                    for frame in series.list_frames_metadata(source):
                        videos_by_instance.setdefault(frame.instance, set()).add(video)
        return videos_by_instance


def get_video_path(case: Case) -> str:
    """Return the one file of a video, or the folder of its files."""
    source = case.streams["video"]
    is_file = len(set(source.paths)) == 1 and source.reader != "frames"
    return source.paths[0] if is_file else os.path.commonpath(list({os.path.dirname(path) for path in source.paths}))


@functools.lru_cache(maxsize=64)
def split_path(text: str) -> PathParts:
    """Split a path of any system, or a URL: ``Export/P2/Scan.avi`` becomes ``("export", "p2", "scan")``."""
    is_url = "://" in text
    if is_url:
        without_query, _, _ = text.partition("?")
        text = unquote(without_query)
    text = unicodedata.normalize("NFC", text).casefold()
    components = [component for component in re.split(r"[\\/]", text) if component.strip(".")]  # not "", "." or ".."
    if not components:
        return ()
    *folders, file_name = components
    return (*folders, strip_media_suffix(Path(file_name)).removesuffix(".seq"))


def _normalise_name(file_name: str) -> str:
    """Return a file name as `split_path` spells it: ``Scan.avi`` becomes ``scan``."""
    return "".join(split_path(file_name))


def _split_parent(path: str) -> PathParts:
    return split_path(path)[:-1]


@functools.lru_cache(maxsize=1)
def _split_folder(file: AnnotationFile) -> PathParts:
    """Return the folders of a file, with those inside its archive."""
    return (*_split_parent(str(file.path)), *_split_parent(file.member))


def count_common_end(first: PathParts, second: PathParts) -> int:
    """Return the number of trailing components that two paths share."""
    for count, (first_name, second_name) in enumerate(zip(reversed(first), reversed(second), strict=False)):
        if first_name != second_name:
            return count
    return min(len(first), len(second))


def count_common_start(first: PathParts, second: PathParts) -> int:
    """Return the number of leading components that two paths share."""
    return count_common_end(first[::-1], second[::-1])


def list_best_indices(ranks: Sequence[tuple[int, ...]]) -> list[int]:
    """Return the indices of all ranks that equal the highest."""
    best_rank = max(ranks, default=())
    return [index for index, rank in enumerate(ranks) if rank == best_rank]
