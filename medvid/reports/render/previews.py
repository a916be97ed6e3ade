"""Time-lapse frames and segment thumbnails of long recordings. Keyframes are preferred, as they decode fastest.

A *card* is the button of one segment below a timeline. Frames are counted in two ways: segments and lesions name frames
of the original *recording*, while a preprocessed *case* may hold only some of these (`Case.source_frames`). All frame
numbers that these functions take and return are the case's.
"""

import bisect
import io
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import read_redacted_frame
from medvid.media.video import list_keyframes
from medvid.prediction.drawing import resize_image
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid.reports.render.draw import compute_display_size
from medvid.reports.render.segment_cards import choose_cards
from medvid.reports.render.video import choose_display_fps, compute_timestamps_ms
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size

TIME_LAPSE_FPS = 5.0
_MIN_KEYFRAMES = 20
_MAX_TIMESTAMPS = 1000  # the page interpolates between them
_THUMBNAIL_SIDE = 192  # pixels
_LESION_THUMBNAIL_SIDE = 384
_DOT_SPACING = 8  # pixels between the dots of a caliper line
_CROSS_ARMS = np.array([(5.0, 0.0), (0.0, 5.0)])  # x and y, in pixels, of the horizontal and the vertical arm


def choose_preview_frames(case: Case, timelines: Sequence[Timeline], count: int) -> Sequence[int]:
    """Return up to ``count`` frames from all over a video, and the first of each segment that has a card."""
    if case.frames <= count:
        return range(case.frames)
    keyframes = _list_keyframes(case)
    candidates = keyframes if len(keyframes) >= _MIN_KEYFRAMES else range(case.frames)
    evenly_spaced = {candidates[round(position)] for position in np.linspace(0, len(candidates) - 1, count)}
    starts = {_find_frames(case, segment).start for timeline in timelines for segment in choose_cards(timeline)}
    frames = sorted({0, *evenly_spaced, *starts})
    return frames if len(frames) < case.frames else range(case.frames)


def compute_frame_times(
    case: Case, frames: Sequence[int], video_times_s: Sequence[float] = ()
) -> tuple[list[float], list[float]]:
    """Return two parallel lists, with which the page synchronises the timeline and the video player.

    Args:
        case: the case that the timeline shows.
        frames: the frames of the case that the video has: all of them, or those of a time-lapse.
        video_times_s: when the video shows each of them. Leave it out for a video that medvid has rendered.

    Returns:
        The positions on the timeline, and the player's times in seconds, of evenly spaced frames and of the end.
    """
    is_time_lapse = len(frames) != case.frames
    fps = TIME_LAPSE_FPS if is_time_lapse else choose_display_fps(case.fps)
    if not is_time_lapse and not video_times_s:  # the result is empty if the case's frames are evenly spaced
        video_times_s = [stamp / 1000 for stamp in compute_timestamps_ms(case.times_s, case.fps)]
    all_times_s = np.array(video_times_s) if video_times_s else np.arange(len(frames)) / fps

    sampled = np.linspace(0, len(frames) - 1, min(len(frames), _MAX_TIMESTAMPS)).round().astype(int)
    frames_and_end = [*np.take(frames, sampled), case.frames]
    timeline_positions = FrameClock.from_case(case).positions[frames_and_end]
    player_times_s = np.append(all_times_s[sampled], all_times_s[-1] + 1 / fps)
    return timeline_positions.round(3).tolist(), player_times_s.round(3).tolist()


