"""A project as the page sees it: videos by number, edits that can be undone, and answers that are ready for JSON."""

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from medvid.formatting import counted
from medvid.media.text import hide_text
from medvid.prediction.colours import palette, to_hex
from medvid_annotate import propagation, proposing
from medvid_annotate.classes import add_class, delete_class, list_new_labels, rename_class
from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.layers import Size
from medvid_annotate.masks import Coverage
from medvid_annotate.page.edits import Canvas, Edit, withdraw_click
from medvid_annotate.page.following import Following, sentence
from medvid_annotate.page.pictures import Pictures
from medvid_annotate.page.pixels import from_runs, to_runs
from medvid_annotate.page.saving import save_data_set
from medvid_annotate.plan import Plan, digest_of, hash_prompt
from medvid_annotate.project import Project, Video
from medvid_annotate.review import LEAST_DOUBT, Doubt
from medvid_annotate.tracking import VagueClickError
from medvid_core.arrays import Array
from medvid_core.errors import DataError

MOST_STEPS = 50
"""Edits of one tab that can be undone."""
MOST_LISTED = 200
"""Frames on the review list."""

Json = dict[str, Any]
Place = tuple[int, int]
"""The numbers of a video and of a frame."""


@dataclass(frozen=True)
class _Step:
    """How to undo or redo an edit: put back what the frame had, provided that its drawing is still the ``expected``."""

    place: Place
    drawing: Drawing | None
    expected: Drawing | None


@dataclass(frozen=True)
class _Timeline:
    """One letter for each frame, as in timeline.js, and whether the masks are those of the present drawings."""

    origins: str
    doubts: dict[int, tuple[float, str]]
    is_current: bool
    plan: Plan
    coverage: Coverage


