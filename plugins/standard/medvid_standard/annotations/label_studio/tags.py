"""Convert the *results* of a Label Studio task that have no location in the image to tags.

A choice labels a whole image or video. A *timeline* label labels ranges of the frames of Label Studio's video *player*,
which counts from 1, at a rate that need not be the video's::

    {"to_name": "video", "value": {"choices": ["benign"]}}
    {"to_name": "video", "value": {"timelinelabels": ["systole"], "ranges": [{"start": 1, "end": 3}]}}
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid_core.remarks import Remark
from medvid_standard.annotations.json_files import parse_number
from medvid_standard.annotations.label_studio.media import TaskMedia, is_image
from medvid_standard.annotations.label_studio.regions import JsonObject, is_region, list_names
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation


def iter_tag_annotations(
    base: VideoAnnotation, results: Sequence[JsonObject], media: TaskMedia
) -> Iterator[VideoAnnotation]:
    """Yield copies of ``base`` with the labels of the timeline, and the choices for a whole video or image."""
    region_ids = {result.get("id") for result in results if is_region(result.get("value") or {})} - {None}
    for result in results:
        value = result.get("value") or {}
        labels = list_names(value, "timelinelabels", "choices", "taxonomy")
        belongs_to_region = is_region(value) or result.get("id") in region_ids
        if belongs_to_region:
            continue
        if not labels:
            note = Remark("note", f"Label Studio's results of type {result.get('type')} are not read.")
            yield replace(base, notes=(note,))
            continue
        paths = media.list_paths(result.get("to_name", ""))
        spans = _read_timeline_spans(value)
        if result.get("item_index") is not None:  # one of a list of images
            paths = [paths[result["item_index"]]]
        for path in paths:
            if is_image(path):
                yield replace(base, image=path, tags=tuple(Tag(label, frames=range(1)) for label in labels))
            elif spans:
                player_fps = _find_player_rate(media.data, results)
                yield replace(base, video=path, tags=_make_timeline_tags(labels, spans, player_fps))
            else:
                yield replace(base, video=path, tags=tuple(Tag(label) for label in labels))


def _make_timeline_tags(labels: Sequence[str], spans: Sequence[range], player_fps: float) -> tuple[Tag, ...]:
    return tuple(
        Tag(label, frames=span, counts_player_frames=True, player_fps=player_fps) for label in labels for span in spans
    )


def _read_timeline_spans(value: JsonObject) -> list[range]:
    """Return the player frames of a timeline label, counted from 0: ``{"start": 1, "end": 3}`` → ``range(0, 3)``."""
    spans = value.get("ranges") or ()
    return [range(round(parse_number(span["start"])) - 1, round(parse_number(span["end"]))) for span in spans]


def _find_player_rate(data: JsonObject, results: Sequence[JsonObject]) -> float:
    """Return the frame rate of Label Studio's video player; 0 if the task does not reveal it.

    A keyframe reveals it, since it has both a frame number and a time. Otherwise it may be in the task's ``data``, from
    where a labelling configuration with ``frameRate="$fps"`` takes it.
    """
    keyframes = (keyframe for result in results for keyframe in (result.get("value") or {}).get("sequence") or ())
    rates = (
        parse_number(keyframe["frame"]) / parse_number(keyframe["time"])
        for keyframe in keyframes
        if keyframe.get("time")
    )
    if rate := next(rates, 0.0):
        return rate
    data_rates = (value for name, value in data.items() if name.lower() in ("fps", "framerate", "frame_rate"))
    return next((value for value in data_rates if isinstance(value, int | float) and value > 0), 0.0)
