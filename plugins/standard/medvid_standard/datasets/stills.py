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

Stills of one patient must stay in one split, so this module also recognises patient folders, such as ``patient7``.
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Final, Literal

import numpy as np
from PIL import Image

from medvid.cohort.notes import GUESSED_FRAMES
from medvid.media import frames as frame_files
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import list_folders
from medvid_standard.datasets.masks.mask_names import are_parallel, strip_roles
from medvid_standard.datasets.name_words import Words, split_words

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
_SAME_PATIENT_NOTE = Remark(
    "note", "Numbered folders of the same name are treated as one patient, whose clips all stay in one split."
)
_SEPARATE_PATIENTS_WARNING = (
    "Numbered folders of the same name are treated as different patients: if they are one patient, the result may be "
    "too optimistic."
)
BY_NAME: Final = "by-name"
Stills = bool | Literal["by-name"] | None
"""The values of ``dataset.stills``. None: detect stills. ``by-name``: detect them, but never by their similarity."""

VIDEO_ENDING = r"[_.](?i:mp4|avi|mov|mkv|webm|wmv|mpg)"
ADDED_BY_ROBOFLOW = r"_[A-Za-z]{3,4}\.rf\.\w+$"
_VIDEO_WORD = re.compile(r"(?<![a-z])(frame|frm|video|clip|cine|seq|sequence|mp4|avi|mov)s?(?![a-z])", re.IGNORECASE)
_ROBOFLOW_FRAME = re.compile(f"{VIDEO_ENDING}-[0-9]+{ADDED_BY_ROBOFLOW}")
"""How Roboflow names the frames that it takes from a video. They may lie a second apart, and look unrelated."""
_PATIENT_NUMBER = re.compile(r"(patient|case|subject)[-_ ]*#$", re.IGNORECASE)
_COLLECTION_WORD = re.compile(
    r"(class|grade|rads|fold|centre|center|site|hospital|batch|part|set)[-_ ]*#", re.IGNORECASE
)
_HOSPITAL = re.compile(r"(hospital|institution|site|centre|center)[-_ ]?([0-9]+|[a-z])", re.IGNORECASE)
_MAX_SAMPLES = 24
"""The largest number of images, or of pairs of consecutive images, that are sampled from a folder."""
_THUMBNAIL_SIDE = 32
"""The side of a thumbnail in pixels."""
_VISIBLE_CHANGE = 8
"""Unrelated images differ by at least this many grey levels in a quarter of their area."""
_MIN_STILLS_JUMP = 0.78
"""The smallest jump at which images are stills."""
_MIN_COLLECTION_JUMP = 0.3
"""The same for a *collection*, whose names suggest stills. It is lower: several views of one lesion may be in a row."""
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
    decision = STILLS_NOTE if stills is True else _classify_images(media, root, expects_clip, by_name=stills == BY_NAME)
    if decision is STILLS_NOTE:
        return [
            Media("frames", (path,), is_still=True, notes=(STILLS_NOTE,), error_message=media.error_message)
            for path in media.paths
        ]
    is_as_expected = expects_clip and decision is FRAMES_NOTE
    return [media if is_as_expected else replace(media, notes=(*media.notes, decision))]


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


def merge_same_name_patients(cases: Sequence[Case], root: Path, stills: Stills) -> list[Case]:
    """Assign one patient to the cases in numbered folders of the same name, and add a note about the decision.

    An example is ``benign/patient7`` and ``malignant/patient7``. Folders are not merged across hospitals or across the
    splits of a fixed split. Nor are they if there are fewer distinct names than parent folders: then the parents are
    the patients, and the numbered folders their visits.
    """
    namesake_groups = _group_by_folder_name(cases, root)
    parents = {folder.parent for folder_by_index in namesake_groups for folder in folder_by_index.values()}
    may_merge = stills != BY_NAME and len(parents) <= len(namesake_groups)
    merged = list(cases)
    for folder_by_index in namesake_groups:
        folders = set(folder_by_index.values())
        if len(folders) <= 1:
            continue
        is_in_one_split = len({cases[index].split or "train" for index in folder_by_index}) == 1
        hospitals = {folder: find_hospital(folder.parent) for folder in folders}
        for index, folder in folder_by_index.items():
            case = cases[index]
            if may_merge and is_in_one_split:
                merged[index] = _assign_patient(case, folder, hospitals)
            else:
                merged[index] = replace(case, notes=(*case.notes, _SEPARATE_PATIENTS_WARNING))
    return merged


