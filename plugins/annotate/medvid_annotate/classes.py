"""Add, rename and delete the classes of a project. The annotation page calls these functions.

A class's *label* is its value in the masks: its position in the list of classes, from 1. Therefore:

- Adding a class changes no label. But nobody has looked for it in the existing annotations, so it must count as
  *unknown* there, and not as background.
- Deleting a class lowers all higher labels, so every stored drawing and mask is rewritten.

Deleting "cyst" from nodule (1), cyst (2), vessel (3) gives the *label mapping* 1 → 1, 2 → 0, 3 → 2.

A class that the user's source files define can be neither renamed nor deleted, since they are read again at each start.

A *drawing* is the manual annotation of a frame, and a *proposal* is a trained model's prediction for a video. A video's
*record* (`MaskRecord`) is a JSON file about its masks. Its ``key`` is a hash of their inputs, and empty if stale.
"""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from medvid_annotate.drawings.hashes import hash_drawing
from medvid_annotate.drawings.layering import complete_drawing, renumber_drawing
from medvid_annotate.editing import adopt_edits
from medvid_annotate.final_masks import derive_mask, find_coverage
from medvid_annotate.indexing import mark_new_classes_unknown, read_source
from medvid_annotate.layers import ClassLayers
from medvid_annotate.masks import FrameMask
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.staleness import hash_plan, is_current
from medvid_annotate.store import MaskRecord, StoredDrawing, VideoStore
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError
from medvid_standard.annotated import HEADER_FILE, AnnotatedFolder


def add_class(project: Project, name: str) -> int:
    """Add a class unless it exists, and return its label. In all existing annotations, the class counts as unknown."""
    name = _check_name(name)
    folder = project.folder
    with project.lock:
        if name in folder.classes:
            return folder.classes.index(name) + 1
        if len(folder.classes) + 1 >= UNLABELLED:
            raise DataError(f"Masks can hold at most {UNLABELLED - 1} classes.")
        up_to_date_videos = [video for video in project.videos if _has_current_masks(project, video)]
        mark_new_classes_unknown(project, len(folder.classes), len(folder.classes) + 1)
        folder.classes.append(name)
        folder.added_classes.append(name)
        folder.save()
        for video in up_to_date_videos:  # their masks need not be propagated again
            project.store(video).update_record(key=hash_plan(project, video, build_plan(project, video)))
        return len(folder.classes)


def _has_current_masks(project: Project, video: str) -> bool:
    """Return whether a video has masks that are up to date. Masks that were edited by hand become drawings first."""
    adopt_edits(project, video)
    return bool(project.store(video).list_masked_frames()) and is_current(project, video)


def rename_class(project: Project, label: int, name: str) -> None:
    """Rename a class. If the new name is that of a class in the user's source files, the two are merged.

    Raises:
        DataError: the user's own files name this class, or another class of the project has the name.
    """
    name = _check_name(name)
    folder = project.folder
    with project.lock:
        old_name = _require_editable_class(project, label, "rename", "give it the new name here too")
        other_label = folder.find_label(name)  # 0 if no class has that name
        is_name_taken = other_label not in (0, label)
        if is_name_taken:
            if folder.classes[other_label - 1] not in folder.source_class_names:
                raise DataError(f"There is already a class {name}. Choose another name.")
            delete_class(project, label, into=other_label)
            return
        folder.classes[label - 1] = name
        folder.added_classes = [name if added_name == old_name else added_name for added_name in folder.added_classes]
        _record_rename(folder, old_name, name)
        folder.save()


def _record_rename(folder: AnnotatedFolder, old_name: str, new_name: str) -> None:
    """Map all former names of a class to its new name, or forget them if that is empty."""
    # For example, renaming B to C turns {A: B} into {A: C, B: C}.
    renamed = {former: new_name if name == old_name else name for former, name in folder.renamed_classes.items()}
    renamed[old_name] = new_name
    folder.renamed_classes = {former: name for former, name in renamed.items() if name not in ("", former)}


def _check_name(name: str) -> str:
    name = name.strip()
    if not name or not name.isprintable() or name.lower() == "background":
        raise DataError(f"{name!r} cannot name a class. Name what you will draw, such as nodule.")
    return name


