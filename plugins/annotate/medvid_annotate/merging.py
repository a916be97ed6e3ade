"""Combine a frame's two manual annotations: the one in the user's source files, and the one drawn in the project.

The project's drawing lies on top, object by object (see `merge_drawings`). For example::

    source files    an outline of class 1, and an outline of class 2
    project         a corrected outline of class 1
    result          the corrected outline of class 1, and the source's outline of class 2
"""

from medvid_annotate.drawings import Drawing
from medvid_annotate.drawings.hashes import hash_drawing
from medvid_annotate.drawings.layering import complete_drawing
from medvid_annotate.drawings.merge import merge_drawings, replace_prompts_with_outlines
from medvid_annotate.layers import Size
from medvid_annotate.store import StoredDrawing
from medvid_standard.annotated import AnnotatedFolder


def merge_with_source(stored: StoredDrawing | None, source: Drawing, folder: AnnotatedFolder, size: Size) -> Drawing:
    """Return the annotation from the user's source files, with the project's ``stored`` drawing on top of it."""
    # A source label map says nothing about classes that were added in the project, so it must not mark them as absent.
    added_classes = set(folder.added_classes) - folder.source_class_names
    source_labels = [label for label, name in enumerate(folder.classes, 1) if name not in added_classes]
    source_as_marks = source.convert_to_marks(source_labels)
    source_alone = source_as_marks if added_classes else source
    if stored is None:
        return source_alone

    project_drawing = stored.drawing
    has_source_changed = hash_drawing(source) != stored.source_digest
    if has_source_changed:  # it may have gained outlines since the frame was drawn in the project
        project_drawing = replace_prompts_with_outlines(project_drawing, outlines_from=source)
    merged = merge_drawings(upper=project_drawing, lower=source_as_marks)
    project_adds_nothing = merged is source_as_marks
    if project_adds_nothing:
        return source_alone
    return complete_drawing(merged, len(folder.classes), size) if source.is_complete else merged
