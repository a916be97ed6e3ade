"""Find the videos of a folder, and attach their annotations to them.

`read_annotated_videos` does this in five steps:

1. List the videos: video files, DICOM files and folders of frames (`list_videos`).
2. Find the annotation files, and read each into `VideoAnnotation` objects: the annotations of one video or image
    (`files`).
3. Match each annotation to a video by name (`names`) and, for an image saved from a video, by its pixels (`evidence`).
4. Merge all annotations of a video into one (`joining`).
5. Give labels that differ only in spelling, such as "Cyst" and "cyst", one name in all videos.

A `Listing` is passed along to collect the report for the user: the files that were skipped and why, and notes.
"""

import functools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers import image_size
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.evidence import match_by_pixels
from medvid_standard.annotations.files import (
    FORMATS,
    AnnotationFile,
    RecognisedFile,
    iter_annotation_files,
    iter_candidate_files,
    read_annotation_file,
)
from medvid_standard.annotations.image_numbers import detect_first_number, resolve_frame_numbers
from medvid_standard.annotations.joining import merge_annotations
from medvid_standard.annotations.names import AnnotationMatch, VideoMatcher
from medvid_standard.annotations.picture_clips import divide_folder, join_splits, parse_image_name
from medvid_standard.annotations.shapes import Size
from medvid_standard.annotations.video_annotation import NON_OBJECT_LABELS, VideoAnnotation, normalise_label
from medvid_standard.annotations.video_finder import VideoFinder
from medvid_standard.datasets.clips import Media, list_clips
from medvid_standard.datasets.folders import is_output_folder, list_files, list_folders
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.stills import Stills, divide_stills, merge_same_name_patients
from medvid_standard.formats.dicom import is_segmentation
from medvid_standard.tables.spellings import group_spellings
from medvid_standard.tables.spellings import quote_spellings as list_spellings

_NO_VIDEO_REASON = "it has shapes on a video or image that is not there: add that, or name the file after its video"
_UNREADABLE_REASON = "it may hold annotations, and cannot be read: export or copy it again"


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


def read_annotated_videos(listing: Listing, config: AnnotationsConfig) -> list[AnnotatedVideo]:
    """Return every video with its annotations, including the videos that have none.

    Args:
        listing: its root is a folder, one video, or one annotation file, whose videos are looked for in its folder. It
            receives the videos that cannot be read or are not there, and notes on what belongs to no video.
        config: the settings.

    Raises:
        DataError: if an annotation file is damaged, does not fit its video, or fits several; or none fits any.
    """
    root = listing.root
    is_annotation_file = holds_annotations(root)
    is_one_video = root.is_file() and not is_annotation_file  # the files beside it may well be those of other videos
    # For landmarks, images are stills only if the user sets that; it is not detected.
    stills = (config.stills is True) if config.landmarks else config.stills
    index = list_videos(root, stills)
    listing.skipped |= index.skipped
    listing.real_paths |= index.paths

    are_files_named = bool(config.annotations) or is_annotation_file
    if are_files_named:
        files = _list_given_files(_locate_annotations(config.annotations, root) if config.annotations else root)
    elif is_one_video:
        unreported_listing = Listing(root.parent, listing.layout)
        files = _find_files(iter_candidate_files(root.parent, recursive=False), unreported_listing)
    else:
        files = _find_files(iter_candidate_files(root), listing)

    finder = VideoFinder(index.cases, has_all_videos=are_files_named or not is_one_video)
    matches, unmatched = _read_and_match(files, VideoMatcher(finder), listing, landmarks=config.landmarks)
    has_matched_annotations = any(not match.annotation.is_blank for match in matches)
    if unmatched and finder.has_all_videos and not has_matched_annotations:
        _, first_unmatched = unmatched[0]
        raise DataError(_explain_unmatched(first_unmatched, index, root))
    if not is_one_video:
        for file, annotation in unmatched:
            _skip_unmatched(file, annotation, index, listing)

    requested_labels = (*config.classes, *config.labels)
    canonical_labels = _choose_spellings([match.annotation for match in matches], requested_labels, listing.notes)
    videos = _merge_matches(matches, index.cases, config.mask_first_frame, canonical_labels, listing)
    return _unify_labels(videos, requested_labels, canonical_labels, listing.notes)