def _require_editable_class(project: Project, label: int, verb: str, next_step: str) -> str:
    """Return the name of a class. Raise a DataError if the user's source files define it, since it would come back."""
    if not 1 <= label <= len(project.classes):
        raise DataError(f"There is no class {label}, as there are {len(project.classes)}.")
    name = project.classes[label - 1]
    if name in project.folder.source_class_names:
        raise DataError(
            f"The class {name} comes from your own files, which annotate never changes. To {verb} it, do so there and "
            f"start annotate again. Then {next_step}."
        )
    return name


# -- Deleting a class --------------------------------------------------------------------------------------------------


def delete_class(project: Project, label: int, into: int = 0) -> Path:
    """Remove a class from all drawings and masks, and return the folder with a backup of the drawings.

    Higher labels decrease by one. If this is interrupted, the masks are unfinished until they are propagated again.

    Args:
        project: the project.
        label: the class to delete.
        into: the label of a class that takes over its annotations. With 0, the background, they are dropped.

    Raises:
        DataError: the user's own files name this class, or a drawing or mask is damaged.
    """
    with project.lock:
        name = _require_editable_class(project, label, verb="delete", next_step="delete it here too")
        label_mapping = build_label_mapping(label, into)
        for video in project.videos:
            adopt_edits(project, video)  # masks that were changed in an image editor become drawings

        # 1. Prepare the new drawings and the backup, without changing the project.
        backup = _choose_backup_folder(project.out)
        staged_drawings = _stage_drawings(project, backup, label_mapping)
        shutil.copyfile(project.out / HEADER_FILE, backup / HEADER_FILE)  # this file has the list of classes
        old_states = _read_video_states(project)

        # 2. Switch to the new drawings and classes. The masks keep their old labels until step 3.
        for video in old_states:
            _flag_masks_as_unusable(project.store(video))
        _swap_in_drawings(project.out / "drawn", staged_drawings, backup)
        _remove_class_name(project.folder, name, into)
        staged_drawings.parent.rmdir()  # the staging folder is empty now
        read_source(project)  # so that the annotations in the user's source files get the new labels too

        # 3. Rewrite the masks, which makes them usable again.
        for video, old_state in old_states.items():
            _renumber_proposal(project.store(video), old_state.record, label_mapping)
            _renumber_masks(project, video, label_mapping, old_state)
    return backup


class _VideoState(NamedTuple):
    """What must be remembered of a video from before a class is deleted."""

    record: MaskRecord
    had_drawings_or_proposal: bool


def _read_video_states(project: Project) -> dict[str, _VideoState]:
    """Return the state of each video that has a record, by its name."""
    videos_with_drawings = {video for video in project.videos if project.keyframes(video)}
    states = {}
    for video in project.videos:
        store = project.store(video)
        if store.record_file.exists():
            record = store.record()
            had_drawings_or_proposal = video in videos_with_drawings or bool(record.proposal)
            states[video] = _VideoState(record, had_drawings_or_proposal)
    return states


def _flag_masks_as_unusable(store: VideoStore) -> None:
    """Record that a video's masks and proposal have outdated labels, in case the deletion is interrupted."""
    store.update_record(key="", unfinished=True, has_old_labels=True, proposal=None)


def build_label_mapping(deleted: int, into: int = 0) -> Array:
    """Return a lookup table from old to new labels after a class is deleted, or merged ``into`` another."""
    label_mapping = np.arange(256, dtype=np.uint8)
    label_mapping[deleted + 1 : UNLABELLED] -= 1
    label_mapping[deleted] = label_mapping[into]
    return label_mapping


def _stage_drawings(project: Project, backup: Path, label_mapping: Array) -> Path:
    """Write all drawings with their new labels to ``BACKUP/new/drawn``, and return that folder."""
    staging_folder = backup / "new"
    staged = staging_folder / "drawn"
    staged.mkdir(parents=True)
    num_remaining_classes = len(project.classes) - 1
    drawn_videos = [path.name for path in (project.out / "drawn").glob("[!.]*")]
    missing_videos = [video for video in drawn_videos if video not in project.videos]
    if missing_videos:
        shutil.rmtree(backup)
        raise DataError(
            f"{missing_videos[0]} has drawings, but its video cannot be read. Bring it back, or delete them."
        )
    if num_remaining_classes == 0:
        return staged
    for video in project.videos:
        store = project.store(video)
        staging_store = replace(store, folder=replace(project.folder, path=staging_folder))
        for frame in store.list_drawn_frames():
            renumbered = _read_renumbered_drawing(project, store, frame, label_mapping)
            if renumbered is not None:
                drawing = complete_drawing(renumbered.drawing, num_remaining_classes, store.size)
                staging_store.write_drawing(frame, drawing, renumbered.source_digest)
    return staged


