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

To keep the two apart, a *submission* here is one of Label Studio's annotations or predictions, and an *annotation* is
a `VideoAnnotation`. Each annotation is a copy of ``base``, which holds the file's name and the task's notes.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    UploadNames,
    has_keys,
    load_json,
    parse_number,
)
from medvid_standard.annotations.label_studio.media import TaskMedia, is_image
from medvid_standard.annotations.label_studio.regions import JsonObject, Region, read_regions
from medvid_standard.annotations.label_studio.shapes import read_image_regions
from medvid_standard.annotations.label_studio.tags import iter_tag_annotations
from medvid_standard.annotations.label_studio.tracks import read_video_tracks
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation
from medvid_standard.formats.detect import reader_by_name

_SEVERAL_ANNOTATIONS_NOTE = (
    "A task of Label Studio has several annotations: the ground truth is used, or else the latest."
)
_TEXT_REGIONS_NOTE = (
    "Label Studio's regions in texts and time series are not read: mark the timeline or the sound track."
)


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
    """Yield the video annotations of all tasks. One image or video may get several, which are merged later."""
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
    """Convert the best submission of a person or, if no person has worked on the task, the best one of a model."""
    by_people = task.get("annotations") or task.get("completions") or ()
    finished = [entry for entry in by_people if not entry.get("was_cancelled") and not entry.get("skipped")]
    predictions = [entry for entry in task.get("predictions") or () if isinstance(entry, dict)]  # others are only ids
    if finished:
        notes = [_SEVERAL_ANNOTATIONS_NOTE] if len(finished) > 1 else []
        yield from _read_submission(file, task, _choose_submission(finished), uploads, notes, is_prediction=False)
    elif predictions and not by_people:  # even a cancelled submission overrules the predictions
        yield from _read_submission(file, task, _choose_submission(predictions), uploads, notes=[], is_prediction=True)
    else:  # unannotated images are listed too: they reveal whether frame numbers start at 0 or 1
        paths = TaskMedia(task.get("data") or {}, uploads).list_paths()
        yield from (VideoAnnotation(file=str(file), image=path) for path in paths if is_image(path))


def _choose_submission(submissions: Sequence[JsonObject]) -> JsonObject:
    """Return the submission that is marked as ground truth, or else the latest; in a tie, the last in the file."""

    def rank(submission: JsonObject) -> tuple[bool, str]:
        return bool(submission.get("ground_truth")), submission.get("updated_at") or ""

    return max(reversed(submissions), key=rank)


def _read_submission(
    file: AnnotationFile,
    task: JsonObject,
    submission: JsonObject,
    uploads: UploadNames,
    notes: Sequence[Note],
    *,
    is_prediction: bool,
) -> Iterator[VideoAnnotation]:
    """Yield annotations with the tags of a submission, and then with its regions. Tags are taken from people only."""
    results = submission.get("result") or ()
    regions, region_notes = read_regions(results, is_prediction)
    base = VideoAnnotation(file=str(file), notes=tuple(dict.fromkeys([*notes, *region_notes])))
    media = TaskMedia(task["data"], uploads)
    if not results:
        yield from _iter_empty_annotations(base, media.list_paths(), is_prediction)
        return
    if not is_prediction:
        yield from iter_tag_annotations(base, results, media)
    yield from _iter_region_annotations(file, base, regions, media, is_prediction=is_prediction)


def _iter_empty_annotations(
    base: VideoAnnotation, names: Sequence[str], is_prediction: bool
) -> Iterator[VideoAnnotation]:
    """Yield the annotations of a task without results: its images show no object, and its video is merely listed."""
    empty = replace(base, frames={0: ()}, empty_by_model=frozenset([0] if is_prediction else []))
    yield from (replace(empty, image=name) for name in names if is_image(name))
    if not is_prediction:
        yield from (replace(base, video=name) for name in names if reader_by_name(name) == "video")


def _iter_region_annotations(
    file: AnnotationFile, base: VideoAnnotation, regions: Sequence[Region], media: TaskMedia, *, is_prediction: bool
) -> Iterator[VideoAnnotation]:
    """Yield an annotation for each interval of a sound track, and then one with the shapes of each image or video."""
    shape_regions_by_name: dict[str, list[Region]] = {}
    for region in regions:
        if region.is_interval and not region.is_in_sound_track:
            yield replace(base, notes=(_TEXT_REGIONS_NOTE,))
            continue
        names = media.list_paths(region.result.get("to_name", ""))
        name = names[region.result.get("item_index") or 0]  # a task may show a list of images
        if not region.is_interval:
            shape_regions_by_name.setdefault(name, []).append(region)
        elif not is_prediction:
            seconds = parse_number(region.value["start"]), parse_number(region.value["end"])
            yield replace(base, video=name, tags=(Tag(region.label, seconds=seconds),))
    for name, shape_regions in shape_regions_by_name.items():
        yield _make_shape_annotation(file, base, name, shape_regions)


def _make_shape_annotation(
    file: AnnotationFile, base: VideoAnnotation, name: str, regions: Sequence[Region]
) -> VideoAnnotation:
    """Return the annotation of the image or video ``name``.

    Coordinates are in per cent. If the file does not give the size, ``fit_to_video`` converts them once it is known.
    """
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
