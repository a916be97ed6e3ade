"""Derive the final masks of a project's video from its drawings and its predictions, and say which classes they hold.

A *drawing* is the manual annotation of one frame, and that frame is a *keyframe*. A video's *plan* lists its keyframes,
and its *record* is the JSON file that says how its masks were made. A *proposal* is a trained model's prediction.

The *coverage* of a video says which classes are *absent* and which are *unknown*. For example, a user outlines a nodule
on frame 10, and marks the cyst as not visible. The cyst is then absent from this video. A third class, the vessel, is
unknown, because nobody has looked for it.
"""

from collections.abc import Iterable

from medvid_annotate.layers import ClassLayers
from medvid_annotate.masks import ClassCoverage, FrameMask, MaskOrigin
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.store import MaskRecord
from medvid_core.arrays import Array


def read_final_mask(project: Project, video: str, frame: int) -> tuple[Array | None, MaskOrigin]:
    """Return a frame's label map, uint8 [H,W], and its origin. The label map is None for an unlabelled frame."""
    store = project.store(video, frame)
    edited_mask = store.read_edited_mask(frame, store.record().checksums)
    if edited_mask is not None:  # someone has changed the PNG file in an image editor
        return edited_mask, "drawn"
    plan = build_plan(project, video)
    mask = derive_mask(project, video, frame, plan, find_coverage(project, video, plan))
    if mask.origin == "unlabelled":
        return None, mask.origin
    return mask.label_map, mask.origin


def list_mask_origins(project: Project, video: str, plan: PropagationPlan | None = None) -> list[MaskOrigin]:
    """Return the origin of each frame's mask: drawn, model-labelled or unlabelled."""
    plan = plan or build_plan(project, video)
    store = project.store(video)
    record = store.record()
    coverage = find_coverage(project, video, plan)
    origins: list[MaskOrigin] = ["unlabelled"] * project.videos[video].frames
    # A recorded mask counts as model-labelled, unless the second loop finds that it is still entirely manual.
    recorded_frames = record.drawn | record.model_labelled
    for frame in recorded_frames.intersection(store.list_masked_frames(), range(len(origins))):
        origins[frame] = "model-labelled"
    for frame, keyframe in plan.keyframes.items():
        if coverage.is_drawn(keyframe):
            origins[frame] = "drawn"
    return origins


def derive_mask(
    project: Project,
    video: str,
    frame: int,
    plan: PropagationPlan,
    coverage: ClassCoverage,
    predicted: ClassLayers | None = None,
) -> FrameMask:
    """Return a frame's final mask from its drawing and the predicted masks, by default the stored ones."""
    keyframe = plan.keyframes.get(frame)
    drawing = project.drawing(video, frame) if keyframe else None
    return coverage.derive_mask(keyframe, drawing, predicted or read_predicted(project, video, frame, plan))


def read_predicted(
    project: Project, video: str, frame: int, plan: PropagationPlan, record: MaskRecord | None = None
) -> ClassLayers:
    """Return a frame's predicted masks from the last propagation, with the pixels that other classes cover."""
    store = project.store(video, frame)
    settled = plan.keyframes[frame].settled if frame in plan.keyframes else ()
    return store.read_predicted(frame, record or store.record(), settled)


def find_coverage(
    project: Project, video: str, plan: PropagationPlan, record: MaskRecord | None = None
) -> ClassCoverage:
    """Return which classes are unknown, and which absent, in the masks that a video has now.

    If the video has propagated masks, the unknown classes are the recorded ones: a class that was first drawn after
    the propagation is still missing from these masks. If only keyframes have masks, the unknown classes come from
    the plan, since the mask of a keyframe is rewritten whenever a drawing changes.
    """
    record = record or project.store(video).record()
    has_propagated_masks = bool(record.model_labelled.difference(plan.keyframes))
    if has_propagated_masks:
        return _build_coverage(project, plan, record.unknown)
    return find_planned_coverage(project, video, plan)


def find_planned_coverage(project: Project, video: str, plan: PropagationPlan) -> ClassCoverage:
    """Return which classes a video's masks will hold once all of them are recomputed."""
    return _build_coverage(project, plan, list_unknown_classes(project, video, plan))


def _build_coverage(project: Project, plan: PropagationPlan, unknown: Iterable[int]) -> ClassCoverage:
    # A class is absent from the video if it is annotated, but no keyframe shows it and no model proposed it.
    tracked_labels = {label for label, _ in plan.tracks}
    absent = plan.annotated_labels - plan.proposed - tracked_labels
    all_labels = frozenset(range(1, len(project.classes) + 1))
    return ClassCoverage(all_labels, frozenset(unknown), frozenset(absent))


def list_unknown_classes(project: Project, video: str, plan: PropagationPlan) -> list[int]:
    """Return the classes that no drawing, source file or proposal annotates in a video."""
    source_class_names = project.folder.source_class_names if project.source_loaders[video] else ()
    annotated_labels = plan.annotated_labels
    return [
        label
        for label, name in enumerate(project.classes, 1)
        if label not in annotated_labels and name not in source_class_names
    ]
