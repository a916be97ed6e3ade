"""The logic behind the annotation page: applies edits with undo and redo, and describes the project as JSON data.

``routes.py`` calls one `Editor` for all browser tabs, and `Project` stores the results. A typical exchange is::

    edit      the user clicks on an object, and the click is stored in the frame's drawing
    frame     the page gets the frame's masks, in which that of the clicked class is "pending"
    segment   SAM 2 computes a preview mask for the click, which is kept only in memory
    follow    a background thread propagates the drawings to all frames, while the page polls `Editor.state`

A *drawing* is the manual annotation of one frame, and a *prompt* is a box or clicks in it. The page refers to videos
by their index, and calls propagating *following*.

Every change increases a *revision* counter. An edit carries the revision that its tab last saw, by which conflicting
edits from several tabs are detected.
"""

from collections.abc import Callable
from typing import NamedTuple

from medvid.media.text import hide_text
from medvid.prediction.colours import palette, to_hex
from medvid_annotate import propagation, proposing
from medvid_annotate.classes import add_class, build_label_mapping, delete_class, rename_class
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.hashes import hash_drawing, hash_prompt
from medvid_annotate.drawings.layering import complete_drawing, renumber_drawing
from medvid_annotate.layers import Size
from medvid_annotate.page.edits import Edit, withdraw_click
from medvid_annotate.page.frame_cache import PageFrameCache
from medvid_annotate.page.frames import FrameLoader, Json, list_prompts
from medvid_annotate.page.history import FrameLocation, History, UndoStep
from medvid_annotate.page.saving import save_data_set
from medvid_annotate.page.timeline import describe_status
from medvid_annotate.page.videos import PageVideos
from medvid_annotate.page.worker import PropagationWorker, describe_error
from medvid_annotate.project import Project
from medvid_annotate.tracking import VagueClickError
from medvid_core.errors import DataError

_DEFAULT_FPS = 15


