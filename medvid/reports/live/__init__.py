"""The report of a run that is still training. The finished report replaces it."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import perf_counter, time

from medvid.fitting.session import Session
from medvid.reports import curves
from medvid.reports.history import describe_training, list_plan
from medvid.reports.live.notebook import NotebookOutput
from medvid.reports.live.snapshots import TrainingPictures, ValidationPictures
from medvid.reports.names import list_colours
from medvid.reports.render.pages import render
from medvid.reports.rundata import RunData
from medvid.reports.summary import list_notices
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.hookspecs import hookimpl
from medvid_core.io.files import write_text

_DRAWING_SHARE = 0.005
_WRITING_SHARE = 0.005
"""The shares of a run's time that may go into drawing pictures and curves, and into writing the page."""
_EARLY_S = 80.0
"""For so long, drawing gets five times its share, so that the page soon shows something."""
_FIRST_GUESS_S = 0.4
"""What a drawing is expected to take before it has been timed."""
_SOONEST_S = 5.0
_PROGRESS_BAR = "<progress "
"""A finished report has none."""


class DrawingQueue:
    """Calls drawings in turn. Each waits until their share of the time so far covers what it took the last time."""

    def __init__(self, *drawings: Callable[[], None]) -> None:
        self.turns = deque((draw, _FIRST_GUESS_S) for draw in drawings)
        self.started, self.spent_s = perf_counter(), 0.0

    def advance(self) -> None:
        """Call those that there is time for, each once at most."""
        for draw, expected_s in list(self.turns):
            began = perf_counter()
            elapsed_s = began - self.started
            counted_s = elapsed_s + 4 * min(elapsed_s, _EARLY_S)
            if self.spent_s + expected_s > _DRAWING_SHARE * counted_s:
                return
            with suppress(OSError):  # a passing fault of the disk must not end the updates
                draw()
            seconds = perf_counter() - began
            self.spent_s += seconds
            self.turns.popleft()
            self.turns.append((draw, seconds))


class LiveReport:
    """Observes a run, and keeps its ``report.html`` up to date. It never calls the network."""

    def __init__(self, session: Session) -> None:
        self.session, self.stored = session, session.run.stored
        self.clips, self.cases = TrainingPictures(session), ValidationPictures(session)
        self.notebook = NotebookOutput()
        self.curves: list[str] = []
        self.write_at = 0.0

    @hookimpl
    def medvid_run_started(self) -> None:
        """Write the first page, which has no pictures yet."""
        self.cases.load_history()
        self.drawings = DrawingQueue(self.clips.draw, self.cases.draw, self._draw_curves)
        self._write()

    @hookimpl
    def medvid_step_ended(self, step: int) -> None:
        """Update the page, as far as its share of the time allows."""
        if perf_counter() >= self.write_at or step == self.session.batches.last_step:
            self.drawings.advance()
            self._write()

    @hookimpl
    def medvid_evaluated(self, step: int, final: bool, rows: Sequence[CaseRow]) -> None:
        """Keep what a validation has predicted."""
        if not final:
            self.cases.keep(step, rows)
            self.medvid_step_ended(step)

    @hookimpl
    def medvid_run_ended(self, status: str) -> None:
        """Leave a page that says how to resume, or else make way for the result."""
        if status != "done":
            self._write()
            return
        self.cases.file.unlink(missing_ok=True)
        if self.stored.report.is_file() and _PROGRESS_BAR in self.stored.report.read_text("utf-8"):
            self.stored.report.unlink()  # the finished report has failed, and this page must not pass for it
        self.notebook.show_result(self.stored)

    def _draw_curves(self) -> None:
        log = self.stored.log
        latest: Mapping[str, object] = next((line for line in reversed(log) if line.get("kind") == "evaluation"), {})
        so_far = {"results": latest, "best": {"step": self.session.state.best_step}}
        run = RunData(self.stored.path, {**self.session.run.record, **so_far}, log)
        self.curves = [curves.plot_loss(run), curves.plot_validation(run)]

    def _write(self) -> None:
        began = perf_counter()
        run = RunData(self.stored.path, self.session.run.record)
        time_left = self.session.progress.time_left.text()
        status = render("medvid/reports/live/status.html", session=self.session, time_left=time_left, now=round(time()))
        page = render(
            "medvid/reports/live/page.html",
            run=run,
            subtitle=describe_training(run),
            notes=list_notices(run),
            synthetic=run.stored.synthetic,
            status=status,
            colours=list_colours(run.mask_classes),
            validation={name: list(steps.values()) for name, steps in self.cases.history.items() if steps},
            training=self.clips.clips,
            curves=self.curves,
            plan=list_plan(run),
        )
        with suppress(OSError):
            write_text(self.stored.report, page)
        self.notebook.show(self.stored, status=status, curves=self.curves)
        self.write_at = began + max(_SOONEST_S, (perf_counter() - began) / _WRITING_SHARE)