def _read_renumbered_drawing(
    project: Project, store: VideoStore, frame: int, label_mapping: Array
) -> StoredDrawing | None:
    """Return a frame's stored drawing with the new labels; None if nothing is left of it."""
    stored = store.read_drawing(frame)
    if stored is None:
        return None
    drawing = renumber_drawing(stored.drawing, label_mapping)
    if drawing is None:
        return None
    # A drawing stores the hash of the source files' annotation of its frame, to detect later changes of those files.
    # That annotation is renumbered too, so the hash must follow, or the files would seem to have changed.
    source = project.read_source_drawing(store.name, frame)
    if source is not None and hash_drawing(source) == stored.source_digest:
        return StoredDrawing(drawing, source_digest=hash_drawing(renumber_drawing(source, label_mapping)))
    return StoredDrawing(drawing, stored.source_digest)


def _choose_backup_folder(out: Path) -> Path:
    """Return the first of ``before-deleting-1``, ``before-deleting-2``, … that does not exist yet."""
    candidates = (out / f"before-deleting-{number}" for number in count(1))
    return next(path for path in candidates if not path.exists())


def _swap_in_drawings(drawings_folder: Path, staged: Path, backup: Path) -> None:
    """Move the present drawings into the backup folder, and the staged ones into their place."""
    if drawings_folder.exists():
        drawings_folder.rename(backup / drawings_folder.name)
    staged.rename(drawings_folder)


def _remove_class_name(folder: AnnotatedFolder, name: str, into: int) -> None:
    """Remove a class from the stored list. If it is merged ``into`` another, it becomes a former name of that one."""
    _record_rename(folder, name, folder.classes[into - 1] if into else "")
    folder.classes.remove(name)
    folder.added_classes = [added_name for added_name in folder.added_classes if added_name != name]
    folder.save()


def _renumber_proposal(store: VideoStore, old_record: MaskRecord, label_mapping: Array) -> None:
    """Record a video's proposal again with the new labels, or delete it if none of its classes is left."""
    if not old_record.proposal:
        return
    labels = label_mapping[old_record.proposal["labels"]].tolist()
    if any(labels):
        store.update_record(proposal=old_record.proposal | {"labels": labels})
    else:
        store.forget_proposal()


def _renumber_masks(project: Project, video: str, label_mapping: Array, old_state: _VideoState) -> None:
    """Derive the masks of a video again, with the new labels.

    Args:
        project: the project, which already has its new classes and drawings.
        video: the video's name.
        label_mapping: the new label of each old one.
        old_state: the video before the deletion. If all its drawings and its proposal are gone now, its predicted masks
            are dropped.
    """
    record = old_state.record
    store = project.store(video)
    plan = build_plan(project, video)
    keeps_predictions = bool(plan.tracks or plan.proposed) or not old_state.had_drawings_or_proposal
    model_labelled = record.model_labelled if keeps_predictions else set()
    renumbered = msgspec.structs.replace(
        record, unknown=_renumber_unknown(record.unknown, label_mapping), model_labelled=model_labelled
    )
    coverage = find_coverage(project, video, plan, renumbered)

    def derive_masks() -> Iterator[tuple[int, FrameMask]]:
        for frame in sorted({*store.list_masked_frames(), *plan.keyframes}):
            predicted = ClassLayers.from_masks({}, store.size)
            if keeps_predictions:
                old_layers = store.read_predicted(frame, record, num_classes=len(project.classes) + 1)
                predicted = old_layers.renumber(label_mapping)
            yield frame, derive_mask(project, video, frame, plan, coverage, predicted)

    store.write_masks(derive_masks(), coverage.unknown, unfinished=record.unfinished, has_old_labels=False)


def _renumber_unknown(unknown: Sequence[int], label_mapping: Array) -> list[int]:
    """Return the new labels of some unknown classes. Two that become one stay unknown only if both were."""
    known_labels = {0, *np.delete(label_mapping, list(unknown)).tolist()}  # the new labels of all other classes
    return sorted({int(label_mapping[label]) for label in unknown} - known_labels)
