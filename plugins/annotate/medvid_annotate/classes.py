"""Add, rename and delete the classes of a project."""

from __future__ import annotations

import shutil
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from medvid_annotate.drawings import Drawing
from medvid_annotate.plan import digest_of
from medvid_core.arrays import Array
from medvid_core.data import UNLABELLED
from medvid_core.errors import DataError
from medvid_standard.annotated import HEAD

if TYPE_CHECKING:
    from medvid_annotate.project import Project


def add_class(project: Project, name: str) -> int:
    """Add a class unless it exists, and return its label. Frames that were drawn before no longer count as drawn."""
    name, folder = _check_name(name), project.folder
    with project.lock:
        if name in folder.classes:
            return folder.classes.index(name) + 1
        if len(folder.classes) + 1 >= UNLABELLED:
            raise DataError(f"Masks hold {UNLABELLED - 1} classes at most.")
        limit_drawings(project, len(folder.classes))
        folder.classes.append(name)
        folder.added.append(name)
        folder.save()
        return len(folder.classes)


def limit_drawings(project: Project, classes: int) -> None:
    """Let all that was drawn in the output folder speak only of its first classes, because there is a new one."""
    for store in map(project.store, project.videos):
        project.adopt_edits(store.name)
        for frame in store.drawn():
            if (kept := store.read_drawing(frame)) and kept[0].mask is not None:
                store.write_drawing(frame, kept[0].limit_to(range(1, classes + 1)), kept[1])
        if drawn := (record := store.record()).get("drawn"):
            store.update_record(key="", drawn=[], model_labelled=sorted({*drawn, *record["model_labelled"]}))


def rename_class(project: Project, label: int, name: str) -> None:
    """Give a class another name. If that is a class of the user's own files, the two become one.

    Raises:
        DataError: the user's own files name this class, or another class of the project has the name.
    """
    name, folder = _check_name(name), project.folder
    with project.lock:
        old = _check_own(project, label, "rename", "give it the new name here too")
        if (other := folder.find_label(name)) not in (0, label):
            if folder.classes[other - 1] not in folder.named:
                raise DataError(f"There is already a class {name}. Choose another name.")
            delete_class(project, label, into=other)
            return
        folder.classes[label - 1] = name
        folder.added = [name if each == old else each for each in folder.added]
        folder.save()


def delete_class(project: Project, label: int, into: int = 0) -> Path:
    """Remove a class from all drawings and masks, and return the folder that keeps the drawings as they were.

    Its marks go to the class ``into``, if one is given. Later classes move up by one. If this is interrupted, the masks
    are unfinished until they are spread again.

    Raises:
        DataError: the user's own files name this class, or a drawing or mask is damaged.
    """
    folder, table = project.folder, np.arange(256, dtype=np.uint8)
    with project.lock:
        name = _check_own(project, label, "delete", "delete it here too")
        table[label + 1 : UNLABELLED] -= 1
        table[label] = table[into]
        for video in project.videos:
            project.adopt_edits(video)
        backup = next(path for n in count(1) if not (path := project.out / f"before-deleting-{n}").exists())
        staged = _stage_drawings(project, backup / "new", table)
        shutil.copyfile(project.out / HEAD, backup / HEAD)

        marked = {video for video in project.videos if project.keyframes(video)}
        records = {video: record for video in project.videos if (record := project.store(video).record())}
        for video in records:
            project.store(video).update_record(key="", unfinished=True, proposal=None)
        if (drawn := project.out / "drawn").exists():
            drawn.rename(backup / drawn.name)
        staged.rename(drawn)
        folder.classes.remove(name)
        folder.added = [each for each in folder.added if each != name]
        folder.save()

        staged.parent.rmdir()
        project.read_source()
        for video, record in records.items():
            proposal = record.get("proposal") if folder.classes else None
            if proposal:
                proposal["labels"] = table[proposal["labels"]].tolist()
            _renumber_masks(
                project, video, table, keep=bool(proposal) or (video not in marked and bool(folder.classes))
            )
            project.store(video).update_record(unfinished=record.get("unfinished", False), proposal=proposal)
    return backup


def _check_name(name: str) -> str:
    name = name.strip()
    if not name or not name.isprintable() or name.lower() == "background":
        raise DataError(f"{name!r} cannot name a class. Name what you will draw, such as nodule.")
    return name


def _check_own(project: Project, label: int, verb: str, afterwards: str) -> str:
    """Return the name of a class that would not come back from the user's own files."""
    if not 1 <= label <= len(project.classes):
        raise DataError(f"There is no class {label}, as there are {len(project.classes)}.")
    if (name := project.classes[label - 1]) in project.folder.named:
        raise DataError(
            f"The class {name} comes from your own files, which annotate never changes. To {verb} it, do so there and "
            f"start annotate again. Then {afterwards}."
        )
    return name


def _stage_drawings(project: Project, place: Path, table: Array) -> Path:
    """Write all drawings with new labels below a place, and return what will be the folder ``drawn``."""
    (staged := place / "drawn").mkdir(parents=True)
    labels = set(range(1, len(project.classes)))
    if missing := [path.name for path in (project.out / "drawn").glob("[!.]*") if path.name not in project.videos]:
        shutil.rmtree(place.parent)
        raise DataError(f"{missing[0]} has drawings, but its video cannot be read. Bring it back, or delete them.")
    for store in map(project.store, project.videos if labels else ()):
        target = replace(store, folder=replace(project.folder, path=place))
        for frame in store.drawn():
            if (kept := store.read_drawing(frame)) and (drawing := kept[0].renumber(table)):
                source, over = project.source_drawing(store.name, frame), kept[1]
                if source is not None and digest_of(source) == over:
                    over = digest_of(source.renumber(table))
                target.write_drawing(frame, _complete(drawing, labels, store.size), over)
    return staged


def _complete(drawing: Drawing, labels: set[int], size: tuple[int, int]) -> Drawing:
    """Return a drawing that settles all of these classes as a drawn frame, and any other as it is."""
    marks = drawing.marks
    if drawing.mask is not None or any(mark.is_hint for mark in marks) or {mark.label for mark in marks} != labels:
        return drawing
    mask = drawing.make_canvas(size)
    for mark in marks:
        if mark.mask is not None:
            mask[mark.mask] = mark.label
    return Drawing(mask=mask)


def _renumber_masks(project: Project, video: str, table: Array, keep: bool) -> None:
    """Give the masks of a video the new labels. Unless ``keep``, they go if nothing is drawn on it any more."""
    store, plan, checksums = project.store(video), project.plan(video), {}
    drawn = [frame for frame, keyframe in plan.keyframes.items() if keyframe.is_complete]
    for frame in sorted({*store.masked(), *drawn}):
        if frame in drawn and (drawing := project.drawing(video, frame)) and drawing.mask is not None:
            checksums[str(frame)] = store.write_mask(frame, drawing.mask)
        elif (keep or plan.tracks) and (found := store.read_mask(frame, len(project.classes) + 1)):
            checksums[str(frame)] = store.write_mask(frame, table[found[0]])
        else:
            project.folder.mask_file(video, frame).unlink()
    store.update_record(drawn=drawn, model_labelled=sorted(set(store.masked()) - set(drawn)), checksums=checksums)