def _read_and_match(
    files: Sequence[RecognisedFile], matcher: VideoMatcher, listing: Listing, *, landmarks: bool
) -> tuple[list[AnnotationMatch], list[tuple[AnnotationFile, VideoAnnotation]]]:
    """Read the files. Return the annotations that match a video, and the others with their files."""
    matches: list[AnnotationMatch] = []
    unmatched: list[tuple[AnnotationFile, VideoAnnotation]] = []
    for file, format_name in files:
        annotations = read_annotation_file(file, format_name, landmarks=landmarks)
        blank_notes = dict.fromkeys(
            note for annotation in annotations if annotation.is_blank for note in annotation.notes
        )
        listing.notes += [note for note in blank_notes if note not in listing.notes]
        file_matches, unmatched_annotations = matcher.match_annotations(file, annotations)
        matches += file_matches
        unmatched += [(file, annotation) for annotation in unmatched_annotations]
    return matches, unmatched


def _unify_labels(
    videos: Sequence[AnnotatedVideo], requested: Sequence[str], known_spellings: dict[str, str], notes: list[Note]
) -> list[AnnotatedVideo]:
    """Give all videos the same list of classes, with one spelling for each label.

    ``known_spellings`` may be incomplete, since some annotations have labels only after they are fitted to their video.
    """
    annotations = [video.annotation for video in videos]
    canonical_labels = known_spellings | _choose_spellings(annotations, [*requested, *known_spellings.values()], notes)
    classes = tuple(dict.fromkeys(canonical_labels.get(name, name) for name in _list_classes(annotations)))
    return [
        replace(video, annotation=replace(video.annotation.rename(canonical_labels), classes=classes))
        for video in videos
    ]


def _merge_matches(
    matches: Sequence[AnnotationMatch],
    cases: Sequence[Case],
    mask_first_frame: int,
    canonical_labels: dict[str, str],
    listing: Listing,
) -> list[AnnotatedVideo]:
    """Find the frame of each matched image, and merge the annotations of each video. Unreadable ones are skipped."""
    sizes: dict[int, Size] = {}  # of the readable videos, by their index
    for video_index, case in enumerate(cases):
        with listing.skip_on_error(case.case_id):
            sizes[video_index] = image_size(case.streams["video"])

    matched_by_name = _group_by_video(match for match in matches if match.video in sizes)
    matched_by_pixels = []
    for video_index, video_matches in matched_by_name.items():
        matched_by_pixels += match_by_pixels(video_matches, cases[video_index], trusts_numbers=mask_first_frame >= 0)
    matches_by_video = _group_by_video(matched_by_pixels)

    # Clips of loose images that turned out to be copies of a video's frames are no videos themselves.
    image_clips = {match.image_clip_match.video for match in matches if match.image_clip_match}
    copied_clips = image_clips - matches_by_video.keys()
    default_first = _detect_common_first_number(matches_by_video, cases)

    annotated_videos = []
    for video_index, size in sizes.items():
        if video_index not in copied_clips:
            case = cases[video_index]
            video_matches = matches_by_video.get(video_index, [])
            video_matches = resolve_frame_numbers(video_matches, case, mask_first_frame, default_first)
            annotation = merge_annotations(video_matches, case, size, canonical_labels)
            annotated_videos.append(AnnotatedVideo(case, size, annotation))
    return annotated_videos


def _detect_common_first_number(
    matches_by_video: dict[int, list[AnnotationMatch]], cases: Sequence[Case]
) -> int | None:
    """Return whether image names count from 0 or 1, if some videos reveal that and they agree; else None."""
    first_numbers = {detect_first_number(matches, cases[video]) for video, matches in matches_by_video.items()}
    first_numbers.discard(None)
    return first_numbers.pop() if len(first_numbers) == 1 else None


def _group_by_video(matches: Iterable[AnnotationMatch]) -> dict[int, list[AnnotationMatch]]:
    groups: dict[int, list[AnnotationMatch]] = {}
    for match in matches:
        groups.setdefault(match.video, []).append(match)
    return groups


