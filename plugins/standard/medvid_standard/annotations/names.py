"""Match the video and image names in annotation files to the videos and frames on disk.

A `Drawing` holds the annotations that one file has for one video or image, with the name that the annotation tool gave
that video or image. Tools record the paths of another computer, so paths are compared from their end, ignoring suffix
and case. With ``p1/scan.mp4``, ``p2/scan.mp4`` and the folder of frames ``p3/`` on disk:

- the video ``C:/export/P2/Scan.avi`` is ``p2/scan.mp4``;
- the image ``p3/0005.png`` is that file in the folder of frames;
- the image ``p1/scan_000012.png`` was saved from ``p1/scan.mp4``, and has the frame number 12;
- the video ``scan.mp4`` matches two. The name of the tool's task then decides, and after it the name and folder of the
  annotation file (see `_MatchRank`). A remaining tie is an error.

The frame number in an image's name is only a proposal: the pixel comparison in `evidence` overrules it. Images that
turn out to be no frames of the video remain an *image clip*: a video made of those image files themselves.

Throughout this module, an integer ``video`` is an index into `VideoMatcher.cases`.
"""

import functools
import os
import re
import unicodedata
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from medvid.cohort.new_data import NewData
from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.picture_clips import GENERIC_FOLDERS, UPLOAD_PREFIX, parse_image_name
from medvid_standard.datasets.masks import mask_numbers
from medvid_standard.formats import series

PathParts = tuple[str, ...]
"""A normalised path: its folders, then its last name without suffix."""

_CVAT_ARCHIVE = re.compile(r"task_(.+?)(?:_annotations|_dataset)?[-_][0-9]{4}(?:_[0-9]{2}){5}[-_].*")
_CVAT_FRAME = re.compile(r"frame_[0-9]{6}")
_EXPORT_FOLDERS = frozenset(("annotations", "labels", *GENERIC_FOLDERS))
"""Generic folders inside an export. The export's name is that of the folder above them."""
_ANNOTATION_SUFFIX = re.compile(
    r"[-_. ](xml|json|zip|nrrd|seg|segmentation|annotations?|label(map)?s?|masks?|gt|cvat|coco)$"
)
_MATCHED_BY_FILE = "the annotation file does not name this video: it was matched by its own name or location"
_OTHER_FOLDER = Remark(
    "note", "the annotation file names another folder for this video: it was matched by the file's name"
)
_EXPORTED_FRAMES_FOLDER = "images"
"""The folder into which annotation tools export the frames of a video."""


@dataclass(frozen=True)
class DrawingMatch:
    """A drawing that has been matched to a video.

    Attributes:
        file: the annotation file.
        drawing: as read from that file.
        video: the index of its video.
        frame: for the drawing of an image, the frame that the image is.
        is_frame_from_name: whether ``frame`` is still the number in the image's name, which may count from 1.
        notes: what was assumed.
        image_file: the image file, if it is available and its name suggests that it was saved from the video.
        image_clip_match: an alternative match of the drawing, to the clip of loose images that contains this file.
        is_frame_from_pixels: whether ``frame`` was found by comparing pixels with the video.
    """

    file: AnnotationFile
    drawing: Drawing
    video: int
    frame: int | None = None
    is_frame_from_name: bool = False
    notes: tuple[Note, ...] = ()
    image_file: AnnotationFile | None = None
    image_clip_match: DrawingMatch | None = None
    is_frame_from_pixels: bool = False


class _FrameFile(NamedTuple):
    """A file that is one frame of a video."""

    video: int
    frame: int
    path: PathParts


class _ImageCandidates(NamedTuple):
    """The videos to which an annotated image may belong.

    Attributes:
        frame_matches: the files of that name in folders of frames.
        video_files: the video files from which the image may have been saved.
        notes: what was assumed to find ``video_files``.
    """

    frame_matches: list[DrawingMatch]
    video_files: list[int]
    notes: tuple[Note, ...] = ()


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


