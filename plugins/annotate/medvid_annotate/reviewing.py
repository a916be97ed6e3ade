"""List the frames and the videos of a project that a person should review, from the stored uncertainties.

``review.py`` chooses the frames of one video. Stored files and tables call the uncertainty ``doubt``.
"""

from pathlib import Path

from medvid_annotate.project import Project
from medvid_annotate.review import VIDEOS_TABLE, CachedReview, RankedVideo, Review, UncertainFrame, write_table


def read_uncertainties(project: Project, video: str) -> dict[int, tuple[float, str]]:
    """Return the uncertainty of each model-labelled frame, from 0 to 1, and its main reason."""
    record = project.store(video).record()
    uncertainties = {}
    for frame in sorted(record.model_labelled):
        # The record holds a text such as "0.31 SAM 2 is unsure of the outline".
        number, _, reason = record.doubts.get(frame, "0").partition(" ")
        uncertainties[frame] = (float(number), reason)
    return uncertainties


def list_review_frames(project: Project, video: str | None = None) -> list[UncertainFrame]:
    """Return the frames to review, of one video or of all, worst first."""
    names = list(project.videos) if video is None else [video]
    frames = [frame for name in names for frame in _load_review(project, name).frames]
    return sorted(frames, key=lambda frame: -frame.doubt)  # ``doubt`` is the uncertainty


def _load_review(project: Project, video: str) -> Review:
    """Return a video's review, which is cached until its record file changes."""
    path = project.store(video).record_file
    version: tuple[int, ...] = ()
    if path.exists():
        status = path.stat()
        version = (status.st_mtime_ns, status.st_ino, status.st_size)
    if video not in project.review_cache or project.review_cache[video].file_version != version:
        uncertainties = read_uncertainties(project, video)
        has_proposal = bool(project.proposal(video))
        review = Review.from_uncertainties(video, project.videos[video].frames, uncertainties, has_proposal)
        project.review_cache[video] = CachedReview(version, review)
    return project.review_cache[video].review


def rank_videos(project: Project) -> list[RankedVideo]:
    """Return the videos whose masks a trained model has proposed, worst first."""
    reviews = [_load_review(project, video) for video in project.videos]
    ranked_videos = [review.rank for review in reviews if review.rank is not None]
    return sorted(ranked_videos, key=lambda ranked_video: -ranked_video.doubt)


def write_review(project: Project) -> Path:
    """Write the frames to review and the ranked videos as CSV files. Return the path of the frames' file."""
    ranked = rank_videos(project)
    if ranked or (project.out / VIDEOS_TABLE).exists():
        write_table(project.out / VIDEOS_TABLE, RankedVideo, ranked)
    return write_table(project.out / "review.csv", UncertainFrame, list_review_frames(project))
