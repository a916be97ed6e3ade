"""The files of a comparison, with its page, and its last lines on the console."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.experiments.compare.compare import Comparison
from medvid.experiments.compare.differing import summarise_settings
from medvid.experiments.compare.figures import PaperFigure
from medvid.experiments.compare.tables import as_data, list_csv_lines, list_tables, tabulate_headline
from medvid.experiments.showing import plot_intervals, say_cautions, say_once, say_table
from medvid.formatting import counted, metric_name
from medvid.prediction.colours import palette, to_hex
from medvid.reports.render.latex import as_latex
from medvid.reports.render.pages import render
from medvid.reports.render.plots import FAINT, INK, Axes, plot
from medvid.reports.render.tables import Table, as_markdown
from medvid.reports.result_tables import describe_cases
from medvid.system.progress import Progress
from medvid_core.io.files import write_text
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_rows


def write_comparison(found: Comparison, out: Path, figures: Sequence[PaperFigure] = ()) -> None:
    """Write ``comparison.json``, ``.csv``, ``.md``, ``.tex`` and ``.html`` to a folder, replacing older ones."""
    title = f"{counted(len(found.rows), 'model')} on {found.first_run.data_name}"
    notes = list(map(str, found.notes))
    tables = list_tables(found)
    colours = [to_hex(colour) for colour in palette(len(found.rows) + 1)[1:]]  # the first is the background's
    page = render(
        "medvid/experiments/templates/comparison.html",
        found=found,
        title=title,
        cases=describe_cases(found),
        variants=say_once({entry.name: filter(None, [entry.trained.variant]) for entry in found.rows}, "All rows"),
        has_seeds=any(len(entry.runs) > 1 for entry in found.rows),
        notes=notes,
        tables=tables,
        figures=figures,
        intervals=plot_intervals(found, found.rows, colours),
        against_time=_plot_against_time(found, colours),
    )
    out.mkdir(parents=True, exist_ok=True)
    write_json(out / "comparison.json", as_data(found))
    write_rows(out / "comparison.csv", list_csv_lines(found))
    write_text(out / "comparison.md", as_markdown(title, notes, tables))
    write_text(out / "comparison.tex", as_latex([_add_cautions(tables[0], found)]))
    write_text(out / "comparison-details.tex", as_latex(tables[1:]))
    write_text(out / "comparison.html", page)


def _add_cautions(table: Table, found: Comparison) -> Table:
    """Return a table with the cautions that stand at the top of the page, since a paper gets only the table."""
    cautions = [str(note) for note in found.notes if note.needs_action]
    if found.first_run.data.get("synthetic"):
        cautions.insert(0, "The data are synthetic.")
    return replace(table, after=" ".join([*cautions, table.after]).strip())


def say_result(progress: Progress, found: Comparison, out: Path) -> None:
    """Show every row's first metric, where the comparison may deceive, and where its page is."""
    say_table(progress, tabulate_headline(found))
    if len(found.rows) > 1:
        progress.say(f"differ   {summarise_settings(found.differing_settings)}")
    say_cautions(progress, found.notes)
    progress.say(f"wrote    {out / 'comparison.html'}")


def _plot_against_time(found: Comparison, colours: Sequence[str]) -> str:
    """Return a picture of the first metric against the time per frame; empty if no time was measured."""
    name = metric_name(found.headline)
    points = [
        (entry.name, entry.cost.video.seconds * 1e3, entry[found.headline], colour)
        for entry, colour in zip(found.rows, colours, strict=True)
        if entry.cost and entry.cost.video.frames and not entry.defeat and entry[found.headline].is_defined
    ]

    def draw(axes: Axes) -> None:
        for label, time_ms, value, colour in points:
            axes.plot([time_ms, time_ms], [value.low, value.high], color=colour)
            axes.plot([time_ms], [value.value], "o", ms=8, color=colour)
            axes.annotate(label, (time_ms, value.value), textcoords="offset points", xytext=(7, 5), color=INK)
        axes.set_xscale("log")
        axes.xaxis.set_major_formatter(lambda x, _: f"{x:g}")
        axes.xaxis.set_minor_formatter(lambda x, _: f"{x:g}" if f"{x:.0e}"[0] in "25" else "")
        axes.grid(which="minor", axis="x", color=FAINT, linewidth=0.3)
        axes.margins(x=0.25)
        axes.set_xlabel("time per frame of a whole video, ms")
        axes.set_title(f"{name} against time")

    return plot(draw, f"{name} of every model against the time of a frame", width=9.2, height=3.6) if points else ""
