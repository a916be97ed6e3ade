"""Save a changed drawing, and rewrite the masks that follow from it without running SAM 2.

A *drawing* is the manual annotation of a frame, and that frame is a *keyframe*. A video's *plan* lists its keyframes,
and its *coverage* says which classes are absent or not yet annotated (*unknown*); ``final_masks.py`` has an example.

The masks of keyframes are rewritten at once. The other frames wait for the next propagation, and two entries of the
video's `MaskRecord` say whether they need one. For example, with A as the hash of the plan (`hash_plan`)::

    event                               key    key_before_edits    the masks are
    the video is propagated             A      ""                  up to date
    the user moves an outline           ""     A                   out of date
    the user undoes it: the hash is A   A      ""                  up to date again
"""

from collections.abc import Iterable, Iterator

from medvid_annotate.drawings import Drawing
from medvid_annotate.drawings.hashes import hash_drawing
from medvid_annotate.drawings.merge import merge_drawings
from medvid_annotate.final_masks import derive_mask, find_coverage, read_predicted
from medvid_annotate.masks import ClassCoverage, FrameMask
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.planning import build_plan, summarise_keyframe
from medvid_annotate.project import Project
from medvid_annotate.staleness import hash_plan
from medvid_annotate.store import MaskRecord
from medvid_core.arrays import Array


def set_drawing(project: Project, video: str, frame: int, drawing: Drawing | None) -> None:
    """Set a frame's drawing. None removes it, which leaves the annotation in the user's source files."""
    store = project.store(video, frame)
    if drawing is not None:
        drawing.check(store.size, len(project.classes), f"{video}, frame {frame}")
    with project.lock:
        plan = build_plan(project, video)
        if drawing is not None and drawing.label_map is None:
            # A mask file that was edited in an image editor would be overwritten, so its edit is merged in first.
            edited_mask = store.read_edited_mask(frame, store.record().checksums)
            if edited_mask is not None:
                drawing = merge_drawings(drawing, _convert_edited_mask(project, video, frame, plan, edited_mask))
        _save_drawing(project, video, frame, drawing, plan)


def adopt_edits(project: Project, video: str) -> list[int]:
    """Convert masks that were edited by hand in the output folder to drawings, and return their frames."""
    store = project.store(video)
    adopted = []
    with project.lock:
        checksums = store.record().checksums
        plan = None  # built only if there is an edit, since that reads all drawings
        for frame in store.list_masked_frames():
            if frame >= project.videos[video].frames:
                continue
            edited_mask = store.read_edited_mask(frame, checksums)
            if edited_mask is not None:
                plan = plan or build_plan(project, video)
                drawing = _convert_edited_mask(project, video, frame, plan, edited_mask)
                plan = _save_drawing(project, video, frame, drawing, plan)
                adopted.append(frame)
    return adopted


def _save_drawing(
    project: Project, video: str, frame: int, drawing: Drawing | None, old_plan: PropagationPlan
) -> PropagationPlan:
    """Save a frame's drawing, or remove it if it is None. Rewrite the masks that it changes; return the new plan."""
    store = project.store(video)
    record = store.record()
    predicted = read_predicted(project, video, frame, old_plan, record)
    source_digest = hash_drawing(project.read_source_drawing(video, frame))
    store.write_drawing(frame, drawing, source_digest)

    # Derive the frame's new mask.
    plan = _update_plan(project, video, frame, old_plan)
    coverage = find_coverage(project, video, plan, record)
    mask = derive_mask(project, video, frame, plan, coverage, predicted)
    masks = [(frame, mask)]

    # If a class has become known, unknown or absent, the masks of the other keyframes change too.
    old_coverage = find_coverage(project, video, old_plan, record)
    has_coverage_changed = coverage != old_coverage or coverage.unknown != set(record.unknown)
    if has_coverage_changed:
        other_keyframes = plan.keyframes.keys() - {frame}
        masks.extend(_derive_keyframe_masks(project, video, plan, coverage, other_keyframes))

    # Write the masks, and record whether the video is still up to date.
    if mask.origin == "unlabelled" or _needs_propagation(project, video, frame, record, old_plan, plan):
        key = ""
        key_before_edits = _get_last_valid_key(record)
    else:
        key = hash_plan(project, video, plan)
        key_before_edits = ""
    fingerprint = _get_video_fingerprint(project, video, record)
    store.write_masks(masks, coverage.unknown, recording=fingerprint, key=key, key_before_edits=key_before_edits)
    return plan


def _update_plan(project: Project, video: str, frame: int, old_plan: PropagationPlan) -> PropagationPlan:
    """Return a video's plan after the drawing of one frame has changed, without reading the other drawings."""
    keyframes = [keyframe for keyframe in old_plan.keyframes.values() if keyframe.frame != frame]
    new_keyframe = summarise_keyframe(project, video, frame)
    if new_keyframe is not None:
        keyframes.append(new_keyframe)
    return PropagationPlan(keyframes, project.videos[video].frames, old_plan.proposed)


def _needs_propagation(
    project: Project, video: str, frame: int, record: MaskRecord, old_plan: PropagationPlan, new_plan: PropagationPlan
) -> bool:
    """Return whether the masks of a video's other frames are out of date after one frame's drawing has changed."""
    affects_only_this_frame = old_plan.affects_only_own_frame(frame) and new_plan.affects_only_own_frame(frame)
    if affects_only_this_frame and record.key == hash_plan(project, video, old_plan):
        return False  # they were up to date, and remain so
    # An edit such as an undo may restore the drawings that the masks were computed from.
    return hash_plan(project, video, new_plan) != _get_last_valid_key(record)


def _get_last_valid_key(record: MaskRecord) -> str:
    """Return the hash of the plan at the time when the masks were last up to date."""
    return record.key or record.key_before_edits


def _get_video_fingerprint(project: Project, video: str, record: MaskRecord) -> str:
    """Return the fingerprint of the video that the masks were made from; without masks, the video's present one."""
    return record.recording or project.videos[video].case.recording


def update_keyframes(project: Project, video: str, plan: PropagationPlan) -> None:
    """Rewrite the masks of all keyframes of a video. Its other masks then count as out of date."""
    store = project.store(video)
    coverage = find_coverage(project, video, plan)
    masks = _derive_keyframe_masks(project, video, plan, coverage, plan.keyframes)
    fingerprint = _get_video_fingerprint(project, video, store.record())
    store.write_masks(masks, coverage.unknown, key="", recording=fingerprint)


def _derive_keyframe_masks(
    project: Project, video: str, plan: PropagationPlan, coverage: ClassCoverage, frames: Iterable[int]
) -> Iterator[tuple[int, FrameMask]]:
    """Yield (frame, mask) for these keyframes. Skip any whose PNG file was changed in an image editor."""
    store = project.store(video)
    record = store.record()
    for frame in sorted(frames):
        if store.read_edited_mask(frame, record.checksums) is None:
            predicted = read_predicted(project, video, frame, plan, record)
            yield frame, derive_mask(project, video, frame, plan, coverage, predicted)


def _convert_edited_mask(
    project: Project, video: str, frame: int, plan: PropagationPlan, edited_mask: Array
) -> Drawing:
    """Convert a label map [H,W] that was changed in an image editor to a drawing."""
    coverage = find_coverage(project, video, plan)
    stored = project.store(video).read_drawing(frame)
    layers_before_edit = derive_mask(project, video, frame, plan, coverage).layers
    return coverage.convert_edited_mask(edited_mask, layers_before_edit, stored.drawing if stored else None)