def _choose_spellings(
    annotations: Sequence[VideoAnnotation], requested: Sequence[str], notes: list[Note]
) -> dict[str, str]:
    """Map each spelling of a class or tag to a canonical one: the requested spelling, or else the commonest.

    Spellings that are merged are reported in ``notes``.
    """
    canonical: dict[str, str] = {}
    shape_labels = [shape.label for annotation in annotations for shape in annotation.shapes]
    shape_labels = [label for label in shape_labels if normalise_label(label) not in NON_OBJECT_LABELS]
    class_labels = [*shape_labels, *_list_classes(annotations)]
    tag_labels = [tag.label for annotation in annotations for tag in annotation.tags]
    for labels in (class_labels, tag_labels):
        for group in group_spellings([*labels, *requested]):
            requested_spellings = [text for text in group if text in requested]
            if len(requested_spellings) > 1:  # the user wants them as separate classes
                continue
            used_spellings = [text for text in group if text in labels]
            name = (requested_spellings or group)[0]
            canonical |= dict.fromkeys(used_spellings, name)
            if len(used_spellings) > 1 and (note := _describe_spellings(used_spellings, name)) not in notes:
                notes.append(note)
    return canonical


def _describe_spellings(variants: Sequence[str], name: str) -> str:
    return (
        f"The labels {list_spellings(sorted(variants))} are treated as one name, {name!r}; if they are separate "
        "classes, list all in dataset.classes, or tags in dataset.labels."
    )


def _skip_unmatched(file: AnnotationFile, annotation: VideoAnnotation, index: Index, listing: Listing) -> None:
    """Record why an annotation has no video. Beside DICOM files, often named after patients, it uses pseudonyms."""
    video = annotation.video or annotation.image
    name = f"{video} in {file.name}" if video and not annotation.uids else pseudonym("file", file.name)
    if annotation.uids:
        listing.skipped[name] = "it is a Segmentation of DICOM files that are not there"
        listing.real_paths[name] = str(file)
    elif index.paths:  # the index has real paths only where its names are pseudonyms
        name = pseudonym("file", name)
        listing.skipped[name] = _NO_VIDEO_REASON
        listing.real_paths[name] = f"{file} ({video})" if video else str(file)
    else:
        listing.skipped.setdefault(name, _explain_unmatched(annotation, index, listing.root))


def holds_annotations(path: Path) -> bool:
    """Whether this is an annotation file, or an archive with one.

    Raises:
        DataError: if it is a file that cannot be opened.
    """
    return path.is_file() and next(iter_annotation_files(path), None) is not None


def find_video_folder(path: Path) -> Path:
    """Return where the videos of an annotation file are: in its folder or, if that has only such files, one above."""
    folder = path.parent
    has_no_media = not (list_folders(folder) or list_clips(folder, volumes=True) or list_files(folder, IMAGES))
    return folder.parent if has_no_media and folder.name.lower() in ("annotations", "labels") else folder


def list_videos(path: Path, stills: Stills = None) -> Index:
    """List the videos of a folder, of an annotation file's folder, or of one file, under the names `predict` uses.

    Raises:
        DataError: if there is none.
    """
    root = find_video_folder(path) if holds_annotations(path) else path
    divide = functools.partial(_find_clips, root=root, stills=stills)
    # Images directly in the root, with no video file beside them, may be frames themselves.
    has_top_level_images = root.is_dir() and bool(list_files(root, IMAGES)) and not list_clips(root, volumes=True)
    try:
        index = list_videos_at(root, nested=True, volumes=True, divide=divide, by_recording=False)
    except DataError as error:
        if not root.is_dir():
            raise
        if not has_top_level_images:
            raise DataError(
                f"{root} holds no video and no folder of frames. Put the videos beside their annotation files, and "
                "unpack an archive that holds images; or give the folder of the videos, and name the annotations apart."
            ) from error
        index = Index(cases=(), outputs=())
    cases = [case for case in index.cases if not _is_in_output_folder(Path(case.streams["video"].paths[0]), root)]

    if has_top_level_images and not cases:  # the root itself is the folder of frames
        index = list_videos_at(root, divide=divide, by_recording=False)
        cases = list(index.cases)
    elif has_top_level_images and _has_annotated_images(root):  # else they are previews or screenshots
        top_level_cases = list_videos_at(root, divide=divide, by_recording=False).cases
        cases = [*top_level_cases, *cases]
    if root.is_dir():
        return replace(index, cases=tuple(merge_same_name_patients(join_splits(cases, root), root, stills)))
    return replace(index, cases=tuple(cases))


