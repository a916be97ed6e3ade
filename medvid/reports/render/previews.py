"""Time-lapse frames and segment thumbnails of long recordings. Keyframes are preferred, as they decode fastest."""

import bisect
import io
import itertools
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import read_redacted_frame
from medvid.media.video import list_keyframes
from medvid.prediction.drawing import resize_image
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid.reports.render.draw import compute_display_size
from medvid.reports.render.timeline import choose_cards
from medvid.reports.render.video import choose_display_fps, compute_timestamps_ms
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size

TIME_LAPSE_FPS = 5.0
_MIN_KEYFRAMES = 20
_MAX_TIMESTAMPS = 1000  # the page interpolates between them
_THUMBNAIL_SIDE = 192  # pixels
_LESION_THUMBNAIL_SIDE = 384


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
    """Return the timeline positions of some frames and of the end, and the times at which a video shows them.

    The page uses these pairs to synchronise the timeline with the player. Without ``video_times_s``, the video is one
    that medvid has rendered: of all frames, or else a time-lapse.
    """
    fps = TIME_LAPSE_FPS
    if len(frames) == case.frames:
        fps = choose_display_fps(case.fps)
        video_times_s = video_times_s or [stamp / 1000 for stamp in compute_timestamps_ms(case.times_s, case.fps)]
    times = np.array(video_times_s) if video_times_s else np.arange(len(frames)) / fps
    indices = np.linspace(0, len(frames) - 1, min(len(frames), _MAX_TIMESTAMPS)).round().astype(int)
    positions = FrameClock.from_case(case).positions[[*np.take(frames, indices), case.frames]]
    return positions.round(3).tolist(), np.append(times[indices], times[-1] + 1 / fps).round(3).tolist()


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
            peak_xy = segment.peak[1:]
            centre = np.multiply(peak_xy, image.size) / source_xy
            radius = min(height, width) / 6
            ImageDraw.Draw(image).ellipse([*(centre - radius), *(centre + radius)], outline="orange", width=2)
        if lesion := timeline.lesions.get(segment.label):
            # Scale the end points from source pixels to the thumbnail. The halves refer them to pixel centres.
            _draw_calipers(image, np.add(lesion.calipers, 0.5) * image.size / source_xy - 0.5)
        thumbnails.append(np.asarray(image))
    buffer = io.BytesIO()
    Image.fromarray(np.concatenate(thumbnails)).save(buffer, "JPEG", quality=70)
    return buffer.getvalue(), width / height


def _choose_thumbnail_frame(case: Case, timeline: Timeline, segment: Segment, keyframes: Sequence[int]) -> int:
    """Return the frame in which a lesion was measured or an anomaly peaks, or else one near the segment's middle."""
    # Lesions and peaks name a frame of the recording. The case's frames may be a subset of those.
    source_indices = case.source_frames or range(case.frames)
    if lesion := timeline.lesions.get(segment.label):
        return bisect.bisect_left(source_indices, lesion.best_frame)
    if segment.peak:  # the frame, x and y of the highest anomaly score
        return bisect.bisect_left(source_indices, segment.peak[0])
    frames = _find_frames(case, segment)
    middle = frames[len(frames) // 2]
    keyframe = keyframes[bisect.bisect_right(keyframes, middle) - 1]
    is_near_middle = keyframe in frames[len(frames) // 4 :]
    return keyframe if is_near_middle else middle


def _draw_calipers(image: Image.Image, diameters: Floats) -> None:
    """Draw a dotted line with a cross at each end for each diameter, [N,2,2]. A dark rim sets them off from tissue."""
    pen = ImageDraw.Draw(image)
    for colour, rim in (("black", 1), ("yellow", 0)):
        for start, end in diameters:
            for dot in np.linspace(start, end, int(np.linalg.norm(end - start) / 8)).round():
                pen.rectangle([*(dot - rim), *(dot + 1 + rim)], colour)
        for end, arm in itertools.product(diameters.reshape(-1, 2).round(), 5 * np.eye(2)):
            pen.rectangle([*(end - arm - rim), *(end + arm + 1 + rim)], colour)


def _list_keyframes(case: Case) -> Sequence[int]:
    source = case.streams["video"]
    keyframes = list_keyframes(source.paths[0]) if source.reader == "video" else range(case.frames)
    return keyframes[: bisect.bisect_left(keyframes, case.frames)] or [0]


def _find_frames(case: Case, segment: Segment) -> range:
    """Return the frames of a case that a segment covers. A preprocessed case may lack frames of the recording."""
    source_indices = case.source_frames or range(case.frames)
    return range(
        bisect.bisect_left(source_indices, segment.start_frame), bisect.bisect_right(source_indices, segment.end_frame)
    )
