"""Tell copies of one recording from two subjects among the cases of one data set, by reading their frames.

A *sketch* is the thumbnails of a video, as text. *Probes* are the frames at a video's quartiles. A *candidate* is a
pair of videos with nearly the same thumbnails. A *common scene* is a picture that many videos resemble.

A candidate is verified only if the data list it as two patients, or if it comes from a fixed camera. All others count
as copies. A verified candidate is *refuted* (it shows two subjects) if something moves in only one of its videos, or if
they differ in a region wider than the stroke of a caliper or a letter. In a common scene, a region of any width counts.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np
from PIL import Image

from medvid.cohort.duplicate_verification.differences import FRAME_SCALE, find_differences
from medvid.cohort.duplicate_verification.sketches import (
    FIXED_CAMERA_FRACTION,
    measure_distance,
    sketches_show_two_subjects,
)
from medvid.cohort.file_cache import compute_cached
from medvid.cohort.near_duplicates import choose_probes, decode_sketch, find_common_scenes, find_copies
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images
from medvid_core.errors import DataError

_MAX_IMAGE_SIDE = 256
_NEIGHBOUR_FRAMES = 2
"""In long videos, this many frames on each side of a probe are read, since a copy may have another frame rate."""
_MAX_REFUTATIONS = 4
"""After this many candidates of a case prove to be other subjects, its less similar ones are refuted unread."""
_MAX_STROKE_FRACTION = 0.02
"""The widest stroke of a caliper or a letter, as a fraction of the image's side."""


class VerifiedCopies(NamedTuple):
    """The result of verifying the near-duplicate candidates among some cases.

    Attributes:
        pairs: indices of cases, the lower first, that connect all copies of a recording.
        ambiguous_indices: indices of the cases whose thumbnails cannot be told from those of another subject.
    """

    pairs: list[tuple[int, int]]
    ambiguous_indices: set[int]


def find_copied_cases(cases: Sequence[Case], has_given_ids: Sequence[bool]) -> VerifiedCopies:
    """Return the copies among sketched cases of different groups.

    ``has_given_ids`` marks the cases whose group is a real patient id.
    """
    sketches = [case.sketch for case in cases]
    candidates = [
        (first, second) for first, second in find_copies(sketches) if cases[first].group_id != cases[second].group_id
    ]
    common_scenes = find_common_scenes(sketches) if candidates else {}  # index → the fraction of cases like it
    fixed_camera_indices = {index for index, fraction in common_scenes.items() if fraction >= FIXED_CAMERA_FRACTION}

    def needs_verification(pair: tuple[int, int]) -> bool:
        is_fixed_camera = not fixed_camera_indices.isdisjoint(pair)
        return is_fixed_camera or all(has_given_ids[index] for index in pair)

    pairs_to_verify = list(filter(needs_verification, candidates))
    refuted_pairs, ambiguous_indices = _refute_pairs(pairs_to_verify, cases, common_scenes)
    return VerifiedCopies([pair for pair in candidates if pair not in refuted_pairs], ambiguous_indices)


def _refute_pairs(
    pairs: Sequence[tuple[int, int]], cases: Sequence[Case], common_scene_indices: Collection[int]
) -> tuple[set[tuple[int, int]], set[int]]:
    """Compare the frames of candidate pairs, the most similar first.

    Returns:
        The pairs that show two subjects, and the indices of the cases whose thumbnails alone would not reveal that.
    """
    refuted_pairs: set[tuple[int, int]] = set()
    ambiguous_indices: set[int] = set()
    refutation_counts: Counter[int] = Counter()
    distances = {
        (first, second): measure_distance(cases[first].sketch, cases[second].sketch) for first, second in pairs
    }
    for first, second in sorted(pairs, key=distances.__getitem__):
        is_common_scene = first in common_scene_indices or second in common_scene_indices
        if refutation_counts[second] >= _MAX_REFUTATIONS:
            refuted_pairs.add((first, second))
        elif _files_show_two_subjects(cases[first], cases[second], is_common_scene):
            refuted_pairs.add((first, second))
            refutation_counts[second] += 1
            if not sketches_show_two_subjects(cases[first].sketch, cases[second].sketch):
                ambiguous_indices.update((first, second))
    return refuted_pairs, ambiguous_indices


def _files_show_two_subjects(first: Case, second: Case, is_common_scene: bool) -> bool:
    """Whether the frames of a candidate pair show two subjects. An unreadable pair counts as copies."""

    def compare() -> bool:
        sizes = [image_size(case.streams["video"]) for case in (first, second)]
        height, width = np.min([*sizes, (_MAX_IMAGE_SIDE, _MAX_IMAGE_SIDE)], axis=0).tolist()
        stroke_px = 0 if is_common_scene else round(_MAX_STROKE_FRACTION * max(height, width))
        probes, frames = _read_grey(first, height, width)
        other_probes, other_frames = _read_grey(second, height, width)
        # Both directions must differ, because either video may be a part of the other.
        return _differ_locally(probes, other_frames, stroke_px) and _differ_locally(other_probes, frames, stroke_px)

    cache_key = (
        f"two subjects {first.recording} {second.recording} {len(first.sketch)} {len(second.sketch)} {is_common_scene}"
    )
    try:
        file_version = FileVersion.of(first.streams["video"].paths[0])
        return compute_cached(cache_key, file_version, value_type=bool, compute=compare)
    except DataError:
        return False


def _read_grey(case: Case, height: int, width: int) -> tuple[Array, Array]:
    """Return the probes of a case, and the frames among which to look for another's, as uint8 [T,H,W]."""
    probes = choose_probes(case.frames)
    indices: Sequence[int] = range(case.frames)
    is_long_video = len(decode_sketch(case.sketch)) < case.frames  # a short one has a thumbnail of every frame
    if is_long_video:
        nearby = {probe + offset for probe in probes for offset in range(-_NEIGHBOUR_FRAMES, _NEIGHBOUR_FRAMES + 1)}
        indices = sorted(index for index in nearby if index in indices)
    images = (Image.fromarray(image).convert("L") for image in read_images(case.streams["video"], indices))
    frames = np.stack([np.asarray(image.resize((width, height), Image.Resampling.BILINEAR)) for image in images])
    probe_positions = [indices.index(probe) for probe in probes]
    return frames[probe_positions], frames


def _differ_locally(probes: Array, frames: Array, stroke_px: int) -> bool:
    """Whether probes [T,H,W] show a subject that the nearest frames lack. Marks up to ``stroke_px`` wide may differ."""
    from scipy import ndimage

    differences = find_differences(probes, frames, FRAME_SCALE)
    if differences.has_motion:
        return True
    is_different = differences.brighter | differences.darker
    is_in_wide_region = ndimage.minimum_filter(is_different, stroke_px + 1, mode="constant")  # erosion removes strokes
    return bool(is_in_wide_region.any())
