"""Give the videos of a project the masks that a trained model proposes, and take them away again."""

from contextlib import suppress

from medvid_annotate.layers import Layers
from medvid_annotate.project import Project
from medvid_annotate.proposals import Proposal, Proposer
from medvid_core.errors import DataError


def list_proposals(project: Project) -> list[Proposal]:
    """Return what trained models have proposed for the videos whose records can be read."""
    proposals = []
    for video in project.videos:
        with suppress(DataError):  # it is named when its turn comes
            proposals.append(project.proposal(video))
    return list(filter(None, proposals))


def wants_proposal(project: Project, video: str, proposer: Proposer) -> bool:
    """Whether nobody has drawn on a video, or its masks are another model's proposal."""
    with project.lock:
        project.adopt_edits(video)
        project.forget_changed_frames(video)
        if proposal := project.proposal(video):
            is_same = (proposal.model, proposal.labels) == (proposer.identity, proposer.labels)
            return not (is_same and proposal.file.exists())
        return not project.keyframes(video) and not project.store(video).record().drawn


def propose(project: Project, video: str, proposer: Proposer) -> None:
    """Keep a trained model's masks of a video. `spread` then gives them to all frames that nobody has drawn on."""
    with project.reserve(video):
        proposer.propose(project.videos[video].case, project.store(video))
        proposal = {"model": proposer.identity, "labels": proposer.labels}
        with project.lock:
            project.store(video).update_record(proposal=proposal, **project.find_files(video).describe())


def discard_proposal(project: Project, video: str) -> None:
    """Remove the proposed masks of a video, so that its drawings are followed instead."""
    store = project.store(video)
    with project.lock:
        if project.proposal(video):
            project.adopt_edits(video)
            store.forget_proposal()
            _remove_model_labels(project, video)


def _remove_model_labels(project: Project, video: str) -> None:
    store = project.store(video)
    plan = project.plan(video)
    coverage = project.find_planned_coverage(video, plan)
    nothing = Layers.of_masks({}, store.size)
    masks = ((frame, project.derive_mask(video, frame, plan, coverage, nothing)) for frame in store.masked())
    store.update_record(unfinished=True)
    store.write_masks(masks, coverage.unknown, key="", unfinished=False, has_old_labels=False, doubts={})