def _group_by_folder_name(cases: Sequence[Case], root: Path) -> list[dict[int, PurePosixPath]]:
    """Return, for each name of a numbered folder, the cases in such a folder: index of the case → its folder."""
    group_folders = {case.group_id for case in cases if os.path.isdir(root / case.group_id)}
    folder_names = (Path(folder).name for folder in group_folders)
    numbered_names = {
        split_words(name) for name in folder_names if re.search("[0-9]", name) and not _VIDEO_WORD.search(name)
    }
    groups: dict[Words, dict[int, PurePosixPath]] = {}
    for index, case in enumerate(cases):
        group_path = PurePosixPath(case.group_id)
        matches = [folder for folder in (group_path, *group_path.parents) if split_words(folder.name) in numbered_names]
        # A patient that comes from a table or a DICOM header is left as it is.
        is_group_from_path = case.group_id in group_folders or case.group_id == case.case_id
        if matches and is_group_from_path:
            outermost_folder = matches[-1]
            groups.setdefault(split_words(outermost_folder.name), {})[index] = outermost_folder
    return list(groups.values())


def _assign_patient(case: Case, folder: PurePosixPath, hospitals: dict[PurePosixPath, str]) -> Case:
    """Return a case whose patient is the first folder of the same name in the same hospital.

    ``hospitals`` has the hospital of each folder that is named like the case's ``folder``. If one is unknown, all
    folders count as one hospital.
    """
    patient_folders = list(hospitals)
    if all(hospitals.values()):
        patient_folders = [other for other in hospitals if hospitals[other] == hospitals[folder]]
    has_other_hospitals = len(patient_folders) < len(hospitals)
    id_in_stored_runs = str(min(hospitals)) if has_other_hospitals else ""  # older runs merged across hospitals
    note = _SAME_PATIENT_NOTE if len(patient_folders) > 1 else _SEPARATE_PATIENTS_WARNING
    return replace(case, group_id=str(min(patient_folders)), listed_group=id_in_stored_runs, notes=(*case.notes, note))


def find_hospital(folder: PurePosixPath) -> str:
    """Return the component of a path that names a hospital, as ``site_A`` does; empty if there is none."""
    return next(filter(_HOSPITAL.fullmatch, folder.parts), "")


def make_grey_thumbnail(image: Array) -> Array:
    """Return a greyscale thumbnail, uint8 [32,32], of an image uint8 [H,W,3]."""
    return np.asarray(
        Image.fromarray(image).convert("L").resize((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE), Image.Resampling.BOX)
    )


def _hide_numbers(name: str) -> str:
    """Replace each number by ``#``: ``p12_3`` gives ``p#_#``."""
    return re.sub(r"[0-9]+", "#", name)


def _classify_images(media: Media, root: Path, expects_clip: bool, by_name: bool) -> Remark:
    """Return `STILLS_NOTE`, `FRAMES_NOTE` or `GUESSED_FRAMES`. The first rule that applies decides.

    | evidence | example | decision |
    | --- | --- | --- |
    | frames that Roboflow took from a video | ``a_mp4-3_jpg.rf.1f.jpg`` | frames |
    | more image sizes than a video can have | | stills |
    | a word for video in the name | ``frame_001.png``, ``clip2/1.png`` | frames |
    | a few images of different sizes | | stills |
    | names of stills, and a large jump | ``smith.png``, ``jones.png`` | stills |
    | none of these | | by content, or frames if ``by_name`` |
    """
    paths = media.paths
    folder = media.origin.absolute()
    num_sizes = _count_image_sizes(paths)
    are_roboflow_frames = media.label and all(_ROBOFLOW_FRAME.search(path.stem) for path in paths)
    if are_roboflow_frames and num_sizes == 1 and not by_name:
        return FRAMES_NOTE

    has_individual_names = _have_individual_names(paths)
    max_video_sizes = 1 if has_individual_names else 2  # a video may have a faulty frame, which is refused later
    if num_sizes > max_video_sizes:
        return STILLS_NOTE
    if not has_individual_names and _VIDEO_WORD.search(f"{folder.name} {paths[0].stem}"):
        return FRAMES_NOTE

    is_numbered_like_video = re.search("[0-9]", media.label) or find_numbered_folder(media.origin, root)
    has_few_images = len(paths) < _MIN_TYPICAL_FRAMES
    is_video_by_name = by_name and is_numbered_like_video
    if num_sizes > 1 and has_few_images and not is_video_by_name:
        return STILLS_NOTE

    names_suggest_stills = has_individual_names or not (has_few_images or is_numbered_like_video)
    if names_suggest_stills and not expects_clip:
        is_collection = has_individual_names or _is_beside_mask_folder(folder)
        min_jump = _MIN_COLLECTION_JUMP if is_collection else _MIN_STILLS_JUMP
        if _measure_jump(paths) >= min_jump:
            return STILLS_NOTE
    return FRAMES_NOTE if by_name else _classify_by_content(paths)


