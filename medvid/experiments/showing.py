"""What the pages and the console of a cross-validation and of a comparison have in common."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import Results, Row
from medvid.formatting import joined, metric_name
from medvid.remarks import merge_remarks
from medvid.reports.render.plots import INK, Axes, plot, wrap
from medvid.reports.render.tables import Table, as_plain_text
from medvid.reports.result_tables import name_with_arrow
from medvid.system.progress import Progress
from medvid_core.remarks import Remark

MOST_PLOTS = 6
"""Number of metrics that are drawn; the tables contain all of them."""

MOST_CAUTIONS = 6
"""Number of cautions on the console; the page has all of them."""


def say_once(texts: Mapping[str, Iterable[str]], everyone: str) -> list[str]:
    """Return a sentence for each set of rows, with the texts that hold for just these: ``a and b: this; that.``

    Args:
        texts: by the name of each row.
        everyone: stands for the names of all rows, such as ``All folds``.
    """
    by_rows: dict[tuple[str, ...], list[str]] = {}
    for remark in merge_remarks(texts.items()):
        by_rows.setdefault(remark.cases, []).append(remark.text.removesuffix("."))
    return [
        f"{everyone if len(rows) == len(texts) > 1 else joined(rows)}: {'; '.join(shared)}."
        for rows, shared in by_rows.items()
    ]


def describe_data(run: FinishedRun) -> dict[str, Any]:
    """Return what ``cv.json`` and ``comparison.json`` say of the data on which a run was scored."""
    return {
        "name": run.data.get("name"),
        "synthetic": run.data.get("synthetic", False),
        "fingerprint": run.data.get("fingerprint"),
        "cases": len(run.rows),
        "patients": run.patients,
    }


def say_table(progress: Progress, table: Table) -> None:
    """Show a table of results on standard output."""
    text = "\n".join(filter(None, (as_plain_text(table, progress.console.width), table.after)))
    progress.say(f"\n{text}\n", stdout=True)


def say_cautions(progress: Progress, remarks: Sequence[Remark]) -> None:
    """Show the first few of the remarks that need the user's attention."""
    cautions = [remark for remark in remarks if remark.needs_action]
    for caution in cautions[:MOST_CAUTIONS]:
        progress.say(f"caution  {caution}")
    if len(cautions) > MOST_CAUTIONS:
        progress.say(f"caution  the page has {len(cautions) - MOST_CAUTIONS} more")


def plot_intervals(results: Results[Row], rows: Sequence[Row], colours: Sequence[str]) -> list[str]:
    """Return a picture for each of the first metrics, with the value and the interval of each of the rows.

    Strokes mark the seeds, and a dotted line the constant prediction.
    """
    names = [name for name in results.main if any(row[name].is_defined for row in rows)]
    return [_plot_metric(results, name, rows, colours) for name in names[:MOST_PLOTS]]


def _plot_metric(results: Results[Row], name: str, rows: Sequence[Row], colours: Sequence[str]) -> str:
    labels = [wrap(row.label, 2) for row in rows]
    row_height = max(0.35, *(0.19 * len(label.splitlines()) for label in labels))

    def draw(axes: Axes) -> None:
        for place, (row, colour) in enumerate(zip(rows, colours, strict=True)):
            value = row[name]
            axes.plot([value.low, value.high], [place, place], color=colour)
            axes.plot([value.value], [place], "o", ms=7, color=colour)
            if len(value.of_seeds) > 1:
                axes.plot(value.of_seeds, [place] * len(value.of_seeds), "|", ms=9, color=INK)
        constant = results.baselines.get("constant")
        if constant and constant[name].is_defined:
            axes.axvline(constant[name].value, color=INK, linewidth=1, linestyle=":")
        axes.set_yticks(range(len(rows)), labels)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.grid(axis="y", visible=False)
        axes.locator_params(axis="x", nbins=5)
        axes.set_title(name_with_arrow(results, name))

    return plot(draw, f"{metric_name(name)} of every row with 95 % interval", height=1.1 + row_height * len(rows))
