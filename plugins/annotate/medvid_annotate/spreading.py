"""Make masks for all videos of an annotation project, and report the progress on the console.

A user annotates a few frames of each video with outlines, boxes or clicks; these are the *drawn* frames. The command
``annotate`` gets masks for the other frames from two functions:

- `propose_all`: a trained model *proposes* masks for the videos on which nobody has drawn.
- `propagate_all`: SAM 2 *propagates* the drawings, that is, it tracks their objects through the rest of the video.

Both skip the videos whose masks are up to date. A video that fails does not stop the others, and all failures are
reported at the end. Console lines begin with a padded label::

    videos   3 to propagate, 1 up to date
    masks    8 drawn and 412 model-labelled frames in out

How `medvid_annotate.propagation` tracks: the objects of each drawn frame are followed forwards and backwards, and the
nearer drawn frame counts more. Each track of an annotation file, each box and up to eight connected regions of a mask
are separate objects. An object that is absent from a drawn frame is not tracked beyond it. If a frame has outlines but
no boxes or clicks, all else on it is background.
"""

import time
from dataclasses import dataclass, field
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

_NUM_WARM_UP_FRAMES = 8
"""The time estimate ignores these first frames, on which SAM 2 is faster because its memory bank is not yet full."""
_NUM_TIMED_FRAMES = 5
"""The time estimate is based on this many frames after the warm-up."""
_MAX_LISTED = 5
"""The summary names at most this many uncertain frames, and this many videos to correct."""

type Failures = dict[str, str]
"""Video name → why it failed."""


# -- Proposing with a trained model ------------------------------------------------------------------------------------


def propose_all(project: Project, run: Path) -> None:
    """Have the model of a training run propose masks for the videos that nobody has drawn on.

    Raises:
        MedvidError: the model cannot be used.
        DataError: some videos failed; the others are finished first.
        StoppedError: after Ctrl-C.
    """
    proposer = Proposer(run, project.folder, proposing.list_proposals(project))
    progress = Progress()
    for note in proposer.notes:
        progress.note(str(note))
    try:
        with progress:
            outcome = _propose_videos(project, proposer, progress)
    except KeyboardInterrupt:
        raise StoppedError("Stopped. To resume, repeat the command.") from None
    progress.say(f"proposed masks for {counted(outcome.num_proposed, 'more video')}, by {run}")
    for warning, names in outcome.videos_by_warning.items():
        progress.say(f"{warning} This concerns {join_truncated(names)}.")
    _raise_if_any_failed(outcome.failures, "got no masks from the model")


@dataclass
class _ProposalOutcome:
    """How many videos got new proposals, the model's warnings about them, and the videos that failed."""

    num_proposed: int = 0
    videos_by_warning: dict[str, list[str]] = field(default_factory=dict)
    failures: Failures = field(default_factory=dict)


def _propose_videos(project: Project, proposer: Proposer, progress: Progress) -> _ProposalOutcome:
    outcome = _ProposalOutcome()
    names = [video.name for video in project.list_selected_videos()]
    for name in progress.track(names, "videos"):
        try:
            if not proposing.needs_proposal(project, name, proposer):
                continue
            proposing.propose(project, name, proposer)
            propagation.propagate_video(project, name)  # brings the video's masks up to date with the proposal
            outcome.num_proposed += 1
            for warning in _list_warnings(proposer, project.videos[name].case):
                outcome.videos_by_warning.setdefault(warning, []).append(name)
        except DataError as error:
            outcome.failures[name] = str(error)
    return outcome


def _list_warnings(proposer: Proposer, case: Case) -> list[str]:
    """Return the warnings about ``case``. It must be the last video proposed for: the proposer keeps only its data."""
    warnings = []
    if proposer.normalisation_summary:
        warnings.append(f"note     The video was {proposer.normalisation_summary} for the model.")
    if proposer.quality and proposer.quality.doubt:
        warnings.append(f"caution  The masks cannot be trusted, because {proposer.quality.doubt}.")
    elif proposer.quality is None and proposer.is_unfamiliar(case):
        warnings.append("caution  The video is unlike the model's training images.")
    return warnings


def _raise_if_any_failed(failures: Failures, problem: str) -> None:
    if failures:
        reasons = "\n".join(f"{name}: {reason}" for name, reason in failures.items())
        raise DataError(f"{counted(len(failures), 'video')} {problem}.\n{reasons}")


# -- Propagating with SAM 2 --------------------------------------------------------------------------------------------


def propagate_all(project: Project, format_name: str = "") -> None:
    """Bring the masks of all videos up to date, and write them in a format if one is named.

    Raises:
        DataError: nothing was drawn, or some videos failed; the others are finished first.
        StoppedError: after Ctrl-C.
    """
    writer = registry().get(WriterSpec, format_name) if format_name else None
    progress = Progress()
    for note in project.notes:
        progress.say(note)
    for reason in describe_failures(project.skipped):
        progress.say(f"skipped  {reason}")

    status = _adopt_edits_and_check_videos(project, progress)
    _require_drawings(project, status)
    _report_status(project, status, progress)
    failures = status.failures | _propagate_videos(project, status.pending_frames, progress)
    _report_summary(project, progress, [name for name in project.videos if name not in failures])
    _raise_if_any_failed(failures, "could not be propagated")

    if writer is not None:
        destination = export(project, writer, progress)
        progress.say(f"export   {destination}")
    progress.say(f"next     medvid-run --model vivim --data {shell_quote(project.out)}")


@dataclass
class _ProjectStatus:
    """The state of a project's videos before propagation. A video that is in none of the fields is up to date.

    Attributes:
        pending_frames: the videos whose masks are out of date, each with the number of frames that SAM 2 must process.
        unannotated: the videos without any annotation.
        failures: the videos that could not be checked.
    """

    pending_frames: dict[str, int] = field(default_factory=dict)
    unannotated: list[str] = field(default_factory=list)
    failures: Failures = field(default_factory=dict)


