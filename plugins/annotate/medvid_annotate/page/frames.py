"""Assemble the masks that the page shows on a frame, and describe them as JSON data.

A *drawing* is the manual annotation of one frame, and a *prompt* is a box or clicks in it. A class without a manual
outline shows the first of these predictions that exists:

1. A *preview*: SAM 2's mask for a prompt on this frame, which is kept only in memory. Until then, it is *pending*.
2. A *live mask* from the propagation that is running in the background.
3. The stored prediction of the last propagation. If the video's masks are up to date, only this one is used.

Masks are sent as run lengths (*runs*, see ``pixels.py``).
"""

from typing import Any

from medvid_annotate import propagation
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.hashes import hash_drawing, hash_prompt
from medvid_annotate.final_masks import read_predicted
from medvid_annotate.page.edits import Canvas
from medvid_annotate.page.history import FrameLocation
from medvid_annotate.page.pixels import from_runs, to_runs
from medvid_annotate.page.videos import PageVideos
from medvid_annotate.page.worker import PropagationWorker
from medvid_core.arrays import Array

Json = dict[str, Any]


class FrameLoader:
    """Loads the frames of the page's videos, and keeps their previews."""

    def __init__(self, videos: PageVideos, propagation_worker: PropagationWorker) -> None:
        self._videos = videos
        self._project = videos.project
        self._propagation_worker = propagation_worker
        # By frame, and then by `hash_prompt`: the runs of a preview.
        self._previews: dict[FrameLocation, dict[str, list[int]]] = {}

    def describe(self, location: FrameLocation) -> Json:
        """Return the masks, clicks and boxes of a frame for the page.

        Returns:
            ``layers``: an entry for each class; see `_describe_class`.
            ``drawn``: whether the mask is entirely manual.
            ``open``: the labels whose masks on this frame still depend on the model.
            ``doubt``: why the frame is uncertain; empty if it is not.
            ``revision``: the present value of `PageVideos.revision`.
        """
        with self._videos.lock:
            canvas = self.load_canvas(location)
            status = self._videos.load_status(location.video)
            revision = self._videos.revision
        is_drawn = status.frame_letters[location.frame] == "d"  # ``timeline.py`` lists the letters
        is_uncertain = status.frame_letters[location.frame] == "?"
        uncertainty_reason = ""
        if is_uncertain:
            _, uncertainty_reason = status.uncertainties[location.frame]
        absent_labels = status.coverage.absent if is_drawn else frozenset()
        pending_prompts = [] if status.is_current else self.list_pending_prompts(location, canvas.merged_drawing)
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
            "doubt": uncertainty_reason,
            "revision": revision,
        }

    def load_canvas(self, location: FrameLocation) -> Canvas:
        """Return a frame as the page shows it. Changes that other programs have made to it are taken over first."""
        frame = location.frame
        video = self._videos.get(location.video, frame)
        self._videos.adopt_edited_mask(location)
        status = self._videos.load_status(location.video)
        merged_drawing = self._project.drawing(video.name, frame)
        keyframe = status.plan.keyframes.get(frame)  # a summary of the drawing when the status was cached
        cached_digest = keyframe.digest if keyframe else ""
        if hash_drawing(merged_drawing) != cached_digest:  # another program has changed the drawing
            self._videos.invalidate(location.video)
            status = self._videos.load_status(location.video)
            keyframe = status.plan.keyframes.get(frame)

        predicted = read_predicted(self._project, video.name, frame, status.plan)
        if not status.is_current:
            for label, mask in sorted(self._collect_unsaved_masks(location, merged_drawing).items()):
                predicted = predicted.reshape_class(label, mask)
        return Canvas(
            project_drawing=self._videos.read_project_drawing(location),
            merged_drawing=merged_drawing,
            settled=keyframe.settled if keyframe else frozenset(),
            layers=status.coverage.derive_mask(keyframe, merged_drawing, predicted).layers,
            aspect=video.case.shown_aspect,
            num_classes=len(self._project.classes),
        )

    def _collect_unsaved_masks(self, location: FrameLocation, drawing: Drawing | None) -> dict[int, Array]:
        """Return the previews and the live masks of a frame, by label."""
        video = self._videos.selected[location.video]
        previews = self._previews.get(location, {})
        masks: dict[int, Array] = {}
        for mark in list_prompts(drawing):
            if runs := previews.get(hash_prompt(mark)):
                masks[mark.label] = from_runs(runs, video.size) | masks.get(mark.label, False)
        for (frame, label), runs in self._propagation_worker.get_live_masks(video.name).items():
            if frame == location.frame and label not in masks:
                masks[label] = from_runs(runs, video.size)
        return masks

    def list_pending_prompts(self, location: FrameLocation, drawing: Drawing | None) -> list[ObjectMark]:
        """Return the boxes and clicks of a drawing that have no preview yet."""
        previews = self._previews.get(location, {})
        return [mark for mark in list_prompts(drawing) if hash_prompt(mark) not in previews]

    def compute_preview(self, location: FrameLocation, prompt: ObjectMark) -> None:
        """Run SAM 2 on a box or clicks, and keep its mask. VagueClickError: the clicks select most of the image."""
        name = self._videos.selected[location.video].name
        runs = to_runs(propagation.preview_mask(self._project, name, location.frame, prompt))
        self._previews.setdefault(location, {})[hash_prompt(prompt)] = runs


def list_prompts(drawing: Drawing | None) -> list[ObjectMark]:
    """Return the marks of a drawing that are boxes or clicks."""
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
    prompts = [mark for mark in list_prompts(canvas.merged_drawing) if mark.label == label]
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
