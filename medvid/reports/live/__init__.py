"""The report of a run that is still training. The finished report replaces it.

`LiveReport` implements the run's hooks, and rewrites ``report.html`` between two steps. That pauses the training, so
both its tasks have a budget, as a fraction of the elapsed time: drawing the images and curves (`DrawingQueue`), and
writing the page (`LiveReport.write_at`).
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import perf_counter, time

from medvid.fitting.session import Session
from medvid.reports import curves
from medvid.reports.history import describe_training, list_plan
from medvid.reports.live.notebook import NotebookOutput
from medvid.reports.live.snapshots import TrainingSnapshots, ValidationSnapshots
from medvid.reports.names import list_colours
from medvid.reports.render.pages import render
from medvid.reports.rundata import RunData
from medvid.reports.summary import list_notices
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.hookspecs import hookimpl
from medvid_core.io.files import write_text

_DRAWING_TIME_FRACTION = 0.005
_WRITING_TIME_FRACTION = 0.005
"""The fractions of a run's time that may be spent on drawing images and curves, and on writing the page."""
_EARLY_S = 80.0
"""During these first seconds, drawing gets five times its fraction, so that the page soon shows something."""
_INITIAL_ESTIMATE_S = 0.4
"""The assumed duration of a drawing function before it has been timed."""
_MIN_UPDATE_INTERVAL_S = 5.0
_PROGRESS_BAR = "<progress "
"""This tag identifies a live page: a finished report has no progress bar."""


class DrawingQueue:
    """A round-robin queue of drawing functions, which limits the fraction of the elapsed time that they use.

    A function runs only when the unspent time budget covers the duration of its previous call.
    """

    def __init__(self, *drawings: Callable[[], None]) -> None:
        # Each function with the seconds that its last call took. The next one to run comes first.
        self.turns = deque((draw, _INITIAL_ESTIMATE_S) for draw in drawings)
        self.started = perf_counter()
        self.spent_s = 0.0

    def advance(self) -> None:
        """Call the functions that fit into the budget, each at most once."""
        for draw, expected_s in list(self.turns):
            start_time = perf_counter()
            elapsed_s = start_time - self.started
            weighted_s = elapsed_s + 4 * min(elapsed_s, _EARLY_S)  # the early seconds count five times
            if self.spent_s + expected_s > _DRAWING_TIME_FRACTION * weighted_s:
                return
            with suppress(OSError):  # a transient disk error must not end the updates
                draw()
            seconds = perf_counter() - start_time
            self.spent_s += seconds
            self.turns.popleft()
            self.turns.append((draw, seconds))


class LiveReport:
    """Observes a run, and keeps its ``report.html`` up to date. It never calls the network."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.stored = session.run.stored
        self.clips = TrainingSnapshots(session)
        self.cases = ValidationSnapshots(session)
        self.notebook = NotebookOutput()
        self.curves: list[str] = []
        self.write_at = 0.0  # the `perf_counter` time from which the page may be written again

    @hookimpl
    def medvid_run_started(self) -> None:
        """Write the first page, which has no images yet."""
        self.cases.load_history()
        self.drawings = DrawingQueue(self.clips.draw, self.cases.draw, self._draw_curves)
        self._write()

    @hookimpl
    def medvid_step_ended(self, step: int) -> None:
        """Update the page, if the time budget allows it or training has reached its last step."""
        if perf_counter() >= self.write_at or step == self.session.batches.last_step:
            self.drawings.advance()
            self._write()

    @hookimpl
    def medvid_evaluated(self, step: int, final: bool, rows: Sequence[CaseRow]) -> None:
        """Keep the predictions of a validation, to be drawn later."""
        if not final:
            self.cases.keep(step, rows)
            self.medvid_step_ended(step)

    @hookimpl
    def medvid_run_ended(self, status: str) -> None:
        """Leave a page with instructions for resuming or, if the run has finished, remove the live page's files."""
        if status != "done":
            self._write()
            return
        self.cases.file.unlink(missing_ok=True)
        if self.stored.report.is_file() and _PROGRESS_BAR in self.stored.report.read_text("utf-8"):
            self.stored.report.unlink()  # the final report has failed, and this page must not be mistaken for it
        self.notebook.show_result(self.stored)

    def _draw_curves(self) -> None:
        log = self.stored.log
        latest: Mapping[str, object] = next((line for line in reversed(log) if line.get("kind") == "evaluation"), {})
        # The plots expect the record of a finished run, so fill in the latest results and the best step so far.
        progress_entries = {"results": latest, "best": {"step": self.session.state.best_step}}
        run = RunData(self.stored.path, {**self.session.run.record, **progress_entries}, log)
        self.curves = [curves.plot_loss(run), curves.plot_validation(run)]

    def _write(self) -> None:
        """Write the page, update the notebook's output, and schedule the next update."""
        start_time = perf_counter()
        run = RunData(self.stored.path, self.session.run.record)
        time_left = self.session.progress.time_left.format_estimate()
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
        self.write_at = start_time + max(_MIN_UPDATE_INTERVAL_S, (perf_counter() - start_time) / _WRITING_TIME_FRACTION)
