"""Choose and read the few frames that stand for a long recording. Keyframes are preferred, as they decode at once."""

import bisect
import io
import itertools
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import read_shown
from medvid.media.video import list_keyframes
from medvid.prediction.drawing import resize_image
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid.reports.render.draw import fitted_size
from medvid.reports.render.timeline import choose_cards
from medvid.reports.render.video import shown_fps, shown_times
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size

TIME_LAPSE_FPS = 5.0
_FEWEST_KEYFRAMES = 20
_MOST_TIMES = 1000  # the page interpolates between them
_PICTURE_SIDE, _LESION_SIDE = 192, 384  # pixels


def choose_preview_frames(case: Case, timelines: Sequence[Timeline], count: int) -> Sequence[int]:
    """Return up to ``count`` frames from all over a video, and the first of each segment that has a card."""
    if case.frames <= count:
        return range(case.frames)
    keyframes = _list_keyframes(case)
    candidates = keyframes if len(keyframes) >= _FEWEST_KEYFRAMES else range(case.frames)
    spread = {candidates[round(place)] for place in np.linspace(0, len(candidates) - 1, count)}
    starts = {_find_frames(case, segment).start for timeline in timelines for segment in choose_cards(timeline)}
    frames = sorted({0, *spread, *starts})
    return frames if len(frames) < case.frames else range(case.frames)


def time_frames(
    case: Case, frames: Sequence[int], video_times_s: Sequence[float] = ()
) -> tuple[list[float], list[float]]:
    """Return the positions of some frames and of the end on a timeline, and the times at which a video shows them.

    Unless these times are given, the video is one that medvid has drawn: of all frames, or else a time-lapse.
    """
    fps = TIME_LAPSE_FPS
    if len(frames) == case.frames:
        fps = shown_fps(case.fps)
        video_times_s = video_times_s or [stamp / 1000 for stamp in shown_times(case.times_s, case.fps)]
    times = np.array(video_times_s) if video_times_s else np.arange(len(frames)) / fps
    places = np.linspace(0, len(frames) - 1, min(len(frames), _MOST_TIMES)).round().astype(int)
    positions = FrameClock.from_case(case).positions[[*np.take(frames, places), case.frames]]
    return positions.round(3).tolist(), np.append(times[places], times[-1] + 1 / fps).round(3).tolist()


def draw_segment_pictures(case: Case, timeline: Timeline) -> tuple[bytes, float]:
    """Return the ``sheet``, as JPEG, and the ``shape`` for `render_cards`. DataError: a frame cannot be read."""
    source, keyframes, pictures = case.streams["video"], _list_keyframes(case), []
    side = _LESION_SIDE if timeline.lesions else _PICTURE_SIDE
    size = fitted_size(*image_size(source), side, side, case.shown_aspect)
    for segment in choose_cards(timeline):
        frames = _find_frames(case, segment)
        middle = frames[len(frames) // 2]
        keyframe = keyframes[bisect.bisect_right(keyframes, middle) - 1]
        frame = keyframe if keyframe in frames[len(frames) // 4 :] else middle
        if segment.peak:
            frame = bisect.bisect_left(case.source_frames or range(case.frames), segment.peak[0])
        if lesion := timeline.lesions.get(segment.label):
            frame = bisect.bisect_left(case.source_frames or range(case.frames), lesion.best_frame)
        picture = Image.fromarray(resize_image(read_shown(case, frame), size))
        if segment.peak:
            centre = np.multiply(segment.peak[1:], picture.size) / image_size(source)[::-1]
            radius = min(size) / 6
            ImageDraw.Draw(picture).ellipse([*(centre - radius), *(centre + radius)], outline="orange", width=2)
        if lesion:
            _draw_calipers(picture, np.add(lesion.calipers, 0.5) * picture.size / image_size(source)[::-1] - 0.5)
        pictures.append(np.asarray(picture))
    Image.fromarray(np.concatenate(pictures)).save(buffer := io.BytesIO(), "JPEG", quality=70)
    return buffer.getvalue(), size[1] / size[0]


def _draw_calipers(picture: Image.Image, diameters: Floats) -> None:
    """Draw a dotted line with a cross at each end for each diameter, [N,2,2]. A dark rim sets them off from tissue."""
    pen = ImageDraw.Draw(picture)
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
    """Return the frames of a case that a segment covers; a prepared case lacks some of the recording's."""
    numbers = case.source_frames or range(case.frames)
    return range(bisect.bisect_left(numbers, segment.start_frame), bisect.bisect_right(numbers, segment.end_frame))
