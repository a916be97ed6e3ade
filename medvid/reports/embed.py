"""The overlay videos and stills of a run, as ``data:`` URLs for its page.

A run's report is a single HTML file, so it embeds the files that `medvid.reports.overlay.write_overlays` has written.
They share a budget of `MAX_EMBEDDED_BYTES`: a file that no longer fits is omitted, so the order of embedding matters.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from PIL import Image

from medvid.formatting import as_float, counted, metric_name, number
from medvid.measuring.reasons import BY_CAMUS
from medvid.reports.names import name_measured
from medvid.reports.playback import render_playback
from medvid.reports.render.draw import as_webp, data_uri
from medvid.reports.render.video import read_video_frame
from medvid.reports.rundata import RunData

MAX_EMBEDDED_BYTES = 3_000_000
"""Maximum bytes of videos and stills in the page. Base64 adds a third, so the page stays below 5 MB."""

Entry = Mapping[str, Any]
"""A case in ``overlays/index.json``. Any of its keys may be missing:

    case_id, kind              the case, and whether it is among the ``best`` or the ``worst``
    metric, value, words       the metric by which it was chosen, its value, and the predictions as lines of text
    video, still, timeline     the names of its files
    shows                      what is drawn on the video: ``masks`` or ``captions``
    frames, fps                the length and the frame rate of the recording
    first_frame, frames_shown, fps_shown   the part of the recording that the video shows, and how fast
    poster, phase              the frame of the video that serves as its preview, and its cardiac phase
    problem                    why its overlay could not be written
