"""An annotation project: a folder of videos and their manual annotations.

The command ``annotate`` and the annotation page share one `Project`. A frame gets its mask like this::

    annotation in the user's source files --+
                                            +--> drawing --+
    annotation made in this project --------+              +--> final mask (a PNG file)
    masks predicted by SAM 2 or by a trained model --------+

A *drawing* is the manual annotation of one frame (outlines, boxes or clicks), and that frame is a *keyframe*. `Project`
only looks up videos and drawings. ``editing.py`` changes drawings, and ``propagation.py`` runs SAM 2.

An argument ``video`` is a key of `Project.videos`. Frames count from 0. Class labels count from 1; 0 is the background.
"""

import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.abandoned import remove_abandoned
from medvid_annotate.drawings import Drawing
from medvid_annotate.drawings.hashes import hash_drawing
from medvid_annotate.layers import Size
from medvid_annotate.merging import merge_with_source
from medvid_annotate.model import Sam2Loader
from medvid_annotate.proposals import Proposal
from medvid_annotate.review import CachedReview
from medvid_annotate.sources import DrawingLoaders
from medvid_annotate.store import VideoStore
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, did_you_mean
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_standard.annotated import AnnotatedFolder


@dataclass(frozen=True)
class ProjectVideo:
    """One video of a project.

    Attributes:
        name: the name of its folder of masks. It reveals no more about the patient than ``case.case_id`` does.
        case: its frames, rate and patient.
        size: height and width.
    """

    name: str
    case: Case
    size: Size

    @property
    def frames(self) -> int:
        """The number of its frames."""
        return self.case.frames


class Project:
    """The videos of an output folder, and their drawings. `open_project` creates it, and fills in its videos.

    One thread may propagate while others read and draw. Methods raise `DataError` for a video or frame that does not
    exist, and for files that are damaged.

    Attributes:
        folder: the settings, classes and file layout of the output folder.
        out: the path of the output folder.
        tracker: SAM 2; it is loaded when it is first needed, or by ``tracker.load()``.
        lock: the lock between threads, which is held while files change. `reserve` locks out other processes.
        videos: by name.
        source_loaders: ``source_loaders[video][frame]()`` reads that frame's annotation from the user's source files.
        skipped: id of each video that cannot be used → the reason.
        notes: messages for the user.
        review_cache: by video, the frames that a person should review, as ``reviewing.py`` last computed them.
    """

    def __init__(self, folder: AnnotatedFolder, tracker: Sam2Loader, selected_case_ids: Sequence[str]) -> None:
        self.folder = folder
        self.out = folder.path
        self.tracker = tracker
        self.lock = threading.RLock()
        self.videos: dict[str, ProjectVideo] = {}
        self.source_loaders: dict[str, DrawingLoaders] = {}
        self.skipped: dict[str, str] = {}
        self.notes: list[str] = []
        self.review_cache: dict[str, CachedReview] = {}
        self._selected_case_ids = selected_case_ids

    def list_selected_videos(self) -> list[ProjectVideo]:
        """Return the videos that the user has selected with ``--only``, or all if there is no selection."""
        by_id = {video.case.case_id: video for video in self.videos.values()}
        selected_ids = [_resolve_case_id(given_id, by_id) for given_id in self._selected_case_ids]
        unknown_id = next((case_id for case_id in selected_ids if case_id not in by_id), "")
        if unknown_id:
            raise DataError(f"--only {unknown_id}: there is no such video.{did_you_mean(unknown_id, by_id)}")
        if not selected_ids:
            return list(self.videos.values())
        return [by_id[case_id] for case_id in dict.fromkeys(selected_ids)]

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, without the background: the first has the label 1."""
        return tuple(self.folder.classes)

    def store(self, video: str, frame: int = 0) -> VideoStore:
        """Return the reader and writer of a video's output files, after checking that the video and frame exist."""
        if video not in self.videos:
            raise DataError(f"There is no video {video!r}.{did_you_mean(video, self.videos)}")
        frames = self.videos[video].frames
        if not 0 <= frame < frames:
            raise DataError(f"{video} has no frame {frame}: its frames are 0 to {frames - 1}.")
        return VideoStore(self.folder, video, self.videos[video].size)

    def keyframes(self, video: str) -> list[int]:
        """Return the frames on which a person drew anything."""
        annotated_frames = {*self.store(video).list_drawn_frames(), *self.source_loaders[video]}
        return sorted(annotated_frames.intersection(range(self.videos[video].frames)))

    def read_source_drawing(self, video: str, frame: int) -> Drawing | None:
        """Return a frame's annotation in the user's source files."""
        load = self.source_loaders[video].get(frame)
        return load() if load else None

    def drawing(self, video: str, frame: int) -> Drawing | None:
        """Return a frame's manual annotation: what was drawn in this project, merged over the user's source files.

        Outlines from this project take precedence. The result is None if neither annotates the frame.
        """
        stored = self.store(video, frame).read_drawing(frame)
        if stored is not None and stored.drawing.is_complete:  # it annotates the whole frame, so it hides the source
            return stored.drawing
        source = self.read_source_drawing(video, frame)
        if source is None:
            return stored.drawing if stored else None
        return merge_with_source(stored, source, self.folder, self.videos[video].size)

    def list_conflicts(self, video: str) -> list[int]:
        """Return the frames that were drawn in this project, and have changed in the user's source files since."""
        store = self.store(video)
        frames = []
        for frame in store.list_drawn_frames():
            stored = store.read_drawing(frame)
            if stored is None:
                continue
            source_digest = hash_drawing(self.read_source_drawing(video, frame))
            used_digest = hash_drawing(self.drawing(video, frame))
            has_source_annotation = source_digest != ""
            has_source_changed = source_digest != stored.source_digest  # the source's hash when the frame was drawn
            is_source_overridden = source_digest != used_digest
            if has_source_annotation and has_source_changed and is_source_overridden:
                frames.append(frame)
        return frames

    def proposal(self, video: str) -> Proposal | None:
        """Return what a trained model has proposed for a video, if anything."""
        store = self.store(video)
        entry = store.record().proposal
        return Proposal(store.proposal_file, entry["model"], entry["labels"]) if entry else None

    @contextmanager
    def reserve(self, video: str) -> Iterator[None]:
        """Lock a video against propagation by other processes. Raise a DataError if one of them holds the lock."""
        cache_folder = self.store(video).cache_folder
        cache_folder.mkdir(parents=True, exist_ok=True)
        remove_abandoned(cache_folder)
        with ExitStack() as stack:
            try:
                may_proceed = stack.enter_context(hold_lock(cache_folder / ".lock"))
            except NoLocksError:  # the file system does not support locks
                may_proceed = True
            if not may_proceed:
                raise DataError(f"Another process is propagating the masks of {video}. Wait for it, or stop it.")
            yield


def _resolve_case_id(given_id: str, known_ids: Collection[str]) -> str:
    """Return the project's id for a case that the user has named. They may give the original id of a pseudonym."""
    if given_id in known_ids:
        return given_id
    pseudonymised_id = pseudonym("patient", given_id)
    return pseudonymised_id if pseudonymised_id in known_ids else given_id
