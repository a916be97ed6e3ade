"""Detect whether the masks of a project's video are out of date.

This works like a cache. A video's record (a JSON file, see `MaskRecord`) stores as ``key`` a hash of the inputs of its
masks: the video, the SAM 2 model, the manual annotations and any masks that a trained model has proposed. If the
present inputs have another hash, the masks must be recomputed.

A ``plan`` summarises the manual annotations (*drawings*) of a video, with a hash of each.
"""

from medvid.cohort.recordings import CaseFiles
from medvid.system.hashes import hash_value
from medvid_annotate.final_masks import list_unknown_classes
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_core.data.cases import drop_masks
from medvid_core.io.json import read_json


def is_current(project: Project, video: str, plan: PropagationPlan | None = None) -> bool:
    """Return whether a video's masks are up to date with its drawings."""
    plan = plan or build_plan(project, video)
    store = project.store(video)
    record = store.record()
    frames_with_file = set(store.list_masked_frames())
    if plan.is_empty:
        return not frames_with_file
    if have_video_files_changed(project, video):
        return False
    has_same_classes = record.unknown == list_unknown_classes(project, video, plan)
    is_fully_written = not record.unfinished and (record.drawn | record.model_labelled) <= frames_with_file
    return has_same_classes and is_fully_written and record.key == hash_plan(project, video, plan)


def hash_plan(project: Project, video: str, plan: PropagationPlan) -> str:
    """Return a hash of what the masks of a video depend on."""
    digests = {frame: keyframe.digest for frame, keyframe in plan.keyframes.items()}
    if plan.proposed:
        return hash_inputs(project, video, digests, project.store(video).record().proposal)
    return hash_inputs(project, video, digests)


def hash_inputs(project: Project, video: str, *inputs: object) -> str:
    """Return a cache key from the video's fingerprint, the identity of the SAM 2 model and further inputs."""
    video_fingerprint = project.videos[video].case.recording
    return hash_value([video_fingerprint, project.tracker.identity, *inputs])[:32]


def find_video_files(project: Project, video: str) -> CaseFiles:
    """Return the files that hold the frames of a video."""
    return CaseFiles(drop_masks(project.videos[video].case))


def have_video_files_changed(project: Project, video: str) -> bool:
    """Return whether a video's files have changed since its masks were made."""
    return find_video_files(project, video).differ_from(read_json(project.store(video).record_file))


def drop_outdated_predictions(project: Project, video: str) -> None:
    """Drop the cached tracking results and the proposal of a video whose files have changed."""
    if have_video_files_changed(project, video):
        store = project.store(video)
        for path in store.cache_folder.glob("*.zip"):
            path.unlink()
        store.forget_proposal()
        store.update_record(key="", **find_video_files(project, video).describe())