class Editor:
    """Serves all tabs, from several threads. Methods raise `DataError` for what does not exist or cannot be done."""

    def __init__(self, project: Project) -> None:
        self.project, self.following = project, Following()
        self._videos, self._pictures, self._lock = project.list_chosen(), Pictures(), threading.RLock()
        self._revision = 0
        self._renumbered = 0  # the revision at which a class was last deleted
        self._authors: dict[Place, tuple[str, int]] = {}  # the tab that changed a frame last, and the revision then
        self._steps: dict[tuple[str, bool], deque[_Step]] = defaultdict(lambda: deque(maxlen=MOST_STEPS))
        self._previews: dict[Place, dict[str, list[int]]] = {}  # the runs of each box or click, by `hash_prompt`
        self._listed: dict[int, tuple[str, list[Doubt]]] = {}
        self._timelines: dict[int, _Timeline] = {}

    def _video(self, video: int, frame: int = 0) -> Video:
        if not (0 <= video < len(self._videos) and 0 <= frame < self._videos[video].frames):
            raise DataError(f"There is no frame {frame} of video {video}. Reload the page.")
        return self._videos[video]

    def _changed(self, video: int) -> None:
        with self._lock:
            self._revision += 1
            self._listed.pop(video, None)
            self._timelines.pop(video, None)

    def _listing(self, video: int) -> tuple[str, list[Doubt]]:
        """Return the line under the name of a video, and its frames to review."""
        if video not in self._listed:
            project, name = self.project, self._videos[video].name
            try:
                marked, masked = len(project.keyframes(name)), len(project.doubts(name))
                parts = [
                    counted(self._videos[video].frames, "frame"),
                    marked and f"{marked} marked",
                    masked and ("proposed" if project.proposal(name) else "followed"),
                ]
                self._listed[video] = " · ".join(str(part) for part in parts if part), project.review(name)
            except DataError as error:
                return str(error), []
        return self._listed[video]

    def _timeline(self, video: int) -> _Timeline:
        with self._lock:
            if video not in self._timelines:
                project, name = self.project, self._video(video).name
                plan = project.plan(name)
                letters = [origin[0] for origin in project.origins(name, plan)]
                doubts = project.doubts(name)
                marks = {frame: "?" for frame, (doubt, _) in doubts.items() if doubt >= LEAST_DOUBT}
                marks |= dict.fromkeys(project.keyframes(name), "p")
                origins = "".join(own if own == "d" else marks.get(at, own) for at, own in enumerate(letters))
                self._timelines[video] = _Timeline(
                    origins, doubts, project.is_current(name, plan), plan, project.find_coverage(name, plan)
                )
            return self._timelines[video]

    def state(self, tab: str, video: int) -> Json:
        """Return the lists of the page, and the timeline of one video."""
        job, classes, frames = self.following.state(), self.project.classes, self._video(video).frames
        with self._lock:
            try:
                timeline = self._timeline(video)
                origins = timeline.origins
                advice = _advice(timeline)
                is_proposed = bool(timeline.plan.proposed)
            except DataError as error:  # the other videos can still be worked on
                origins, advice, is_proposed = "u" * frames, sentence(error), False
            reached = {frame for frame, _ in self.following.found(self._videos[video].name)}
            origins = "".join("m" if own == "u" and at in reached else own for at, own in enumerate(origins))
            listed = [self._listing(number) for number in range(len(self._videos))]
            review = [(number, each) for number, (_, doubts) in enumerate(listed) for each in doubts]
            review.sort(key=lambda pair: -pair[1].doubt)
            colours, numbers = palette(len(classes) + 1), {each.name: at for at, each in enumerate(self._videos)}
            ranked = [each for each in self.project.rank_videos() if each.video in numbers]
            return {
                "folder": self.project.out.name,
                "revision": self._revision,
                "classes": [{"name": name, "colour": to_hex(colours[at])} for at, name in enumerate(classes, 1)],
                "videos": [
                    {"name": each.name, "frames": each.frames, "note": note}
                    for each, (note, _) in zip(self._videos, listed, strict=True)
                ],
                "review": [
                    {"video": at, "frame": each.frame, "reason": each.reason} for at, each in review[:MOST_LISTED]
                ],
                "doubtful": len(review),
                "ranked": [{"video": numbers[each.video], "frame": each.frame} for each in ranked],
                "proposed": is_proposed,
                "origins": origins,
                "advice": advice,
                "undo": bool(self._steps.get((tab, True))),
                "redo": bool(self._steps.get((tab, False))),
                "job": job,
            }

    def video(self, video: int) -> Json:
        """Return the shape and the rate of a video."""
        (height, width), case = self._video(video).size, self._video(video).case
        return {"width": width, "height": height, "aspect": case.shown_aspect, "fps": case.fps or 15}

    def image(self, video: int, frame: int) -> bytes:
        """Return a frame as a PNG file."""
        case = self._video(video, frame).case
        return self._pictures.png(video, hide_text(case).streams["video"], frame, case.frames)

    def frame(self, video: int, frame: int) -> Json:
        """Return the masks, clicks and boxes of a frame, by class. A ``pending`` mask waits for `segment`."""
        with self._lock:
            canvas = self._canvas(video, frame)
            timeline = self._timeline(video)
            revision = self._revision
        is_drawn = timeline.origins[frame] == "d"
        absent = timeline.coverage.absent if is_drawn else frozenset()
        unfinished = [] if timeline.is_current else self._list_unsegmented((video, frame), canvas.whole)
        pending = {mark.label for mark in unfinished}
        labels = range(1, canvas.classes + 1)
        return {
            "layers": [_describe_class(canvas, label, label in absent, label in pending) for label in labels],
            "drawn": is_drawn,
            "open": sorted(timeline.coverage.known - timeline.coverage.absent - canvas.settled),
            "doubt": timeline.doubts[frame][1] if timeline.origins[frame] == "?" else "",
            "revision": revision,
        }

    def segment(self, video: int, frame: int) -> None:
        """Make the masks of the clicks and boxes on a frame. A click that is refused is not kept."""
        if notice := self._segment((video, frame)):
            raise DataError(notice)

    def _list_unsegmented(self, place: Place, drawing: Drawing | None) -> list[Mark]:
        previews = self._previews.get(place, {})
        return [mark for mark in _list_hints(drawing) if hash_prompt(mark) not in previews]

    def _segment(self, place: Place) -> str:
        """Make the previews of a frame, withdraw its vague clicks, and return what to say of these."""
        name = self._video(*place).name
        frame = place[1]
        notice = ""
        while marks := self._list_unsegmented(place, self.project.drawing(name, frame)):
            try:
                runs = to_runs(propagation.preview(self.project, name, frame, marks[0]))
                self._previews.setdefault(place, {})[hash_prompt(marks[0])] = runs
            except VagueClickError:
                notice = (
                    f"The click on frame {frame} selects most of the picture, so it was not kept. "
                    "Drag a box around the object."
                )
                if not self._withdraw_click(place, marks[0]):
                    raise
        return notice

    def _withdraw_click(self, place: Place, refused: Mark) -> bool:
        """Take back the last click of a mark as if it had not been made. Return False if the user's files hold it."""
        with self._lock:
            canvas = self._canvas(*place)
            digest = hash_prompt(refused)
            mark = next((mark for mark in _list_hints(canvas.own) if hash_prompt(mark) == digest), None)
            if canvas.own is None or mark is None:
                return digest not in map(hash_prompt, _list_hints(canvas.whole))
            drawing = withdraw_click(canvas.own, mark)
            self._store(place, drawing)

            def forget(step: _Step) -> _Step:
                is_latest = step.place == place and digest_of(step.expected) == digest_of(canvas.own)
                return replace(step, expected=drawing) if is_latest else step

            self._change_steps(forget)
            return True

    def _canvas(self, video: int, frame: int) -> Canvas:
        """Return a frame as the page shows it. If its mask file was edited elsewhere, that becomes its drawing."""
        project = self.project
        name = self._video(video, frame).name
        store = project.store(name)
        if store.edited(frame, store.record().checksums) is not None:
            project.adopt_edits(name)
            self._changed(video)
        timeline = self._timeline(video)
        whole = project.drawing(name, frame)
        keyframe = timeline.plan.keyframes.get(frame)
        if digest_of(whole) != (keyframe.digest if keyframe else ""):  # another program has changed the drawing
            self._changed(video)
            timeline = self._timeline(video)
            keyframe = timeline.plan.keyframes.get(frame)
        predicted = project.read_predicted(name, frame, timeline.plan)
        if not timeline.is_current:
            for label, mask in sorted(self._find_unsaved((video, frame), whole).items()):
                predicted = predicted.reshape_class(label, mask)
        return Canvas(
            own=self._read_own((video, frame)),
            whole=whole,
            settled=keyframe.settled if keyframe else frozenset(),
            layers=timeline.coverage.derive_mask(keyframe, whole, predicted).layers,
            aspect=self._videos[video].case.shown_aspect,
            classes=len(project.classes),
        )

    def _find_unsaved(self, place: Place, drawing: Drawing | None) -> dict[int, Array]:
        """Return the model's masks of a frame that are newer than the stored ones: previews, and what is followed."""
        video = self._videos[place[0]]
        previews = self._previews.get(place, {})
        masks: dict[int, Array] = {}
        for mark in _list_hints(drawing):
            if runs := previews.get(hash_prompt(mark)):
                masks[mark.label] = from_runs(runs, video.size) | masks.get(mark.label, False)
        for (frame, label), runs in self.following.found(video.name).items():
            if frame == place[1] and label not in masks:
                masks[label] = from_runs(runs, video.size)
        return masks

    def _read_own(self, place: Place) -> Drawing | None:
        stored = self.project.store(self._videos[place[0]].name).read_drawing(place[1])
        return stored[0] if stored else None

    def _store(self, place: Place, drawing: Drawing | None) -> None:
        try:
            self.project.draw(self._videos[place[0]].name, place[1], drawing)
        finally:
            self._changed(place[0])

    def _draw(self, tab: str, place: Place, before: Drawing | None, drawing: Drawing | None) -> _Step:
        """Store a drawing, and return the step that takes it back."""
        self._store(place, drawing)
        self._authors[place] = tab, self._revision
        return _Step(place, before, self._read_own(place))

    def edit(self, edit: Edit, video: int, frame: int) -> None:
        """Apply a tool to a frame, and store the result."""
        with self._lock:
            self._check_labels(edit.revision)
            canvas = self._canvas(video, frame)
            author, revision = self._authors.get((video, frame), (edit.tab, 0))
            if author != edit.tab and revision > edit.revision and not canvas.adds_to(edit):
                raise DataError("This frame has just been changed in another tab. Look at it, and try again.")
            self._steps[edit.tab, True].append(self._draw(edit.tab, (video, frame), canvas.own, canvas.after(edit)))
            self._steps[edit.tab, False].clear()

    def retrace(self, tab: str, back: bool) -> Json:
        """Undo or redo the last edit of a tab, and return where it was."""
        with self._lock:
            if not (steps := self._steps[tab, back]):
                raise DataError(f"There is nothing to {'undo' if back else 'redo'}.")
            step = steps.pop()
            own = self._canvas(*step.place).own
            video, frame = step.place
            if digest_of(own) != digest_of(step.expected):
                where = f"Frame {frame} of {self._videos[video].name}"
                raise DataError(f"{where} has since been changed in another tab or program, and stays as it is.")
            self._steps[tab, not back].append(self._draw(tab, step.place, own, step.drawing))
            return {"video": video, "frame": frame}

    def _check_labels(self, revision: int | None) -> None:
        """Refuse a request that was made before the classes got their present numbers."""
        if revision is not None and revision < self._renumbered:
            raise DataError("A class has just been deleted. Look at the page, and try again.")

    def add_class(self, name: str) -> Json:
        """Add a class unless it exists, and return its label."""
        with self._lock:
            earlier = range(1, len(self.project.classes) + 1)
            label = add_class(self.project, name)
            if label not in earlier:
                self._convert_steps(lambda drawing, _: drawing.limit_to(earlier))
            return {"label": label}

    def rename_class(self, name: str, label: int, revision: int | None = None) -> None:
        """Give a class another name."""
        with self._lock:
            self._check_labels(revision)
            if (other := self.project.folder.find_label(name)) not in (0, label):  # the two may become one
                with self._removing_class(label, other):
                    rename_class(self.project, label, name)
                return
            rename_class(self.project, label, name)
            self._revision += 1

    def delete_class(self, label: int, revision: int | None = None) -> Json:
        """Remove a class from all videos, and return where the drawings are kept as they were."""
        with self._lock, self._removing_class(label):
            self._check_labels(revision)
            return {"backup": str(delete_class(self.project, label))}

    @contextmanager
    def _removing_class(self, label: int, into: int = 0) -> Iterator[None]:
        if self.following.running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you delete a class.")
        yield
        table = list_new_labels(label, into)

        def renumber(drawing: Drawing, size: Size) -> Drawing | None:
            renumbered = drawing.renumber(table) if self.project.classes else None
            return renumbered and renumbered.complete(len(self.project.classes), size)

        self._convert_steps(renumber)
        self._renumbered = self._revision

    def _convert_steps(self, convert: Callable[[Drawing, Size], Drawing | None]) -> None:
        """After the classes have changed, do to the steps of Undo and Redo what was done to the stored drawings."""
        self._revision += 1
        self._listed.clear()
        self._timelines.clear()

        def convert_step(step: _Step) -> _Step:
            size = self._videos[step.place[0]].size
            drawing, expected = (old and convert(old, size) for old in (step.drawing, step.expected))
            return _Step(step.place, drawing, expected)

        self._change_steps(convert_step)

    def _change_steps(self, change: Callable[[_Step], _Step]) -> None:
        """Replace each step of Undo and Redo, and drop those that would then do nothing."""
        for steps in self._steps.values():
            changed = list(map(change, steps))
            steps.clear()
            steps.extend(step for step in changed if digest_of(step.drawing) != digest_of(step.expected))

    def discard_proposal(self, video: int) -> None:
        """Remove the masks that a trained model has proposed for a video."""
        if self.following.running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you discard masks.")
        proposing.discard_proposal(self.project, self._video(video).name)
        self._changed(video)

    def follow(self, video: int) -> None:
        """Start spreading a video."""
        name = self._video(video).name
        if not self.project.keyframes(name) and self._timeline(video).is_current:
            raise DataError("Nothing is drawn yet. Click or box the object on one frame of this video first.")
        self.following.start(
            self.project, name, lambda frame: self._segment((video, frame)), lambda: self._changed(video)
        )

    def save(self) -> Json:
        """Bring the data set up to date as far as that needs no following, and say what it holds."""
        with self._lock:
            for number, video in enumerate(self._videos):
                if not self._timeline(number).is_current and not self.following.is_following(video.name):
                    propagation.update_masks(self.project, video.name)
                    self._changed(number)
            plans = {video.name: self._timeline(number).plan for number, video in enumerate(self._videos)}
            stale = [video.name for number, video in enumerate(self._videos) if not self._timeline(number).is_current]
        return save_data_set(self.project, plans, stale)


