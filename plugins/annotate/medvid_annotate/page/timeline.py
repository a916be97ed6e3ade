"""The state of one video, as the page shows it in the timeline and in the line of advice.

The timeline is a string with a letter for each frame, which timeline.js colours. For example, ``dmm?mpuu``::

    d    drawn: the mask is entirely manual
    p    partly drawn, or prompted with a box or clicks
    m    model-labelled
    ?    model-labelled, but uncertain
    u    unlabelled
"""

from dataclasses import dataclass

from medvid_annotate.final_masks import find_coverage, list_mask_origins
from medvid_annotate.masks import ClassCoverage
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.review import MIN_UNCERTAINTY
from medvid_annotate.reviewing import read_uncertainties
from medvid_annotate.staleness import is_current


@dataclass(frozen=True)
class VideoStatus:
    """The state of one video.

    Attributes:
        frame_letters: a letter for each frame, as listed above.
        uncertainties: by frame, the uncertainty and its main reason.
        is_current: whether the masks are up to date with the drawings.
        plan: the video's keyframes, and how far each is tracked.
        coverage: which classes the video's masks hold.
    """

    frame_letters: str
    uncertainties: dict[int, tuple[float, str]]
    is_current: bool
    plan: PropagationPlan
    coverage: ClassCoverage


def compute_status(project: Project, name: str) -> VideoStatus:
    """Read the present state of a video from the project's files."""
    plan = build_plan(project, name)
    uncertainties = read_uncertainties(project, name)
    return VideoStatus(
        _compute_frame_letters(project, name, plan, uncertainties),
        uncertainties,
        is_current=is_current(project, name, plan),
        plan=plan,
        coverage=find_coverage(project, name, plan),
    )


def _compute_frame_letters(
    project: Project, name: str, plan: PropagationPlan, uncertainties: dict[int, tuple[float, str]]
) -> str:
    """Return the letter of each frame of a video."""
    keyframes = set(project.keyframes(name))
    uncertain_frames = {frame for frame, (value, _) in uncertainties.items() if value >= MIN_UNCERTAINTY}
    letters = []
    for frame, origin in enumerate(list_mask_origins(project, name, plan)):
        if origin == "drawn":
            letters.append("d")
        elif frame in keyframes:
            letters.append("p")
        elif frame in uncertain_frames:
            letters.append("?")
        else:
            letters.append("m" if origin == "model-labelled" else "u")
    return "".join(letters)


def describe_status(status: VideoStatus) -> str:
    """Return the line that tells the user the state of the masks, or what to do next."""
    if status.plan.proposed:
        advice = "A trained model proposed these masks. A correction changes only its own frame."
        if status.plan.proposed != status.coverage.labels:
            advice += " A class that the model lacks is followed from your marks."
        return advice if status.is_current else f"{advice} Your latest marks have not been applied yet."
    if not status.is_current:
        return "Your latest marks have not been followed yet."
    return "The masks are up to date." if status.frame_letters.strip("u") else "Mark the object on one frame first."
