"""Match each annotation to its video, by the names in the annotation file.

A `VideoAnnotation` holds the annotations that one file has for one video or image. With ``p1/scan.mp4`` and the folder
of frames ``p3/`` on disk, it is matched as follows:

| the annotation names | it is matched to |
| --- | --- |
| DICOM files, by their UIDs | the videos that contain them |
| the video or task ``C:/export/Scan.avi`` | ``p1/scan.mp4`` |
| nothing known, in the file ``scan_masks.json`` | ``p1/scan.mp4``, after which the file is named |
| the image ``p3/0005.png`` | that *frame file* of the folder of frames |
| the image ``scan_000012.png`` | frame number 12 of the *video file* ``p1/scan.mp4``, from which it was saved |
| the image ``frame_000012.png`` | the same, if its task or its annotation file is named "scan" |

`VideoFinder` looks up each name. An integer ``video`` is an index into its ``cases``.

The frame number in an image's name is only a proposal: the pixel comparison in `evidence` overrules it. Images that
turn out to be no frames of the video remain an *image clip*: a video made of those image files themselves.
"""

import os
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from medvid.media.frames import SUFFIXES
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.picture_clips import UPLOAD_PREFIX, parse_image_name
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.annotations.video_finder import (
    EXPORT_FOLDERS,
    PathParts,
    VideoFinder,
    count_common_end,
    count_common_start,
    get_video_path,
    list_best_indices,
    split_path,
)

_MATCHED_BY_FILE = "The annotation file does not name this video: it was matched by its own name or location."
_OTHER_FOLDER = Remark(
    "note", "The annotation file names another folder for this video: it was matched by the file's name."
)
_EXPORTED_FRAMES_FOLDER = "images"
"""The folder into which annotation tools export the frames of a video."""


