"""Decide from their names and their masks which classes are lesions."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

import cv2
import numpy as np

from medvid.cohort.contents import Content
from medvid.measuring.vocabulary import names_lesion, names_no_lesion, names_organ
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_FEWEST_PATIENTS, _MOST_PATIENTS, _VIDEOS, _FRAMES = 6, 40, 3, 5

_LEAST_COMPACTNESS = 0.3
"""The share of its enclosing circle that a lesion usually fills. Vessels and instruments fill less."""

_LEAST_SPREAD = 5.0
"""The area of a large lesion is at least so many times that of a small one. Organs differ less among patients."""


def list_lesion_values(output: OutputSpec) -> list[int]:
    """Return the mask values of the lesions. If none is declared, every class counts as one."""
    values = range(1, len(output.mask_classes))
    return [value for value in values if output.mask_classes[value] in output.lesions] or list(values)


def find_lesion_classes(output: OutputSpec, videos: Sequence[Case]) -> tuple[str, ...]:
    """Return the classes that are named as lesions, and the further kinds of lesion beside them.

    If none is named so, and none is known anatomy, all together form a lesion if that is compact, and either differs
    greatly in size among patients or comes and goes.
    """
    if not task_of(output).outlines_objects:
        return ()
    values = {name: value for value, name in enumerate(output.mask_classes) if value}
    patients = _choose_patients(videos)
    if named := [value for name, value in values.items() if names_lesion(name)]:
        others = {name: value for name, value in values.items() if not names_no_lesion(name)}
        return tuple(name for name, value in others.items() if value in named or _is_other_kind(value, named, patients))
    if any(map(names_organ, values)) or not patients:
        return ()
    areas, compactness, leaves_view = np.transpose([_measure_largest(own, [*values.values()]) for own in patients])
    if not areas.any():
        return ()
    small, large = np.quantile(areas, (0.1, 0.9))
    is_compact = np.median(compactness[areas > 0]) >= _LEAST_COMPACTNESS
    return tuple(values) if is_compact and (large >= _LEAST_SPREAD * small or leaves_view.mean() > 0.5) else ()


def _choose_patients(videos: Sequence[Case]) -> list[list[Case]]:
    """Return the annotated videos of some patients; nothing if there are too few to judge by."""
    by_patient = defaultdict(list)
    for video in sorted((each for each in videos if each.mask_count), key=lambda each: each.case_id):
        by_patient[video.group_id].append(video)
    if len(by_patient) < _FEWEST_PATIENTS:
        return []
    return list(by_patient.values())[:: math.ceil(len(by_patient) / _MOST_PATIENTS)]


def _is_other_kind(value: int, named: Sequence[int], patients: Sequence[Sequence[Case]]) -> bool:
    """Whether a class is compact, and mostly shows in place of the named lesions. Organs and tools show beside them."""
    shapes = [(own, *_measure_largest(own, [value])) for own in patients]
    votes = [
        compactness >= _LEAST_COMPACTNESS and not _measure_largest(own, named)[0]
        for own, area, compactness, _ in shapes
        if area
    ]
    return bool(votes) and sum(votes) >= 0.75 * len(votes)


def has_empty_frames(output: OutputSpec, contents: Iterable[Content]) -> bool:
    """Whether any annotated frame is certain to show no lesion."""
    is_lesion = np.isin(output.mask_classes[1:], output.lesions)
    drawn = (each for each in contents if each.annotated and each.presence)
    return any(min(each.filled or 1, np.dot(each.presence, is_lesion)) < 1 - 1e-6 for each in drawn)


def _measure_largest(videos: Sequence[Case], values: Sequence[int]) -> tuple[float, float, bool]:
    """Return `_measure_shape` for the largest of a patient's masks, and whether it usually leaves the view."""
    shapes, leaving = [(0.0, 0.0)], 0
    chosen = videos[:: math.ceil(len(videos) / _VIDEOS)]
    for video in chosen:
        drawn = video.labelled or range(video.frames)
        frames = sorted({drawn[round(place)] for place in np.linspace(0, len(drawn) - 1, _FRAMES)})
        with suppress(DataError):  # training names the damaged ones
            masks = read_case_masks(video, frames, frame_size(video))[0]
            shown = [_measure_shape(mask) for mask in np.isin(masks, values) if mask.any()]
            leaving += len(shown) > 0 and not masks.any((1, 2)).all()
            shapes += shown
    return *max(shapes), leaving > len(chosen) / 2


def _measure_shape(mask: Bools) -> tuple[float, float]:
    """Return the share of the picture that a mask covers, and the share of its circle that its largest piece fills."""
    pieces: Array = cv2.connectedComponents(mask.view(np.uint8))[1]
    points = np.argwhere(pieces == np.bincount(pieces[mask]).argmax())
    _, radius = cv2.minEnclosingCircle(points.astype(np.float32))
    return float(mask.mean()), len(points) / (math.pi * (radius + 0.5) ** 2)
