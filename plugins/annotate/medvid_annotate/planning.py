"""Build the propagation plan of a project's video from its drawings.

A *drawing* is the manual annotation of one frame, and that frame is a *keyframe*. The *plan* (`PropagationPlan`) lists
the keyframes, and how far SAM 2 tracks the objects of each. A class is *settled* on a keyframe if it is outlined or
marked absent there, so that it needs no prediction. A class that has a box or a click is not settled.
"""

from medvid_annotate.drawings import Drawing
from medvid_annotate.keyframes import Keyframe
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.project import Project


def build_plan(project: Project, video: str) -> PropagationPlan:
    """Return a video's propagation plan: which objects are tracked from which keyframes."""
    annotated_frames = project.keyframes(video)
    proposal = project.proposal(video)
    model_labels = proposal.labels if proposal else []
    proposed_labels = [label for label in model_labels if label != 0]  # 0: the project does not use that class
    summaries = [summarise_keyframe(project, video, frame) for frame in annotated_frames]
    keyframes = [keyframe for keyframe in summaries if keyframe is not None]
    return PropagationPlan(keyframes, project.videos[video].frames, proposed_labels)


def summarise_keyframe(project: Project, video: str, frame: int) -> Keyframe | None:
    """Return a frame's entry in the plan; None if it has no drawing."""
    drawing = project.drawing(video, frame)
    if drawing is None:
        return None
    return Keyframe.from_drawing(frame, drawing, _find_settled_classes(project, video, frame, drawing))


def _find_settled_classes(project: Project, video: str, frame: int, drawing: Drawing) -> set[int]:
    """Return the labels of the classes that need no prediction on a keyframe."""
    settled = drawing.find_outlined_or_absent(len(project.classes))
    if drawing.is_complete:
        return settled
    source = project.read_source_drawing(video, frame)
    if source is None or source.is_complete:
        return settled
    # The outlines of an incomplete source annotation may lack an object, so only this project's drawing counts.
    stored = project.store(video).read_drawing(frame)
    if stored is None:
        return set()
    return settled & stored.drawing.find_outlined_or_absent(len(project.classes))