@dataclass(frozen=True)
class AnnotationMatch:
    """An annotation that has been matched to a video.

    Attributes:
        file: the annotation file.
        annotation: as read from that file.
        video: the index of its video.
        frame: for the annotation of an image, the frame that the image is.
        is_frame_from_name: whether ``frame`` is still the number in the image's name, which may count from 1.
        notes: what was assumed.
        image_file: the image file, if it is available and its name suggests that it was saved from the video.
        image_clip_match: an alternative match of the annotation, to the clip of loose images that contains this file.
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


class _ImageCandidates(NamedTuple):
    """The videos to which an annotated image may belong.

    Attributes:
        frame_matches: the files of that name in folders of frames.
        video_files: the video files from which the image may have been saved.
        notes: what was assumed to find ``video_files``.
    """

    frame_matches: list[AnnotationMatch]
    video_files: list[int]
    notes: tuple[Note, ...] = ()


class VideoMatcher:
    """Matches annotations to the videos and frames that ``finder`` knows."""

    def __init__(self, finder: VideoFinder) -> None:
        self.finder = finder
        self._image_matcher = _ImageMatcher(finder)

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
        return (_OTHER_FOLDER,) if is_other_folder else ()

    def _match_by_annotation_file(self, file: AnnotationFile, annotation: VideoAnnotation) -> list[AnnotationMatch]:
        """Match an annotation to the video after which its file is named, or else to the only video that there is."""
        names_its_video = bool(annotation.video)
        if videos := self.finder.find_by_file_name(file, annotation):
            notes = (_MATCHED_BY_FILE,) if names_its_video else ()
            return [AnnotationMatch(file, annotation, video, notes=notes) for video in videos]

        videos = self.finder.find_only_video(file)
        if not videos:
            return []
        only_video = videos[0]
        # An annotation that names another video fits only a folder of exported frames, which has lost the video's name.
        if names_its_video and self.finder.paths[only_video][-1] != _EXPORTED_FRAMES_FOLDER:
            return []
        return [AnnotationMatch(file, annotation, only_video, notes=(Remark("note", _MATCHED_BY_FILE),))]

    def _reject_other_folders(
        self, matches: Sequence[AnnotationMatch]
    ) -> tuple[list[AnnotationMatch], list[VideoAnnotation]]:
        """Reject the matches whose folders fit their video less well than those of other annotations in the same file.

        If a file lists ``p/1.png`` and ``q/2.png``, and only the folder ``p`` exists, ``q/2.png`` is no frame of it.

        Returns:
            The remaining matches, and the non-blank annotations of the rejected ones.
        """
        folder_counts = [self._count_common_folders(match) for match in matches]
        max_common_by_video: dict[int, int] = {}
        for match, (num_common, _) in zip(matches, folder_counts, strict=True):
            max_common_by_video[match.video] = max(num_common, max_common_by_video.get(match.video, 0))
        accepted = []
        rejected = []
        for match, (num_common, num_folders) in zip(matches, folder_counts, strict=True):
            num_required = min(num_folders, max_common_by_video[match.video])
            if num_common >= num_required:
                accepted.append(match)
            elif not match.annotation.is_blank:
                rejected.append(match.annotation)
        return accepted, rejected

    def _count_common_folders(self, match: AnnotationMatch) -> tuple[int, int]:
        """Return how many trailing folders of an annotation's path equal its video's, and how many folders it has."""
        folders = split_path(match.annotation.image or match.annotation.video)[:-1]
        video_path = self.finder.paths[match.video]
        num_common = max(count_common_end(folders, video_path), count_common_end(folders, video_path[:-1]))
        return num_common, len(folders)


class _ImageMatcher:
    """Matches the annotations of images. An image is a frame file, or was saved from a video file."""

    def __init__(self, finder: VideoFinder) -> None:
        self.finder = finder
        self._archives: dict[Path, dict[str, list[str]]] = {}  # archive → image name → members; filled on demand

    def match_image(self, file: AnnotationFile, annotation: VideoAnnotation) -> list[AnnotationMatch]:
        """Return the match of an image, as a list that is empty if there is none.

        If both a frame file and a video file fit, the video file wins. The frame file is kept as its
        `AnnotationMatch.image_clip_match`, in case the pixels show that the image is not from that video.
        """
        name = split_path(annotation.image)
        parsed_name = self._parse_image_name(name[-1]) if name else None
        frame_matches = self._match_frame_files(name, file, annotation)
        if parsed_name is None:  # without a frame number, it can only be a frame file
            self._reject_ambiguous(frame_matches, annotation)
            return frame_matches

        video_name, frame_number = parsed_name
        candidates = self._find_candidates(name, video_name, frame_matches, file, annotation)
        if not candidates.video_files:
            self._reject_ambiguous(candidates.frame_matches, annotation)
            return candidates.frame_matches

        video = candidates.video_files[0]
        image_clip_match = candidates.frame_matches[0] if len(candidates.frame_matches) == 1 else None
        image_file = self._find_in_archive(name, file)
        if image_file is None:
            self._reject_ambiguous(candidates.frame_matches, annotation)
            image_file = self._find_image_file(file, annotation, video, image_clip_match)
        video_match = AnnotationMatch(
            file,
            annotation,
            video,
            frame=frame_number,
            is_frame_from_name=True,
            notes=candidates.notes,
            image_file=image_file,
            image_clip_match=image_clip_match,
        )
        return [video_match]

    def _reject_ambiguous(self, frame_matches: Sequence[AnnotationMatch], annotation: VideoAnnotation) -> None:
        """Raise a `DataError` if an image fits several frame files equally well."""
        if len(frame_matches) > 1:
            rival_videos = [match.video for match in frame_matches]
            raise self.finder.make_ambiguity_error(annotation, f"the image {annotation.image}", rival_videos)

    def _parse_image_name(self, name: str) -> tuple[str, int] | None:
        """Return the video and frame number in an image's name: "scan_000012" → ("scan", 12).

        A prefix such as tools add on upload is dropped, unless a video of that full name exists.
        """
        parsed = parse_image_name(name)
        is_known = parsed and any(part in self.finder.videos_by_name for part in split_path(parsed[0]))
        return parsed if is_known else parse_image_name(UPLOAD_PREFIX.sub("", name))

    def _match_frame_files(
        self, name: PathParts, file: AnnotationFile, annotation: VideoAnnotation
    ) -> list[AnnotationMatch]:
        """Return the frames, in folders of frames, whose files best match the name of an image."""
        matches = []
        for video, frame, path in self.finder.find_frame_files(name, file, annotation):
            is_other_folder = len(name) > 1 and count_common_end(name, path) == 1
            matches.append(
                AnnotationMatch(file, annotation, video, frame, notes=(_OTHER_FOLDER,) if is_other_folder else ())
            )
        return matches

    def _find_candidates(
        self,
        name: PathParts,
        video_name: str,
        frame_matches: list[AnnotationMatch],
        file: AnnotationFile,
        annotation: VideoAnnotation,
    ) -> _ImageCandidates:
        """Find the video files from which an image may have been saved, and return them with its frame files.

        ``video_name`` is "scan" for the image "scan_000012", and empty for "frame_000012".
        """
        is_in_generic_folders = EXPORT_FOLDERS.issuperset(name[:-1])  # such as images/
        is_only_a_number = not video_name and is_in_generic_folders
        if is_only_a_number:
            return self._find_candidates_by_context(name, frame_matches, file, annotation)
        video_path = (*name[:-1], *split_path(video_name))
        return _ImageCandidates(frame_matches, self.finder.find_by_name(video_path, file, annotation, files_only=True))

    def _find_candidates_by_context(
        self, name: PathParts, frame_matches: list[AnnotationMatch], file: AnnotationFile, annotation: VideoAnnotation
    ) -> _ImageCandidates:
        """Find the video file of an image such as "frame_000012" by the name of its task or its annotation file."""
        video_files = self.finder.find_by_name(split_path(annotation.task), file, annotation, files_only=True)
        if not video_files:
            video_files = self.finder.find_by_file_name(file, annotation, files_only=True)
        if not video_files and not frame_matches:
            video_files = list(filter(self.finder.is_video_file, self.finder.find_only_video(file)))
            return _ImageCandidates(frame_matches, video_files, notes=(Remark("note", _MATCHED_BY_FILE),))

        is_bare_name_in_archive = bool(file.member) and len(name) == 1
        if video_files and is_bare_name_in_archive:
            # Every export has a frame_000000.png, so only a folder that is named after the video can hold this one.
            video_ending = self.finder.paths[video_files[0]][-1:]
            frame_matches = [match for match in frame_matches if self.finder.paths[match.video][-1:] == video_ending]
        return _ImageCandidates(frame_matches, video_files)

    def _find_image_file(
        self, file: AnnotationFile, annotation: VideoAnnotation, video: int, image_clip_match: AnnotationMatch | None
    ) -> AnnotationFile | None:
        """Find the file on disk that has the pixels of an annotated image, for comparison with the video's frames."""
        if image_clip_match:
            clip_paths = self.finder.cases[image_clip_match.video].streams["video"].paths
            return AnnotationFile(Path(clip_paths[image_clip_match.frame or 0]))
        if annotation.embeds_image:
            return file
        return self._find_image_beside(file, annotation, video)

    def _find_image_beside(
        self, file: AnnotationFile, annotation: VideoAnnotation, video: int
    ) -> AnnotationFile | None:
        """Find an image beside the annotation file or the video. Such an image belongs to no clip."""
        folders = file.path.parent, Path(get_video_path(self.finder.cases[video])).parent
        image_name = annotation.image.replace("\\", "/").rpartition("/")[2]
        paths = (folder / image_name for folder in folders)
        return next((AnnotationFile(path) for path in paths if os.path.isfile(path)), None)

    def _find_in_archive(self, name: PathParts, file: AnnotationFile) -> AnnotationFile | None:
        """Return the one image of this name that was exported into the same archive as the annotations."""
        if file.member and file.path not in self._archives:
            self._archives[file.path] = _index_archived_images(file.path)
        members = self._archives.get(file.path, {}).get(name[-1], [])
        folder = split_path(file.member)[:-1]
        ranks = [(count_common_end(name, path), count_common_start(folder, path)) for path in map(split_path, members)]
        best = list_best_indices(ranks)
        return AnnotationFile(file.path, members[best[0]]) if len(best) == 1 else None


def _index_archived_images(archive_path: Path) -> dict[str, list[str]]:
    """Return the image files in a zip archive, by their normalised name without folders and suffix."""
    members_by_name: dict[str, list[str]] = {}
    with zipfile.ZipFile(archive_path) as archive:
        for member in archive.namelist():
            if member.lower().endswith(SUFFIXES):
                members_by_name.setdefault(split_path(member)[-1], []).append(member)
    return members_by_name
