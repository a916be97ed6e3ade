"""Decide whether a folder of images holds unrelated images (*stills*) or the frames of a video.

```text
video7/frame_001.png, frame_002.png, …     → one clip: the names suggest a video
benign/smith.png, jones.png, …             → one clip per image, if the images differ in size or look unrelated
```

`divide_stills` decides by image sizes and file names first, and then by two measures of the content. The decision is
one of three notes: `STILLS_NOTE`, `FRAMES_NOTE`, or `GUESSED_FRAMES` if it is uncertain. The measures are:

- The *similarity* is the correlation of consecutive images.
- The *jump* is the difference between consecutive images, relative to that between any two. It is near 0 for a video,
  and near 1 for stills.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Literal

from medvid.cohort.notes import GUESSED_FRAMES
from medvid.media import frames as frame_files
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import list_folders
from medvid_standard.datasets.image_similarity import MAX_SAMPLES, measure_jump, measure_similarity
from medvid_standard.datasets.masks.mask_names import are_parallel, strip_roles

STILLS_NOTE = Remark(
    "note",
    "The images are read as separate stills; if they are frames of a video, set dataset.stills=false.",
    code="stills",
)
FRAMES_NOTE = Remark(
    "note",
    "The images are read as frames of a video; if they are separate stills, set dataset.stills=true.",
    code="frames",
)
DECISION_CODES = (STILLS_NOTE.code, FRAMES_NOTE.code, GUESSED_FRAMES.code)

BY_NAME: Final = "by-name"
Stills = bool | Literal["by-name"] | None
"""The values of ``dataset.stills``. None: detect stills. ``by-name``: detect them, but never by their similarity."""

VIDEO_ENDING = r"[_.](?i:mp4|avi|mov|mkv|webm|wmv|mpg)"
ADDED_BY_ROBOFLOW = r"_[A-Za-z]{3,4}\.rf\.\w+$"  # "_jpg.rf.1f" in "a_mp4-3_jpg.rf.1f"
_ROBOFLOW_FRAME = re.compile(f"{VIDEO_ENDING}-[0-9]+{ADDED_BY_ROBOFLOW}")
"""How Roboflow names the frames that it takes from a video. They may lie a second apart, and look unrelated."""
VIDEO_WORD = re.compile(r"(?<![a-z])(frame|frm|video|clip|cine|seq|sequence|mp4|avi|mov)s?(?![a-z])", re.IGNORECASE)
_PATIENT_NUMBER = re.compile(r"(patient|case|subject)[-_ ]*#$", re.IGNORECASE)  # "#" is a number, see `_hide_numbers`
_COLLECTION_WORD = re.compile(
    r"(class|grade|rads|fold|centre|center|site|hospital|batch|part|set)[-_ ]*#", re.IGNORECASE
)

_MIN_STILLS_JUMP = 0.78
"""The smallest jump at which images are stills."""
_MIN_WEAK_STILLS_JUMP = 0.3
"""The same if the names clearly suggest stills. It is lower: several views of one lesion may be in a row."""
_MAX_UNRELATED_SIMILARITY = 0.44
"""Below this similarity, consecutive images are unrelated."""
_MIN_FRAME_SIMILARITY = 0.8
"""Below this similarity, consecutive images may be the same view of different patients."""
_MIN_IMAGES_FOR_JUMP = 10
"""With at least this many images, the jump distinguishes a fast video from unrelated stills."""
_MIN_TYPICAL_FRAMES = 4
"""With fewer images, two different sizes already indicate stills, and the jump alone does not."""


def divide_stills(media: Media, root: Path, stills: Stills, expects_clip: bool = False) -> list[Media]:
    """Return one clip per image if the images are stills, and otherwise the one clip. A note records the decision.

    Args:
        media: a clip of any kind. Its label, if any, is the common prefix of the names of its images.
        root: the folder of the data.
        stills: the setting ``dataset.stills``.
        expects_clip: whether the layout expects a clip here, so that only strong evidence makes the images stills.
    """
    is_image_sequence = media.reader == "frames" and len(media.paths) != 1
    is_declared_video = stills is False or (expects_clip and stills == BY_NAME)
    if not is_image_sequence or is_declared_video:
        return [media]
    if stills is True:
        decision = STILLS_NOTE
    else:
        decision = _classify_images(media, root, expects_clip=expects_clip, by_name=stills == BY_NAME)

    if decision is STILLS_NOTE:
        return [
            Media("frames", (path,), is_still=True, notes=(STILLS_NOTE,), error_message=media.error_message)
            for path in media.paths
        ]
    if decision is FRAMES_NOTE and expects_clip:  # as expected, so it needs no note
        return [media]
    return [replace(media, notes=(*media.notes, decision))]


def _classify_images(media: Media, root: Path, *, expects_clip: bool, by_name: bool) -> Remark:
    """Return `STILLS_NOTE`, `FRAMES_NOTE` or `GUESSED_FRAMES`. The first rule that applies decides."""
    paths = media.paths
    folder = media.origin.absolute()
    num_sizes = _count_image_sizes(paths)

    # 1. Roboflow took the images from a video: a_mp4-3_jpg.rf.1f.jpg.
    are_roboflow_frames = media.label and all(_ROBOFLOW_FRAME.search(path.stem) for path in paths)
    if are_roboflow_frames and num_sizes == 1 and not by_name:
        return FRAMES_NOTE

    # 2. The names are those of separate images: smith.png, jones.png.
    if _have_individual_names(paths):
        if num_sizes > 1:
            return STILLS_NOTE
        if not expects_clip and measure_jump(paths) >= _MIN_WEAK_STILLS_JUMP:
            return STILLS_NOTE
        return FRAMES_NOTE if by_name else _classify_by_content(paths)

    # 3. There are more sizes than a video can have. It may have two, with a faulty frame that is refused later.
    if num_sizes > 2:
        return STILLS_NOTE

    # 4. The name has a word for video: frame_001.png, clip2/1.png.
    if VIDEO_WORD.search(f"{folder.name} {paths[0].stem}"):
        return FRAMES_NOTE

    # 5. A few images have different sizes.
    is_numbered_like_video = re.search("[0-9]", media.label) or find_numbered_folder(media.origin, root)  # p7/1.png
    has_few_images = len(paths) < _MIN_TYPICAL_FRAMES
    is_video_by_name = by_name and is_numbered_like_video
    if has_few_images and num_sizes > 1 and not is_video_by_name:
        return STILLS_NOTE

    # 6. Nothing suggests a video, and the jump is large.
    if not has_few_images and not is_numbered_like_video and not expects_clip:
        min_jump = _MIN_WEAK_STILLS_JUMP if _is_beside_mask_folder(folder) else _MIN_STILLS_JUMP
        if measure_jump(paths) >= min_jump:
            return STILLS_NOTE

    return FRAMES_NOTE if by_name else _classify_by_content(paths)


def _count_image_sizes(paths: Sequence[Path]) -> int:
    """Return the number of different sizes in a sample of the images."""
    sizes = set()
    for path in paths[:: 1 + len(paths) // MAX_SAMPLES]:
        with suppress(DataError):  # a damaged image is reported when it is read
            sizes.add(frame_files.size(str(path)))
    return len(sizes)


def _have_individual_names(paths: Sequence[Path]) -> bool:
    """Return whether most names differ in more than their numbers, or all number patients, as ``case_12`` does."""
    patterns = {_hide_numbers(path.stem) for path in paths}
    return len(patterns) > max(2, len(paths) / 2) or all(map(_PATIENT_NUMBER.search, patterns))


def _hide_numbers(name: str) -> str:
    """Replace each number by ``#``: ``p12_3`` gives ``p#_#``."""
    return re.sub(r"[0-9]+", "#", name)


