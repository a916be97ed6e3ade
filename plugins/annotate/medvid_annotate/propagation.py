"""Propagate a video's drawings to all of its frames: run the missing passes of SAM 2, and write the merged masks.

A *drawing* is the manual annotation of a frame, and a *pass* tracks the objects of one such keyframe in one direction.
`propagate_video` takes three steps:

1. It gets the video's `PropagationPlan`, which lists the passes.
2. It runs those whose results are not cached. A cache file is named by a hash of the pass's inputs, so after a
   correction, the passes of the other keyframes are reused.
3. It blends the passes into a mask for each frame, and writes these.

The project's lock is released while SAM 2 runs, so the user can go on drawing. The steps therefore repeat until the
masks match the drawings.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from pathlib import Path

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.fusion import Fusion
from medvid_annotate.layers import ClassLayers
from medvid_annotate.masks import FrameMask
from medvid_annotate.plan import PropagationPlan, hash_drawing
from medvid_annotate.project import Project
from medvid_annotate.tracking import (
    BufferedFrameReader,
    PassReader,
    TrackingResult,
    count_pass_frames,
    track_objects,
    write_pass,
)
from medvid_core.arrays import Array
from medvid_core.errors import StoppedError

MaskCallback = Callable[[int, int, dict[int, Array]], object]
"""Called with a frame's index, its distance from the keyframe, and the mask of each tracked class, by label."""


class _EditedError(Exception):
    """Someone has edited a mask while the masks of its video were being replaced."""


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
        DataError: another process is propagating this video. MedvidError: SAM 2 cannot be loaded.
    """
    with project.reserve(video), suppress(StoppedError):
        while True:  # ends once the masks are up to date; a drawing may change during any round
            with project.lock:
                project.adopt_edits(video)
                project.forget_changed_frames(video)
                plan = project.plan(video)
                if project.is_current(video, plan):
                    return True
                pending = list_pending_passes(project, video, plan)
                if not pending:
                    _write_masks(project, video, plan)
                    continue
            _run_passes(project, video, plan, pending, progress, cancelled, watch)
    return False


def update_masks(project: Project, video: str) -> None:
    """Bring the masks of a video up to date if that needs no SAM 2, and otherwise those of its keyframes."""
    with project.lock:
        project.adopt_edits(video)
        plan = project.plan(video)
        if plan.is_empty or project.is_current(video, plan):
            return
        if list_pending_passes(project, video, plan) or project.have_video_files_changed(video):
            project.update_keyframes(video, plan)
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
    (result,) = track_objects(
        project.tracker.load(), BufferedFrameReader(project.videos[video].case, size, frames), frames, drawing
    )
    return result.masks([mark.track], size)[mark.label]


def list_pending_passes(project: Project, video: str, plan: PropagationPlan) -> list[range]:
    """Return the frame range of each pass whose results are not cached yet."""
    lengths = {start: count_pass_frames(_find_pass_file(project, video, plan, *start)) for start in plan.passes}
    return [frames for start, frames in plan.passes.items() if lengths[start] < len(frames)]


def _find_pass_file(project: Project, video: str, plan: PropagationPlan, frame: int, direction: int) -> Path:
    """Return the cache file of a pass. Its name is a hash of the pass's inputs."""
    keyframe = plan.keyframes[frame]
    work = project.store(video).cache_folder
    # Up to release 0.9.0, the name was a hash of the whole drawing. Such a file is reused unless classes overlap.
    by_drawing = work / f"{project.hash_inputs(video, frame, direction, keyframe.digest)}.zip"
    if not keyframe.occlusions and by_drawing.exists():
        return by_drawing
    return work / f"{project.hash_inputs(video, frame, direction, keyframe.prompt_digest)}.zip"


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
    done = 0

    def report_steps(results: Iterator[TrackingResult], frames: range) -> Iterator[TrackingResult]:
        nonlocal done
        for step, result in enumerate(results):
            if watch:
                watch(frames[step], step, result.masks(plan.keyframes[frames.start].present, size))
            done += 1
            progress(done, total_frames)
            if cancelled():
                raise StoppedError
            yield result

    progress(0, total_frames)
    for frames in passes:
        drawing = project.drawing(video, frames.start)
        if drawing is None or hash_drawing(drawing) != plan.keyframes[frames.start].digest:
            return
        images = BufferedFrameReader(project.videos[video].case, size, frames)
        results = report_steps(track_objects(model, images, frames, drawing), frames)
        write_pass(_find_pass_file(project, video, plan, frames.start, frames.step), results)


def _write_masks(project: Project, video: str, plan: PropagationPlan) -> None:
    """Rewrite all masks of a video from its cached passes. It stops at a file that has just been edited by hand."""
    store = project.store(video)
    case = project.videos[video].case
    files = {start: _find_pass_file(project, video, plan, *start) for start in plan.passes}
    pass_reader = PassReader(files)
    old_record = store.record()
    proposal = project.proposal(video)
    coverage = project.find_planned_coverage(video, plan)
    proposed = proposal.read() if proposal else repeat(None)
    fusion = Fusion(plan, store.size, pass_reader.read)
    empty_layers = ClassLayers.from_masks({}, store.size)
    uncertainties = {}

    def predict(frame: int) -> ClassLayers:
        """Return a frame's predicted layers, and record its uncertainty. Call it for each frame in ascending order."""
        predicted, uncertainty, reason = fusion.predict(frame, coverage.known, next(proposed))
        uncertainties[frame] = f"{round(uncertainty, 4)} {reason}"
        pass_reader.release(lambda start: frame + 1 in plan.passes[start])
        if frame not in plan.keyframes:
            return predicted
        # A class that is outlined here is not predicted again. Its earlier prediction is kept in the file, so that it
        # can be restored if the outline is undone or removed.
        old_prediction = project.read_predicted(video, frame, plan, old_record).select(plan.keyframes[frame].settled)
        return old_prediction.replace_classes(predicted)

    def derive_masks() -> Iterator[tuple[int, FrameMask]]:
        has_predictions = bool(plan.tracks or proposal)  # otherwise, only the keyframes get masks
        frames = range(case.frames) if has_predictions else plan.keyframes
        for frame in frames:
            predicted = predict(frame) if has_predictions else empty_layers
            mask = project.derive_mask(video, frame, plan, coverage, predicted)
            if store.read_edited_mask(frame, old_record.checksums) is not None:
                raise _EditedError
            yield frame, mask
        old_frames = {*store.list_masked_frames(), *old_record.drawn, *old_record.model_labelled}
        for frame in old_frames.difference(uncertainties, plan.keyframes):  # their masks are removed
            yield frame, coverage.derive_mask(None, None, empty_layers)

    store.update_record(unfinished=True)
    try:
        store.write_masks(
            derive_masks(),
            coverage.unknown,
            unfinished=False,
            has_old_labels=False,
            key=project.hash_plan(video, plan),
            recording=case.recording,
            **project.find_files(video).describe(),
            model=project.tracker.identity,
            doubts=uncertainties,
        )
    except _EditedError:
        # The record stays unfinished. The caller's next round turns the edited file into a drawing, and starts again.
        return
    finally:
        pass_reader.close()
    # Remove the cached passes that the plan no longer uses.
    for path in set(store.cache_folder.glob("*.zip")).difference(files.values()):
        path.unlink()
    project.write_review()
