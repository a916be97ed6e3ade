"""Match the annotation of an image to a frame of a video, by the image's name.

An image is either a *frame file*, one of the files in a folder of frames, or a *saved image*, a copy of one frame of a
video file. With the folder of frames ``p3/`` and the video file ``p1/scan.mp4`` on disk:

| the image | is matched to |
| --- | --- |
| ``p3/0005.png`` | that frame file |
| ``scan_000012.png`` | frame number 12 of ``p1/scan.mp4``, its *source video* |
| ``frame_000012.png`` | the same, if its task in the annotation tool or its annotation file is named "scan" |

An image can be both, if saved images lie in a folder of their own. The source video then wins, and the frame file is
kept as `AnnotationMatch.image_clip_match`, in case the pixels later show that the image is not from that video.

`VideoFinder` looks up each name. An integer ``video`` is an index into its ``cases``.
"""

import os
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from medvid.media.frames import SUFFIXES
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.names.match import MATCHED_BY_FILE, OTHER_FOLDER, AnnotationMatch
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


class _Image(NamedTuple):
    """An annotated image. ``path`` is its normalised name: ``P3/0005.png`` is ``("p3", "0005")``."""

    file: AnnotationFile
    annotation: VideoAnnotation
    path: PathParts


class _SourceVideo(NamedTuple):
    """The video file from which an image may have been saved, and what was assumed to find it."""

    video: int
    notes: tuple[Note, ...] = ()


