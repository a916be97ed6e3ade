"""Tell copies of one recording from two subjects before one camera, whose thumbnails are nearly the same.

A copy differs from its original a little everywhere. Two subjects differ much in one spot, and only by noise elsewhere.
Marks on a copy do so too, but they stand still, and their strokes are thin. So look-alikes are two subjects if:

- something moves in one video, but not in the other; or
- nothing moves, and they differ in a spot that is wider than a stroke, or in any spot if many cases share the scene.

Only those are checked that are given as different patients, or that share their scene with much of the data set.
Other look-alikes, such as neighbouring frames of one examination, stay together.

Of a run's videos, only thumbnails are kept, in which a stroke cannot be told from a spot. There, a resting subject
shows by leaving one spot and covering another, whereas marks only cover. And thumbnails of a fixed camera overrule a
given patient only if they are much closer to each other than to the empty scene.
"""

import functools
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from PIL import Image

from medvid.cohort.copies import choose_probes, decode_sketch, find_common_scenes, find_copies
from medvid.cohort.known_files import recall
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images
from medvid_core.errors import DataError

_FIXED_CAMERA = 0.25
"""A scene that this fraction of the cases shares is a camera's, and not that of one examination."""
_MOST_SIDE = 256
_NEIGHBOURS = 2
"""Of long videos, so many frames on each side of a probe are read, since a copy may have another frame rate."""
_MOST_REFUTATIONS = 4
"""Once so many look-alikes of a case are other subjects, less similar ones are taken to be, to bound the time."""

_SCENE_SAMPLE = 32
_SCENE_NEIGHBOURS = 5
"""The empty scene is the median of so many of the most similar thumbnails, among a sample of those of fixed cameras."""
_CLOSER_THAN_SCENE = 2

_NOISE_QUANTILE = 0.95
_ABOVE_NOISE = 5
_EDGE_TOLERANCE = 0.5
"""Compression and resizing change an edge that both images have by up to this fraction of its contrast."""
_STROKE = 0.02
"""The widest stroke of a caliper or a letter, as a fraction of the image's side."""


class _Scale(NamedTuple):
    """How images are compared: ``blur`` and ``edge_width`` are in pixels, ``least_contrast`` in grey levels."""

    blur: float
    edge_width: int
    least_contrast: float


_FRAMES = _Scale(blur=1.5, edge_width=7, least_contrast=12)
_THUMBNAILS = _Scale(blur=0, edge_width=1, least_contrast=4)


class _Spots(NamedTuple):
    """Where some probes differ from the frames nearest to them.

    Attributes:
        moves: whether something moves in only one of the two.
        brighter: where all probes are brighter, bool [H,W]; nowhere if the same thing moves in both.
        darker: likewise.
    """

    moves: bool
    brighter: Array
    darker: Array


class Copies(NamedTuple):
    """What a closer look at the look-alikes among some cases has shown.

    Attributes:
        pairs: indices of cases, the lower first, that connect all copies of a recording.
        misleading: indices of the cases whose thumbnails cannot be told from those of another subject.
    """

    pairs: list[tuple[int, int]]
    misleading: set[int]


def find_copied_cases(cases: Sequence[Case], is_named: Sequence[bool]) -> Copies:
    """Return the copies among sketched cases of different groups. ``is_named`` says which groups are patients' ids."""
    sketches = [case.sketch for case in cases]
    alike = [(one, other) for one, other in find_copies(sketches) if cases[one].group_id != cases[other].group_id]
    common = find_common_scenes(sketches) if alike else {}
    fixed = {index for index, fraction in common.items() if fraction >= _FIXED_CAMERA}
    doubtful = [pair for pair in alike if fixed.intersection(pair) or all(is_named[index] for index in pair)]
    refuted: set[tuple[int, int]] = set()
    misleading: set[int] = set()
    refutations: Counter[int] = Counter()
    distances = {(one, other): _measure_distance(sketches[one], sketches[other]) for one, other in doubtful}
    for one, other in sorted(doubtful, key=distances.__getitem__):
        if refutations[other] >= _MOST_REFUTATIONS:
            refuted.add((one, other))
        elif _files_show_two_subjects(cases[one], cases[other], one in common or other in common):
            refuted.add((one, other))
            refutations[other] += 1
            if not _sketches_show_two_subjects(sketches[one], sketches[other]):
                misleading.update((one, other))
    return Copies([pair for pair in alike if pair not in refuted], misleading)