def _has_annotated_images(folder: Path) -> bool:
    """Whether an image directly in a folder has an annotation file of its own: ``a.png`` and ``a.json``."""
    return any(holds_annotations(image.with_suffix(".json")) for image in list_files(folder, IMAGES))


def _find_clips(media: Media, root: Path, stills: Stills) -> list[Media]:
    """Return the clips in a file or a folder of images. A DICOM Segmentation is an annotation, and holds none."""
    if media.reader == "frames":
        return [divided_clip for clip in divide_folder(media) for divided_clip in divide_stills(clip, root, stills)]
    return [] if media.reader == "dicom" and is_segmentation(str(media.paths[0])) else [media]


def _is_in_output_folder(file: Path, root: Path) -> bool:
    """Whether a file lies in the folder of a run or of predictions, somewhere below ``root``."""
    return any(is_output_folder(root / folder) for folder in file.relative_to(root).parents[:-1])


def _locate_annotations(text: str, root: Path) -> Path:
    """Return the file or folder that ``dataset.annotations`` names."""
    path = Path(text).expanduser()
    folder = root if root.is_dir() else root.parent
    existing = {candidate.resolve() for candidate in (folder / path, path) if candidate.exists()}
    if len(existing) > 1:
        raise ConfigError(
            f"dataset.annotations={text} may be {' or '.join(sorted(map(str, existing)))}. Give the full path."
        )
    if not existing:
        raise DataError(f"There is no file or folder {path.absolute()} with annotations. Check the path.")
    return existing.pop()


def _list_given_files(source: Path) -> list[RecognisedFile]:
    """Return the annotation files in a file, archive or folder that the user has named."""
    paths = iter_candidate_files(source, include_outputs=True) if source.is_dir() else [source]
    if files := [file for path in paths for file in iter_annotation_files(path)]:
        return files
    raise DataError(f"{source} holds no annotations in a known format ({', '.join(FORMATS)}).")


def _find_files(paths: Iterable[Path], listing: Listing) -> list[RecognisedFile]:
    """Return the annotation files among some paths, and report those that are unreadable or of no known format."""
    pseudonymises_names = bool(listing.real_paths)
    files: list[RecognisedFile] = []
    unknown_format_paths = []
    for path in paths:
        try:
            path_files = list(iter_annotation_files(path))
        except DataError as error:
            if pseudonymises_names:
                name = pseudonym("file", path.name)
                listing.real_paths[name] = str(path)
                listing.skipped[name] = _UNREADABLE_REASON
            else:
                name = path.name if path.name not in listing.skipped else f"{path.parent.name}/{path.name}"
                listing.skipped[name] = str(error)
            continue
        files += path_files
        if not path_files and path.suffix.lower() in (".json", ".xml", ".zip"):
            unknown_format_paths.append(path.relative_to(listing.root).as_posix())
    if unknown_format_paths:
        description = (
            f"{len(unknown_format_paths)} file(s)" if pseudonymises_names else join_truncated(unknown_format_paths)
        )
        listing.inform(f"Some files are not read, since they are in no known annotation format: {description}.")
    return files


def _explain_unmatched(annotation: VideoAnnotation, index: Index, path: Path) -> str:
    """Return why an annotation has no video: the video cannot be read, or is not there."""
    annotated_path = Path((annotation.video or annotation.image).replace("\\", "/"))
    stem = strip_media_suffix(annotated_path)
    names = {stem, annotated_path.parent.name}  # what its video may be called
    if video_and_number := parse_image_name(stem):
        names.add(video_and_number[0])
    names.discard("")
    for video, reason in index.skipped.items():
        if strip_media_suffix(Path(video)) in names:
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


def _list_classes(annotations: Sequence[VideoAnnotation]) -> tuple[str, ...]:
    """Return the declared classes in the order of their files, then all others in alphabetical order."""
    declared = [name for classes in dict.fromkeys(annotation.classes for annotation in annotations) for name in classes]
    used = {shape.label for annotation in annotations for shape in annotation.shapes}
    return tuple(
        name for name in dict.fromkeys((*declared, *sorted(used))) if normalise_label(name) not in NON_OBJECT_LABELS
    )
