"""Infer from the class names and the annotated masks which classes are lesions.

The answer changes how masks are treated at inference: lesions are tracked, filtered by a threshold and measured one by
one, whereas organs are not. `find_lesion_classes` goes by the names first (``polyp``), and looks at the shapes in a
sample of masks only for names that decide nothing. A mask's *compactness* is the fraction of its enclosing circle that
it fills.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import cv2
import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.measuring.vocabulary import is_lesion_name, is_non_lesion_name, is_organ_name
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

# The size of the sample of annotated masks that is examined.
_MIN_PATIENTS = 6
_MAX_PATIENTS = 40
_VIDEOS_PER_PATIENT = 3
_FRAMES_PER_VIDEO = 5

_MIN_COMPACTNESS = 0.3
"""A lesion usually fills at least this fraction of its enclosing circle. Vessels and instruments fill less."""

_MIN_AREA_RATIO = 5.0
"""A large lesion (90th percentile) has at least this many times the area of a small one (10th). Organs vary less."""

_MIN_AGREEING_FRACTION = 0.75
"""A class is another type of lesion if it looks like one in this fraction of the patients who have it."""


class _PatientShape(NamedTuple):
    """The largest mask of some classes in one patient's sampled frames. Its numbers are 0 if there is none.

    Attributes:
        area: as a fraction of the image.
        compactness: of its largest connected component.
        leaves_view: whether most of the patient's videos show these classes in some frames, and no mask in others.
    """

    area: float
    compactness: float
    leaves_view: bool


def list_lesion_values(output: OutputSpec) -> list[int]:
    """Return the mask values of the lesions. If none is declared, every class counts as one."""
    values = range(1, len(output.mask_classes))
    return [value for value in values if output.mask_classes[value] in output.lesions] or list(values)


def find_lesion_classes(output: OutputSpec, videos: Sequence[Case]) -> tuple[str, ...]:
    """Return the names of the classes that are lesions. The first rule that applies decides:

    1. If some names denote lesions: those classes, and others whose masks look like another type of lesion.
    2. If some name denotes an organ, or there are too few patients to judge by: none.
    3. All classes if their union looks like a lesion, and otherwise none.
    """
    if not task_of(output).outlines_objects:
        return ()
    value_of_class = {name: value for value, name in enumerate(output.mask_classes) if value}  # without the background
    patients = _choose_patients(videos)
    lesion_values = [value for name, value in value_of_class.items() if is_lesion_name(name)]
    if lesion_values:
        candidates = {name: value for name, value in value_of_class.items() if not is_non_lesion_name(name)}
        return tuple(
            name
            for name, value in candidates.items()
            if value in lesion_values or _is_other_lesion_type(value, lesion_values, patients)
        )
    if any(map(is_organ_name, value_of_class)) or not patients:
        return ()
    return tuple(value_of_class) if _looks_like_lesion(list(value_of_class.values()), patients) else ()


def _looks_like_lesion(values: Sequence[int], patients: Sequence[Sequence[Case]]) -> bool:
    """Return whether the union of some classes is compact, and varies greatly in size or enters and leaves the view."""
    shapes = [_measure_patient(patient_videos, values) for patient_videos in patients]
    present_shapes = [shape for shape in shapes if shape.area]
    if not present_shapes:
        return False
    is_compact = np.median([shape.compactness for shape in present_shapes]) >= _MIN_COMPACTNESS
    small_area, large_area = np.quantile([shape.area for shape in shapes], (0.1, 0.9))
    varies_in_size = large_area >= _MIN_AREA_RATIO * small_area
    usually_leaves_view = np.mean([shape.leaves_view for shape in shapes]) > 0.5
    return bool(is_compact and (varies_in_size or usually_leaves_view))


def _choose_patients(videos: Sequence[Case]) -> list[list[Case]]:
    """Return the annotated videos of some patients; nothing if there are too few to judge by."""
    by_patient = defaultdict(list)
    annotated_videos = (video for video in videos if video.mask_count)
    for video in sorted(annotated_videos, key=lambda video: video.case_id):
        by_patient[video.group_id].append(video)
    if len(by_patient) < _MIN_PATIENTS:
        return []
    return list(by_patient.values())[:: math.ceil(len(by_patient) / _MAX_PATIENTS)]


def _is_other_lesion_type(value: int, lesion_values: Sequence[int], patients: Sequence[Sequence[Case]]) -> bool:
    """Return whether a class is compact, and mostly occurs in patients without any of the named lesions.

    Organs and instruments, in contrast, occur together with lesions.
    """
    votes = []
    for patient_videos in patients:
        shape = _measure_patient(patient_videos, [value])
        if not shape.area:
            continue
        is_compact = shape.compactness >= _MIN_COMPACTNESS
        votes.append(is_compact and _measure_patient(patient_videos, lesion_values).area == 0)
    return bool(votes) and sum(votes) >= _MIN_AGREEING_FRACTION * len(votes)


def has_empty_frames(output: OutputSpec, contents: Iterable[CaseContent]) -> bool:
    """Return whether any annotated frame is certain to show no lesion."""
    is_lesion = np.isin(output.mask_classes[1:], output.lesions)
    for content in contents:
        if not (content.annotated and content.presence):
            continue
        # Two upper bounds on the fraction of the video's annotated frames that show a lesion.
        fraction_with_any_mask = content.filled or 1
        sum_of_lesion_fractions = np.dot(content.presence, is_lesion)  # ``presence`` has the fraction of each class
        if min(fraction_with_any_mask, sum_of_lesion_fractions) < 1 - 1e-6:
            return True
    return False


def _measure_patient(videos: Sequence[Case], values: Sequence[int]) -> _PatientShape:
    """Measure the union of the classes with these mask values, in a few frames of a few of a patient's videos."""
    shapes = [(0.0, 0.0)]  # pairs of area and compactness
    num_leaving = 0
    sampled_videos = videos[:: math.ceil(len(videos) / _VIDEOS_PER_PATIENT)]
    for video in sampled_videos:
        annotated = video.labelled or range(video.frames)
        frames = sorted(
            {annotated[round(position)] for position in np.linspace(0, len(annotated) - 1, _FRAMES_PER_VIDEO)}
        )
        with suppress(DataError):  # training reports damaged videos
            masks, _ = read_case_masks(video, frames, frame_size(video))
            video_shapes = [_measure_shape(mask) for mask in np.isin(masks, values) if mask.any()]
            has_frame_without_mask = not masks.any((1, 2)).all()
            if video_shapes and has_frame_without_mask:
                num_leaving += 1
            shapes += video_shapes
    area, compactness = max(shapes)
    return _PatientShape(area, compactness, leaves_view=num_leaving > len(sampled_videos) / 2)


def _measure_shape(mask: Bools) -> tuple[float, float]:
    """Return the fraction of the image that a mask covers, and the compactness of its largest connected component."""
    components: Array = cv2.connectedComponents(mask.view(np.uint8))[1]
    largest_id = np.bincount(components[mask]).argmax()
    points = np.argwhere(components == largest_id)
    _, radius = cv2.minEnclosingCircle(points.astype(np.float32))
    return float(mask.mean()), len(points) / (math.pi * (radius + 0.5) ** 2)
