"""Reader of Label Studio's JSON export.

The export is a list of *tasks*. A task shows one image, a list of images or one video, and holds the *annotations* of
people and the *predictions* of models. Each of these is a list of *results*::

    [{"data": {"image": "/data/upload/1/0a1b2c3d-scan_0012.png"},
      "annotations": [{"result": [
          {"id": "r1", "to_name": "image", "original_width": 200, "original_height": 100,
           "value": {"x": 10, "y": 20, "width": 50, "height": 30, "rectanglelabels": ["cyst"]}}]}]}]

Coordinates are in per cent of the image, so this gives a `VideoAnnotation` of ``scan_0012.png`` with a box "cyst" from
pixel (20, 20) to (120, 50). ``to_name`` selects the entry of ``data`` that was annotated. The keys of ``value`` show
what kind of result it is:

- A *region* has a location: a shape in an image (``x``, ``points``, ``rle``, ``imageDataURL``), a track of boxes in a
  video (``sequence``), or an interval of the sound track (``start``, ``end``), which becomes a `Tag`.
- Other results label a whole image or video (``choices``, ``taxonomy``) or ranges of its frames (``timelinelabels``).
  They become tags too.

This module finds the regions and tags of each image or video. `label_studio_shapes` converts the regions to shapes.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import UploadNames, has_keys, load_json, parse_number
from medvid_standard.annotations.label_studio_shapes import JsonObject, Region, read_image_regions, read_video_tracks
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation
from medvid_standard.formats.detect import reader_by_name

_SEVERAL_ANNOTATIONS_NOTE = (
    "A task of Label Studio has several annotations: the ground truth is used, or else the latest."
)
_TEXT_REGIONS_NOTE = (
    "Label Studio's regions in texts and time series are not read: mark the timeline or the sound track."
)
_REGION_KEYS = frozenset(("x", "points", "rle", "imageDataURL", "vertices", "sequence", "start"))
"""Keys of results that are regions: located in an image, a sound track, a text or a time series."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether the start of a JSON file, ``head``, has the keys of an export of Label Studio."""
    key_sets = (
        ("annotations", "completed_by"),
        ("annotations", "inner_id"),
        ("result", "from_name", "to_name"),
        ("result", "original_width", "rle"),  # a brush mask may fill the head by itself
        ("annotation_id", "annotator", "original_width"),
    )
    return any(has_keys(head, *keys) for keys in key_sets)


def read(file: AnnotationFile) -> Iterator[VideoAnnotation]:
    """Yield the video annotations of all tasks. One image or video may get several, which are merged later.

    The functions below make each video annotation as a copy of ``base``, which holds the file's name and the task's
    notes.
    """
    data = load_json(file)
    uploads = UploadNames(file)
    tasks = data if isinstance(data, list) else [data]
    for task_number, task in enumerate(tasks, 1):
        with report_damage_in(file, f"task {task_number}"):
            if "annotation_id" in task and "data" not in task:
                raise DataError(f"{file} is in Label Studio's format JSON-MIN, which is not read. Export it as JSON.")
            if isinstance(task.get("task"), dict):  # a cloud storage has a file for each annotation
                task = {**task["task"], "annotations": [task]}
            yield from _read_task(file, task, uploads)


def _read_task(file: AnnotationFile, task: JsonObject, uploads: UploadNames) -> Iterator[VideoAnnotation]:
    """Convert a task's best annotation, or its best prediction if it has no annotation."""
    annotations = task.get("annotations") or task.get("completions") or ()
    submitted = [entry for entry in annotations if not entry.get("was_cancelled") and not entry.get("skipped")]
    predictions = [entry for entry in task.get("predictions") or () if isinstance(entry, dict)]  # others are only ids
    is_prediction = bool(predictions) and not annotations  # even a cancelled annotation overrules the predictions
    if not submitted and not is_prediction:
        # Unannotated images are listed too: they reveal whether frame numbers start at 0 or 1.
        names = _list_media(task.get("data") or {}, to_name="", uploads=uploads)
        yield from (VideoAnnotation(file=str(file), image=name) for name in names if _is_image(name))
        return

    results = _choose_annotation(submitted or predictions).get("result") or ()
    regions, notes = _read_regions(results, is_prediction)
    if len(submitted) > 1:
        notes = [_SEVERAL_ANNOTATIONS_NOTE, *notes]
    base = VideoAnnotation(file=str(file), notes=tuple(dict.fromkeys(notes)))
    data = task["data"]
    if not results:
        yield from _iter_empty_annotations(base, _list_media(data, to_name="", uploads=uploads), is_prediction)
        return
    if not is_prediction:  # tags are taken from people only
        yield from _iter_tag_annotations(base, data, results, uploads)
    yield from _iter_region_annotations(file, base, data, regions, uploads, is_prediction=is_prediction)


