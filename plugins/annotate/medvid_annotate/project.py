"""An annotation project: a folder of videos, their manual annotations, and the state of their propagated masks.

The command ``annotate`` and the annotation page both work through `Project`. A frame gets its mask like this::

    annotation in the user's source files --+
                                            +--> drawing --+
    annotation made in this project --------+              +--> final mask (a PNG file)
    masks predicted by SAM 2 or by a trained model --------+

This module stores and looks up; ``propagation.py`` runs SAM 2. The terms:

- A *drawing* is the manual annotation of one frame (outlines, boxes or clicks), and that frame is a *keyframe*.
- The *plan* of a video lists its keyframes, and how far the objects of each are tracked.
- A *proposal* is a trained model's prediction for a whole video.
- The *coverage* of a video's masks says which classes are *absent* and which are *unknown*.

For example, a project has the classes nodule, cyst and vessel. On frame 10 of a video, the user outlines a nodule, and
marks the cyst as not visible. The plan then tracks the nodule from keyframe 10. The cyst is absent from this video. The
vessel is unknown, because nobody has looked for it.

Out-of-date masks are detected as in a cache: a video's `MaskRecord` stores, as ``key``, a hash of the inputs from which
its masks were computed (`Project.hash_plan`). If the present inputs have another hash, the masks must be recomputed.
"""

import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.pseudonyms import pseudonym, write_paths
from medvid.cohort.recordings import CaseFiles
from medvid.system.abandoned import remove_abandoned
from medvid.system.hashes import hash_value
from medvid_annotate.classes import mark_new_classes_unknown
from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.masks import ClassCoverage, FrameMask, MaskOrigin
from medvid_annotate.merging import merge_with_source
from medvid_annotate.model import Sam2Loader
from medvid_annotate.opening import open_folder
from medvid_annotate.plan import Keyframe, PropagationPlan, hash_drawing
from medvid_annotate.proposals import Proposal
from medvid_annotate.review import VIDEOS_TABLE, RankedVideo, Review, UncertainFrame, write_table
from medvid_annotate.sources import DrawingLoaders, read_sources
from medvid_annotate.store import MaskRecord, VideoStore
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError, did_you_mean
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.io.json import read_json


