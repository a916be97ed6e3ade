"""The logic behind the annotation page: applies edits with undo and redo, and describes the project as JSON data.

``routes.py`` calls one `Editor` for all browser tabs, and `Project` stores the results. A typical exchange is::

    edit      the user clicks on an object, and the click is stored in the frame's drawing
    frame     the page gets the frame's masks, in which that of the clicked class is "pending"
    segment   SAM 2 computes a preview mask for the click, which is kept only in memory
    follow    a background thread propagates the drawings to all frames, while the page polls `Editor.state`

A *drawing* is the manual annotation of one frame, and a *prompt* is a box or clicks in it. Masks are sent as run
lengths (*runs*, see ``pixels.py``), and the page refers to videos by their index.

Every change increases a *revision* counter. An edit carries the revision that its tab last saw, by which conflicting
edits from several tabs are detected.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from medvid.media.text import hide_text
from medvid.prediction.colours import palette, to_hex
from medvid_annotate import propagation, proposing
from medvid_annotate.classes import add_class, build_label_mapping, delete_class, rename_class
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.editing import adopt_edits, set_drawing
from medvid_annotate.layers import Size
from medvid_annotate.page.edits import Canvas, Edit, withdraw_click
from medvid_annotate.page.frame_cache import PageFrameCache
from medvid_annotate.page.history import FrameLocation, History, UndoStep
from medvid_annotate.page.pixels import from_runs, to_runs
from medvid_annotate.page.saving import save_data_set
from medvid_annotate.page.timeline import VideoStatus, compute_status, describe_status
from medvid_annotate.page.video_list import VideoList
from medvid_annotate.page.worker import PropagationWorker, describe_error
from medvid_annotate.plan import hash_drawing, hash_prompt
from medvid_annotate.project import Project, ProjectVideo
from medvid_annotate.tracking import VagueClickError
from medvid_core.arrays import Array
from medvid_core.errors import DataError

Json = dict[str, Any]


class Editor:
    """The state of the annotation page, shared by all tabs. Its methods may be called from several threads.

    They raise `DataError` for a video or frame that does not exist, and for an edit that cannot be made.

    Attributes:
        project: the project that is edited.
        propagation_worker: the background thread that propagates one video at a time.
    """

    def __init__(self, project: Project) -> None:
        self.project = project
        self.propagation_worker = PropagationWorker()
        self._videos = project.list_selected_videos()
        self._frame_cache = PageFrameCache()
        self._lock = threading.RLock()
        self._revision = 0
        self._renumbered_at = 0  # the revision at which a class was last deleted
        # By frame: the tab that changed it last, and the revision after that change.
        self._last_edits: dict[FrameLocation, tuple[str, int]] = {}
        self._history = History()
        # By frame, and then by `hash_prompt`: the run lengths of SAM 2's preview mask for a box or clicks.
        self._previews: dict[FrameLocation, dict[str, list[int]]] = {}
        self._video_list = VideoList(project, self._videos)
        self._statuses: dict[int, VideoStatus] = {}  # a cache, by video index

    # -- What the page reads -------------------------------------------------------------------------------------------

    def state(self, tab: str, video: int) -> Json:
        """Return what the page polls: classes, videos, frames to review, progress, and the timeline of one video."""
        job = self.propagation_worker.state()
        classes = self.project.classes
        colours = palette(len(classes) + 1)
        with self._lock:
            return {
                "folder": self.project.out.name,
                "revision": self._revision,
                "classes": [{"name": name, "colour": to_hex(colours[label])} for label, name in enumerate(classes, 1)],
                **self._describe_timeline(video),
                **self._video_list.describe(),
                "undo": bool(self._history.undo_stacks.get(tab)),
                "redo": bool(self._history.redo_stacks.get(tab)),
                "job": job,
            }

    def _describe_timeline(self, video: int) -> Json:
        """Return the entries of `state` for the open video: a letter for each frame, and a line of advice."""
        open_video = self._get_video(video)
        try:
            status = self._load_status(video)
            letters = status.frame_letters
            advice = describe_status(status)
            is_proposed = bool(status.plan.proposed)
        except DataError as error:  # the other videos can still be worked on
            letters = "u" * open_video.frames
            advice = describe_error(error)
            is_proposed = False
        # A running propagation has written no masks yet, but the frames that it has reached show as labelled.
        reached = {frame for frame, _ in self.propagation_worker.get_live_masks(open_video.name)}
        letters = "".join("m" if letter == "u" and frame in reached else letter for frame, letter in enumerate(letters))
        return {"proposed": is_proposed, "origins": letters, "advice": advice}

    def video(self, video: int) -> Json:
        """Return the shape and the rate of a video."""
        height, width = self._get_video(video).size
        case = self._get_video(video).case
        return {"width": width, "height": height, "aspect": case.shown_aspect, "fps": case.fps or 15}

    def image(self, video: int, frame: int) -> bytes:
        """Return a frame as a PNG file."""
        case = self._get_video(video, frame).case
        return self._frame_cache.encode_png(video, hide_text(case).streams["video"], frame, case.frames)

    def frame(self, video: int, frame: int) -> Json:
        """Return the masks, clicks and boxes of a frame for the page.

        Returns:
            ``layers``: an entry for each class; see `_describe_class`.
            ``drawn``: whether the mask is entirely manual.
            ``open``: the labels whose masks on this frame still depend on the model.
            ``doubt``: why the frame is uncertain; empty if it is not.
            ``revision``: the present revision.
        """
        with self._lock:
            canvas = self._load_canvas(video, frame)
            status = self._load_status(video)
            revision = self._revision
        is_drawn = status.frame_letters[frame] == "d"
        absent_labels = status.coverage.absent if is_drawn else frozenset()
        location = FrameLocation(video, frame)
        pending_prompts = [] if status.is_current else self._list_pending_prompts(location, canvas.merged_drawing)
        pending_labels = {mark.label for mark in pending_prompts}
        labels_in_video = status.coverage.known - status.coverage.absent
        layers = [
            _describe_class(canvas, label, is_absent=label in absent_labels, is_pending=label in pending_labels)
            for label in range(1, canvas.num_classes + 1)
        ]
        return {
            "layers": layers,
            "drawn": is_drawn,
            "open": sorted(labels_in_video - canvas.settled),
            "doubt": status.uncertainties[frame][1] if status.frame_letters[frame] == "?" else "",
            "revision": revision,
        }

    # -- Edits, undo and redo ------------------------------------------------------------------------------------------

    def edit(self, edit: Edit, video: int, frame: int) -> None:
        """Apply a tool to a frame, and store the result."""
        with self._lock:
            self._require_current_labels(edit.revision)
            canvas = self._load_canvas(video, frame)
            location = FrameLocation(video, frame)
            last_tab, last_revision = self._last_edits.get(location, (edit.tab, 0))
            has_unseen_change = last_tab != edit.tab and last_revision > edit.revision
            if has_unseen_change and not canvas.is_additive(edit):
                raise DataError("This frame has just been changed in another tab. Look at it, and try again.")
            undo_step = self._draw(edit.tab, location, canvas.project_drawing, canvas.apply_edit(edit))
            self._history.record_edit(edit.tab, undo_step)

    def undo_or_redo(self, tab: str, is_undo: bool) -> Json:
        """Undo or redo the last edit of a tab, and return where it was."""
        with self._lock:
            undo_stack = self._history.undo_stacks[tab]
            redo_stack = self._history.redo_stacks[tab]
            steps = undo_stack if is_undo else redo_stack
            reverse_steps = redo_stack if is_undo else undo_stack
            if not steps:
                raise DataError(f"There is nothing to {'undo' if is_undo else 'redo'}.")
            step = steps.pop()
            drawing = self._load_canvas(*step.location).project_drawing
            video, frame = step.location
            if hash_drawing(drawing) != hash_drawing(step.expected):
                frame_label = f"Frame {frame} of {self._videos[video].name}"
                raise DataError(f"{frame_label} has since been changed in another tab or program, and stays as it is.")
            reverse_steps.append(self._draw(tab, step.location, drawing, step.drawing))
            return {"video": video, "frame": frame}

    def _draw(self, tab: str, location: FrameLocation, before: Drawing | None, drawing: Drawing | None) -> UndoStep:
        """Store a drawing, and return the step that undoes it."""
        self._store(location, drawing)
        self._last_edits[location] = tab, self._revision
        return UndoStep(location, before, self._read_project_drawing(location))

    def _store(self, location: FrameLocation, drawing: Drawing | None) -> None:
        try:
            set_drawing(self.project, self._videos[location.video].name, location.frame, drawing)
        finally:
            self._invalidate(location.video)

    # -- Preview masks for boxes and clicks ----------------------------------------------------------------------------

    def segment(self, video: int, frame: int) -> None:
        """Compute the masks of the clicks and boxes on a frame. An ambiguous click is removed, and raises an error."""
        if notice := self._segment(FrameLocation(video, frame)):
            raise DataError(notice)

    def _segment(self, location: FrameLocation) -> str:
        """Compute the preview masks of a frame. Remove its ambiguous clicks, and return a message about them."""
        name = self._get_video(*location).name
        frame = location.frame
        notice = ""
        # The drawing is read again in each round, since withdrawing a click changes it.
        while marks := self._list_pending_prompts(location, self.project.drawing(name, frame)):
            try:
                runs = to_runs(propagation.preview_mask(self.project, name, frame, marks[0]))
                self._previews.setdefault(location, {})[hash_prompt(marks[0])] = runs
            except VagueClickError:
                notice = (
                    f"The click on frame {frame} selects most of the image, so it was not kept. "
                    "Drag a box around the object."
                )
                if not self._withdraw_click(location, marks[0]):
                    raise
        return notice

    def _list_pending_prompts(self, location: FrameLocation, drawing: Drawing | None) -> list[ObjectMark]:
        """Return the boxes and clicks of a drawing that have no preview mask yet."""
        previews = self._previews.get(location, {})
        return [mark for mark in _list_prompts(drawing) if hash_prompt(mark) not in previews]

    def _withdraw_click(self, location: FrameLocation, refused: ObjectMark) -> bool:
        """Remove a mark's last click, also from the undo history. Return False if it is in the user's source files."""
        with self._lock:
            canvas = self._load_canvas(*location)
            digest = hash_prompt(refused)
            mark = next((mark for mark in _list_prompts(canvas.project_drawing) if hash_prompt(mark) == digest), None)
            if canvas.project_drawing is None or mark is None:
                # The mark was not drawn here: it is either in the source files, or has been removed in the meantime.
                return digest not in map(hash_prompt, _list_prompts(canvas.merged_drawing))
            drawing = withdraw_click(canvas.project_drawing, mark)
            self._store(location, drawing)
            self._history.amend_edit(location, canvas.project_drawing, drawing)
            return True

    # -- Changes to the list of classes --------------------------------------------------------------------------------

    def add_class(self, name: str) -> Json:
        """Add a class unless it exists, and return its label."""
        with self._lock:
            old_labels = range(1, len(self.project.classes) + 1)
            label = add_class(self.project, name)
            if label not in old_labels:
                self._convert_history(lambda drawing, _: drawing.convert_to_marks(old_labels))
            return {"label": label}

    def rename_class(self, name: str, label: int, revision: int | None = None) -> None:
        """Give a class another name."""
        with self._lock:
            self._require_current_labels(revision)
            other = self.project.folder.find_label(name)
            if other not in (0, label):  # the two classes may be merged
                with self._removing_class(label, other):
                    rename_class(self.project, label, name)
                return
            rename_class(self.project, label, name)
            self._revision += 1

    def delete_class(self, label: int, revision: int | None = None) -> Json:
        """Remove a class from all videos, and return the folder with the backup of the drawings."""
        with self._lock, self._removing_class(label):
            self._require_current_labels(revision)
            return {"backup": str(delete_class(self.project, label))}

    def _require_current_labels(self, revision: int | None) -> None:
        """Reject a request that was made before the classes were last renumbered."""
        if revision is not None and revision < self._renumbered_at:
            raise DataError("A class has just been deleted. Look at the page, and try again.")

    @contextmanager
    def _removing_class(self, label: int, into: int = 0) -> Iterator[None]:
        """Wrap the deletion of a class, or its merge ``into`` another, and renumber the undo history afterwards."""
        if self.propagation_worker.is_running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you delete a class.")
        yield
        label_mapping = build_label_mapping(label, into)

        def renumber(drawing: Drawing, size: Size) -> Drawing | None:
            renumbered = drawing.renumber(label_mapping) if self.project.classes else None
            return renumbered and renumbered.complete(len(self.project.classes), size)

        self._convert_history(renumber)
        self._renumbered_at = self._revision

    def _convert_history(self, convert: Callable[[Drawing, Size], Drawing | None]) -> None:
        """Apply a change of the classes to the undo and redo stacks, as it was applied to the stored drawings."""
        self._revision += 1
        self._video_list.invalidate_all()
        self._statuses.clear()

        def convert_step(step: UndoStep) -> UndoStep:
            size = self._videos[step.location.video].size
            drawing = step.drawing and convert(step.drawing, size)
            expected = step.expected and convert(step.expected, size)
            return UndoStep(step.location, drawing, expected)

        self._history.map_steps(convert_step)

    # -- Whole videos --------------------------------------------------------------------------------------------------

    def follow(self, video: int) -> None:
        """Start propagating a video in the background."""
        name = self._get_video(video).name
        if not self.project.keyframes(name) and self._load_status(video).is_current:
            raise DataError("Nothing is drawn yet. Click or box the object on one frame of this video first.")
        self.propagation_worker.start(
            self.project,
            name,
            lambda frame: self._segment(FrameLocation(video, frame)),
            lambda: self._invalidate(video),
        )

    def discard_proposal(self, video: int) -> None:
        """Remove the masks that a trained model has proposed for a video."""
        if self.propagation_worker.is_running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you discard masks.")
        proposing.discard_proposal(self.project, self._get_video(video).name)
        self._invalidate(video)

    def save(self) -> Json:
        """Update the data set as far as possible without running SAM 2, and return a summary of it."""
        with self._lock:
            for index, video in enumerate(self._videos):
                if not self._load_status(index).is_current and not self.propagation_worker.is_propagating(video.name):
                    propagation.update_masks(self.project, video.name)
                    self._invalidate(index)
            plans = {video.name: self._load_status(number).plan for number, video in enumerate(self._videos)}
            stale = [
                video.name for number, video in enumerate(self._videos) if not self._load_status(number).is_current
            ]
        return save_data_set(self.project, plans, stale)

    # -- Loading and caching -------------------------------------------------------------------------------------------

    def _get_video(self, video: int, frame: int = 0) -> ProjectVideo:
        if not (0 <= video < len(self._videos) and 0 <= frame < self._videos[video].frames):
            raise DataError(f"There is no frame {frame} of video {video}. Reload the page.")
        return self._videos[video]

    def _load_canvas(self, video: int, frame: int) -> Canvas:
        """Return a frame as the page shows it. Changes that other programs have made to it are taken over first."""
        project = self.project
        name = self._get_video(video, frame).name
        location = FrameLocation(video, frame)
        self._adopt_edited_mask(location)
        status = self._load_status(video)
        merged_drawing = project.drawing(name, frame)
        keyframe = status.plan.keyframes.get(frame)
        cached_digest = keyframe.digest if keyframe else ""
        if hash_drawing(merged_drawing) != cached_digest:  # another program has changed the drawing
            self._invalidate(video)
            status = self._load_status(video)
            keyframe = status.plan.keyframes.get(frame)
        predicted = project.read_predicted(name, frame, status.plan)
        if not status.is_current:
            for label, mask in sorted(self._collect_unsaved_masks(location, merged_drawing).items()):
                predicted = predicted.reshape_class(label, mask)
        return Canvas(
            project_drawing=self._read_project_drawing(location),
            merged_drawing=merged_drawing,
            settled=keyframe.settled if keyframe else frozenset(),
            layers=status.coverage.derive_mask(keyframe, merged_drawing, predicted).layers,
            aspect=self._videos[video].case.shown_aspect,
            num_classes=len(project.classes),
        )

    def _adopt_edited_mask(self, location: FrameLocation) -> None:
        """If a frame's mask file was edited in an image editor, convert the video's edited masks to drawings."""
        name = self._videos[location.video].name
        store = self.project.store(name)
        if store.read_edited_mask(location.frame, store.record().checksums) is not None:
            adopt_edits(self.project, name)
            self._invalidate(location.video)

    def _collect_unsaved_masks(self, location: FrameLocation, drawing: Drawing | None) -> dict[int, Array]:
        """Return a frame's predicted masks that are newer than the stored ones: previews, and live tracking results."""
        video = self._videos[location.video]
        previews = self._previews.get(location, {})
        masks: dict[int, Array] = {}
        for mark in _list_prompts(drawing):
            if runs := previews.get(hash_prompt(mark)):
                masks[mark.label] = from_runs(runs, video.size) | masks.get(mark.label, False)
        for (frame, label), runs in self.propagation_worker.get_live_masks(video.name).items():
            if frame == location.frame and label not in masks:
                masks[label] = from_runs(runs, video.size)
        return masks

    def _read_project_drawing(self, location: FrameLocation) -> Drawing | None:
        """Return what was drawn on a frame in this project, without the annotation in the user's source files."""
        stored = self.project.store(self._videos[location.video].name).read_drawing(location.frame)
        return stored.drawing if stored else None

    def _load_status(self, video: int) -> VideoStatus:
        """Return the state of a video, which is computed on first use and cached until the video changes."""
        with self._lock:
            if video not in self._statuses:
                self._statuses[video] = compute_status(self.project, self._get_video(video).name)
            return self._statuses[video]

    def _invalidate(self, video: int) -> None:
        """Register a change of a video: increase the revision, and drop what is cached about the video."""
        with self._lock:
            self._revision += 1
            self._video_list.invalidate(video)
            self._statuses.pop(video, None)