def _iter_region_annotations(
    file: AnnotationFile,
    base: VideoAnnotation,
    data: JsonObject,
    regions: Sequence[Region],
    uploads: UploadNames,
    *,
    is_prediction: bool,
) -> Iterator[VideoAnnotation]:
    """Yield an annotation for each interval of a sound track, and then one with the shapes of each image or video."""
    shape_regions_by_name: dict[str, list[Region]] = {}
    for region in regions:
        if region.is_interval and not region.is_in_sound_track:
            yield replace(base, notes=(_TEXT_REGIONS_NOTE,))
            continue
        names = _list_media(data, region.result.get("to_name", ""), uploads)
        name = names[region.result.get("item_index") or 0]
        if not region.is_interval:
            shape_regions_by_name.setdefault(name, []).append(region)
        elif not is_prediction:
            seconds = parse_number(region.value["start"]), parse_number(region.value["end"])
            yield replace(base, video=name, tags=(Tag(region.label, seconds=seconds),))
    for name, shape_regions in shape_regions_by_name.items():
        yield _make_shape_annotation(file, base, name, shape_regions)


def _choose_annotation(annotations: Sequence[JsonObject]) -> JsonObject:
    """Return the annotation that is marked as ground truth, or else the latest; in a tie, the last in the file."""
    return max(
        reversed(annotations), key=lambda entry: (bool(entry.get("ground_truth")), entry.get("updated_at") or "")
    )


def _is_image(name: str) -> bool:
    return reader_by_name(name) == "frames"


def _iter_empty_annotations(
    base: VideoAnnotation, names: Sequence[str], is_prediction: bool
) -> Iterator[VideoAnnotation]:
    """Yield the annotations of a task without results: its images show no object, and its video is merely listed."""
    empty = replace(base, frames={0: ()}, empty_by_model=frozenset([0] if is_prediction else []))
    yield from (replace(empty, image=name) for name in names if _is_image(name))
    if not is_prediction:
        yield from (replace(base, video=name) for name in names if reader_by_name(name) == "video")


def _make_shape_annotation(
    file: AnnotationFile, base: VideoAnnotation, name: str, regions: Sequence[Region]
) -> VideoAnnotation:
    """Return the annotation of the image or video ``name``. What needs the video waits for its ``fit_to_video``."""
    if tracks := [region for region in regions if "sequence" in region.value]:
        video_annotation = replace(base, video=name, classes=tuple(dict.fromkeys(track.label for track in tracks)))
        return replace(
            video_annotation, fit_to_video=functools.partial(read_video_tracks, file, video_annotation, tracks)
        )
    image_annotation = replace(base, image=name)
    has_size = all(region.result.get("original_width") for region in regions)  # the API and some backends store none
    if has_size:
        return read_image_regions(file, image_annotation, regions)
    return replace(
        image_annotation, fit_to_video=functools.partial(read_image_regions, file, image_annotation, regions)
    )


