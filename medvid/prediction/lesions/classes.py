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


def list_lesion_values(output: OutputSpec) -> list[int]:
    """Return the mask values of the lesions. If none is declared, every class counts as one."""
    values = range(1, len(output.mask_classes))
    return [value for value in values if output.mask_classes[value] in output.lesions] or list(values)


def find_lesion_classes(output: OutputSpec, videos: Sequence[Case]) -> tuple[str, ...]:
    """Return the classes whose names denote lesions, and other classes whose masks look like another type of lesion.

    If no name denotes a lesion or known anatomy, all classes together count as a lesion if their union is compact, and
    either differs greatly in size among patients or enters and leaves the view.
    """
    if not task_of(output).outlines_objects:
        return ()
    values = {name: value for value, name in enumerate(output.mask_classes) if value}
    patients = _choose_patients(videos)
    named_values = [value for name, value in values.items() if is_lesion_name(name)]
    if named_values:
        candidates = {name: value for name, value in values.items() if not is_non_lesion_name(name)}
        return tuple(
            name
            for name, value in candidates.items()
            if value in named_values or _is_other_lesion_type(value, named_values, patients)
        )
    if any(map(is_organ_name, values)) or not patients:
        return ()
    shapes = [_measure_largest(patient_videos, [*values.values()]) for patient_videos in patients]
    areas, compactness, leaves_view = np.transpose(shapes)
    if not areas.any():
        return ()
    small, large = np.quantile(areas, (0.1, 0.9))
    is_compact = np.median(compactness[areas > 0]) >= _MIN_COMPACTNESS
    return tuple(values) if is_compact and (large >= _MIN_AREA_RATIO * small or leaves_view.mean() > 0.5) else ()


def _choose_patients(videos: Sequence[Case]) -> list[list[Case]]:
    """Return the annotated videos of some patients; nothing if there are too few to judge by."""
    by_patient = defaultdict(list)
    annotated_videos = (video for video in videos if video.mask_count)
    for video in sorted(annotated_videos, key=lambda video: video.case_id):
        by_patient[video.group_id].append(video)
    if len(by_patient) < _MIN_PATIENTS:
        return []
    return list(by_patient.values())[:: math.ceil(len(by_patient) / _MAX_PATIENTS)]


def _is_other_lesion_type(value: int, named_values: Sequence[int], patients: Sequence[Sequence[Case]]) -> bool:
    """Return whether a class is compact, and mostly occurs in patients without any of the named lesions.

    Organs and instruments, in contrast, occur together with lesions.
    """
    votes = []
    for patient_videos in patients:
        area, compactness, _ = _measure_largest(patient_videos, [value])
        if area:
            votes.append(compactness >= _MIN_COMPACTNESS and not _measure_largest(patient_videos, named_values)[0])
    return bool(votes) and sum(votes) >= 0.75 * len(votes)


def has_empty_frames(output: OutputSpec, contents: Iterable[CaseContent]) -> bool:
    """Return whether any annotated frame is certain to show no lesion."""
    is_lesion = np.isin(output.mask_classes[1:], output.lesions)
    annotated = (content for content in contents if content.annotated and content.presence)
    # Both terms bound the fraction of a video's annotated frames that show a lesion: those with any mask, and the sum
    # of the fractions with each lesion class.
    return any(min(content.filled or 1, np.dot(content.presence, is_lesion)) < 1 - 1e-6 for content in annotated)


def _measure_largest(videos: Sequence[Case], values: Sequence[int]) -> tuple[float, float, bool]:
    """Return `_measure_shape` for the largest of a patient's masks, and whether it usually leaves the view."""
    shapes = [(0.0, 0.0)]
    num_leaving = 0
    sampled_videos = videos[:: math.ceil(len(videos) / _VIDEOS_PER_PATIENT)]
    for video in sampled_videos:
        annotated = video.labelled or range(video.frames)
        frames = sorted(
            {annotated[round(position)] for position in np.linspace(0, len(annotated) - 1, _FRAMES_PER_VIDEO)}
        )
        with suppress(DataError):  # training reports damaged videos
            masks = read_case_masks(video, frames, frame_size(video))[0]
            video_shapes = [_measure_shape(mask) for mask in np.isin(masks, values) if mask.any()]
            # It leaves the view if some of these frames show it, and some have no mask at all.
            if video_shapes and not masks.any((1, 2)).all():
                num_leaving += 1
            shapes += video_shapes
    area, compactness = max(shapes)
    return area, compactness, num_leaving > len(sampled_videos) / 2


def _measure_shape(mask: Bools) -> tuple[float, float]:
    """Return the fraction of the image that a mask covers, and the compactness of its largest connected component."""
    components: Array = cv2.connectedComponents(mask.view(np.uint8))[1]
    points = np.argwhere(components == np.bincount(components[mask]).argmax())
    _, radius = cv2.minEnclosingCircle(points.astype(np.float32))
    return float(mask.mean()), len(points) / (math.pi * (radius + 0.5) ** 2)
