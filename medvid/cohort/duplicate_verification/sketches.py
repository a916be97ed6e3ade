"""Tell copies of one recording from two subjects by thumbnails alone, which is all that a stored run has.

A *sketch* is the thumbnails of a video, as text. *Probes* are the frames at a video's quartiles. A *candidate* is a
pair of videos with nearly the same thumbnails. A *common scene* is a picture that many videos resemble.

Thumbnails are too small to show whether a difference is a thin overlay, such as a caliper. Instead, a subject that has
moved leaves both a brighter and a darker region, and an overlay leaves only one of the two.
"""

from collections.abc import Sequence

import numpy as np

from medvid.cohort.duplicate_verification.differences import THUMBNAIL_SCALE, find_differences, match_probes
from medvid.cohort.near_duplicates import choose_probes, decode_sketch, find_common_scenes, find_copies
from medvid_core.arrays import Array
from medvid_core.data.cases import Case

FIXED_CAMERA_FRACTION = 0.25
"""A scene that this fraction of the cases shares comes from a fixed camera, and not from one examination."""

_SCENE_SAMPLE_SIZE = 32
_SCENE_NEIGHBOURS = 5
"""The empty scene is the median of this many most similar thumbnails, from a sample of the fixed-camera cases."""
_SCENE_DISTANCE_RATIO = 2
"""Two sketches show one subject if they are this many times closer to each other than to the empty scene."""


def find_copied_sketches(
    stored_sketches: Sequence[str], new_cases: Sequence[Case], has_given_ids: Sequence[bool]
) -> list[tuple[int, int]]:
    """Return (index in ``stored_sketches``, index in ``new_cases``) for each copy, using only thumbnails.

    ``has_given_ids`` marks the new cases whose group is a real patient id.
    """
    num_stored = len(stored_sketches)
    sketches = [*stored_sketches, *(case.sketch for case in new_cases)]
    candidates = [(stored, new) for stored, new in find_copies(sketches) if stored < num_stored <= new]
    if not candidates:
        return []
    verifier = _SketchVerifier(sketches)
    copies = []
    for stored_index, new_index in candidates:
        case_index = new_index - num_stored
        if verifier.is_copy(stored_index, new_index, has_given_ids[case_index]):
            copies.append((stored_index, case_index))
    return copies


class _SketchVerifier:
    """Verifies candidates. All indices refer to ``sketches``, which has the stored ones and the new ones."""

    def __init__(self, sketches: Sequence[str]) -> None:
        self._sketches = sketches
        scene_fractions = find_common_scenes(sketches)  # index → the fraction of the sketches that look like it
        self._common_scene_indices = set(scene_fractions)
        self._fixed_camera_indices = {
            index for index, fraction in scene_fractions.items() if fraction >= FIXED_CAMERA_FRACTION
        }
        step = 1 + len(self._fixed_camera_indices) // _SCENE_SAMPLE_SIZE
        sampled_indices = sorted(self._fixed_camera_indices)[::step]
        self._scene_thumbnails = {index: _get_probes(sketches[index])[0] for index in sampled_indices}

    def is_copy(self, stored_index: int, new_index: int, has_given_id: bool) -> bool:
        """Whether a candidate is a copy. ``has_given_id`` says that the new case has a real patient id."""
        pair = (stored_index, new_index)
        stored_sketch = self._sketches[stored_index]
        new_sketch = self._sketches[new_index]
        is_common_scene = not self._common_scene_indices.isdisjoint(pair)
        if not is_common_scene and not has_given_id:  # nothing suggests two subjects
            return True
        if sketches_show_two_subjects(stored_sketch, new_sketch, may_have_overlays=not is_common_scene):
            return False
        # All thumbnails of a fixed camera look alike. To override a patient id, the foreground must agree too.
        is_fixed_camera = stored_index in self._fixed_camera_indices
        other_scenes = [thumbnail for index, thumbnail in self._scene_thumbnails.items() if index not in pair]
        if has_given_id and is_fixed_camera and other_scenes:
            return _show_same_foreground(stored_sketch, new_sketch, np.stack(other_scenes))
        return True


def sketches_show_two_subjects(sketch: str, other_sketch: str, may_have_overlays: bool = False) -> bool:
    """Whether the thumbnails of a candidate pair show two subjects. ``may_have_overlays`` tolerates overlays."""

    def differ(probes: Array, frames: Array) -> bool:
        differences = find_differences(probes, frames, THUMBNAIL_SCALE)
        if differences.has_motion:
            return True
        has_brighter = bool(differences.brighter.any())
        has_darker = bool(differences.darker.any())
        if may_have_overlays:  # an overlay explains one kind of region, but not both
            return has_brighter and has_darker
        return has_brighter or has_darker

    probes = _get_probes(sketch)
    other_probes = _get_probes(other_sketch)
    return differ(probes, decode_sketch(other_sketch)) and differ(other_probes, decode_sketch(sketch))


def _show_same_foreground(sketch: str, other_sketch: str, scenes: Array) -> bool:
    """Whether two sketches agree on something that is not in their scene, given thumbnails [N,H,W] of other cases."""
    probes = _get_probes(sketch)
    distance_to_each_other = measure_distance(sketch, other_sketch)
    distance_to_empty_scene = _measure_peak_difference(probes, _estimate_empty_scene(probes[0], scenes))
    return _SCENE_DISTANCE_RATIO * distance_to_each_other < distance_to_empty_scene


def _estimate_empty_scene(probe: Array, scenes: Array) -> Array:
    """Return the background [1,H,W] of a probe [H,W]: the median of the most similar of the ``scenes`` [N,H,W]."""
    rescaled = []
    for scene in scenes:
        _, with_probe_contrast = match_probes(probe[None], scene[None])
        rescaled.append(with_probe_contrast)
    rescaled_scenes = np.concatenate(rescaled)
    distances = np.square(rescaled_scenes - probe).sum((1, 2))
    nearest = np.argsort(distances)[:_SCENE_NEIGHBOURS]
    return np.asarray(np.median(rescaled_scenes[nearest], axis=0, keepdims=True))


def measure_distance(sketch: str, other_sketch: str) -> float:
    """Return how far the probes of one sketch are from the frames of the other."""
    return min(
        _measure_peak_difference(_get_probes(first), decode_sketch(second))
        for first, second in ((sketch, other_sketch), (other_sketch, sketch))
    )


def _measure_peak_difference(probes: Array, frames: Array) -> float:
    """Return the largest difference between some probes and the frames nearest to them."""
    probes, nearest = match_probes(probes, frames)
    return float(np.abs(probes - nearest).max())


def _get_probes(sketch: str) -> Array:
    clip = decode_sketch(sketch)
    return clip[choose_probes(len(clip))]