def _read_regions(results: Sequence[JsonObject], is_prediction: bool) -> tuple[list[Region], list[Note]]:
    """Return the regions among the results, and notes on the labels that were dropped.

    A region has one class: its first label, or else its first per-region choice, or else "object".
    """
    results_by_id: dict[Any, list[JsonObject]] = {}
    for index, result in enumerate(results):
        results_by_id.setdefault(result.get("id") or index, []).append(result)
    regions = []
    notes: list[Note] = []
    for region_results in results_by_id.values():
        values = [result.get("value") or {} for result in region_results]
        merged_value = {key: item for value in values for key, item in value.items()}
        if not _is_region(merged_value):
            continue
        names = [name for value in values for name in _list_names(value, "labels")]
        names += [name for value in values for name in _list_names(value, "choices", "taxonomy")]
        label, *other_labels = dict.fromkeys(names or ["object"])
        if other_labels:
            skipped = f"the choice or label {other_labels[0]!r} of {label!r} is ignored"
            notes.append(Remark("note", f"A region has one class: {skipped}."))
        is_by_model = is_prediction or all(result.get("origin") == "prediction" for result in region_results)
        regions.append(Region(region_results[0], merged_value, label, "model" if is_by_model else "drawn"))
    return regions, notes


def _is_region(value: JsonObject) -> bool:
    return bool(value.keys() & _REGION_KEYS)


def _list_names(value: JsonObject, *key_suffixes: str) -> list[str]:
    """Return the names under the keys with these suffixes; of a path in a taxonomy, its last name."""
    names = (name for key, items in value.items() if key.endswith(key_suffixes) for name in items or ())
    return [str(name[-1] if isinstance(name, list) else name) for name in names]


def _iter_tag_annotations(
    base: VideoAnnotation, data: JsonObject, results: Sequence[JsonObject], uploads: UploadNames
) -> Iterator[VideoAnnotation]:
    """Yield the labels of the timeline, and the choices that were made for a whole video or image."""
    region_ids = {result.get("id") for result in results if _is_region(result.get("value") or {})} - {None}
    for result in results:
        value = result.get("value") or {}
        labels = _list_names(value, "timelinelabels", "choices", "taxonomy")
        belongs_to_region = _is_region(value) or result.get("id") in region_ids
        if belongs_to_region:
            continue
        if not labels:
            note = Remark("note", f"Label Studio's results of type {result.get('type')} are not read.")
            yield replace(base, notes=(note,))
            continue
        names = _list_media(data, result.get("to_name", ""), uploads)
        spans = _read_timeline_spans(value)
        if result.get("item_index") is not None:
            names = [names[result["item_index"]]]
        for name in names:
            if _is_image(name):
                yield replace(base, image=name, tags=tuple(Tag(label, range(1)) for label in labels))
            elif spans:
                rate = _find_player_rate(data, results)
                tags = (
                    Tag(label, span, counts_player_frames=True, player_fps=rate) for label in labels for span in spans
                )
                yield replace(base, video=name, tags=tuple(tags))
            else:
                yield replace(base, video=name, tags=tuple(map(Tag, labels)))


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


def _list_media(data: JsonObject, to_name: str, uploads: UploadNames) -> list[str]:
    """Return the paths of the images or the video in a task's ``data``.

    If several entries of ``data`` hold media, the ``to_name`` of a result selects one; an empty one selects none.
    """
    paths_by_key = {}
    for name, value in data.items():
        urls = value if isinstance(value, list) else [value]
        paths = [_path_from_url(url, uploads) for url in urls if isinstance(url, str)]
        if paths and all(map(reader_by_name, paths)):
            paths_by_key[name] = paths
    if to_name in paths_by_key:
        return paths_by_key[to_name]
    if len(paths_by_key) == 1:
        return next(iter(paths_by_key.values()))
    if to_name:
        raise ValueError(f"its data name {len(paths_by_key)} images or videos, and none is called {to_name!r}")
    return []


def _path_from_url(url: str, uploads: UploadNames) -> str:
    """Return the path in a URL, without the signature of a cloud storage or the prefix of an upload."""
    parts = urlsplit(url.replace("\\", "/"))
    query = parse_qs(parts.query.replace("+", "%2B"))
    paths_in_query = query.get("d") or query.get("filepath")  # files that Label Studio serves are named there
    path = paths_in_query[0] if paths_in_query else unquote(parts.path)
    path = path.replace("\\", "/")
    return uploads.restore_label_studio_name(path) if "upload/" in path else path
