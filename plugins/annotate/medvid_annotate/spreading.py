"""Propagate the annotations of all videos of a project, and report the progress on the console.

The command ``annotate`` calls `propose_all` if it is given a trained model, and `propagate_all` to run SAM 2. A video
that fails does not stop the others, and all failures are reported at the end.

The objects of each drawn frame are tracked forwards and backwards, and the nearer drawn frame counts more. Each track,
each box and up to eight connected regions of a mask are separate objects. An object that is absent from a drawn frame
is not tracked beyond it. If a frame has outlines but no boxes or clicks, all else on it is background.
"""

import time
from pathlib import Path

from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.system.progress import Progress
from medvid_annotate import propagation, proposing
from medvid_annotate.editing import adopt_edits
from medvid_annotate.export import export
from medvid_annotate.planning import build_plan
from medvid_annotate.project import Project
from medvid_annotate.proposals import Proposer
from medvid_annotate.review import VIDEOS_TABLE
from medvid_annotate.reviewing import list_review_frames, rank_videos, write_review
from medvid_annotate.staleness import is_current
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, StoppedError, join_truncated, shell_quote
from medvid_core.plugins import registry
from medvid_core.specs import WriterSpec

_TIMED_FRAMES = range(8, 13)
"""The frames that are timed for the time estimate. Before them, SAM 2's memory bank is not full, and it is faster."""
_MAX_LISTED = 5


def propose_all(project: Project, run: Path) -> None:
    """Have a trained model propose masks for the videos that nobody has drawn on.

    Raises:
        MedvidError: the model cannot be used. DataError: some videos failed; the others are finished first.
        StoppedError: after Ctrl-C.
    """
    proposer = Proposer(run, project.folder, proposing.list_proposals(project))
    progress = Progress()
    failed = dict[str, str]()
    for note in proposer.notes:
        progress.note(str(note))
    num_proposed = 0
    videos_by_warning: dict[str, list[str]] = {}
    try:
        with progress:
            for name in progress.track([video.name for video in project.list_selected_videos()], "videos"):
                try:
                    if proposing.needs_proposal(project, name, proposer):
                        proposing.propose(project, name, proposer)
                        propagation.propagate_video(project, name)
                        num_proposed += 1
                        for warning in _list_warnings(proposer, project.videos[name].case):
                            videos_by_warning.setdefault(warning, []).append(name)
                except DataError as error:
                    failed[name] = str(error)
    except KeyboardInterrupt:
        raise StoppedError("Stopped. To resume, repeat the command.") from None
    progress.say(f"proposed masks for {counted(num_proposed, 'more video')}, by {run}")
    for warning, names in videos_by_warning.items():
        progress.say(f"{warning} This concerns {join_truncated(names)}.")
    _raise_failures(failed, "got no masks from the model")


def _list_warnings(proposer: Proposer, case: Case) -> list[str]:
    """Return the notes and warnings about the video of the latest proposal."""
    warnings = []
    if proposer.normalisation_summary:
        warnings.append(f"note     The video was {proposer.normalisation_summary} for the model.")
    if proposer.quality and proposer.quality.doubt:
        warnings.append(f"caution  The masks cannot be trusted, because {proposer.quality.doubt}.")
    elif proposer.quality is None and proposer.is_unfamiliar(case):
        warnings.append("caution  The video is unlike the model's training images.")
    return warnings


def _raise_failures(failed: dict[str, str], problem: str) -> None:
    if failed:
        reasons = "\n".join(f"{name}: {reason}" for name, reason in failed.items())
        raise DataError(f"{counted(len(failed), 'video')} {problem}.\n{reasons}")


def propagate_all(project: Project, format_name: str = "") -> None:
    """Bring the masks of all videos up to date, and write them in a format if one is named.

    Raises:
        DataError: nothing was drawn, or some videos failed; the others are finished first. StoppedError: after Ctrl-C.
    """
    writer = registry().get(WriterSpec, format_name) if format_name else None
    progress = Progress()
    failed: dict[str, str] = {}
    pending_frames = _find_pending_work(project, progress, failed)
    if total := sum(pending_frames.values()):
        tracker = project.tracker
        progress.say(f"model    {tracker.weights} at {tracker.image_size} px, for {counted(total, 'frame')} in all")
        tracker.load()  # it may ask a question, which the bars would hide
    report_progress = _FrameProgress(progress, total).update
    try:
        with progress:
            for name in progress.track(list(pending_frames), "videos"):
                try:
                    propagation.propagate_video(project, name, report_progress)
                except DataError as error:
                    failed[name] = str(error)
    except KeyboardInterrupt:
        raise StoppedError(f"Stopped. To resume, type: medvid-run annotate {shell_quote(project.out)}") from None
    _report_summary(project, progress, [name for name in project.videos if name not in failed])
    _raise_failures(failed, "could not be propagated")
    if writer is not None:
        progress.say(f"export   {export(project, writer, progress)}")
    progress.say(f"next     medvid-run --model vivim --data {shell_quote(project.out)}")


