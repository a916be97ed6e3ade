"""Find the videos of a folder, and attach their annotations to them.

`read_annotated_videos` does this in five steps:

1. List the videos: video files, DICOM files and folders of frames.
2. Find the annotation files, and read each into `VideoAnnotation` objects: the annotations of one video or image.
3. Match each annotation to a video by name and, for an image saved from a video, by its pixels. An `AnnotationMatch`
    is an annotation with the index of its video among the listed cases.
4. Merge all annotations of a video into one.
5. Give labels that differ only in spelling, such as "Cyst" and "cyst", one name in all videos.

A `Listing` is passed along to collect the report for the user: the files that were skipped and why, and notes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonyms import pseudonym
from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.evidence import match_by_pixels
from medvid_standard.annotations.file_search import RootKind, find_annotation_files
from medvid_standard.annotations.files import (
    AnnotationFile,
    RecognisedFile,
    read_annotation_file,
)
from medvid_standard.annotations.image_numbers import detect_first_number, resolve_frame_numbers
from medvid_standard.annotations.joining import merge_annotations
from medvid_standard.annotations.label_spellings import choose_spellings, list_classes
from medvid_standard.annotations.names import AnnotationMatch, VideoMatcher
from medvid_standard.annotations.picture_clips import parse_image_name
from medvid_standard.annotations.shapes import Size
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.annotations.video_finder import VideoFinder
from medvid_standard.annotations.video_listing import holds_annotations, list_videos
from medvid_standard.datasets.listing import Listing

_NO_VIDEO_REASON = "it has shapes on a video or image that is not there: add that, or name the file after its video"


@dataclass(frozen=True)
class AnnotatedVideo:
    """A video with all its annotations.

    Attributes:
        case: the video, without masks.
        size: its height and width.
        annotation: the annotations of all files, merged and validated; it has no ``frames`` if there are none. Its
            ``classes`` are those of the whole folder, without the background, and so the same for all videos.
    """

    case: Case
    size: Size
    annotation: VideoAnnotation


class _Unmatched(NamedTuple):
    """An annotation whose video was not found."""

    file: AnnotationFile
    annotation: VideoAnnotation


def read_annotated_videos(listing: Listing, config: AnnotationsConfig) -> list[AnnotatedVideo]:
    """Return every video with its annotations, including the videos that have none.

    Args:
        listing: its root is a folder, one video, or one annotation file, whose videos are looked for in its folder. It
            receives the videos that cannot be read or are not there, and notes on what belongs to no video.
        config: the settings.

    Raises:
        DataError: if an annotation file is damaged, does not fit its video, or fits several; or none fits any.
    """
    root_kind = _classify_root(listing.root)
    # For landmarks, images are stills only if the user sets that; it is not detected.
    stills = (config.stills is True) if config.landmarks else config.stills
    index = list_videos(listing.root, stills)
    listing.skipped |= index.skipped
    listing.real_paths |= index.paths

    files = find_annotation_files(listing, root_kind, config.annotations)

    # The files that are found beside a single video may well be those of other videos.
    has_all_videos = root_kind != "video" or bool(config.annotations)
    matcher = VideoMatcher(VideoFinder(index.cases, has_all_videos=has_all_videos))
    matches, unmatched = _read_and_match(files, matcher, listing, landmarks=config.landmarks)
    is_nothing_annotated = all(match.annotation.is_blank for match in matches)
    if unmatched and has_all_videos and is_nothing_annotated:
        raise DataError(_explain_unmatched(unmatched[0].annotation, index, listing.root))
    if root_kind != "video":
        for file, annotation in unmatched:
            _skip_unmatched(file, annotation, index, listing)

    requested_labels = (*config.classes, *config.labels)
    name_by_spelling = choose_spellings([match.annotation for match in matches], requested_labels, listing.notes)
    videos = _merge_matches(matches, index.cases, config.mask_first_frame, name_by_spelling, listing)
    return _unify_labels(videos, requested_labels, name_by_spelling, listing.notes)


def _classify_root(root: Path) -> RootKind:
    if holds_annotations(root):
        return "annotation_file"
    return "video" if root.is_file() else "folder"


def _read_and_match(
    files: Sequence[RecognisedFile], matcher: VideoMatcher, listing: Listing, *, landmarks: bool
) -> tuple[list[AnnotationMatch], list[_Unmatched]]:
    """Read the files. Return the annotations that match a video, and the others."""
    matches: list[AnnotationMatch] = []
    unmatched: list[_Unmatched] = []
    for file, format_name in files:
        annotations = read_annotation_file(file, format_name, landmarks=landmarks)
        _report_notes_of_blanks(annotations, listing)
        file_matches, unmatched_annotations = matcher.match_annotations(file, annotations)
        matches += file_matches
        unmatched += [_Unmatched(file, annotation) for annotation in unmatched_annotations]
    return matches, unmatched


def _report_notes_of_blanks(annotations: Iterable[VideoAnnotation], listing: Listing) -> None:
    """Add the notes of annotations without frames or tags to the listing, each once."""
    notes = dict.fromkeys(note for annotation in annotations if annotation.is_blank for note in annotation.notes)
    listing.notes += [note for note in notes if note not in listing.notes]


def _skip_unmatched(file: AnnotationFile, annotation: VideoAnnotation, index: Index, listing: Listing) -> None:
    """Record why an annotation has no video. DICOM files are often named after patients, so they get pseudonyms."""
    if annotation.uids:
        name = pseudonym("file", file.name)
        listing.skipped[name] = "it is a Segmentation of DICOM files that are not there"
        listing.real_paths[name] = str(file)
        return

    video_name = annotation.video or annotation.image
    name = f"{video_name} in {file.name}" if video_name else pseudonym("file", file.name)
    uses_pseudonyms = bool(index.paths)  # pseudonym of a video → its real path
    if uses_pseudonyms:
        name = pseudonym("file", name)
        listing.skipped[name] = _NO_VIDEO_REASON
        listing.real_paths[name] = f"{file} ({video_name})" if video_name else str(file)
    else:
        listing.skipped.setdefault(name, _explain_unmatched(annotation, index, listing.root))


def _explain_unmatched(annotation: VideoAnnotation, index: Index, path: Path) -> str:
    """Return why an annotation has no video: the video cannot be read, or is not there."""
    annotated_path = Path((annotation.video or annotation.image).replace("\\", "/"))
    video_names = _guess_video_names(annotated_path)
    for video, reason in index.skipped.items():
        if strip_media_suffix(Path(video)) in video_names:
            return f"{annotation.file} has shapes on {annotated_path.name}, whose video cannot be read: {reason}"
    if annotation.uids:
        return f"{annotation.file} annotates DICOM files that are not at {path}. Add them."
    if annotation.image:
        return (
            f"{annotation.file} has shapes on the image {annotation.image}, which is no frame of a video at {path}. "
            "Add the images; those of a video file NAME.mp4 must be called NAME/000012.png or NAME_000012.png."
        )
    if name := annotation.video or annotation.task:
        return f"{annotation.file} has shapes on the video {name}, which is not at {path}. Add it under that name."
    return f"{annotation.file} does not say to which video it belongs. Give it the name of the video."


def _guess_video_names(annotated_path: Path) -> set[str]:
    """Return what the video of a file may be called: ``p1/scan_000012.png`` gives p1, scan and scan_000012."""
    stem = strip_media_suffix(annotated_path)
    names = {stem, annotated_path.parent.name}
    if name_and_number := parse_image_name(stem):
        video_name, _ = name_and_number
        names.add(video_name)
    return names - {""}


def _merge_matches(
    matches: Sequence[AnnotationMatch],
    cases: Sequence[Case],
    mask_first_frame: int,
    name_by_spelling: dict[str, str],
    listing: Listing,
) -> list[AnnotatedVideo]:
    """Find the frame of each matched image, and merge the annotations of each video. Unreadable ones are skipped.

    ``mask_first_frame`` is the number that image names give to the first frame; -1 if the user has not set it.
    """
    size_by_video = _read_sizes(cases, listing)
    readable_matches = [match for match in matches if match.video in size_by_video]
    matches_by_video = _confirm_by_pixels(readable_matches, cases, trusts_numbers=mask_first_frame >= 0)

    # A folder of images was listed as a video too. It is none if its images have all been matched to other videos.
    image_folders = {match.image_clip_match.video for match in matches if match.image_clip_match}
    folders_of_copies = image_folders - matches_by_video.keys()
    common_first_number = _detect_common_first_number(matches_by_video, cases)

    annotated_videos = []
    for video_index, size in size_by_video.items():
        if video_index in folders_of_copies:
            continue
        case = cases[video_index]
        video_matches = matches_by_video.get(video_index, [])
        video_matches = resolve_frame_numbers(video_matches, case, mask_first_frame, common_first_number)
        annotation = merge_annotations(video_matches, case, size, name_by_spelling)
        annotated_videos.append(AnnotatedVideo(case, size, annotation))
    return annotated_videos


def _read_sizes(cases: Sequence[Case], listing: Listing) -> dict[int, Size]:
    """Return the size of each readable video by its index, and report the others as skipped."""
    size_by_video = {}
    for video_index, case in enumerate(cases):
        with listing.skip_on_error(case.case_id):
            size_by_video[video_index] = image_size(case.streams["video"])
    return size_by_video


def _confirm_by_pixels(
    matches: Sequence[AnnotationMatch], cases: Sequence[Case], *, trusts_numbers: bool
) -> dict[int, list[AnnotationMatch]]:
    """Compare annotated images with their videos, and return the matches of each video.

    An image that is no frame of the video in its name moves to the folder of frames that contains it.
    """
    confirmed = []
    for video_index, video_matches in _group_by_video(matches).items():
        confirmed += match_by_pixels(video_matches, cases[video_index], trusts_numbers=trusts_numbers)
    return _group_by_video(confirmed)


def _group_by_video(matches: Iterable[AnnotationMatch]) -> dict[int, list[AnnotationMatch]]:
    groups: dict[int, list[AnnotationMatch]] = {}
    for match in matches:
        groups.setdefault(match.video, []).append(match)
    return groups


def _detect_common_first_number(
    matches_by_video: dict[int, list[AnnotationMatch]], cases: Sequence[Case]
) -> int | None:
    """Return whether image names count from 0 or 1, if some videos reveal that and they agree; else None."""
    first_numbers = {detect_first_number(matches, cases[video]) for video, matches in matches_by_video.items()}
    first_numbers.discard(None)
    return first_numbers.pop() if len(first_numbers) == 1 else None


def _unify_labels(
    videos: Sequence[AnnotatedVideo], requested: Sequence[str], known_spellings: dict[str, str], notes: list[Note]
) -> list[AnnotatedVideo]:
    """Give all videos the same list of classes, with one spelling for each label.

    ``known_spellings`` may be incomplete, since some annotations have labels only after they are fitted to their video.
    """
    annotations = [video.annotation for video in videos]
    name_by_spelling = known_spellings | choose_spellings(annotations, [*requested, *known_spellings.values()], notes)
    classes = tuple(dict.fromkeys(name_by_spelling.get(name, name) for name in list_classes(annotations)))
    return [
        replace(video, annotation=replace(video.annotation.rename(name_by_spelling), classes=classes))
        for video in videos
    ]
