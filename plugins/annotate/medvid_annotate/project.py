"""A folder of videos that is being annotated: its videos, what is drawn on them, and the state of their masks."""

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.concealing import conceal_ids
from medvid.cohort.pseudonyms import pseudonym, write_paths
from medvid.cohort.recordings import CaseFiles
from medvid.system.abandoned import remove_abandoned
from medvid.system.hashes import hash_of
from medvid_annotate.classes import limit_drawings
from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import Layers, Size
from medvid_annotate.masks import Coverage, FrameMask, Origin
from medvid_annotate.model import Tracker
from medvid_annotate.opening import open_folder
from medvid_annotate.plan import Keyframe, Plan, digest_of
from medvid_annotate.proposals import Proposal
from medvid_annotate.review import VIDEOS_TABLE, Doubt, RankedVideo, Review, write_table
from medvid_annotate.sources import Keyframes, read_sources
from medvid_annotate.store import Record, Store
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, drop_masks
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError, did_you_mean
from medvid_core.io.files import NoLocksError, locked
from medvid_core.io.json import read_json


@dataclass(frozen=True)
class Video:
    """One video of a project.

    Attributes:
        name: that of its folder of masks; it holds no identifier that ``case.case_id`` does not.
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
    """Videos, what people drew on them, and the masks made of that. Every change is saved at once.

    One thread may spread while others read and draw. Methods raise `DataError` for a video or frame that does not
    exist, and for files that are damaged.

    Args:
        folder: the videos, a data set or an annotation file; or the output folder of an earlier project. It is not
            changed.
        out: the output folder; default: ``FOLDER-annotated`` beside it.
        settings: words ``dataset.KEY=VALUE`` that say how it is read. Like the next three, they are remembered.
        prompts: a file of prompts.
        weights: those of SAM 2, by name or file.
        image_size: the side in pixels at which SAM 2 sees the frames.
        agreed: whether the user has agreed to downloading the weights.
        only: the case ids of the videos that get proposals and are shown on the page; empty for all.

    Attributes:
        out: the output folder.
        videos: by name.
        skipped: id of each video that cannot be used → the reason.
        notes: what else the user should know.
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
        self._only = only
        self.folder = open_folder(Path(folder), None if out is None else Path(out), settings, prompts)
        self.tracker = Tracker.chosen(self.folder, weights, image_size, agreed)
        self.out = self.folder.path
        self.lock = threading.RLock()
        self.videos: dict[str, Video] = {}
        self.skipped: dict[str, str] = {}
        self.notes: list[str] = []
        self._sources: dict[str, Keyframes] = {}
        self._reviews: dict[str, tuple[tuple[int, ...], Review]] = {}
        self.read_source()

    def read_source(self) -> None:
        """List the videos, and what the user's own files have drawn on them."""
        index = self.folder.list_source()
        skipped: dict[str, str] = {}
        classes = len(self.classes)
        sources = read_sources(self.folder, index, skipped)
        given_ids = [case.case_id for case in index.cases]
        index = conceal_ids(replace(index, skipped={**index.skipped, **skipped}))
        sources = {
            case.case_id: sources[name] for name, case in zip(given_ids, index.cases, strict=True) if name in sources
        }
        skipped.clear()
        for name, case in self.folder.place([case for case in index.cases if case.case_id in sources]).items():
            try:
                self.videos[name] = Video(name, case, image_size(case.streams["video"]))
                self._sources[name] = sources[case.case_id]
            except DataError as error:
                skipped[case.case_id] = str(error)
        self.skipped = {**index.skipped, **skipped}
        self.out.mkdir(parents=True, exist_ok=True)
        if 0 < classes < len(self.classes):
            limit_drawings(self, classes, len(self.classes))
        self.folder.save()
        self.notes = [write_paths(self.out, index.paths)] if index.paths else []

    def list_chosen(self) -> list[Video]:
        """Return the videos that ``only`` names, or all."""
        by_id = {video.case.case_id: video for video in self.videos.values()}
        concealed = {name: pseudonym("patient", name) for name in self._only if name not in by_id}
        only = [concealed[name] if concealed.get(name) in by_id else name for name in self._only]
        if unknown := next((name for name in only if name not in by_id), ""):
            raise DataError(f"--only {unknown}: there is no such video.{did_you_mean(unknown, by_id)}")
        return [by_id[name] for name in dict.fromkeys(only)] or list(self.videos.values())

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, without the background: the first has the label 1."""
        return tuple(self.folder.classes)

    def store(self, video: str, frame: int = 0) -> Store:
        """Return the files of a video, which must have this frame."""
        if video not in self.videos:
            raise DataError(f"There is no video {video!r}.{did_you_mean(video, self.videos)}")
        if not 0 <= frame < (frames := self.videos[video].frames):
            raise DataError(f"{video} has no frame {frame}: its frames are 0 to {frames - 1}.")
        return Store(self.folder, video, self.videos[video].size)

    def mask(self, video: str, frame: int) -> tuple[Array | None, Origin]:
        """Return the class of each pixel, uint8 [H,W], and who made it; None if the frame has no mask."""
        store = self.store(video, frame)
        if (edit := store.edited(frame, store.record().checksums)) is not None:
            return edit, "drawn"
        plan = self.plan(video)
        mask = self.derive_mask(video, frame, plan, self.find_coverage(video, plan))
        return None if mask.origin == "unlabelled" else mask.picture, mask.origin

    def origins(self, video: str, plan: Plan | None = None) -> list[Origin]:
        """Return who made the mask of each frame."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        coverage = self.find_coverage(video, plan)
        origins: list[Origin] = ["unlabelled"] * self.videos[video].frames
        for frame in (record.drawn | record.model_labelled).intersection(store.masked(), range(len(origins))):
            origins[frame] = "model-labelled"
        for frame, keyframe in plan.keyframes.items():
            if coverage.is_drawn(keyframe):
                origins[frame] = "drawn"
        return origins

    def keyframes(self, video: str) -> list[int]:
        """Return the frames on which a person drew anything."""
        return sorted({*self.store(video).drawn(), *self._sources[video]} & {*range(self.videos[video].frames)})

    def source_drawing(self, video: str, frame: int) -> Drawing | None:
        """Return what the user's own files have drawn on a frame."""
        return load() if (load := self._sources[video].get(frame)) else None

    def drawing(self, video: str, frame: int) -> Drawing | None:
        """Return what a person drew on a frame; what was outlined here goes before the user's own files."""
        own, replaced = self.store(video, frame).read_drawing(frame) or (None, "")
        if (own is not None and own.is_complete) or (source := self.source_drawing(video, frame)) is None:
            return own
        if own is not None and digest_of(source) != replaced:
            own = own.with_outlines(source)
        unknown = set(self.folder.added) - self.folder.named
        limited = source.limit_to(label for label, name in enumerate(self.classes, 1) if name not in unknown)
        both = limited if own is None else own.over(limited)
        if both is limited:
            return limited if unknown else source
        return both.complete(len(self.classes), self.videos[video].size) if source.is_complete else both

    def _summarise(self, video: str, frame: int) -> Keyframe | None:
        """Return the summary of what is drawn on a frame, if anything."""
        if (drawing := self.drawing(video, frame)) is None:
            return None
        settled = drawing.find_outlined(len(self.classes))
        source = None if drawing.is_complete else self.source_drawing(video, frame)
        if source and not source.is_complete:  # its outlines may lack an object
            own = self.store(video).read_drawing(frame)
            settled &= own[0].find_outlined(len(self.classes)) if own else set()
        return Keyframe.of(frame, drawing, settled)

    def find_unknown(self, video: str, plan: Plan) -> list[int]:
        """Return the classes that nobody has looked for in a video: no drawing, file or proposal speaks of them."""
        named = self.folder.named if self._sources[video] else ()
        stated = plan.stated
        return [label for label, name in enumerate(self.classes, 1) if label not in stated and name not in named]

    def find_coverage(self, video: str, plan: Plan, record: Record | None = None) -> Coverage:
        """Return which classes the masks of a video hold. One that the model's masks lack joins when it is spread."""
        record = record or self.store(video).record()
        if record.model_labelled.difference(plan.keyframes):
            return self._cover(plan, record.unknown)
        return self.find_planned_coverage(video, plan)

    def find_planned_coverage(self, video: str, plan: Plan) -> Coverage:
        """Return which classes the masks of a video will hold once all are made anew."""
        return self._cover(plan, self.find_unknown(video, plan))

    def _cover(self, plan: Plan, unknown: Iterable[int]) -> Coverage:
        absent = plan.stated - plan.proposed - {label for label, _ in plan.tracks}
        return Coverage(frozenset(range(1, len(self.classes) + 1)), frozenset(unknown), frozenset(absent))

    def read_predicted(self, video: str, frame: int, plan: Plan, record: Record | None = None) -> Layers:
        """Return the model's masks of a frame as they were last spread, each whole."""
        store = self.store(video, frame)
        settled = plan.keyframes[frame].settled if frame in plan.keyframes else ()
        return store.read_predicted(frame, record or store.record(), settled)

    def derive_mask(
        self, video: str, frame: int, plan: Plan, coverage: Coverage, predicted: Layers | None = None
    ) -> FrameMask:
        """Return the classes of a frame: what is drawn, and the model's masks, which are the stored ones by default."""
        keyframe = plan.keyframes.get(frame)
        drawing = self.drawing(video, frame) if keyframe else None
        return coverage.derive_mask(keyframe, drawing, predicted or self.read_predicted(video, frame, plan))

    def draw(self, video: str, frame: int, drawing: Drawing | None) -> None:
        """Set what a person drew on a frame. None removes it, which leaves what the user's own files have there."""
        store = self.store(video, frame)
        if drawing is not None:
            drawing.check(store.size, len(self.classes), f"{video}, frame {frame}")
        with self.lock:
            plan = self.plan(video)
            if drawing and drawing.mask is None and (edit := store.edited(frame, store.record().checksums)) is not None:
                drawing = drawing.over(self._read_edit(video, frame, plan, edit))
            self._draw(video, frame, drawing, plan)

    def _draw(self, video: str, frame: int, drawing: Drawing | None, old_plan: Plan) -> Plan:
        """Store a drawing, derive the masks that it changes at once, and return the new plan."""
        store = self.store(video)
        record = store.record()
        predicted = self.read_predicted(video, frame, old_plan, record)
        store.write_drawing(frame, drawing, digest_of(self.source_drawing(video, frame)))
        keyframes = old_plan.keyframes | {frame: self._summarise(video, frame)}
        plan = Plan(list(filter(None, keyframes.values())), self.videos[video].frames, old_plan.proposed)
        coverage = self.find_coverage(video, plan, record)
        mask = self.derive_mask(video, frame, plan, coverage, predicted)
        masks = [(frame, mask)]
        if coverage != self.find_coverage(video, old_plan, record) or coverage.unknown != set(record.unknown):
            masks += self._derive_keyframes(video, plan, coverage, plan.keyframes.keys() - {frame})
        key = self.plan_key(video, plan)
        last_key = record.key or record.key_before_edits
        is_local = old_plan.is_local(frame) and plan.is_local(frame) and record.key == self.plan_key(video, old_plan)
        is_current = mask.origin != "unlabelled" and (is_local or key == last_key)
        keys = {"key": key} if is_current else {"key": "", "key_before_edits": last_key}
        store.write_masks(masks, coverage.unknown, recording=self._recording(video, record), **keys)
        return plan

    def _recording(self, video: str, record: Record) -> str:
        return record.recording or self.videos[video].case.recording

    def _derive_keyframes(
        self, video: str, plan: Plan, coverage: Coverage, frames: Iterable[int]
    ) -> Iterator[tuple[int, FrameMask]]:
        """Yield the masks of some keyframes, but not of one whose file someone has edited."""
        store = self.store(video)
        record = store.record()
        for frame in sorted(frames):
            if store.edited(frame, record.checksums) is None:
                predicted = self.read_predicted(video, frame, plan, record)
                yield frame, self.derive_mask(video, frame, plan, coverage, predicted)

    def update_keyframes(self, video: str, plan: Plan) -> None:
        """Derive the masks of the keyframes of a video again. Its other masks then count as out of date."""
        store = self.store(video)
        coverage = self.find_coverage(video, plan)
        masks = self._derive_keyframes(video, plan, coverage, plan.keyframes)
        store.write_masks(masks, coverage.unknown, key="", recording=self._recording(video, store.record()))

    def adopt_edits(self, video: str) -> list[int]:
        """Take the masks that someone has edited in the output folder for drawings, and return their frames."""
        store = self.store(video)
        adopted = []
        with self.lock:
            checksums = store.record().checksums
            plan = None
            for frame in store.masked():
                if frame < self.videos[video].frames and (edit := store.edited(frame, checksums)) is not None:
                    plan = plan or self.plan(video)
                    plan = self._draw(video, frame, self._read_edit(video, frame, plan, edit), plan)
                    adopted.append(frame)
        return adopted

    def _read_edit(self, video: str, frame: int, plan: Plan, edit: Array) -> Drawing:
        """Return the drawing that the edited file of a frame stands for."""
        coverage = self.find_coverage(video, plan)
        own, _ = self.store(video).read_drawing(frame) or (None, "")
        return coverage.adopt_picture(edit, self.derive_mask(video, frame, plan, coverage).layers, own)

    def conflicts(self, video: str) -> list[int]:
        """Return the frames that were drawn here, and have changed in the user's own files since."""
        store = self.store(video)
        own = ((frame, store.read_drawing(frame)) for frame in store.drawn())
        return [
            frame
            for frame, kept in own
            if kept
            and digest_of(self.source_drawing(video, frame)) not in ("", kept[1], digest_of(self.drawing(video, frame)))
        ]

    def plan(self, video: str) -> Plan:
        """Return what is to be followed in a video."""
        keyframes = filter(None, (self._summarise(video, frame) for frame in self.keyframes(video)))
        proposal = self.proposal(video)
        return Plan(list(keyframes), self.videos[video].frames, filter(None, proposal.labels) if proposal else ())

    def proposal(self, video: str) -> Proposal | None:
        """Return what a trained model has proposed for a video, if anything."""
        store = self.store(video)
        about = store.record().proposal
        return Proposal(store.proposal_file, about["model"], about["labels"]) if about else None

    def hash_inputs(self, video: str, *parts: object) -> str:
        """Return a hash of what a result depends on."""
        return hash_of([self.videos[video].case.recording, self.tracker.identity, *parts])[:32]

    def plan_key(self, video: str, plan: Plan) -> str:
        """Return a hash of what the masks of a video depend on."""
        digests = {frame: keyframe.digest for frame, keyframe in plan.keyframes.items()}
        return self.hash_inputs(video, digests, *([self.store(video).record().proposal] if plan.proposed else []))

    def is_current(self, video: str, plan: Plan | None = None) -> bool:
        """Whether the masks of a video are those of its present drawings."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        masked = set(store.masked())
        if plan.is_empty:
            return not masked
        if self.has_other_frames(video) or record.unknown != self.find_unknown(video, plan):
            return False
        is_whole = record.drawn | record.model_labelled <= masked
        return is_whole and not record.unfinished and record.key == self.plan_key(video, plan)

    def find_files(self, video: str) -> CaseFiles:
        """Return the files that hold the frames of a video."""
        return CaseFiles(drop_masks(self.videos[video].case))

    def has_other_frames(self, video: str) -> bool:
        """Whether the files of a video have changed since its masks were made."""
        return self.find_files(video).differ_from(read_json(self.store(video).record_file))

    def forget_changed_frames(self, video: str) -> None:
        """Drop what was followed or proposed in frames that have been replaced since."""
        if self.has_other_frames(video):
            store = self.store(video)
            for path in store.work.glob("*.zip"):
                path.unlink()
            store.forget_proposal()
            store.update_record(key="", **self.find_files(video).describe())

    @contextmanager
    def reserve(self, video: str) -> Iterator[None]:
        """Keep other processes from spreading a video. DataError: one is doing so."""
        work = self.store(video).work
        work.mkdir(parents=True, exist_ok=True)
        remove_abandoned(work)
        with ExitStack() as held:
            with suppress(NoLocksError):
                if not held.enter_context(locked(work / ".lock")):
                    raise DataError(f"{video} is being spread by another process. Wait for it, or stop it.")
            yield

    def doubts(self, video: str) -> dict[int, tuple[float, str]]:
        """Return the doubt of each model-labelled frame, from 0 to 1, and its main reason."""
        record = self.store(video).record()
        texts = {frame: record.doubts.get(frame, "0") for frame in sorted(record.model_labelled)}
        return {frame: (float(text.partition(" ")[0]), text.partition(" ")[2]) for frame, text in texts.items()}

    def review(self, video: str | None = None) -> list[Doubt]:
        """Return the frames to review, of one video or of all, worst first."""
        names = list(self.videos) if video is None else [video]
        return sorted((frame for name in names for frame in self._review(name).frames), key=lambda frame: -frame.doubt)

    def _review(self, video: str) -> Review:
        path = self.store(video).record_file
        version = (
            (status.st_mtime_ns, status.st_ino, status.st_size) if path.exists() and (status := path.stat()) else ()
        )
        if video not in self._reviews or self._reviews[video][0] != version:
            frames = self.videos[video].frames
            self._reviews[video] = version, Review.of(video, frames, self.doubts(video), bool(self.proposal(video)))
        return self._reviews[video][1]

    def rank_videos(self) -> list[RankedVideo]:
        """Return the videos whose masks a trained model has proposed, worst first."""
        ranked = (self._review(video).rank for video in self.videos)
        return sorted(filter(None, ranked), key=lambda rank: -rank.doubt)

    def write_review(self) -> Path:
        """Write `review` and `rank_videos` as tables, and return the path of the first."""
        if (ranked := self.rank_videos()) or (self.out / VIDEOS_TABLE).exists():
            write_table(self.out / VIDEOS_TABLE, RankedVideo, ranked)
        return write_table(self.out / "review.csv", Doubt, self.review())