@dataclass(frozen=True)
class ProjectVideo:
    """One video of a project.

    Attributes:
        name: the name of its folder of masks; it holds no identifier that ``case.case_id`` does not.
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
    exist, and for files that are damaged.

    Args:
        folder: the videos, a data set or an annotation file; or the output folder of an earlier project. It is not
            changed.
        out: the output folder; default: ``FOLDER-annotated`` beside it.
        settings: overrides ``dataset.KEY=VALUE`` for reading the folder. They and the next three are remembered.
        prompts: a file of prompts.
        weights: those of SAM 2, by name or file.
        image_size: the side in pixels at which SAM 2 sees the frames.
        agreed: whether the user has agreed to downloading the weights.
        only: the case ids of the videos that get proposals and are shown on the page; empty for all.

    Attributes:
        folder: the settings, classes and file layout of the output folder.
        out: the output folder.
        videos: by name.
        skipped: id of each video that cannot be used → the reason.
        notes: messages for the user.
        tracker: SAM 2; it is loaded when it is first needed, or by ``tracker.load()``.
        lock: it is held while files change.
    """

    def __init__(
        self,
        folder: Path | str,
        out: Path | str | None = None,
        *,
        settings: Sequence[str] = (),
        prompts: Path | None = None,
        weights: str = "",
        image_size: int = 0,
        agreed: bool = False,
        only: Sequence[str] = (),
    ) -> None:
        self._selected_case_ids = only
        self.folder = open_folder(Path(folder), None if out is None else Path(out), settings, prompts)
        self.tracker = Sam2Loader.from_options(self.folder, weights, image_size, agreed)
        self.out = self.folder.path
        self.lock = threading.RLock()
        self.videos: dict[str, ProjectVideo] = {}
        self.skipped: dict[str, str] = {}
        self.notes: list[str] = []
        # By video: the loaders of the annotations in the user's source files.
        self._source_loaders: dict[str, DrawingLoaders] = {}
        self._reviews: dict[str, _CachedReview] = {}
        self.read_source()

    # -- Videos and classes --------------------------------------------------------------------------------------------

    def read_source(self) -> None:
        """Index the videos, and the annotations in the user's source files.

        This also adds the source files' classes to the project, and creates and saves the output folder.
        """
        index = self.folder.list_source()
        num_old_classes = len(self.classes)
        index, loaders_by_id = self._read_source_annotations(index)
        unreadable = self._add_videos([case for case in index.cases if case.case_id in loaders_by_id], loaders_by_id)
        self.skipped = {**index.skipped, **unreadable}
        self.out.mkdir(parents=True, exist_ok=True)
        # If the source files have gained classes, the existing drawings and masks say nothing about those.
        if 0 < num_old_classes < len(self.classes):
            mark_new_classes_unknown(self, num_old_classes, len(self.classes))
        self.folder.save()
        self.notes = [write_paths(self.out, index.paths)] if index.paths else []

    def _read_source_annotations(self, index: Index) -> tuple[Index, dict[str, DrawingLoaders]]:
        """Return the pseudonymised index, and the loaders of each case's annotations by its new id."""
        skipped: dict[str, str] = {}
        loaders_by_original_id = read_sources(self.folder, index, skipped)
        pseudonymised = pseudonymise_index(replace(index, skipped={**index.skipped, **skipped}))
        # Pseudonymisation may change the case ids but keeps their order, so the old and new cases pair by position.
        loaders_by_id = {
            case.case_id: loaders_by_original_id[original.case_id]
            for original, case in zip(index.cases, pseudonymised.cases, strict=True)
            if original.case_id in loaders_by_original_id
        }
        return pseudonymised, loaders_by_id

    def _add_videos(self, cases: list[Case], loaders_by_id: dict[str, DrawingLoaders]) -> dict[str, str]:
        """Register the cases as videos of the project. Return the error of each that cannot be read, by case id."""
        unreadable = {}
        for name, case in self.folder.assign_folders(cases).items():
            try:
                self.videos[name] = ProjectVideo(name, case, image_size(case.streams["video"]))
                self._source_loaders[name] = loaders_by_id[case.case_id]
            except DataError as error:
                unreadable[case.case_id] = str(error)
        return unreadable

    def list_selected_videos(self) -> list[ProjectVideo]:
        """Return the videos that ``only`` names, or all."""
        by_id = {video.case.case_id: video for video in self.videos.values()}
        selected_ids = [_resolve_case_id(given_id, by_id) for given_id in self._selected_case_ids]
        if unknown_id := next((case_id for case_id in selected_ids if case_id not in by_id), ""):
            raise DataError(f"--only {unknown_id}: there is no such video.{did_you_mean(unknown_id, by_id)}")
        return [by_id[case_id] for case_id in dict.fromkeys(selected_ids)] or list(self.videos.values())

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, without the background: the first has the label 1."""
        return tuple(self.folder.classes)

    def store(self, video: str, frame: int = 0) -> VideoStore:
        """Return the files of a video, which must have this frame."""
        if video not in self.videos:
            raise DataError(f"There is no video {video!r}.{did_you_mean(video, self.videos)}")
        frames = self.videos[video].frames
        if not 0 <= frame < frames:
            raise DataError(f"{video} has no frame {frame}: its frames are 0 to {frames - 1}.")
        return VideoStore(self.folder, video, self.videos[video].size)

    # -- Reading drawings ----------------------------------------------------------------------------------------------

    def keyframes(self, video: str) -> list[int]:
        """Return the frames on which a person drew anything."""
        annotated_frames = {*self.store(video).list_drawn_frames(), *self._source_loaders[video]}
        return sorted(annotated_frames.intersection(range(self.videos[video].frames)))

    def read_source_drawing(self, video: str, frame: int) -> Drawing | None:
        """Return a frame's annotation in the user's source files."""
        load = self._source_loaders[video].get(frame)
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
            # No conflict if the source has no annotation, is unchanged, or equals the drawing that is used.
            if source_digest not in ("", stored.source_digest, hash_drawing(self.drawing(video, frame))):
                frames.append(frame)
        return frames

    # -- The plan, and the coverage of classes -------------------------------------------------------------------------

    def plan(self, video: str) -> PropagationPlan:
        """Return a video's propagation plan: which objects are tracked from which keyframes."""
        keyframes = filter(None, (self._summarise_keyframe(video, frame) for frame in self.keyframes(video)))
        proposal = self.proposal(video)
        proposed_labels = filter(None, proposal.labels) if proposal else ()
        return PropagationPlan(list(keyframes), self.videos[video].frames, proposed_labels)

    def proposal(self, video: str) -> Proposal | None:
        """Return what a trained model has proposed for a video, if anything."""
        store = self.store(video)
        entry = store.record().proposal
        return Proposal(store.proposal_file, entry["model"], entry["labels"]) if entry else None

    def _summarise_keyframe(self, video: str, frame: int) -> Keyframe | None:
        """Return a frame's entry in the plan; None if it has no drawing.

        A class is *settled* on a keyframe if it is outlined or marked absent there, so that it needs no prediction.
        """
        drawing = self.drawing(video, frame)
        if drawing is None:
            return None
        settled = drawing.find_outlined_or_absent(len(self.classes))
        source = None if drawing.is_complete else self.read_source_drawing(video, frame)
        # The outlines of an incomplete source annotation may lack an object. In that case, only the classes that were
        # outlined in this project are settled.
        if source and not source.is_complete:
            stored = self.store(video).read_drawing(frame)
            settled &= stored.drawing.find_outlined_or_absent(len(self.classes)) if stored else set()
        return Keyframe.from_drawing(frame, drawing, settled)

    def find_coverage(self, video: str, plan: PropagationPlan, record: MaskRecord | None = None) -> ClassCoverage:
        """Return which classes are unknown, and which absent, in the masks that a video has now.

        Propagated masks hold only the classes that were annotated when they were computed, so their record decides. If
        only the keyframes have masks, these follow the drawings at once, so the plan decides.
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
        source_class_names = self.folder.source_class_names if self._source_loaders[video] else ()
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
        if (edit := store.read_edited_mask(frame, store.record().checksums)) is not None:
            return edit, "drawn"
        plan = self.plan(video)
        mask = self.derive_mask(video, frame, plan, self.find_coverage(video, plan))
        return None if mask.origin == "unlabelled" else mask.label_map, mask.origin

    def origins(self, video: str, plan: PropagationPlan | None = None) -> list[MaskOrigin]:
        """Return the origin of each frame's mask: drawn, model-labelled or unlabelled."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        coverage = self.find_coverage(video, plan)
        origins: list[MaskOrigin] = ["unlabelled"] * self.videos[video].frames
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
        """Return a frame's predicted masks from the last propagation, including their hidden pixels."""
        store = self.store(video, frame)
        settled = plan.keyframes[frame].settled if frame in plan.keyframes else ()
        return store.read_predicted(frame, record or store.record(), settled)

    # -- Changing drawings, and the masks of their frames --------------------------------------------------------------

    def draw(self, video: str, frame: int, drawing: Drawing | None) -> None:
        """Set a frame's drawing. None removes it, which leaves the annotation in the user's source files."""
        store = self.store(video, frame)
        if drawing is not None:
            drawing.check(store.size, len(self.classes), f"{video}, frame {frame}")
        with self.lock:
            plan = self.plan(video)
            if drawing is not None and drawing.mask is None:
                # A mask file that was edited in an image editor would be overwritten, so its edit is merged in first.
                edited_mask = store.read_edited_mask(frame, store.record().checksums)
                if edited_mask is not None:
                    drawing = drawing.merge_over(self._convert_edited_mask(video, frame, plan, edited_mask))
            self._store_drawing(video, frame, drawing, plan)

    def adopt_edits(self, video: str) -> list[int]:
        """Convert masks that were edited by hand in the output folder to drawings, and return their frames."""
        store = self.store(video)
        adopted = []
        with self.lock:
            checksums = store.record().checksums
            plan = None
            for frame in store.list_masked_frames():
                if frame >= self.videos[video].frames:
                    continue
                edited_mask = store.read_edited_mask(frame, checksums)
                if edited_mask is not None:
                    plan = plan or self.plan(video)
                    drawing = self._convert_edited_mask(video, frame, plan, edited_mask)
                    plan = self._store_drawing(video, frame, drawing, plan)
                    adopted.append(frame)
        return adopted

    def _convert_edited_mask(self, video: str, frame: int, plan: PropagationPlan, edit: Array) -> Drawing:
        """Convert the edited mask file of a frame to a drawing."""
        coverage = self.find_coverage(video, plan)
        stored = self.store(video).read_drawing(frame)
        layers_before_edit = self.derive_mask(video, frame, plan, coverage).layers
        return coverage.convert_edited_mask(edit, layers_before_edit, stored.drawing if stored else None)

    def _store_drawing(
        self, video: str, frame: int, drawing: Drawing | None, old_plan: PropagationPlan
    ) -> PropagationPlan:
        """Store a drawing, rewrite the masks that it changes without running SAM 2, and return the new plan."""
        store = self.store(video)
        record = store.record()
        predicted = self.read_predicted(video, frame, old_plan, record)
        store.write_drawing(frame, drawing, hash_drawing(self.read_source_drawing(video, frame)))

        # Derive the frame's new mask.
        plan = self._update_plan(video, frame, old_plan)
        coverage = self.find_coverage(video, plan, record)
        mask = self.derive_mask(video, frame, plan, coverage, predicted)
        masks = [(frame, mask)]

        # If a class has become known, unknown or absent, the masks of the other keyframes change too.
        old_coverage = self.find_coverage(video, old_plan, record)
        has_coverage_changed = coverage != old_coverage or coverage.unknown != set(record.unknown)
        if has_coverage_changed:
            masks += self._derive_keyframe_masks(video, plan, coverage, plan.keyframes.keys() - {frame})

        # Write the masks, and record whether the video is still up to date.
        is_out_of_date = mask.origin == "unlabelled" or self._needs_propagation(video, frame, record, old_plan, plan)
        if is_out_of_date:  # an empty key says so; the last valid one is kept, so that an undo can be recognised
            key_entries = {"key": "", "key_before_edits": record.key or record.key_before_edits}
        else:
            key_entries = {"key": self.hash_plan(video, plan)}
        store.write_masks(masks, coverage.unknown, recording=self._get_video_fingerprint(video, record), **key_entries)
        return plan

    def _update_plan(self, video: str, frame: int, old_plan: PropagationPlan) -> PropagationPlan:
        """Return a video's plan after the drawing of one frame has changed, without reading the other drawings."""
        keyframes = old_plan.keyframes | {frame: self._summarise_keyframe(video, frame)}
        return PropagationPlan(list(filter(None, keyframes.values())), self.videos[video].frames, old_plan.proposed)

    def _needs_propagation(
        self, video: str, frame: int, record: MaskRecord, old_plan: PropagationPlan, new_plan: PropagationPlan
    ) -> bool:
        """Return whether the masks of a video's other frames are out of date after one frame's drawing has changed."""
        affects_only_this_frame = old_plan.affects_only_own_frame(frame) and new_plan.affects_only_own_frame(frame)
        if affects_only_this_frame and record.key == self.hash_plan(video, old_plan):
            return False  # they were up to date, and remain so
        # An edit such as an undo may restore the drawings that the masks were computed from.
        last_valid_key = record.key or record.key_before_edits
        return self.hash_plan(video, new_plan) != last_valid_key

    def update_keyframes(self, video: str, plan: PropagationPlan) -> None:
        """Derive the masks of the keyframes of a video again. Its other masks then count as out of date."""
        store = self.store(video)
        coverage = self.find_coverage(video, plan)
        masks = self._derive_keyframe_masks(video, plan, coverage, plan.keyframes)
        store.write_masks(masks, coverage.unknown, key="", recording=self._get_video_fingerprint(video, store.record()))

    def _derive_keyframe_masks(
        self, video: str, plan: PropagationPlan, coverage: ClassCoverage, frames: Iterable[int]
    ) -> Iterator[tuple[int, FrameMask]]:
        """Yield the masks of some keyframes, but not of one whose file someone has edited."""
        store = self.store(video)
        record = store.record()
        for frame in sorted(frames):
            if store.read_edited_mask(frame, record.checksums) is None:
                predicted = self.read_predicted(video, frame, plan, record)
                yield frame, self.derive_mask(video, frame, plan, coverage, predicted)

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
        """Return a cache key from the video's recording, the tracker and further inputs."""
        return hash_value([self.videos[video].case.recording, self.tracker.identity, *inputs])[:32]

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

    def _get_video_fingerprint(self, video: str, record: MaskRecord) -> str:
        """Return the fingerprint of the video that the masks were made from; without masks, the video's present one."""
        return record.recording or self.videos[video].case.recording

    @contextmanager
    def reserve(self, video: str) -> Iterator[None]:
        """Lock a video against propagation by other processes. Raise a DataError if one of them holds the lock."""
        work = self.store(video).cache_folder
        work.mkdir(parents=True, exist_ok=True)
        remove_abandoned(work)
        with ExitStack() as stack:
            with suppress(NoLocksError):
                if not stack.enter_context(hold_lock(work / ".lock")):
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
        return sorted(
            (frame for name in names for frame in self._get_review(name).frames), key=lambda frame: -frame.doubt
        )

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
        ranked = (self._get_review(video).rank for video in self.videos)
        return sorted(filter(None, ranked), key=lambda rank: -rank.doubt)

    def write_review(self) -> Path:
        """Write `review` and `rank_videos` as tables, and return the path of the first."""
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
