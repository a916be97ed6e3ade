"""Verify near-duplicate candidates: tell copies of one recording from two subjects in front of the same camera.

`medvid.cohort.near_duplicates` finds *candidates*: pairs of cases with nearly the same thumbnails. A case's *sketch* is
its thumbnails, and its *probes* are the frames at its quartiles. The differences within a pair decide what it is::

    difference                                       verdict
    slight, and everywhere                           copies (compression, resizing)
    static and thin, like a caliper or a letter      copies (an overlay), unless many cases share the scene
    static, and wider than such a stroke             two subjects
    something moves in only one of the videos        two subjects

There are two entry points:

- `find_copied_cases` compares the cases of one data set, and reads their frames. It verifies a pair only if the data
  list it as two patients, or if it comes from a fixed camera. All other candidates count as copies.
- `find_copied_sketches` compares new cases with a stored run, which has only thumbnails. These are too small to show
  the width of a stroke. Instead, a subject that has moved leaves both a brighter and a darker region, and an overlay
  leaves only one of the two.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np
from PIL import Image

from medvid.cohort.file_cache import compute_cached
from medvid.cohort.near_duplicates import choose_probes, decode_sketch, find_common_scenes, find_copies
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images
from medvid_core.errors import DataError

_FIXED_CAMERA_FRACTION = 0.25
"""A scene that this fraction of the cases shares comes from a fixed camera, and not from one examination."""
_MAX_IMAGE_SIDE = 256
_NEIGHBOUR_FRAMES = 2
"""In long videos, this many frames on each side of a probe are read, since a copy may have another frame rate."""
_MAX_REFUTATIONS = 4
"""After this many candidates of a case prove to be other subjects, less similar ones are assumed to be, for speed."""

_SCENE_SAMPLE_SIZE = 32
_SCENE_NEIGHBOURS = 5
"""The empty scene is the median of this many most similar thumbnails, from a sample of the fixed-camera cases."""
_SCENE_DISTANCE_RATIO = 2
"""Two sketches show one subject if they are this many times closer to each other than to the empty scene."""

_NOISE_QUANTILE = 0.95
_NOISE_FACTOR = 5
"""The noise level of two images is this multiple of the `_NOISE_QUANTILE` of their absolute differences."""
_EDGE_TOLERANCE = 0.5
"""Compression and resizing change an edge that both images have by up to this fraction of its contrast."""
_MAX_STROKE_FRACTION = 0.02
"""The widest stroke of a caliper or a letter, as a fraction of the image's side."""


class _ComparisonScale(NamedTuple):
    """How images are compared: ``blur`` and ``edge_width`` are in pixels, ``min_contrast`` in grey levels."""

    blur: float
    edge_width: int
    min_contrast: float


_FRAME_SCALE = _ComparisonScale(blur=1.5, edge_width=7, min_contrast=12)
_THUMBNAIL_SCALE = _ComparisonScale(blur=0, edge_width=1, min_contrast=4)


class _Differences(NamedTuple):
    """Where some probes differ from the frames nearest to them.

    Attributes:
        has_motion: whether something moves in only one of the two.
        brighter: where all probes are brighter, bool [H,W]; all False if the same thing moves in both.
        darker: the same for where all probes are darker.
    """

    has_motion: bool
    brighter: Array
    darker: Array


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
    common_scenes = find_common_scenes(sketches) if candidates else {}
    fixed_camera_indices = {index for index, fraction in common_scenes.items() if fraction >= _FIXED_CAMERA_FRACTION}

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
        (first, second): _measure_distance(cases[first].sketch, cases[second].sketch) for first, second in pairs
    }
    for first, second in sorted(pairs, key=distances.__getitem__):
        is_common_scene = first in common_scene_indices or second in common_scene_indices
        if refutation_counts[second] >= _MAX_REFUTATIONS:
            refuted_pairs.add((first, second))
        elif _files_show_two_subjects(cases[first], cases[second], is_common_scene):
            refuted_pairs.add((first, second))
            refutation_counts[second] += 1
            if not _sketches_show_two_subjects(cases[first].sketch, cases[second].sketch):
                ambiguous_indices.update((first, second))
    return refuted_pairs, ambiguous_indices


