"""Add, rename and delete the classes of a project."""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from medvid_annotate.layers import Layers
from medvid_annotate.masks import FrameMask
from medvid_annotate.plan import digest_of
from medvid_annotate.store import Record
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError
from medvid_standard.annotated import HEAD, AnnotatedFolder

if TYPE_CHECKING:
    from medvid_annotate.project import Project


def add_class(project: Project, name: str) -> int:
    """Add a class unless it exists, and return its label. It is unknown in all that was drawn before."""
    name, folder = _check_name(name), project.folder
    with project.lock:
        if name in folder.classes:
            return folder.classes.index(name) + 1
        if len(folder.classes) + 1 >= UNLABELLED:
            raise DataError(f"Masks hold {UNLABELLED - 1} classes at most.")
        current = [video for video in project.videos if _has_current_masks(project, video)]
        limit_drawings(project, len(folder.classes), len(folder.classes) + 1)
        folder.classes.append(name)
        folder.added.append(name)
        folder.save()
        for video in current:  # their masks need not be followed again
            project.store(video).update_record(key=project.plan_key(video, project.plan(video)))
        return len(folder.classes)


def _has_current_masks(project: Project, video: str) -> bool:
    project.adopt_edits(video)
    return bool(project.store(video).masked()) and project.is_current(video)


def limit_drawings(project: Project, classes: int, total: int) -> None:
    """Let the drawings and masks in the output folder speak only of its first ``classes``, out of a new ``total``."""
    new = list(range(classes + 1, total + 1))
    for store in map(project.store, project.videos):
        project.adopt_edits(store.name)
        for frame in store.drawn():
            if (kept := store.read_drawing(frame)) and kept[0].mask is not None:
                store.write_drawing(frame, kept[0].limit_to(range(1, classes + 1)), kept[1])
        if store.record_file.exists():
            record = store.record()
            unknown_on = {
                frame: [*record.unknown_on.get(frame, ()), *new] for frame in {*record.drawn, *record.unknown_on}
            }
            store.update_record(key="", unknown=[*record.unknown, *new], unknown_on=unknown_on)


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
        _note_new_name(folder, old, name)
        folder.save()


def _note_new_name(folder: AnnotatedFolder, old: str, new: str) -> None:
    """Let all former names of a class lead to its new one, or nowhere if that is empty."""
    renamed = {former: new if name == old else name for former, name in folder.renamed.items()} | {old: new}
    folder.renamed = {former: name for former, name in renamed.items() if name not in ("", former)}


def delete_class(project: Project, label: int, into: int = 0) -> Path:
    """Remove a class from all drawings and masks, and return the folder that keeps the drawings as they were.

    Its marks go to the class ``into``, if one is given. Later classes move up by one. If this is interrupted, the masks
    are unfinished until they are spread again.

    Raises:
        DataError: the user's own files name this class, or a drawing or mask is damaged.
    """
    folder = project.folder
    with project.lock:
        name = _check_own(project, label, "delete", "delete it here too")
        table = list_new_labels(label, into)
        for video in project.videos:
            project.adopt_edits(video)
        backup = next(path for n in count(1) if not (path := project.out / f"before-deleting-{n}").exists())
        staged = _stage_drawings(project, backup / "new", table)
        shutil.copyfile(project.out / HEAD, backup / HEAD)

        marked = {video for video in project.videos if project.keyframes(video)}
        records = {
            store.name: store.record() for store in map(project.store, project.videos) if store.record_file.exists()
        }
        for video in records:
            project.store(video).update_record(key="", unfinished=True, has_old_labels=True, proposal=None)
        if (drawn := project.out / "drawn").exists():
            drawn.rename(backup / drawn.name)
        staged.rename(drawn)
        _note_new_name(folder, name, folder.classes[into - 1] if into else "")
        folder.classes.remove(name)
        folder.added = [each for each in folder.added if each != name]
        folder.save()

        staged.parent.rmdir()
        project.read_source()
        for video, record in records.items():
            store = project.store(video)
            if record.proposal and any(labels := table[record.proposal["labels"]].tolist()):
                store.update_record(proposal=record.proposal | {"labels": labels})
            elif record.proposal:
                store.forget_proposal()
            _renumber_masks(project, video, table, record, had_input=video in marked or bool(record.proposal))
    return backup


def list_new_labels(deleted: int, into: int = 0) -> Array:
    """Return the label that each one has after a class has been deleted, or merged ``into`` another."""
    table = np.arange(256, dtype=np.uint8)
    table[deleted + 1 : UNLABELLED] -= 1
    table[deleted] = table[into]
    return table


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
    classes = len(project.classes) - 1
    if missing := [path.name for path in (project.out / "drawn").glob("[!.]*") if path.name not in project.videos]:
        shutil.rmtree(place.parent)
        raise DataError(f"{missing[0]} has drawings, but its video cannot be read. Bring it back, or delete them.")
    for store in map(project.store, project.videos if classes else ()):
        target = replace(store, folder=replace(project.folder, path=place))
        for frame in store.drawn():
            if (kept := store.read_drawing(frame)) and (drawing := kept[0].renumber(table)):
                source, over = project.source_drawing(store.name, frame), kept[1]
                if source is not None and digest_of(source) == over:
                    over = digest_of(source.renumber(table))
                target.write_drawing(frame, drawing.complete(classes, store.size), over)
    return staged


def _renumber_masks(project: Project, video: str, table: Array, record: Record, had_input: bool) -> None:
    """Derive the masks of a video again, with the new labels.

    Args:
        project: it has its new classes and drawings.
        video: its name.
        table: the new label of each old one.
        record: that of the video before.
        had_input: whether anything was drawn or proposed. The model's masks go with the last of that.
    """
    store = project.store(video)
    plan = project.plan(video)
    keeps_predictions = bool(plan.tracks or plan.proposed) or not had_input
    model_labelled = record.model_labelled if keeps_predictions else set()
    renumbered = msgspec.structs.replace(
        record, unknown=_renumber(record.unknown, table), model_labelled=model_labelled
    )
    coverage = project.find_coverage(video, plan, renumbered)

    def derive_masks() -> Iterator[tuple[int, FrameMask]]:
        for frame in sorted({*store.masked(), *plan.keyframes}):
            predicted = Layers.of_masks({}, store.size)
            if keeps_predictions:
                predicted = store.read_predicted(frame, record, classes=len(project.classes) + 1).renumber(table)
            yield frame, project.derive_mask(video, frame, plan, coverage, predicted)

    store.write_masks(derive_masks(), coverage.unknown, unfinished=record.unfinished, has_old_labels=False)


def _renumber(unknown: Sequence[int], table: Array) -> list[int]:
    """Return the new labels of some unknown classes. Two that become one stay unknown only if both were."""
    known = {0, *np.delete(table, list(unknown)).tolist()}
    return sorted({int(table[label]) for label in unknown} - known)
