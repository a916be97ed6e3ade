"""Write a comparison as JSON, CSV, Markdown, LaTeX and HTML, and log its summary to the console."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.evaluation.results import MetricValue
from medvid.experiments.compare.differing import summarise_settings
from medvid.experiments.compare.figures import PaperFigure
from medvid.experiments.compare.result_files import list_csv_lines, serialise_comparison
from medvid.experiments.compare.results import ComparisonResults
from medvid.experiments.compare.tables import list_tables, tabulate_headline
from medvid.experiments.presentation import log_table, log_warnings, merge_row_phrases, plot_intervals
from medvid.formatting import counted, metric_name
from medvid.prediction.colours import palette, to_hex
from medvid.reports.render.latex import as_latex
from medvid.reports.render.pages import render
from medvid.reports.render.plots import FAINT, INK, Axes, plot
from medvid.reports.render.tables import TextTable, as_markdown
from medvid.reports.result_tables import describe_cases
from medvid.system.progress import Progress
from medvid_core.io.files import write_text
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_rows


def write_comparison(comparison: ComparisonResults, out: Path, figures: Sequence[PaperFigure] = ()) -> None:
    """Write ``comparison.json``, ``.csv``, ``.md``, ``.tex`` and ``.html`` to a folder, replacing older ones."""
    title = f"{counted(len(comparison.rows), 'model')} on {comparison.first_run.data_name}"
    notes = list(map(str, comparison.notes))
    tables = list_tables(comparison)
    paper_table, *detail_tables = tables
    _background, *row_colours = palette(len(comparison.rows) + 1)
    colours = [to_hex(colour) for colour in row_colours]
    variants_by_row = {row.name: [row.trained.variant] if row.trained.variant else [] for row in comparison.rows}
    variants = merge_row_phrases(variants_by_row, "All rows")
    page = render(
        "medvid/experiments/templates/comparison.html",
        comparison=comparison,
        title=title,
        cases=describe_cases(comparison),
        variants=variants,
        has_seeds=any(len(row.runs) > 1 for row in comparison.rows),
        notes=notes,
        tables=tables,
        figures=figures,
        intervals=plot_intervals(comparison, comparison.rows, colours),
        against_time=_plot_against_time(comparison, colours),
    )
    out.mkdir(parents=True, exist_ok=True)
    write_json(out / "comparison.json", serialise_comparison(comparison))
    write_rows(out / "comparison.csv", list_csv_lines(comparison))
    write_text(out / "comparison.md", as_markdown(title, notes, tables))
    write_text(out / "comparison.tex", as_latex([_add_warnings(paper_table, comparison)]))
    write_text(out / "comparison-details.tex", as_latex(detail_tables))
    write_text(out / "comparison.html", page)


def _add_warnings(table: TextTable, comparison: ComparisonResults) -> TextTable:
    """Return the table with the page's warnings in its footnote, since only the table is copied into a paper."""
    warnings = [str(note) for note in comparison.notes if note.needs_action]
    if comparison.first_run.data.get("synthetic"):
        warnings.insert(0, "The data are synthetic.")
    return replace(table, after=" ".join([*warnings, table.after]).strip())


def log_comparison(progress: Progress, comparison: ComparisonResults, out: Path) -> None:
    """Log the headline metric of every row, the settings that differ, the warnings, and the path of the page."""
    log_table(progress, tabulate_headline(comparison))
    if len(comparison.rows) > 1:
        progress.say(f"differ   {summarise_settings(comparison.differing_settings)}")
    log_warnings(progress, comparison.notes)
    progress.say(f"wrote    {out / 'comparison.html'}")


class _TimePoint(NamedTuple):
    """One model in the plot of the headline metric against the time per frame."""

    label: str
    time_ms: float
    score: MetricValue
    colour: str


def _plot_against_time(comparison: ComparisonResults, colours: Sequence[str]) -> str:
    """Return an SVG plot of the headline metric against the time per frame; empty if no time was measured."""
    name = metric_name(comparison.headline)
    coloured_rows = [
        (row, colour)
        for row, colour in zip(comparison.rows, colours, strict=True)
        if not row.unbeaten_baseline and row[comparison.headline].is_defined
    ]
    points = [
        _TimePoint(row.name, row.cost.video.seconds * 1e3, row[comparison.headline], colour)
        for row, colour in coloured_rows
        if row.cost and row.cost.video.frames  # a whole video was timed
    ]

    def draw(axes: Axes) -> None:
        for label, time_ms, score, colour in points:
            axes.plot([time_ms, time_ms], [score.low, score.high], color=colour)
            axes.plot([time_ms], [score.value], "o", ms=8, color=colour)
            axes.annotate(label, (time_ms, score.value), textcoords="offset points", xytext=(7, 5), color=INK)
        axes.set_xscale("log")
        axes.xaxis.set_major_formatter(lambda x, _: f"{x:g}")
        # Label only the minor ticks at 2 and 5 times a power of ten.
        axes.xaxis.set_minor_formatter(lambda x, _: f"{x:g}" if f"{x:.0e}"[0] in "25" else "")
        axes.grid(which="minor", axis="x", color=FAINT, linewidth=0.3)
        axes.margins(x=0.25)
        axes.set_xlabel("time per frame of a whole video, ms")
        axes.set_title(f"{name} against time")

    return plot(draw, f"{name} of every model against the time of a frame", width=9.2, height=3.6) if points else ""
