"""The timelines of one video with their pictures and a video to play: written as files, and shown from them."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from markupsafe import Markup

from medvid.media.remux import copy_for_browser
from medvid.media.text import hide_text
from medvid.media.video import frame_times
from medvid.prediction.segments import Timeline
from medvid.reports.render.pages import render
from medvid.reports.render.previews import draw_segment_pictures, time_frames
from medvid.reports.render.timeline import choose_cards, render_cards, render_timeline
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io.json import read_json, write_json

TIMELINE = "timeline.json"
RECORDING = "recording.mp4"
"""The copy of a long recording, on which nothing is drawn."""
VIDEO = "overlay.webm"
POSTER = "overlay.jpg"
FULL_PICTURE = "full.jpg"
"""The overlay of a still that is larger than its poster."""
PLAIN_VIDEO = "plain.webm"
PLAIN_POSTER = "plain.jpg"
"""The twins of `VIDEO` and `POSTER` without masks, for the page's switch."""

Locate = Callable[[str], str]
"""Returns the address of a case's file, given its name; empty if the file is missing or cannot be shown."""


@dataclass(frozen=True)
class Player:
    """The addresses of a video and of its poster, with and without outlines. Each is empty if there is none."""

    video: str
    poster: str = ""
    plain_video: str = ""
    plain_poster: str = ""


def make_player(locate: Locate, video: str, poster: str) -> Player:
    """Return the player of two files, whose names may be empty. It has no video whose outlines could not be hidden."""
    address = video and locate(video)
    if poster != POSTER or not locate(PLAIN_POSTER):
        return Player(address, poster and locate(poster))
    plain_video = address and locate(PLAIN_VIDEO)
    return Player(plain_video and address, locate(POSTER), plain_video, locate(PLAIN_POSTER))


def describe_video(path: Path, case: Case, frames: Sequence[int], times_s: Sequence[float] = ()) -> dict[str, Any]:
    """Return the ``video`` for `write_playback`; see `time_frames`."""
    is_time_lapse = len(frames) < case.frames
    return {"file": path.name, "times": time_frames(case, frames, times_s), "is_time_lapse": is_time_lapse}


def copy_recording(path: Path, case: Case) -> dict[str, Any]:
    """Copy a plain video file that shows no text, and describe it; empty if that is not possible."""
    source = hide_text(case).streams["video"]
    times = frame_times(source.paths[0]) if source.reader == "video" else ()
    if len(times) != case.frames or not copy_for_browser(source.paths[0], path):
        return {}
    return describe_video(path, case, range(case.frames), times)  # a manifest may set another rate


def write_playback(path: Path, case: Case, timelines: Sequence[Timeline], video: dict[str, Any]) -> None:
    """Write timelines as JSON and, if there is a video, the pictures of their segments beside it."""
    entries: list[dict[str, Any]] = [{"timeline": asdict(timeline)} for timeline in timelines]
    for number, timeline in enumerate(timelines if video else ()):
        if not choose_cards(timeline):  # as if no instant was found
            continue
        sheet, shape = draw_segment_pictures(case, timeline)
        file = path.with_suffix(f".{number}.jpg")
        file.write_bytes(sheet)
        entries[number] |= {"sheet": file.name, "shape": shape}
    write_json(path, {"video": video, "timelines": entries})


def render_playback(path: Path, locate: Locate, poster: str = "", is_loaded: bool = True, doubt: str = "") -> Markup:
    """Return what `write_playback` wrote as HTML; empty if the file is missing or damaged.

    Args:
        path: the file.
        locate: for the files beside it.
        poster: the name of a picture that stands for the video until it plays.
        is_loaded: whether the player is ready before the timeline is clicked. Browsers allow only so many players.
        doubt: see `render_cards`.
    """
    try:
        stored = read_json(path)
        lanes = {}
        buttons = {}
        for entry in stored["timelines"]:
            timeline = Timeline.from_dict(entry["timeline"])
            sheet = locate(entry["sheet"]) if "sheet" in entry else ""
            lanes[timeline.name] = render_timeline(timeline)
            buttons[timeline.name] = render_cards(timeline, sheet, entry.get("shape", 1), doubt)
        has_video = stored["video"] and stored["video"]["file"] and any(lanes.values())  # a still has no file
        video = {key: stored["video"][key] for key in ("file", "times", "is_time_lapse")} if has_video else {}
        player = make_player(locate, video["file"], poster) if video else None
    except DataError, LookupError, TypeError, ValueError:
        return Markup()
    template = "medvid/reports/templates/playback.html"
    return render(template, lanes=lanes, buttons=buttons, video=video, player=player, is_loaded=is_loaded)