def _find_pending_work(project: Project, progress: Progress, failed: dict[str, str]) -> dict[str, int]:
    """Return the videos whose masks are out of date, each with the number of frames that SAM 2 must process.

    This also turns masks that were edited by hand into drawings, prints a summary, and adds errors to ``failed``.
    """
    for line in (*project.notes, *(f"skipped  {line}" for line in describe_failures(project.skipped))):
        progress.say(line)
    pending_frames = {}
    unannotated = []
    for name in project.videos:
        try:
            _adopt_and_report_edits(project, name, progress)
            plan = build_plan(project, name)
            if plan.is_empty:  # earlier masks stay: their annotation file may only be missing
                unannotated.append(name)
            elif not is_current(project, name, plan):
                pending_frames[name] = sum(map(len, propagation.list_pending_passes(project, name, plan)))
        except DataError as error:
            failed[name] = str(error)
    if not pending_frames and len(unannotated) == len(project.videos):
        raise DataError(
            f"Nothing was drawn on the videos at {project.folder.source}. Put the file that your annotation tool "
            "exported beside them, give --prompts FILE or --model RUN, or draw in your browser with --page."
        )
    if unannotated:
        progress.note(f"Nothing is annotated in {counted(len(unannotated), 'video')}: {join_truncated(unannotated)}.")
    num_up_to_date = len(project.videos) - len(pending_frames) - len(unannotated) - len(failed)
    progress.say(f"videos   {len(pending_frames)} to propagate, {num_up_to_date} up to date")
    return pending_frames


def _adopt_and_report_edits(project: Project, name: str, progress: Progress) -> None:
    """Turn a video's edited mask files into drawings. Report those, and frames that conflict with the source files."""
    if edited := adopt_edits(project, name):
        progress.say(f"edited   {name}, frame {join_truncated(list(map(str, edited)))}: now counted as drawn")
    if conflicts := project.list_conflicts(name):
        progress.note(
            f"Frame {join_truncated(list(map(str, conflicts)))} of {name} is annotated both in your files and here. "
            f"The annotation made here counts, until you delete its file in {project.out / 'drawn' / name}."
        )


class _FrameProgress:
    """Shows the progress within a video, and once prints a time estimate for the frames of all videos."""

    def __init__(self, progress: Progress, total_frames: int) -> None:
        self._progress = progress
        self._total_frames = total_frames
        self._num_processed = 0
        self._start_time = 0.0

    def update(self, num_done: int, num_frames: int) -> None:
        """Register that SAM 2 has processed one more of a video's frames; 0 only announces the video."""
        if not num_done:
            return
        self._num_processed += 1
        self._progress.frames(num_done, num_frames)
        if self._num_processed == _TIMED_FRAMES.start:
            self._start_time = time.monotonic()
        elif self._num_processed == _TIMED_FRAMES.stop:
            self._print_time_estimate()

    def _print_time_estimate(self) -> None:
        seconds_per_frame = (time.monotonic() - self._start_time) / len(_TIMED_FRAMES)
        minutes = max(1, round(seconds_per_frame * (self._total_frames - self._num_processed) / 60))
        self._progress.say(
            f"time     {seconds_per_frame:.2f} s a frame: about {counted(minutes, 'minute')}. Ctrl-C stops it"
        )


def _report_summary(project: Project, progress: Progress, names: list[str]) -> None:
    records = [project.store(name).record() for name in names]
    num_drawn = sum(len(record.drawn) for record in records)
    num_model_labelled = sum(len(record.model_labelled) for record in records)
    counts = f"{num_drawn:,} drawn and {num_model_labelled:,} model-labelled frames"
    progress.say(f"masks    {counts} in {project.out}")
    review_frames = list_review_frames(project)
    progress.say(f"review   {counted(len(review_frames), 'uncertain frame')} in {write_review(project)}")
    for review_frame in review_frames[:_MAX_LISTED]:
        progress.say(f"         {review_frame.video}, frame {review_frame.frame}: {review_frame.reason}")
    if ranked := rank_videos(project):
        worst_videos = ", ".join(rank.video for rank in ranked[:_MAX_LISTED])
        progress.say(f"first    correct {worst_videos}; all proposed videos are ranked in {project.out / VIDEOS_TABLE}")
    if names and not num_drawn:
        progress.note("Validation and test score only annotated frames: accept or correct some with --page.")
