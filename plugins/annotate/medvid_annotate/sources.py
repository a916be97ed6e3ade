"""What people drew in the user's own files: annotation files, the masks of a known layout, and a file of prompts."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from medvid.prediction.colours import foreground
from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.layers import Size
from medvid_core.data.cases import UNLABELLED, Case, Index, Point
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import DataError
from medvid_core.tasks import masks_of
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.annotations import AnnotatedVideo, Box, Clicks, Shape

Keyframes = dict[int, Callable[[], Drawing | None]]
"""Frame → what was drawn on it, which is read only when it is needed; None if that turns out to be nothing."""


def read_sources(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, Keyframes]:
    """Return the keyframes of each case, and add their classes to the folder's.

    A folder of pictures that were saved from one of the videos is left out, unless it was a video here before.

    Raises:
        DataError: a file is damaged or does not fit its video.
    """
    found: dict[str, Keyframes] = {case.case_id: {} for case in index.cases}
    if (videos := folder.read_annotations(skipped)) is not None:
        found = {name: {} for name in (*(each["case_id"] for each in folder.videos.values()), *skipped)}
    for video in videos or ():
        labels = _labels(folder, video.drawing.classes)
        found[video.case.case_id] = _annotated(video, labels)
    if (output := masks_of(index.outputs)) is not None:
        names = foreground(output.classes)
        labels, table = _labels(folder, list(names.values())), np.arange(256, dtype=np.uint8)
        table[list(names)] = [labels[name] for name in names.values()]
        for case in (case.drop_model_labels() for case in index.cases if "mask" in case.streams):
            frames = range(case.frames) if case.labelled is None else case.labelled
            found[case.case_id] = {frame: partial(_stored, case, frame, table) for frame in frames}
    for name, prompts in folder.read_prompts([case for case in index.cases if case.case_id in found]).items():
        folder.named |= {folder.classes[prompt.label - 1] for prompt in prompts}
        for frame in {prompt.frame for prompt in prompts}:
            here = [prompt for prompt in prompts if prompt.frame == frame]
            found[name][frame] = partial(_prompted, here, len(folder.classes), found[name].get(frame))
    return found


def _labels(folder: AnnotatedFolder, names: Sequence[str]) -> dict[str, int]:
    """Return the value of each class in the folder's masks. New classes come last."""
    spellings = {name: folder.classes[label - 1] for name, label in folder.match_labels(names).items() if label}
    own = {name: spellings[name] for name in spellings if name not in folder.classes and spellings[name] not in names}
    folder.classes += [name for name in names if name not in (*own, *folder.classes)]
    folder.named |= {own.get(name, name) for name in names}
    if len(folder.classes) >= UNLABELLED:
        raise DataError(f"Masks hold {UNLABELLED - 1} classes at most. Choose some with dataset.classes=[…].")
    return {name: folder.classes.index(own.get(name, name)) + 1 for name in names}


def _stored(case: Case, frame: int, table: np.ndarray[Any, Any]) -> Drawing | None:
    mask = table[read_masks(case.streams["mask"], [frame], image_size(case.streams["video"]))[0]]
    return None if (mask == UNLABELLED).all() else Drawing(mask=mask)


def _prompted(prompts: Sequence[Any], classes: int, other: Callable[[], Drawing | None] | None) -> Drawing:
    """Return the prompts of one frame, for the objects that are not drawn there otherwise.

    The frame counts as drawn if they have a mask for every class.
    """
    marks = tuple(
        Mark(each.label, box=each.box, points=each.points, positive=each.positive)
        if each.mask is None
        else Mark(each.label, mask=each.mask)
        for each in prompts
    )
    masks = [(mark.label, mark.mask) for mark in marks if mark.mask is not None]
    whole = None
    if len(masks) == classes:
        whole = np.zeros(masks[0][1].shape, np.uint8)
        for label, mask in masks:
            whole[mask] = label
    if (drawn := other() if other else None) is None:
        return Drawing(marks, whole)
    both = drawn.over(Drawing(marks, whole))
    known, hinted = both.all_marks(), {mark.label for mark in both.marks if mark.is_hint}
    apart = (mark for mark in marks if mark.is_hint and mark.label not in hinted and not mark.repeats(known))
    return Drawing((*both.marks, *apart), both.mask)


