"""The pages of a run and of an evaluation. Each is one HTML file that needs no network.

Nothing that this module imports may load torch: ``medvid-run report`` would wait seconds for it.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.reports import curves, history
from medvid.reports.cases import tabulate_cases
from medvid.reports.embed import list_example_cases, list_extremes
from medvid.reports.measurements import tabulate_measured
from medvid.reports.names import list_colours
from medvid.reports.predictions import render_predictions, write_confusions
from medvid.reports.render.pages import render
from medvid.reports.robustness import summarise_robustness
from medvid.reports.rundata import RunData
from medvid.reports.rundata.reading import read_run
from medvid.reports.studies import read_studies
from medvid.reports.summary import list_notices, render_summary
from medvid.reports.tables import tabulate_by_class
from medvid_core.io.files import write_text

if TYPE_CHECKING:
    from medvid.evaluation.analysis.breakdown import Breakdown


def rewrite_report(run_directory: Path) -> Path:
    """Write ``report.html`` anew from the files of a run, and return its path; see `read_run`."""
    return write_report(read_run(run_directory))


def write_report(run: RunData) -> Path:
    """Write ``report.html`` into a run directory, with the confusion matrices as CSV, and return its path."""
    return _write_page(
        "report.html",
        run,
        subtitle=history.describe_training(run),
        curves=curves.plot_learning(run),
        origin=history.list_origin(run),
        plan=history.list_plan(run),
        listings=history.list_details(run),
    )


def write_evaluation(run: RunData, breakdowns: Sequence[Breakdown]) -> Path:
    """Write ``evaluation.html`` beside an evaluation's tables, with the confusion matrices, and return its path."""
    from medvid.reports.breakdown import plot_breakdown, tabulate_breakdown  # these load torch
    from medvid.reports.calibration import render_probabilities

    has_patient_overlap = bool(run.record["dataset"]["learnt_by_the_run"])
    return _write_page(
        "evaluation.html",
        run,
        breakdowns=[(tabulate_breakdown(breakdown), plot_breakdown(breakdown)) for breakdown in breakdowns],
        probabilities=render_probabilities(run.record.get("probabilities", ()), has_patient_overlap),
    )


def _write_page(name: str, run: RunData, **values: object) -> Path:
    """Write the template of this name, given the values that runs and evaluations do not share."""
    write_confusions(run)
    clips = list_example_cases(run)
    page = render(
        f"medvid/reports/templates/{name}",
        run=run,
        notes=list_notices(run),
        synthetic=run.stored.synthetic,
        summary=render_summary(run, list_extremes(run)),
        clips=clips,
        colours=list_colours(run.mask_classes),
        timelines=any(clip.playback for clip in clips),
        predictions=render_predictions(run),
        changes=summarise_robustness(run),
        measurements=tabulate_measured(run),
        metrics=tabulate_by_class(run),
        distribution=curves.plot_distribution(run),
        cases=tabulate_cases(run),
        studies=read_studies(run),
        **values,
    )
    write_text(run.directory / name, page)
    return run.directory / name
