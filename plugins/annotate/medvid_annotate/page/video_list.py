"""The page's lists of all videos, and of the frames and videos that a person should review."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from medvid.formatting import counted
from medvid_annotate.project import Project, ProjectVideo
from medvid_annotate.review import UncertainFrame
from medvid_annotate.reviewing import list_review_frames, rank_videos, read_uncertainties
from medvid_core.errors import DataError

MAX_REVIEW_FRAMES = 200
"""The length limit of the review list."""


class _VideoSummary(NamedTuple):
    """The line under a video's name, such as "120 frames · 2 marked · followed", and its frames to review."""

    note: str
    review_frames: list[UncertainFrame]


class VideoList:
    """Describes the videos of the page, and caches each one's entry until it changes. The caller must hold a lock."""

    def __init__(self, project: Project, videos: Sequence[ProjectVideo]) -> None:
        self._project = project
        self._videos = videos
        self._entries: dict[int, _VideoSummary] = {}  # by video index

    def invalidate(self, video: int) -> None:
        """Drop the cached entry of a video that has changed."""
        self._entries.pop(video, None)

    def invalidate_all(self) -> None:
        """Drop all cached entries."""
        self._entries.clear()

    def describe(self) -> dict[str, Any]:
        """Return all videos, and the frames and videos to review, worst first, as JSON data."""
        videos = []
        uncertain_frames: list[tuple[int, UncertainFrame]] = []
        for index, video in enumerate(self._videos):
            note, review_frames = self._load_entry(index)
            videos.append({"name": video.name, "frames": video.frames, "note": note})
            uncertain_frames += [(index, item) for item in review_frames]
        uncertain_frames.sort(key=lambda pair: -pair[1].doubt)
        index_by_name = {video.name: index for index, video in enumerate(self._videos)}
        ranked = [rank for rank in rank_videos(self._project) if rank.video in index_by_name]
        return {
            "videos": videos,
            "review": [
                {"video": index, "frame": item.frame, "reason": item.reason}
                for index, item in uncertain_frames[:MAX_REVIEW_FRAMES]
            ],
            "doubtful": len(uncertain_frames),
            "ranked": [{"video": index_by_name[rank.video], "frame": rank.frame} for rank in ranked],
        }

    def _load_entry(self, video: int) -> _VideoSummary:
        """Return the entry of a video. If its files are damaged, the note is the error, and is not cached."""
        if video not in self._entries:
            try:
                self._entries[video] = self._read_entry(self._videos[video])
            except DataError as error:
                return _VideoSummary(str(error), [])
        return self._entries[video]

    def _read_entry(self, video: ProjectVideo) -> _VideoSummary:
        project = self._project
        num_keyframes = len(project.keyframes(video.name))
        phrases = [counted(video.frames, "frame")]
        if num_keyframes:
            phrases.append(f"{num_keyframes} marked")
        if read_uncertainties(project, video.name):
            phrases.append("proposed" if project.proposal(video.name) else "followed")
        return _VideoSummary(" · ".join(phrases), list_review_frames(project, video.name))