def _annotated(video: AnnotatedVideo, labels: Mapping[str, int]) -> Keyframes:
    """Return the frames on which a person drew, or ended a track; not those that the tool or a model filled in."""
    frames = video.drawing.frames
    tracks = sorted({(shape.label, shape.track) for shapes in frames.values() for shape in shapes if shape.track})
    objects = {track: number for number, track in enumerate(tracks, 1)}
    ended: dict[int, list[Mark]] = {}
    for frame, shapes in frames.items():
        later = {(shape.label, shape.track) for shape in frames.get(frame + 1, ())}
        for shape in shapes:
            track = shape.label, shape.track
            # only a tool that fills in every frame tells by a gap that the object has gone
            if shape.origin == "interpolated" and track in objects and track not in later and shape.label in labels:
                ended.setdefault(frame + 1, []).append(Mark(labels[shape.label], objects[track], stays_away=True))
    shown = video.drawing.shown
    ended = {f: marks for f, marks in ended.items() if f < video.case.frames and (shown is None or f in shown)}

    def load(frame: int) -> Drawing | None:
        def marked(shape: Shape) -> Mark:
            return _mark(shape, labels[shape.label], objects.get((shape.label, shape.track), 0), video.size)

        shapes = [shape for shape in frames.get(frame, ()) if shape.label in labels]
        try:
            own = _joined([marked(shape) for shape in shapes if shape.origin == "drawn"])
            marks = [mark for mark in own if not mark.repeats(own)]
            # an outline without a track stands for its whole class, and would end the objects that pass this frame
            untracked = {mark.label for mark in marks if mark.mask is not None and not mark.object}
            passing = _joined([marked(s) for s in shapes if s.origin == "interpolated" and not s.is_outline])
            marks += [mark for mark in passing if mark.label in untracked and not mark.repeats(own)]
            is_complete = (
                frame in frames
                and not any(mark.is_hint for mark in marks)
                and all(not s.is_outline and marked(s).repeats(own) for s in shapes if s.origin != "drawn")
            )
            mask = None
            if is_complete:
                mask = video.drawing.mask(frame, video.size, ("background", *labels))
                values = np.full(256, UNLABELLED, np.uint8)
                values[: len(labels) + 1] = 0, *labels.values()
                mask = values[mask]
        except DataError as error:
            raise DataError(f"{video.drawing.file}, frame {frame}: {error}") from error
        marks += ended.get(frame, ())
        return Drawing(tuple(marks), mask) if marks or mask is not None else None

    drawn = {
        frame
        for frame, shapes in frames.items()
        if (any(shape.origin == "drawn" for shape in shapes) if shapes else frame not in video.drawing.empty_by_model)
    }
    return {frame: partial(load, frame) for frame in sorted({*drawn, *ended})}


def _mark(shape: Shape, label: int, number: int, size: Size) -> Mark:
    def centred(x: float, y: float) -> Point:
        return min(max(x - 0.5, 0.0), size[1] - 1.0), min(max(y - 0.5, 0.0), size[0] - 1.0)

    geometry = shape.geometry
    if isinstance(geometry, Box):
        box = geometry.upright()
        return Mark(label, number, box=(*centred(box.left, box.top), *centred(box.right, box.bottom)))
    if isinstance(geometry, Clicks):
        points = tuple(centred(*point) for point in (*geometry.inside, *geometry.outside))
        return Mark(label, number, points=points, positive=tuple(n < len(geometry.inside) for n in range(len(points))))
    return Mark(label, number, mask=geometry.pixels(size))


def _joined(marks: Sequence[Mark]) -> list[Mark]:
    """Add clicks to the box that they belong to: that of their object, or else one of their class around them."""
    found = [mark for mark in marks if not mark.points]
    for clicks in (mark for mark in marks if mark.points):
        (x, y), is_outside = clicks.points[0], not any(clicks.positive)
        for place, mark in enumerate(found):
            around = mark.box is not None and mark.box[0] <= x <= mark.box[2] and mark.box[1] <= y <= mark.box[3]
            if mark.is_hint and mark.track == clicks.track and (mark.object or around or is_outside):
                both = {"points": mark.points + clicks.points, "positive": mark.positive + clicks.positive}
                found[place] = replace(mark, **both)  # type: ignore[arg-type]
                break
        else:
            found.append(clicks)
    return found