def find_numbered_folder(folder: Path, root: Path) -> Path | None:
    """Return the folder of a video or patient, or None: a folder with a sibling whose name differs only in numbers.

    Both ``p7`` and ``p7/images`` give ``p7`` if ``p8`` exists. Names such as ``class1`` or ``fold2`` do not count.
    """
    is_only_named_by_content = not strip_roles(folder.name)  # such as "images"
    if is_only_named_by_content:
        folder = folder.parent
    pattern = _hide_numbers(folder.name)
    has_number = pattern != folder.name
    if root not in folder.parents or not has_number or _COLLECTION_WORD.search(pattern):
        return None
    siblings = (path for path in folder.parent.iterdir() if path != folder)
    return folder if any(_hide_numbers(path.name) == pattern for path in siblings) else None


def _is_beside_mask_folder(folder: Path) -> bool:
    """Return whether a folder is only called ``images`` or the like, and is paired with a folder such as ``masks``."""
    return not strip_roles(folder.name) and are_parallel(list_folders(folder.parent))


def _classify_by_content(paths: Sequence[Path]) -> Remark:
    """Return `FRAMES_NOTE` for similar neighbours, `STILLS_NOTE` for unrelated ones, else `GUESSED_FRAMES`."""
    similarity = measure_similarity(paths)
    if similarity >= _MIN_FRAME_SIMILARITY:
        return FRAMES_NOTE
    are_unrelated = similarity < _MAX_UNRELATED_SIMILARITY
    if len(paths) < _MIN_IMAGES_FOR_JUMP:
        return STILLS_NOTE if are_unrelated else GUESSED_FRAMES

    jump = measure_jump(paths)
    if are_unrelated and jump >= _MIN_STILLS_JUMP:
        return STILLS_NOTE
    return GUESSED_FRAMES if jump >= _MIN_WEAK_STILLS_JUMP else FRAMES_NOTE
