"""Choose the frames of a case that a report shows, and draw some of them as stills.

A report's video shows at most `MAX_REPORT_FRAMES` consecutive frames. Its *still strip* is one image with a few of
these frames side by side. For a heart, the strip includes end diastole (ED) and end systole (ES), the two *phases*.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from medvid.measuring.beat import get_annotated_ed_es_frames, get_duration_s
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.vocabulary import find_term
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.reports.render.draw import (
    MAX_STILL_SIDE,
    MIN_STILL_SIDE,
    NUM_STILLS,
    Still,
    compute_display_size,
)
from medvid.reports.render.overlay_frames import ShownFrame, read_frames_with_masks
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks

MAX_REPORT_FRAMES = 64
"""Maximum number of frames per video in the report, which keeps it small."""


def choose_report_frames(case: Case) -> range:
    """Return the frames of a case that the report shows: the first ones, or those around the first annotated one."""
    first_annotated = min(case.annotated) if case.annotated else 0
    start = 0
    if first_annotated >= MAX_REPORT_FRAMES:  # a window at the start would miss it
        centred_start = first_annotated - MAX_REPORT_FRAMES // 2
        latest_start = max(0, case.frames - MAX_REPORT_FRAMES)
        start = min(centred_start, latest_start)
    return range(start, min(start + MAX_REPORT_FRAMES, case.frames))


def choose_still_frames(case: Case, shown_frames: range) -> list[int]:
    """Return the frames of the still strip: evenly spaced, with the nearest ones moved onto annotated frames."""
    num_stills = min(NUM_STILLS, len(shown_frames))
    chosen = [round(frame) for frame in np.linspace(shown_frames.start, shown_frames.stop - 1, num_stills)]
    annotated_frames = [frame for frame in shown_frames if case.is_labelled(frame)]
    for annotated_frame in annotated_frames[:NUM_STILLS]:
        replaceable = [frame for frame in chosen if not case.is_labelled(frame)]
        if annotated_frame not in chosen and replaceable:
            nearest = min(replaceable, key=lambda frame: abs(frame - annotated_frame))
            chosen[chosen.index(nearest)] = annotated_frame
    return sorted(set(chosen))


def iterate_shown_frames(blocks: Iterable[FrameBlock], case: Case, frame_range: range) -> Iterator[ShownFrame]:
    """Yield the requested frames, in order, as their predictions arrive; later blocks are not computed.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    for block in blocks:  # each holds the predictions for a few frames
        if block.frames[0] >= frame_range.stop:
            return
        row_by_frame = {frame: row for row, frame in enumerate(block.frames) if frame in frame_range}
        predicted_masks = map(block.classes, row_by_frame.values())
        yield from read_frames_with_masks(case, list(row_by_frame), predicted_masks, block.source_size)


def name_phases(case: Case, classes: Sequence[str]) -> dict[int, str]:
    """Return the names of the end-diastolic and the end-systolic frame, by frame index; empty if they are unknown.

    They come from the data set's metadata or, where possible, from the annotated area of the left ventricle.
    """
    stated_frames = get_annotated_ed_es_frames(case)
    annotated_frames = [frame for frame in stated_frames or range(case.frames) if case.is_labelled(frame)]
    # The areas take precedence, since metadata sometimes swap the two phases.
    phase_frames = _find_phases_by_area(case, classes, annotated_frames) or stated_frames
    return dict(zip(phase_frames, ("end diastole", "end systole"), strict=False))


def _find_phases_by_area(case: Case, classes: Sequence[str], annotated_frames: Sequence[int]) -> tuple[int, int] | None:
    """Return the frames with the largest and the smallest annotated ventricle; None if they need not be ED and ES."""
    ventricle_classes = [
        index for index, label in name_foreground_classes(classes).items() if find_term(label) == find_term("lv")
    ]
    is_frame_pair = len(annotated_frames) == 2
    is_short_annotated_clip = len(annotated_frames) == case.frames and case.frames <= MAX_REPORT_FRAMES
    if len(ventricle_classes) != 1 or not (is_frame_pair or is_short_annotated_clip):
        return None
    size = image_size(case.streams["video"])
    masks = (read_case_masks(case, [frame], size)[0] for frame in annotated_frames)
    areas = np.array([(mask == ventricle_classes[0]).sum() for mask in masks])
    if not 0 < areas.min() < areas.max():
        return None
    # A whole clip must also look like a heartbeat. For that check, area to the power 1.5 approximates the volume.
    if not is_frame_pair:
        why_no_heartbeat = beat_obstacle(areas**1.5, get_duration_s(case))
        if why_no_heartbeat:
            return None
    return annotated_frames[int(areas.argmax())], annotated_frames[int(areas.argmin())]


def draw_still(
    frame: ShownFrame, num_classes: int, aspect: float, phase: str = "", side: int = MAX_STILL_SIDE
) -> Still:
    """Return a small copy of a frame with and without its masks, labelled with its ``phase`` or else its number."""
    height, width = frame.image.shape[:2]
    image = resize_image(frame.image, compute_display_size(height, width, MIN_STILL_SIDE, side, aspect))
    overlay = overlay_prediction(image, frame.predicted_mask, num_classes, frame.true_mask)
    label = (phase or f"frame {frame.index}") + ("" if frame.true_mask is not None else ", not annotated")
    return Still(label, image, overlay)
