"""Spread all videos of a project, and tell the user how it goes.

The objects of each drawn frame are tracked forwards and backwards, and the nearer drawn frame counts more. Each track,
each box and up to eight connected regions of a mask are separate objects. An object that is absent from a drawn frame
is not tracked beyond it. If a frame has outlines but no boxes or clicks, all else on it is background.
"""

import time
from collections.abc import Callable
from pathlib import Path

from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.system.progress import Progress
from medvid_annotate import propagation, proposing
from medvid_annotate.export import export
from medvid_annotate.project import Project
from medvid_annotate.proposals import Proposer
from medvid_annotate.review import VIDEOS_TABLE
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, StoppedError, few, quoted
from medvid_core.plugins import registry
from medvid_core.specs import WriterSpec

_TIMED = range(8, 13)
"""The frames that are timed for the estimate: before them, SAM 2's memory is not full, and it is faster."""
_SHOWN = 5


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
    proposed, remarks = 0, dict[str, list[str]]()
    try:
        with progress:
            for name in progress.track([video.name for video in project.list_chosen()], "videos"):
                try:
                    if proposing.wants_proposal(project, name, proposer):
                        proposing.propose(project, name, proposer)
                        propagation.spread(project, name)
                        proposed += 1
                        for remark in _list_remarks(proposer, project.videos[name].case):
                            remarks.setdefault(remark, []).append(name)
                except DataError as error:
                    failed[name] = str(error)
    except KeyboardInterrupt:
        raise StoppedError("Stopped. To resume, repeat the command.") from None
    progress.say(f"proposed masks for {counted(proposed, 'more video')}, by {run}")
    for remark, names in remarks.items():
        progress.say(f"{remark}: {few(names)}")
    _raise_failures(failed, "got no masks from the model")


def _list_remarks(proposer: Proposer, case: Case) -> list[str]:
    """Return what is said about the video of the latest proposal."""
    remarks = [f"note     {proposer.adapted} for the model"] if proposer.adapted else []
    if proposer.quality and proposer.quality.doubt:
        remarks.append(f"caution  the masks cannot be trusted, because {proposer.quality.doubt}")
    elif proposer.quality is None and proposer.is_unfamiliar(case):
        remarks.append("caution  unlike the pictures that the model was trained on")
    return remarks


def _raise_failures(failed: dict[str, str], what: str) -> None:
    if failed:
        reasons = "\n".join(f"{name}: {reason}" for name, reason in failed.items())
        raise DataError(f"{counted(len(failed), 'video')} {what}.\n{reasons}")


def spread_all(project: Project, format_name: str = "") -> None:
    """Bring the masks of all videos up to date, and write them in a format if one is named.

    Raises:
        DataError: nothing was drawn, or some videos failed; the others are finished first. StoppedError: after Ctrl-C.
    """
    writer = registry().get(WriterSpec, format_name) if format_name else None
    progress, failed = Progress(), dict[str, str]()
    work = _survey(project, progress, failed)
    if total := sum(work.values()):
        tracker = project.tracker
        progress.say(f"model    {tracker.weights} at {tracker.image_size} px, for {counted(total, 'frame')} in all")
        tracker.load()  # it may ask a question, which the bars would hide
    shown = _shown(progress, total)
    try:
        with progress:
            for name in progress.track(list(work), "videos"):
                try:
                    propagation.spread(project, name, shown)
                except DataError as error:
                    failed[name] = str(error)
    except KeyboardInterrupt:
        raise StoppedError(f"Stopped. To resume, type: medvid-run annotate {quoted(project.out)}") from None
    _summarise(project, progress, [name for name in project.videos if name not in failed])
    _raise_failures(failed, "could not be spread")
    if writer is not None:
        progress.say(f"export   {export(project, writer, progress)}")
    progress.say(f"next     medvid-run --model vivim --data {quoted(project.out)}")


def _survey(project: Project, progress: Progress, failed: dict[str, str]) -> dict[str, int]:
    """Return the videos whose masks are not up to date, each with the number of frames that SAM 2 has to see."""
    for line in (*project.notes, *(f"skipped  {line}" for line in describe_failures(project.skipped))):
        progress.say(line)
    work, bare = {}, []
    for name in project.videos:
        try:
            if edited := project.adopt_edits(name):
                progress.say(f"edited   {name}, frame {few(list(map(str, edited)))}: now counted as drawn")
            if both := project.conflicts(name):
                progress.note(
                    f"{name}, frame {few(list(map(str, both)))}: drawn both in your files and here. What was "
                    f"drawn here counts, until you delete its file in {project.out / 'drawn' / name}"
                )
            plan = project.plan(name)
            if plan.is_empty:  # earlier masks stay: their annotation file may only be missing
                bare.append(name)
            elif not project.is_current(name, plan):
                work[name] = sum(map(len, propagation.list_pending(project, name, plan)))
        except DataError as error:
            failed[name] = str(error)
    if not work and len(bare) == len(project.videos):
        raise DataError(
            f"Nothing was drawn on the videos at {project.folder.source}. Put the file that your annotation tool "
            "exported beside them, give --prompts FILE or --model RUN, or draw in your browser with --page."
        )
    if bare:
        progress.note(f"nothing was drawn on {counted(len(bare), 'video')}: {few(bare)}")
    progress.say(
        f"videos   {len(work)} to spread, {len(project.videos) - len(work) - len(bare) - len(failed)} up to date"
    )
    return work


def _shown(progress: Progress, total: int) -> Callable[[int, int], None]:
    """Return what shows the progress within a video, and once estimates the time for all ``total`` frames."""
    seen, began = 0, 0.0

    def show(done: int, frames: int) -> None:
        nonlocal seen, began
        if not done:
            return
        seen += 1
        progress.frames(done, frames)
        if seen == _TIMED.start:
            began = time.monotonic()
        elif seen == _TIMED.stop:
            each = (time.monotonic() - began) / len(_TIMED)
            minutes = max(1, round(each * (total - seen) / 60))
            progress.say(f"time     {each:.2f} s a frame: about {counted(minutes, 'minute')}. Ctrl-C stops it")

    return show


def _summarise(project: Project, progress: Progress, names: list[str]) -> None:
    records = [project.store(name).record() for name in names]
    drawn = sum(len(record.drawn) for record in records)
    by_model = sum(len(record.model_labelled) for record in records)
    counts = f"{drawn:,} drawn and {by_model:,} model-labelled frames"
    progress.say(f"masks    {counts} in {project.out}")
    doubts = project.review()
    progress.say(f"review   {counted(len(doubts), 'doubtful frame')} in {project.write_review()}")
    for doubt in doubts[:_SHOWN]:
        progress.say(f"         {doubt.video}, frame {doubt.frame}: {doubt.reason}")
    if ranked := project.rank_videos():
        first = ", ".join(each.video for each in ranked[:_SHOWN])
        progress.say(f"first    correct {first}; all proposed videos are ranked in {project.out / VIDEOS_TABLE}")
    if names and not drawn:
        progress.note("validation and test score drawn frames only: accept or correct some with --page")
