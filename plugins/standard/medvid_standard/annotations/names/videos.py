"""Match each annotation to its video, by the names in the annotation file.

A `VideoAnnotation` holds the annotations that one file has for one video or image. With ``p1/scan.mp4`` and the folder
of frames ``p3/`` on disk, it is matched as follows:

| the annotation names | it is matched to |
| --- | --- |
| DICOM files, by their UIDs | the videos that contain them |
| the video or task ``C:/export/Scan.avi`` | ``p1/scan.mp4`` |
| nothing known, in the file ``scan_masks.json`` | ``p1/scan.mp4``, after which the file is named |
| an image, such as ``p3/0005.png`` | a frame of one of them, by `ImageMatcher` |

A *task* is the annotation tool's name for a video. A *blank* annotation lists a video or image without annotating it.
`VideoFinder` looks up each name, and an integer ``video`` is an index into its ``cases``. Names are compared as
`PathParts`: ``Export/Scan.avi`` is ``("export", "scan")``.
"""

from collections.abc import Sequence
from typing import NamedTuple

from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.names.images import ImageMatcher
from medvid_standard.annotations.names.match import MATCHED_BY_FILE, OTHER_FOLDER, AnnotationMatch
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.annotations.video_finder import (
    PathParts,
    VideoFinder,
    count_common_end,
    split_path,
)

_EXPORTED_FRAMES_FOLDER = "images"
"""The folder into which annotation tools export the frames of a video."""


class _FolderFit(NamedTuple):
    """How many folders the path in an annotation names, and how many of the last of them its video's path shares."""

    num_named: int
    num_shared: int


class VideoMatcher:
    """Matches annotations to the videos and frames that ``finder`` knows."""

    def __init__(self, finder: VideoFinder) -> None:
        self.finder = finder
        self._image_matcher = ImageMatcher(finder)

    def match_annotations(
        self, file: AnnotationFile, annotations: Sequence[VideoAnnotation]
    ) -> tuple[list[AnnotationMatch], list[VideoAnnotation]]:
        """Match the annotations of a file. Return the matches, and the non-blank annotations whose video is missing.

        Raises:
            DataError: if a name matches several videos equally well.
        """
        matches = []
        unmatched = []
        targets = {
            (annotation.video, annotation.task, annotation.image)
            for annotation in annotations
            if not annotation.is_blank
        }
        is_only_target = len(targets) == 1  # the file annotates a single video or image
        for annotation in annotations:
            try:
                annotation_matches = self._match_annotation(file, annotation, is_only_target=is_only_target)
            except DataError:
                if annotation.is_blank:  # nothing is annotated, so the ambiguity does no harm
                    continue
                raise
            matches += annotation_matches
            if not annotation_matches and not annotation.is_blank:
                unmatched.append(annotation)
        accepted, rejected = self._reject_other_folders(matches)
        return accepted, [*unmatched, *rejected]

    def _match_annotation(
        self, file: AnnotationFile, annotation: VideoAnnotation, is_only_target: bool
    ) -> list[AnnotationMatch]:
        """Match one annotation by its DICOM UIDs, its image, or the name of its video or task.

        If these names fail and its file annotates nothing else (``is_only_target``), its file is matched instead.
        """
        if annotation.uids:
            return [
                AnnotationMatch(file, annotation, video) for video in self.finder.find_by_dicom_uids(annotation.uids)
            ]
        if annotation.image:
            return self._image_matcher.match_image(file, annotation)
        if matches := self._match_by_video_name(file, annotation):
            return matches
        return self._match_by_annotation_file(file, annotation) if is_only_target else []

    def _match_by_video_name(self, file: AnnotationFile, annotation: VideoAnnotation) -> list[AnnotationMatch]:
        """Match an annotation by the name of its video or, failing that, of its task."""
        for name in (split_path(annotation.video), split_path(annotation.task)):
            if videos := self.finder.find_by_name(name, file, annotation):
                return [
                    AnnotationMatch(file, annotation, video, notes=self._note_other_folder(name, video))
                    for video in videos
                ]
        return []

    def _note_other_folder(self, name: PathParts, video: int) -> tuple[Note, ...]:
        """Return a note if a name has folders, and only its last component matches the video."""
        num_common = max(
            count_common_end(name, self.finder.paths[video]), count_common_end(name, self.finder.case_ids[video])
        )
        is_other_folder = num_common == 1 and len(name) > 1
        return (OTHER_FOLDER,) if is_other_folder else ()

    def _match_by_annotation_file(self, file: AnnotationFile, annotation: VideoAnnotation) -> list[AnnotationMatch]:
        """Match an annotation to the video after which its file is named, or else to the only video that there is."""
        names_its_video = bool(annotation.video)
        if videos := self.finder.find_by_file_name(file, annotation):
            notes = (MATCHED_BY_FILE,) if names_its_video else ()
            return [AnnotationMatch(file, annotation, video, notes=notes) for video in videos]

        videos = self.finder.find_only_video(file)
        if not videos:
            return []
        only_video = videos[0]
        # An annotation that names another video fits only a folder of exported frames, which has lost the video's name.
        if names_its_video and self.finder.paths[only_video][-1] != _EXPORTED_FRAMES_FOLDER:
            return []
        return [AnnotationMatch(file, annotation, only_video, notes=(Remark("note", MATCHED_BY_FILE),))]

    def _reject_other_folders(
        self, matches: Sequence[AnnotationMatch]
    ) -> tuple[list[AnnotationMatch], list[VideoAnnotation]]:
        """Reject the matches whose folders fit their video less well than those of other annotations in the same file.

        If a file lists ``p/1.png`` and ``q/2.png``, and only the folder ``p`` exists, ``q/2.png`` is no frame of it.

        Returns:
            The remaining matches, and the non-blank annotations of the rejected ones.
        """
        fits = [self._compare_folders(match) for match in matches]
        most_shared_by_video: dict[int, int] = {}
        for match, fit in zip(matches, fits, strict=True):
            most_shared_by_video[match.video] = max(fit.num_shared, most_shared_by_video.get(match.video, 0))
        accepted = []
        rejected = []
        for match, fit in zip(matches, fits, strict=True):
            shares_all_folders = fit.num_shared == fit.num_named
            fits_best = fit.num_shared == most_shared_by_video[match.video]
            if shares_all_folders or fits_best:
                accepted.append(match)
            elif not match.annotation.is_blank:
                rejected.append(match.annotation)
        return accepted, rejected

    def _compare_folders(self, match: AnnotationMatch) -> _FolderFit:
        folders = split_path(match.annotation.image or match.annotation.video)[:-1]
        video_path = self.finder.paths[match.video]  # a folder of frames, or a file
        video_parent = video_path[:-1]
        num_shared = max(count_common_end(folders, video_path), count_common_end(folders, video_parent))
        return _FolderFit(num_named=len(folders), num_shared=num_shared)