class ImageMatcher:
    """Matches the annotations of images to the videos that ``finder`` knows."""

    def __init__(self, finder: VideoFinder) -> None:
        self.finder = finder
        self._archives: dict[Path, dict[str, list[str]]] = {}  # archive → image name → members; filled on demand

    def match_image(self, file: AnnotationFile, annotation: VideoAnnotation) -> list[AnnotationMatch]:
        """Return the match of an image, as a list that is empty if there is none.

        Raises:
            DataError: if its name matches several videos equally well.
        """
        image = _Image(file, annotation, split_path(annotation.image))
        frame_file_matches = self._match_frame_files(image)
        if saved_image_match := self._match_saved_image(image, frame_file_matches):
            return [saved_image_match]
        self._reject_ambiguous(frame_file_matches, image)
        return frame_file_matches

    def _match_frame_files(self, image: _Image) -> list[AnnotationMatch]:
        """Return a match for each of the frame files that fit the image's name best."""
        matches = []
        for video, frame, path in self.finder.find_frame_files(image.path, image.file, image.annotation):
            names_a_folder = len(image.path) > 1
            shares_only_file_name = count_common_end(image.path, path) == 1
            notes = (OTHER_FOLDER,) if names_a_folder and shares_only_file_name else ()
            matches.append(AnnotationMatch(image.file, image.annotation, video, frame, notes=notes))
        return matches

    def _reject_ambiguous(self, frame_file_matches: Sequence[AnnotationMatch], image: _Image) -> None:
        """Raise a `DataError` if an image fits several frame files equally well."""
        if len(frame_file_matches) > 1:
            videos = [match.video for match in frame_file_matches]
            raise self.finder.make_ambiguity_error(image.annotation, f"the image {image.annotation.image}", videos)

    def _match_saved_image(self, image: _Image, frame_file_matches: list[AnnotationMatch]) -> AnnotationMatch | None:
        """Match an image to its source video; None if its name has no frame number, or no video file fits."""
        video_and_number = self._parse_image_name(image.path[-1]) if image.path else None
        if video_and_number is None:
            return None
        video_name, frame_number = video_and_number

        is_only_a_number = not video_name and EXPORT_FOLDERS.issuperset(image.path[:-1])  # as images/frame_000012.png
        if is_only_a_number:
            source = self._find_source_by_context(image, is_frame_file=bool(frame_file_matches))
        else:
            source = self._find_source_by_name(image, (*image.path[:-1], *split_path(video_name)))
        if source is None:
            return None

        is_bare_name_in_archive = bool(image.file.member) and len(image.path) == 1
        if is_only_a_number and is_bare_name_in_archive:
            # Every export has a frame_000000.png, so only a folder that is named after the video can hold this one.
            frame_file_matches = [match for match in frame_file_matches if self._share_name(match.video, source.video)]
        return AnnotationMatch(
            image.file,
            image.annotation,
            source.video,
            frame=frame_number,
            is_frame_from_name=True,
            notes=source.notes,
            image_file=self._find_pixels(image, source.video, frame_file_matches),
            image_clip_match=frame_file_matches[0] if len(frame_file_matches) == 1 else None,
        )

    def _parse_image_name(self, name: str) -> tuple[str, int] | None:
        """Return the video and frame number in a name: "scan_000012" → ("scan", 12), "frame_000012" → ("", 12).

        A prefix such as tools add on upload is dropped, unless a video of that full name exists.
        """
        if video_and_number := parse_image_name(name):
            video_name, _ = video_and_number
            if any(part in self.finder.videos_by_name for part in split_path(video_name)):
                return video_and_number
        return parse_image_name(UPLOAD_PREFIX.sub("", name))

    def _find_source_by_name(self, image: _Image, video_path: PathParts) -> _SourceVideo | None:
        videos = self.finder.find_by_name(video_path, image.file, image.annotation, files_only=True)
        return _SourceVideo(videos[0]) if videos else None

    def _find_source_by_context(self, image: _Image, is_frame_file: bool) -> _SourceVideo | None:
        """Find the source video of an image that does not name it. The first of these that exists is taken.

        1. The video file after which the task is named.
        2. The video file after which the annotation file is named.
        3. The only video file that there is, unless the image is a frame file.
        """
        if source := self._find_source_by_name(image, split_path(image.annotation.task)):
            return source
        if videos := self.finder.find_by_file_name(image.file, image.annotation, files_only=True):
            return _SourceVideo(videos[0])
        if is_frame_file:
            return None
        videos = [video for video in self.finder.find_only_video(image.file) if self.finder.is_video_file(video)]
        return _SourceVideo(videos[0], notes=(Remark("note", MATCHED_BY_FILE),)) if videos else None

    def _share_name(self, video: int, other_video: int) -> bool:
        """Whether two videos have the same name, apart from folders and suffix."""
        return self.finder.paths[video][-1:] == self.finder.paths[other_video][-1:]

    def _find_pixels(
        self, image: _Image, source_video: int, frame_file_matches: Sequence[AnnotationMatch]
    ) -> AnnotationFile | None:
        """Find a file with the pixels of a saved image, for comparison with the frames of its source video."""
        if archived_file := self._find_in_archive(image):
            return archived_file
        self._reject_ambiguous(frame_file_matches, image)
        if frame_file_matches:
            (match,) = frame_file_matches
            frame_paths = self.finder.cases[match.video].streams["video"].paths
            return AnnotationFile(Path(frame_paths[match.frame or 0]))
        if image.annotation.embeds_image:
            return image.file
        return self._find_beside(image, source_video)

    def _find_in_archive(self, image: _Image) -> AnnotationFile | None:
        """Return the one image of this name that was exported into the same zip archive as the annotations."""
        file = image.file
        if file.member and file.path not in self._archives:
            self._archives[file.path] = _index_archived_images(file.path)
        members = self._archives.get(file.path, {}).get(image.path[-1], [])
        # Prefer the member whose path ends most like the image's, and then the one nearest to the annotation file.
        annotation_folder = split_path(file.member)[:-1]
        ranks = [
            (count_common_end(image.path, member_path), count_common_start(annotation_folder, member_path))
            for member_path in map(split_path, members)
        ]
        best_members = [members[index] for index in list_best_indices(ranks)]
        return AnnotationFile(file.path, best_members[0]) if len(best_members) == 1 else None

    def _find_beside(self, image: _Image, source_video: int) -> AnnotationFile | None:
        """Find the image in the folder of its annotation file, or else in that of its source video."""
        folders = image.file.path.parent, Path(get_video_path(self.finder.cases[source_video])).parent
        file_name = image.annotation.image.replace("\\", "/").rpartition("/")[2]
        paths = (folder / file_name for folder in folders)
        return next((AnnotationFile(path) for path in paths if os.path.isfile(path)), None)


def _index_archived_images(archive_path: Path) -> dict[str, list[str]]:
    """Return the image files in a zip archive, by their normalised name without folders and suffix."""
    members_by_name: dict[str, list[str]] = {}
    with zipfile.ZipFile(archive_path) as archive:
        for member in archive.namelist():
            if member.lower().endswith(SUFFIXES):
                members_by_name.setdefault(split_path(member)[-1], []).append(member)
    return members_by_name
