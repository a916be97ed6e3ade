"""An annotation project: a folder of videos, their manual annotations, and the state of their propagated masks.

The command ``annotate`` and the annotation page both work through `Project`. A frame gets its mask like this::

    annotation in the user's source files --+
                                            +--> drawing --+
    annotation made in this project --------+              +--> final mask (a PNG file)
    masks predicted by SAM 2 or by a trained model --------+

This module looks things up. ``editing.py`` saves a changed drawing, and ``propagation.py`` runs SAM 2. The terms:

- A *drawing* is the manual annotation of one frame (outlines, boxes or clicks), and that frame is a *keyframe*. A
  drawing is *complete* if it has a label map of the whole frame, and no box or click that SAM 2 must outline.
- A class is *settled* on a keyframe if it is outlined or marked absent there, so that it needs no prediction.
- The *plan* of a video lists its keyframes, and how far the objects of each are tracked.
- A *proposal* is a trained model's prediction for a whole video.
- The *coverage* of a video's masks says which classes are *absent* and which are *unknown*.
- The *record* of a video (`MaskRecord`) is a JSON file that says how and from what its masks were made.

For example, a project has the classes nodule, cyst and vessel. On frame 10 of a video, the user outlines a nodule, and
marks the cyst as not visible. The plan then tracks the nodule from keyframe 10. The cyst is absent from this video. The
vessel is unknown, because nobody has looked for it.

An argument ``video`` is a key of `Project.videos`. Frames count from 0. Class labels count from 1; 0 is the background.

Out-of-date masks are detected as in a cache: a video's record stores, as ``key``, a hash of the inputs from which its
masks were computed (`Project.hash_plan`). If the present inputs have another hash, the masks must be recomputed.
"""

import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonyms import pseudonym
from medvid.cohort.recordings import CaseFiles
from medvid.system.abandoned import remove_abandoned
from medvid.system.hashes import hash_value
from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.masks import ClassCoverage, FrameMask, MaskOrigin
from medvid_annotate.merging import merge_with_source
from medvid_annotate.model import Sam2Loader
from medvid_annotate.plan import Keyframe, PropagationPlan, hash_drawing
from medvid_annotate.proposals import Proposal
from medvid_annotate.review import VIDEOS_TABLE, RankedVideo, Review, UncertainFrame, write_table
from medvid_annotate.sources import DrawingLoaders
from medvid_annotate.store import MaskRecord, VideoStore
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, drop_masks
from medvid_core.errors import DataError, did_you_mean
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.io.json import read_json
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


class _CachedReview(NamedTuple):
    """A video's review, and the modification time, inode and size of the record file that it was computed from."""

    file_version: tuple[int, ...]
    review: Review