def _list_prompts(drawing: Drawing | None) -> list[ObjectMark]:
    return [mark for mark in drawing.marks if mark.is_prompt] if drawing else []


def _describe_class(canvas: Canvas, label: int, is_absent: bool, is_pending: bool) -> Json:
    """Describe one class of a frame for the page.

    Returns:
        ``origin``: where its mask comes from.
        ``runs``: its visible pixels.
        ``whole``: these, and its pixels that other classes cover.
        ``settled``: whether it is outlined or marked absent, and so needs no prediction.
        ``pending``: whether it waits for `Editor.segment`.
        ``points``, ``boxes``: its prompts, shifted by half a pixel into the page's coordinates.
        ``own``: whether it was annotated in this project, rather than only in the user's source files.
    """
    prompts = [mark for mark in _list_prompts(canvas.merged_drawing) if mark.label == label]
    is_shown = label in canvas.layers.labels
    if label in canvas.outlined:
        origin = "drawn"
    elif prompts:
        origin = "prompted"
    elif is_absent:
        origin = "absent"
    else:
        origin = "model" if is_shown else "none"
    clicks = (click for mark in prompts for click in zip(mark.points, mark.positive, strict=True))
    return {
        "origin": origin,
        "runs": to_runs(canvas.layers.label_map == label) if is_shown else None,
        "whole": to_runs(canvas.layers.find_full_mask(label)) if is_shown else None,
        "settled": label in canvas.settled,
        "pending": is_pending,
        "points": [(x + 0.5, y + 0.5, inside) for (x, y), inside in clicks],
        "boxes": [[edge + 0.5 for edge in mark.box] for mark in prompts if mark.box],
        "own": canvas.project_drawing is not None and not canvas.project_drawing.find_unknown([label]),
    }
