"""Run-length segments of a sequence of class labels."""

import numpy as np

from medvid_core.arrays import Integers

Segments = tuple[Integers, Integers, Integers]
"""Class, first frame and frame after the last of each segment, [S] each."""


def find_segments(classes: Integers, excluded_class: int = -1) -> Segments:
    """Return the runs of equal values of a sequence [T], except those of the class ``excluded_class``."""
    if not len(classes):
        return classes, classes, classes
    starts = np.append(0, np.flatnonzero(np.diff(classes)) + 1)
    ends = np.append(starts[1:], len(classes))
    is_included = classes[starts] != excluded_class
    return classes[starts][is_included], starts[is_included], ends[is_included]


def measure_segments(labels: Integers) -> tuple[list[int], list[int]]:
    """Return the class and the length of each segment in labels [T]. Unlabelled frames (-1) extend the one before."""
    labelled_frames = np.flatnonzero(labels >= 0)
    segment_classes, starts, _ = find_segments(labels[labelled_frames])
    return segment_classes.tolist(), np.diff(labelled_frames[starts], append=labelled_frames[-1:] + 1).tolist()
