"""A project as the page sees it: videos by number, edits that can be undone, and answers that are ready for JSON."""

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.formatting import counted
from medvid.media.text import hide_text
from medvid.prediction.colours import palette, to_hex
from medvid_annotate.classes import add_class, delete_class, list_new_labels, rename_class
from medvid_annotate.drawings import Drawing, Size
from medvid_annotate.page.edits import Canvas, Edit, outlines
from medvid_annotate.page.following import Following, sentence
from medvid_annotate.page.pictures import Pictures
from medvid_annotate.page.pixels import to_runs
from medvid_annotate.plan import digest_of
from medvid_annotate.project import Project, Video
from medvid_annotate.review import LEAST_DOUBT, Doubt
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, few, quoted
from medvid_core.remarks import has_code
from medvid_standard.annotated import LEFT_OUT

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
    model_mask: Array | None
    expected: Drawing | None


@dataclass(frozen=True)
class _Timeline:
    """One letter for each frame, as in timeline.js, and whether the masks are those of the present drawings."""

    origins: str
    doubts: dict[int, tuple[float, str]]
    is_current: bool
    is_proposed: bool


class Editor:
    """Serves all tabs, from several threads. Methods raise `DataError` for what does not exist or cannot be done."""

    def __init__(self, project: Project) -> None:
        self.project, self.following = project, Following()
        self._videos, self._pictures, self._lock = project.list_chosen(), Pictures(), threading.RLock()
        self._revision = 0
        self._renumbered = 0  # the revision at which a class was last deleted
        self._authors: dict[Place, tuple[str, int]] = {}  # the tab that changed a frame last, and the revision then
        self._steps: dict[tuple[str, bool], deque[_Step]] = defaultdict(lambda: deque(maxlen=MOST_STEPS))
        self._previews: dict[Place, tuple[str, dict[int, list[int]]]] = {}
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
                letters, doubts = [origin[0] for origin in project.origins(name)], project.doubts(name)
                marks = {frame: "?" for frame, (doubt, _) in doubts.items() if doubt >= LEAST_DOUBT}
                marks |= dict.fromkeys(project.keyframes(name), "p")
                origins = "".join(own if own == "d" else marks.get(at, own) for at, own in enumerate(letters))
                self._timelines[video] = _Timeline(
                    origins, doubts, project.is_current(name), bool(project.proposal(name))
                )
            return self._timelines[video]

    def state(self, tab: str, video: int) -> Json:
        """Return the lists of the page, and the timeline of one video."""
        job, classes, frames = self.following.state(), self.project.classes, self._video(video).frames
        with self._lock:
            try:
                timeline = self._timeline(video)
                origins, advice, is_proposed = timeline.origins, _advice(timeline), timeline.is_proposed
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
        name = self._video(video, frame).name
        with self._lock:
            revision, canvas, timeline = self._revision, self._canvas(video, frame), self._timeline(video)
        mask, origin = self.project.mask(name, frame)
        drawing = Drawing(mask=mask) if origin == "drawn" else canvas.whole
        drawn = outlines(drawing, canvas.size, canvas.classes)
        digest, preview = self._previews.get((video, frame), ("", {}))
        found = self.following.found(name)
        unknown = self.project.store(name).record().unknown
        is_ready, layers = timeline.is_current or digest == digest_of(drawing), []
        for label in range(1, canvas.classes + 1):
            hints = [mark for mark in (drawing.marks if drawing else ()) if mark.label == label and mark.is_hint]
            is_unknown = mask is None or (label in unknown and label not in mask)
            pixels = drawn.get(label, None if is_unknown else mask == label)
            runs = None if pixels is None else to_runs(np.asarray(pixels))
            if label not in drawn and not hints:
                runs = found.get((frame, label), runs)
            clicks = (each for mark in hints for each in zip(mark.points, mark.positive, strict=True))
            layers.append(
                {
                    "origin": "drawn" if label in drawn else "prompted" if hints else "model" if runs else "none",
                    "runs": preview.get(label, runs) if hints and not timeline.is_current else runs,
                    "pending": bool(hints) and not is_ready,
                    "points": [(x + 0.5, y + 0.5, inside) for (x, y), inside in clicks],
                    "boxes": [[edge + 0.5 for edge in mark.box] for mark in hints if mark.box],
                    "own": canvas.own is not None and (label in drawn or bool(hints)),
                }
            )
        reason = timeline.doubts[frame][1] if timeline.origins[frame] == "?" else ""
        return {"layers": layers, "complete": origin == "drawn", "doubt": reason, "revision": revision}

    def segment(self, video: int, frame: int) -> None:
        """Make the masks of the clicks and boxes on a frame."""
        name = self._video(video, frame).name
        if drawing := self.project.drawing(name, frame):
            mask, labels = self.project.preview(name, frame, drawing), {mark.label for mark in drawing.marks}
            self._previews[video, frame] = digest_of(drawing), {label: to_runs(mask == label) for label in labels}

    def _canvas(self, video: int, frame: int) -> Canvas:
        project, each = self.project, self._video(video, frame)
        own, whole = project.store(each.name).read_drawing(frame), project.drawing(each.name, frame)
        return Canvas(own[0] if own else None, whole, each.size, each.case.shown_aspect, len(project.classes))

    def _adopted(self, video: int, frame: int) -> Canvas:
        """Return a frame that is about to change; if its mask file was edited elsewhere, that is its drawing."""
        name, canvas = self._video(video, frame).name, self._canvas(video, frame)
        mask, origin = self.project.mask(name, frame)
        drawn = canvas.whole.mask if canvas.whole else None
        if origin == "drawn" and mask is not None and (drawn is None or not np.array_equal(mask, drawn)):
            self.project.adopt_edits(name)
            return self._canvas(video, frame)
        return canvas

    def _draw(
        self, tab: str, place: Place, before: Drawing | None, drawing: Drawing | None, model_mask: Array | None = None
    ) -> _Step:
        """Store a drawing, and return the step that takes it back."""
        name, frame = self._videos[place[0]].name, place[1]
        mask, origin = self.project.mask(name, frame)
        try:
            self.project.draw(name, frame, drawing, model_mask)
        finally:
            self._changed(place[0])
        self._authors[place] = tab, self._revision
        if drawing is None:
            self._previews.pop(place, None)
        return _Step(place, before, mask if origin == "model-labelled" else None, self._canvas(*place).own)

    def edit(self, edit: Edit, video: int, frame: int) -> None:
        """Apply a tool to a frame, and store the result."""
        with self._lock:
            self._check_labels(edit.revision)
            canvas, (author, revision) = self._adopted(video, frame), self._authors.get((video, frame), (edit.tab, 0))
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
            own, (video, frame) = self._adopted(*step.place).own, step.place
            if digest_of(own) != digest_of(step.expected):
                where = f"Frame {frame} of {self._videos[video].name}"
                raise DataError(f"{where} has since been changed in another tab or program, and stays as it is.")
            self._steps[tab, not back].append(self._draw(tab, step.place, own, step.drawing, step.model_mask))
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
                self._convert_steps(lambda drawing, _: drawing.limit_to(earlier), lambda mask: mask)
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

        self._convert_steps(renumber, lambda mask: table[mask])
        self._renumbered = self._revision

    def _convert_steps(
        self, convert: Callable[[Drawing, Size], Drawing | None], convert_mask: Callable[[Array], Array]
    ) -> None:
        """After the classes have changed, do to the steps of Undo and Redo what was done to the stored drawings."""
        self._revision += 1
        for kept in (self._previews, self._listed, self._timelines):
            kept.clear()
        for steps in self._steps.values():
            for _ in range(len(steps)):
                step = steps.popleft()
                size = self._videos[step.place[0]].size
                drawing, expected = (each and convert(each, size) for each in (step.drawing, step.expected))
                model_mask = None if step.model_mask is None else convert_mask(step.model_mask)
                if digest_of(drawing) != digest_of(expected):
                    steps.append(_Step(step.place, drawing, model_mask, expected))

    def discard_proposal(self, video: int) -> None:
        """Remove the masks that a trained model has proposed for a video."""
        if self.following.running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you discard masks.")
        self.project.discard_proposal(self._video(video).name)
        self._changed(video)

    def follow(self, video: int) -> None:
        """Start spreading a video."""
        name = self._video(video).name
        if not self.project.keyframes(name) and self._timeline(video).is_current:
            raise DataError("Nothing is drawn yet. Click or box the object on one frame of this video first.")
        self.following.start(self.project, name, lambda: self._changed(video))

    def save(self) -> Json:
        """Write the review list, and return what the data set holds and the command that trains on it."""
        project = self.project
        timelines = {each.name: self._timeline(number) for number, each in enumerate(self._videos)}
        cases: dict[str, Case] = {}
        for each in self._videos:
            with suppress(DataError):  # the data set leaves this video out
                cases[each.name] = project.folder.with_masks(each.name, each.case)
        if not cases:
            raise DataError("No frame has a mask to train on yet. Mark an object, and follow it through its video.")
        project.write_review()
        out = quoted(project.out)
        spread = sum(len(case.model_labelled) for case in cases.values())
        drawn = sum(case.mask_count for case in cases.values()) - spread
        lines = [f"{counted(len(cases), 'video')}: {drawn} drawn and {counted(spread, 'model-labelled frame')}."]
        if stale := [name for name, timeline in timelines.items() if not timeline.is_current]:
            lines.append(f"Your latest marks have not been followed in {few(stale)}. Follow them before you train.")
        for label, class_name in enumerate(project.classes, 1):
            if lacking := [name for name, case in cases.items() if label in case.unknown_classes]:
                lines.append(
                    f"Nobody has looked for {class_name} in {few(lacking)}, so it is neither learnt nor scored there. "
                    'Mark it, or choose "Nothing here".'
                )
        if fewer := [name for name, case in cases.items() if has_code(case.notes, LEFT_OUT.code)]:
            lines.append(f"In {few(fewer)}, {LEFT_OUT}.")
        if undrawn := [name for name, case in cases.items() if len(case.model_labelled) == case.mask_count]:
            lines.append(f"Validation and test score drawn frames only: accept or correct some in {few(undrawn)}.")
        return {"summary": "\n".join(lines), "command": f"medvid-run --model vivim --data {out}"}


def _advice(timeline: _Timeline) -> str:
    if timeline.is_proposed:
        state = "" if timeline.is_current else " Your latest marks have not been applied yet."
        return f"A trained model proposed these masks. A correction changes only its own frame.{state}"
    if not timeline.is_current:
        return "Your latest marks have not been followed yet."
    return "The masks are up to date." if timeline.origins.strip("u") else "Mark the object on one frame first."
