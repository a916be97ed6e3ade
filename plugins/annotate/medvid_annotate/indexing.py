"""Open an annotation project: index its videos, and the annotations in the user's source files.

The *source files* are what the user gave to ``annotate``: videos, and perhaps masks or the export of an annotation
tool. They are never changed, and are indexed again at each start. All that the project writes is in its output folder.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.pseudonyms import write_paths
from medvid_annotate.editing import adopt_edits
from medvid_annotate.model import Sam2Loader
from medvid_annotate.opening import open_folder
from medvid_annotate.project import Project, ProjectVideo
from medvid_annotate.sources import DrawingLoaders, read_sources
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError


def open_project(
    folder: Path | str,
    out: Path | str | None = None,
    *,
    settings: Sequence[str] = (),
    prompts: Path | None = None,
    weights: str = "",
    image_size: int = 0,
    agreed: bool = False,
    only: Sequence[str] = (),
) -> Project:
    """Create a project, or open an earlier one.

    The output folder remembers ``settings``, ``prompts``, ``weights`` and ``image_size`` for the next time.

    Args:
        folder: the videos, a data set or an annotation file; or the output folder of an earlier project. It is not
            changed.
        out: the output folder; default: ``FOLDER-annotated`` beside it.
        settings: overrides ``dataset.KEY=VALUE`` for reading the folder.
        prompts: a file of prompts.
        weights: the weights of SAM 2, by name or file.
        image_size: the side in pixels at which SAM 2 sees the frames.
        agreed: whether the user has agreed to downloading the weights.
        only: the case ids of the videos that get proposals and are shown on the page; empty for all.
    """
    output_folder = open_folder(Path(folder), None if out is None else Path(out), settings, prompts)
    tracker = Sam2Loader.from_options(output_folder, weights, image_size, agreed)
    project = Project(output_folder, tracker, selected_case_ids=only)
    read_source(project)
    return project


def read_source(project: Project) -> None:
    """Index the videos, and the annotations in the user's source files.

    This also adds the source files' classes to the project, and creates and saves the output folder.
    """
    index = project.folder.list_source()
    num_old_classes = len(project.classes)
    index, loaders_by_id = _read_source_annotations(project, index)
    usable_cases = [case for case in index.cases if case.case_id in loaders_by_id]
    unreadable = _add_videos(project, usable_cases, loaders_by_id)
    project.skipped = {**index.skipped, **unreadable}
    project.out.mkdir(parents=True, exist_ok=True)
    # If the source files have gained classes, the existing drawings and masks say nothing about those.
    if 0 < num_old_classes < len(project.classes):
        mark_new_classes_unknown(project, num_old_classes, len(project.classes))
    project.folder.save()
    project.notes = [write_paths(project.out, index.paths)] if index.paths else []


def _read_source_annotations(project: Project, index: Index) -> tuple[Index, dict[str, DrawingLoaders]]:
    """Return the pseudonymised index, and the loaders of each case's annotations by its new id."""
    skipped: dict[str, str] = {}  # read_sources fills it: case id → why its annotations cannot be used
    loaders_by_original_id = read_sources(project.folder, index, skipped)
    pseudonymised = pseudonymise_index(replace(index, skipped={**index.skipped, **skipped}))
    # Pseudonymisation may change the case ids but keeps their order, so the old and new cases pair by position.
    loaders_by_id = {
        case.case_id: loaders_by_original_id[original.case_id]
        for original, case in zip(index.cases, pseudonymised.cases, strict=True)
        if original.case_id in loaders_by_original_id
    }
    return pseudonymised, loaders_by_id


def _add_videos(project: Project, cases: list[Case], loaders_by_id: dict[str, DrawingLoaders]) -> dict[str, str]:
    """Register the cases as videos of the project. Return the error of each that cannot be read, by case id."""
    unreadable = {}
    for name, case in project.folder.assign_folders(cases).items():
        try:
            project.videos[name] = ProjectVideo(name, case, image_size(case.streams["video"]))
            project.source_loaders[name] = loaders_by_id[case.case_id]
        except DataError as error:
            unreadable[case.case_id] = str(error)
    return unreadable


def mark_new_classes_unknown(project: Project, num_old_classes: int, num_classes: int) -> None:
    """Mark newly added classes as unknown, rather than absent, in the existing drawings and masks."""
    new_labels = list(range(num_old_classes + 1, num_classes + 1))
    for store in map(project.store, project.videos):
        adopt_edits(project, store.name)
        for frame in store.list_drawn_frames():
            stored = store.read_drawing(frame)
            if stored is None:
                continue
            drawing, source_digest = stored
            if drawing.label_map is not None:
                store.write_drawing(frame, drawing.convert_to_marks(range(1, num_old_classes + 1)), source_digest)
        if store.record_file.exists():
            record = store.record()
            manual_frames = {*record.drawn, *record.unknown_on}
            unknown_on = {frame: [*record.unknown_on.get(frame, ()), *new_labels] for frame in manual_frames}
            store.update_record(key="", unknown=[*record.unknown, *new_labels], unknown_on=unknown_on)