class VideoMatcher:
    """Matches drawings to videos and frames by name.

    Args:
        cases: the videos.
        first_frame: the number of a video's first frame in the names of images; -1: 0 or 1, whichever fits.
        has_all_videos: whether these are all the videos to which the annotation files can refer.
    """

    def __init__(self, cases: Sequence[Case], first_frame: int, *, has_all_videos: bool) -> None:
        self.cases = cases
        self.first_frame_number = first_frame
        self.has_all_videos = has_all_videos
        self.paths = [_split_path(_get_video_path(case)) for case in cases]
        self.case_ids = [_split_path(case.case_id) for case in cases]
        self._archives: dict[Path, dict[str, list[str]]] = {}  # archive → image name → members; filled on demand
        self.videos_by_name: dict[str, set[int]] = {}  # the last component of a path or case id → videos
        for video, names in enumerate(zip(self.paths, self.case_ids, strict=True)):
            for name in filter(None, names):
                self.videos_by_name.setdefault(name[-1], set()).add(video)

    @functools.cached_property
    def _frame_files_by_ending(self) -> dict[PathParts, list[_FrameFile]]:
        """The files that are one frame each, by the last component of their path and by the last two."""
        frame_files: dict[PathParts, list[_FrameFile]] = {}
        for video, case in enumerate(self.cases):
            paths = case.streams["video"].paths
            has_file_per_frame = len(set(paths)) == case.frames
            if has_file_per_frame:
                for frame, path in enumerate(map(_split_path, paths)):
                    for ending in {path[-1:], path[-2:]}:
                        frame_files.setdefault(ending, []).append(_FrameFile(video, frame, path))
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

    def match_drawings(
        self, file: AnnotationFile, drawings: Sequence[Drawing]
    ) -> tuple[list[DrawingMatch], list[Drawing]]:
        """Match the drawings of a file. Return the matches, and the non-blank drawings whose video is missing.

        Raises:
            DataError: if a name matches several videos equally well.
        """
        matches = []
        unmatched = []
        targets = {(drawing.video, drawing.task, drawing.image) for drawing in drawings if not drawing.is_blank}
        is_only_target = len(targets) == 1  # the file annotates a single video or image
        for drawing in drawings:
            try:
                drawing_matches = self._match_drawing(file, drawing, is_only_target=is_only_target)
            except DataError:
                if drawing.is_blank:
                    continue
                raise
            matches += drawing_matches
            if not drawing_matches and not drawing.is_blank:
                unmatched.append(drawing)
        accepted, rejected = self._reject_other_folders(matches)
        return accepted, [*unmatched, *rejected]

    def _reject_other_folders(self, matches: Sequence[DrawingMatch]) -> tuple[list[DrawingMatch], list[Drawing]]:
        """Reject the matches whose folders fit their video less well than those of other drawings in the same file.

        If a file lists ``p/1.png`` and ``q/2.png``, and only the folder ``p`` exists, ``q/2.png`` is no frame of it.

        Returns:
            The remaining matches, and the non-blank drawings of the rejected ones.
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
            elif not match.drawing.is_blank:
                rejected.append(match.drawing)
        return accepted, rejected

    def _count_common_folders(self, match: DrawingMatch) -> tuple[int, int]:
        """Return how many trailing folders of a drawing's path equal its video's, and how many folders it has."""
        folders = _split_path(match.drawing.image or match.drawing.video)[:-1]
        video_path = self.paths[match.video]
        num_common = max(_common_suffix_length(folders, video_path), _common_suffix_length(folders, video_path[:-1]))
        return num_common, len(folders)

    def _match_drawing(self, file: AnnotationFile, drawing: Drawing, is_only_target: bool) -> list[DrawingMatch]:
        """Match one drawing by its DICOM UIDs, its image, or the name of its video or task.

        If these names fail and its file annotates nothing else (``is_only_target``), its file is matched instead.
        """
        if drawing.uids:
            return self._match_by_dicom_uids(file, drawing)
        if drawing.image:
            return self._match_image(file, drawing)
        if matches := self._match_by_video_name(file, drawing):
            return matches
        return self._match_by_annotation_file(file, drawing) if is_only_target else []

    def _match_by_dicom_uids(self, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Match a drawing to every video that contains one of the DICOM files to which it refers."""
        videos = {video for uid in drawing.uids for video in self._videos_by_dicom_instance.get(uid, ())}
        return [DrawingMatch(file, drawing, video) for video in sorted(videos)]

    def _match_by_video_name(self, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Match a drawing by the name of its video or, failing that, of its task."""
        for name in (_split_path(drawing.video), _split_path(drawing.task)):
            if videos := self._find_by_name(name, file, drawing):
                return [
                    DrawingMatch(file, drawing, video, notes=self._note_other_folder(name, video)) for video in videos
                ]
        return []

    def _match_by_annotation_file(self, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Match a drawing to the video after which its file is named, or else to the only video that there is."""
        names_its_video = bool(drawing.video)
        if videos := self._find_by_file_name(file, drawing):
            notes = (_MATCHED_BY_FILE,) if names_its_video else ()
            return [DrawingMatch(file, drawing, video, notes=notes) for video in videos]

        videos = self._find_only_video(file)
        if not videos:
            return []
        only_video = videos[0]
        # A drawing that names another video fits only a folder of exported frames, which has lost the video's name.
        if names_its_video and self.paths[only_video][-1] != _EXPORTED_FRAMES_FOLDER:
            return []
        return [DrawingMatch(file, drawing, only_video, notes=(Remark("note", _MATCHED_BY_FILE),))]

    def _match_image(self, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Match the drawing of an image, which is a file in a folder of frames, or was saved from a video file.

        If both fit, the video file is returned, with the folder as its `DrawingMatch.image_clip_match`.
        """
        name = _split_path(drawing.image)
        parsed_name = self._parse_image_name(name[-1]) if name else None
        video_name, frame_number = parsed_name or (None, None)
        frame_matches, video_files, notes = self._find_image_candidates(name, video_name, file, drawing)

        archived_image = self._find_in_archive(name, file) if video_files else None
        if len(frame_matches) > 1 and not archived_image:
            rival_videos = [match.video for match in frame_matches]
            raise self._make_ambiguity_error(drawing, f"the image {drawing.image}", rival_videos)
        if not video_files:
            return frame_matches

        video = video_files[0]
        image_clip_match = frame_matches[0] if len(frame_matches) == 1 else None
        image_file = archived_image or self._find_image_file(file, drawing, video, image_clip_match)
        video_match = DrawingMatch(
            file,
            drawing,
            video,
            frame=frame_number,
            is_frame_from_name=True,
            notes=notes,
            image_file=image_file,
            image_clip_match=image_clip_match,
        )
        return [video_match]

    def _find_image_candidates(
        self, name: PathParts, video_name: str | None, file: AnnotationFile, drawing: Drawing
    ) -> _ImageCandidates:
        """Find the folders of frames that hold an image, and the video files from which it may have been saved.

        ``video_name`` is "scan" for the image "scan_000012", empty for "frame_000012", and None if the image's name has
        no frame number.
        """
        frame_matches = self._match_frame_files(name, file, drawing)
        if video_name is None:
            return _ImageCandidates(frame_matches, video_files=[])
        is_only_a_number = not video_name and _EXPORT_FOLDERS.issuperset(name[:-1])
        if is_only_a_number:
            return self._find_candidates_by_context(name, frame_matches, file, drawing)
        video_path = (*name[:-1], *_split_path(video_name))
        return _ImageCandidates(frame_matches, self._find_by_name(video_path, file, drawing, files_only=True))

    def _find_candidates_by_context(
        self, name: PathParts, frame_matches: list[DrawingMatch], file: AnnotationFile, drawing: Drawing
    ) -> _ImageCandidates:
        """Find the video file of an image such as "frame_000012" by the name of its task or its annotation file."""
        video_files = self._find_by_name(_split_path(drawing.task), file, drawing, files_only=True)
        if not video_files:
            video_files = self._find_by_file_name(file, drawing, files_only=True)
        if not video_files and not frame_matches:
            video_files = list(filter(self._is_video_file, self._find_only_video(file)))
            return _ImageCandidates(frame_matches, video_files, notes=(Remark("note", _MATCHED_BY_FILE),))

        is_bare_name_in_archive = bool(file.member) and len(name) == 1
        if video_files and is_bare_name_in_archive:
            # Every export has a frame_000000.png, so only a folder that is named after the video can hold this one.
            video_ending = self.paths[video_files[0]][-1:]
            frame_matches = [match for match in frame_matches if self.paths[match.video][-1:] == video_ending]
        return _ImageCandidates(frame_matches, video_files)

    def _find_image_file(
        self, file: AnnotationFile, drawing: Drawing, video: int, image_clip_match: DrawingMatch | None
    ) -> AnnotationFile | None:
        """Find the file on disk that has the pixels of an annotated image, for comparison with the video's frames."""
        if image_clip_match:
            clip_paths = self.cases[image_clip_match.video].streams["video"].paths
            return AnnotationFile(Path(clip_paths[image_clip_match.frame or 0]))
        if drawing.embeds_image:
            return file
        return self._find_image_beside(file, drawing, video)

    def _parse_image_name(self, name: str) -> tuple[str, int] | None:
        """Return the video and frame number in an image's name. An apparent upload prefix may belong to the name."""
        parsed = parse_image_name(name)
        is_known = parsed and not self.videos_by_name.keys().isdisjoint(_split_path(parsed[0]))
        return parsed if is_known else parse_image_name(UPLOAD_PREFIX.sub("", name))

    def _find_image_beside(self, file: AnnotationFile, drawing: Drawing, video: int) -> AnnotationFile | None:
        """Find an image beside the annotation file or the video. Such an image belongs to no clip."""
        folders = file.path.parent, Path(_get_video_path(self.cases[video])).parent
        image_name = drawing.image.replace("\\", "/").rpartition("/")[2]
        paths = (folder / image_name for folder in folders)
        return next((AnnotationFile(path) for path in paths if os.path.isfile(path)), None)

    def _match_frame_files(self, name: PathParts, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Return the frames, in folders of frames, whose files best match the name of an image."""
        frame_files = self._list_frame_files_named(name, file, drawing)
        ranks = [self._rank(name, path, video, file, drawing) for video, _, path in frame_files]
        matches = []
        for index in _indices_of_best(ranks):
            video, frame, path = frame_files[index]
            is_other_folder = len(name) > 1 and _common_suffix_length(name, path) == 1
            matches.append(DrawingMatch(file, drawing, video, frame, notes=(_OTHER_FOLDER,) if is_other_folder else ()))
        return matches

    def _list_frame_files_named(self, name: PathParts, file: AnnotationFile, drawing: Drawing) -> list[_FrameFile]:
        """Return the frame files that have the file name of an image.

        Every folder may have a 0001.png, so all folders are searched only if the likely ones have none.
        """
        if len(name) > 1:
            likely_endings = [name[-2:]]
        else:
            nearby_paths = (_split_path(drawing.task), _list_folders(file), _split_path(str(file.path))[:-1])
            likely_endings = [(*path[-1:], *name) for path in nearby_paths]
        for ending in likely_endings:
            has_folder = len(ending) > 1
            if has_folder and ending in self._frame_files_by_ending:
                return self._frame_files_by_ending[ending]
        return self._frame_files_by_ending.get(name[-1:], [])

    def _find_in_archive(self, name: PathParts, file: AnnotationFile) -> AnnotationFile | None:
        """Return the one image of this name that was exported into the same archive as the annotations."""
        if file.member and file.path not in self._archives:
            self._archives[file.path] = _index_archived_images(file.path)
        members = self._archives.get(file.path, {}).get(name[-1], [])
        folder = _split_path(file.member)[:-1]
        ranks = [
            (_common_suffix_length(name, path), _common_prefix_length(folder, path))
            for path in map(_split_path, members)
        ]
        best = _indices_of_best(ranks)
        return AnnotationFile(file.path, members[best[0]]) if len(best) == 1 else None

    def _is_video_file(self, video: int) -> bool:
        """Whether a video is anything but a folder of image files."""
        return self.cases[video].streams["video"].reader != "frames"

    def _find_by_name(
        self, name: PathParts, file: AnnotationFile, drawing: Drawing, files_only: bool = False
    ) -> list[int]:
        """Return the video of this name; for an NRRD mask, which is matched by position, all slices of that file.

        With ``files_only``, folders of frames are excluded.
        """
        videos = sorted(self.videos_by_name.get(name[-1], ())) if name else []
        if files_only:
            videos = list(filter(self._is_video_file, videos))
        ranks = [
            max(self._rank(name, path, video, file, drawing) for path in (self.paths[video], self.case_ids[video]))
            for video in videos
        ]
        best = [videos[index] for index in _indices_of_best(ranks)]
        is_stack = len({self.paths[video] for video in best}) == 1 and file.name.lower().endswith(".nrrd")
        if len(best) > 1 and not is_stack:
            raise self._make_ambiguity_error(drawing, f"the video {'/'.join(name)}", best)
        return best

    def _find_by_file_name(self, file: AnnotationFile, drawing: Drawing, files_only: bool = False) -> list[int]:
        """Return the video after which an annotation file, its archive or a folder of its export is named."""
        export_name = next(
            (folder.name for folder in file.path.parents if folder.name.lower() not in _EXPORT_FOLDERS), ""
        )
        archive_folders = reversed(_split_path(file.member)[:-1])
        for candidate in (file.name, *archive_folders, file.path.name, file.path.parent.name, export_name):
            name = self._strip_export_affixes(candidate)
            if videos := self._find_by_name((name,), file, drawing, files_only):
                return videos
        return []

    def _strip_export_affixes(self, file_name: str) -> str:
        """Strip what tools add to the name of a video, until the name is that of a known video.

        "task_scan_annotations_DATE_cvat.zip" and "scan_masks.json" both become "scan".
        """
        name = "".join(_split_path(file_name))
        if name not in self.videos_by_name and (cvat_archive := _CVAT_ARCHIVE.fullmatch(name)):
            name = "".join(_split_path(cvat_archive[1]))
        while name not in self.videos_by_name and (suffix := _ANNOTATION_SUFFIX.search(name)):
            name = "".join(_split_path(name[: suffix.start()]))
        return name

    def _find_only_video(self, file: AnnotationFile) -> list[int]:
        """Return the only video in the folder of an annotation file or, if none is there, the only one of all."""
        folder = _split_path(str(file.path))[:-1]
        videos = [video for video, path in enumerate(self.paths) if path[: len(folder)] == folder]
        videos = videos or list(range(len(self.cases)))
        return videos if self.has_all_videos and len(videos) == 1 else []

    def _rank(self, name: PathParts, path: PathParts, video: int, file: AnnotationFile, drawing: Drawing) -> _MatchRank:
        """Return a sort key for how well a name matches the path of a video or frame."""
        folder = _list_folders(file)
        task = _split_path(drawing.task)
        file_name = _split_path(file.path.stem)
        video_paths = (self.case_ids[video], self.paths[video], self.paths[video][:-1])
        return _MatchRank(
            name_overlap=_common_suffix_length(name, path),
            task_overlap=max(_common_suffix_length(task, video_path) for video_path in video_paths),
            is_video_file=self._is_video_file(video),
            relative_overlap=max(_common_suffix_length((*prefix, *name), path) for prefix in (folder, file_name)),
            folder_overlap=_common_prefix_length(folder, path),
        )

    def _note_other_folder(self, name: PathParts, video: int) -> tuple[Note, ...]:
        """Return a note if a name has folders, and only its last component matches the video."""
        num_common = max(
            _common_suffix_length(name, self.paths[video]), _common_suffix_length(name, self.case_ids[video])
        )
        is_other_folder = num_common == 1 and len(name) > 1
        return (_OTHER_FOLDER,) if is_other_folder else ()

    def _make_ambiguity_error(self, drawing: Drawing, subject: str, videos: Sequence[int]) -> DataError:
        return DataError(
            f"{drawing.file}: {subject} may belong to any of "
            f"{join_truncated([self.cases[video].case_id for video in videos])}. "
            "Put the file into the folder of its video, or name it after that folder."
        )

    def detect_first_number(self, matches: Sequence[DrawingMatch]) -> int | None:
        """Return 0 or 1 if only counting from there fits the names of the images of one video; else None."""
        numbers = [match.frame for match in matches if match.is_frame_from_name and match.frame is not None]
        return mask_numbers.infer_first_frame(numbers, self.cases[matches[0].video].frames) if numbers else None

    def resolve_frame_numbers(self, matches: Sequence[DrawingMatch], default_first: int | None) -> list[DrawingMatch]:
        """Convert the numbers in the image names of one video's matches to frame indices from 0.

        The number of the first frame is the configured one, else the one that fits this video, else ``default_first``
        (which fits the other videos), else that of the trained run, else 0.

        Raises:
            DataError: if the images may be every Nth frame, renumbered.
        """
        annotated_matches = [match for match in matches if match.is_frame_from_name and not match.drawing.is_blank]
        is_configured = self.first_frame_number >= 0
        first_number = self.first_frame_number if is_configured else self.detect_first_number(matches)
        if first_number is None:
            first_number = default_first
        if annotated_matches and first_number is None and (new_data := NewData.get_current()):
            first_number = new_data.inherit("mask_first_frame").get("mask_first_frame")
        notes: tuple[Note, ...] = ()
        if annotated_matches and not is_configured:
            numbers = {match.frame or 0 for match in matches if match.is_frame_from_name}
            self._reject_renumbered_images(annotated_matches, numbers, first_number)
            notes = (mask_numbers.COUNTED_FROM_0,) if first_number is None else ()
        resolved = []
        for match in matches:
            if match.is_frame_from_name and match.frame is not None:
                resolved.append(replace(match, frame=match.frame - (first_number or 0), notes=(*match.notes, *notes)))
            else:
                resolved.append(match)
        return resolved

    def _reject_renumbered_images(
        self, matches: Sequence[DrawingMatch], numbers: set[int], first_number: int | None
    ) -> None:
        """Raise a `DataError` if the numbers of a video's images may count the saved images, and not its frames."""
        case = self.cases[matches[0].video]
        has_cvat_names = all(_CVAT_FRAME.fullmatch(_split_path(match.drawing.image)[-1]) for match in matches)
        are_cvat_frame_numbers = has_cvat_names and first_number == 0
        if mask_numbers.may_be_renumbered(numbers, case.frames) and not are_cvat_frame_numbers:
            raise DataError(
                f"{matches[0].file}: {matches[0].drawing.image} and the other images are numbered without a "
                f"gap, and are too few to be the frames of {case.case_id}. If only every Nth frame was saved, put "
                "the images beside the video. If they are its first frames, set "
                f"dataset.mask_first_frame={min(numbers)}."
            )


def _index_archived_images(archive_path: Path) -> dict[str, list[str]]:
    """Return the image files in a zip archive, by their normalised name without folders and suffix."""
    members_by_name: dict[str, list[str]] = {}
    with zipfile.ZipFile(archive_path) as archive:
        for member in archive.namelist():
            if member.lower().endswith(SUFFIXES):
                members_by_name.setdefault(_split_path(member)[-1], []).append(member)
    return members_by_name


def _get_video_path(case: Case) -> str:
    """Return the one file of a video, or the folder of its files."""
    source = case.streams["video"]
    is_file = len(set(source.paths)) == 1 and source.reader != "frames"
    return source.paths[0] if is_file else os.path.commonpath(list({os.path.dirname(path) for path in source.paths}))


@functools.lru_cache(maxsize=64)
def _split_path(text: str) -> PathParts:
    """Split a path of any system, or a URL: ``Export/P2/Scan.avi`` becomes ``("export", "p2", "scan")``."""
    text = unquote(text.partition("?")[0]) if "://" in text else text
    components = [
        component
        for component in re.split(r"[\\/]", unicodedata.normalize("NFC", text).casefold())
        if component.strip(".")
    ]
    return (*components[:-1], strip_media_suffix(Path(components[-1])).removesuffix(".seq")) if components else ()


@functools.lru_cache(maxsize=1)
def _list_folders(file: AnnotationFile) -> PathParts:
    """Return the folders of a file, with those inside its archive."""
    return (*_split_path(str(file.path))[:-1], *_split_path(file.member)[:-1])


def _common_suffix_length(first: PathParts, second: PathParts) -> int:
    """Return the number of trailing components that two paths share."""
    for count, (first_name, second_name) in enumerate(zip(reversed(first), reversed(second), strict=False)):
        if first_name != second_name:
            return count
    return min(len(first), len(second))


def _common_prefix_length(first: PathParts, second: PathParts) -> int:
    """Return the number of leading components that two paths share."""
    return _common_suffix_length(first[::-1], second[::-1])


def _indices_of_best(ranks: Sequence[tuple[int, ...]]) -> list[int]:
    best_rank = max(ranks, default=())
    return [index for index, rank in enumerate(ranks) if rank == best_rank]
