"""A folder of videos that is being annotated: all that the command and the page do with it."""

import threading
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import repeat
from pathlib import Path
from typing import Literal

from medvid.cohort.concealing import conceal_ids
from medvid.cohort.pseudonyms import pseudonym, write_paths
from medvid.cohort.recordings import CaseFiles
from medvid.system.abandoned import remove_abandoned
from medvid.system.hashes import hash_of
from medvid_annotate.classes import limit_drawings
from medvid_annotate.drawings import Drawing, Size
from medvid_annotate.fusion import Fusion
from medvid_annotate.model import Tracker
from medvid_annotate.opening import open_folder
from medvid_annotate.plan import Keyframe, Plan, digest_of
from medvid_annotate.proposals import Proposal, Proposer
from medvid_annotate.review import VIDEOS_TABLE, Doubt, RankedVideo, Review, write_table
from medvid_annotate.sources import Keyframes, read_sources
from medvid_annotate.store import Store, checksum
from medvid_annotate.tracking import Found, Frames, follow, pass_length, read_step, write_pass
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, drop_masks
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError, StoppedError, did_you_mean
from medvid_core.io.files import NoLocksError, locked
from medvid_core.io.json import read_json

Origin = Literal["drawn", "model-labelled", "unlabelled"]
Watcher = Callable[[int, int, dict[int, Array]], object]
"""It is given a frame, its distance from the keyframe, and the mask of each class that is followed, by label."""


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
        self.out, self.lock = self.folder.path, threading.RLock()
        self.videos: dict[str, Video] = {}
        self.skipped: dict[str, str] = {}
        self.notes: list[str] = []
        self._sources: dict[str, Keyframes] = {}
        self._reviews: dict[str, tuple[tuple[int, ...], Review]] = {}
        self.read_source()

    def read_source(self) -> None:
        """List the videos, and what the user's own files have drawn on them."""
        index, skipped = self.folder.list_source(), dict[str, str]()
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
        store, drawing = self.store(video, frame), self.drawing(video, frame)
        found = store.read_mask(frame)
        if found and checksum(found[0]) != found[1] and store.edited(frame, store.record().checksums) is not None:
            return found[0], "drawn"
        if drawing is not None and drawing.is_complete:
            return drawing.mask, "drawn"
        return (found[0], "model-labelled") if found else (None, "unlabelled")

    def origins(self, video: str) -> list[Origin]:
        """Return who made the mask of each frame."""
        masked = set(self.store(video).masked())
        drawn = {frame for frame, keyframe in self.plan(video).keyframes.items() if keyframe.is_complete}
        frames = range(self.videos[video].frames)
        return ["drawn" if each in drawn else "model-labelled" if each in masked else "unlabelled" for each in frames]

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

    def find_unknown(self, video: str, plan: Plan) -> list[int]:
        """Return the classes that nobody has looked for in a video: no drawing, file or proposal speaks of them."""
        labels = range(1, len(self.classes) + 1)
        if proposal := self.proposal(video):  # a drawing then counts for its own frame alone
            return [label for label in labels if label not in proposal.labels]
        if any(keyframe.is_complete for keyframe in plan.keyframes.values()):
            return []
        stated = {label for keyframe in plan.keyframes.values() for label, _ in (*keyframe.present, *keyframe.absent)}
        named = self.folder.named if self._sources[video] else ()
        return [label for label in labels if label not in stated and self.classes[label - 1] not in named]

    def drawn_mask(self, video: str, frame: int, unknown: Sequence[int]) -> Array | None:
        """Return the mask of a frame if a person has settled every class on it, apart from some ``unknown`` ones."""
        drawing = self.drawing(video, frame)
        if drawing is None or drawing.is_complete:
            return drawing.mask if drawing else None
        outlined = drawing.find_outlined(len(self.classes))
        if (source := self.source_drawing(video, frame)) and not source.is_complete:  # its outlines may lack an object
            own = self.store(video).read_drawing(frame)
            outlined &= own[0].find_outlined(len(self.classes)) if own else set()
        is_settled = len(outlined.union(unknown)) == len(self.classes) and not any(m.is_hint for m in drawing.marks)
        return drawing.list_layers(self.videos[video].size)[0] if is_settled else None

    def draw(self, video: str, frame: int, drawing: Drawing | None, model_mask: Array | None = None) -> None:
        """Set what a person drew on a frame. None removes it, which leaves what the user's own files have there.

        A frame that is no longer completely drawn gets ``model_mask`` back, unless the model's masks were discarded.
        """
        store = self.store(video, frame)
        if drawing is not None:
            drawing.check(store.size, len(self.classes), f"{video}, frame {frame}")
        with self.lock:
            record = store.record()
            if drawing and drawing.mask is None and (edit := store.edited(frame, record.checksums)) is not None:
                drawing = drawing.over(Drawing(mask=edit))
            store.write_drawing(frame, drawing, digest_of(self.source_drawing(video, frame)))
            drawing = self.drawing(video, frame)
            checksums = {other: value for other, value in record.checksums.items() if other != frame}
            drawn = record.drawn - {frame}
            by_model = record.model_labelled - {frame}
            if drawing is not None and (mask := self.drawn_mask(video, frame, record.unknown)) is not None:
                checksums[frame] = store.write_mask(frame, mask)
                record.unknown_on[frame] = drawing.find_unknown(record.unknown)
                drawn.add(frame)
            elif model_mask is not None and record.doubts:
                checksums[frame] = store.write_mask(frame, model_mask)
                record.unknown_on[frame] = record.unknown
                by_model.add(frame)
            elif frame in record.model_labelled and store.edited(frame, record.checksums) is None:
                by_model.add(frame)
            else:
                self.folder.mask_file(video, frame).unlink(missing_ok=True)
            store.update_record(
                key="",
                recording=record.recording or self.videos[video].case.recording,
                drawn=sorted(drawn),
                model_labelled=sorted(by_model),
                unknown_on=record.unknown_on,
                checksums=checksums,
            )

    def preview(self, video: str, frame: int, drawing: Drawing) -> Array:
        """Return the class of each pixel [H,W] by this drawing alone; nothing is saved."""
        size = self.store(video, frame).size
        drawing.check(size, len(self.classes), f"{video}, frame {frame}")
        keyframe, frames = Keyframe.of(0, drawing), range(frame, frame + 1)
        images = Frames(self.videos[video].case, size, frames)
        found = list(follow(self.tracker.load(), images, frames, drawing)) if keyframe.hinted else []
        return Fusion(Plan([keyframe], 1), size, lambda *_: found[0]).mask(0, drawing)[0]

    def adopt_edits(self, video: str) -> list[int]:
        """Take the masks that someone has edited in the output folder for drawings, and return their frames."""
        store, adopted = self.store(video), []
        with self.lock:
            checksums = store.record().checksums
            for frame in store.masked():
                if frame < self.videos[video].frames and (mask := store.edited(frame, checksums)) is not None:
                    self.draw(video, frame, Drawing(mask=mask))
                    adopted.append(frame)
        return adopted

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
        drawings = ((frame, self.drawing(video, frame)) for frame in self.keyframes(video))
        keyframes = [Keyframe.of(frame, each) for frame, each in drawings if each]
        return Plan(keyframes, self.videos[video].frames, follows=self.proposal(video) is None)

    def proposal(self, video: str) -> Proposal | None:
        """Return what a trained model has proposed for a video, if anything."""
        store = self.store(video)
        about = store.record().proposal
        return Proposal(store.proposal_file, about["model"], about["labels"]) if about else None

    def wants_proposal(self, video: str, proposer: Proposer) -> bool:
        """Whether nobody has drawn on a video, or its masks are another model's proposal."""
        with self.lock:
            self.adopt_edits(video)
            self._forget_changed_frames(video)
            if proposal := self.proposal(video):
                is_same = (proposal.model, proposal.labels) == (proposer.identity, proposer.labels)
                return not (is_same and proposal.file.exists())
            return not self.keyframes(video) and not self.store(video).record().drawn

    def propose(self, video: str, proposer: Proposer) -> None:
        """Keep a trained model's masks of a video. `spread` then gives them to all frames that nobody has drawn on."""
        with self._reserved(video):
            proposer.propose(self.videos[video].case, self.store(video))
            proposal = {"model": proposer.identity, "labels": proposer.labels}
            with self.lock:
                self.store(video).update_record(proposal=proposal, **self._find_files(video).describe())

    def discard_proposal(self, video: str) -> None:
        """Remove the proposed masks of a video, so that its drawings are followed instead."""
        store = self.store(video)
        with self.lock:
            if self.proposal(video):
                self.adopt_edits(video)
                store.forget_proposal()
                store.remove_model_labels()

    def _key(self, video: str, *parts: object) -> str:
        """Return a hash of what a result depends on."""
        return hash_of([self.videos[video].case.recording, self.tracker.identity, *parts])[:32]

    def plan_key(self, video: str, plan: Plan) -> str:
        """Return a hash of what the masks of a video depend on."""
        digests = {frame: keyframe.digest for frame, keyframe in plan.keyframes.items()}
        return self._key(video, digests, *([] if plan.follows else [self.store(video).record().proposal]))

    def _pass_file(self, video: str, plan: Plan, frame: int, direction: int) -> Path:
        return self.store(video).work / f"{self._key(video, frame, direction, plan.keyframes[frame].digest)}.zip"

    def is_current(self, video: str, plan: Plan | None = None) -> bool:
        """Whether the masks of a video are those of its present drawings."""
        plan = plan or self.plan(video)
        store = self.store(video)
        record = store.record()
        masked = set(store.masked())
        if plan.follows and not plan.keyframes:
            return not masked
        if self._has_other_frames(video) or record.unknown != self.find_unknown(video, plan):
            return False
        is_whole = record.drawn | record.model_labelled <= masked
        return is_whole and not record.unfinished and record.key == self.plan_key(video, plan)

    def _find_files(self, video: str) -> CaseFiles:
        return CaseFiles(drop_masks(self.videos[video].case))

    def _has_other_frames(self, video: str) -> bool:
        """Whether the files of a video have changed since its masks were made."""
        return self._find_files(video).differ_from(read_json(self.store(video).record_file))

    def _forget_changed_frames(self, video: str) -> None:
        """Drop what was followed or proposed in frames that have been replaced since."""
        if self._has_other_frames(video):
            store = self.store(video)
            for path in store.work.glob("*.zip"):
                path.unlink()
            store.forget_proposal()
            store.update_record(key="", **self._find_files(video).describe())

    def pending(self, video: str, plan: Plan) -> list[range]:
        """Return the frames of each pass that SAM 2 has yet to make."""
        lengths = {start: pass_length(self._pass_file(video, plan, *start)) for start in plan.passes}
        return [frames for start, frames in plan.passes.items() if lengths[start] < len(frames)]

    def spread(
        self,
        video: str,
        progress: Callable[[int, int], object] = lambda done, total: None,
        cancelled: Callable[[], bool] = lambda: False,
        watch: Watcher | None = None,
    ) -> bool:
        """Give every frame of a video a mask, computing only what its drawings have changed.

        Args:
            video: its name.
            progress: is told the number of frames that SAM 2 has seen, and has to see in all.
            cancelled: is asked after every frame. Finished passes are kept, and the masks stay as they were.
            watch: is shown each frame's masks as they are found, before the directions are joined.

        Returns:
            Whether it was finished.

        Raises:
            DataError: another process is spreading this video. MedvidError: SAM 2 cannot be loaded.
        """
        with self._reserved(video), suppress(StoppedError):
            while True:  # until nobody has drawn meanwhile
                with self.lock:
                    self.adopt_edits(video)
                    self._forget_changed_frames(video)
                    plan = self.plan(video)
                    if self.is_current(video, plan):
                        return True
                    if not (pending := self.pending(video, plan)):
                        self._write_masks(video, plan)
                        continue
                self._follow(video, plan, pending, progress, cancelled, watch)
        return False

    @contextmanager
    def _reserved(self, video: str) -> Iterator[None]:
        (work := self.store(video).work).mkdir(parents=True, exist_ok=True)
        remove_abandoned(work)
        with ExitStack() as held:
            with suppress(NoLocksError):
                if not held.enter_context(locked(work / ".lock")):
                    raise DataError(f"{video} is being spread by another process. Wait for it, or stop it.")
            yield

    def _follow(
        self,
        video: str,
        plan: Plan,
        passes: Sequence[range],
        progress: Callable[[int, int], object],
        cancelled: Callable[[], bool],
        watch: Watcher | None,
    ) -> None:
        done, total, model = 0, sum(map(len, passes)), self.tracker.load()

        def watched(found: Iterator[Found], frames: range) -> Iterator[Found]:
            nonlocal done
            for step, each in enumerate(found):
                if watch:
                    watch(frames[step], step, each.masks(plan.keyframes[frames.start].present, self.videos[video].size))
                progress(done := done + 1, total)
                if cancelled():
                    raise StoppedError
                yield each

        progress(0, total)
        for frames in passes:
            drawing = self.drawing(video, frames.start)
            if drawing is None or digest_of(drawing) != plan.keyframes[frames.start].digest:
                return
            images = Frames(self.videos[video].case, self.videos[video].size, frames)
            found = watched(follow(model, images, frames, drawing), frames)
            write_pass(self._pass_file(video, plan, frames.start, frames.step), found)

    def _write_masks(self, video: str, plan: Plan) -> None:
        """Replace the masks of a video; it gives up at a file that has just been edited."""
        store, case = self.store(video), self.videos[video].case
        files = {start: self._pass_file(video, plan, *start) for start in plan.passes}
        archives: dict[tuple[int, int], zipfile.ZipFile] = {}

        def found(frame: int, direction: int, step: int) -> Found:
            if (frame, direction) not in archives:
                archives[frame, direction] = zipfile.ZipFile(files[frame, direction])
            return read_step(archives[frame, direction], step)

        unknown = self.find_unknown(video, plan)
        unknown_on = {}
        drawn = [frame for frame in plan.keyframes if self.drawn_mask(video, frame, unknown) is not None]
        proposal = self.proposal(video)
        frames = range(case.frames) if plan.tracks or proposal else drawn  # else nothing is known of the others
        proposed = proposal.read() if proposal else repeat(None)
        fusion = Fusion(plan, store.size, found)
        before = store.record().checksums
        checksums = {}
        doubts = {}
        store.update_record(unfinished=True)
        try:
            for frame in frames:
                drawing = self.drawing(video, frame) if frame in plan.keyframes else None
                mask, doubt, reason = fusion.mask(frame, drawing, next(proposed))
                if store.edited(frame, before) is not None:
                    return
                checksums[frame] = store.write_mask(frame, mask)
                if drawing is not None:
                    unknown_on[frame] = drawing.find_unknown(unknown)
                if frame not in drawn:
                    doubts[frame] = f"{round(doubt, 4)} {reason}"
                for start in [start for start in archives if frame + 1 not in plan.passes[start]]:
                    archives.pop(start).close()
        finally:
            for archive in archives.values():
                archive.close()
        for frame in set(store.masked()).difference(frames):
            self.folder.mask_file(video, frame).unlink()
        for path in set(store.work.glob("*.zip")).difference(files.values()):
            path.unlink()
        store.update_record(
            unfinished=False,
            key=self.plan_key(video, plan),
            recording=case.recording,
            **self._find_files(video).describe(),
            model=self.tracker.identity,
            drawn=drawn,
            model_labelled=list(doubts),
            unknown=unknown,
            unknown_on=unknown_on,
            checksums=checksums,
            doubts=doubts,
        )
        self.write_review()

    def doubts(self, video: str) -> dict[int, tuple[float, str]]:
        """Return the doubt of each model-labelled frame, from 0 to 1, and its main reason."""
        record = self.store(video).record()
        texts = {frame: record.doubts.get(frame, "0") for frame in sorted(record.model_labelled)}
        return {frame: (float(text.partition(" ")[0]), text.partition(" ")[2]) for frame, text in texts.items()}

    def review(self, video: str | None = None) -> list[Doubt]:
        """Return the frames to review, of one video or of all, worst first."""
        names = list(self.videos) if video is None else [video]
        return sorted((each for name in names for each in self._review(name).frames), key=lambda each: -each.doubt)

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
        return sorted(filter(None, ranked), key=lambda each: -each.doubt)

    def write_review(self) -> Path:
        """Write `review` and `rank_videos` as tables, and return the path of the first."""
        if (ranked := self.rank_videos()) or (self.out / VIDEOS_TABLE).exists():
            write_table(self.out / VIDEOS_TABLE, RankedVideo, ranked)
        return write_table(self.out / "review.csv", Doubt, self.review())
