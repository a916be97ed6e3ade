"""Propagate a video's drawings to all of its frames: run the missing passes of SAM 2, and write the merged masks.

A *drawing* is the manual annotation of a frame, and that frame is a *keyframe*. A *pass* tracks the objects of one
keyframe in one direction. Its frames are a range that begins at the keyframe: ``range(6, 2, -1)`` tracks backwards from
keyframe 6 to frame 3. A *proposal* is a trained model's prediction for the whole video, which replaces the tracking of
its classes. A video's *record* is the JSON file that says how and from what its masks were made.

`propagate_video` takes three steps:

1. It gets the video's `PropagationPlan`, which lists the passes.
2. It runs the passes whose results are not cached. A cache file is named by a hash of the pass's inputs, so
   after a correction, the passes of the other keyframes are reused.
3. It blends the passes into a mask for each frame, and writes these.

The project's lock is released while SAM 2 runs, so the user can go on drawing. The steps therefore repeat until the
masks match the drawings.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from pathlib import Path

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.hashes import hash_drawing
from medvid_annotate.editing import adopt_edits, update_keyframes
from medvid_annotate.final_masks import derive_mask, find_planned_coverage, read_predicted
from medvid_annotate.frame_reader import BufferedFrameReader
from medvid_annotate.fusion import Fusion
from medvid_annotate.layers import ClassLayers
from medvid_annotate.masks import FrameMask
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.reviewing import write_review
from medvid_annotate.staleness import (
    drop_outdated_predictions,
    find_video_files,
    hash_inputs,
    hash_plan,
    have_video_files_changed,
    is_current,
)
from medvid_annotate.tracking import track_objects
from medvid_annotate.tracking_results import PassReader, TrackingResult, count_pass_frames, write_pass
from medvid_core.arrays import Array
from medvid_core.errors import StoppedError

MaskCallback = Callable[[int, int, dict[int, Array]], object]
"""Called with a frame's index, its distance from the keyframe, and the mask of each tracked class, by label."""


class _MaskEditedError(Exception):
    """Someone has changed a mask file in an image editor while the masks of its video were being replaced."""


def propagate_video(
    project: Project,
    video: str,
    progress: Callable[[int, int], object] = lambda done, total: None,
    cancelled: Callable[[], bool] = lambda: False,
    watch: MaskCallback | None = None,
) -> bool:
    """Give every frame of a video a mask, recomputing only what depends on changed drawings.

    Args:
        project: the video's project.
        video: its name.
        progress: called with the number of frames that SAM 2 has processed, and the total.
        cancelled: polled after every frame. On cancellation, finished passes are kept, and the masks stay as they were.
        watch: called with each frame's masks as they are computed, before the two directions are blended.

    Returns:
        Whether it finished without being cancelled.

    Raises:
        DataError: another process is propagating this video.
        MedvidError: SAM 2 cannot be loaded.
    """
    with project.reserve(video):
        try:
            while True:
                with project.lock:
                    adopt_edits(project, video)  # masks that were changed in an image editor become drawings
                    drop_outdated_predictions(project, video)  # clears the cache if the video's own files have changed
                    plan = build_plan(project, video)
                    if is_current(project, video, plan):
                        return True
                    pending_passes = list_pending_passes(project, video, plan)
                    if not pending_passes:
                        _write_masks(project, video, plan)
                if pending_passes:  # without the lock, so that the user can draw meanwhile
                    _run_passes(project, video, plan, pending_passes, progress, cancelled, watch)
        except StoppedError:
            return False


def update_masks(project: Project, video: str) -> None:
    """Update a video's masks without running SAM 2: all if every pass is cached, else only those of the keyframes."""
    with project.lock:
        adopt_edits(project, video)
        plan = build_plan(project, video)
        if plan.is_empty or is_current(project, video, plan):
            return
        needs_tracking = bool(list_pending_passes(project, video, plan)) or have_video_files_changed(project, video)
        if needs_tracking:
            update_keyframes(project, video, plan)
        else:
            propagate_video(project, video)


