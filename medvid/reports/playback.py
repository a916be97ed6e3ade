"""The video player of a case, with its timelines and segment thumbnails: written as files, and rendered from them.

`write_playback` runs when a case is predicted or scored. `render_playback` turns its JSON file into HTML later, when
the page is assembled, and needs neither the model nor the source video. The file looks like this::

    {"video": {"file": "overlay.webm", "times": …, "is_time_lapse": false},
     "timelines": [{"timeline": {…}, "sheet": "timeline.0.jpg", "shape": 1.33}]}

A ``sheet`` is one image with the thumbnails of all segment cards, and ``shape`` is a thumbnail's width over its height.
"""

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
from medvid.reports.render.previews import compute_frame_times, draw_segment_thumbnails
from medvid.reports.render.segment_cards import choose_cards, render_cards
from medvid.reports.render.timeline import render_timeline
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io.json import read_json, write_json

TIMELINE = "timeline.json"
RECORDING = "recording.mp4"
"""The copy of a long recording, on which nothing is drawn."""
VIDEO = "overlay.webm"
POSTER = "overlay.jpg"
FULL_IMAGE = "full.jpg"
"""The full-size overlay of a still image that is larger than its poster."""
PLAIN_VIDEO = "plain.webm"
PLAIN_POSTER = "plain.jpg"
"""The versions of `VIDEO` and `POSTER` without masks, for the switch on the page that hides them."""

Locate = Callable[[str], str]
"""Returns the URL of a case's file, given its name; empty if the file is missing or cannot be shown."""


@dataclass(frozen=True)
class Player:
    """The URLs of a video and of its poster, with and without outlines. Each is empty if there is none."""

    video: str
    poster: str = ""
    plain_video: str = ""
    plain_poster: str = ""


def make_player(locate: Locate, video: str, poster: str) -> Player:
    """Return the player for the file names of a video and its poster, either of which may be empty.

    If the case has versions without outlines, a video is offered only together with its plain version, so that the
    page's switch always works.
    """
    video_url = locate(video) if video else ""
    if poster != POSTER or not locate(PLAIN_POSTER):  # there is no version without outlines
        return Player(video_url, locate(poster) if poster else "")
    plain_video_url = locate(PLAIN_VIDEO) if video_url else ""
    return Player(video_url if plain_video_url else "", locate(POSTER), plain_video_url, locate(PLAIN_POSTER))


def describe_video(path: Path, case: Case, frames: Sequence[int], times_s: Sequence[float] = ()) -> dict[str, Any]:
    """Return the ``video`` for `write_playback`; see `compute_frame_times`."""
    is_time_lapse = len(frames) < case.frames
    return {"file": path.name, "times": compute_frame_times(case, frames, times_s), "is_time_lapse": is_time_lapse}


def copy_recording(path: Path, case: Case) -> dict[str, Any]:
    """Copy a video file for browsers without re-encoding, and return `describe_video` of the copy.

    Returns an empty dict if the case is no plain video file, has burned-in text to hide, or cannot be copied.
    """
    source = hide_text(case).streams["video"]
    # If there is text to hide, `hide_text` has replaced the reader "video", so that no copy is made.
    times = frame_times(source.paths[0]) if source.reader == "video" else ()
    if len(times) != case.frames or not copy_for_browser(source.paths[0], path):
        return {}
    # Pass the file's own times, which the browser plays: a manifest may have given the case another frame rate.
    return describe_video(path, case, range(case.frames), times)


def write_playback(path: Path, case: Case, timelines: Sequence[Timeline], video: dict[str, Any]) -> None:
    """Write timelines as JSON and, if there is a video, the thumbnails of their segments beside it."""
    entries: list[dict[str, Any]] = [{"timeline": asdict(timeline)} for timeline in timelines]
    for index, timeline in enumerate(timelines):
        if not video or not choose_cards(timeline):  # there are no cards if, for example, no instant was found
            continue
        sheet, shape = draw_segment_thumbnails(case, timeline)
        file = path.with_suffix(f".{index}.jpg")
        file.write_bytes(sheet)
        entries[index] |= {"sheet": file.name, "shape": shape}
    write_json(path, {"video": video, "timelines": entries})


def render_playback(
    path: Path, locate: Locate, poster: str = "", is_loaded: bool = True, page_warning: str = ""
) -> Markup:
    """Return what `write_playback` wrote as HTML; empty if the file is missing or damaged.

    Args:
        path: the JSON file.
        locate: returns the URLs of the files beside it.
        poster: the name of the image that is shown until the video plays.
        is_loaded: whether the player is ready before the timeline is clicked. Browsers allow only so many players.
        page_warning: see `render_cards`.
    """
    try:
        stored = read_json(path)
        lanes = {}
        buttons = {}
        for entry in stored["timelines"]:
            timeline = Timeline.from_dict(entry["timeline"])
            sheet = locate(entry["sheet"]) if "sheet" in entry else ""
            lanes[timeline.name] = render_timeline(timeline)
            buttons[timeline.name] = render_cards(timeline, sheet, entry.get("shape", 1), page_warning)
        has_video = stored["video"] and stored["video"]["file"] and any(lanes.values())  # a still has no file
        video = {key: stored["video"][key] for key in ("file", "times", "is_time_lapse")} if has_video else {}
        player = make_player(locate, video["file"], poster) if video else None
    except DataError, LookupError, TypeError, ValueError:
        return Markup()
    template = "medvid/reports/templates/playback.html"
    return render(template, lanes=lanes, buttons=buttons, video=video, player=player, is_loaded=is_loaded)
