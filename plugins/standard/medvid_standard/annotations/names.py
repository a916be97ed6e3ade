"""Match the video and image names in annotation files to the videos and frames on disk.

Tools record the paths of another computer, so paths are compared from their end, ignoring suffix and case. Among videos
that match equally well, the name of the task decides, then the name and folder of the annotation file. A remaining tie
is an error. The frame number in an image's name is only a proposal: the pixel comparison in `evidence` overrules it.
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
from urllib.parse import unquote

from medvid.cohort.new_data import NewData
from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.picture_clips import CONTAINERS, UPLOAD_PREFIX, parse_image_name
from medvid_standard.datasets.masks import mask_numbers
from medvid_standard.formats import series

PathParts = tuple[str, ...]
"""A normalised path: its folders, then its last name without suffix."""

_CVAT_ARCHIVE = re.compile(r"task_(.+?)(?:_annotations|_dataset)?[-_][0-9]{4}(?:_[0-9]{2}){5}[-_].*")
_CVAT_FRAME = re.compile(r"frame_[0-9]{6}")
_EXPORT_FOLDERS = frozenset(("annotations", "labels", *CONTAINERS))
"""Generic folders inside an export. The export's name is that of the folder above them."""
_ANNOTATION_SUFFIX = re.compile(
    r"[-_. ](xml|json|zip|nrrd|seg|segmentation|annotations?|label(map)?s?|masks?|gt|cvat|coco)$"
)
_MATCHED_BY_FILE = "the annotation file does not name this video: it was matched by its own name or place"
_OTHER_FOLDER = Remark(
    "note", "the annotation file names another folder for this video: it was matched by the file's name"
)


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