def preview_mask(project: Project, video: str, frame: int, mark: ObjectMark) -> Array:
    """Return the mask, bool [H,W], that SAM 2 predicts for a box or clicks; nothing is saved.

    Raises:
        VagueClickError: the clicks select most of the image.
    """
    size = project.store(video, frame).size
    drawing = Drawing((mark,))
    frames = range(frame, frame + 1)
    drawing.check(size, len(project.classes), f"{video}, frame {frame}")
    model = project.tracker.load()
    images = BufferedFrameReader(project.videos[video].case, size, frames)
    (result,) = track_objects(model, images, frames, drawing)
    return result.masks([mark.track], size)[mark.label]


def list_pending_passes(project: Project, video: str, plan: PropagationPlan) -> list[range]:
    """Return the frame range of each pass whose results are not cached yet."""
    return [
        frames
        for frames in plan.passes.values()
        if count_pass_frames(_find_pass_file(project, video, plan, frames)) < len(frames)
    ]


def _find_pass_file(project: Project, video: str, plan: PropagationPlan, frames: range) -> Path:
    """Return the cache file of the pass over these frames. Its name is a hash of the pass's inputs."""
    keyframe = plan.keyframes[frames.start]
    direction = frames.step
    cache_folder = project.store(video).cache_folder
    # Up to release 0.9.0, the name was a hash of the whole drawing. Such a file is reused unless classes overlap.
    legacy_file = cache_folder / f"{hash_inputs(project, video, frames.start, direction, keyframe.digest)}.zip"
    if not keyframe.occlusions and legacy_file.exists():
        return legacy_file
    return cache_folder / f"{hash_inputs(project, video, frames.start, direction, keyframe.prompt_digest)}.zip"


def _run_passes(
    project: Project,
    video: str,
    plan: PropagationPlan,
    passes: Sequence[range],
    progress: Callable[[int, int], object],
    cancelled: Callable[[], bool],
    watch: MaskCallback | None,
) -> None:
    """Run passes and cache their results. It stops early if a keyframe's drawing has changed since the plan."""
    size = project.videos[video].size
    model = project.tracker.load()
    total_frames = sum(map(len, passes))

    def report_each(results: Iterator[TrackingResult], frames: range, num_done_before: int) -> Iterator[TrackingResult]:
        """Yield the results of one pass unchanged, and call the three callbacks for each."""
        tracks = plan.keyframes[frames.start].present
        for distance, result in enumerate(results):
            if watch:
                watch(frames[distance], distance, result.masks(tracks, size))
            progress(num_done_before + distance + 1, total_frames)
            if cancelled():
                raise StoppedError
            yield result

    num_done = 0
    progress(num_done, total_frames)
    for frames in passes:
        drawing = project.drawing(video, frames.start)
        if drawing is None or hash_drawing(drawing) != plan.keyframes[frames.start].digest:
            return
        images = BufferedFrameReader(project.videos[video].case, size, frames)
        results = track_objects(model, images, frames, drawing)  # lazy: SAM 2 runs as write_pass consumes it
        write_pass(_find_pass_file(project, video, plan, frames), report_each(results, frames, num_done))
        num_done += len(frames)


def _write_masks(project: Project, video: str, plan: PropagationPlan) -> None:
    """Rewrite all masks of a video from its cached passes. It stops at a file that has just been edited by hand."""
    store = project.store(video)
    pass_files = {key: _find_pass_file(project, video, plan, frames) for key, frames in plan.passes.items()}
    pass_reader = PassReader(pass_files)
    builder = _MaskBuilder(project, video, plan, pass_reader)

    store.update_record(unfinished=True)
    try:
        store.write_masks(
            builder.build_masks(),
            builder.coverage.unknown,
            # The rest are entries of the record, which is saved after the last mask.
            unfinished=False,
            has_old_labels=False,
            key=hash_plan(project, video, plan),
            recording=project.videos[video].case.recording,
            **find_video_files(project, video).describe(),
            model=project.tracker.identity,
            doubts=builder.uncertainties,  # still empty here; it fills as the masks are built
        )
    except _MaskEditedError:
        # The record stays unfinished. The caller's next round turns the edited file into a drawing, and starts again.
        return
    finally:
        pass_reader.close()

    unused_pass_files = set(store.cache_folder.glob("*.zip")).difference(pass_files.values())
    for path in unused_pass_files:
        path.unlink()
    write_review(project)


