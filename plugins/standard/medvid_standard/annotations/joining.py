"""Check drawings against their video, and join those of several files and images into one."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace

from medvid_core.data import Case
from medvid_core.errors import DataError, few
from medvid_standard.annotations.drawings import BACKGROUND, Drawing
from medvid_standard.annotations.names import Part
from medvid_standard.annotations.shapes import Shape, Size

_SAME_VIDEO = "Give the very video that was annotated, neither cut nor resized."


def joined(parts: Sequence[Part], case: Case, size: Size) -> Drawing:
    """Return one drawing of all that was drawn on a video. What a person drew replaces what a model made.

    Raises:
        DataError: if a drawing does not fit the video, or two say different things about one class on one frame.
    """
    drawings = [_fitted(part, case, size) for part in parts]
    of_frame: dict[int, list[Drawing]] = {}
    for drawing in drawings:
        for frame in drawing.frames:
            of_frame.setdefault(frame, []).append(drawing)
    frames = {frame: _shapes(of_frame[frame], frame, case) for frame in sorted(of_frame)}
    by_model = (f for f, each in of_frame.items() if not frames[f] and all(f in d.empty_by_model for d in each))
    ended = {
        frame: frozenset(label for drawing in each for label in drawing.ended[frame])
        for frame, each in of_frame.items()
        if all(frame in drawing.ended for drawing in each)
    }
    shown = {drawing.shown for drawing in drawings if drawing.frames}
    return Drawing(
        file=few(list(dict.fromkeys(str(part.file) for part in parts))),
        video=case.case_id,
        shown=shown.pop() if len(shown) == 1 else range(0) if any(shown) else None,
        size=size,
        length=case.frames,
        classes=tuple(dict.fromkeys(itertools.chain.from_iterable(drawing.classes for drawing in drawings))),
        frames=frames,
        empty_by_model=frozenset(by_model),
        ended=ended,
        notes=tuple(dict.fromkeys(note for drawing in drawings for note in drawing.notes)),
    )


def _fitted(part: Part, case: Case, size: Size) -> Drawing:
    """Return a drawing by the frames of its video."""
    drawing = part.drawing.fit(case) if part.drawing.fit else part.drawing
    frames, by_model, video = drawing.frames, drawing.empty_by_model, f"the video {case.case_id}"
    if part.frame is not None:
        frames = {part.frame: frames[0]} if 0 in frames else {}
        by_model = frozenset(frames if by_model else ())
    if not frames:
        return replace(drawing, frames={}, notes=())
    where = f"{drawing.file}, {drawing.image or f'frame {min(frames)}'}"
    if drawing.size and tuple(drawing.size) != size:
        raise DataError(
            f"{where}: it was drawn on {drawing.size[1]} x {drawing.size[0]} pixels, but {video} has {size[1]} x "
            f"{size[0]}. {_SAME_VIDEO}"
        )
    has = f"{video} has frames 0 to {case.frames - 1}"
    if stray := [frame for frame in frames if not 0 <= frame < case.frames]:
        raise DataError(f"{drawing.file}: frame {min(stray)} was drawn on, but {has}. {_SAME_VIDEO}")
    last = drawing.shown[-1] if drawing.shown else 0
    if part.frame is None and (last >= case.frames or drawing.length not in (None, case.frames)):
        last = last if drawing.length is None else drawing.length - 1
        raise DataError(f"{drawing.file} is of a video that ends with frame {last}, but {has}. {_SAME_VIDEO}")
    return replace(
        drawing,
        frames={frame: tuple(map(_spelt, shapes)) for frame, shapes in frames.items()},
        empty_by_model=by_model,
        notes=(*drawing.notes, *part.notes),
    )


def _spelt(shape: Shape) -> Shape:
    return replace(shape, label=BACKGROUND) if shape.label.lower() == BACKGROUND else shape


def _shapes(drawings: Sequence[Drawing], frame: int, case: Case) -> tuple[Shape, ...]:
    """Return the shapes of a frame on which one drawing or several have something."""
    if len(drawings) == 1:
        return drawings[0].frames[frame]
    people_first = sorted(drawings, key=lambda drawing: _is_models(drawing, frame))
    distinct = list({_looks(drawing.frames[frame]): drawing for drawing in reversed(people_first)}.values())[::-1]
    kept = [list(drawing.frames[frame]) for drawing in distinct]
    for label in sorted({shape.label for shapes in kept for shape in shapes if shape.is_outline} - {BACKGROUND}):
        said = {n: by_model for n, d in enumerate(distinct) if (by_model := _who_says(d, frame, label)) is not None}
        best = [number for number, by_model in said.items() if by_model == min(said.values())]
        if len(best) > 1 and any(kept[number] for number in best):
            one, other = (f"{distinct[number].file} {distinct[number].image}".strip() for number in best[:2])
            raise DataError(
                f"{one} and {other} say different things about {label!r} on frame {frame} of the video "
                f"{case.case_id}. Remove one of the two, or name the files to use."
            )
        for number in said.keys() - best:
            kept[number] = [shape for shape in kept[number] if shape.label != label or not shape.is_outline]
    return tuple(itertools.chain.from_iterable(reversed(kept)))  # what people drew lies in front


def _looks(shapes: Sequence[Shape]) -> object:
    """Return what two exports of the same work have in common."""
    return tuple((shape.label, shape.geometry) for shape in shapes)


def _is_models(drawing: Drawing, frame: int) -> bool:
    return frame in drawing.empty_by_model or any(shape.origin == "model" for shape in drawing.frames[frame])


def _who_says(drawing: Drawing, frame: int, label: str) -> bool | None:
    """Return whether it is a model that says where a class is on a frame, or that it is absent; None if nobody does."""
    shapes = drawing.frames[frame]
    if outlines := [shape for shape in shapes if shape.label == label and shape.is_outline]:
        return all(shape.origin == "model" for shape in outlines)
    is_absent = not shapes and (not drawing.classes or label in drawing.classes)
    return frame in drawing.empty_by_model if is_absent else None
