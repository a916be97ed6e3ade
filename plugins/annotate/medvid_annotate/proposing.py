"""Add a trained model's proposed masks to the videos of a project, and discard them."""

from contextlib import suppress

from medvid_annotate.editing import adopt_edits
from medvid_annotate.final_masks import derive_mask, find_planned_coverage
from medvid_annotate.layers import ClassLayers
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.proposals import Proposal, Proposer
from medvid_annotate.staleness import drop_outdated_predictions, find_video_files
from medvid_core.errors import DataError


def list_proposals(project: Project) -> list[Proposal]:
    """Return what trained models have proposed for the videos whose records can be read."""
    proposals = []
    for video in project.videos:
        with suppress(DataError):  # the error is reported when this video is processed
            proposals.append(project.proposal(video))
    return list(filter(None, proposals))


def needs_proposal(project: Project, video: str, proposer: Proposer) -> bool:
    """Return whether a video has no manual annotation, or has a proposal that is missing or from another model."""
    with project.lock:
        adopt_edits(project, video)
        drop_outdated_predictions(project, video)
        if proposal := project.proposal(video):
            is_same = (proposal.model, proposal.labels) == (proposer.identity, proposer.labels)
            return not (is_same and proposal.file.exists())
        return not project.keyframes(video) and not project.store(video).record().drawn


def propose(project: Project, video: str, proposer: Proposer) -> None:
    """Store a trained model's masks of a video. `propagate_video` then applies them to the frames without drawings."""
    with project.reserve(video):
        proposer.propose(project.videos[video].case, project.store(video))
        proposal = {"model": proposer.identity, "labels": proposer.labels}
        with project.lock:
            project.store(video).update_record(proposal=proposal, **find_video_files(project, video).describe())


def discard_proposal(project: Project, video: str) -> None:
    """Remove the proposed masks of a video, so that its drawings are propagated instead."""
    store = project.store(video)
    with project.lock:
        if project.proposal(video):
            adopt_edits(project, video)
            store.forget_proposal()
            _remove_model_labels(project, video)


def _remove_model_labels(project: Project, video: str) -> None:
    store = project.store(video)
    plan = build_plan(project, video)
    coverage = find_planned_coverage(project, video, plan)
    empty_layers = ClassLayers.from_masks({}, store.size)
    masks = (
        (frame, derive_mask(project, video, frame, plan, coverage, empty_layers))
        for frame in store.list_masked_frames()
    )
    store.update_record(unfinished=True)
    store.write_masks(masks, coverage.unknown, key="", unfinished=False, has_old_labels=False, doubts={})