class _MaskBuilder:
    """Builds a video's final masks from its drawings, its cached passes and its proposal, one frame at a time.

    Attributes:
        coverage: which classes the new masks hold, and which are absent or not yet annotated (``unknown``).
        uncertainties: for each frame that has been predicted so far, a text such as
            "0.31 SAM 2 is unsure of the outline".
    """

    def __init__(self, project: Project, video: str, plan: PropagationPlan, pass_reader: PassReader) -> None:
        self._project = project
        self._video = video
        self._plan = plan
        self._pass_reader = pass_reader
        self._store = project.store(video)
        self._old_record = self._store.record()
        self._proposal = project.proposal(video)
        self.coverage = find_planned_coverage(project, video, plan)
        self._fusion = Fusion(plan, self._store.size, pass_reader.read)
        self.uncertainties: dict[int, str] = {}

    def build_masks(self) -> Iterator[tuple[int, FrameMask]]:
        """Yield (frame, mask) for each new mask, and then an unlabelled mask for each old one that must be deleted."""
        no_prediction = ClassLayers.from_masks({}, self._store.size)
        if self._plan.tracks or self._proposal:
            predictions = self._predict_all_frames()
        else:  # there is nothing to predict, so only the keyframes get masks
            predictions = ((frame, no_prediction) for frame in self._plan.keyframes)

        new_frames = set()
        for frame, predicted in predictions:
            mask = derive_mask(self._project, self._video, frame, self._plan, self.coverage, predicted)
            if self._store.read_edited_mask(frame, self._old_record.checksums) is not None:
                raise _MaskEditedError
            new_frames.add(frame)
            yield frame, mask

        old_frames = {*self._store.list_masked_frames(), *self._old_record.drawn, *self._old_record.model_labelled}
        for frame in old_frames - new_frames:
            yield frame, self.coverage.derive_mask(keyframe=None, drawing=None, predicted=no_prediction)

    def _predict_all_frames(self) -> Iterator[tuple[int, ClassLayers]]:
        """Yield (frame, the predicted mask of each class) in ascending order, and fill `uncertainties`."""
        proposed_frames = self._proposal.read() if self._proposal else repeat(None)
        for frame in range(self._project.videos[self._video].frames):
            predicted, uncertainty, reason = self._fusion.predict(frame, self.coverage.known, next(proposed_frames))
            self.uncertainties[frame] = f"{round(uncertainty, 4)} {reason}"
            self._close_finished_passes(next_frame=frame + 1)
            if frame in self._plan.keyframes:
                predicted = self._keep_old_prediction(frame, predicted)
            yield frame, predicted

    def _close_finished_passes(self, next_frame: int) -> None:
        """Close the cache files of the passes that do not cover the next frame."""
        self._pass_reader.release(is_needed=lambda key: next_frame in self._plan.passes[key])

    def _keep_old_prediction(self, frame: int, predicted: ClassLayers) -> ClassLayers:
        """Add to a keyframe's prediction the earlier one of the classes that are outlined or marked absent on it.

        These classes are not predicted again. The mask file keeps their earlier prediction, so that it can be restored
        if the outline is undone or removed.
        """
        manual_labels = self._plan.keyframes[frame].settled
        old_prediction = read_predicted(self._project, self._video, frame, self._plan, self._old_record)
        return old_prediction.select(manual_labels).replace_classes(predicted)