def _adopt_edits_and_check_videos(project: Project, progress: Progress) -> _ProjectStatus:
    """Turn masks that were edited by hand into drawings, and then find out which videos need to be propagated."""
    status = _ProjectStatus()
    for name in project.videos:
        try:
            _adopt_and_report_edits(project, name, progress)
            plan = build_plan(project, name)  # what to track, from the video's annotations
            if plan.is_empty:  # earlier masks stay: their annotation file may only be missing
                status.unannotated.append(name)
            elif not is_current(project, name, plan):
                tracking_passes = propagation.list_pending_passes(project, name, plan)
                status.pending_frames[name] = sum(len(tracking_pass) for tracking_pass in tracking_passes)
        except DataError as error:
            status.failures[name] = str(error)
    return status


def _adopt_and_report_edits(project: Project, name: str, progress: Progress) -> None:
    """Turn a video's edited mask files into drawings. Report those, and frames that conflict with the source files."""
    edited = adopt_edits(project, name)
    if edited:
        progress.say(f"edited   {name}, frame {join_truncated(list(map(str, edited)))}: now counted as drawn")
    conflicts = project.list_conflicts(name)
    if conflicts:
        progress.note(
            f"Frame {join_truncated(list(map(str, conflicts)))} of {name} is annotated both in your files and here. "
            f"The annotation made here counts, until you delete its file in {project.out / 'drawn' / name}."
        )


def _require_drawings(project: Project, status: _ProjectStatus) -> None:
    if len(status.unannotated) == len(project.videos):
        raise DataError(
            f"Nothing was drawn on the videos at {project.folder.source}. Put the file that your annotation tool "
            "exported beside them, give --prompts FILE or --model RUN, or draw in your browser with --page."
        )


def _report_status(project: Project, status: _ProjectStatus, progress: Progress) -> None:
    unannotated = status.unannotated
    if unannotated:
        progress.note(f"Nothing is annotated in {counted(len(unannotated), 'video')}: {join_truncated(unannotated)}.")
    num_pending = len(status.pending_frames)
    num_up_to_date = len(project.videos) - num_pending - len(unannotated) - len(status.failures)
    progress.say(f"videos   {num_pending} to propagate, {num_up_to_date} up to date")


def _propagate_videos(project: Project, pending_frames: dict[str, int], progress: Progress) -> Failures:
    """Propagate the videos that are out of date, and return those that failed."""
    total = sum(pending_frames.values())
    if total:
        tracker = project.tracker
        progress.say(f"model    {tracker.weights} at {tracker.image_size} px, for {counted(total, 'frame')} in all")
        tracker.load()  # it may ask the user a question, which the progress bars would hide
    frame_progress = _FrameProgress(progress, total)
    failures: Failures = {}
    try:
        with progress:
            for name in progress.track(list(pending_frames), "videos"):
                try:
                    propagation.propagate_video(project, name, frame_progress.update)
                except DataError as error:
                    failures[name] = str(error)
    except KeyboardInterrupt:
        raise StoppedError(f"Stopped. To resume, type: medvid-run annotate {shell_quote(project.out)}") from None
    return failures


class _FrameProgress:
    """Shows the progress within a video, and once prints a time estimate for the frames of all videos."""

    def __init__(self, progress: Progress, total_frames: int) -> None:
        self._progress = progress
        self._total_frames = total_frames
        self._num_processed = 0
        self._start_time = 0.0

    def update(self, num_done: int, num_frames: int) -> None:
        """Register that SAM 2 has processed one more frame, and so ``num_done`` of a video's ``num_frames``."""
        if num_done == 0:  # this call only announces the video
            return
        self._num_processed += 1
        self._progress.frames(num_done, num_frames)
        if self._num_processed == _NUM_WARM_UP_FRAMES:
            self._start_time = time.monotonic()
        elif self._num_processed == _NUM_WARM_UP_FRAMES + _NUM_TIMED_FRAMES:
            self._print_time_estimate()

    def _print_time_estimate(self) -> None:
        seconds_per_frame = (time.monotonic() - self._start_time) / _NUM_TIMED_FRAMES
        minutes = max(1, round(seconds_per_frame * (self._total_frames - self._num_processed) / 60))
        self._progress.say(
            f"time     {seconds_per_frame:.2f} s a frame: about {counted(minutes, 'minute')}. Ctrl-C stops it"
        )


def _report_summary(project: Project, progress: Progress, names: list[str]) -> None:
    """Print the number of masks in the named videos. Write the list of frames to review, and print the first ones."""
    records = [project.store(name).record() for name in names]
    num_drawn = sum(len(record.drawn) for record in records)
    num_model_labelled = sum(len(record.model_labelled) for record in records)
    counts = f"{num_drawn:,} drawn and {num_model_labelled:,} model-labelled frames"
    progress.say(f"masks    {counts} in {project.out}")
    review_frames = list_review_frames(project)
    review_path = write_review(project)
    progress.say(f"review   {counted(len(review_frames), 'uncertain frame')} in {review_path}")
    for review_frame in review_frames[:_MAX_LISTED]:
        progress.say(f"         {review_frame.video}, frame {review_frame.frame}: {review_frame.reason}")
    ranked = rank_videos(project)  # the videos with proposed masks, the worst first
    if ranked:
        worst_videos = ", ".join(rank.video for rank in ranked[:_MAX_LISTED])
        progress.say(f"first    correct {worst_videos}; all proposed videos are ranked in {project.out / VIDEOS_TABLE}")
    if names and not num_drawn:
        progress.note("Validation and test score only annotated frames: accept or correct some with --page.")
