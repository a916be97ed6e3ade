"""Select the frames of end diastole (ED) and end systole (ES), in which the metrics of the heart are measured."""

import numpy as np

from medvid.measuring.beat import get_annotated_ed_es_frames
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredFrames

# The cardiac phase of a frame.
UNKNOWN_PHASE = -1  # the data name no ED and ES frames
OTHER_PHASE = 0
ED_PHASE = 1
ES_PHASE = 2


def label_cardiac_phases(frames: ScoredFrames) -> Floats:
    """Return each frame's phase [T]. All are `UNKNOWN_PHASE` unless the data name and annotate both ED and ES."""
    case = frames.case
    ed_es_frames = get_annotated_ed_es_frames(case) if case else ()
    if case is None or not ed_es_frames or not all(map(case.is_labelled, ed_es_frames)):
        return np.full(len(frames.mask), float(UNKNOWN_PHASE))
    phase_by_frame = {ed_es_frames[0]: ED_PHASE, ed_es_frames[1]: ES_PHASE}
    return np.array([phase_by_frame.get(index, OTHER_PHASE) for index in frames.indices], np.float64)


def list_possible_ed_es_frames(phases: Floats) -> list[int]:
    """Return the indices of the frames that may be ED or ES: the two that the data name, or else all."""
    indices: list[int] = np.flatnonzero(phases != OTHER_PHASE).tolist()
    return indices


def select_ed_and_es(phases: Floats, true_volumes: Floats) -> tuple[int, int] | None:
    """Return the indices of ED and ES, given each frame's phase [T] and annotated volume [T]; None if unknown.

    They are the frames that the data name (metadata ``ed_frame`` and ``es_frame``), or else those with the largest and
    the smallest annotated ventricle.
    """
    has_named_phases = not (phases == UNKNOWN_PHASE).any()
    if has_named_phases:
        return _select_named_frames(phases, true_volumes)
    num_measured_frames = (~np.isnan(true_volumes)).sum()
    if num_measured_frames < 2:
        return None
    return int(np.nanargmax(true_volumes)), int(np.nanargmin(true_volumes))


def _select_named_frames(phases: Floats, true_volumes: Floats) -> tuple[int, int] | None:
    """Return the two named frames, that with the larger annotated ventricle first: label tables often swap them."""
    ed_indices = np.flatnonzero(phases == ED_PHASE)
    es_indices = np.flatnonzero(phases == ES_PHASE)
    if not len(ed_indices) or not len(es_indices):
        return None
    ed = int(ed_indices[0])
    es = int(es_indices[0])
    are_swapped = true_volumes[es] > true_volumes[ed]
    return (es, ed) if are_swapped else (ed, es)
