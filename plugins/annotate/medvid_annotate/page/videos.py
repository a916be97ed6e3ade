"""The videos that the page shows, by their index, with a cached status of each and a counter of changes.

A *drawing* is the manual annotation of one frame.
"""

import threading

from medvid_annotate.drawings import Drawing
from medvid_annotate.editing import adopt_edits, set_drawing
from medvid_annotate.page.history import FrameLocation
from medvid_annotate.page.timeline import VideoStatus, compute_status
from medvid_annotate.page.video_list import VideoList
from medvid_annotate.project import Project, ProjectVideo
from medvid_core.errors import DataError


class PageVideos:
    """Reads and writes the drawings of the page's videos, and keeps its caches in step with them.

    Attributes:
        project: the project that is edited.
        selected: the videos of the page. An argument ``video`` is an index into this list.
        video_list: describes all of them for the page.
        lock: guards the state of the page, which several threads use.
        revision: a counter that every change increases.
    """

    def __init__(self, project: Project) -> None:
        self.project = project
        self.selected = project.list_selected_videos()
        self.video_list = VideoList(project, self.selected)
        self.lock = threading.RLock()
        self.revision = 0
        self._statuses: dict[int, VideoStatus] = {}

    def get(self, video: int, frame: int = 0) -> ProjectVideo:
        """Return a video. Raise a DataError if it, or this frame of it, does not exist."""
        if not (0 <= video < len(self.selected) and 0 <= frame < self.selected[video].frames):
            raise DataError(f"There is no frame {frame} of video {video}. Reload the page.")
        return self.selected[video]

    def load_status(self, video: int) -> VideoStatus:
        """Return the state of a video, which is computed on first use and cached until the video changes."""
        with self.lock:
            if video not in self._statuses:
                self._statuses[video] = compute_status(self.project, self.get(video).name)
            return self._statuses[video]

    def invalidate(self, video: int) -> None:
        """Register a change of a video: increase the revision, and drop what is cached about the video."""
        with self.lock:
            self.revision += 1
            self.video_list.invalidate(video)
            self._statuses.pop(video, None)

    def invalidate_all(self) -> None:
        """Register a change of all videos. The caller must hold the lock."""
        self.revision += 1
        self.video_list.invalidate_all()
        self._statuses.clear()

    def read_project_drawing(self, location: FrameLocation) -> Drawing | None:
        """Return what was drawn on a frame in this project, without the annotation in the user's source files."""
        stored = self.project.store(self.selected[location.video].name).read_drawing(location.frame)
        return stored.drawing if stored else None

    def write_drawing(self, location: FrameLocation, drawing: Drawing | None) -> None:
        """Store the drawing of a frame; None removes it."""
        try:
            set_drawing(self.project, self.selected[location.video].name, location.frame, drawing)
        finally:
            self.invalidate(location.video)

    def adopt_edited_mask(self, location: FrameLocation) -> None:
        """If a frame's mask file was edited in an image editor, convert the video's edited masks to drawings."""
        name = self.selected[location.video].name
        store = self.project.store(name)
        if store.read_edited_mask(location.frame, store.record().checksums) is not None:
            adopt_edits(self.project, name)
            self.invalidate(location.video)