def _list_hints(drawing: Drawing | None) -> list[Mark]:
    return [mark for mark in drawing.marks if mark.is_hint] if drawing else []


def _describe_class(canvas: Canvas, label: int, is_absent: bool, is_pending: bool) -> Json:
    """Return one class of a frame: ``runs`` are its pixels that show, and ``whole`` has the covered ones too."""
    hints = [mark for mark in _list_hints(canvas.whole) if mark.label == label]
    is_shown = label in canvas.layers.labels
    if label in canvas.outlined:
        origin = "drawn"
    elif hints:
        origin = "prompted"
    elif is_absent:
        origin = "absent"
    else:
        origin = "model" if is_shown else "none"
    clicks = (click for mark in hints for click in zip(mark.points, mark.positive, strict=True))
    return {
        "origin": origin,
        "runs": to_runs(canvas.layers.picture == label) if is_shown else None,
        "whole": to_runs(canvas.layers.find_whole(label)) if is_shown else None,
        "settled": label in canvas.settled,
        "pending": is_pending,
        "points": [(x + 0.5, y + 0.5, inside) for (x, y), inside in clicks],
        "boxes": [[edge + 0.5 for edge in mark.box] for mark in hints if mark.box],
        "own": canvas.own is not None and not canvas.own.find_unknown([label]),
    }


def _advice(timeline: _Timeline) -> str:
    if timeline.plan.proposed:
        advice = "A trained model proposed these masks. A correction changes only its own frame."
        if timeline.plan.proposed != timeline.coverage.labels:
            advice += " A class that the model lacks is followed from your marks."
        return advice if timeline.is_current else f"{advice} Your latest marks have not been applied yet."
    if not timeline.is_current:
        return "Your latest marks have not been followed yet."
    return "The masks are up to date." if timeline.origins.strip("u") else "Mark the object on one frame first."
