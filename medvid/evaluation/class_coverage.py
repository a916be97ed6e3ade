"""Find the classes that the scored cases contain, and those that they lack. A `CaseRow` holds one case's scores."""

from collections.abc import Sequence

from medvid.cohort.split_data import list_classes
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.specs import OutputSpec


def find_mask_classes(row: CaseRow, masks: OutputSpec | None) -> set[str]:
    """Return the classes that occur in the masks of a case, as ``output: class``."""
    frames_per_class = row.frames_per_class  # the number of annotated frames that contain each class
    if masks is None or frames_per_class is None:
        return set()
    frame_counts = zip(masks.mask_classes, frames_per_class, strict=True)
    return {f"{masks.name}: {name}" for name, num_frames in frame_counts if num_frames}


def list_absent_classes(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> list[str]:
    """Return the classes that occur in no scored case, as ``output: class``. The metrics do not cover them."""
    present_classes = {name for row in rows if row["scored_frames"] for name in row.classes}
    return [name for name in list_classes(outputs) if name not in present_classes]
