"""List the classes of annotations, and choose one name for labels that differ only in spelling: "Cyst" and "cyst"."""

from collections.abc import Sequence

from medvid_core.remarks import Note
from medvid_standard.annotations.video_annotation import NON_OBJECT_LABELS, VideoAnnotation, normalise_label
from medvid_standard.tables.spellings import group_spellings, quote_spellings


def choose_spellings(
    annotations: Sequence[VideoAnnotation], requested: Sequence[str], notes: list[Note]
) -> dict[str, str]:
    """Return the name to use for each label that has several spellings, such as ``{"Cyst": "cyst", "cyst": "cyst"}``.

    Args:
        annotations: their classes and their tags are compared separately.
        requested: spellings that win over the others. Without one, the commonest spelling wins.
        notes: receives a note for each set of spellings that is merged.
    """
    shape_labels = [shape.label for annotation in annotations for shape in annotation.shapes if _is_class(shape.label)]
    class_labels = [*shape_labels, *list_classes(annotations)]
    tag_labels = [tag.label for annotation in annotations for tag in annotation.tags]

    name_by_spelling: dict[str, str] = {}
    for labels in (class_labels, tag_labels):
        for spellings in group_spellings([*labels, *requested]):  # of one label, the commonest first
            requested_spellings = [text for text in spellings if text in requested]
            if len(requested_spellings) > 1:  # the user wants them as separate classes
                continue
            name = requested_spellings[0] if requested_spellings else spellings[0]
            used_spellings = [text for text in spellings if text in labels]
            name_by_spelling |= dict.fromkeys(used_spellings, name)
            if len(used_spellings) > 1:
                note = _describe_spellings(used_spellings, name)
                if note not in notes:
                    notes.append(note)
    return name_by_spelling


def _describe_spellings(variants: Sequence[str], name: str) -> str:
    return (
        f"The labels {quote_spellings(sorted(variants))} are treated as one name, {name!r}; if they are separate "
        "classes, list all in dataset.classes, or tags in dataset.labels."
    )


def list_classes(annotations: Sequence[VideoAnnotation]) -> tuple[str, ...]:
    """Return the declared classes in the order of their files, then all others in alphabetical order."""
    distinct_declarations = dict.fromkeys(annotation.classes for annotation in annotations)
    declared = [name for classes in distinct_declarations for name in classes]
    used = {shape.label for annotation in annotations for shape in annotation.shapes}
    return tuple(name for name in dict.fromkeys((*declared, *sorted(used))) if _is_class(name))


def _is_class(label: str) -> bool:
    """Whether a label names a class of objects, and not the background or pixels to ignore."""
    return normalise_label(label) not in NON_OBJECT_LABELS
