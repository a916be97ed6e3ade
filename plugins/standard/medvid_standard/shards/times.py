"""The time stamps of a video's frames."""

import math

from medvid.media import video
from medvid_core.data.cases import Case
from medvid_standard.shards.layout import READER
from medvid_standard.shards.reader import read_frame_table


def frame_times(case: Case) -> list[float]:
    """Return when each frame of a case was taken, in seconds: from the case or its video file, or else from its rate.

    A rate that differs from the file's was set by the user and overrides the file's time stamps. If nothing is known,
    frame numbers are returned.

    Raises:
        DataError: the video cannot be read.
    """
    if case.times_s:
        return list(case.times_s)
    source = case.streams["video"]
    if source.reader == READER:
        return list(read_frame_table(source)["times_s"])
    if source.reader == "video":
        path = source.paths[0]
        stamps = video.frame_times(path)
        file_fps = video.probe(path).fps
        is_fps_overridden = case.fps is not None and (
            file_fps is None or not math.isclose(case.fps, file_fps, rel_tol=2e-3)
        )
        if len(stamps) == case.frames and not is_fps_overridden:
            return list(stamps)
    return [frame / (case.fps or 1.0) for frame in range(case.frames)]