class _LastEdit(NamedTuple):
    """The tab that changed a frame last, and the revision after that change."""

    tab: str
    revision: int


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
        self._videos = PageVideos(project)
        self._frames = FrameLoader(self._videos, self.propagation_worker)
        self._image_cache = PageFrameCache()
        self._history = History()
        # To detect requests that were made with an outdated view:
        self._last_edits: dict[FrameLocation, _LastEdit] = {}
        self._last_deletion_revision = 0  # the revision at which a class was last deleted

    # -- What the page reads -------------------------------------------------------------------------------------------

    def state(self, tab: str, video: int) -> Json:
        """Return what the page polls: classes, videos, frames to review, progress, and the timeline of one video."""
        job = self.propagation_worker.state()
        classes = self.project.classes
        colours = palette(len(classes) + 1)
        with self._videos.lock:
            return {
                "folder": self.project.out.name,
                "revision": self._videos.revision,
                "classes": [{"name": name, "colour": to_hex(colours[label])} for label, name in enumerate(classes, 1)],
                **self._describe_timeline(video),
                **self._videos.video_list.describe(),
                "undo": bool(self._history.undo_stacks.get(tab)),
                "redo": bool(self._history.redo_stacks.get(tab)),
                "job": job,
            }

    def _describe_timeline(self, video: int) -> Json:
        """Return the entries of `state` for the open video: a letter for each frame, and a line of advice.

        ``timeline.py`` lists the letters, such as "u" for unlabelled and "m" for model-labelled.
        """
        open_video = self._videos.get(video)
        try:
            status = self._videos.load_status(video)
            letters = status.frame_letters
            advice = describe_status(status)
            is_proposed = bool(status.plan.proposed)
        except DataError as error:  # the other videos can still be worked on
            letters = "u" * open_video.frames
            advice = describe_error(error)
            is_proposed = False
        # A running propagation has written no masks yet, but the frames that it has reached show as model-labelled.
        reached = {frame for frame, _ in self.propagation_worker.get_live_masks(open_video.name)}
        letters = "".join("m" if letter == "u" and frame in reached else letter for frame, letter in enumerate(letters))
        return {"proposed": is_proposed, "origins": letters, "advice": advice}

    def video(self, video: int) -> Json:
        """Return the shape and the rate of a video."""
        height, width = self._videos.get(video).size
        case = self._videos.get(video).case
        return {"width": width, "height": height, "aspect": case.shown_aspect, "fps": case.fps or _DEFAULT_FPS}

    def image(self, video: int, frame: int) -> bytes:
        """Return a frame as a PNG file."""
        case = self._videos.get(video, frame).case
        return self._image_cache.encode_png(video, hide_text(case).streams["video"], frame, case.frames)

    def frame(self, video: int, frame: int) -> Json:
        """Return the masks, clicks and boxes of a frame; see `FrameLoader.describe`."""
        return self._frames.describe(FrameLocation(video, frame))

    # -- Edits, undo and redo ------------------------------------------------------------------------------------------

    def edit(self, edit: Edit, video: int, frame: int) -> None:
        """Apply a tool to a frame, and store the result."""
        location = FrameLocation(video, frame)
        with self._videos.lock:
            self._require_current_labels(edit.revision)
            canvas = self._frames.load_canvas(location)
            last = self._last_edits.get(location)
            has_unseen_change = last is not None and last.tab != edit.tab and last.revision > edit.revision
            if has_unseen_change and not canvas.is_additive(edit):
                raise DataError("This frame has just been changed in another tab. Look at it, and try again.")
            undo_step = self._replace_drawing(
                edit.tab, location, old=canvas.project_drawing, new=canvas.apply_edit(edit)
            )
            self._history.record_edit(edit.tab, undo_step)

    def undo_or_redo(self, tab: str, is_undo: bool) -> Json:
        """Undo or redo the last edit of a tab, and return where it was."""
        with self._videos.lock:
            undo_stack = self._history.undo_stacks[tab]
            redo_stack = self._history.redo_stacks[tab]
            steps = undo_stack if is_undo else redo_stack
            reverse_steps = redo_stack if is_undo else undo_stack
            if not steps:
                raise DataError(f"There is nothing to {'undo' if is_undo else 'redo'}.")
            step = steps.pop()
            drawing = self._frames.load_canvas(step.location).project_drawing
            video, frame = step.location
            if hash_drawing(drawing) != hash_drawing(step.expected):
                frame_label = f"Frame {frame} of {self._videos.selected[video].name}"
                raise DataError(f"{frame_label} has since been changed in another tab or program, and stays as it is.")
            reverse_steps.append(self._replace_drawing(tab, step.location, old=drawing, new=step.drawing))
            return {"video": video, "frame": frame}

    def _replace_drawing(self, tab: str, location: FrameLocation, old: Drawing | None, new: Drawing | None) -> UndoStep:
        """Store a frame's new drawing, and return the step that restores the old one."""
        self._videos.write_drawing(location, new)
        self._last_edits[location] = _LastEdit(tab, self._videos.revision)
        return UndoStep(location, drawing=old, expected=self._videos.read_project_drawing(location))

    # -- Preview masks for boxes and clicks ----------------------------------------------------------------------------

    def segment(self, video: int, frame: int) -> None:
        """Compute the masks of the clicks and boxes on a frame. An ambiguous click is removed, and raises an error."""
        if notice := self._compute_previews(FrameLocation(video, frame)):
            raise DataError(notice)

    def _compute_previews(self, location: FrameLocation) -> str:
        """Compute the preview masks of a frame. Remove its ambiguous clicks, and return a message about them."""
        name = self._videos.get(*location).name
        notice = ""
        while True:
            drawing = self.project.drawing(name, location.frame)  # read again, since withdrawing a click changes it
            pending_prompts = self._frames.list_pending_prompts(location, drawing)
            if not pending_prompts:
                return notice
            prompt = pending_prompts[0]
            try:
                self._frames.compute_preview(location, prompt)
            except VagueClickError:
                notice = (
                    f"The click on frame {location.frame} selects most of the image, so it was not kept. "
                    "Drag a box around the object."
                )
                is_withdrawn = self._withdraw_click(location, prompt)
                if not is_withdrawn:
                    raise

    def _withdraw_click(self, location: FrameLocation, refused: ObjectMark) -> bool:
        """Remove a mark's last click, also from the undo history. Return False if it is in the user's source files."""
        with self._videos.lock:
            canvas = self._frames.load_canvas(location)
            digest = hash_prompt(refused)
            mark = next((mark for mark in list_prompts(canvas.project_drawing) if hash_prompt(mark) == digest), None)
            if canvas.project_drawing is None or mark is None:
                # The mark was not drawn here: it is either in the source files, or has been removed in the meantime.
                return digest not in map(hash_prompt, list_prompts(canvas.merged_drawing))
            drawing = withdraw_click(canvas.project_drawing, mark)
            self._videos.write_drawing(location, drawing)
            self._history.amend_edit(location, canvas.project_drawing, drawing)
            return True

    # -- Changes to the list of classes --------------------------------------------------------------------------------

    def add_class(self, name: str) -> Json:
        """Add a class unless it exists, and return its label."""
        with self._videos.lock:
            old_labels = range(1, len(self.project.classes) + 1)
            label = add_class(self.project, name)
            if label not in old_labels:
                self._convert_history(lambda drawing, _: drawing.convert_to_marks(old_labels))
            return {"label": label}

    def rename_class(self, name: str, label: int, revision: int | None = None) -> None:
        """Give a class another name."""
        with self._videos.lock:
            self._require_current_labels(revision)
            other_label = self.project.folder.find_label(name)  # 0 if no class has that name
            is_name_taken = other_label not in (0, label)
            if is_name_taken:  # renaming then merges the two classes, or fails
                self._require_idle_worker()
                rename_class(self.project, label, name)
                self._renumber_history(deleted=label, into=other_label)
            else:
                rename_class(self.project, label, name)
                self._videos.revision += 1

    def delete_class(self, label: int, revision: int | None = None) -> Json:
        """Remove a class from all videos, and return the folder with the backup of the drawings."""
        with self._videos.lock:
            self._require_idle_worker()
            self._require_current_labels(revision)
            backup = delete_class(self.project, label)
            self._renumber_history(deleted=label)
            return {"backup": str(backup)}

    def _require_current_labels(self, revision: int | None) -> None:
        """Reject a request that was made before the classes were last renumbered."""
        if revision is not None and revision < self._last_deletion_revision:
            raise DataError("A class has just been deleted. Look at the page, and try again.")

    def _require_idle_worker(self) -> None:
        """Refuse to delete a class during a propagation."""
        if self.propagation_worker.is_running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you delete a class.")

    def _renumber_history(self, deleted: int, into: int = 0) -> None:
        """Give the undo and redo stacks the new labels, after a class was deleted or merged ``into`` another."""
        label_mapping = build_label_mapping(deleted, into)
        num_classes = len(self.project.classes)

        def renumber(drawing: Drawing, size: Size) -> Drawing | None:
            if num_classes == 0:
                return None
            renumbered = renumber_drawing(drawing, label_mapping)
            return None if renumbered is None else complete_drawing(renumbered, num_classes, size)

        self._convert_history(renumber)
        self._last_deletion_revision = self._videos.revision

    def _convert_history(self, convert: Callable[[Drawing, Size], Drawing | None]) -> None:
        """Apply a change of the classes to the undo and redo stacks, as it was applied to the stored drawings."""
        self._videos.invalidate_all()

        def convert_step(step: UndoStep) -> UndoStep:
            size = self._videos.selected[step.location.video].size
            drawing = None if step.drawing is None else convert(step.drawing, size)
            expected = None if step.expected is None else convert(step.expected, size)
            return UndoStep(step.location, drawing, expected)

        self._history.map_steps(convert_step)

    # -- Whole videos --------------------------------------------------------------------------------------------------

    def follow(self, video: int) -> None:
        """Start propagating a video in the background."""
        name = self._videos.get(video).name
        if not self.project.keyframes(name) and self._videos.load_status(video).is_current:
            raise DataError("Nothing is drawn yet. Click or box the object on one frame of this video first.")
        self.propagation_worker.start(
            self.project,
            name,
            withdraw=lambda frame: self._compute_previews(FrameLocation(video, frame)),
            on_end=lambda: self._videos.invalidate(video),
        )

    def discard_proposal(self, video: int) -> None:
        """Remove the masks that a trained model has proposed for a video."""
        if self.propagation_worker.is_running:
            raise DataError("A video is being followed. Wait for it, or stop it, before you discard masks.")
        proposing.discard_proposal(self.project, self._videos.get(video).name)
        self._videos.invalidate(video)

    def save(self) -> Json:
        """Update the data set as far as possible without running SAM 2, and return a summary of it."""
        videos = self._videos
        with self._videos.lock:
            for index, video in enumerate(videos.selected):
                if not videos.load_status(index).is_current and not self.propagation_worker.is_propagating(video.name):
                    propagation.update_masks(self.project, video.name)
                    videos.invalidate(index)
            statuses = {video.name: videos.load_status(index) for index, video in enumerate(videos.selected)}
        plans = {name: status.plan for name, status in statuses.items()}
        stale = [name for name, status in statuses.items() if not status.is_current]
        return save_data_set(self.project, plans, stale)