def find_copied_sketches(
    earlier: Sequence[str], later: Sequence[Case], is_named: Sequence[bool]
) -> list[tuple[int, int]]:
    """Return the index of an earlier sketch and of a later case for each copy, if the earlier files are not at hand.

    ``is_named`` says which groups of the later cases are patients' ids.
    """
    sketches = [*earlier, *(case.sketch for case in later)]
    alike = [(one, other) for one, other in find_copies(sketches) if one < len(earlier) <= other]
    common = find_common_scenes(sketches) if alike else {}
    fixed = [index for index, fraction in common.items() if fraction >= _FIXED_CAMERA]
    sample = {index: _get_probes(sketches[index]) for index in sorted(fixed)[:: 1 + len(fixed) // _SCENE_SAMPLE]}

    def is_copy(one: int, other: int) -> bool:
        is_common_scene = one in common or other in common
        has_given_id = is_named[other - len(earlier)]
        if not is_common_scene and not has_given_id:
            return True
        if _sketches_show_two_subjects(sketches[one], sketches[other], may_have_marks=not is_common_scene):
            return False
        scenes = [probes[0] for index, probes in sample.items() if index not in (one, other)]
        if has_given_id and common.get(one, 0) >= _FIXED_CAMERA and scenes:
            return _share_a_subject(sketches[one], sketches[other], np.stack(scenes))
        return True

    return [(one, other - len(earlier)) for one, other in alike if is_copy(one, other)]


def _get_probes(sketch: str) -> Array:
    clip = decode_sketch(sketch)
    return clip[choose_probes(len(clip))]


def _measure_distance(one: str, other: str) -> float:
    """Return how far the probes of one sketch are from the frames of the other."""
    return min(
        _measure_peak(_get_probes(first), decode_sketch(second)) for first, second in ((one, other), (other, one))
    )


def _measure_peak(probes: Array, frames: Array) -> float:
    """Return the largest difference between some probes and the frames nearest to them."""
    probes, nearest = _match_probes(probes, frames)
    return float(np.abs(probes - nearest).max())


def _share_a_subject(one: str, other: str, scenes: Array) -> bool:
    """Whether two sketches agree on something that is not in their scene, given thumbnails [N,H,W] of other cases."""
    probes = _get_probes(one)
    adapted = np.concatenate([_match_probes(probes[:1], scene[None])[1] for scene in scenes])
    nearest = np.argsort(np.square(adapted - probes[0]).sum((1, 2)))[:_SCENE_NEIGHBOURS]
    empty_scene = np.median(adapted[nearest], axis=0, keepdims=True)
    return _CLOSER_THAN_SCENE * _measure_distance(one, other) < _measure_peak(probes, empty_scene)


def _sketches_show_two_subjects(one: str, other: str, may_have_marks: bool = False) -> bool:
    """Compare the thumbnails of two look-alikes."""

    def differ(probes: Array, frames: Array) -> bool:
        spots = _find_spots(probes, frames, _THUMBNAILS)
        if may_have_marks:
            return spots.moves or bool(spots.brighter.any() and spots.darker.any())
        return spots.moves or bool(spots.brighter.any() or spots.darker.any())

    return differ(_get_probes(one), decode_sketch(other)) and differ(_get_probes(other), decode_sketch(one))


def _files_show_two_subjects(one: Case, other: Case, is_common_scene: bool) -> bool:
    """Compare the frames of two look-alikes. Those that cannot be read stay copies; their reader reports them."""

    def compare() -> bool:
        sizes = [image_size(case.streams["video"]) for case in (one, other)]
        height, width = np.min([*sizes, (_MOST_SIDE, _MOST_SIDE)], axis=0).tolist()
        stroke = 0 if is_common_scene else round(_STROKE * max(height, width))
        (probes, frames), (other_probes, other_frames) = (_read_grey(case, height, width) for case in (one, other))
        differ = functools.partial(_differ_in_a_spot, stroke=stroke)
        return differ(probes, other_frames) and differ(other_probes, frames)  # either may be a part of the other

    question = f"two subjects {one.recording} {other.recording} {len(one.sketch)} {len(other.sketch)} {is_common_scene}"
    try:
        return recall(question, FileVersion.of(one.streams["video"].paths[0]), bool, compare)
    except DataError:
        return False


def _read_grey(case: Case, height: int, width: int) -> tuple[Array, Array]:
    """Return the probes of a case, and the frames among which to look for another's, as uint8 [T,H,W]."""
    probes = choose_probes(case.frames)
    indices: Sequence[int] = range(case.frames)
    if len(decode_sketch(case.sketch)) < case.frames:
        nearby = {probe + offset for probe in probes for offset in range(-_NEIGHBOURS, _NEIGHBOURS + 1)}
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
        adapted = standardised * probe.std() + probe.mean()
        nearest.append(adapted[np.square(adapted - probe).sum((1, 2)).argmin()])
    return probes, np.stack(nearest)


def _differ_in_a_spot(probes: Array, frames: Array, stroke: int) -> bool:
    """Whether probes [T,H,W] show a subject that the nearest frames lack. Marks of ``stroke`` pixels may differ."""
    from scipy import ndimage

    spots = _find_spots(probes, frames, _FRAMES)
    return spots.moves or bool(ndimage.minimum_filter(spots.brighter | spots.darker, stroke + 1, mode="constant").any())


def _find_spots(probes: Array, frames: Array, scale: _Scale) -> _Spots:
    """Return where probes [T,H,W] differ from the nearest frames by more than noise and compression explain."""
    from scipy import ndimage  # it loads slowly, and most data have no look-alikes

    pair = ndimage.gaussian_filter(np.stack(_match_probes(probes, frames)), scale.blur, axes=(2, 3))
    difference = pair[0] - pair[1]
    noise = max(scale.least_contrast, _ABOVE_NOISE * np.quantile(np.abs(difference), _NOISE_QUANTILE))
    shared_edges = ndimage.morphological_gradient(pair, (1, 1, scale.edge_width, scale.edge_width)).min(0)
    allowed = noise + _EDGE_TOLERANCE * shared_edges
    moves = bool((np.abs(difference - np.median(difference, axis=0)) > allowed).any())
    is_still = np.ptp(pair, axis=1).min(0).max() <= 2 * noise
    return _Spots(moves, is_still & (difference > allowed).all(0), is_still & (difference < -allowed).all(0))
