"""Join the earlier visits of a patient into one case, from which the measurement at the next visit is forecast.

The clips of all visits become one video. Its frame times count from the first visit, so they jump between visits: two
clips of 3 frames at 10 fps, a day apart, have the times 0, 0.1, 0.2, 86400, 86400.1 and 86400.2 s.

``target`` is the name of the measurement, such as ``ef``.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.examinations import (
    Visit,
)
from medvid_standard.formats.joined import join


class _Timing(NamedTuple):
    """The frame rate of a case and the time of each frame, as in `Case`."""

    fps: float | None
    times_s: tuple[float, ...]


def make_forecast_output(target: str) -> OutputSpec:
    """Return the output to forecast: the number at the next visit."""
    return OutputSpec(name=f"next_{target}", task="regression", classes=(f"next_{target}",))


def make_history_case(name: str, past: Sequence[Visit], next_s: float, next_value: float | None, target: str) -> Case:
    """Return the ``past`` visits as one case. Its target is ``next_value``, measured at ``next_s``, if known."""
    clips = [clip for visit in past for clip in visit.clips]
    last_clip = clips[-1]
    start_s = past[0].time_s
    output_name = make_forecast_output(target).name
    measurements = tuple((visit.time_s - start_s, visit.value) for visit in past if visit.value is not None)
    timing = _join_timing(past, lambda clip: (clip.fps, clip.times_s))
    header_timing = _join_timing(past, lambda clip: clip.stated_timing)  # as the files state it
    views = {clip.view for clip in clips}
    return Case(
        case_id=name,
        group_id=last_clip.group_id,
        frames=sum(clip.frames for clip in clips),
        streams={"video": join([clip.streams["video"] for clip in clips], [clip.frames for clip in clips])},
        split=last_clip.split,
        stratum=last_clip.stratum,
        fps=timing.fps,
        view=last_clip.view if len(views) == 1 else "",
        pixel_aspect=clips[0].pixel_aspect,  # all are resized to the first
        visit_time=f"{next_s - start_s:.0f}",
        targets={} if next_value is None else {output_name: next_value},
        times_s=timing.times_s,
        header_timing=None if header_timing == timing else (header_timing.fps, header_timing.times_s),
        history={output_name: measurements},
        metadata={"visits": str(len(past)), **last_clip.metadata},
        notes=tuple(dict.fromkeys(note for clip in clips for note in clip.notes)),
    )


def _join_timing(
    past: Sequence[Visit], get_timing: Callable[[Case], tuple[float | None, tuple[float, ...]]]
) -> _Timing:
    """Return the frame rate if all clips share one, and the time of each frame in seconds since the first visit.

    ``get_timing`` returns a clip's frame rate and frame times. The clips of one visit play one after another, and the
    frames of a clip without any timing all get the same time.
    """
    rates = set()
    frame_times = []
    for visit in past:
        start_s = visit.time_s - past[0].time_s
        for clip in visit.clips:
            fps, times_s = get_timing(clip)
            if times_s:
                times = np.asarray(times_s, np.float64) - times_s[0]
                frame_interval_s = float(times[-1]) / max(1, clip.frames - 1)
            else:
                frame_interval_s = 1 / fps if fps else 0.0
                times = frame_interval_s * np.arange(clip.frames, dtype=np.float64)
            rates.add(fps)
            frame_times += (start_s + times).tolist()
            start_s += float(times[-1]) + frame_interval_s
    common_fps = rates.pop() if len(rates) == 1 else None
    return _Timing(common_fps, tuple(frame_times))
