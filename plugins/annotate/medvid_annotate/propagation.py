"""Give every frame of a video a mask: run the passes of SAM 2 that are missing, and join them with the drawings."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from pathlib import Path

from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.fusion import Fusion
from medvid_annotate.layers import Layers
from medvid_annotate.masks import FrameMask
from medvid_annotate.plan import Plan, digest_of
from medvid_annotate.project import Project
from medvid_annotate.tracking import Found, Frames, PassReader, follow, pass_length, write_pass
from medvid_core.arrays import Array
from medvid_core.errors import StoppedError

Watcher = Callable[[int, int, dict[int, Array]], object]
"""It is given a frame, its distance from the keyframe, and the mask of each class that is followed, by label."""


class _EditedError(Exception):
    """Someone has edited a mask while the masks of its video were being replaced."""


def spread(
    project: Project,
    video: str,
    progress: Callable[[int, int], object] = lambda done, total: None,
    cancelled: Callable[[], bool] = lambda: False,
    watch: Watcher | None = None,
) -> bool:
    """Give every frame of a video a mask, computing only what its drawings have changed.

    Args:
        project: the video's project.
        video: its name.
        progress: is told the number of frames that SAM 2 has seen, and has to see in all.
        cancelled: is asked after every frame. Finished passes are kept, and the masks stay as they were.
        watch: is shown each frame's masks as they are found, before the directions are joined.

    Returns:
        Whether it was finished.

    Raises:
        DataError: another process is spreading this video. MedvidError: SAM 2 cannot be loaded.
    """
    with project.reserve(video), suppress(StoppedError):
        while True:  # until nobody has drawn meanwhile
            with project.lock:
                project.adopt_edits(video)
                project.forget_changed_frames(video)
                plan = project.plan(video)
                if project.is_current(video, plan):
                    return True
                if not (pending := list_pending(project, video, plan)):
                    _write_masks(project, video, plan)
                    continue
            _follow(project, video, plan, pending, progress, cancelled, watch)
    return False


def update_masks(project: Project, video: str) -> None:
    """Bring the masks of a video up to date if that needs no SAM 2, and otherwise those of its keyframes."""
    with project.lock:
        project.adopt_edits(video)
        plan = project.plan(video)
        if plan.is_empty or project.is_current(video, plan):
            return
        if list_pending(project, video, plan) or project.has_other_frames(video):
            project.update_keyframes(video, plan)
        else:
            spread(project, video)


def preview(project: Project, video: str, frame: int, mark: Mark) -> Array:
    """Return the mask, bool [H,W], that SAM 2 makes of a box or clicks; nothing is saved.

    Raises:
        VagueClickError: the clicks select most of the picture.
    """
    size = project.store(video, frame).size
    drawing = Drawing((mark,))
    frames = range(frame, frame + 1)
    drawing.check(size, len(project.classes), f"{video}, frame {frame}")
    (found,) = follow(project.tracker.load(), Frames(project.videos[video].case, size, frames), frames, drawing)
    return found.masks([mark.track], size)[mark.label]


def list_pending(project: Project, video: str, plan: Plan) -> list[range]:
    """Return the frames of each pass that SAM 2 has yet to make."""
    lengths = {start: pass_length(_find_pass_file(project, video, plan, *start)) for start in plan.passes}
    return [frames for start, frames in plan.passes.items() if lengths[start] < len(frames)]


def _find_pass_file(project: Project, video: str, plan: Plan, frame: int, direction: int) -> Path:
    keyframe = plan.keyframes[frame]
    work = project.store(video).work
    by_drawing = work / f"{project.hash_inputs(video, frame, direction, keyframe.digest)}.zip"  # as up to release 0.9.0
    if not keyframe.covers and by_drawing.exists():
        return by_drawing
    return work / f"{project.hash_inputs(video, frame, direction, keyframe.prompt_digest)}.zip"


def _follow(
    project: Project,
    video: str,
    plan: Plan,
    passes: Sequence[range],
    progress: Callable[[int, int], object],
    cancelled: Callable[[], bool],
    watch: Watcher | None,
) -> None:
    size = project.videos[video].size
    model = project.tracker.load()
    total = sum(map(len, passes))
    done = 0

    def report_steps(results: Iterator[Found], frames: range) -> Iterator[Found]:
        nonlocal done
        for step, result in enumerate(results):
            if watch:
                watch(frames[step], step, result.masks(plan.keyframes[frames.start].present, size))
            done += 1
            progress(done, total)
            if cancelled():
                raise StoppedError
            yield result

    progress(0, total)
    for frames in passes:
        drawing = project.drawing(video, frames.start)
        if drawing is None or digest_of(drawing) != plan.keyframes[frames.start].digest:
            return
        images = Frames(project.videos[video].case, size, frames)
        results = report_steps(follow(model, images, frames, drawing), frames)
        write_pass(_find_pass_file(project, video, plan, frames.start, frames.step), results)


def _write_masks(project: Project, video: str, plan: Plan) -> None:
    """Replace the masks of a video; it gives up at a file that has just been edited."""
    store = project.store(video)
    case = project.videos[video].case
    files = {start: _find_pass_file(project, video, plan, *start) for start in plan.passes}
    passes = PassReader(files)
    before = store.record()
    proposal = project.proposal(video)
    coverage = project.find_planned_coverage(video, plan)
    proposed = proposal.read() if proposal else repeat(None)
    fusion = Fusion(plan, store.size, passes.read)
    nothing = Layers.of_masks({}, store.size)
    doubts = {}

    def predict(frame: int) -> Layers:
        predicted, doubt, reason = fusion.predict(frame, coverage.known, next(proposed))
        doubts[frame] = f"{round(doubt, 4)} {reason}"
        passes.release(lambda start: frame + 1 in plan.passes[start])
        if frame not in plan.keyframes:
            return predicted
        # The model's earlier masks of a drawn class come back if that drawing is undone or removed.
        earlier = project.read_predicted(video, frame, plan, before).select(plan.keyframes[frame].settled)
        return earlier.replace_classes(predicted)

    def derive_masks() -> Iterator[tuple[int, FrameMask]]:
        has_predictions = bool(plan.tracks or proposal)  # else nothing is known of frames without a drawing
        for frame in range(case.frames) if has_predictions else plan.keyframes:
            mask = project.derive_mask(video, frame, plan, coverage, predict(frame) if has_predictions else nothing)
            if store.edited(frame, before.checksums) is not None:
                raise _EditedError
            yield frame, mask
        for frame in {*store.masked(), *before.drawn, *before.model_labelled}.difference(doubts, plan.keyframes):
            yield frame, coverage.derive_mask(None, None, nothing)

    store.update_record(unfinished=True)
    try:
        store.write_masks(
            derive_masks(),
            coverage.unknown,
            unfinished=False,
            has_old_labels=False,
            key=project.plan_key(video, plan),
            recording=case.recording,
            **project.find_files(video).describe(),
            model=project.tracker.identity,
            doubts=doubts,
        )
    except _EditedError:
        return
    finally:
        passes.close()
    for path in set(store.work.glob("*.zip")).difference(files.values()):
        path.unlink()
    project.write_review()