"""
CaptionedImage = tuple[str, str]
"""A ``data:`` URL and its caption."""


@dataclass(frozen=True)
class ExampleCase:
    """One of the best or worst cases, as the page shows it. Whatever it lacks is empty.

    Attributes:
        case_id: its id.
        rank: ``best`` or ``worst``, if there are several cases.
        result: the prediction, and the value by which it was chosen.
        measurements: the quantities measured in the predicted and in the annotated masks.
        has_masks: whether its video shows masks, or else captions.
        playback: the HTML of its timelines with their video.
        video: the URL of its overlay video.
        shape: the aspect ratio (width over height) of that video.
        still: the URL of a strip of its frames.
        extent: a description of which frames the video shows, and how fast.
        problem: why it could not be rendered.
    """

    case_id: str
    rank: str
    result: str
    measurements: Sequence[str]
    has_masks: bool
    playback: str
    video: str
    shape: float
    still: str
    extent: str
    problem: str


class _Embedder:
    """Converts the files in ``overlays/`` to ``data:`` URLs. A file that is missing or exceeds the budget gives ""."""

    def __init__(self, run: RunData) -> None:
        self.run = run
        self.bytes_left = MAX_EMBEDDED_BYTES

    def embed_playback(self, entry: Entry) -> str:
        if not (path := _locate(self.run, entry.get("timeline"))):
            return ""
        return render_playback(path, self.embed_file)

    def embed_file(self, name: object) -> str:
        if not (path := _locate(self.run, name)):
            return ""
        return self._embed_within_budget(path.read_bytes(), "video/webm" if path.suffix == ".webm" else "image/jpeg")

    def embed_still(self, name: object) -> str:
        if not (path := _locate(self.run, name)):
            return ""
        try:
            with Image.open(path) as image:
                return self._embed_within_budget(as_webp(image), "image/webp")
        except OSError, ValueError:
            return ""

    def _embed_within_budget(self, content: bytes, media_type: str) -> str:
        if not content or len(content) > self.bytes_left:
            return ""
        self.bytes_left -= len(content)
        return data_uri(content, media_type)


def list_example_cases(run: RunData) -> list[ExampleCase]:
    """Return the best and the worst cases. The budget goes to timelines first, then to stills, and last to videos."""
    embedder = _Embedder(run)
    playbacks = [embedder.embed_playback(entry) for entry in run.overlays]
    stills = [
        embedder.embed_still(entry.get("still")) if _needs_video_and_still(entry, playback) else ""
        for entry, playback in zip(run.overlays, playbacks, strict=True)
    ]
    return [
        _make_example_case(run, entry, playback, still, embedder)
        for entry, playback, still in zip(run.overlays, playbacks, stills, strict=True)
    ]


def _needs_video_and_still(entry: Entry, playback: str) -> bool:
    """Return whether a case has more to show than its playback, which already includes a captioned video."""
    return _has_masks(entry) or not playback


def _make_example_case(run: RunData, entry: Entry, playback: str, still: str, embedder: _Embedder) -> ExampleCase:
    """Describe a case whose playback and still are already embedded, and embed its video if it needs one."""
    is_single_image = entry.get("frames") == 1 and bool(still)
    video = ""
    aspect_ratio: float = 1
    if not is_single_image and _needs_video_and_still(entry, playback):
        first_frame = _read_frame(run, entry, frame=0)
        if first_frame:  # otherwise the video is missing or damaged
            video = embedder.embed_file(entry["video"])
            aspect_ratio = first_frame.width / first_frame.height
    case_id = entry.get("case_id", "")
    return ExampleCase(
        case_id=case_id,
        rank=entry.get("kind", "") if len(run.scored_rows) > 1 else "",
        result=_describe_result(entry),
        measurements=_list_measurements(run, case_id),
        has_masks=_has_masks(entry),
        playback=playback,
        video=video,
        shape=aspect_ratio,
        still=still,
        extent="" if is_single_image else _describe_extent(entry),
        problem=entry.get("problem", ""),
    )


def list_extremes(run: RunData) -> list[CaptionedImage]:
    """Return one frame of the best case and one of the worst, for the first screen."""
    images = []
    for rank in ("best", "worst"):
        entry = next((entry for entry in run.overlays if entry.get("kind") == rank), {})
        if frame := _read_frame(run, entry, entry.get("poster", 0)):
            caption_phrases = [
                rank.capitalize() if len(run.scored_rows) > 1 else "",
                entry.get("phase"),
                _describe_result(entry),
            ]
            images.append((data_uri(as_webp(frame), "image/webp"), " · ".join(filter(None, caption_phrases))))
    return images


def _has_masks(entry: Entry) -> bool:
    return entry.get("shows") != "captions"


def _locate(run: RunData, name: object) -> Path | None:
    """Return the path of an overlay; only plain names inside ``overlays/`` count."""
    if not isinstance(name, str) or Path(name).name != name:
        return None
    path = run.directory / "overlays" / name
    return path if path.is_file() else None


def _read_frame(run: RunData, entry: Entry, frame: int) -> Image.Image | None:
    path = _locate(run, entry.get("video"))
    return read_video_frame(path, frame) if path else None


def _list_measurements(run: RunData, case_id: str) -> list[str]:
    """Return a line for each quantity measured in a case's masks, from ``QUANTITY/true`` and ``QUANTITY/predicted``."""
    row = next((row for row in run.rows if row.get("case_id") == case_id), {})
    quantities = [column.removesuffix("/true") for column in row if column.endswith("/true")]
    lines = []
    for quantity in quantities:
        is_variant = "/biplane" in quantity or quantity.startswith(BY_CAMUS)  # the same, by another method
        true_value = as_float(row[f"{quantity}/true"])
        if is_variant or math.isnan(true_value):
            continue
        predicted = as_float(row.get(f"{quantity}/predicted"))
        prediction = "prediction withheld" if math.isnan(predicted) else f"{number(predicted, 1)} predicted"
        lines.append(f"{name_measured(run, quantity)}: {prediction}, {number(true_value, 1)} annotated")
    return lines


def _describe_result(entry: Entry) -> str:
    phrases = list(entry.get("words") or ())
    value = as_float(entry.get("value"))
    if _has_masks(entry) or not math.isnan(value):
        phrases.append(f"{metric_name(entry.get('metric', ''))} {number(value)}")
    return " · ".join(phrases)


def _describe_extent(entry: Entry) -> str:
    """Describe which frames of the recording the overlay video shows, and at which frame rate."""
    num_frames = int(entry.get("frames") or 0)
    num_shown = int(entry.get("frames_shown") or 0)
    first = int(entry.get("first_frame") or 0)
    if not num_shown:
        return ""
    selection = "all" if num_shown == num_frames else f"frames {first} to {first + num_shown - 1} of"
    fps = as_float(entry.get("fps"))
    fps_shown = as_float(entry.get("fps_shown"))
    if math.isnan(fps):
        recorded = "frame rate unknown, "
    elif fps != fps_shown:
        recorded = f"recorded at {fps:.3g}, "
    else:
        recorded = ""
    return f"{selection} {counted(num_frames, 'frame')}; {recorded}shown at {fps_shown:.3g} frames per second"