def find_copied_sketches(
    stored_sketches: Sequence[str], new_cases: Sequence[Case], has_given_ids: Sequence[bool]
) -> list[tuple[int, int]]:
    """Return (index in ``stored_sketches``, index in ``new_cases``) for each copy, using only thumbnails.

    ``has_given_ids`` marks the new cases whose group is a real patient id.
    """
    sketches = [*stored_sketches, *(case.sketch for case in new_cases)]
    candidates = [(first, second) for first, second in find_copies(sketches) if first < len(stored_sketches) <= second]
    common_scenes = find_common_scenes(sketches) if candidates else {}
    fixed_camera_indices = [index for index, fraction in common_scenes.items() if fraction >= _FIXED_CAMERA_FRACTION]
    sampling_step = 1 + len(fixed_camera_indices) // _SCENE_SAMPLE_SIZE
    scene_thumbnails = {
        index: _get_probes(sketches[index])[0] for index in sorted(fixed_camera_indices)[::sampling_step]
    }

    def is_copy(stored_index: int, new_index: int) -> bool:
        """Verify a candidate. Both indices refer to ``sketches``."""
        stored_sketch = sketches[stored_index]
        new_sketch = sketches[new_index]
        is_common_scene = stored_index in common_scenes or new_index in common_scenes
        has_given_id = has_given_ids[new_index - len(stored_sketches)]
        if not is_common_scene and not has_given_id:  # nothing suggests two subjects
            return True
        if _sketches_show_two_subjects(stored_sketch, new_sketch, may_have_overlays=not is_common_scene):
            return False
        # All thumbnails of a fixed camera look alike. To override a patient id, the foreground must agree too.
        scenes = [thumbnail for index, thumbnail in scene_thumbnails.items() if index not in (stored_index, new_index)]
        is_fixed_camera = common_scenes.get(stored_index, 0) >= _FIXED_CAMERA_FRACTION
        if has_given_id and is_fixed_camera and scenes:
            return _show_same_foreground(stored_sketch, new_sketch, np.stack(scenes))
        return True

    return [(first, second - len(stored_sketches)) for first, second in candidates if is_copy(first, second)]


def _get_probes(sketch: str) -> Array:
    clip = decode_sketch(sketch)
    return clip[choose_probes(len(clip))]


def _measure_distance(sketch: str, other_sketch: str) -> float:
    """Return how far the probes of one sketch are from the frames of the other."""
    return min(
        _measure_peak_difference(_get_probes(first), decode_sketch(second))
        for first, second in ((sketch, other_sketch), (other_sketch, sketch))
    )


def _measure_peak_difference(probes: Array, frames: Array) -> float:
    """Return the largest difference between some probes and the frames nearest to them."""
    probes, nearest = _match_probes(probes, frames)
    return float(np.abs(probes - nearest).max())


def _show_same_foreground(sketch: str, other_sketch: str, scenes: Array) -> bool:
    """Whether two sketches agree on something that is not in their scene, given thumbnails [N,H,W] of other cases."""
    probes = _get_probes(sketch)
    matched_scenes = np.concatenate([_match_probes(probes[:1], scene[None])[1] for scene in scenes])
    nearest = np.argsort(np.square(matched_scenes - probes[0]).sum((1, 2)))[:_SCENE_NEIGHBOURS]
    empty_scene = np.median(matched_scenes[nearest], axis=0, keepdims=True)
    distance_to_each_other = _measure_distance(sketch, other_sketch)
    distance_to_empty_scene = _measure_peak_difference(probes, empty_scene)
    return _SCENE_DISTANCE_RATIO * distance_to_each_other < distance_to_empty_scene