class Project:
    """Videos, their manual annotations (drawings), and the masks derived from these. Every change is saved at once.

    One thread may propagate while others read and draw. Methods raise `DataError` for a video or frame that does not
    exist, and for files that are damaged. `open_project` creates a project, and fills in its videos.

    Attributes:
        folder: the settings, classes and file layout of the output folder.
        out: the output folder.
        videos: by name.
        skipped: id of each video that cannot be used → the reason.
        notes: messages for the user.
        tracker: SAM 2; it is loaded when it is first needed, or by ``tracker.load()``.
        lock: the lock between threads, which is held while files change. `reserve` locks out other processes.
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
        self._reviews: dict[str, _CachedReview] = {}
        self._selected_case_ids = selected_case_ids

    # -- Videos and classes --------------------------------------------------------------------------------------------

    def list_selected_videos(self) -> list[ProjectVideo]:
        """Return the videos that ``only`` names, or all."""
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

    # -- Reading drawings ----------------------------------------------------------------------------------------------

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
        if stored is not None and stored.drawing.is_complete:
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
            has_source_changed = source_digest != stored.source_digest
            if has_source_annotation and has_source_changed and source_digest != used_digest:
                frames.append(frame)
        return frames

    # -- The plan, and the coverage of classes -------------------------------------------------------------------------

    def plan(self, video: str) -> PropagationPlan:
        """Return a video's propagation plan: which objects are tracked from which keyframes."""
        annotated_frames = self.keyframes(video)
        proposal = self.proposal(video)
        model_labels = proposal.labels if proposal else []
        proposed_labels = [label for label in model_labels if label != 0]  # 0: the project does not use that class
        summaries = [self.summarise_keyframe(video, frame) for frame in annotated_frames]
        keyframes = [keyframe for keyframe in summaries if keyframe is not None]
        return PropagationPlan(keyframes, self.videos[video].frames, proposed_labels)

    def proposal(self, video: str) -> Proposal | None:
        """Return what a trained model has proposed for a video, if anything."""
        store = self.store(video)
        entry = store.record().proposal
        return Proposal(store.proposal_file, entry["model"], entry["labels"]) if entry else None

    def summarise_keyframe(self, video: str, frame: int) -> Keyframe | None:
        """Return a frame's entry in the plan; None if it has no drawing."""
        drawing = self.drawing(video, frame)
        if drawing is None:
            return None
        return Keyframe.from_drawing(frame, drawing, self._find_settled_classes(video, frame, drawing))

    def _find_settled_classes(self, video: str, frame: int, drawing: Drawing) -> set[int]:
        """Return the labels of the classes that need no prediction on a keyframe."""
        settled = drawing.find_outlined_or_absent(len(self.classes))
        if drawing.is_complete:
            return settled
        source = self.read_source_drawing(video, frame)
        if source is None or source.is_complete:
            return settled
        # The outlines of an incomplete source annotation may lack an object, so only this project's drawing counts.
        stored = self.store(video).read_drawing(frame)
        if stored is None:
            return set()
        return settled & stored.drawing.find_outlined_or_absent(len(self.classes))

    def find_coverage(self, video: str, plan: PropagationPlan, record: MaskRecord | None = None) -> ClassCoverage:
        """Return which classes are unknown, and which absent, in the masks that a video has now.

        If the video has propagated masks, the unknown classes are the recorded ones: a class that was first drawn after
        the propagation is still missing from these masks. If only keyframes have masks, the unknown classes come from
        the plan, since the mask of a keyframe is rewritten whenever a drawing changes.
        """
        record = record or self.store(video).record()
        has_propagated_masks = bool(record.model_labelled.difference(plan.keyframes))
        if has_propagated_masks:
            return self._build_coverage(plan, record.unknown)
        return self.find_planned_coverage(video, plan)

    def find_planned_coverage(self, video: str, plan: PropagationPlan) -> ClassCoverage:
        """Return which classes a video's masks will hold once all of them are recomputed."""
        return self._build_coverage(plan, self.list_unknown_classes(video, plan))

    def _build_coverage(self, plan: PropagationPlan, unknown: Iterable[int]) -> ClassCoverage:
        # A class is absent from the video if it is annotated, but no keyframe shows it and no model proposed it.
        tracked_labels = {label for label, _ in plan.tracks}
        absent = plan.annotated_labels - plan.proposed - tracked_labels
        all_labels = frozenset(range(1, len(self.classes) + 1))
        return ClassCoverage(all_labels, frozenset(unknown), frozenset(absent))

    def list_unknown_classes(self, video: str, plan: PropagationPlan) -> list[int]:
        """Return the classes that no drawing, source file or proposal annotates in a video."""
        source_class_names = self.folder.source_class_names if self.source_loaders[video] else ()
        annotated_labels = plan.annotated_labels
        return [
            label
            for label, name in enumerate(self.classes, 1)
            if label not in annotated_labels and name not in source_class_names
        ]

    # -- Reading masks -------------------------------------------------------------------------------------------------

    def mask(self, video: str, frame: int) -> tuple[Array | None, MaskOrigin]:
        """Return a frame's label map, uint8 [H,W], and its origin. The label map is None for an unlabelled frame."""
        store = self.store(video, frame)
        edited_mask = store.read_edited_mask(frame, store.record().checksums)
        if edited_mask is not None:  # someone has changed the PNG file in an image editor
            return edited_mask, "drawn"
        plan = self.plan(video)
        mask = self.derive_mask(video, frame, plan, self.find_coverage(video, plan))
        if mask.origin == "unlabelled":
            return None, mask.origin
        return mask.label_map, mask.origin

    def origins(self, video: str, plan: PropagationPlan | None = None) -> list[MaskOrigin]:
        """Return the origin of each frame's mask: drawn, model-labelled or unlabelled."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        coverage = self.find_coverage(video, plan)
        origins: list[MaskOrigin] = ["unlabelled"] * self.videos[video].frames
        # A recorded mask counts as model-labelled, unless the second loop finds that it is still entirely manual.
        recorded_frames = record.drawn | record.model_labelled
        for frame in recorded_frames.intersection(store.list_masked_frames(), range(len(origins))):
            origins[frame] = "model-labelled"
        for frame, keyframe in plan.keyframes.items():
            if coverage.is_drawn(keyframe):
                origins[frame] = "drawn"
        return origins

    def derive_mask(
        self,
        video: str,
        frame: int,
        plan: PropagationPlan,
        coverage: ClassCoverage,
        predicted: ClassLayers | None = None,
    ) -> FrameMask:
        """Return a frame's final mask from its drawing and the predicted masks, by default the stored ones."""
        keyframe = plan.keyframes.get(frame)
        drawing = self.drawing(video, frame) if keyframe else None
        return coverage.derive_mask(keyframe, drawing, predicted or self.read_predicted(video, frame, plan))

    def read_predicted(
        self, video: str, frame: int, plan: PropagationPlan, record: MaskRecord | None = None
    ) -> ClassLayers:
        """Return a frame's predicted masks from the last propagation, with the pixels that other classes cover."""
        store = self.store(video, frame)
        settled = plan.keyframes[frame].settled if frame in plan.keyframes else ()
        return store.read_predicted(frame, record or store.record(), settled)

    # -- Detecting out-of-date masks -----------------------------------------------------------------------------------

    def is_current(self, video: str, plan: PropagationPlan | None = None) -> bool:
        """Return whether a video's masks are up to date with its drawings."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        frames_with_file = set(store.list_masked_frames())
        if plan.is_empty:
            return not frames_with_file
        if self.have_video_files_changed(video):
            return False
        has_same_classes = record.unknown == self.list_unknown_classes(video, plan)
        is_fully_written = not record.unfinished and (record.drawn | record.model_labelled) <= frames_with_file
        return has_same_classes and is_fully_written and record.key == self.hash_plan(video, plan)

    def hash_plan(self, video: str, plan: PropagationPlan) -> str:
        """Return a hash of what the masks of a video depend on."""
        digests = {frame: keyframe.digest for frame, keyframe in plan.keyframes.items()}
        if plan.proposed:
            return self.hash_inputs(video, digests, self.store(video).record().proposal)
        return self.hash_inputs(video, digests)

    def hash_inputs(self, video: str, *inputs: object) -> str:
        """Return a cache key from the video's fingerprint, the identity of the SAM 2 model and further inputs."""
        video_fingerprint = self.videos[video].case.recording
        return hash_value([video_fingerprint, self.tracker.identity, *inputs])[:32]

    def find_files(self, video: str) -> CaseFiles:
        """Return the files that hold the frames of a video."""
        return CaseFiles(drop_masks(self.videos[video].case))

    def have_video_files_changed(self, video: str) -> bool:
        """Return whether a video's files have changed since its masks were made."""
        return self.find_files(video).differ_from(read_json(self.store(video).record_file))

    def forget_changed_frames(self, video: str) -> None:
        """Drop the cached tracking results and the proposal of a video whose files have changed."""
        if self.have_video_files_changed(video):
            store = self.store(video)
            for path in store.cache_folder.glob("*.zip"):
                path.unlink()
            store.forget_proposal()
            store.update_record(key="", **self.find_files(video).describe())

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

    # -- Frames and videos to review -----------------------------------------------------------------------------------

    def read_uncertainties(self, video: str) -> dict[int, tuple[float, str]]:
        """Return the uncertainty of each model-labelled frame, from 0 to 1, and its main reason."""
        record = self.store(video).record()
        uncertainties = {}
        for frame in sorted(record.model_labelled):
            # The record holds a text such as "0.31 SAM 2 is unsure of the outline".
            number, _, reason = record.doubts.get(frame, "0").partition(" ")
            uncertainties[frame] = (float(number), reason)
        return uncertainties

    def review(self, video: str | None = None) -> list[UncertainFrame]:
        """Return the frames to review, of one video or of all, worst first."""
        names = list(self.videos) if video is None else [video]
        frames = [frame for name in names for frame in self._get_review(name).frames]
        return sorted(frames, key=lambda frame: -frame.doubt)  # ``doubt`` is the uncertainty

    def _get_review(self, video: str) -> Review:
        """Return a video's review, which is cached until its record file changes."""
        path = self.store(video).record_file
        version: tuple[int, ...] = ()
        if path.exists():
            status = path.stat()
            version = (status.st_mtime_ns, status.st_ino, status.st_size)
        if video not in self._reviews or self._reviews[video].file_version != version:
            uncertainties = self.read_uncertainties(video)
            has_proposal = bool(self.proposal(video))
            review = Review.from_uncertainties(video, self.videos[video].frames, uncertainties, has_proposal)
            self._reviews[video] = _CachedReview(version, review)
        return self._reviews[video].review

    def rank_videos(self) -> list[RankedVideo]:
        """Return the videos whose masks a trained model has proposed, worst first."""
        reviews = [self._get_review(video) for video in self.videos]
        ranked_videos = [review.rank for review in reviews if review.rank is not None]
        return sorted(ranked_videos, key=lambda ranked_video: -ranked_video.doubt)

    def write_review(self) -> Path:
        """Write the frames to review and the ranked videos as CSV files. Return the path of the frames' file."""
        ranked = self.rank_videos()
        if ranked or (self.out / VIDEOS_TABLE).exists():
            write_table(self.out / VIDEOS_TABLE, RankedVideo, ranked)
        return write_table(self.out / "review.csv", UncertainFrame, self.review())


def _resolve_case_id(given_id: str, known_ids: Collection[str]) -> str:
    """Return the project's id for a case that the user has named. They may give the original id of a pseudonym."""
    if given_id in known_ids:
        return given_id
    pseudonymised_id = pseudonym("patient", given_id)
    return pseudonymised_id if pseudonymised_id in known_ids else given_id