def _count_image_sizes(paths: Sequence[Path]) -> int:
    """Return the number of different sizes in a sample of the images."""
    sizes = set()
    for path in paths[:: 1 + len(paths) // _MAX_SAMPLES]:
        with suppress(DataError):  # a damaged image is reported when it is read
            sizes.add(frame_files.size(str(path)))
    return len(sizes)


def _have_individual_names(paths: Sequence[Path]) -> bool:
    """Return whether most names differ in more than their numbers, or all number patients, as ``case_12`` does."""
    patterns = {_hide_numbers(path.stem) for path in paths}
    return len(patterns) > max(2, len(paths) / 2) or all(map(_PATIENT_NUMBER.search, patterns))


def _is_beside_mask_folder(folder: Path) -> bool:
    """Return whether a folder is only called ``images`` or the like, and is paired with a folder such as ``masks``."""
    return not strip_roles(folder.name) and are_parallel(list_folders(folder.parent))


def _classify_by_content(paths: Sequence[Path]) -> Remark:
    """Return `FRAMES_NOTE` for similar neighbours, `STILLS_NOTE` for unrelated ones, else `GUESSED_FRAMES`."""
    similarity = _measure_similarity(paths)
    if similarity >= _MIN_FRAME_SIMILARITY:
        return FRAMES_NOTE
    jump = _measure_jump(paths) if len(paths) >= _MIN_IMAGES_FOR_JUMP else 1.0
    if similarity < _MAX_UNRELATED_SIMILARITY and jump >= _MIN_STILLS_JUMP:
        return STILLS_NOTE
    return GUESSED_FRAMES if jump >= _MIN_COLLECTION_JUMP else FRAMES_NOTE


def _read_neighbours(paths: Sequence[Path], max_pairs: int) -> Array:
    """Return zero-mean thumbnails of pairs of consecutive images, sampled evenly over the folder, [N,2,32,32]."""
    readable = []
    for start in range(0, len(paths) - 1, 1 + len(paths) // max_pairs):
        with suppress(DataError):
            readable.append(
                [make_grey_thumbnail(frame_files.read_image(str(path))) for path in paths[start : start + 2]]
            )
    pairs = np.array(readable, float).reshape(-1, 2, _THUMBNAIL_SIDE, _THUMBNAIL_SIDE)
    centred: Array = pairs - pairs.mean((2, 3), keepdims=True)
    return centred


def _differ_visibly(pairs: Array, min_change: float) -> bool:
    """Return whether consecutive images differ by ``min_change`` in a quarter of their area, and not only by noise."""
    steps = pairs[:, 1] - pairs[:, 0]
    if len(steps) == 0:
        return False
    noise = _measure_change(np.diff(steps))  # between adjacent pixels
    return _measure_change(steps) >= max(min_change, noise)


def _measure_similarity(paths: Sequence[Path]) -> float:
    """Return the correlation of neighbours, in brightness and in detail, at the best small shift; 1 without change."""
    import cv2  # listing most data needs neither
    from scipy import ndimage

    pairs = _read_neighbours(paths, max_pairs=5)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE / 2):
        return 1.0
    detail = pairs - ndimage.uniform_filter(pairs, (1, 1, 3, 3))
    brightness_and_detail = np.stack([pairs, detail], 1).astype(np.float32)
    # The second crop is 4 pixels smaller than the first, so shifts of up to 2 pixels are tried: [N,2,5,5].
    correlations = [
        [cv2.matchTemplate(first[2:-2, 2:-2], second[4:-4, 4:-4], cv2.TM_CCOEFF_NORMED) for first, second in pair]
        for pair in brightness_and_detail
    ]
    return float(np.median(np.mean(correlations, 1).max((1, 2))))


def _measure_jump(paths: Sequence[Path]) -> float:
    """Return the difference of consecutive images relative to that of any two; 0 if it is slight or only noise."""
    pairs = _read_neighbours(paths, _MAX_SAMPLES)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE):
        return 0.0
    earlier, later = np.triu_indices(len(pairs), min(1, len(pairs) - 1))  # every combination of two sampled pairs
    neighbour_change = _measure_change(pairs[:, 1] - pairs[:, 0])
    distant_change = _measure_change(pairs[later, 1] - pairs[earlier, 0])
    return neighbour_change / max(1.0, distant_change)


def _measure_change(differences: Array) -> float:
    """Return the median, over difference images [N,H,W], of the upper quartile of the absolute values."""
    return float(np.median(np.quantile(np.abs(differences), 0.75, axis=(1, 2))))
