"""What a notebook shows of a training: its progress and curves, and then its result."""

import sys
from typing import Any

from medvid.reports import curves
from medvid.reports.render.pages import render
from medvid.reports.rundata.reading import read_run
from medvid.reports.summary import list_notices, render_summary
from medvid_core.runs.stored import StoredRun


class NotebookOutput:
    """One output of the running cell, which each update replaces. Outside a notebook, nothing is shown."""

    def __init__(self) -> None:
        self.ipython: Any = sys.modules.get("IPython")
        self.is_shown = self.ipython is not None and hasattr(self.ipython.get_ipython(), "kernel")
        self.handle: Any = None

    def show(self, stored: StoredRun, **values: object) -> None:
        """Show ``notebook.html`` with these values."""
        if not self.is_shown:
            return
        content = render("medvid/reports/live/notebook.html", stored=stored, **values)
        bundle = {"text/html": str(content), "text/plain": f"Report: {stored.report}"}
        if self.handle is None:
            self.handle = self.ipython.display.display(bundle, raw=True, display_id=True)
        else:
            self.handle.update(bundle, raw=True)

    def show_result(self, stored: StoredRun) -> None:
        """Show the whole curves and the result of a finished run."""
        if self.is_shown:
            run = read_run(stored.path)
            plots = [curves.plot_loss(run), curves.plot_validation(run)]
            self.show(stored, curves=plots, summary=render_summary(run), notes=list_notices(run))