def _sketches_show_two_subjects(sketch: str, other_sketch: str, may_have_overlays: bool = False) -> bool:
    """Whether the thumbnails of a candidate pair show two subjects. ``may_have_overlays`` tolerates overlays."""

    def differ(probes: Array, frames: Array) -> bool:
        differences = _find_differences(probes, frames, _THUMBNAIL_SCALE)
        if may_have_overlays:
            return differences.has_motion or bool(differences.brighter.any() and differences.darker.any())
        return differences.has_motion or bool(differences.brighter.any() or differences.darker.any())

    probes = _get_probes(sketch)
    other_probes = _get_probes(other_sketch)
    return differ(probes, decode_sketch(other_sketch)) and differ(other_probes, decode_sketch(sketch))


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

    query = (
        f"two subjects {first.recording} {second.recording} {len(first.sketch)} {len(second.sketch)} {is_common_scene}"
    )
    try:
        return compute_cached(query, FileVersion.of(first.streams["video"].paths[0]), bool, compare)
    except DataError:
        return False


def _read_grey(case: Case, height: int, width: int) -> tuple[Array, Array]:
    """Return the probes of a case, and the frames among which to look for another's, as uint8 [T,H,W]."""
    probes = choose_probes(case.frames)
    indices: Sequence[int] = range(case.frames)
    if len(decode_sketch(case.sketch)) < case.frames:
        nearby = {probe + offset for probe in probes for offset in range(-_NEIGHBOUR_FRAMES, _NEIGHBOUR_FRAMES + 1)}
        indices = sorted(index for index in nearby if index in indices)
    images = (Image.fromarray(image).convert("L") for image in read_images(case.streams["video"], indices))
    frames = np.stack([np.asarray(image.resize((width, height), Image.Resampling.BILINEAR)) for image in images])
    return frames[[indices.index(probe) for probe in probes]], frames


def _match_probes(probes: Array, frames: Array) -> tuple[Array, Array]:
    """Return the probes, and the frame nearest to each, with the brightness and contrast of that probe."""
    probes = probes.astype(np.float32)
    nearest = []
    centred = frames - frames.mean((1, 2), np.float32, keepdims=True)
    standardised = centred / centred.std((1, 2), keepdims=True).clip(min=1)
    for probe in probes:
        rescaled = standardised * probe.std() + probe.mean()
        nearest.append(rescaled[np.square(rescaled - probe).sum((1, 2)).argmin()])
    return probes, np.stack(nearest)


def _differ_locally(probes: Array, frames: Array, stroke_px: int) -> bool:
    """Whether probes [T,H,W] show a subject that the nearest frames lack. Marks up to ``stroke_px`` wide may differ."""
    from scipy import ndimage

    differences = _find_differences(probes, frames, _FRAME_SCALE)
    if differences.has_motion:
        return True
    is_different = differences.brighter | differences.darker
    is_in_wide_region = ndimage.minimum_filter(is_different, stroke_px + 1, mode="constant")  # erosion removes strokes
    return bool(is_in_wide_region.any())


def _find_differences(probes: Array, frames: Array, scale: _ComparisonScale) -> _Differences:
    """Return where probes [T,H,W] differ from the nearest frames by more than noise and compression explain."""
    from scipy import ndimage  # it loads slowly, and most data have no look-alikes

    # [2,T,H,W]: the blurred probes, and the blurred frames nearest to them
    pair = ndimage.gaussian_filter(np.stack(_match_probes(probes, frames)), scale.blur, axes=(2, 3))
    difference = pair[0] - pair[1]

    # The tolerance, [T,H,W], is the noise level, and more along the edges that both images have.
    noise = max(scale.min_contrast, _NOISE_FACTOR * np.quantile(np.abs(difference), _NOISE_QUANTILE))
    shared_edges = ndimage.morphological_gradient(pair, (1, 1, scale.edge_width, scale.edge_width)).min(0)
    tolerance = noise + _EDGE_TOLERANCE * shared_edges

    # If the difference changes over time, something moves in only one of the videos.
    static_difference = np.median(difference, axis=0)
    has_motion = bool((np.abs(difference - static_difference) > tolerance).any())

    # Static differences count only if the videos have no motion in common.
    shared_change = np.ptp(pair, axis=1).min(0)  # [H,W]: how much a pixel changes over time in both videos
    is_still = shared_change.max() <= 2 * noise
    brighter = is_still & (difference > tolerance).all(0)
    darker = is_still & (difference < -tolerance).all(0)
    return _Differences(has_motion, brighter, darker)
