"""The times and class colours that a timeline and its segment cards share.

Positions and lengths are in seconds if the timeline ``is_timed``, and otherwise in frames.
"""

from collections.abc import Sequence

from medvid.formatting import counted
from medvid.measuring.vocabulary import find_background
from medvid.prediction.colours import palette, to_hex
from medvid.prediction.segments import Segment, Timeline

_BACKGROUND_COLOUR = "#8886"


def format_position(timeline: Timeline, position: float) -> str:
    """Format a position: ``12`` (a frame), ``1.25 s`` (in a video under a minute), ``2:05`` or ``1:02:05``."""
    if not timeline.is_timed:
        return f"{position:.0f}"
    _, video_end = timeline.span
    if video_end < 60:
        return f"{round(position, 2):g} s"
    minutes, seconds = divmod(int(position), 60)
    if minutes < 60:
        return f"{minutes}:{seconds:02}"
    return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}"


def format_length(timeline: Timeline, length: float) -> str:
    """Format a length: ``12 frames``, ``1.25 s`` or ``2 min 5 s``."""
    if not timeline.is_timed:
        return counted(round(length), "frame")
    minutes, seconds = divmod(round(length), 60)
    return f"{minutes} min {seconds} s" if minutes else f"{length:.3g} s"


def get_background(timeline: Timeline) -> str:
    """Return the label that means that nothing happens; empty if there is none."""
    if timeline.alarm_rule:
        return "normal"
    if timeline.lesions:
        return ""
    index = find_background(timeline.classes)
    return list(timeline.classes)[index] if index >= 0 else ""


def select_events(timeline: Timeline, segments: Sequence[Segment]) -> list[Segment]:
    """Return the segments that are not background."""
    background = get_background(timeline)
    return [segment for segment in segments if segment.label != background]


def get_colour(timeline: Timeline, label: str) -> str:
    """Return the CSS colour of a class."""
    if label == get_background(timeline):
        return _BACKGROUND_COLOUR
    palette_index = timeline.classes[label] + 1  # entry 0 of the palette is black
    return to_hex(palette(palette_index + 1)[-1])