def draw_segment_thumbnails(case: Case, timeline: Timeline) -> tuple[bytes, float]:
    """Return a JPEG sprite sheet with one thumbnail per segment card, and the aspect ratio of a thumbnail.

    These are the ``sheet`` and the ``aspect_ratio`` of `render_cards`.

    Raises:
        DataError: a frame cannot be read.
    """
    keyframes = _list_keyframes(case)
    side = _LESION_THUMBNAIL_SIDE if timeline.lesions else _THUMBNAIL_SIDE
    source_size = image_size(case.streams["video"])
    height, width = compute_display_size(*source_size, side, side, case.shown_aspect)
    source_xy = source_size[::-1]
    thumbnails = []
    for segment in choose_cards(timeline):
        frame = _choose_thumbnail_frame(case, timeline, segment, keyframes)
        image = Image.fromarray(resize_image(read_redacted_frame(case, frame), (height, width)))
        if segment.peak:
            _frame, *peak_xy = segment.peak
            _draw_ring(image, centre=np.multiply(peak_xy, image.size) / source_xy)
        if lesion := timeline.lesions.get(segment.label):
            # Scale the end points from source pixels to the thumbnail. The halves refer them to pixel centres.
            _draw_calipers(image, np.add(lesion.calipers, 0.5) * image.size / source_xy - 0.5)
        thumbnails.append(np.asarray(image))
    buffer = io.BytesIO()
    Image.fromarray(np.concatenate(thumbnails)).save(buffer, "JPEG", quality=70)
    return buffer.getvalue(), width / height


def _choose_thumbnail_frame(case: Case, timeline: Timeline, segment: Segment, keyframes: Sequence[int]) -> int:
    """Return the frame in which a lesion was measured or an anomaly peaks, or else one near the segment's middle."""
    if lesion := timeline.lesions.get(segment.label):
        return _to_case_frame(case, lesion.best_frame)
    if segment.peak:
        peak_frame, _x, _y = segment.peak
        return _to_case_frame(case, peak_frame)
    frames = _find_frames(case, segment)
    middle = frames[len(frames) // 2]
    keyframe_before_middle = keyframes[bisect.bisect_right(keyframes, middle) - 1]
    frames_after_first_quarter = frames[len(frames) // 4 :]
    return keyframe_before_middle if keyframe_before_middle in frames_after_first_quarter else middle


def _to_case_frame(case: Case, recording_frame: int) -> int:
    """Return the first frame of a case that is not earlier than a frame of the recording."""
    return bisect.bisect_left(case.source_frames or range(case.frames), recording_frame)


def _draw_ring(image: Image.Image, centre: Floats) -> None:
    radius = min(image.size) / 6
    ImageDraw.Draw(image).ellipse([*(centre - radius), *(centre + radius)], outline="orange", width=2)


def _draw_calipers(image: Image.Image, diameters: Floats) -> None:
    """Draw each diameter as a dotted line with a cross at each end. ``diameters`` is [N, start and end, x and y]."""
    boxes = []  # each a top left and a bottom right corner
    for start, end in diameters:
        num_dots = int(np.linalg.norm(end - start) / _DOT_SPACING)
        boxes += [(dot, dot + 1) for dot in np.linspace(start, end, num_dots).round()]
    for tip in diameters.reshape(-1, 2).round():
        boxes += [(tip - arm, tip + arm + 1) for arm in _CROSS_ARMS]

    pen = ImageDraw.Draw(image)
    for top_left, bottom_right in boxes:  # a dark rim sets the marks off from tissue
        pen.rectangle([*(top_left - 1), *(bottom_right + 1)], "black")
    for top_left, bottom_right in boxes:
        pen.rectangle([*top_left, *bottom_right], "yellow")


def _list_keyframes(case: Case) -> Sequence[int]:
    """Return the keyframes among a case's frames, at least frame 0. Outside video files, every frame counts as one."""
    source = case.streams["video"]
    keyframes = list_keyframes(source.paths[0]) if source.reader == "video" else range(case.frames)
    return keyframes[: bisect.bisect_left(keyframes, case.frames)] or [0]


def _find_frames(case: Case, segment: Segment) -> range:
    """Return the frames of a case that a segment covers. A preprocessed case may lack frames of the recording."""
    source_indices = case.source_frames or range(case.frames)
    return range(
        bisect.bisect_left(source_indices, segment.start_frame), bisect.bisect_right(source_indices, segment.end_frame)
    )