class VideoMatcher:
    """Matches drawings to videos and frames by name.

    Args:
        cases: the videos.
        first_frame: the number of a video's first frame in the names of images; -1: 0 or 1, whichever fits.
        has_all_videos: whether these are all the videos to which the annotation files can refer.
    """

    def __init__(self, cases: Sequence[Case], first_frame: int, *, has_all_videos: bool) -> None:
        self.cases = cases
        self.first_frame = first_frame
        self.alone = has_all_videos
        self.paths = [_split_path(_video_path(case)) for case in cases]
        self.ids = [_split_path(case.case_id) for case in cases]
        self._archives: dict[Path, dict[str, list[str]]] = {}
        self.by_name: dict[str, set[int]] = {}
        for video, names in enumerate(zip(self.paths, self.ids, strict=True)):
            for name in filter(None, names):
                self.by_name.setdefault(name[-1], set()).add(video)

    @functools.cached_property
    def _by_image(self) -> dict[PathParts, list[tuple[int, int, PathParts]]]:
        """For each file that is one frame: its name, with and without its folder → its video, frame and path."""
        frames_by_name: dict[PathParts, list[tuple[int, int, PathParts]]] = {}
        for video, case in enumerate(self.cases):
            if len(set(paths := case.streams["video"].paths)) == case.frames:
                for frame, name in enumerate(map(_split_path, paths)):
                    for end in {name[-1:], name[-2:]}:
                        frames_by_name.setdefault(end, []).append((video, frame, name))
        return frames_by_name

    @functools.cached_property
    def _by_instance(self) -> dict[str, set[int]]:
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
        for drawing in drawings:
            try:
                drawing_matches = self._match_drawing(file, drawing, is_only_target=len(targets) == 1)
            except DataError:
                if drawing.is_blank:
                    continue
                raise
            matches += drawing_matches
            if not drawing_matches and not drawing.is_blank:
                unmatched.append(drawing)

        # If a file lists p/1.png and q/2.png, and only the folder p exists, then q/2.png is no frame of it.
        folder_counts = [self._count_common_folders(match) for match in matches]
        max_common_by_video: dict[int, int] = {}
        for match, (num_common, _) in zip(matches, folder_counts, strict=True):
            max_common_by_video[match.video] = max(num_common, max_common_by_video.get(match.video, 0))
        accepted = []
        for match, (num_common, num_folders) in zip(matches, folder_counts, strict=True):
            if num_common >= min(num_folders, max_common_by_video[match.video]):
                accepted.append(match)
            elif not match.drawing.is_blank:
                unmatched.append(match.drawing)
        return accepted, unmatched

    def _count_common_folders(self, match: DrawingMatch) -> tuple[int, int]:
        """Return how many trailing folders of a drawing's path equal its video's, and how many folders it has."""
        folders = _split_path(match.drawing.image or match.drawing.video)[:-1]
        video_path = self.paths[match.video]
        return max(_common_suffix_length(folders, video_path), _common_suffix_length(folders, video_path[:-1])), len(
            folders
        )

    def _match_drawing(self, file: AnnotationFile, drawing: Drawing, is_only_target: bool) -> list[DrawingMatch]:
        """Match one drawing. If it is the only one that its file annotates, the file's name and folder count too."""
        if drawing.uids:
            videos = {video for uid in drawing.uids for video in self._by_instance.get(uid, ())}
            return [DrawingMatch(file, drawing, video) for video in sorted(videos)]
        if drawing.image:
            return self._match_image(file, drawing)
        for name in (_split_path(drawing.video), _split_path(drawing.task)):
            if named_videos := self._find_by_name(name, file, drawing):
                return [
                    DrawingMatch(file, drawing, video, notes=self._notes_on_match(name, video))
                    for video in named_videos
                ]
        is_unnamed = not drawing.video
        if is_only_target and (videos_like_file := self._find_by_file_name(file, drawing)):
            return [
                DrawingMatch(file, drawing, video, notes=() if is_unnamed else (_MATCHED_BY_FILE,))
                for video in videos_like_file
            ]
        only_video = self._find_only_video(file) if is_only_target else []
        if only_video and (is_unnamed or self.paths[only_video[0]][-1] == "images"):  # as tools export frames
            return [DrawingMatch(file, drawing, only_video[0], notes=(Remark("note", _MATCHED_BY_FILE),))]
        return []

    def _match_image(self, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Match an image to the video that its name refers to, or else to the clip of loose images that holds it."""
        name = _split_path(drawing.image)
        frame_matches = self._match_frame_files(name, file, drawing)
        video, number = (self._parse_picture_name(name[-1]) if name else None) or (None, None)
        is_only_a_number = video == "" and _EXPORT_FOLDERS.issuperset(name[:-1])
        videos = []
        notes = tuple[Note, ...]()
        if is_only_a_number:
            videos = self._find_by_name(_split_path(drawing.task), file, drawing, files_only=True)
            videos = videos or self._find_by_file_name(file, drawing, files_only=True)
            if videos and file.member and len(name) == 1:  # every export has a frame_000000.png
                frame_matches = [
                    match for match in frame_matches if self.paths[match.video][-1:] == self.paths[videos[0]][-1:]
                ]
            if not videos and not frame_matches:
                videos = list(filter(self._is_video_file, self._find_only_video(file)))
                notes = (Remark("note", _MATCHED_BY_FILE),)
        elif video is not None:
            videos = self._find_by_name((*name[:-1], *_split_path(video)), file, drawing, files_only=True)
        image_file = self._find_in_archive(name, file) if videos else None
        if len(frame_matches) > 1 and not image_file:
            raise self._ambiguity_error(drawing, f"the image {drawing.image}", [match.video for match in frame_matches])
        if not videos:
            return frame_matches
        image_clip_match = frame_matches[0] if len(frame_matches) == 1 else None
        if image_clip_match and not image_file:
            image_file = AnnotationFile(
                Path(self.cases[image_clip_match.video].streams["video"].paths[image_clip_match.frame or 0])
            )
        elif not image_file:
            image_file = file if drawing.holds_image else self._find_beside(file, drawing, videos[0])
        return [
            DrawingMatch(
                file,
                drawing,
                videos[0],
                number,
                is_frame_from_name=True,
                notes=notes,
                image_file=image_file,
                image_clip_match=image_clip_match,
            )
        ]

    def _parse_picture_name(self, name: str) -> tuple[str, int] | None:
        """Return the video and frame number in an image's name. An apparent upload prefix may belong to the name."""
        parsed = parse_image_name(name)
        is_known = parsed and not self.by_name.keys().isdisjoint(_split_path(parsed[0]))
        return parsed if is_known else parse_image_name(UPLOAD_PREFIX.sub("", name))

    def _find_beside(self, file: AnnotationFile, drawing: Drawing, video: int) -> AnnotationFile | None:
        """Find an image beside the annotation file or the video. Such an image belongs to no clip."""
        folders = file.path.parent, Path(_video_path(self.cases[video])).parent
        paths = (folder / drawing.image.replace("\\", "/").rpartition("/")[2] for folder in folders)
        return next((AnnotationFile(path) for path in paths if os.path.isfile(path)), None)

    def _match_frame_files(self, name: PathParts, file: AnnotationFile, drawing: Drawing) -> list[DrawingMatch]:
        """Return the frames, in folders of frames, whose files best match the name of an image."""
        if len(name) > 1:
            likely_endings = [name[-2:]]
        else:
            nearby_paths = (_split_path(drawing.task), _folders_of(file), _split_path(str(file.path))[:-1])
            likely_endings = [(*path[-1:], *name) for path in nearby_paths]
        # Every folder may have a 0001.png, so all are compared only if the likely ones have none.
        endings = [*(ending for ending in likely_endings if len(ending) > 1), name[-1:]]
        frame_files = next((self._by_image[ending] for ending in endings if ending in self._by_image), [])
        ranks = [self._rank(name, path, video, file, drawing) for video, _, path in frame_files]
        matches = []
        for index in _indices_of_best(ranks):
            video, frame, path = frame_files[index]
            is_other_folder = len(name) > 1 and _common_suffix_length(name, path) == 1
            matches.append(DrawingMatch(file, drawing, video, frame, notes=(_OTHER_FOLDER,) if is_other_folder else ()))
        return matches

    def _find_in_archive(self, name: PathParts, file: AnnotationFile) -> AnnotationFile | None:
        """Return the one image of this name that was exported into the same archive as the annotations."""
        if file.member and file.path not in self._archives:
            members_by_name = self._archives[file.path] = {}
            with zipfile.ZipFile(file.path) as archive:
                for member in archive.namelist():
                    if member.lower().endswith(SUFFIXES):
                        members_by_name.setdefault(_split_path(member)[-1], []).append(member)
        members = self._archives.get(file.path, {}).get(name[-1], [])
        folder = _split_path(file.member)[:-1]
        best = _indices_of_best(
            [
                (_common_suffix_length(name, path), _common_suffix_length(folder[::-1], path[::-1]))
                for path in map(_split_path, members)
            ]
        )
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
        videos = sorted(self.by_name.get(name[-1], ())) if name else []
        if files_only:
            videos = list(filter(self._is_video_file, videos))
        ranks = [
            max(self._rank(name, path, video, file, drawing) for path in (self.paths[video], self.ids[video]))
            for video in videos
        ]
        best = [videos[index] for index in _indices_of_best(ranks)]
        is_stack = len({self.paths[video] for video in best}) == 1 and file.name.lower().endswith(".nrrd")
        if len(best) > 1 and not is_stack:
            raise self._ambiguity_error(drawing, f"the video {'/'.join(name)}", best)
        return best

    def _find_by_file_name(self, file: AnnotationFile, drawing: Drawing, files_only: bool = False) -> list[int]:
        """Return the video after which an annotation file, its archive or a folder of its export is named."""
        export_name = next(
            (folder.name for folder in file.path.parents if folder.name.lower() not in _EXPORT_FOLDERS), ""
        )
        for candidate in (
            file.name,
            *_split_path(file.member)[-2::-1],
            file.path.name,
            file.path.parent.name,
            export_name,
        ):
            name = "".join(_split_path(candidate))
            if name not in self.by_name and (exported := _CVAT_ARCHIVE.fullmatch(name)):
                name = "".join(_split_path(exported[1]))
            while name not in self.by_name and (suffix := _ANNOTATION_SUFFIX.search(name)):
                name = "".join(_split_path(name[: suffix.start()]))
            if videos := self._find_by_name((name,), file, drawing, files_only):
                return videos
        return []

    def _find_only_video(self, file: AnnotationFile) -> list[int]:
        """Return the only video in the folder of an annotation file or, if none is there, the only one of all."""
        folder = _split_path(str(file.path))[:-1]
        videos = [video for video, path in enumerate(self.paths) if path[: len(folder)] == folder]
        videos = videos or list(range(len(self.cases)))
        return videos if self.alone and len(videos) == 1 else []

    def _rank(
        self, name: PathParts, path: PathParts, video: int, file: AnnotationFile, drawing: Drawing
    ) -> tuple[int, ...]:
        """Return a sort key for how well a name matches the path of a video or frame; larger is better."""
        folder = _folders_of(file)
        task = _split_path(drawing.task)
        file_name = _split_path(file.path.stem)
        video_paths = (self.ids[video], self.paths[video], self.paths[video][:-1])
        return (
            _common_suffix_length(name, path),
            max(_common_suffix_length(task, video_path) for video_path in video_paths),
            self._is_video_file(video),  # prefer a video to the images that were saved from it
            max(_common_suffix_length((*folder, *name), path), _common_suffix_length((*file_name, *name), path)),
            _common_suffix_length(folder[::-1], path[::-1]),  # the common prefix
        )

    def _notes_on_match(self, name: PathParts, video: int) -> tuple[Note, ...]:
        num_common = max(_common_suffix_length(name, self.paths[video]), _common_suffix_length(name, self.ids[video]))
        return (_OTHER_FOLDER,) if num_common == 1 < len(name) else ()

    def _ambiguity_error(self, drawing: Drawing, subject: str, videos: Sequence[int]) -> DataError:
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

        If they may count from 0 or from 1, they count from ``default_first``, as those of the other videos do.

        Raises:
            DataError: if the images may be every Nth frame, renumbered.
        """
        annotated = [match for match in matches if match.is_frame_from_name and not match.drawing.is_blank]
        first = self.first_frame if self.first_frame >= 0 else self.detect_first_number(matches)
        if first is None:
            first = default_first
        notes: tuple[Note, ...] = ()
        if annotated and first is None and (new_data := NewData.get_current()):
            first = new_data.inherit("mask_first_frame").get("mask_first_frame")
        if annotated and self.first_frame < 0:
            case = self.cases[annotated[0].video]
            numbers = {match.frame or 0 for match in matches if match.is_frame_from_name}
            has_cvat_names = all(_CVAT_FRAME.fullmatch(_split_path(match.drawing.image)[-1]) for match in annotated)
            if mask_numbers.may_be_renumbered(numbers, case.frames) and not (has_cvat_names and first == 0):
                raise DataError(
                    f"{annotated[0].file}: {annotated[0].drawing.image} and the other images are numbered without a "
                    f"gap, and are too few to be the frames of {case.case_id}. If only every Nth frame was saved, put "
                    "the pictures beside the video. If they are its first frames, set "
                    f"dataset.mask_first_frame={min(numbers)}."
                )
            notes = (mask_numbers.COUNTED_FROM_0,) if first is None else ()
        resolved = []
        for match in matches:
            if match.is_frame_from_name and match.frame is not None:
                resolved.append(replace(match, frame=match.frame - (first or 0), notes=(*match.notes, *notes)))
            else:
                resolved.append(match)
        return resolved


def _video_path(case: Case) -> str:
    """Return the one file of a video, or the folder of its files."""
    source = case.streams["video"]
    is_file = len(set(source.paths)) == 1 and source.reader != "frames"
    return source.paths[0] if is_file else os.path.commonpath(list({os.path.dirname(path) for path in source.paths}))


@functools.lru_cache(maxsize=64)
def _split_path(text: str) -> PathParts:
    """Split a path of any system, or a URL."""
    text = unquote(text.partition("?")[0]) if "://" in text else text
    components = [
        component
        for component in re.split(r"[\\/]", unicodedata.normalize("NFC", text).casefold())
        if component.strip(".")
    ]
    return (*components[:-1], strip_media_suffix(Path(components[-1])).removesuffix(".seq")) if components else ()


@functools.lru_cache(maxsize=1)
def _folders_of(file: AnnotationFile) -> PathParts:
    """Return the folders of a file, with those inside its archive."""
    return (*_split_path(str(file.path))[:-1], *_split_path(file.member)[:-1])


def _common_suffix_length(first: PathParts, second: PathParts) -> int:
    """Return the number of trailing components that two paths share."""
    for count, (first_name, second_name) in enumerate(zip(reversed(first), reversed(second), strict=False)):
        if first_name != second_name:
            return count
    return min(len(first), len(second))


def _indices_of_best(ranks: Sequence[tuple[int, ...]]) -> list[int]:
    best_rank = max(ranks, default=())
    return [index for index, rank in enumerate(ranks) if rank == best_rank]
